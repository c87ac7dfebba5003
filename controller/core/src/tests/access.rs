//! The storage heartbeat as a second sign of life. Tests a node that loses shared storage, and a node that is
//! unreachable but still writes its heartbeat.

use bellwether_types::{Arbiter, NodeId, VmId};

use super::fence::{BOUND, running};
use super::model::Model;
use crate::command::Change;
use crate::fencing::storage_access::{AccessReport, AccessUpdate, Beat, to_watch};
use crate::saga::{Action, next_action};
use crate::{Outcome, Place, TaskKind};

fn silent(silent_ms: u64) -> AccessReport {
    AccessReport { silent_ms, problem: "no answer for 5 s".into() }
}

/// Makes each of these nodes report how long its heartbeat writes have failed.
fn say(model: &mut Model, silences: &[(u64, u64)]) {
    for (node, silent_ms) in silences {
        model.observed.witness.record_report(NodeId(*node), silent(*silent_ms), vec![], model.now);
    }
}

/// The number of model rounds after which a node counts as without storage.
const LOST: usize = 120;

fn events(model: &Model, text: &str) -> usize {
    model.state.events.iter().filter(|event| event.text.contains(text)).count()
}

fn started(nodes: u64) -> (Model, VmId, NodeId) {
    let mut model = Model::new(nodes);
    let vm = model.create("web");
    model.begin(vm, TaskKind::Start);
    model.settle(3);
    let node = model.place(vm).runner().unwrap().node;
    (model, vm, node)
}

#[test]
fn the_only_node_without_storage_fails_its_vms_over_and_gets_no_new_ones() {
    let (mut model, vm, node) = started(3);
    assert_eq!(node, NodeId(1));
    say(&mut model, &[(1, 500), (2, 500), (3, 500)]);
    model.settle(LOST);
    say(&mut model, &[(1, 29_000), (2, 500), (3, 500)]);
    model.settle(4);
    assert_eq!(model.place(vm).runner().unwrap().node, node, "it may come back");
    say(&mut model, &[(1, 30_000)]);
    model.settle(4);
    let now = model.place(vm).runner().unwrap().node;
    assert_ne!(now, node);
    let proof = model.state.vms[&vm].last_proof.clone().unwrap();
    assert_eq!(proof.kind(), "released");
    assert_eq!(events(&model, "n1 cannot reach shared storage (no answer for 5 s)"), 1);

    model.apply(Change::Cordon { node: now, cordoned: true });
    model.settle(4);
    assert_eq!(model.place(vm).runner().unwrap().node, NodeId(5 - now.0), "not back to n1");
    say(&mut model, &[(1, 400)]);
    model.settle(4);
    assert_eq!(events(&model, "n1 can reach shared storage again"), 1);
}

#[test]
fn no_vm_fails_over_when_most_nodes_lose_the_storage() {
    let (mut model, vm, node) = started(3);
    for silences in [[(1, 90_000), (2, 90_000), (3, 500)], [(1, 90_000), (2, 90_000), (3, 90_000)]]
    {
        say(&mut model, &silences);
        model.settle(40);
        assert_eq!(model.place(vm).runner().unwrap().node, node);
    }
    assert_eq!(events(&model, "cannot reach shared storage"), 0);
    assert_eq!(model.state.tasks.len(), 1, "only its start");
}

#[test]
fn the_last_node_to_regain_storage_keeps_its_vms() {
    let (mut model, vm, node) = started(3);
    say(&mut model, &[(1, 500), (2, 500), (3, 500)]);
    model.settle(LOST);
    say(&mut model, &[(1, 60_000), (2, 60_000), (3, 60_000)]);
    model.settle(4);
    say(&mut model, &[(1, 64_000), (2, 400), (3, 400)]);
    model.settle(LOST - 1);
    assert_eq!(model.place(vm).runner().unwrap().node, node);
    // The VM's node is still the only one without storage, so the VM fails over.
    model.settle(4);
    assert_ne!(model.place(vm).runner().unwrap().node, node);
}

/// Reports that `from` has read the heartbeat of another node's current boot.
fn tell(model: &mut Model, from: NodeId, node: NodeId, count: u64, leased_running: u32) {
    let beat = Beat { node, boot_id: model.hosts[&node].boot, count, leased_running };
    model.observed.witness.record_report(from, silent(0), vec![beat], model.now);
}

