//! The table of which long-running operations conflict when they have the same target.
//!
//! A change of a VM's state, such as a start or a stop, never waits for such work. The work fails or starts again
//! instead, because it commits its result only if the VM's disks have not changed.

use bellwether_types::{TaskId, VmId};

use super::cluster_task::ClusterTask;
use super::work::{Operation, Target, Work};
use crate::TaskKind;
use crate::command::Rejection;
use crate::state::State;

/// What happens to a new operation when it conflicts with a running one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    Refused,
    Waits,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Running {
    Work(Operation),
    /// The task of a VM, such as a start or a migration.
    VmTask,
}

const READS_DISKS: &[Operation] =
    &[Operation::Clone, Operation::DiskCheckpoint, Operation::Download, Operation::Export];
const REPLACES_DISKS: &[Operation] =
    &[Operation::Revert, Operation::MoveDisk, Operation::RestoreBackup, Operation::DeleteVm];
const DELETES_BACKUPS: &[Operation] = &[Operation::Prune, Operation::DeleteBackup];
const USES_PLAN: &[Operation] = &[Operation::RecoveryPlan, Operation::DeletePlan];

/// The conflicts, as rows of (new operations, running operations, rule). Pairs that are not listed run concurrently. A
/// failover is in no row, because nothing may delay it. Work that creates a VM or a checkpoint also excludes all other
/// work with that name.
const TABLE: &[(&[Operation], &[Operation], Rule)] = &[
    (READS_DISKS, REPLACES_DISKS, Rule::Refused),
    (REPLACES_DISKS, READS_DISKS, Rule::Refused),
    (REPLACES_DISKS, REPLACES_DISKS, Rule::Refused),
    (READS_DISKS, &[Operation::Switchover], Rule::Refused),
    (REPLACES_DISKS, &[Operation::Switchover], Rule::Refused),
    (&[Operation::DeleteCheckpoint], REPLACES_DISKS, Rule::Refused),
    (REPLACES_DISKS, &[Operation::DeleteCheckpoint], Rule::Refused),
    (&[Operation::Backup], &[Operation::Backup], Rule::Refused),
    (&[Operation::Backup, Operation::Switchover], REPLACES_DISKS, Rule::Waits),
    (&[Operation::Switchover], &[Operation::Switchover], Rule::Refused),
    (&[Operation::Reboot], REPLACES_DISKS, Rule::Refused),
    (&[Operation::Reboot], &[Operation::Switchover], Rule::Refused),
    (&[Operation::Switchover], &[Operation::Reboot], Rule::Waits),
    (USES_PLAN, USES_PLAN, Rule::Refused),
    (&[Operation::MoveStorage], &[Operation::MoveStorage], Rule::Refused),
    (&[Operation::RemoveCephDisk], &[Operation::RemoveCephDisk], Rule::Refused),
    (&[Operation::AddLun], &[Operation::AddLun], Rule::Refused),
    (DELETES_BACKUPS, DELETES_BACKUPS, Rule::Waits),
];
/// The operations that wait while one of their VMs has a task, such as a migration. Other operations do not wait: they
/// are refused while the VM has a task, like any other change of the VM.
const WAIT_FOR_VM_TASKS: &[Operation] = &[Operation::Backup, Operation::Switchover];

fn rule(new: Operation, running: Running) -> Option<Rule> {
    let Running::Work(running) = running else {
        return if WAIT_FOR_VM_TASKS.contains(&new) { Some(Rule::Waits) } else { None };
    };
    TABLE.iter().find(|row| row.0.contains(&new) && row.1.contains(&running)).map(|row| row.2)
}

/// A task that blocks new work.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Obstacle {
    /// `None` for work that is only in the leader's memory.
    pub task: Option<TaskId>,
    /// The `Work::key` of the blocking task; empty for the task of a VM.
    pub key: String,
    /// Such as "VM web is busy with task 7 (migrate)".
    pub text: String,
    pub is_warm_import: bool,
}

impl Obstacle {
    /// The text, and what the user can do about it.
    pub fn message(&self) -> String {
        match self.task {
            Some(task) if self.is_warm_import => with_cutover_remedy(&self.text, task),
            task => with_remedy(&self.text, task),
        }
    }
}

