//! The steps of long work, and the table of exclusions.

use bellwether_types::{TaskId, VmId};

use super::cancel::end_work;
use super::model::Model;
use super::scenarios::running;
use crate::command::Change;
use crate::state::Level;
use crate::tasks::exclusion::Rule;
use crate::tasks::task::TaskRequest;
use crate::tasks::work::{Operation, RESULT, StoredRequest, Target, Work, WorkChange, WorkStep};
use crate::{Outcome, TaskKind, version};

fn cluster() -> (Model, VmId) {
    let (mut model, vm, _) = running();
    model.state.version = version::TASKS;
    (model, vm)
}

pub(super) fn work(operation: Operation, vm: VmId) -> Work {
    let (key, targets) = (format!("{operation:?}"), [Target::Vm(vm)].into());
    Work { key, operation, targets, request: Some(StoredRequest::default()), ..Work::default() }
}

fn begin(model: &mut Model, work: Work) -> TaskId {
    let begin = WorkChange::Begin {
        subject: "the work".into(),
        by: "ann".into(),
        pool: "dev".into(),
        work,
    };
    let Outcome::Task(task) = model.apply(Change::Work(begin)) else { panic!("refused") };
    task
}

fn step(model: &mut Model, task: TaskId, name: &str, is_final: bool, change: Change) -> bool {
    let step = WorkStep { name: name.into(), is_final, ..WorkStep::default() };
    let outcome = model.apply(Change::WorkStep { task, step, change: Some(Box::new(change)) });
    !matches!(outcome, Outcome::Rejected(_))
}

fn cancel(model: &mut Model, task: TaskId) -> bool {
    model.apply(Change::CancelTask { task, by: "eve".into() }) == Outcome::Done
}

#[test]
fn a_task_whose_result_is_committed_cannot_fail() {
    let (mut model, vm) = cluster();
    for is_final in [false, true] {
        let task = begin(&mut model, work(Operation::Clone, vm));
        assert!(step(&mut model, task, RESULT, is_final, Change::SetPaused { vm, paused: true }));
        model.apply(end_work(task, Err("the outcome is unknown".into())));
        assert_eq!(model.state.cluster_tasks[&task].outcome == Some(Ok(())), is_final);
    }
}

#[test]
fn only_a_site_failover_can_be_cancelled_after_its_final_step() {
    for (operation, version, expected) in [
        (Operation::SiteFailover, version::SITE_SAFEGUARDS, true),
        (Operation::SiteFailover, version::TASKS, false),
        (Operation::Clone, version::SITE_SAFEGUARDS, false),
    ] {
        let (mut model, vm) = cluster();
        model.state.version = version;
        let task = begin(&mut model, work(operation, vm));
        assert!(step(&mut model, task, "take", true, Change::SetPaused { vm, paused: true }));
        assert_eq!(cancel(&mut model, task), expected, "{operation:?} at version {version}");
    }
}

#[test]
fn a_step_and_its_command_take_effect_together_and_once() {
    let (mut model, vm) = cluster();
    let task = begin(&mut model, work(Operation::Clone, vm));
    let pause = |vm, paused| Change::SetPaused { vm, paused };
    assert!(!step(
        &mut model,
        task,
        "pause",
        false,
        pause(VmId::from_uuid(Default::default()), true)
    ));
    assert!(step(&mut model, task, "pause", false, pause(vm, true)));
    assert!(!step(&mut model, task, "pause", false, pause(vm, false)));
    model.apply(end_work(task, Ok(())));
    assert!(!step(&mut model, task, "late", false, pause(vm, false)));
    assert!(model.state.vms[&vm].paused);
    let ended = model.state.cluster_tasks[&task].work.as_ref().unwrap();
    assert!(ended.request.is_none() && ended.steps.is_empty());
}

#[test]
fn the_first_of_a_cancellation_and_a_final_step_wins() {
    let (mut model, vm) = cluster();
    let [first, second] =
        [Operation::Clone, Operation::Backup].map(|it| begin(&mut model, work(it, vm)));
    let pause = || Change::SetPaused { vm, paused: true };
    assert!(cancel(&mut model, first) && !step(&mut model, first, "commit", true, pause()));
    assert!(!model.state.vms[&vm].paused);
    assert!(step(&mut model, second, "commit", true, pause()) && !cancel(&mut model, second));
}

#[test]
fn a_failed_task_raises_an_event_in_its_pool_and_a_cancelled_one_does_not() {
    let (mut model, vm) = cluster();
    let [failed, cancelled] =
        [Operation::Clone, Operation::Verify].map(|it| begin(&mut model, work(it, vm)));
    cancel(&mut model, cancelled);
    model.apply(end_work(failed, Err("no space".into())));
    model.apply(end_work(cancelled, Err("cancelled by eve".into())));
    let event = model.state.events.back().unwrap();
    assert_eq!((event.level, event.task), (Level::Error, Some(failed)));
    assert_eq!((event.text.as_str(), event.pool.as_str()), ("the work failed: no space", "dev"));
    assert!(model.state.cluster_tasks[&cancelled].is_cancelled);
}

