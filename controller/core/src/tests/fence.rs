//! The `watchdog` and `power` fence proofs: when they exist, and when they do not.

use bellwether_types::{Arbiter, BootId, FenceProof, NodeId, VmId, WatchdogBound, WatchdogTiming};

use super::model::Model;
use crate::command::Change;
use crate::fencing::gate::{self, Turn};
use crate::fencing::power::{
    FenceDeviceError, FenceDeviceStatus, SwitchAnswer, SwitchStep, is_awaited, switch_step,
    to_switch_off,
};
use crate::fencing::storage_access::{AccessReport, Beat};
use crate::fencing::watchdog::{LeaderTiming, NodeWatchdog, Promise, yields};
use crate::members::contact::{Contact, Next};
use crate::members::voters::Voters;
use crate::saga::{Action, next_action, own_action};
use crate::state::Member;
use crate::{Outcome, Place, StepEvent, TaskKind, Timing};

pub(super) const BOUND: WatchdogBound =
    WatchdogBound { watchdog_ms: 5_000, pet_ms: 1_000, stop_ms: 1_000 };
const WAIT_MS: u64 = 10_000;

fn leader_timing(leading_since: u64) -> LeaderTiming {
    LeaderTiming { timing: Some(WatchdogTiming::default()), lease_ms: 3_000, leading_since }
}

fn promise(model: &mut Model, node: NodeId, nonce: u64, promise: Promise) -> Outcome {
    let boot_id = model.hosts[&node].boot;
    let said = NodeWatchdog { boot_id, nonce, promise };
    model.apply(Change::NoteWatchdog { node, said })
}

/// A running VM, in a cluster in which every node reports `promised`: its watchdog's time limits, or why it has none.
pub(super) fn running(arbiter: Arbiter, promised: &Promise) -> (Model, VmId, NodeId) {
    let mut model = Model::new(3);
    model.observed.leader_timing = Some(leader_timing(0));
    for node in model.hosts.keys().copied().collect::<Vec<_>>() {
        promise(&mut model, node, 1, promised.clone());
    }
    let vm = model.create("web");
    if arbiter == Arbiter::Lease {
        // Create a second VM, this time under the lease arbiter.
        let (mut spec, id) =
            (model.state.vms[&vm].spec.clone(), VmId::from_uuid(uuid::Uuid::from_u128(77)));
        spec.name = "leased".into();
        let rules = Default::default();
        let made = model.apply(Change::CreateVm { id, spec, rules, arbiter });
        assert_eq!(made, Outcome::Done);
        model.begin(id, TaskKind::Start);
        model.settle(3);
        let node = model.place(id).runner().unwrap().node;
        return (model, id, node);
    }
    model.begin(vm, TaskKind::Start);
    model.settle(3);
    let node = model.place(vm).runner().unwrap().node;
    (model, vm, node)
}

/// Runs until the VM has a fence proof, and returns the time since its node's last report.
fn until_proven(model: &mut Model, vm: VmId, node: NodeId) -> u64 {
    for _ in 0..400 {
        model.settle(1);
        if model.state.vms[&vm].last_proof.is_some() {
            return model.now - model.observed.nodes[&node].received_at;
        }
    }
    panic!("no proof within 100 s: {:?}", model.state.vms[&vm].pending);
}

#[test]
fn the_watchdog_proof_exists_after_the_waiting_time_and_not_before() {
    let (mut model, vm, node) = running(Arbiter::Lease, &Ok(BOUND));
    model.power_off(node);
    let waited = until_proven(&mut model, vm, node);
    assert!((WAIT_MS..WAIT_MS + 1_500).contains(&waited), "after {waited} ms");
    let proof = model.state.vms[&vm].last_proof.clone().unwrap();
    assert!(matches!(proof, FenceProof::Watchdog { waited_ms } if waited_ms >= WAIT_MS), "{proof}");
    model.settle(8);
    assert_ne!(model.place(vm).runner().unwrap().node, node);
}

