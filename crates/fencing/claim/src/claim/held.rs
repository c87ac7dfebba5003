//! A claim in the process that holds its descriptor: an unjailed VMM, a jailer or the agent.

use std::fs::{self, File};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::mount::mount_of;
use bellwether_lease::promise::promise;
use bellwether_types::{Epoch, FencingMethod, Handover, PausePromise};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use super::error::{ClaimError, io_error};
use super::file::{self, Access, ClaimFile, read_current, still_named, sync_directory};
use super::{Purpose, Terms};
use crate::eviction::{is_evicted, is_on_cephfs};
use crate::mount::NFS_MAGIC;
use crate::ownership;
use crate::record::{ClaimRecord, Denied, SLOT_OFFSETS, Slot};

/// How a claim is taken.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Take {
    For(Purpose),
    /// Reacquire the claim, but only if the record is still this runner's.
    Again,
}

/// An update that the holder makes to its claim; see the methods of [`super::Claim`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Change {
    Raise { epoch: Epoch, nonce: u64 },
    HandOver(Handover),
    Begin,
    Renew,
    NameStandby(Option<NonZeroU64>),
    NoteShutdown,
}

/// The holder's cached state of its claim.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct State {
    pub record: ClaimRecord,
    pub handover: Option<Handover>,
    pub previous_epoch: Option<Epoch>,
    pub predecessor: Option<PausePromise>,
    pub written_ns: u64,
    pub nfs_mount: Option<u64>,
    pub fencing: FencingMethod,
}

/// A claim that this process has locked. The lock belongs to the open file, which is opened close-on-exec.
#[derive(Debug)]
pub(crate) struct HeldClaim {
    path: PathBuf,
    file: File,
    owner: Option<u32>,
    slot: Slot,
    slot_index: usize,
    state: State,
    /// The previous runner's pause promise, which stays in the claim until this runner's guest starts. If this runner
    /// fails before that, the next runner must still wait until the previous runner's guest has paused.
    carried: Option<PausePromise>,
}

impl HeldClaim {
    /// Tries once to take the claim, without waiting. On success the record is durable.
    pub fn take(
        take: Take,
        path: &Path,
        access: Access,
        ours: ClaimRecord,
        terms: Terms,
    ) -> Result<Self, ClaimError> {
        let gone = || io_error("opening", path)(io::ErrorKind::NotFound.into());
        let locked = match take {
            Take::For(_) => file::lock_file(path, access, &ours)?,
            Take::Again => file::lock_existing(path, access)?.ok_or_else(gone)?,
        };
        // From here on, an error closes the file, which releases the lock.
        let mut claim = Self::read(path, locked)?;
        let mut next = claim.next(ours);
        match take {
            Take::For(purpose) => {
                claim.check(&ours)?;
                if purpose == Purpose::Run {
                    (next.handover, next.standby) = (None, None);
                }
            }
            Take::Again if claim.slot.claimed && claim.slot.record == ours => claim.carried = None,
            Take::Again => return Err(ClaimError::lost(path, claim.slot.record, ours)),
        }
        claim.put(next, terms)?;
        Ok(claim)
    }

    fn read(path: &Path, locked: ClaimFile) -> Result<Self, ClaimError> {
        let ClaimFile { file, owner } = locked;
        let (slot, slot_index) = read_current(path, &file)?;
        let fencing = match owner {
            Some(_) => FencingMethod::Ownership,
            None if is_on_cephfs(&file).map_err(io_error("looking up the mount", path))? => {
                FencingMethod::Eviction
            }
            None => FencingMethod::Locks,
        };
        let state = State {
            record: slot.record,
            handover: slot.handover,
            previous_epoch: slot.claimed.then_some(slot.record.epoch),
            predecessor: slot.promise,
            written_ns: 0,
            nfs_mount: None,
            fencing,
        };
        Ok(Self {
            path: path.to_owned(),
            file,
            owner,
            slot,
            slot_index,
            state,
            carried: slot.promise,
        })
    }

    pub fn state(&self) -> State {
        self.state
    }

    pub fn standby(&self) -> Option<NonZeroU64> {
        self.slot.standby
    }

    /// With fencing by ownership, the uid under which the claim file was opened.
    pub fn owner(&self) -> Option<u32> {
        self.owner
    }

    pub fn change(&mut self, change: Change, terms: Terms) -> Result<(), ClaimError> {
        self.try_change(change, terms).map_err(|error| self.explain(error))
    }

    fn try_change(&mut self, change: Change, terms: Terms) -> Result<(), ClaimError> {
        let ours = self.slot.record;
        match change {
            Change::Raise { epoch, nonce } => {
                let raised = ClaimRecord { epoch, nonce, ..ours };
                self.check(&raised)?;
                self.put(self.next(raised), terms)
            }
            Change::HandOver(handover) => {
                self.put(Slot { handover: Some(handover), ..self.next(ours) }, terms)
            }
            Change::Begin => {
                self.carried = None;
                // Between taking the claim and this call, the VMM has locked its disks. With fencing by ownership,
                // another runner may have taken over in that time. Both branches below fail in that case.
                if self.slot.handover.is_some() || self.slot.standby.is_some() {
                    self.put(Slot { handover: None, standby: None, ..self.next(ours) }, terms)
                } else {
                    self.require_same_owner()
                }
            }
            Change::Renew => self.renew(self.slot.standby, terms),
            Change::NameStandby(token) => self.renew(token, terms),
            Change::NoteShutdown => {
                self.require_same_owner()?;
                self.require_ours(read_current(&self.path, &self.file)?.0)?;
                self.put(Slot { shut_down: Some(ours.epoch), ..self.next(ours) }, terms)
            }
        }
    }

