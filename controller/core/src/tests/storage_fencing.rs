//! When a runner may be shut out of the storage, and how long its successor waits.

use std::collections::BTreeMap;

use bellwether_types::{Arbiter, FencingMethod, NodeId, PausePromise, VmId};

use super::fence::running;
use super::model::{Delivery, Model};
use crate::command::Change;
use crate::fencing::shut_out::{
    StorageMethod, Terms, commit_at, expected_ms, is_freed_by_eviction, stopped_at, terms,
    waiting_for_lease,
};
use crate::fencing::storage_access::AccessUpdate;
use crate::{Place, Step, StepEvent, TaskKind, Timing, version};

const fn promise(beyond_lease_ms: u32) -> PausePromise {
    PausePromise { pause_ms: 2_000, beyond_lease_ms }
}

fn with_runner() -> (Model, VmId, NodeId) {
    let (mut model, vm, node) = running(Arbiter::Storage, &Err("it has no watchdog".into()));
    model.state.version = version::STORAGE_FENCING;
    (model, vm, node)
}

fn terms_of(model: &Model, vm: VmId) -> Terms {
    terms(&model.state, &model.observed, &Timing::default(), &model.state.vms[&vm], model.now)
}

fn revoke(model: &mut Model, node: NodeId) {
    let boot_id = model.hosts[&node].boot;
    model.apply(Change::NodeUnknown { node, boot_id, last_contact: None });
    model.plan();
}

#[test]
fn the_fencing_wait_lasts_until_the_lease_and_the_last_claim_write_expire() {
    assert_eq!(stopped_at(promise(0), 3_000, 0, 1_000), 3_800, "the lease");
    assert_eq!(stopped_at(promise(1_000), 3_000, 0, 3_500), 4_900, "a write beyond it");
    assert_eq!(stopped_at(promise(u32::MAX), 3_000, 0, 9_000), 11_700, "no lease");
    assert_eq!(stopped_at(promise(0), 3_000, 0, 9_000), 9_250, "a write in flight");
    assert_eq!(stopped_at(promise(0), 1_000, 0, 1_000), 3_800, "an earlier, longer lease");
    assert_eq!(expected_ms(&Timing::default()), 3_800);
}

#[test]
fn a_new_leader_counts_the_lease_from_its_election() {
    let (mut model, vm, node) = with_runner();
    let old = model.place(vm).runner().unwrap().clone();
    let received_at = model.observed.nodes[&node].received_at;
    let at = |model: &Model| {
        commit_at(&model.observed, &Timing::default(), &old, promise(0), received_at + 2_000)
    };
    assert_eq!(at(&model), received_at + 3_800);
    model.observed.leader_timing.as_mut().unwrap().leading_since = received_at + 1_500;
    assert_eq!(at(&model), received_at + 5_300);
}

#[test]
fn only_a_runner_that_is_revoked_and_has_no_heartbeat_may_be_shut_out() {
    let (mut model, vm, node) = with_runner();
    assert_eq!(terms_of(&model, vm), Terms { pause_ms: 2_000, may_shut_out: false });
    revoke(&mut model, node);
    assert!(terms_of(&model, vm).may_shut_out);

    model.state.version = version::FIRST;
    assert_eq!(terms_of(&model, vm), Terms { pause_ms: 0, may_shut_out: false });
    model.state.version = version::STORAGE_FENCING;

    let boot_id = model.hosts[&node].boot;
    model.apply(Change::NoteAccess { node, boot_id, news: AccessUpdate::Beats });
    assert!(!terms_of(&model, vm).may_shut_out);
}

#[test]
fn shutting_out_is_logged_and_is_not_yet_a_proof() {
    let (mut model, vm, node) = with_runner();
    revoke(&mut model, node);
    let id = model.state.vms[&vm].task.unwrap();
    model.step(id, Delivery::Done);
    let step_no = model.state.tasks[&id].step_no;
    model.apply(Change::Advance { task: id, step_no, event: StepEvent::ShutOut });
    let task = &model.state.tasks[&id];
    assert!(matches!(task.step, Step::TakeOver(_)) && task.proof.is_none(), "{task:?}");
    assert!(task.log.iter().any(|line| line.text.contains("shut out by ownership")), "{task:?}");
}