#[test]
fn a_new_leader_restarts_the_wait_for_the_watchdog_proof() {
    let (mut model, vm, node) = running(Arbiter::Lease, &Ok(BOUND));
    model.power_off(node);
    model.settle(36);
    assert!(matches!(model.place(vm), Place::Revoked(_)));
    // The new leader has no reports, and its predecessor may have granted leases up to the election.
    let elected = model.now;
    model.observed.leader_timing = Some(leader_timing(elected));
    model.observed.nodes.remove(&node);
    for _ in 0..39 {
        model.settle(1);
        assert_eq!(model.state.vms[&vm].last_proof, None, "{} ms", model.now - elected);
    }
    model.settle(8);
    assert!(matches!(model.state.vms[&vm].last_proof, Some(FenceProof::Watchdog { .. })));
}

#[test]
fn without_an_armed_hardware_watchdog_only_an_operator_gives_a_proof() {
    for promised in [Err("no watchdog is armed".to_owned()), Ok(BOUND)] {
        let (mut model, vm, node) = running(Arbiter::Lease, &promised);
        if promised.is_ok() {
            // A later lease renewal reports that the node's watchdog is no longer armed.
            assert_eq!(
                promise(&mut model, node, 2, Err("no watchdog is armed".into())),
                Outcome::Done
            );
        }
        model.power_off(node);
        model.settle(400);
        assert!(matches!(model.place(vm), Place::Revoked(_)), "{promised:?}");
        let pending = model.state.vms[&vm].pending.clone().unwrap();
        assert!(
            pending.contains("no fence proof is available") && pending.contains("confirm-down"),
            "{pending}"
        );
        model.apply(Change::ConfirmDown { node, who: "ann".into() });
        model.settle(12);
        let proof = model.state.vms[&vm].last_proof.clone().unwrap();
        assert!(matches!(proof, FenceProof::Operator { .. }), "{proof}");
        assert_ne!(model.place(vm).runner().unwrap().node, node);
    }
}

#[test]
fn a_watchdog_that_the_waiting_time_does_not_cover_proves_nothing() {
    let slow = WatchdogBound { watchdog_ms: 30_000, ..BOUND };
    let (mut model, vm, node) = running(Arbiter::Lease, &Ok(slow));
    let proofs = yields(&model.observed, &model.state.nodes[&node], &Timing::default());
    let watchdog = proofs.iter().find(|it| it.proof == "watchdog").unwrap();
    assert!(watchdog.after_ms.is_none() && watchdog.text.contains("W >= (1+d)"), "{watchdog:?}");
    model.power_off(node);
    model.settle(400);
    let pending = model.state.vms[&vm].pending.clone().unwrap();
    assert!(pending.contains("W >= (1+d)") && pending.contains("Twd=30000"), "{pending}");
    assert_eq!(model.state.vms[&vm].last_proof, None);
}

/// A VM under the storage arbiter may run without a lease, so its node keeps feeding the watchdog and is never reset.
#[test]
fn a_vm_under_the_storage_arbiter_gets_no_watchdog_proof() {
    let (mut model, vm, node) = running(Arbiter::Storage, &Ok(BOUND));
    model.hosts.get_mut(&node).unwrap().agent = false;
    model.settle(400);
    assert!(matches!(model.place(vm), Place::Revoked(_)));
    assert_eq!(model.state.vms[&vm].last_proof, None);
    assert_eq!(model.running(vm).len(), 1);
}

#[test]
fn a_node_that_reconnects_in_time_keeps_its_vm() {
    let (mut model, vm, node) = running(Arbiter::Lease, &Ok(BOUND));
    model.hosts.get_mut(&node).unwrap().connected = false;
    model.settle(30);
    assert!(matches!(model.place(vm), Place::Revoked(_)));
    model.hosts.get_mut(&node).unwrap().connected = true;
    model.settle(8);
    assert_eq!(model.place(vm).runner().unwrap().node, node);
    assert_eq!(model.state.vms[&vm].last_proof, None);
}

