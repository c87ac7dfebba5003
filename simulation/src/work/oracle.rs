//! The invariants of long-running work, checked after each commit and when the cluster has converged.

use std::collections::BTreeSet;

use bellwether_controller_steps::work::interrupted;
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::VolumeState;
use bellwether_core::tasks::cluster_task::ClusterTask;
use bellwether_core::tasks::exclusion::Rule;
use bellwether_core::tasks::work::{Operation, Work, WorkChange};
use bellwether_core::{Outcome, State};
use bellwether_types::TaskId;

use super::GROUP;
use super::kinds::{Part, Uses, kind_of};
use super::lead::VOLUMES;
use crate::raft::Applied;
use crate::world::World;

/// The checker of long-running work. It follows the log entries, and does not trust the state's record of the work.
#[derive(Default)]
pub struct Oracle {
    steps: BTreeSet<(TaskId, String)>,
    cancelled: BTreeSet<TaskId>,
    irrevocable: BTreeSet<TaskId>,
    ended: BTreeSet<TaskId>,
}

/// Checks an entry that is applied for the first time.
pub fn applied(world: &World, it: &Applied<'_>) {
    let Some(command) = &it.entry.command else { return };
    let checked =
        world.with_works(|works| works.oracle.check(&command.change, it.outcome, it.after));
    match checked {
        Some(Ok(Some(case))) => world.hit(GROUP, case),
        Some(Err(what)) => world.oracle.borrow_mut().fail(format!("5: {what}")),
        _ => {}
    }
}

/// The result of a check. `Ok` may name a case to count in the simulator's coverage table. `Err` describes a violated
/// invariant.
type Checked = Result<Option<&'static str>, String>;

fn require(holds: bool, id: TaskId, violation: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(format!("task {id} {violation}")) }
}

impl Oracle {
    fn check(&mut self, change: &Change, outcome: &Outcome, state: &State) -> Checked {
        let work = |id| state.cluster_tasks.get(id).and_then(|it| Some((it, it.work.as_ref()?)));
        match (change, outcome) {
            (Change::CancelTask { task, .. }, Outcome::Rejected(_)) => {
                return Ok(self.irrevocable.contains(task).then_some("cancellation refused"));
            }
            (_, Outcome::Rejected(_)) => {}
            (Change::Work(WorkChange::Begin { work, .. }), Outcome::Task(id)) => {
                check_exclusions(*id, work, state)?;
            }
            (Change::Work(WorkChange::Resume { .. }), Outcome::Done) => return Ok(Some("resumed")),
            (Change::WorkStep { task, step, .. }, _) => {
                require(!self.ended.contains(task), *task, "took a step after its end")?;
                let is_new = self.steps.insert((*task, step.name.clone()));
                require(is_new, *task, &format!("took the step `{}` twice", step.name))?;
                self.irrevocable.extend(step.is_final.then_some(*task));
                self.check_cancellation(*task)?;
            }
            // Such a cancellation ends only the wait for the VMs.
            (Change::CancelTask { task, .. }, Outcome::Done)
                if self.irrevocable.contains(task)
                    && work(task)
                        .is_some_and(|(_, it)| it.operation == Operation::SiteFailover) => {}
            (Change::CancelTask { task, .. }, Outcome::Done) => {
                self.cancelled.insert(*task);
                self.check_cancellation(*task)?;
            }
            (Change::Work(WorkChange::End { task, .. }), Outcome::Done) => {
                require(self.ended.insert(*task), *task, "ended twice")?;
                return work(task)
                    .map_or(Ok(None), |(task, work)| self.check_end(task, work, state));
            }
            _ => {}
        }
        Ok(None)
    }

    fn check_cancellation(&self, id: TaskId) -> Result<(), String> {
        let is_both = self.cancelled.contains(&id) && self.irrevocable.contains(&id);
        require(!is_both, id, "was cancelled, and took a step that cannot be undone")
    }

    /// Checks that an ended task has left exactly one volume if it succeeded, and none otherwise.
    fn check_end(&self, task: &ClusterTask, work: &Work, state: &State) -> Checked {
        let (id, is_done) = (task.id, task.outcome == Some(Ok(())));
        let prefix = format!("{VOLUMES}{}", work.key);
        let own = state.catalog.volumes.iter().filter(|(path, _)| path.starts_with(&prefix));
        let own = Vec::from_iter(own.map(|(_, volume)| volume.state));
        require(own.len() <= 1, id, "has recorded two volumes")?;
        // At cluster version 2, a task's result is not recorded. If the leader is lost, a task can therefore fail even
        // though its last commit succeeded. So only check that a successful task has no incomplete volume.
        let Some((_, parts)) = kind_of(work.operation) else {
            let is_whole = own.iter().all(|it| *it == VolumeState::Ready);
            require(!is_done || is_whole, id, "is done without its volume")?;
            return Ok(is_done.then_some("done at version 2"));
        };
        let is_expected = is_done && parts.contains(&Part::Volume);
        let has_volume = own == [VolumeState::Ready];
        require(has_volume == is_expected, id, "has an outcome that does not match its volume")?;
        let is_undone = task.is_cancelled && self.irrevocable.contains(&id);
        require(!is_undone, id, "counts as cancelled after a step that cannot be undone")?;
        Ok(Some(match &task.outcome {
            _ if is_done => "done",
            _ if task.is_cancelled => "cancelled",
            Some(Err(why)) if *why == interrupted(task) => "interrupted",
            _ => "failed",
        }))
    }
}

/// Checks new work against the product's table of conflicting operations. Also checks for the conflicts themselves, in
/// case the table misses one.
fn check_exclusions(id: TaskId, new: &Work, state: &State) -> Result<(), String> {
    if let Some(obstacle) = state.obstacle(new, Rule::Refused, []) {
        return Err(format!("task {id} began although {}", obstacle.text));
    }
    let uses = |work: &Work| kind_of(work.operation).map(|(uses, _)| uses);
    let collides = |other: &Work| {
        let both = [uses(new), uses(other)];
        let on_disks =
            |it: &Option<Uses>| matches!(it, Some(Uses::ReadsDisks | Uses::ReplacesDisks));
        // Once a restore is committed, its task only watches the restored VM, and no longer uses the disks.
        let is_over = other.operation == Operation::RestoreBackup && other.is_committed;
        other.key != new.key
            && !is_over
            && other.vms().eq(new.vms())
            && both.iter().all(on_disks)
            && both.contains(&Some(Uses::ReplacesDisks))
    };
    require(!state.running_work().any(collides), id, "uses disks that other work replaces or reads")
}

/// Describes the long-running work that keeps the cluster from converging, if any.
pub fn why_not_converged(world: &World, state: &State) -> Option<String> {
    world.works.borrow().as_ref()?;
    if let Some(task) = state.active_cluster_tasks().find(|task| task.work.is_some()) {
        return Some(format!("task {} ({}) has not ended", task.id, task.subject));
    }
    let mut volumes = state.catalog.volumes.iter();
    let left =
        volumes.find(|(path, it)| path.starts_with(VOLUMES) && it.state != VolumeState::Ready);
    left.map(|(path, _)| format!("{path} is neither complete nor removed"))
}
