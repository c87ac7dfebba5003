//! The jailer's half of claims and disk locks.
//!
//! A jailed VMM never has the claim's descriptor, and supplies only an epoch and a nonce. The jailer takes the IDs of
//! the VM, the node and the boot from the grants, and derives the keys of LUN reservations from the claim that it
//! holds. The claim and each disk lock have a mutex of their own, so a hung disk does not delay the claim's renewals.

mod disks;
#[cfg(test)]
mod tests;
pub(crate) mod wire;

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use bellwether_broker::{Grants, RunnerGrant, Serve, Service, call, refused};
use bellwether_types::{Epoch, Handover};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::disks::Disks;
use crate::claim::file::Access;
use crate::claim::held::{Change, HeldClaim, State, Take};
use crate::ownership::Scope;
use crate::{
    ClaimError, ClaimRecord, DiskLockError, ReservationKey, Terms, ownership, server_lease,
};

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    TakeClaim { take: Take, path: PathBuf, epoch: Epoch, nonce: u64, terms: Terms },
    ChangeClaim { change: Change, terms: Terms },
    ReleaseClaim,
    ServerLease { mount: u64 },
    OpenDisk { path: PathBuf, read_only: bool, flags: i32 },
    // These two requests carry the descriptor of a disk that `OpenDisk` returned.
    LockDisk,
    IsShutOut,
    // The following requests name a lock by the number that `LockDisk` returned.
    Unlock(u64),
    RaiseLock(u64),
    HasNewPath(u64),
    RegisterPaths(u64),
    // The position of a variant is part of the protocol, so new ones come last.
    Standby,
    ForgetOwners,
    // Since protocol version 6.
    HasLockedAsOwner,
}

/// The jailer's reply. Only the variant's content is sent, without the enum tag. The caller knows which variant answers
/// its request.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum Reply {
    Done,
    Claim(Result<State, ClaimError>),
    Lease(Duration),
    /// The number that names the disk lock in later requests, and whether taking the lock reserved a LUN.
    Locked(Result<(u64, bool), DiskLockError>),
    Raised(Result<(), DiskLockError>),
    Is(bool),
    Standby(Option<NonZeroU64>),
}

/// Asks the jailer for a result.
pub(crate) fn ask<T: DeserializeOwned>(request: &Request, disk: Option<&File>) -> io::Result<T> {
    Ok(call(Service::Locks, request, disk.map(AsFd::as_fd).as_slice())?.0)
}

/// Asks the jailer for a descriptor.
pub(crate) fn ask_for_file(request: &Request) -> io::Result<File> {
    let ((), mut fds) = call(Service::Locks, request, &[])?;
    // The kernel drops a passed descriptor if the receiver is at its limit of open files.
    fds.pop().map(File::from).ok_or_else(|| io::Error::from_raw_os_error(libc::EMFILE))
}

/// Holds the claim and the disk locks of one jailed VMM.
#[derive(Debug, Default)]
pub struct LockService {
    /// Declared before the claim, so that the disk locks are released first.
    disks: Disks,
    claim: Mutex<Option<HeldClaim>>,
    /// Which of this runner's files are fenced by ownership. Decided once, when the first file is opened.
    scope: OnceLock<Scope>,
    /// The uid under which this runner first held the claim file. The runner never opens the claim under another uid.
    claim_owner: OnceLock<u32>,
}

impl Serve for LockService {
    type Request = Request;
    type Reply = Reply;

    fn serve(
        &self,
        grants: &Grants,
        request: Request,
        mut fds: Vec<OwnedFd>,
    ) -> io::Result<(Reply, Vec<OwnedFd>)> {
        let runner = grants.runner.as_ref().ok_or_else(|| refused("locks to this process"))?;
        let mut disk = || fds.pop().map(File::from).ok_or_else(|| refused("this without a disk"));
        self.disks.follow(grants);
        let reply = match request {
            Request::TakeClaim { take, path, epoch, nonce, terms } => {
                if path != runner.claim {
                    return Err(refused(format_args!("the claim {}", path.display())));
                }
                let RunnerGrant { vm_id, node, boot_id, .. } = *runner;
                let ours = ClaimRecord { vm_id, epoch, node, boot_id, nonce };
                let terms = granted_terms(runner, terms);
                Reply::Claim(self.take_claim(grants, runner, take, ours, terms)?)
            }
            Request::ChangeClaim { change, terms } => {
                Reply::Claim(self.change_claim(runner, change, granted_terms(runner, terms))?)
            }
            Request::ReleaseClaim => {
                *self.claim.lock() = None;
                Reply::Done
            }
            Request::Standby => {
                Reply::Standby(self.claim.lock().as_ref().and_then(HeldClaim::standby))
            }
            Request::ForgetOwners => {
                self.forget_owners(runner)?;
                Reply::Done
            }
            Request::HasLockedAsOwner => Reply::Is(self.disks.has_locked_as_owner()),
            Request::ServerLease { mount } => Reply::Lease(server_lease(mount)),
            Request::OpenDisk { path, read_only, flags } => {
                let file = self.open_disk(grants, runner, &path, read_only, flags)?;
                return Ok((Reply::Done, vec![file.into()]));
            }
            Request::LockDisk => {
                let shown_vm = (self.scope.get() == Some(&Scope::Disks)).then_some(runner.vm_id);
                Reply::Locked(self.disks.lock(&disk()?, self.key(), shown_vm)?)
            }
            Request::IsShutOut => {
                let disk = disk()?;
                Reply::Is(ownership::is_shut_out(&disk, self.identity_of(&disk))?)
            }
            Request::Unlock(number) => {
                self.disks.unlock(number);
                Reply::Done
            }
            Request::RaiseLock(number) => {
                let key = self.key().ok_or_else(|| refused("a reservation without the claim"))?;
                Reply::Raised(self.disks.held(number)?.raise(key))
            }
            Request::HasNewPath(number) => Reply::Is(self.disks.lun(number)?.has_new_path()),
            Request::RegisterPaths(number) => Reply::Is(self.disks.lun(number)?.register_paths()?),
        };
        Ok((reply, Vec::new()))
    }
}