#[test]
fn vms_that_started_before_the_probe_wait_for_the_lease() {
    let (mut model, vm, node) = with_runner();
    let path = model.state.cluster.as_ref().unwrap().storage.display().to_string();
    let mut waiting = |of_storage, of_vm| {
        let storage =
            StorageMethod { path: path.clone(), method: of_storage, reason: String::new() };
        model.observed.fencing.record_report(node, vec![storage], BTreeMap::from([(vm, of_vm)]));
        waiting_for_lease(&model.state, &model.observed, node).len()
    };
    assert_eq!(waiting(None, FencingMethod::Locks), 0);
    assert_eq!(waiting(Some(FencingMethod::Ownership), FencingMethod::Locks), 1);
    assert_eq!(waiting(Some(FencingMethod::Ownership), FencingMethod::Ownership), 0);
}

#[test]
fn each_storage_of_a_vm_is_fenced_by_its_own_method() {
    use FencingMethod::{Eviction, Locks, Ownership};
    let (mut model, vm, node) = with_runner();
    let default = model.state.cluster.as_ref().unwrap().storage.display().to_string();
    model.state.vms.get_mut(&vm).unwrap().spec.base.disks =
        vec![bellwether_types::vm::DiskSpec::raw("/other/a")];
    for of_claim in [Eviction, Ownership] {
        for of_disk in [Eviction, Ownership, Locks] {
            let storages = [(default.as_str(), of_claim), ("/other", of_disk)].map(|(path, it)| {
                StorageMethod { path: path.into(), method: Some(it), reason: String::new() }
            });
            model.observed.fencing.record_report(node, storages.into(), [(vm, of_claim)].into());
            let waiting = waiting_for_lease(&model.state, &model.observed, node);
            // A VMM that reports `eviction` has locked its disks on NFS whole.
            let is_locked_whole = of_claim == Eviction && of_disk == Ownership;
            assert_eq!(waiting.len(), usize::from(of_disk == Locks || is_locked_whole));
            assert_eq!(
                is_freed_by_eviction(&model.observed, node, &model.state.vms[&vm]),
                of_claim == Eviction && of_disk == Eviction,
                "an eviction frees no file on NFS"
            );
        }
    }
}

#[test]
fn the_source_of_a_sealed_vm_may_be_shut_out_only_once_its_node_is_unknown() {
    let (mut model, vm, node) = with_runner();
    model.begin(vm, TaskKind::Save);
    let id = model.state.vms[&vm].task.unwrap();
    while !matches!(model.place(vm), Place::Sealed { .. }) {
        assert!(model.step(id, Delivery::Done));
    }
    assert!(!terms_of(&model, vm).may_shut_out);
    model.apply(Change::NodeUnknown { node, boot_id: model.hosts[&node].boot, last_contact: None });
    assert!(terms_of(&model, vm).may_shut_out);
}

#[test]
fn a_takeover_prefers_a_node_that_can_shut_out() {
    for able in [NodeId(2), NodeId(3)] {
        let (mut model, vm, node) = with_runner();
        let path = model.state.cluster.as_ref().unwrap().storage.display().to_string();
        let method = Some(FencingMethod::Ownership);
        let storage = StorageMethod { path, method, reason: String::new() };
        model.observed.fencing.record_report(able, vec![storage], BTreeMap::new());
        let limited = crate::fencing::shut_out::limited_to_locks(&model.state, &model.observed);
        assert!(limited.is_empty(), "the other node has not reported yet");
        model.observed.fencing.record_report(NodeId(5 - able.0), Vec::new(), BTreeMap::new());
        revoke(&mut model, node);
        model.plan();
        let task = &model.state.tasks[&model.state.vms[&vm].task.unwrap()];
        assert_eq!(task.destination, Some(able));
    }
}
