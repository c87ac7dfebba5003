//! The claim of a VM: a lock on its claim file, and a record in it.

mod error;
pub(crate) mod file;
pub(crate) mod held;

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Instant;

use bellwether_broker::fs::{self, Open};
use bellwether_broker::{is_runner, jailer_serves, refused};
use bellwether_types::{Epoch, FencingMethod, Handover, PausePromise, VmId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use self::error::ClaimError;
pub(crate) use self::error::io_error;
use self::file::{Access, read_current};
use self::held::{Change, HeldClaim, State, Take};
use crate::ofd::{self, Mode};
use crate::record::ClaimRecord;
use crate::retry;
use crate::service::{Request, ask};

/// The state of a claim file, read without its lock. It may already be out of date.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClaimView {
    /// The last claim that was granted, if there was one.
    pub record: Option<ClaimRecord>,
    /// Whether any process holds the claim's lock.
    pub held: bool,
}

/// Why a claim is acquired.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Purpose {
    /// Only to hold the claim. A recorded handover or standby is preserved.
    Hold,
    /// A guest is about to run. The write that takes the claim also erases any recorded handover or standby, which saves one sync
    /// during a migration's downtime.
    Run,
}

/// The inputs of a runner's [`PausePromise`]. With the default values, the runner makes no promise.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Terms {
    pub pause_ms: u32,
    /// The deadline of the runner's lease, on CLOCK_BOOTTIME; 0 without a lease.
    pub lease_deadline_ns: u64,
}

impl Terms {
    /// The `pause_ms` to promise under this fencing method. It is 0 (no promise) unless the storage can shut this
    /// runner out.
    fn pause_ms_under(self, fencing: FencingMethod) -> u32 {
        if fencing == FencingMethod::Locks { 0 } else { self.pause_ms }
    }
}

/// A VM's claim. It is held until this is dropped or the process ends.
#[derive(Debug)]
pub struct Claim {
    path: PathBuf,
    state: State,
    terms: Terms,
    holder: Holder,
}

#[derive(Debug)]
enum Holder {
    Here(Box<HeldClaim>),
    Jailer(JailersClaim),
}

#[derive(Debug)]
struct JailersClaim;

impl Drop for JailersClaim {
    fn drop(&mut self) {
        let _ends_with_the_jailer: io::Result<()> = ask(&Request::ReleaseClaim, None);
    }
}

/// The path of a VM's claim file: `<storage>/claims/<vm-id>.claim`.
///
/// The directory is created when the storage is added to the cluster, never by a claim. If it is missing, the storage
/// is probably not mounted, and a claim on the bare mount point would exclude no other host.
pub fn claim_path(storage: &Path, vm_id: VmId) -> PathBuf {
    storage.join("claims").join(format!("{vm_id}.claim"))
}

impl Claim {
    /// Tries once to claim the VM, without waiting. On success the record is durable.
    pub fn acquire(path: &Path, ours: ClaimRecord) -> Result<Self, ClaimError> {
        Self::take(Take::For(Purpose::Hold), path, ours, Terms::default())
    }

    /// Like [`Self::acquire`], but retries until the deadline while another process holds the claim.
    pub fn acquire_within(
        purpose: Purpose,
        path: &Path,
        ours: ClaimRecord,
        deadline: Instant,
    ) -> Result<Self, ClaimError> {
        Self::acquire_under(Terms::default(), purpose, path, ours, deadline)
    }

    /// Like [`Self::acquire_within`], but also records a pause promise if the storage can shut this runner out.
    pub fn acquire_under(
        terms: Terms,
        purpose: Purpose,
        path: &Path,
        ours: ClaimRecord,
        deadline: Instant,
    ) -> Result<Self, ClaimError> {
        let held = |error: &ClaimError| matches!(error, ClaimError::Held { .. });
        retry::until(deadline, held, || Self::take(Take::For(purpose), path, ours, terms))
    }