impl LockService {
    /// The uid under which a disk was opened; `None` if that was the jailer's own uid. Does not access the storage.
    pub fn identity_of(&self, disk: &File) -> Option<u32> {
        self.disks.identity_of(disk)
    }

    fn take_claim(
        &self,
        grants: &Grants,
        runner: &RunnerGrant,
        take: Take,
        ours: ClaimRecord,
        terms: Terms,
    ) -> io::Result<Result<State, ClaimError>> {
        check_epoch(runner, ours.epoch)?;
        let mut claim = self.claim.lock();
        if claim.is_some() {
            return Err(refused("taking the claim twice"));
        }
        let access = match self.claim_owner.get() {
            Some(owner) => Access::Owner(*owner),
            None if self.scope(grants, runner)? == Scope::ClaimAndDisks => Access::CurrentOwner,
            None => Access::Plain,
        };
        Ok(HeldClaim::take(take, &runner.claim, access, ours, terms).map(|held| {
            if let Some(owner) = held.owner() {
                self.claim_owner.get_or_init(|| owner);
            }
            claim.insert(held).state()
        }))
    }

    fn change_claim(
        &self,
        runner: &RunnerGrant,
        change: Change,
        terms: Terms,
    ) -> io::Result<Result<State, ClaimError>> {
        if let Change::Raise { epoch, .. } | Change::HandOver(Handover { epoch, .. }) = change {
            check_epoch(runner, epoch)?;
        }
        let mut claim = self.claim.lock();
        let held = claim.as_mut().ok_or_else(|| refused("changing a claim that is not held"))?;
        Ok(held.change(change, terms).map(|()| held.state()))
    }

    fn open_disk(
        &self,
        grants: &Grants,
        runner: &RunnerGrant,
        path: &Path,
        read_only: bool,
        flags: i32,
    ) -> io::Result<File> {
        let grant = grants.disks.iter().find(|it| it.path == path && (read_only || !it.read_only));
        let access = if read_only { "reading" } else { "writing" };
        let grant = grant.ok_or_else(|| refused(format_args!("{access} {}", path.display())))?;
        if flags & !libc::O_DSYNC != 0 {
            return Err(refused(format_args!("opening a disk with the flags {flags:#o}")));
        }
        let by_owner = !read_only && self.scope(grants, runner)? != Scope::Nothing;
        if by_owner && self.is_shut_out(runner)? {
            return Err(disks::shut_out());
        }
        let storages = if by_owner { runner.by_owner.as_slice() } else { &[] };
        self.disks.open(&grant.path, read_only, flags, storages)
    }

    fn is_shut_out(&self, runner: &RunnerGrant) -> io::Result<bool> {
        let Some(owner) = self.claim_owner.get() else { return Ok(false) };
        match ownership::handle(&runner.claim) {
            // Removing the claim file does not shut the runner out: it still holds the claim.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            claim => ownership::is_shut_out(&claim?, Some(*owner)),
        }
    }

    /// Lets the disks be opened under new owners, unless this process has held a file under an owner. Such a process
    /// keeps its owners. It may be a standby that is still waiting for a lock on another storage.
    fn forget_owners(&self, runner: &RunnerGrant) -> io::Result<()> {
        if self.is_shut_out(runner)? {
            return Err(disks::shut_out());
        }
        if self.claim_owner.get().is_none() {
            self.disks.forget_owners();
        }
        Ok(())
    }

    fn scope(&self, grants: &Grants, runner: &RunnerGrant) -> io::Result<Scope> {
        if let Some(decided) = self.scope.get() {
            return Ok(*decided);
        }
        let writable = grants.disks.iter().filter(|disk| !disk.read_only);
        let writable: Vec<_> = writable.map(|disk| disk.path.clone()).collect();
        let scope = ownership::scope(&runner.by_owner, &runner.claim, &writable)?;
        Ok(*self.scope.get_or_init(|| scope))
    }

    /// The key for LUN reservations, if the claim is held. Only the claim's holder may take a LUN from an earlier
    /// runner.
    fn key(&self) -> Option<ReservationKey> {
        let record = self.claim.lock().as_ref()?.state().record;
        Some(ReservationKey::new(record.vm_id, record.epoch))
    }
}

/// Caps the VMM's pause promise at the value in the grants. A longer promise would let a VMM postpone its own failover.
fn granted_terms(runner: &RunnerGrant, terms: Terms) -> Terms {
    Terms { pause_ms: terms.pause_ms.min(runner.pause_ms), ..terms }
}

fn check_epoch(runner: &RunnerGrant, epoch: Epoch) -> io::Result<()> {
    if epoch.0 <= runner.epoch_max {
        Ok(())
    } else {
        Err(refused(format_args!("epoch {epoch}; its limit is {}", runner.epoch_max)))
    }
}