#[test]
fn a_watchdog_promise_is_committed_before_a_grant_and_a_stale_one_is_ignored() {
    let (mut model, _, node) = running(Arbiter::Storage, &Ok(BOUND));
    let (boot, now) = (model.hosts[&node].boot, model.now);
    let mut renewal =
        Contact::renewal(node, boot, now + 9, vec![]).with_promise(Err("disarmed".to_owned()));
    renewal.confirmed(4);
    assert!(matches!(renewal.next(&model.state, &mut model.observed, 5), Next::Note { .. }));
    let Next::Commit(change) = renewal.next(&model.state, &mut model.observed, 5) else {
        panic!("not committed")
    };
    assert_eq!(model.apply(change), Outcome::Done);
    assert!(matches!(renewal.next(&model.state, &mut model.observed, 5), Next::Done { .. }));
    // An earlier renewal arrives late.
    assert_eq!(promise(&mut model, node, now + 8, Ok(BOUND)), Outcome::Unchanged);
    let known = model.state.nodes[&node].watchdog.clone().unwrap();
    assert_eq!(known.promise, Err("disarmed".to_owned()));
    // A node without a watchdog reports that in every renewal, and nothing is committed for it.
    let mut again =
        Contact::renewal(node, boot, now + 10, vec![]).with_promise(Err("disarmed".into()));
    again.confirmed(4);
    again.next(&model.state, &mut model.observed, 5);
    assert!(matches!(again.next(&model.state, &mut model.observed, 5), Next::Done { .. }));
}

/// Two renewals of one node arrive out of order. The one that was sent last wins.
#[test]
fn a_withdrawn_watchdog_promise_is_ignored_if_it_arrives_late() {
    let disarmed = || Err("disarmed".to_owned());
    for is_on_its_way in [false, true] {
        let (mut model, _, node) = running(Arbiter::Lease, &disarmed());
        let (boot, now) = (model.hosts[&node].boot, model.now);
        let taken = |model: &mut Model, nonce, promise| {
            let mut renewal = Contact::renewal(node, boot, nonce, vec![]).with_promise(promise);
            renewal.confirmed(4);
            let Next::Note { report, .. } = renewal.next(&model.state, &mut model.observed, 5)
            else {
                panic!("not noted")
            };
            model.observed.take(node, report, &model.state);
            match renewal.next(&model.state, &mut model.observed, 5) {
                Next::Commit(change) => Some(change),
                _ => None,
            }
        };
        let (older, newer) = if is_on_its_way {
            // The commit of the older renewal begins first, but completes after that of the newer one.
            let older = taken(&mut model, now + 1, Ok(BOUND));
            assert!(older.is_some());
            (older, taken(&mut model, now + 2, disarmed()))
        } else {
            let newer = taken(&mut model, now + 2, disarmed());
            (taken(&mut model, now + 1, Ok(BOUND)), newer)
        };
        for change in newer.into_iter().chain(older) {
            model.apply(change);
        }
        let known = model.state.nodes[&node].watchdog.clone().unwrap();
        assert_eq!(known.promise, disarmed(), "on its way: {is_on_its_way}");
    }
}

fn with_switches(model: &mut Model) {
    let nodes: Vec<NodeId> = model.hosts.keys().copied().collect();
    let switch = || FenceDeviceStatus::new("fence_ipmilan".into());
    model.observed.fence_devices = nodes.into_iter().map(|node| (node, switch())).collect();
}

fn wanted(model: &Model) -> Vec<NodeId> {
    let all = to_switch_off(&model.state, &model.observed, &Timing::default(), model.now);
    all.into_iter().map(|(node, _)| node).collect()
}

fn awaits(model: &Model, node: NodeId, boot_id: BootId) -> bool {
    is_awaited(&model.state, &model.observed, model.now, node, boot_id)
}

fn switched_off(model: &mut Model, node: NodeId) -> Outcome {
    let boot_id = model.state.nodes[&node].boot_id.unwrap();
    model.apply(Change::SwitchedOff { node, boot_id, device: "fence_ipmilan".into() })
}

const NO_WATCHDOG: &str = "no watchdog is armed";

