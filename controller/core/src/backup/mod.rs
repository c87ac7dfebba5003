//! The replicated state of backups: repositories, policies, each VM's last good backup, and unfinished restores.
//!
//! The list of backups is only in the repository. Before anything is deleted there, and after damage was found, the
//! repository's `revision` rises. The leader then lists the repository and corrects the VMs' last good backups, so
//! that an interrupted deletion leaves no wrong record behind.
//!
//! A data mover deletes only the backups in [`Repository::deleting`], and these are never the source of an instant
//! restore. A mover can outlive its request and its leader, so an ID stays in that set until the backup is gone.

pub(crate) mod apply;
mod policy;
pub mod references;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::path::{Path, PathBuf};

use bellwether_types::VmId;
use bellwether_types::text::excerpt;
use bellwether_types::vm::{DiskSpec, Hardware};

pub use self::policy::{
    CLOCK_LEAD_MS_MAX, LATENESS_MS_MAX, Policy, PolicyJob, PolicySettings, Retention, RunStep,
    Runs, SELECTORS_MAX, SecondCopy, check_test_wait,
};
use crate::command::Rejection;
use crate::state::{State, Vm};
use crate::storage::catalog::Finished;
use crate::vm::profile::Quarantine;

pub const REPOSITORIES_MAX: usize = 32;
pub const POLICIES_MAX: usize = 256;
/// The most VMs that can be backed up together, as of the same instant.
pub const GROUP_MAX: usize = 32;
/// The maximum number of damaged backups that are recorded for one repository.
pub const DAMAGED_MAX: usize = 1_000;
/// The most deleted VMs whose names are remembered.
pub const DELETED_VMS_MAX: usize = 4_096;
const KEY_BYTES_MAX: usize = 64 << 10;
const CERTIFICATES_BYTES_MAX: usize = 256 << 10;
const TEXT_BYTES_MAX: usize = 1_024;
const LOCK_S_MAX: u32 = 3_653 * 86_400;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Backups {
    /// The repositories, by name.
    pub repositories: BTreeMap<String, Repository>,
    /// The backup policies, by name.
    pub policies: BTreeMap<String, Policy>,
    /// The deleted VMs with their last known names, the oldest first. A backup cannot supply that name: it records only
    /// the name that its VM had at backup time.
    pub deleted_vms: VecDeque<DeletedVm>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeletedVm {
    pub id: VmId,
    pub name: String,
    pub quarantine: Option<Quarantine>,
    /// The VM that was restored in its place.
    pub heir: Option<VmId>,
    /// Its pool, unless that was deleted since.
    pub pool: Option<String>,
    pub is_encrypted: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Repository {
    /// The random ID that is stored in the repository itself.
    pub id: String,
    pub location: Location,
    pub secrets: Secrets,
    /// The IDs of the backups that a verification or another read has found damaged.
    pub damaged: BTreeSet<String>,
    /// Incremented whenever a VM's last good backup in this repository may have changed.
    pub revision: u64,
    /// The value of `revision` when the leader last recomputed each VM's last good backup from this repository's list
    /// of backups.
    pub checked_revision: u64,
    /// The IDs of the backups that a data mover was allowed to delete, and that are not known to be gone.
    pub deleting: BTreeSet<String>,
    /// The VMs whose newest backup here was found damaged. Their last good backup is an older one, if any.
    pub newest_damaged: BTreeSet<VmId>,
    /// Why a verification could not finish, although the repository was reachable. A complete verification clears this.
    pub verification_error: Option<String>,
    /// Whether a read has found damage, which other backups may share. A complete verification clears this.
    pub needs_verification: bool,
    /// The IDs of the VMs' last good backups whose date a leader has found to be wrong. A later leader could not tell
    /// that once the date has passed.
    pub misdated: BTreeSet<String>,
}

/// Exactly one of `path` and `s3_url` is set.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Location {
    pub path: String,
    pub s3_url: String,
    pub s3_region: String,
    pub s3_ca_pem: String,
    /// For how long new backups are locked; 0 if they are not.
    pub lock_s: u32,
}

/// The credentials of a repository. Its `Debug` form shows nothing.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Secrets {
    pub key: Vec<u8>,
    pub s3_access_key_id: String,
    pub s3_secret_access_key: String,
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secrets").finish_non_exhaustive()
    }
}

