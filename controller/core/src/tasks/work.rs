//! Long work that the leader carries out itself, such as a clone, a backup or a recovery plan (ADR 0055).
//!
//! ```text
//!   Begin --> Step, Step, ... --> Step that cannot be undone --> Step, ... --> End
//!     \\------ CancelTask marks it; the work cleans up and ends ------/ refused
//! ```
//!
//! A step records a value and applies a command in one commit, and only once. A new leader runs the stored request
//! again, and skips the steps that are recorded. Work without a stored request fails when its leader is lost.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{TaskId, VmId};

use super::cluster_task::ClusterTask;
use crate::access::auth::Rights;
use crate::state::State;

/// The name of the recorded step in which a task stores its result.
pub const RESULT: &str = "result";

/// The name of the step that only a warm import has. It records the parts of its `WarmImport` that never change.
pub const WARM: &str = "warm";

/// The name of the step that records that a warm import's copy is complete.
pub const COPIED: &str = "copied";

/// The name of the step that only an import has which may give its source's files a second name.
pub const LINKS_SOURCE: &str = "links the source";

/// The most operations that can run at once, not counting those that move VMs between sites.
pub const RUNNING_MAX: usize = 256;

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum Operation {
    /// An operation recorded at cluster version 2, which stores only that the work copies disks.
    #[default]
    Copy,
    Create,
    CreateDisk,
    Clone,
    DiskCheckpoint,
    Revert,
    MoveDisk,
    MoveStorage,
    RestoreBackup,
    Upload,
    Download,
    Backup,
    Verify,
    Prune,
    DeleteBackup,
    Switchover,
    SiteFailover,
    RecoveryTest,
    RecoveryPlan,
    Reboot,
    Import,
    Export,
    Validate,
    AddCephDisk,
    RemoveCephDisk,
    CopyBackups,
    TestRestore,
    AddLun,
    /// The operations from here on take one commit, and never become tasks. They exist only for the table in
    /// `exclusion.rs`.
    DeleteCheckpoint,
    DeletePlan,
    DeleteVm,
}

impl Operation {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Copy => "copy",
            Self::Create => "create",
            Self::CreateDisk => "create-disk",
            Self::Clone => "clone",
            Self::DiskCheckpoint => "disk-checkpoint",
            Self::Revert => "revert",
            Self::MoveDisk => "move-disk",
            Self::MoveStorage => "move-storage",
            Self::RestoreBackup => "restore-backup",
            Self::Upload => "upload",
            Self::Download => "download",
            Self::Backup => "backup",
            Self::Verify => "verify",
            Self::Prune => "prune",
            Self::DeleteBackup => "delete-backup",
            Self::Switchover => "switchover",
            Self::SiteFailover => "site-failover",
            Self::RecoveryTest => "recovery-test",
            Self::RecoveryPlan => "recovery-plan",
            Self::DeleteCheckpoint => "delete-checkpoint",
            Self::Reboot => "reboot",
            Self::Import => "import",
            Self::Export => "export",
            Self::Validate => "validate",
            Self::AddCephDisk => "add-ceph-disk",
            Self::RemoveCephDisk => "remove-ceph-disk",
            Self::AddLun => "add-lun",
            Self::CopyBackups => "copy-backups",
            Self::TestRestore => "test-restore",
            Self::DeleteVm => "delete-vm",
            Self::DeletePlan => "delete-plan",
        }
    }

    /// Whether the operation can move VMs between sites. Such an operation may begin even when the limit on concurrent
    /// long work is reached.
    pub const fn moves_vms(self) -> bool {
        matches!(self, Self::Switchover | Self::SiteFailover | Self::RecoveryPlan)
    }

    /// Whether the operation was already a task at cluster version 2. Its kind in the API is then `copy`.
    pub const fn is_copy(self) -> bool {
        use Operation as Is;
        matches!(
            self,
            Is::Copy
                | Is::Create
                | Is::CreateDisk
                | Is::Clone
                | Is::DiskCheckpoint
                | Is::Revert
                | Is::MoveDisk
                | Is::MoveStorage
                | Is::RestoreBackup
        )
    }
}