#[test]
fn an_unreachable_host_is_powered_off_and_its_vm_fails_over_on_that_proof() {
    let (mut model, vm, node) = running(Arbiter::Lease, &Err(NO_WATCHDOG.into()));
    with_switches(&mut model);
    model.settle(4);
    assert_eq!(wanted(&model), []);
    // A reported power-off is ignored for a host that is reachable.
    assert_eq!(switched_off(&mut model, node), Outcome::Unchanged);
    model.power_off(node);
    model.settle(40);
    assert_eq!(wanted(&model), [node]);
    assert_eq!(model.state.vms[&vm].last_proof, None);
    let pending = model.state.vms[&vm].pending.clone().unwrap();
    assert!(pending.contains("fence_ipmilan will power off"), "{pending}");
    // The next event is `NoNode`, although the task waits for a fence proof and not for a node. A planning round has
    // nothing to choose, so the task's executor must record the event: `own_action` must return it.
    model.state.vms.get_mut(&vm).unwrap().pending = None;
    let task = &model.state.tasks[&model.state.vms[&vm].task.unwrap()];
    let action = next_action(&model.state, &model.observed, task, u64::MAX);
    assert!(matches!(action, Action::Advance(StepEvent::NoNode { .. })), "{action:?}");
    assert_eq!(own_action(&model.state, &model.observed, task, u64::MAX), action);
    model.observed.fence_devices.get_mut(&node).unwrap().is_switching = true;
    assert_eq!(wanted(&model), []);

    // Just before the power-off, the leader checks again that a failover still waits for it: the host may have
    // rebooted, or been proven off.
    let boot = model.state.nodes[&node].boot_id.unwrap();
    let old = bellwether_types::BootId::from_uuid(uuid::Uuid::from_u128(99));
    assert!(awaits(&model, node, boot) && !awaits(&model, node, old));
    let device = "fence_ipmilan".to_owned();
    let of_old = model.apply(Change::SwitchedOff { node, boot_id: old, device });
    assert_eq!(of_old, Outcome::Unchanged);
    assert_eq!(switched_off(&mut model, node), Outcome::Done);
    assert!(!awaits(&model, node, boot));
    model.settle(12);
    let proof = model.state.vms[&vm].last_proof.clone().unwrap();
    assert!(matches!(proof, FenceProof::Power { .. }), "{proof}");
    assert_ne!(model.place(vm).runner().unwrap().node, node);
}

/// The guests keep running during an agent's restart, and an agent that crashed is back after a second or two.
#[test]
fn a_host_is_not_powered_off_during_the_grace_period_for_an_agent_restart() {
    let (mut model, vm, node) = running(Arbiter::Lease, &Err(NO_WATCHDOG.into()));
    with_switches(&mut model);
    let proofs = yields(&model.observed, &model.state.nodes[&node], &Timing::default());
    let after_ms = proofs.iter().find(|it| it.proof == "power").unwrap().after_ms.unwrap();
    model.hosts.get_mut(&node).unwrap().agent = false;
    model.settle(8);
    assert!(matches!(model.place(vm), Place::Revoked(_)));
    let received_at = model.observed.nodes[&node].received_at;
    while model.now < received_at + after_ms {
        assert_eq!(wanted(&model), [], "{} ms", model.now - received_at);
        model.settle(1);
    }
    assert_eq!(wanted(&model), [node]);
    // A new leader has no reports yet, and starts the grace period again.
    model.observed.leader_timing = Some(leader_timing(model.now));
    assert_eq!(wanted(&model), []);
}

#[test]
fn a_failed_test_of_a_fence_device_does_not_postpone_fencing() {
    let (mut model, _, node) = running(Arbiter::Lease, &Err(NO_WATCHDOG.into()));
    with_switches(&mut model);
    model.power_off(node);
    model.settle(80);
    let (now, failed) = (model.now, || Err(FenceDeviceError::Agent("connection reset".into())));
    model.observed.fence_devices.get_mut(&node).unwrap().record_test(now, failed(), false);
    assert_eq!(wanted(&model), [node]);
    model.observed.fence_devices.get_mut(&node).unwrap().record_report(now, failed(), false);
    assert_eq!(wanted(&model), [], "a failed attempt does");
}

