//! The locks that make this VMM the VM's only runner: first the claim with its epoch, then each disk's lock.

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bellwether_claim::{
    Claim, ClaimError, ClaimRecord, DiskLock, DiskLockError, Purpose, ReservationKey, Terms,
};
use bellwether_types::{BootId, Epoch, FencingMethod, Handover, NodeId, PausePromise, VmId};
use uuid::Uuid;

use crate::devices::block::Disk;
use crate::fencing::RunnerStatus;
use crate::fencing::claim_watch::WatchedClaim;
use crate::machine::Machine;
use crate::machine::slots::DiskUnit;

/// How long one lock attempt waits before it checks for a stop request.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error(transparent)]
    Disk(#[from] DiskLockError),
    #[error("the VMM holds epoch {held}; epoch {asked} is older")]
    OlderEpoch { held: u64, asked: u64 },
    #[error("start the claim monitor: {0}")]
    Watch(std::io::Error),
    #[error("a handover or a standby needs a claim, and this standalone VMM has none")]
    NoClaim,
    #[error("cancelled the wait for locks: the VMM is stopping")]
    Cancelled,
}

impl LockError {
    /// Whether another process holds the lock, so that waiting may help.
    pub fn is_held(&self) -> bool {
        match self {
            Self::Claim(error) => matches!(error, ClaimError::Held { .. }),
            Self::Disk(error) => error.is_held(),
            _ => false,
        }
    }

    /// Whether this runner has lost its locks permanently.
    pub fn is_final(&self) -> bool {
        match self {
            Self::Claim(error) => error.is_final(),
            other => matches!(other, Self::Disk(DiskLockError::ShutOut { .. })),
        }
    }
}

/// The identity and settings with which this VMM takes its locks.
#[derive(Clone, Debug)]
pub struct Claimant {
    pub vm_id: VmId,
    /// `None` for a standalone VMM, which has no claim.
    pub claim_path: Option<PathBuf>,
    /// How long the server that stores the claim keeps the locks of a silent host. Overrides the value that the mount
    /// reports.
    pub lease: Option<Duration>,
    pub node_id: NodeId,
    pub boot_id: BootId,
    /// Distinguishes this VMM process from any other that is started with the same epoch.
    pub nonce: u64,
    /// The pause promise, in milliseconds. It applies only if the storage can shut this VMM out. 0 means no promise.
    pub pause_ms: u32,
}

impl Claimant {
    fn record(&self, epoch: u64) -> ClaimRecord {
        ClaimRecord {
            vm_id: self.vm_id,
            epoch: Epoch(epoch),
            node: self.node_id,
            boot_id: self.boot_id,
            nonce: self.nonce,
        }
    }

    fn terms(&self, epoch: u64, host: Host<'_>) -> Terms {
        let guard = host.status.lease();
        let lease_deadline_ns = guard.map_or(0, |guard| guard.deadline_ns_of(epoch));
        Terms { pause_ms: self.pause_ms, lease_deadline_ns }
    }

    /// The SCSI reservation key for SAN LUNs. `None` without a claim, because only a claim's holder may preempt
    /// another host's reservation.
    fn key(&self, epoch: u64) -> Option<ReservationKey> {
        self.claim_path.as_ref().map(|_| ReservationKey::new(self.vm_id, Epoch(epoch)))
    }
}

/// The parts of the VMM that are needed to acquire and monitor the locks.
#[derive(Clone, Copy)]
pub struct Host<'a> {
    /// Set when the VMM is to stop.
    pub cancel: &'a Arc<AtomicBool>,
    pub status: &'a Arc<dyn RunnerStatus>,
}

/// The locks, held until this is dropped or the process ends. Drop it only when the guest is paused.
pub struct Locks {
    claimant: Claimant,
    epoch: u64,
    /// The epoch of the runner that held the claim before.
    previous_epoch: Option<u64>,
    /// The pause promise that the previous runner left in the claim.
    predecessor: Option<PausePromise>,
    /// How the storage can shut out a runner. `None` without a claim.
    fencing: Option<FencingMethod>,
    /// The lock and path of each disk. This field is declared before `claim`, so that the disks are unlocked first. The
    /// next holder of the claim then finds the LUNs released, and has no reservation to preempt.
    disks: Vec<(PathBuf, DiskLock)>,
    claim: Option<WatchedClaim>,
}

