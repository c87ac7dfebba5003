//! Decisions are based on the facts that the state records, not on message texts. At the cluster version of an earlier
//! release, they are based on the texts, as in that release.

use bellwether_types::{Arbiter, FenceProof, NodeId, VmId, VmmReason};

use super::fence::BOUND;
use super::ha::suspend;
use super::model::Model;
use super::scenarios::{running, until};
use crate::command::Change;
use crate::fencing::ha::HaChange;
use crate::{StepEvent, Task, TaskKind, legacy, version};

const RELEASED: u32 = version::FACTS - 1;

fn advance(model: &mut Model, vm: VmId, event: StepEvent) {
    let task = model.state.vms[&vm].task.unwrap();
    model.apply(Change::Advance { task, step_no: model.state.tasks[&task].step_no, event });
}

/// A VM whose start waits for a node.
fn starting(cluster_version: u32) -> (Model, VmId) {
    let mut model = Model::new(2);
    model.state.version = cluster_version;
    let vm = model.create("web");
    model.begin(vm, TaskKind::Start);
    (model, vm)
}

#[test]
fn an_error_from_a_node_named_paused_is_not_mistaken_for_a_pause() {
    for (cluster_version, held_for) in [(RELEASED, Some("no memory")), (version::FACTS, None)] {
        let (mut model, vm) = starting(cluster_version);
        advance(&mut model, vm, StepEvent::NoNode { reason: "paused: no memory".into() });
        assert_eq!(model.state.vms[&vm].held_for(), held_for);
    }
}

#[test]
fn whether_a_node_was_named_comes_from_the_request_and_not_the_text() {
    for (cluster_version, is_chosen) in [(RELEASED, true), (version::FACTS, false)] {
        let (mut model, vm) = starting(cluster_version);
        let why = format!("n2 (its test has failed: {})", legacy::NOT_WANTED);
        advance(&mut model, vm, StepEvent::Placed { node: NodeId(1), why });
        let placed = model.state.vms[&vm].to_place.as_ref().unwrap();
        assert_eq!(placed.is_operators_choice(), is_chosen);
    }
}

#[test]
fn the_end_of_a_suspension_ends_the_wait_whatever_its_wording() {
    let reworded = "failover is switched off";
    for (cluster_version, reason, is_ended) in [
        (RELEASED, legacy::SUSPENDED, true),
        (RELEASED, reworded, false),
        (version::FACTS, reworded, true),
    ] {
        let (mut model, vm, node) = super::fence::running(Arbiter::Lease, &Ok(BOUND));
        model.state.version = cluster_version;
        model.hosts.get_mut(&node).unwrap().connected = false;
        model.settle(10);
        suspend(&mut model, None, 60_000);
        advance(&mut model, vm, StepEvent::NoNode { reason: reason.into() });
        assert_eq!(model.state.vms[&vm].pending.as_deref(), Some(reason));
        model.apply(Change::Ha(HaChange::Resume { vm: None, by: "ann".into() }));
        assert_eq!(model.state.vms[&vm].pending.is_none(), is_ended, "{reason}");
    }
}

#[test]
fn the_detail_of_an_exit_is_not_taken_for_its_reason() {
    for cluster_version in [RELEASED, version::FACTS] {
        let (mut model, vm, node) = running();
        model.state.version = cluster_version;
        model.begin(vm, TaskKind::Stop);
        until(&mut model, vm, "release");
        let task = model.state.vms[&vm].task.unwrap();
        let proof = FenceProof::Released { node, boot_id: model.hosts[&node].boot };
        let reason = VmmReason::InternalError.with("in a handler (guest-shutdown)");
        advance(&mut model, vm, StepEvent::Released { proof, reason });
        let task = &model.state.tasks[&task];
        assert_eq!(task.exit_reason(), Some(VmmReason::InternalError));
        assert_eq!(task.exit.is_some(), cluster_version == version::FACTS);
        assert_eq!(proof_lines(task, cluster_version), 1);
    }
}

fn proof_lines(task: &Task, cluster_version: u32) -> usize {
    task.log.iter().filter(|line| line.records_proof(cluster_version)).count()
}

#[test]
fn an_error_of_a_node_named_proof_is_not_marked_as_a_fence_proof() {
    for (cluster_version, proofs) in [(RELEASED, 1), (version::FACTS, 0)] {
        let (mut model, vm) = starting(cluster_version);
        let task = model.state.vms[&vm].task.unwrap();
        advance(&mut model, vm, StepEvent::NoNode { reason: "proof: no memory".into() });
        assert_eq!(proof_lines(&model.state.tasks[&task], cluster_version), proofs);
    }
}

#[test]
fn earlier_proofs_are_marked_only_when_the_cluster_version_rises() {
    let (mut model, vm, node) = running();
    model.state.version = RELEASED;
    model.begin(vm, TaskKind::Stop);
    until(&mut model, vm, "release");
    let task = model.state.vms[&vm].task.unwrap();
    let proof = FenceProof::Released { node, boot_id: model.hosts[&node].boot };
    let reason = VmmReason::InternalError.with("in a handler");
    advance(&mut model, vm, StepEvent::Released { proof, reason });
    assert!(model.state.tasks[&task].log.iter().all(|line| !line.is_proof));
    let supported_by = model.state.controllers.keys().copied().collect();
    model.apply(Change::RaiseVersion { to: version::FACTS, supported_by });
    assert_eq!(model.state.version, version::FACTS);
    assert_eq!(proof_lines(&model.state.tasks[&task], version::FACTS), 1);
}

#[test]
fn a_pause_that_ends_by_itself_asks_for_no_resume_whatever_its_detail() {
    let (mut model, vm, node) = running();
    model.state.version = version::FACTS;
    let why = VmmReason::ClaimLost.with("/mnt/on-error: timed out");
    model.apply(Change::GuestHeld { vm, node, why: Some(why.clone()) });
    assert_eq!(model.state.vms[&vm].held_for(), Some(why.as_str()));
    assert!(model.state.events.back().unwrap().text.ends_with(&why));
}