#[test]
fn a_task_conflict_names_the_blocking_task_and_never_blocks_a_failover() {
    let (mut model, vm) = cluster();
    let revert = begin(&mut model, work(Operation::Revert, vm));
    let obstacle =
        |model: &Model, operation, vm, rule| model.state.obstacle(&work(operation, vm), rule, []);
    let refusal = obstacle(&model, Operation::Clone, vm, Rule::Refused).unwrap();
    assert!(
        refusal.text.ends_with(&format!("is busy with task {revert} (the work)")),
        "{refusal:?}"
    );
    assert_eq!(
        obstacle(&model, Operation::Clone, VmId::from_uuid(Default::default()), Rule::Refused),
        None
    );
    assert_eq!(
        obstacle(&model, Operation::Revert, vm, Rule::Refused),
        None,
        "it is not in its own way"
    );
    assert_eq!(obstacle(&model, Operation::Backup, vm, Rule::Refused), None);
    assert_eq!(
        obstacle(&model, Operation::Backup, vm, Rule::Waits).and_then(|it| it.task),
        Some(revert)
    );
    model.apply(end_work(revert, Ok(())));
    let Outcome::Task(save) = model.begin(vm, TaskKind::Save) else { panic!("refused") };
    assert_eq!(
        obstacle(&model, Operation::Backup, vm, Rule::Waits).and_then(|it| it.task),
        Some(save)
    );
    begin(&mut model, work(Operation::Switchover, vm));
    for rule in [Rule::Refused, Rule::Waits] {
        assert_eq!(obstacle(&model, Operation::SiteFailover, vm, rule), None);
    }
}

#[test]
fn conflicting_work_is_refused_even_if_the_leader_proposes_it() {
    let (mut model, vm) = cluster();
    let revert = begin(&mut model, work(Operation::Revert, vm));
    let (subject, by, pool) = Default::default();
    let clone = WorkChange::Begin { subject, by, pool, work: work(Operation::Clone, vm) };
    let Outcome::Rejected(refusal) = model.apply(Change::Work(clone)) else { panic!("accepted") };
    assert!(refusal.text.contains(&format!("bell task wait {revert}")), "{refusal:?}");
}

#[test]
fn a_switchover_blocks_clones_and_refusals_name_it_rather_than_its_save_task() {
    let (mut model, vm) = cluster();
    let switchover = begin(&mut model, work(Operation::Switchover, vm));
    let refusal = model.state.obstacle(&work(Operation::Clone, vm), Rule::Refused, []);
    assert_eq!(refusal.and_then(|it| it.task), Some(switchover));
    let by = String::from(crate::Actor::Switchover("ann".into()));
    model.apply(Change::BeginTask(TaskRequest { vm, kind: TaskKind::Save, node: None, by }));
    let Outcome::Rejected(refusal) = model.begin(vm, TaskKind::Migrate) else { panic!("accepted") };
    assert!(refusal.text.contains(&format!("task {switchover} (the work)")), "{refusal:?}");
}

#[test]
fn checkpoint_names_conflict_only_within_a_vm_and_a_running_plan_is_locked() {
    let (mut model, vm) = cluster();
    let checkpoint = |key: &str, vm, name: &str| Work {
        key: key.into(),
        targets: [Target::Vm(vm), Target::Checkpoint(name.into())].into(),
        ..work(Operation::DiskCheckpoint, vm)
    };
    let plan =
        |operation| Work { targets: [Target::Plan("p".into())].into(), ..work(operation, vm) };
    let first = begin(&mut model, checkpoint("first", vm, "a"));
    let run = begin(&mut model, plan(Operation::RecoveryPlan));
    let in_the_way = |work| model.state.obstacle(&work, Rule::Refused, []).and_then(|it| it.task);
    assert_eq!(in_the_way(checkpoint("second", vm, "a")), Some(first));
    assert_eq!(in_the_way(checkpoint("second", vm, "b")), None);
    assert_eq!(in_the_way(checkpoint("second", VmId::from_uuid(Default::default()), "a")), None);
    assert_eq!(in_the_way(plan(Operation::DeletePlan)), Some(run));
}

#[test]
fn work_does_not_begin_once_its_name_is_taken_or_its_vm_is_gone() {
    let (mut model, vm) = cluster();
    let taken = model.state.vm_name(vm);
    let mut begins = |vm, name: &str| {
        let targets = [Target::Vm(vm), Target::NewVm(name.into())].into();
        let work = Work { targets, ..work(Operation::Clone, vm) };
        let (subject, by, pool) = Default::default();
        let begin = WorkChange::Begin { subject, by, pool, work };
        matches!(model.apply(Change::Work(begin)), Outcome::Task(_))
    };
    assert!(!begins(vm, &taken));
    assert!(!begins(VmId::from_uuid(Default::default()), "twin"));
    assert!(begins(vm, "twin"));
}

#[test]
fn work_proposed_at_cluster_version_2_uses_only_fields_of_release_0_2() {
    let (_, vm) = cluster();
    let begin = |work| {
        Change::Work(WorkChange::Begin {
            subject: String::new(),
            by: String::new(),
            pool: String::new(),
            work,
        })
    };
    assert_eq!(begin(work(Operation::Clone, vm)).min_version(), version::TASKS);
    assert_eq!(begin(work(Operation::Clone, vm).for_version_2()).min_version(), 2);
}