/// The result of booting a backup of a VM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestoreTest {
    pub backup: String,
    /// The backup's [`LastBackup::order`].
    pub backup_at: u64,
    pub at: u64,
    pub error: Option<String>,
}

/// A VM's last good backup in one repository: the newest one that is not known to be damaged. For a restored VM that
/// has not been backed up since, it is the backup that the VM was restored from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LastBackup {
    pub id: String,
    pub at: u64,
    pub consistency: String,
    /// Set if an earlier backup of the VM is dated later, because a clock was wrong.
    pub raised_order: Option<u64>,
}

impl LastBackup {
    /// Of two backups of a VM, the one that was taken later has the higher order, whatever the clocks showed.
    pub fn order(&self) -> u64 {
        self.raised_order.unwrap_or(self.at)
    }
}

/// Replaces the record of a VM's last good backup, provided that the record still matches `from`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Correction {
    pub vm: VmId,
    pub from: Option<LastBackup>,
    pub to: Option<LastBackup>,
}

/// An unfinished instant restore: the VM's disks have not received all blocks of the backup yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Restoring {
    /// `None` if the disks of a new VM are filled from images.
    pub repository: Option<String>,
    /// The backup's ID, or the name of the first image.
    pub backup: String,
    /// The name of each file in the backup, or the path of each image, by the path of its disk.
    pub files: BTreeMap<String, String>,
    /// Why the restore has stalled, if an event has reported a stall.
    pub error: Option<String>,
}

/// The disks and boot files from a backup that replace those of a stopped VM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Replacement {
    pub disks: Vec<DiskSpec>,
    pub kernel: Option<PathBuf>,
    pub initrd: Option<PathBuf>,
    pub cmdline: String,
    /// The hardware settings that go with the disks: firmware, TPM and boot order. Before cluster version 3, the
    /// VM keeps its machine type.
    pub hardware: Hardware,
    pub ext: bellwether_types::vm::Extensions,
    pub volumes: Finished,
    pub restoring: Option<Restoring>,
    /// The restored backup, keyed by the name of its repository. It becomes the VM's last good backup if the VM has
    /// none in that repository.
    pub source: BTreeMap<String, LastBackup>,
    pub predecessors: Predecessors,
}

/// Maps the path of each restored disk to the path of the old disk that it replaces. The restored disk takes the old
/// disk's name, and the old disk is renamed.
pub type Predecessors = BTreeMap<String, String>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupChange {
    AddRepository {
        name: String,
        repository: Repository,
    },
    RemoveRepository {
        name: String,
    },
    /// Refused if the name no longer means the repository with this ID.
    SetSecrets {
        name: String,
        id: String,
        secrets: Secrets,
    },
    /// A copy into the repository has ended, perhaps early. It has added newer backups of these VMs.
    NoteCopied {
        repository: String,
        vms: BTreeSet<VmId>,
    },
    NoteTest {
        vm: VmId,
        test: RestoreTest,
    },
    /// These backups are about to be deleted. Refused if an instant restore reads one of them.
    BeginDeletion {
        repository: String,
        backups: BTreeSet<String>,
    },
    /// Corrects the VMs' last good backups from a listing of the repository. Ignored if the repository's revision has
    /// risen since the listing.
    CorrectLast {
        repository: String,
        revision: u64,
        corrections: Vec<Correction>,
        /// The entries of [`Repository::deleting`] that are missing from the listing.
        deleted: BTreeSet<String>,
    },
    /// The result of verifying `count` backups. `is_complete` is true if the whole repository was verified.
    NoteVerified {
        repository: String,
        count: u64,
        damaged: BTreeSet<String>,
        is_complete: bool,
    },
    NoteVerificationFailure {
        repository: String,
        error: String,
    },
    /// A read other than a verification has found these backups damaged.
    NoteDamage {
        repository: String,
        backups: BTreeSet<String>,
    },
    /// Backups that no verification has read may share the repository's damage.
    RequestVerification {
        repository: String,
    },
    /// A verification has found these backups intact after all, and no damage in any backup of `vms`.
    ClearDamage {
        repository: String,
        backups: BTreeSet<String>,
        vms: BTreeSet<VmId>,
    },
    /// Adds the backups in `misdated` to [`Repository::misdated`], and removes those in `cleared`.
    NoteDates {
        repository: String,
        misdated: BTreeSet<String>,
        cleared: BTreeSet<String>,
    },
    /// Creates or changes a policy. In this variant and the following ones, `now` is the leader's wall-clock time, on
    /// which schedules are based. That time can jump, unlike a command's timestamp.
    SetPolicy {
        name: String,
        settings: PolicySettings,
        now: u64,
    },
    DeletePolicy {
        name: String,
    },
    AdvanceRun {
        policy: String,
        job: PolicyJob,
        step: RunStep,
        now: u64,
    },
    NoteBackup {
        vm: VmId,
        repository: String,
        backup: LastBackup,
    },
    NoteFailure {
        vm: VmId,
        repository: String,
        error: String,
    },
    ReplaceDisks {
        vm: VmId,
        replacement: Replacement,
    },
    /// Records that an instant restore has stalled with `error`. Without `error`, its blocks are arriving again.
    NoteFeed {
        vm: VmId,
        error: Option<String>,
    },
    /// Ends an instant restore: the VM's disks have received all blocks of this backup.
    EndRestore {
        vm: VmId,
        backup: String,
    },
    /// `vm` was restored to replace the VM `deleted`. Updates the policies and notification filters that selected the
    /// deleted VM, so that they select the restored one.
    Inherit {
        vm: VmId,
        deleted: VmId,
        predecessors: Predecessors,
    },
}

