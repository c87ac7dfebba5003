//! The model of each kind of long work: the resource that it uses, and its steps in the order in which the real
//! controller runs them.

use bellwether_core::tasks::work::Operation;

use crate::crashes::each_kind;

/// The resource that the work uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Uses {
    Nothing,
    /// The work reads a VM's disks. The oracle checks that it never overlaps with work that replaces them.
    ReadsDisks,
    ReplacesDisks,
    Vm,
    Repository,
    Plan,
    Storage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    /// A step that is only recorded, and changes nothing else in the replicated state. `Final` is the same, but after
    /// it the work cannot be undone.
    Note,
    Final,
    /// A step that records a new volume.
    Volume,
    /// A step that takes time. It can fail or be cancelled, unless a `Final` step came before it.
    Copy,
    /// A step that waits until conflicting work has ended.
    Wait,
    /// The three kinds of last step. `Done` commits no command, `Finish` completes the volume, and `Provision` creates
    /// a VM with the volume.
    Done,
    Finish,
    Provision,
}

pub type Kind = (Uses, &'static [Part]);

/// Every operation that can be a task.
pub fn kinds() -> Vec<(Operation, Kind)> {
    use Part::{Copy, Done, Final, Finish, Note, Provision, Volume, Wait};
    use Uses::{Nothing, Plan, ReadsDisks, ReplacesDisks, Repository, Storage, Vm};
    let job = |uses, parts: &'static [Part]| Some((uses, parts));
    let all = each_kind!(Operation {
        // `Copy` has no job of its own. At cluster version 2, every kind of copy is recorded as this operation.
        Copy => None,
        Create => job(Nothing, &[Volume, Copy, Provision]),
        CreateDisk => job(Nothing, &[Volume, Copy, Finish]),
        Clone => job(ReadsDisks, &[Note, Volume, Copy, Provision]),
        DiskCheckpoint => job(ReadsDisks, &[Volume, Copy, Finish]),
        Revert => job(ReplacesDisks, &[Copy, Note, Final, Copy, Note, Done]),
        MoveDisk => job(ReplacesDisks, &[Volume, Copy, Finish]),
        MoveStorage => job(Storage, &[Note, Copy, Done]),
        RestoreBackup => job(ReplacesDisks, &[Volume, Copy, Note, Final, Finish]),
        Upload => job(Nothing, &[Volume, Copy, Finish]),
        Download => job(ReadsDisks, &[Copy]),
        Backup => job(Vm, &[Wait, Copy, Note, Final, Copy]),
        Verify => job(Repository, &[Copy]),
        Prune => job(Repository, &[Copy]),
        DeleteBackup => job(Repository, &[Copy]),
        CopyBackups => job(Repository, &[Copy]),
        TestRestore => job(Repository, &[Note, Copy, Note, Copy]),
        // The next two operations are only modelled here. The two-site runs (`crate::sites`) execute their real steps.
        Switchover => job(Vm, &[Note, Wait, Copy]),
        SiteFailover => job(Vm, &[Copy, Final, Copy]),
        RecoveryTest => job(Nothing, &[Note, Volume, Copy, Provision]),
        RecoveryPlan => job(Plan, &[Note, Copy, Note, Copy, Note]),
        Reboot => job(Vm, &[Note, Copy, Final, Copy]),
        Validate => job(Nothing, &[Note, Copy]),
        AddLun => job(Storage, &[Note, Copy, Final]),
        AddCephDisk => job(Nothing, &[Final, Copy]),
        RemoveCephDisk => job(Storage, &[Note, Copy, Final, Copy]),
        Import => job(Nothing, &[Volume, Copy, Note, Copy, Finish]),
        Export => job(ReadsDisks, &[Note, Volume, Copy, Finish]),
        // These operations never run as long work.
        DeleteCheckpoint => None,
        DeletePlan => None,
        DeleteVm => None,
    });
    all.into_iter().filter_map(|(operation, kind)| Some((operation, kind?))).collect()
}

pub fn kind_of(operation: Operation) -> Option<Kind> {
    kinds().into_iter().find(|(it, _)| *it == operation).map(|(_, kind)| kind)
}