#[test]
fn other_nodes_watch_a_silent_nodes_heartbeat_and_one_event_reports_it() {
    let (mut model, _, node) = started(5);
    assert!(to_watch(&model.state, NodeId(2)).is_empty());
    model.hosts.get_mut(&node).unwrap().connected = false;
    model.settle(8);
    let asked = (1..=5).filter(|id| to_watch(&model.state, NodeId(*id)) == [node]);
    assert_eq!(asked.collect::<Vec<_>>(), [2, 3, 4]);
    // Neither the first heartbeat count that is read nor a single increase shows that the node is alive: one write may
    // still have been in flight when the node fell silent.
    for count in [7, 7, 8] {
        tell(&mut model, NodeId(2), node, count, 0);
        model.settle(1);
    }
    assert_eq!(events(&model, "it is alive"), 0);
    for count in [9, 10, 11] {
        tell(&mut model, NodeId(3), node, count, 0);
        model.settle(1);
    }
    assert_eq!(events(&model, "n1 is unreachable, but its storage heartbeat is active"), 1);
    model.settle(45);
    assert_eq!(events(&model, "n1 has stopped writing its storage heartbeat"), 1);
}

#[test]
fn no_watchdog_proof_while_the_storage_heartbeat_shows_running_guests() {
    let (mut model, vm, node) = running(Arbiter::Lease, &Ok(BOUND));
    model.hosts.get_mut(&node).unwrap().connected = false;
    for count in 1..200 {
        tell(&mut model, NodeId(2), node, count, 1);
        model.settle(1);
    }
    assert!(matches!(model.place(vm), Place::Revoked(_)));
    assert_eq!(model.state.vms[&vm].last_proof, None);
    let pending = model.state.vms[&vm].pending.clone().unwrap();
    assert!(pending.contains("its storage heartbeat is active"), "{pending}");
    // The wait for the watchdog is over, and only the running VM in the storage heartbeat has prevented a `watchdog`
    // fence proof. Once the heartbeat shows no running VMs, the proof is accepted.
    tell(&mut model, NodeId(2), node, 200, 0);
    let task = model.state.active_tasks().next().unwrap();
    let next = next_action(&model.state, &model.observed, task, model.now);
    assert!(matches!(next, Action::Advance(crate::StepEvent::Proven(_))), "{next:?}");
}

#[test]
fn a_node_that_failed_the_storage_probe_gets_no_vm_until_it_passes() {
    let mut model = Model::new(2);
    let tried = |model: &mut Model, node, found: Result<&str, &str>| {
        let news = AccessUpdate::Tried(found.map(str::to_owned).map_err(str::to_owned));
        let boot_id = model.hosts[&node].boot;
        model.apply(Change::NoteAccess { node, boot_id, news })
    };
    assert_eq!(tried(&mut model, NodeId(1), Err("these are two storages")), Outcome::Done);
    assert_eq!(tried(&mut model, NodeId(1), Err("the same again")), Outcome::Unchanged);
    let vm = model.create("web");
    model.begin(vm, TaskKind::Start);
    model.settle(3);
    assert_eq!(model.place(vm).runner().unwrap().node, NodeId(2));
    let refused = model.state.nodes[&NodeId(1)].storage_refusal();
    assert_eq!(refused, Some("these are two storages"));
    assert_eq!(tried(&mut model, NodeId(1), Ok("one storage")), Outcome::Done);
    assert_eq!(model.state.nodes[&NodeId(1)].storage_refusal(), None);
    // A reboot clears the result of the probe.
    model.power_off(NodeId(1));
    model.power_on(NodeId(1));
    model.settle(8);
    assert!(model.state.nodes[&NodeId(1)].access.is_none());
}

#[test]
fn a_heartbeat_from_an_earlier_outage_is_forgotten() {
    let (mut model, _, node) = started(3);
    let boot_id = model.hosts[&node].boot;
    (7..10).for_each(|count| tell(&mut model, NodeId(2), node, count, 0));
    assert!(model.observed.witness.beat_of(node, boot_id, model.now).is_some());
    say(&mut model, &[(node.0, 0)]);
    tell(&mut model, NodeId(2), node, 500, 0);
    assert_eq!(model.observed.witness.beat_of(node, boot_id, model.now), None);
}