/// A resource that long-running work uses. The leader's clean-up skips every resource that running work uses.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Target {
    Vm(VmId),
    /// The name of a VM that the work will create.
    NewVm(String),
    /// The path of a volume that is being created.
    Volume(String),
    /// The name of a checkpoint that the work takes of its VM.
    Checkpoint(String),
    /// The ID of a backup repository.
    Repository(String),
    /// The ID of a backup that is being read.
    Backup(String),
    Replication(String),
    Plan(String),
    Test(String),
    /// The name of a storage that is being moved.
    Storage(String),
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Work {
    /// A UUID that identifies the work on the leader before it has a task number.
    pub key: String,
    /// The permission that the request needed. Cancelling the work needs the same permission.
    pub permission: String,
    /// The user who has asked to cancel the work. The task ends when the work has cleaned up.
    pub cancelled_by: Option<String>,
    pub operation: Operation,
    pub targets: BTreeSet<Target>,
    /// Whether a policy or a schedule began the work.
    pub is_automatic: bool,
    /// The request, if a new leader can resume the work. Cleared when the work ends.
    pub request: Option<StoredRequest>,
    /// Maps the name of each completed step to the encoded result that the step recorded. Cleared when the work ends.
    pub steps: BTreeMap<String, Vec<u8>>,
    /// Whether the work has taken its irreversible step, and so can no longer be cancelled.
    pub is_committed: bool,
    /// An encoded `TaskProgress`, set when the work has ended.
    pub result: Vec<u8>,
}

/// The data that a new leader needs to resume the work.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct StoredRequest {
    /// The encoded request, with IDs in place of names.
    pub message: Vec<u8>,
    /// The caller's rights when the work began.
    pub rights: Rights,
}

/// Written by hand to omit the request's contents, which can hold a guest's secrets.
impl std::fmt::Debug for StoredRequest {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("StoredRequest").finish_non_exhaustive()
    }
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct WorkStep {
    pub name: String,
    pub value: Vec<u8>,
    /// The resources that the work uses from this step on.
    pub targets: BTreeSet<Target>,
    /// Whether the step is irreversible. Such a step is refused if the work was cancelled. Once the step is taken, the
    /// work can no longer be cancelled.
    pub is_final: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(clippy::large_enum_variant, reason = "a command is only ever moved into a larger one")]
pub enum WorkChange {
    Begin {
        subject: String,
        by: String,
        pool: String,
        work: Work,
    },
    /// Records that a new leader is running the work again.
    Resume {
        task: TaskId,
    },
    /// Ends the work. The last three fields need cluster version 3. A failure raises an event, unless `is_reported`
    /// says that one was raised already.
    End {
        task: TaskId,
        outcome: Result<(), String>,
        is_cancelled: bool,
        is_reported: bool,
        result: Vec<u8>,
    },
}

impl Work {
    pub fn is_warm_import(&self) -> bool {
        self.steps.contains_key(WARM)
    }

    /// Whether this is a warm import whose copy is complete. It does not end by itself.
    pub fn awaits_cutover(&self) -> bool {
        self.is_warm_import() && self.steps.contains_key(COPIED)
    }

    pub fn record(&mut self, WorkStep { name, value, targets, is_final }: WorkStep) {
        self.steps.insert(name, value);
        self.targets.extend(targets);
        self.is_committed |= is_final;
    }

    pub fn vms(&self) -> impl Iterator<Item = VmId> {
        self.targets.iter().filter_map(|it| if let Target::Vm(id) = it { Some(*id) } else { None })
    }

    /// A copy with only the fields that cluster version 2 knows.
    pub fn for_version_2(&self) -> Self {
        Self { key: self.key.clone(), permission: self.permission.clone(), ..Self::default() }
    }
}

impl WorkChange {
    pub fn is_known_to_version_2(&self) -> bool {
        match self {
            Self::Begin { work, .. } => *work == work.for_version_2(),
            Self::Resume { .. } => false,
            Self::End { is_cancelled, is_reported, result, .. } => {
                !is_cancelled && !is_reported && result.is_empty()
            }
        }
    }
}

impl State {
    /// The work that has not ended.
    pub fn running_work(&self) -> impl Iterator<Item = &Work> {
        self.active_cluster_tasks().filter_map(|task| task.work.as_ref())
    }

    /// The running tasks that have this target.
    pub fn tasks_using(&self, target: Target) -> impl Iterator<Item = &ClusterTask> {
        let uses = move |work: &Work| work.targets.contains(&target);
        self.active_cluster_tasks().filter(move |task| task.work.as_ref().is_some_and(&uses))
    }
}