/// Work that the leader is carrying out or committing, and that the replicated state may not have.
#[derive(Clone, Debug)]
pub struct LocalWork {
    pub task: Option<TaskId>,
    pub subject: String,
    pub work: Work,
}

/// Running work, from the replicated state or from the leader's memory.
struct OtherWork<'a> {
    task: Option<TaskId>,
    subject: &'a str,
    pool: &'a str,
    work: &'a Work,
}

impl<'a> OtherWork<'a> {
    fn of_task(task: &'a ClusterTask) -> Option<Self> {
        let work = task.work.as_ref()?;
        Some(Self { task: Some(task.id), subject: &task.subject, pool: &task.pool, work })
    }

    fn of_local(local: &'a LocalWork) -> Self {
        Self { task: local.task, subject: &local.subject, pool: "", work: &local.work }
    }
}

/// Formats the message that `what` is in use by other work.
fn busy_with(what: &str, task: Option<TaskId>, subject: &str) -> String {
    match task {
        None => format!("{what} is busy with other work ({subject})"),
        Some(id) => format!("{what} is busy with task {id} ({subject})"),
    }
}

/// Appends to an error message what the user can do about the blocking work.
pub fn with_remedy(text: &str, task: Option<TaskId>) -> String {
    match task {
        None => format!("{text}; wait for that, or see `bell task list`"),
        Some(id) => format!(
            "{text}; wait for that with `bell task wait {id}`, or run `bell task cancel {id}`"
        ),
    }
}

/// Like [`with_remedy`], for a warm import, which does not end by itself.
fn with_cutover_remedy(text: &str, task: TaskId) -> String {
    format!(
        "{text}; finish that with `bell vm cutover`, or discard it with `bell task cancel {task}`"
    )
}