impl Locks {
    /// Takes the claim, then the disks in their order; waits at most `wait` in all.
    pub fn acquire(
        claimant: &Claimant,
        epoch: u64,
        purpose: Purpose,
        machine: &Machine,
        wait: Duration,
        host: Host<'_>,
    ) -> Result<Self, LockError> {
        let cancel = host.cancel;
        let deadline = Instant::now() + wait;
        let record = claimant.record(epoch);
        let claim = claimant.claim_path.as_ref().map(|path| {
            in_slices(deadline, cancel, |until| {
                let terms = claimant.terms(epoch, host);
                Ok(Claim::acquire_under(terms, purpose, path, record, until)?)
            })
        });
        let claim = claim.transpose()?;
        let key = claimant.key(epoch);
        let lock = |unit: &Arc<DiskUnit>| {
            let disk = unit.device.disk();
            in_slices(deadline, cancel, |until| {
                let (file, path) = (disk.file(), disk.path());
                let lock = DiskLock::acquire_within(file, path, disk.is_read_only(), key, until)?;
                restore_length(disk)?;
                Ok((path.to_owned(), lock))
            })
        };
        let disks = machine.plugs.disks().iter().map(lock).collect::<Result<_, LockError>>()?;
        Self::watched(claimant, epoch, claim, disks, machine, host)
    }

    /// Reacquires the released locks of `epoch`, without waiting. Fails if another runner has claimed the VM
    /// meanwhile.
    pub fn retake(
        claimant: &Claimant,
        epoch: u64,
        machine: &Machine,
        host: Host<'_>,
    ) -> Result<Self, LockError> {
        let record = claimant.record(epoch);
        let terms = claimant.terms(epoch, host);
        let claim =
            claimant.claim_path.as_ref().map(|path| Claim::retake_under(terms, path, record));
        let claim = claim.transpose()?;
        let disks = lock_all(machine, claimant.key(epoch))?;
        Self::watched(claimant, epoch, claim, disks, machine, host)
    }

    fn watched(
        claimant: &Claimant,
        epoch: u64,
        claim: Option<Claim>,
        disks: Vec<(PathBuf, DiskLock)>,
        machine: &Machine,
        host: Host<'_>,
    ) -> Result<Self, LockError> {
        let previous_epoch = claim.as_ref().and_then(Claim::previous_epoch).map(|it| it.0);
        let predecessor = claim.as_ref().and_then(Claim::predecessor);
        let fencing = claim.as_ref().map(|claim| match claim.fencing() {
            // The leader must tell this VMM from one whose disks on NFS are locked whole.
            FencingMethod::Eviction if DiskLock::has_locked_as_owner() => FencingMethod::Ownership,
            of_claim => of_claim,
        });
        let (gate, status) = (Arc::clone(&machine.gate), Arc::clone(host.status));
        let watch = |claim| WatchedClaim::start(claim, claimant.lease, gate, status);
        let claim = claim.map(watch).transpose().map_err(LockError::Watch)?;
        Ok(Self {
            claimant: claimant.clone(),
            epoch,
            previous_epoch,
            predecessor,
            fencing,
            disks,
            claim,
        })
    }

    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    pub fn previous_epoch(&self) -> Option<u64> {
        self.previous_epoch
    }

    pub fn predecessor(&self) -> Option<PausePromise> {
        self.predecessor
    }

    pub fn fencing(&self) -> Option<FencingMethod> {
        self.fencing
    }

    /// Locks a disk that is being added, without waiting.
    pub fn add(&mut self, disk: &Disk) -> Result<(), LockError> {
        self.disks.push(self.lock_disk(disk)?);
        Ok(())
    }

    /// Locks a disk without waiting, and returns the lock instead of storing it.
    pub fn lock_disk(&self, disk: &Disk) -> Result<(PathBuf, DiskLock), LockError> {
        Ok(lock(disk, self.claimant.key(self.epoch))?)
    }

    /// Stores a disk's lock. If another file had the same path before, that file's lock is released.
    pub fn replace(&mut self, path: PathBuf, lock: DiskLock) {
        self.release_disk(&path);
        self.disks.push((path, lock));
    }

    /// Releases all disk locks, and locks the machine's current disks. Call this before the guest resumes, if loading a
    /// state file has changed which disks the machine has.
    pub fn follow(&mut self, machine: &Machine) -> Result<(), LockError> {
        self.disks.clear();
        self.disks = lock_all(machine, self.claimant.key(self.epoch))?;
        Ok(())
    }

    /// Releases a disk's lock. All writes to the disk must have finished.
    pub fn release_disk(&mut self, path: &Path) {
        self.disks.retain(|(held, _)| held != path);
    }