#[test]
fn a_failing_fence_device_is_reported_and_retried_after_a_pause() {
    let (mut model, vm, node) = running(Arbiter::Lease, &Err(NO_WATCHDOG.into()));
    with_switches(&mut model);
    let failed = (model.now, Err(FenceDeviceError::Agent("no route to host".into())));
    model.observed.fence_devices.get_mut(&node).unwrap().last_query = Some(failed);
    let proofs = yields(&model.observed, &model.state.nodes[&node], &Timing::default());
    let power = proofs.iter().find(|it| it.proof == "power").unwrap();
    assert!(power.after_ms.is_none() && power.text.contains("no route to host"), "{power:?}");
    model.power_off(node);
    model.settle(80);
    let asked = (model.now, Err(FenceDeviceError::Agent("no route to host".into())));
    model.observed.fence_devices.get_mut(&node).unwrap().last_query = Some(asked);
    model.settle(8);
    assert_eq!(wanted(&model), []);
    let pending = model.state.vms[&vm].pending.clone().unwrap();
    assert!(
        pending.contains(NO_WATCHDOG) && pending.contains("fence_ipmilan: no route to host"),
        "{pending}"
    );
    model.settle(80);
    assert_eq!(wanted(&model), [node]);
    assert_eq!(model.state.vms[&vm].last_proof, None);
}

/// A fence device reports a live host as off if the host was replaced and the settings still name the old host's BMC.
#[test]
fn a_fence_device_that_reports_a_live_host_as_off_is_unused_until_it_reports_on() {
    let (mut model, vm, node) = running(Arbiter::Lease, &Err(NO_WATCHDOG.into()));
    with_switches(&mut model);
    let record_report = |model: &mut Model, is_on| {
        let is_online = model.state.nodes[&node].is_online();
        let switch = model.observed.fence_devices.get_mut(&node).unwrap();
        switch.record_report(model.now, Ok(is_on), is_online)
    };
    // The device reports the live host as off twice. `record_report` returns true only for the first report, which
    // begins the mismatch.
    assert!(record_report(&mut model, false) && !record_report(&mut model, false));
    model.settle(4);
    let proofs = yields(&model.observed, &model.state.nodes[&node], &Timing::default());
    let power = proofs.iter().find(|it| it.proof == "power").unwrap();
    assert!(power.after_ms.is_none() && power.text.contains("another host"), "{power:?}");
    // The fence device is now known to control a different host. While this node is unreachable, no power status makes
    // the device usable again: *on* may only mean that somebody has powered on that other host.
    model.hosts.get_mut(&node).unwrap().agent = false;
    for is_on in [false, true] {
        model.settle(80);
        assert_eq!(wanted(&model), []);
        record_report(&mut model, is_on);
    }
    let pending = model.state.vms[&vm].pending.clone().unwrap();
    assert!(pending.contains("another host") && pending.contains("confirm-down"), "{pending}");

    model.hosts.get_mut(&node).unwrap().agent = true;
    model.settle(8);
    record_report(&mut model, true);
    model.hosts.get_mut(&node).unwrap().agent = false;
    model.settle(80);
    assert_eq!(wanted(&model), [node]);
}

/// A new leader tests all fence devices at once, before it notices that the previous leader's host has died. That
/// host's device then reports "off" while the node still counts as online, and must remain usable.
#[test]
fn a_fence_device_that_reports_off_for_a_host_that_just_died_is_used() {
    let (mut model, _, node) = running(Arbiter::Lease, &Err(NO_WATCHDOG.into()));
    with_switches(&mut model);
    model.power_off(node);
    assert!(model.state.nodes[&node].is_online());
    let switch = model.observed.fence_devices.get_mut(&node).unwrap();
    switch.record_report(model.now, Ok(false), true);
    model.settle(80);
    assert_eq!(wanted(&model), [node]);
}

#[test]
fn only_an_off_status_after_the_power_off_is_a_proof() {
    let step_for = |is_on, after_ms| switch_step(SwitchAnswer::Status { is_on }, after_ms, 5_000);
    assert_eq!(switch_step(SwitchAnswer::Off, 0, 5_000), SwitchStep::AskStatus);
    assert_eq!(step_for(false, 9_000), SwitchStep::Proven);
    assert_eq!(step_for(true, 4_999), SwitchStep::AskAgain);
    assert_eq!(step_for(true, 5_000), SwitchStep::StillOn);
}

/// Puts a controller on each node's host, and sets which of them the leader can reach.
fn with_controllers(model: &mut Model, are_reachable: [bool; 3]) {
    let first = model.state.controllers[&1].clone();
    for id in 2..=3 {
        model.state.controllers.insert(id, Member { id, name: format!("n{id}"), ..first.clone() });
    }
    model.observed.voters = Voters((1..).zip(are_reachable).collect());
}