    /// Turns an I/O error into a shut-out error if the storage has shut this runner out. The error code alone is not
    /// enough: after a restart of the NFS server, such a runner gets EIO instead of EACCES. So this checks the file's
    /// owner.
    fn explain(&self, error: ClaimError) -> ClaimError {
        let ClaimError::Io { source, .. } = &error else { return error };
        if self.state.fencing == FencingMethod::Eviction && is_evicted(source) {
            let why = format!("Ceph has evicted this host ({source})");
            return ClaimError::ShutOut { path: self.path.clone(), why };
        }
        match ownership::is_shut_out(&self.file, self.owner) {
            Ok(true) => file::shut_out(&self.path),
            Ok(false) | Err(_) => error,
        }
    }

    fn require_same_owner(&self) -> Result<(), ClaimError> {
        if ownership::is_shut_out(&self.file, self.owner).map_err(io_error("stat", &self.path))? {
            return Err(file::shut_out(&self.path));
        }
        Ok(())
    }

    fn renew(&mut self, standby: Option<NonZeroU64>, terms: Terms) -> Result<(), ClaimError> {
        self.require_same_owner()?;
        let (found, _) = read_current(&self.path, &self.file)?;
        self.require_ours(found)?;
        self.put(Slot { standby, ..self.next(self.slot.record) }, terms)?;
        if still_named(&self.path, &self.file).map_err(io_error("stat", &self.path))? {
            return Ok(());
        }
        match File::open(&self.path) {
            Ok(other) => self.require_ours(read_current(&self.path, &other)?.0),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(io_error("opening", &self.path)(error)),
        }
    }

    fn require_ours(&self, found: Slot) -> Result<(), ClaimError> {
        let ours = self.slot.record;
        if !found.claimed || found.record == ours {
            Ok(())
        } else {
            Err(ClaimError::lost(&self.path, found.record, ours))
        }
    }

    pub fn remove(self) -> Result<(), ClaimError> {
        fs::remove_file(&self.path).map_err(io_error("removal", &self.path))?;
        sync_directory(&self.path)
    }

    /// Checks that the stored record allows `ours` to take the claim.
    fn check(&self, ours: &ClaimRecord) -> Result<(), ClaimError> {
        let (path, stored) = (self.path.clone(), self.slot.record);
        self.slot.admit(ours).map_err(|denied| match denied {
            Denied::OtherVm => ClaimError::OtherVm { path, stored: stored.vm_id, ours: ours.vm_id },
            Denied::Superseded => {
                ClaimError::Superseded { path, stored: Box::new(stored), ours: Box::new(*ours) }
            }
        })
    }

    fn next(&self, record: ClaimRecord) -> Slot {
        self.slot.succeed(self.slot_index, record).0
    }

    /// Writes `slot` with an up-to-date pause promise, and syncs it. The file has two slots; this overwrites the one
    /// that does not hold the current record.
    fn put(&mut self, slot: Slot, terms: Terms) -> Result<(), ClaimError> {
        let written_ns = boottime_ns();
        let own =
            promise(terms.pause_ms_under(self.state.fencing), terms.lease_deadline_ns, written_ns);
        let slot = Slot { promise: own.into_iter().chain(self.carried).reduce(longer), ..slot };
        self.renew_server_lease().map_err(io_error("statfs", &self.path))?;
        let index = 1 - self.slot_index;
        self.file
            .write_all_at(&slot.encode(), SLOT_OFFSETS[index])
            .map_err(io_error("writing the record", &self.path))?;
        // Only a full sync reaches Ceph's metadata server, which keeps the locks.
        let synced = match self.state.fencing {
            FencingMethod::Eviction => self.file.sync_all(),
            FencingMethod::Locks | FencingMethod::Ownership => self.file.sync_data(),
        };
        synced.map_err(io_error("flushing the record", &self.path))?;
        (self.slot, self.slot_index) = (slot, index);
        self.state =
            State { record: slot.record, handover: slot.handover, written_ns, ..self.state };
        Ok(())
    }

    /// Renews this host's NFS lease with a statfs. With pNFS, writes go to a data server, so they do not renew the
    /// lease at the metadata server, which keeps the locks. A statfs always goes to the metadata server. Call this
    /// before writing the claim: if the statfs reveals that the locks are lost, the write then fails.
    fn renew_server_lease(&mut self) -> io::Result<()> {
        // Skip the statfs on CephFS. There it goes to a Ceph monitor, and a failed monitor must not delay the claim's
        // renewal.
        if self.state.fencing == FencingMethod::Eviction {
            return Ok(());
        }
        let is_nfs = rustix::fs::fstatfs(&self.file)?.f_type as u64 == NFS_MAGIC;
        if is_nfs && self.state.nfs_mount.is_none() {
            self.state.nfs_mount = Some(mount_of(&self.file)?);
        }
        Ok(())
    }
}

fn boottime_ns() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

/// Combines two promises into one that lasts at least as long as each.
fn longer(one: PausePromise, other: PausePromise) -> PausePromise {
    PausePromise {
        pause_ms: one.pause_ms.max(other.pause_ms),
        beyond_lease_ms: one.beyond_lease_ms.max(other.beyond_lease_ms),
    }
}
