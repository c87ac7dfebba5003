//! Driver errors, and the kind of failure that each one reports to the caller.

use std::io;
use std::path::PathBuf;

use bellwether_claim::{ClaimError, DiskLockError};
use bellwether_lease::LeaseError;
use bellwether_memory::{AheadError, PreCopyError, RestoreError, SaveError as MemoryError};
use bellwether_statefile::StateFileError;
use bellwether_types::vm::DiskBus;

use super::disk_files::DiskFileError;
use super::disk_move::MoveError;
use crate::boot::BootError;
use crate::devices::block::DiskError;
use crate::devices::flash::ovmf::OvmfError;
use crate::fencing::locks::LockError;
use crate::kvm::KvmError;
use crate::lifecycle::Refused;
use crate::machine::MachineError;
use crate::migration::network::DirectError;
use crate::migration::precopy::JobError;
use crate::migration::snapshot::{DiskChange, LoadError, SaveError};
use crate::protection::standby::StandbyError;

/// The stable categories of errors. The API maps each to one gRPC status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The request is invalid in any state.
    Invalid,
    /// A named file does not exist.
    NotFound,
    /// The request is not possible in the current state, or another process holds a lock.
    Precondition,
    /// An older epoch: the command is out of date.
    Aborted,
    /// Disk space or memory is exhausted.
    Exhausted,
    /// A file's contents are corrupt or have changed.
    DataLoss,
    Internal,
}