/// Powering the host off would lose the quorum, and the VM could then be started nowhere.
#[test]
fn a_host_whose_controller_is_needed_for_quorum_is_not_powered_off() {
    let (mut model, vm, node) = running(Arbiter::Lease, &Err(NO_WATCHDOG.into()));
    with_switches(&mut model);
    assert_ne!(node, NodeId(3));
    with_controllers(&mut model, [true, true, false]);
    model.hosts.get_mut(&node).unwrap().agent = false;
    model.settle(80);
    assert_eq!(wanted(&model), []);
    // The check just before a power-off refuses too. It matters if another controller becomes unreachable after the
    // power-off was planned.
    let boot_id = model.state.nodes[&node].boot_id.unwrap();
    assert!(!awaits(&model, node, boot_id));
    let pending = model.state.vms[&vm].pending.clone().unwrap();
    assert!(pending.contains("would break quorum"), "{pending}");
    with_controllers(&mut model, [true; 3]);
    assert_eq!(wanted(&model), [node]);
}

/// All three hosts fall silent together, as when a faulty update makes every agent exit.
#[test]
fn only_one_of_three_hosts_with_controllers_is_powered_off() {
    let (mut model, vm, node) = running(Arbiter::Lease, &Err(NO_WATCHDOG.into()));
    let mut spec = model.state.vms[&vm].spec.clone();
    spec.name = "another".into();
    let (id, rules) = (VmId::from_uuid(uuid::Uuid::from_u128(78)), Default::default());
    model.apply(Change::CreateVm { id, spec, rules, arbiter: Arbiter::Lease });
    model.begin(id, TaskKind::Start);
    model.settle(3);
    let other = model.place(id).runner().unwrap().node;
    assert_ne!(other, node);
    with_switches(&mut model);
    model.hosts.values_mut().for_each(|host| host.agent = false);
    model.settle(80);
    assert_eq!(wanted(&model), [node, other]);
    with_controllers(&mut model, [true; 3]);
    assert_eq!(wanted(&model), [node]);
    model.observed.fence_devices.get_mut(&node).unwrap().is_switching = true;
    assert_eq!(wanted(&model), []);
}

#[test]
fn no_host_is_powered_off_for_a_vm_under_the_storage_arbiter() {
    let (mut model, vm, node) = running(Arbiter::Storage, &Err(NO_WATCHDOG.into()));
    with_switches(&mut model);
    model.hosts.get_mut(&node).unwrap().agent = false;
    model.settle(100);
    assert!(matches!(model.place(vm), Place::Revoked(_)));
    assert_eq!(wanted(&model), []);
}

fn with_gates(model: &mut Model) {
    with_switches(model);
    model.observed.gates = model.observed.fence_devices.clone();
}

fn turns(model: &Model) -> Vec<(NodeId, Turn)> {
    gate::due(&model.state, &model.observed, model.now)
}

fn gate_says(model: &mut Model, node: NodeId, is_on: bool) {
    let word = Some((model.now, Ok(is_on)));
    model.observed.gates.get_mut(&node).unwrap().last_query = word;
}

/// Blocking a host from the storage drops its locks before the storage server's lease expires. So the host is blocked
/// only once it is proven off.
#[test]
fn a_dead_host_is_powered_off_and_blocked_from_storage_until_it_returns() {
    let (mut model, vm, node) = running(Arbiter::Storage, &Err(NO_WATCHDOG.into()));
    with_gates(&mut model);
    fall_silent(&mut model, node);
    let received_at = model.observed.nodes[&node].received_at;
    while model.now < received_at + Timing::default().switch_off_after_ms() {
        assert_eq!(wanted(&model), [], "{} ms", model.now - received_at);
        model.settle(1);
    }
    assert!(matches!(model.place(vm), Place::Revoked(_)));
    // The host is not blocked from the storage until it is proven off. A live host assumes that its locks last until
    // the storage server's lease expires. If the storage dropped them earlier, the host's guest would keep running
    // without them.
    assert_eq!((wanted(&model), turns(&model)), (vec![node], vec![]));
    model.power_off(node);
    assert_eq!(switched_off(&mut model, node), Outcome::Done);
    assert_eq!(turns(&model), [(node, Turn::Shut)]);
    gate_says(&mut model, node, false);
    model.settle(8);
    assert_ne!(model.place(vm).runner().unwrap().node, node);
    assert_eq!(turns(&model), []);

    model.power_on(node);
    model.settle(20);
    assert_eq!(turns(&model), [(node, Turn::Open)]);
    gate_says(&mut model, node, true);
    assert_eq!(turns(&model), []);
}

