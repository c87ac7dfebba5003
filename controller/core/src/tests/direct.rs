//! Migrations over the network: which path a task takes, and that a VM is never left saved without a state file.

use bellwether_types::{NodeId, PreCopy, StateFileRef, TaskId, VmId, VmPatch};

use super::model::Model;
use super::scenarios::{running, until};
use crate::command::Change;
use crate::placement::returns::PlacementChange;
use crate::saga::direct::Via;
use crate::tasks::task::{Measures, Retry, TaskRequest};
use crate::{Outcome, Place, Runner, Step, StepEvent, TaskKind};

fn migrate(model: &mut Model, vm: VmId, via: Via) -> Outcome {
    let request = TaskRequest { vm, kind: TaskKind::Migrate, node: None, by: "admin".into() };
    model.apply(Change::Placement(PlacementChange::Migrate { request, via }))
}

/// A migration over the network that has reached the step `Seal`.
struct Sealing {
    model: Model,
    vm: VmId,
    task: TaskId,
    source: Runner,
}

impl Sealing {
    fn new() -> Self {
        let (mut model, vm, _) = running();
        let source = model.place(vm).runner().unwrap().clone();
        let Outcome::Task(task) = migrate(&mut model, vm, Via::Network) else { panic!() };
        until(&mut model, vm, "seal");
        Self { model, vm, task, source }
    }

    fn advance(&mut self, event: StepEvent) {
        let (task, step_no) = (self.task, self.model.state.tasks[&self.task].step_no);
        assert_eq!(self.model.apply(Change::Advance { task, step_no, event }), Outcome::Done);
    }

    fn file(&self, path: &str) -> StateFileRef {
        StateFileRef { path: path.into(), hash: [7; 32], epoch: self.source.epoch, bytes: 1 }
    }

    fn seal(&mut self, path: &str) {
        self.advance(StepEvent::SealedFor {
            file: self.file(path),
            term: 1,
            measures: Measures::new(),
        });
    }

    fn fail(&mut self) {
        self.advance(StepEvent::Failed { error: "it failed".into(), retry: Retry::OtherNode });
    }

    fn lose(&mut self, node: NodeId) {
        let boot_id = self.model.state.nodes[&node].boot_id.unwrap();
        self.model.apply(Change::NodeUnknown { node, boot_id, last_contact: None });
    }

    fn is_claimed_back(&self) -> bool {
        let step = &self.model.state.tasks[&self.task].step;
        matches!(step, Step::ClaimBack { source, .. } if source.node == self.source.node)
    }

    fn assert_source_is_failed_over(&self) {
        let place = self.model.place(self.vm);
        assert!(matches!(place, Place::Revoked(it) if it.node == self.source.node), "{place:?}");
        let event = self.model.state.events.back().unwrap();
        assert!(event.text.contains("the memory is lost"), "{}", event.text);
    }
}

#[test]
fn the_cluster_setting_applies_unless_the_request_or_the_vm_rules_it_out() {
    let via_of = |via: Option<Via>, pre_copy| {
        let (mut model, vm, _) = running();
        model.state.policy.migrate_via = Via::Network;
        model.apply(Change::SetVm { vm, patch: VmPatch { pre_copy, ..VmPatch::default() } });
        let outcome = match via {
            Some(via) => migrate(&mut model, vm, via),
            None => model.begin(vm, TaskKind::Migrate),
        };
        let Outcome::Task(task) = outcome else { return None };
        Some(model.state.tasks[&task].via)
    };
    assert_eq!(via_of(None, None), Some(Via::Network));
    assert_eq!(via_of(Some(Via::Storage), None), Some(Via::Storage));
    assert_eq!(via_of(None, Some(PreCopy::Never)), Some(Via::Storage));
    assert_eq!(via_of(Some(Via::Network), Some(PreCopy::Never)), None);
}

#[test]
fn a_task_records_that_an_older_vmm_wrote_a_file() {
    let mut it = Sealing::new();
    it.seal("/s/f.state");
    assert_eq!(it.model.state.tasks[&it.task].via, Via::Storage);
}

#[test]
fn the_source_resumes_if_the_destination_is_lost_before_the_seal_is_committed() {
    let mut it = Sealing::new();
    it.lose(it.model.state.tasks[&it.task].destination.unwrap());
    it.seal("/s/f.direct");
    assert!(it.is_claimed_back());
}

#[test]
fn a_source_whose_claim_back_fails_is_failed_over() {
    let mut it = Sealing::new();
    it.seal("/s/f.direct");
    it.fail();
    assert!(it.is_claimed_back());
    it.fail();
    it.assert_source_is_failed_over();
}

#[test]
fn a_lost_source_is_failed_over_and_resumes_if_it_returns() {
    let mut it = Sealing::new();
    it.seal("/s/f.direct");
    it.lose(it.source.node);
    it.fail();
    it.assert_source_is_failed_over();

    let Outcome::Task(failover) = it.model.begin(it.vm, TaskKind::Failover) else { panic!() };
    it.task = failover;
    it.model.apply(Change::NodeOnline { node: it.source.node, boot_id: it.source.boot_id });
    it.advance(StepEvent::Sealed { file: it.file("/s/f.direct"), measures: Measures::new() });
    assert!(it.is_claimed_back());
}

#[test]
fn a_source_is_failed_over_if_the_migration_fails_after_its_release_was_requested() {
    let mut it = Sealing::new();
    it.seal("/s/f.direct");
    it.advance(StepEvent::Adopted);
    it.fail();
    it.assert_source_is_failed_over();
}

#[test]
fn the_load_timeout_of_a_direct_migration_grows_with_the_predicted_downtime() {
    let Sealing { model, task, .. } = Sealing::new();
    let mut task = model.state.tasks[&task].clone();
    task.measures.insert("predicted_outage_us".into(), 50_000_000);
    assert_eq!(crate::members::leading::reading_ms(&model.state, &task), 200_000);
    task.via = Via::Storage;
    assert_eq!(crate::members::leading::reading_ms(&model.state, &task), 0);
}