    /// Reacquires a claim that this runner released while its guest was paused. Tries once, without waiting. If another
    /// runner was granted the claim in between, this fails and the claim is permanently lost. On success the record has
    /// been rewritten.
    pub fn retake(path: &Path, ours: ClaimRecord) -> Result<Self, ClaimError> {
        Self::retake_under(Terms::default(), path, ours)
    }

    /// Like [`Self::retake`], but also records a pause promise if the storage can shut this runner out.
    pub fn retake_under(terms: Terms, path: &Path, ours: ClaimRecord) -> Result<Self, ClaimError> {
        Self::take(Take::Again, path, ours, terms)
    }

    fn take(take: Take, path: &Path, ours: ClaimRecord, terms: Terms) -> Result<Self, ClaimError> {
        let (state, holder) = if is_runner() {
            let (epoch, nonce) = (ours.epoch, ours.nonce);
            let request = Request::TakeClaim { take, path: path.to_owned(), epoch, nonce, terms };
            (ask_jailer(path, &request)?, Holder::Jailer(JailersClaim))
        } else {
            let held = HeldClaim::take(take, path, Access::Plain, ours, terms)?;
            (held.state(), Holder::Here(Box::new(held)))
        };
        Ok(Self { path: path.to_owned(), state, terms, holder })
    }

    fn change(&mut self, change: Change) -> Result<(), ClaimError> {
        let terms = self.terms;
        self.state = match &mut self.holder {
            Holder::Here(held) => held.change(change, terms).map(|()| held.state())?,
            Holder::Jailer(_) => ask_jailer(&self.path, &Request::ChangeClaim { change, terms })?,
        };
        Ok(())
    }

    /// Raises the claim to a higher epoch without releasing the lock. The source of a failed migration does this to
    /// resume its sealed VM. After an error the claim is still held. The file then has the old record or, after a
    /// storage failure, possibly the new one. The caller must retry or give up the VM.
    pub fn raise(&mut self, epoch: Epoch, nonce: u64) -> Result<(), ClaimError> {
        self.change(Change::Raise { epoch, nonce })
    }

    /// Records that the VM is sealed and that this runner releases it. Durable on return; from then on only a start
    /// under a higher epoch may run the VM again.
    pub fn hand_over(&mut self, handover: Handover) -> Result<(), ClaimError> {
        self.change(Change::HandOver(handover))
    }

    /// Erases an earlier runner's handover and standby, because a guest is about to run and its disk writes will make the
    /// handed-over state stale. The erasure is durable on return. From then on, claim writes record only this runner's
    /// pause promise, not its predecessor's.
    pub fn consume_handover(&mut self) -> Result<(), ClaimError> {
        self.change(Change::Begin)
    }

    /// Proves that the claim is still held: checks that the file shows our record, and rewrites the record through the
    /// locked descriptor. If the storage has revoked the lock, the write fails. If the file was removed, the claim
    /// still counts as held, unless a later runner has created a new claim file at the same path.
    pub fn renew(&mut self) -> Result<(), ClaimError> {
        self.change(Change::Renew)
    }

    /// Like [`Self::renew`], but also names the standby that may resume the VM, or none. After an error the file can
    /// have either value. Call [`Self::standby`] first, which fails under a jailer that cannot do this.
    pub fn name_standby(&mut self, token: Option<NonZeroU64>) -> Result<(), ClaimError> {
        self.change(Change::NameStandby(token))
    }

    /// Records that the guest has shut itself down. Does nothing under a jailer that cannot do this.
    pub fn note_shutdown(&mut self) -> Result<(), ClaimError> {
        if matches!(self.holder, Holder::Jailer(_)) && !jailer_serves(5) {
            return Ok(());
        }
        self.change(Change::NoteShutdown)
    }

