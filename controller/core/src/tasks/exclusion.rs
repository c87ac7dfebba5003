//! The one table of which work excludes which other work on the same target.
//!
//! A change of a VM's state, such as a start or a stop, never waits for such work. The work fails or starts again
//! instead, because it commits its result only if the VM's disks have not changed.

use super::cluster_task::ClusterTask;
use super::work::{Operation, Target, Work};
use crate::state::State;

/// What new work does about running work.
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
    &[Operation::Clone, Operation::DiskCheckpoint, Operation::Download];
const REPLACES_DISKS: &[Operation] =
    &[Operation::Revert, Operation::MoveDisk, Operation::RestoreBackup];
const DELETES_BACKUPS: &[Operation] = &[Operation::Prune, Operation::DeleteBackup];

/// New work, running work, and the rule. Pairs that are not listed run side by side. A failover is in no row, because
/// nothing may hold it up. Work that is to create a VM excludes all other work with that name.
const TABLE: &[(&[Operation], &[Operation], Rule)] = &[
    (READS_DISKS, REPLACES_DISKS, Rule::Refused),
    (REPLACES_DISKS, READS_DISKS, Rule::Refused),
    (REPLACES_DISKS, REPLACES_DISKS, Rule::Refused),
    (REPLACES_DISKS, &[Operation::Switchover], Rule::Refused),
    (&[Operation::Backup], &[Operation::Backup], Rule::Refused),
    (&[Operation::Backup, Operation::Switchover], REPLACES_DISKS, Rule::Waits),
    (&[Operation::Switchover], &[Operation::Switchover], Rule::Refused),
    (&[Operation::RecoveryPlan], &[Operation::RecoveryPlan], Rule::Refused),
    (DELETES_BACKUPS, DELETES_BACKUPS, Rule::Waits),
];
/// These wait for the task of one of their VMs. That task refuses the rest, as it refuses another change of the VM.
const WAIT_FOR_VM_TASKS: &[Operation] = &[Operation::Backup, Operation::Switchover];

fn rule(new: Operation, running: Running) -> Option<Rule> {
    let Running::Work(running) = running else {
        return WAIT_FOR_VM_TASKS.contains(&new).then_some(Rule::Waits);
    };
    TABLE.iter().find(|row| row.0.contains(&new) && row.1.contains(&running)).map(|row| row.2)
}

/// A task that is in the way.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Obstacle {
    pub task: bellwether_types::TaskId,
    /// The key of its work; empty for the task of a VM.
    pub key: String,
    /// Such as "VM web is busy with task 7 (migrate)".
    pub text: String,
}

impl State {
    /// The first task for which the table has this rule. `local` is the work that only the leader knows of.
    pub fn obstacle<'a>(
        &'a self,
        (work, wanted): (&Work, Rule),
        local: impl IntoIterator<Item = &'a ClusterTask>,
    ) -> Option<Obstacle> {
        let applies = |running| rule(work.operation, running) == Some(wanted);
        let of_work = |task: &ClusterTask| {
            let other = task.work.as_ref().filter(|it| it.key != work.key)?;
            // From then on a restore only watches its VM.
            let is_over = other.operation == Operation::RestoreBackup && other.is_committed;
            let excludes = |target: &&Target| match target {
                Target::NewVm(_) => wanted == Rule::Refused,
                _ => is_exclusive(work, target) && applies(Running::Work(other.operation)),
            };
            let shared = work.targets.intersection(&other.targets).find(excludes);
            let shared = shared.filter(|_| !is_over)?;
            let number =
                if task.id.0 == 0 { "other work".into() } else { format!("task {}", task.id) };
            let text =
                format!("{} is busy with {number} ({})", self.target_name(shared), task.subject);
            Some(Obstacle { task: task.id, key: other.key.clone(), text })
        };
        let of_vm = |id| {
            let task = self.tasks.get(&self.vms.get(&id)?.task?)?;
            let (name, kind) = (self.vm_name(id), task.kind.as_str());
            let text = format!("VM {name} is busy with task {} ({kind})", task.id);
            // A start can wait for capacity for days, and touches no disk meanwhile.
            let is_idle = work.operation == Operation::Backup && self.waits_while_off(id);
            (!is_idle).then_some(Obstacle { task: task.id, key: String::new(), text })
        };
        let mut vms = work.vms().filter(|_| applies(Running::VmTask));
        self.active_cluster_tasks().chain(local).find_map(of_work).or_else(|| vms.find_map(of_vm))
    }

    fn waits_while_off(&self, id: bellwether_types::VmId) -> bool {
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
            Target::Replication(id) => {
                self.dr.replications.get(id).map_or_else(|| id.clone(), |it| it.name.clone())
            }
            Target::Plan(name) => format!("recovery plan {name}"),
            _ => "the repository".into(),
        }
    }
}

/// Any number of backups and restores can use one repository or one backup.
fn is_exclusive(work: &Work, target: &Target) -> bool {
    match target {
        Target::Vm(_) | Target::Replication(_) | Target::Plan(_) => true,
        Target::Repository(_) => DELETES_BACKUPS.contains(&work.operation),
        _ => false,
    }
}