impl State {
    /// Finds the first running task because of which `work` must be refused, or must wait; `wanted` selects which of
    /// the two. `local` lists the tasks that are only in the leader's memory.
    pub fn obstacle<'a>(
        &'a self,
        work: &Work,
        wanted: Rule,
        local: impl IntoIterator<Item = &'a LocalWork>,
    ) -> Option<Obstacle> {
        let applies = |running| rule(work.operation, running) == Some(wanted);
        let of_work = |running: OtherWork<'_>| {
            let other = running.work;
            if other.key == work.key {
                return None;
            }
            // Once a restore has taken its irreversible step, its task only waits for the VM to start and for its disks
            // to fill. So it no longer blocks other work.
            if other.operation == Operation::RestoreBackup && other.is_committed {
                return None;
            }
            let excludes = |target: &&Target| match target {
                Target::NewVm(_) => wanted == Rule::Refused,
                Target::Checkpoint(_) => wanted == Rule::Refused && work.vms().eq(other.vms()),
                _ => is_exclusive(work, target) && applies(Running::Work(other.operation)),
            };
            let shared = work.targets.intersection(&other.targets).find(excludes)?;
            let subject = self.subject_for(work.vms(), &running);
            let text = busy_with(&self.target_name(shared), running.task, subject);
            let is_warm_import = other.is_warm_import();
            Some(Obstacle { task: running.task, key: other.key.clone(), text, is_warm_import })
        };
        let of_vm = |id| {
            let task = self.tasks.get(&self.blocking_task(self.vms.get(&id)?)?)?;
            let text = self.busy_text(&self.vm_name(id), task.id);
            // A backup need not wait for a start that has no node yet. Such a start can wait for days, and touches no
            // disk meanwhile.
            if work.operation == Operation::Backup && self.waits_while_off(id) {
                return None;
            }
            Some(Obstacle { task: Some(task.id), key: String::new(), text, is_warm_import: false })
        };
        let recorded = self.active_cluster_tasks().filter_map(OtherWork::of_task);
        let local = local.into_iter().map(OtherWork::of_local);
        if let Some(obstacle) = recorded.chain(local).find_map(of_work) {
            return Some(obstacle);
        }
        if !applies(Running::VmTask) {
            return None;
        }
        work.vms().find_map(of_vm)
    }

    /// Refuses work if, since its request was checked, the deletion of its VM has begun or the name that it needs was
    /// taken.
    pub fn check_targets(&self, work: &Work) -> Result<(), Rejection> {
        let uses_disks =
            [READS_DISKS, REPLACES_DISKS].iter().any(|it| it.contains(&work.operation));
        work.targets.iter().try_for_each(|target| match target {
            Target::NewVm(name) => self.check_name_free(name),
            Target::Vm(id) if uses_disks => {
                let deleted = || Rejection::not_found("the VM has just been deleted");
                let vm = self.vms.get(id).ok_or_else(deleted)?;
                match vm.task.and_then(|id| self.tasks.get(&id)) {
                    Some(task) if task.kind == TaskKind::Delete => {
                        Err(self.busy(&vm.spec.name, task.id))
                    }
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        })
    }

    /// Formats the message that a VM is busy with one of its own tasks.
    pub fn busy_text(&self, vm: &str, task: TaskId) -> String {
        let (task, subject) = self.task_to_name(task);
        busy_with(&format!("VM {vm}"), Some(task), subject)
    }

    /// Like [`Self::busy_text`], as a rejection.
    pub fn busy(&self, vm: &str, task: TaskId) -> Rejection {
        let (text, (id, _)) = (self.busy_text(vm, task), self.task_to_name(task));
        Rejection::conflict(format!("{text}; wait for it with `bell task show {id}`"))
    }

    /// The task to name in a message about a VM's task. For a save that is part of a switchover, this is the
    /// switchover.
    fn task_to_name(&self, id: TaskId) -> (TaskId, &str) {
        let Some(task) = self.tasks.get(&id) else { return (id, "a task") };
        if task.is_for_switchover() {
            for outer in self.tasks_using(Target::Vm(task.vm)) {
                if let Some(running) = OtherWork::of_task(outer)
                    && running.work.operation == Operation::Switchover
                {
                    return (outer.id, self.subject_for([task.vm], &running));
                }
            }
        }
        (id, task.kind.as_str())
    }

    /// Describes `running` for the users of these VMs. If one of the VMs is in a pool other than the work's, the
    /// description is only the name of the operation.
    fn subject_for<'a>(
        &self,
        vms: impl IntoIterator<Item = VmId>,
        running: &OtherWork<'a>,
    ) -> &'a str {
        let mut pools = vms.into_iter().filter_map(|id| Some(&self.vms.get(&id)?.profile.pool));
        let is_hidden = pools.any(|pool| !pool.is_empty() && pool != running.pool);
        if is_hidden { running.work.operation.as_str() } else { running.subject }
    }

    /// The end of an error message about a volume: "is still being created", with the task and the remedy.
    pub fn being_created(&self, path: &str) -> String {
        let Some(task) = self.tasks_using(Target::Volume(path.into())).next() else {
            return with_remedy("is still being created", None);
        };
        let id = task.id;
        if task.work.as_ref().is_some_and(Work::is_warm_import) {
            return with_cutover_remedy(&format!("belongs to the warm import of task {id}"), id);
        }
        with_remedy(&format!("is still being created by task {id}"), Some(id))
    }

    fn waits_while_off(&self, id: VmId) -> bool {
        use crate::{Place, Step};
        self.vms.get(&id).is_some_and(|vm| {
            let step = vm.task.and_then(|id| self.tasks.get(&id)).map(|task| &task.step);
            let is_off = matches!(vm.place, Place::Stopped | Place::Sealed { .. });
            is_off && step == Some(&Step::Choose) && vm.pending.is_some()
        })
    }

    fn target_name(&self, target: &Target) -> String {
        match target {
            Target::Vm(id) => format!("VM {}", self.vm_name(*id)),
            Target::NewVm(name) => format!("VM {name}"),
            Target::Checkpoint(name) => format!("checkpoint {name}"),
            Target::Replication(id) => {
                self.dr.replications.get(id).map_or_else(|| id.clone(), |it| it.name.clone())
            }
            Target::Plan(name) => format!("recovery plan {name}"),
            Target::Storage(name) => format!("storage {name}"),
            _ => "the repository".into(),
        }
    }
}

/// Whether `work` needs exclusive use of a target. Any number of backups and restores can share a repository or a
/// backup.
fn is_exclusive(work: &Work, target: &Target) -> bool {
    match target {
        Target::Vm(_) | Target::Replication(_) | Target::Plan(_) | Target::Storage(_) => true,
        Target::Repository(_) => DELETES_BACKUPS.contains(&work.operation),
        _ => false,
    }
}