#[derive(Debug, thiserror::Error)]
pub enum VmmError {
    #[error(transparent)]
    Refused(#[from] Refused),
    #[error("no machine has been created")]
    NoMachine,
    #[error("an earlier load left this machine partly restored; stop this VMM and start another")]
    Spoiled,
    #[error("arbiter `lease` needs a lease page, and so does `pause_ms`: give its path")]
    NoLeasePage,
    #[error("the epoch must be 1 or higher")]
    NoEpoch,
    #[error("the VM is sealed at epoch {held}; resuming it needs a higher epoch, not {asked}")]
    EpochNotHigher { held: u64, asked: u64 },
    #[error(
        "the VM is already sealed as generation {sealed} in {path}; cannot save generation {asked}"
    )]
    OtherGeneration { sealed: u64, asked: u64, path: PathBuf },
    #[error(
        "another runner may own the VM by now: its lease page shows a higher epoch, or its claim cannot be written"
    )]
    Superseded,
    #[error(
        "the guest is not accepting hotplug events: it is still booting, or its kernel lacks ACPI PCI hotplug"
    )]
    NoListener,
    #[error("cannot remove disk {path}: it is the guest's boot disk")]
    BootDisk { path: PathBuf },
    #[error(
        "cannot add or remove disk {path} while the VM runs, because its bus is {bus}; shut the VM down first"
    )]
    FixedBus { path: PathBuf, bus: DiskBus },
    #[error(
        "this VM has no CD drive, which needs the machine type pc-1; attach the image as a read-only disk"
    )]
    NoCdDrive,
    #[error("the CD drive holds one CD; attach other images as read-only disks")]
    SeveralCds,
    #[error("a CD is a read-only ISO image; give format=raw,readonly")]
    CdFormat,
    #[error("the VM's lease has expired, and its disks stay unlocked until the lease is renewed")]
    Unlocked,
    #[error("the VM's disks are not locked; lock them first")]
    NotLocked,
    #[error(
        "the VM's disks are being reverted to a checkpoint; repeat the revert request until it completes"
    )]
    HalfBack,
    #[error("revert the disks: {0}")]
    OtherDisks(io::Error),
    #[error("save: the VM's memory is not fully restored: {0}")]
    MemoryIncomplete(String),
    #[error("the VM's memory is lost: {0}. Stop the VM and boot it from its disks")]
    MemoryLost(String),
    #[error("sample the dirty rate: {0}")]
    NoSample(&'static str),
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error(transparent)]
    DiskFile(#[from] DiskFileError),
    #[error(transparent)]
    DiskMove(#[from] MoveError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Lease(#[from] LeaseError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Ahead(#[from] AheadError),
    #[error(transparent)]
    Save(#[from] SaveError),
    #[error(transparent)]
    PreCopy(#[from] JobError),
    #[error(transparent)]
    Direct(#[from] DirectError),
    #[error(transparent)]
    Standby(#[from] StandbyError),
    #[error("{what}: {source}")]
    Host { what: &'static str, source: io::Error },
}

impl VmmError {
    pub fn kind(&self) -> Kind {
        match self {
            Self::Refused(_) | Self::NoMachine | Self::Spoiled | Self::MemoryIncomplete(_) => {
                Kind::Precondition
            }
            Self::OtherGeneration { .. }
            | Self::NoListener
            | Self::NoSample(_)
            | Self::BootDisk { .. }
            | Self::FixedBus { .. }
            | Self::NoCdDrive
            | Self::SeveralCds
            | Self::CdFormat
            | Self::Unlocked
            | Self::NotLocked
            | Self::HalfBack => Kind::Precondition,
            Self::NoLeasePage | Self::NoEpoch | Self::OtherDisks(_) => Kind::Invalid,
            Self::EpochNotHigher { .. } | Self::Superseded | Self::Standby(StandbyError::Stale) => {
                Kind::Aborted
            }
            Self::MemoryLost(_) => Kind::DataLoss,
            Self::Machine(error) => machine_kind(error),
            // Report this as data loss, because no other host could resume the VM either.
            Self::DiskFile(DiskFileError::Changed { change: DiskChange::Written, .. }) => {
                Kind::DataLoss
            }
            Self::DiskFile(DiskFileError::Examine(error)) => io_kind(&error.source),
            Self::DiskFile(_) | Self::DiskMove(_) | Self::Direct(_) | Self::Standby(_) => {
                Kind::Precondition
            }
            Self::Lock(error) => lock_kind(error),
            Self::Lease(LeaseError::Io { source, .. }) => io_kind(source),
            Self::Lease(_) => Kind::DataLoss,
            Self::Load(LoadError::File(error)) => file_kind(error),
            Self::Load(LoadError::Fit(error)) => machine_kind(error),
            Self::Load(LoadError::Saved(_)) => Kind::DataLoss,
            Self::Load(LoadError::Memory(RestoreError::Load(error))) if !error.may_pass() => {
                Kind::DataLoss
            }
            Self::Load(
                LoadError::Shape { .. } | LoadError::Layout { .. } | LoadError::Processor { .. },
            ) => Kind::Precondition,
            Self::Load(_) => Kind::Internal,
            Self::Ahead(AheadError::File(error)) => file_kind(error),
            Self::Ahead(AheadError::OtherMemory { .. } | AheadError::NotFresh) => {
                Kind::Precondition
            }
            Self::Ahead(AheadError::Ram(_)) => Kind::Internal,
            Self::Save(error) => save_kind(error),
            Self::PreCopy(error) => pre_copy_kind(error),
            Self::Host { source, .. } => io_kind(source),
        }
    }
}

fn io_kind(error: &io::Error) -> Kind {
    match error.kind() {
        io::ErrorKind::NotFound => Kind::NotFound,
        io::ErrorKind::AlreadyExists => Kind::Precondition,
        io::ErrorKind::StorageFull
        | io::ErrorKind::QuotaExceeded
        | io::ErrorKind::FileTooLarge
        | io::ErrorKind::OutOfMemory => Kind::Exhausted,
        _ => Kind::Internal,
    }
}

fn machine_kind(error: &MachineError) -> Kind {
    match error {
        MachineError::Disk(DiskError::Open { source, .. })
        | MachineError::Boot(
            BootError::Open { source, .. } | BootError::Ovmf(OvmfError::Open { source, .. }),
        ) => io_kind(source),
        MachineError::Disk(
            DiskError::Absent { .. } | DiskError::Shrink { .. } | DiskError::Short { .. },
        ) => Kind::Precondition,
        MachineError::Tap(error) => io_kind(&error.kind().into()),
        MachineError::NoMac => Kind::Internal,
        MachineError::Growth { .. } | MachineError::Reach(_) | MachineError::E1000NeedsPc => {
            Kind::Invalid
        }
        MachineError::SlotTaken { .. } => Kind::Precondition,
        MachineError::Disk(_) | MachineError::Boot(_) | MachineError::Ram(_) => Kind::Invalid,
        MachineError::SerialFile { source, .. } | MachineError::Host { source, .. } => {
            io_kind(source)
        }
        MachineError::Processor(_) => Kind::Precondition,
        MachineError::Tpm(_) | MachineError::Kvm(crate::kvm::KvmError::NoHyperv(_)) => {
            Kind::Precondition
        }
        MachineError::Kvm(_) => Kind::Internal,
    }
}

fn lock_kind(error: &LockError) -> Kind {
    match error {
        LockError::OlderEpoch { .. } | LockError::Claim(ClaimError::Superseded { .. }) => {
            Kind::Aborted
        }
        // Do not report `Precondition`, which would suggest waiting for a held lock. Waiting does not help here,
        // because only a new VMM can reopen the files.
        LockError::Claim(ClaimError::ShutOut { .. })
        | LockError::Disk(DiskLockError::ShutOut { .. }) => Kind::Internal,
        LockError::Claim(ClaimError::Damaged { .. }) => Kind::DataLoss,
        LockError::Claim(ClaimError::Io { source, .. }) => io_kind(source),
        _ => Kind::Precondition,
    }
}

fn file_kind(error: &StateFileError) -> Kind {
    match error {
        StateFileError::Io { source, .. } => io_kind(source),
        StateFileError::Invalid { .. } => Kind::DataLoss,
    }
}

fn save_kind(error: &SaveError) -> Kind {
    match error {
        SaveError::File(error)
        | SaveError::Memory(MemoryError::File(error))
        | SaveError::RemainingMemory(PreCopyError::File(error)) => file_kind(error),
        SaveError::Sync { source, .. } => io_kind(source),
        SaveError::GuestEnded => Kind::Precondition,
        _ => Kind::Internal,
    }
}

fn pre_copy_kind(error: &JobError) -> Kind {
    match error {
        JobError::File(error) | JobError::Copy(PreCopyError::File(error)) => file_kind(error),
        JobError::Create(error) => save_kind(error),
        JobError::Log(source) | JobError::Thread(source) => io_kind(source),
        JobError::CannotConverge { .. }
        | JobError::Direct(_)
        | JobError::Copy(PreCopyError::Send(_))
        | JobError::NoSave
        | JobError::NotRead
        | JobError::Ended(_)
        | JobError::Used
        | JobError::Kvm(KvmError::LogInUse) => Kind::Precondition,
        JobError::Aborted => Kind::Aborted,
        JobError::Copy(_) | JobError::Kvm(_) => Kind::Internal,
    }
}