impl BackupChange {
    /// Whether this change needs the cluster version [`crate::version::BY_ID`].
    pub(crate) fn is_by_id(&self) -> bool {
        match self {
            Self::SetPolicy { settings, .. } => !settings.vm_ids.is_empty(),
            Self::ReplaceDisks { replacement, .. } => !replacement.predecessors.is_empty(),
            Self::Inherit { .. } | Self::NoteVerificationFailure { .. } => true,
            _ => false,
        }
    }

    /// Whether this change needs the cluster version [`crate::version::BACKUP_RECOVERY`].
    pub(crate) fn is_for_recovery(&self) -> bool {
        match self {
            Self::AddRepository { repository, .. } => repository.location.lock_s > 0,
            Self::SetPolicy { settings, .. } => settings.copies_or_tests(),
            Self::SetSecrets { .. } | Self::NoteCopied { .. } | Self::NoteTest { .. } => true,
            _ => false,
        }
    }

    /// The VM whose files this command can change.
    pub(crate) fn vm(&self) -> Option<VmId> {
        match self {
            Self::ReplaceDisks { vm, .. } | Self::EndRestore { vm, .. } => Some(*vm),
            _ => None,
        }
    }
}

impl Repository {
    /// Refuses an instant restore from a backup that is being deleted. Otherwise the backup could disappear while the
    /// running guest still needs its blocks.
    pub fn check_not_deleting(&self, backup: &str) -> Result<(), Rejection> {
        if self.deleting.contains(backup) {
            Err(Rejection::conflict(format!(
                "cannot restore backup {backup} instantly: its deletion has begun; choose another backup, or use \
                 --copy-first"
            )))
        } else {
            Ok(())
        }
    }

    /// Checks the location and the secrets. No error quotes the URL, which may hold a credential by mistake.
    pub fn check(&self) -> Result<(), Rejection> {
        let (Location { path, s3_url, s3_region, s3_ca_pem, lock_s }, secrets) =
            (&self.location, &self.secrets);
        let texts =
            [path, s3_url, s3_region, &secrets.s3_access_key_id, &secrets.s3_secret_access_key];
        let is_url = ["http://", "https://", "s3://"].iter().any(|it| s3_url.starts_with(it));
        let is_plain_path = path.starts_with('/') && Path::new(path).iter().all(|it| it != "..");
        let problem = if path.is_empty() == s3_url.is_empty() {
            "give either a directory or an S3 URL"
        } else if s3_url.contains(['@', '?', '#']) {
            "the S3 URL must not contain credentials or a query; give the credentials separately"
        } else if !texts.into_iter().all(|text| is_line(text)) {
            "the path, URL, region and credentials must each be one line of at most 1024 bytes"
        } else if path.is_empty() && !is_url {
            "the S3 URL must be http(s)://HOST[:PORT]/BUCKET[/PREFIX] or s3://BUCKET[/PREFIX]"
        } else if s3_url.is_empty() && !is_plain_path {
            "the repository's directory must be an absolute path without `..`"
        } else if !(1..=KEY_BYTES_MAX).contains(&secrets.key.len()) {
            "the repository's key must not be empty, or longer than 64 KiB"
        } else if *lock_s > 0 && s3_url.is_empty() {
            "only a repository on S3 can be locked"
        } else if *lock_s > LOCK_S_MAX {
            "a lock can last at most ten years"
        } else if s3_ca_pem.len() > CERTIFICATES_BYTES_MAX {
            "the certificates exceed 256 KiB; give only those that the S3 server needs"
        } else {
            return Ok(());
        };
        Err(Rejection::invalid(problem))
    }
}