    /// The standby that the claim names.
    pub fn standby(&self) -> Result<Option<NonZeroU64>, ClaimError> {
        match &self.holder {
            Holder::Here(held) => Ok(held.standby()),
            Holder::Jailer(_) if jailer_serves(4) => ask(&Request::Standby, None),
            Holder::Jailer(_) => {
                Err(io::Error::other("it is too old for a standby; restart the VM"))
            }
        }
        .map_err(io_error("the request to the jailer", &self.path))
    }

    /// Sets the lease deadline from which later claim writes compute the pause promise.
    pub fn set_lease_deadline(&mut self, deadline_ns: u64) {
        self.terms.lease_deadline_ns = deadline_ns;
    }

    /// The `pause_ms` that the holder has promised and must enforce; 0 if it has made no promise.
    pub fn promised_pause_ms(&self) -> u32 {
        self.terms.pause_ms_under(self.state.fencing)
    }

    /// How the holder's access to the claim is ended if its host fails.
    pub fn fencing(&self) -> FencingMethod {
        self.state.fencing
    }

    /// The previous holder's pause promise, as found in the claim when it was acquired.
    pub fn predecessor(&self) -> Option<PausePromise> {
        self.state.predecessor
    }

    /// The epoch of the claim's previous holder.
    pub fn previous_epoch(&self) -> Option<Epoch> {
        self.state.previous_epoch
    }

    /// An earlier runner's handover, if no guest has run since.
    pub fn handover(&self) -> Option<Handover> {
        self.state.handover
    }

    /// The record that is in the file.
    pub fn record(&self) -> ClaimRecord {
        self.state.record
    }

    /// When the last successful write of the record began, on CLOCK_BOOTTIME. The storage was reachable from this host
    /// at some moment after that time.
    pub fn written_ns(&self) -> u64 {
        self.state.written_ns
    }

    /// The mount ID to pass to [`crate::server_lease`], if the claim is on NFS. On local storage the lock cannot expire
    /// while this host runs.
    pub fn nfs_mount(&self) -> Option<u64> {
        self.state.nfs_mount
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads a claim file without taking its lock, for diagnostics and to identify the holder.
    pub fn peek(path: &Path) -> Result<ClaimView, ClaimError> {
        let (slot, held) = Self::inspect(path)?;
        Ok(ClaimView { record: slot.claimed.then_some(slot.record), held })
    }

    /// Returns a claim file's newest record (its current slot) and whether the file is locked, without taking the lock.
    pub fn inspect(path: &Path) -> Result<(crate::record::Slot, bool), ClaimError> {
        let file = open_for_reading(path)?;
        let held = ofd::is_locked(&file, Mode::Write).map_err(io_error("lock test", path))?;
        Ok((read_current(path, &file)?.0, held))
    }

    /// The write counter of a claim file. It rises every second while the holder's guest may run, which distinguishes
    /// a live holder from a lock that a dead one left behind.
    pub fn serial(path: &Path) -> Result<u64, ClaimError> {
        let file = open_for_reading(path)?;
        Ok(read_current(path, &file)?.0.serial)
    }

    /// Removes the claim file of a deleted VM. This discards the VM's last epoch, so its ID must never be reused.
    pub fn remove(self) -> Result<(), ClaimError> {
        match self.holder {
            Holder::Here(held) => held.remove(),
            Holder::Jailer(_) => Err(io_error("removal", &self.path)(refused("removing a claim"))),
        }
    }
}

/// Opens a claim file for reading, and declines an NFS delegation. If this host died while holding a delegation, other
/// hosts could not change the file's owner until this host's NFS lease expired.
pub(crate) fn open_for_reading(path: &Path) -> Result<File, ClaimError> {
    fs::open(path, Open::read()).map_err(io_error("opening", path))
}

fn ask_jailer<T: DeserializeOwned>(path: &Path, request: &Request) -> Result<T, ClaimError> {
    ask::<Result<T, ClaimError>>(request, None)
        .map_err(io_error("the request to the jailer", path))?
}