/// Cuts a node off from both the controllers and the storage.
fn fall_silent(model: &mut Model, node: NodeId) {
    let host = model.hosts.get_mut(&node).unwrap();
    (host.agent, host.storage) = (false, false);
}

/// If a host's VMMs still write their claims, their guests are healthy, so the host must stay on.
#[test]
fn a_host_without_an_agent_is_not_powered_off_while_its_vms_write_their_claims() {
    let (mut model, vm, node) = running(Arbiter::Storage, &Err(NO_WATCHDOG.into()));
    with_gates(&mut model);
    model.hosts.get_mut(&node).unwrap().agent = false;
    for _ in 0..200 {
        model.settle(2);
        assert_eq!(wanted(&model), []);
    }
    fall_silent(&mut model, node);
    while wanted(&model).is_empty() {
        model.settle(1);
    }
    assert!(matches!(model.place(vm), Place::Revoked(_)));
}

#[test]
fn a_host_is_not_powered_off_while_a_revoked_runner_writes_its_claim() {
    let (mut model, _, node) = running(Arbiter::Storage, &Err(NO_WATCHDOG.into()));
    let neighbour = start_on(&mut model, node);
    with_gates(&mut model);
    fall_silent(&mut model, node);
    while wanted(&model).is_empty() {
        model.settle(1);
    }
    let Place::Revoked(old) = model.place(neighbour).clone() else { panic!("it is missed, too") };
    model.observed.holders.meet(neighbour, &old, true);
    assert_eq!(wanted(&model), []);
    model.observed.holders.meet(neighbour, &old, false);
    // Observations of a VM whose runner is no longer revoked are ignored.
    let gone = VmId::from_uuid(uuid::Uuid::from_u128(78));
    model.observed.holders.meet(gone, &old, true);
    assert_eq!(wanted(&model), [node]);
}

/// Starts VMs until one is placed on `node`.
fn start_on(model: &mut Model, node: NodeId) -> VmId {
    for number in 0..9 {
        let vm = model.create(&format!("db{number}"));
        model.begin(vm, TaskKind::Start);
        model.settle(3);
        if model.place(vm).runner().unwrap().node == node {
            return vm;
        }
    }
    panic!("no VM was placed on {node}");
}

/// The host is cut off but still writes its storage heartbeat, so it can hand its VMs over with their memory. A
/// power-off would destroy that memory.
#[test]
fn an_isolated_host_is_not_powered_off_while_its_storage_heartbeat_advances() {
    let (mut model, _, node) = running(Arbiter::Storage, &Err(NO_WATCHDOG.into()));
    with_gates(&mut model);
    fall_silent(&mut model, node);
    let boot_id = model.state.nodes[&node].boot_id.unwrap();
    let witness = model.hosts.keys().copied().find(|other| *other != node).unwrap();
    for count in 1..60 {
        model.settle(2);
        let beat = Beat { node, boot_id, count, leased_running: 0 };
        model.observed.witness.record_report(
            witness,
            AccessReport::default(),
            vec![beat],
            model.now,
        );
        assert_eq!(wanted(&model), []);
    }
    model.settle(60);
    assert_eq!(wanted(&model), [node]);
}

#[test]
fn a_host_that_is_proven_off_is_shut_out_at_once() {
    let (mut model, _, node) = running(Arbiter::Lease, &Err(NO_WATCHDOG.into()));
    with_gates(&mut model);
    model.power_off(node);
    model.settle(40);
    assert_eq!(turns(&model), []);
    switched_off(&mut model, node);
    assert_eq!(turns(&model), [(node, Turn::Shut)]);
    // A controller that has never led has no reports, and does nothing.
    model.observed.leader_timing = None;
    assert_eq!(turns(&model), []);
}