fn is_line(text: &str) -> bool {
    text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control)
}

impl State {
    /// Looks up a repository, and returns its name too. An empty name selects the repository if there is only one.
    pub fn repository(&self, name: &str) -> Result<(&String, &Repository), Rejection> {
        let all = &self.backups.repositories;
        match (name, all.len()) {
            ("", 2..) => Err(Rejection::invalid(
                "the cluster has several backup repositories; choose one with --repo NAME",
            )),
            ("", _) => all.first_key_value().ok_or_else(|| {
                Rejection::not_found(
                    "the cluster has no backup repository; add one with `bell backup repo add`",
                )
            }),
            _ => all.get_key_value(name).ok_or_else(|| {
                Rejection::not_found(format!(
                    "there is no backup repository `{}`; see `bell backup repo list`",
                    excerpt(name)
                ))
            }),
        }
    }

    /// The VMs with an unfinished instant restore.
    pub fn restoring(&self) -> impl Iterator<Item = (&Vm, &Restoring)> {
        let vms = self.index.restoring().filter_map(|id| self.vms.get(&id));
        vms.filter_map(|vm| Some((vm, vm.profile.restoring.as_ref()?)))
    }
}

impl Vm {
    /// The VM's newest good backup, with the name of its repository.
    pub fn last_backup(&self) -> Option<(&String, &LastBackup)> {
        self.profile.last_backups.iter().max_by_key(|(_, backup)| backup.order())
    }

    /// The highest order of the VM's backups that the cluster remembers; 0 if there is none.
    pub fn highest_backup_order(&self) -> u64 {
        let tested = self.profile.restore_test.as_ref().map_or(0, |test| test.backup_at);
        self.last_backup().map_or(0, |(_, backup)| backup.order()).max(tested)
    }

    /// Refuses an `action`, such as "clone", that would read or change disks whose restore is unfinished.
    pub fn check_not_restoring(&self, action: &str) -> Result<(), Rejection> {
        let Some(restoring) = &self.profile.restoring else { return Ok(()) };
        let name = &self.spec.name;
        let remedy = match self.place.runner() {
            Some(_) if restoring.is_from_image() => "wait until its creation has ended".into(),
            Some(_) => "wait until `bell backup status` shows that the restore is complete".into(),
            None => format!("that continues while the VM runs, so start VM {name} and wait"),
        };
        Err(Rejection::conflict(format!(
            "cannot {action} VM {name}: its disks are still being {}; {remedy}",
            restoring.origin()
        )))
    }
}

impl Restoring {
    pub fn is_from_image(&self) -> bool {
        self.repository.is_none()
    }

    pub fn is_from_repository(&self, name: &str) -> bool {
        self.repository.as_deref() == Some(name)
    }

    pub(crate) fn origin(&self) -> String {
        let how = if self.is_from_image() { "filled from image" } else { "restored from backup" };
        format!("{how} {}", self.backup)
    }

    /// The paths of the images that are still needed.
    pub(crate) fn images(&self) -> impl Iterator<Item = &Path> {
        let images = if self.is_from_image() { Some(self.files.values()) } else { None };
        images.into_iter().flatten().map(Path::new)
    }

    /// Whether `disks` contains, as a writable disk, every disk that is being filled.
    pub(crate) fn fits(&self, disks: &[DiskSpec]) -> bool {
        let has =
            |path: &String| disks.iter().any(|it| it.path == Path::new(path) && !it.read_only);
        self.files.keys().all(has)
    }
}
