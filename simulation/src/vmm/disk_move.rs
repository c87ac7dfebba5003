//! Moves the disk to another file (`hypervisor/src/driver/disk_move.rs`). The model waits for a random time, then
//! blocks the guest's writes and copies everything at once.

use std::collections::BTreeSet;

use bellwether_core::storage::disk_move::MoveVerb;
use bellwether_lifecycle::Verb;

use super::{Hold, Vmm, io, status};
use crate::kernel::{MS, Nanos, SECOND};
use crate::wire::{Code, Status, VmmReply};

#[derive(Default)]
pub(super) struct DiskFile {
    pub path: String,
    moving: Option<Moving>,
    /// The target paths of earlier disk moves.
    ended: BTreeSet<String>,
}

#[derive(Clone)]
struct Moving {
    to: String,
    /// The ID of the lock on the target file `to`.
    target_stamp: u64,
    /// The ID of the claim lock that the VMM held when it locked the target file.
    claim_stamp: u64,
    copied_at: Nanos,
    /// Whether the guest's writes are blocked. A `Copy` command blocks them to finish copying the disk, and leaves them
    /// blocked only if it reports the copy as ready.
    is_held: bool,
}

fn refused(why: &str) -> Status {
    status(Code::FailedPrecondition, why)
}

impl Vmm {
    pub(super) fn disk(&self) -> String {
        self.state.borrow().disk.path.clone()
    }

    pub(super) fn holds_disk(&self) -> bool {
        self.state.borrow().disk.moving.as_ref().is_some_and(|it| it.is_held)
    }

    /// Abandons a disk move before a save. Fails if the disk is about to be switched.
    pub(super) fn interrupt_move(&self) -> Result<(), Status> {
        if self.holds_disk() {
            return Err(refused("a disk is about to be switched to another file"));
        }
        let disk = &mut self.state.borrow_mut().disk;
        disk.ended.extend(disk.moving.take().map(|it| it.to));
        Ok(())
    }

    pub(super) async fn move_disk(&self, to: String, verb: MoveVerb) -> Result<VmmReply, Status> {
        self.next(Verb::Plug)?;
        let moving = self.state.borrow().disk.moving.clone().filter(|it| it.to == to);
        let is_switched = self.disk() == to;
        let has_ended = self.state.borrow().disk.ended.contains(&to);
        match (verb, moving) {
            (MoveVerb::Copy { .. }, _) if has_ended => return Err(refused("the move has ended")),
            (MoveVerb::Copy { .. }, None) => {
                self.unprotect().await?;
                self.begin_move(to).await?;
            }
            (MoveVerb::Copy { .. }, Some(moving)) => return self.finish_copy(moving).await,
            (MoveVerb::Switch, _) if is_switched => {}
            (MoveVerb::Switch, _) if has_ended => return Err(refused("the move has ended")),
            (MoveVerb::Switch, Some(moving)) if moving.is_held => self.switch(moving).await?,
            (MoveVerb::Abort, moving) if !is_switched => {
                // Let an abort take up to a second, like the switch to the new file, so that faults can happen
                // meanwhile.
                self.takes(MS, SECOND).await;
                let disk = &mut self.state.borrow_mut().disk;
                disk.moving.take_if(|_| moving.is_some());
                disk.ended.insert(to);
            }
            _ => {
                let name = self.world.kernel.name_of(self.process);
                let text = format!("2: {name} is told {verb:?} for {to}, which does not fit");
                self.world.oracle.borrow_mut().fail(text);
            }
        }
        Ok(VmmReply::Done)
    }

    fn claim_stamp(&self) -> Result<u64, Status> {
        let state = self.state.borrow();
        state.locks.as_ref().map(|locks| locks.claim).ok_or_else(|| refused("the disk is unlocked"))
    }

    async fn begin_move(&self, to: String) -> Result<(), Status> {
        self.interrupt_move()?;
        let claim_stamp = self.claim_stamp()?;
        let target_stamp = self.take(to.clone(), 0).await?;
        let takes = self.world.shared_rng.borrow_mut().within(10 * MS, 3 * SECOND);
        let copied_at = self.world.kernel.now() + takes;
        self.state.borrow_mut().disk.moving =
            Some(Moving { to, target_stamp, claim_stamp, copied_at, is_held: false });
        Ok(())
    }

    async fn finish_copy(&self, moving: Moving) -> Result<VmmReply, Status> {
        if self.world.kernel.now() < moving.copied_at {
            return Ok(VmmReply::Done);
        }
        if !moving.is_held {
            self.hold_disk(true);
            self.copy(moving).await.inspect_err(|_| self.hold_disk(false))?;
        }
        Ok(VmmReply::DiskReady)
    }

    fn hold_disk(&self, is_held: bool) {
        self.state.borrow_mut().disk.moving.iter_mut().for_each(|it| it.is_held = is_held);
    }

    async fn copy(&self, Moving { to, target_stamp, .. }: Moving) -> Result<(), Status> {
        self.drain().await;
        let owns_disk = {
            let state = self.state.borrow();
            !state.broken && state.holds.iter().all(|hold| *hold == Hold::Administrator)
        };
        if !owns_disk {
            return Err(refused("the disk cannot be copied now"));
        }
        self.world.storage.copy_disk(self.host(), self.disk(), to, target_stamp).await.map_err(io)
    }

    async fn switch(
        &self,
        Moving { to, target_stamp, claim_stamp, .. }: Moving,
    ) -> Result<(), Status> {
        self.takes(MS, SECOND).await;
        let stamp = if self.claim_stamp()? == claim_stamp {
            target_stamp
        } else {
            // The locks were released and reacquired since the move began, so lock the target again.
            self.take(to.clone(), 0).await?
        };
        let mut state = self.state.borrow_mut();
        state.locks.iter_mut().for_each(|locks| locks.disk = stamp);
        state.disk.ended.insert(to.clone());
        (state.disk.path, state.disk.moving) = (to, None);
        Ok(())
    }
}