    /// Raises the epoch in the claim and in the LUN reservations, without releasing either. Does nothing if the epoch
    /// is unchanged.
    pub fn raise(&mut self, epoch: u64) -> Result<(), LockError> {
        if epoch < self.epoch {
            return Err(LockError::OlderEpoch { held: self.epoch, asked: epoch });
        }
        if let Some(claim) = self.claim.as_ref()
            && epoch > self.epoch
        {
            claim.with(|claim| claim.raise(Epoch(epoch), self.claimant.nonce)).transpose()?;
        }
        if let Some(key) = self.claimant.key(epoch) {
            self.disks.iter_mut().try_for_each(|(path, lock)| lock.raise(key, path))?;
        }
        self.epoch = epoch;
        Ok(())
    }

    /// Whether the storage server has revoked the locks. They stay invalid until they are reacquired.
    pub fn are_revoked(&self) -> bool {
        self.claim.as_ref().is_some_and(WatchedClaim::is_revoked)
    }

    /// Records in the claim that the VM is sealed and handed over.
    pub fn hand_over(&self, handover: Handover) -> Result<(), LockError> {
        self.with_claim(|claim| claim.hand_over(handover))
    }

    /// Records in the claim that the guest has shut itself down.
    pub fn note_shutdown(&self) -> Result<(), LockError> {
        self.with_claim(Claim::note_shutdown)
    }

    /// Records in the claim which standby may resume the VM.
    pub fn name_standby(&self, token: Option<NonZeroU64>) -> Result<(), LockError> {
        self.with_claim(|claim| claim.name_standby(token))
    }

    pub fn standby(&self) -> Result<Option<NonZeroU64>, LockError> {
        self.with_claim(|claim| claim.standby())
    }

    fn with_claim<T>(
        &self,
        work: impl FnOnce(&mut Claim) -> Result<T, ClaimError>,
    ) -> Result<T, LockError> {
        Ok(self.claim.as_ref().and_then(|it| it.with(work)).ok_or(LockError::NoClaim)??)
    }

    /// Proves by a write that the claim is still held.
    pub fn renew(&self) -> Result<(), LockError> {
        Ok(self.claim.as_ref().and_then(|claim| claim.with(Claim::renew)).unwrap_or(Ok(()))?)
    }

    /// Prepares the claim for running a guest, which clears any handover record.
    pub fn begin(&self) -> Result<(), LockError> {
        Ok(self.claim.as_ref().map_or(Ok(()), WatchedClaim::begin)?)
    }

    /// The handover record that an earlier runner left in the claim.
    pub fn handover(&self) -> Option<Handover> {
        self.claim.as_ref().and_then(|it| it.with(|claim| claim.handover())).flatten()
    }
}

fn lock_all(
    machine: &Machine,
    key: Option<ReservationKey>,
) -> Result<Vec<(PathBuf, DiskLock)>, DiskLockError> {
    machine.plugs.disks().iter().map(|unit| lock(unit.device.disk(), key)).collect()
}

fn lock(disk: &Disk, key: Option<ReservationKey>) -> Result<(PathBuf, DiskLock), DiskLockError> {
    let lock = DiskLock::acquire(disk.file(), disk.path(), disk.is_read_only(), key)?;
    restore_length(disk)?;
    Ok((disk.path().to_owned(), lock))
}

fn restore_length(disk: &Disk) -> Result<(), DiskLockError> {
    disk.restore_length().map_err(|source| DiskLockError::Io {
        operation: "restoring its length",
        path: disk.path().to_owned(),
        source,
    })
}

/// This host's boot id, for a VMM that was not given one.
pub fn host_boot_id() -> BootId {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    text.parse().unwrap_or_else(|_| BootId::from_uuid(Uuid::nil()))
}

/// Splits a wait into short ones that repeat until the deadline, so that a stop request is noticed in between.
fn in_slices<T>(
    deadline: Instant,
    cancel: &AtomicBool,
    mut attempt: impl FnMut(Instant) -> Result<T, LockError>,
) -> Result<T, LockError> {
    loop {
        let until = deadline.min(Instant::now() + CANCEL_POLL_INTERVAL);
        match attempt(until) {
            Err(error) if error.is_held() && Instant::now() < deadline => {
                if cancel.load(Ordering::SeqCst) {
                    return Err(LockError::Cancelled);
                }
            }
            outcome => return outcome,
        }
    }
}
