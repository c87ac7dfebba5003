//! The locks that make a VMM the only runner of its VM: the claim with its epoch, then the disk's lock.

use bellwether_claim::record::{self, ClaimRecord, SLOT_OFFSETS, Slot};
use bellwether_types::{Epoch, Handover, VmId};

use super::{Hold, LOCK_SLICE, Locks, Phase, Vmm, io, status};
use crate::kernel::{MS, Nanos, ProcId};
use crate::storage::IoError;
use crate::wire::{Code, Status, claim_path};
use crate::world::Shared;

/// Records in the claim, at once, that the guest of its holder has shut itself down.
pub(super) fn note_shutdown(world: &Shared, process: ProcId, vm: VmId) {
    let path = claim_path(vm);
    world.storage.server(|server| {
        if !server.holds(process, &path) {
            return;
        }
        let Some(file) = server.claims.get_mut(&path) else { return };
        let Some((slot, index)) = record::current(file) else { return };
        let (next, at) = slot.succeed(index, slot.record);
        let next = Slot { shut_down: Some(slot.record.epoch), ..next };
        let offset = usize::try_from(SLOT_OFFSETS[at]).unwrap_or(0);
        file[offset..offset + record::SLOT].copy_from_slice(&next.encode());
    });
}

impl Vmm {
    /// Takes the locks. If they are already held, raises the claim's epoch instead.
    pub(super) async fn ensure_locks(&self, epoch: Epoch, wait_ms: u64) -> Result<(), Status> {
        let held = self.state.borrow().locks.as_ref().map(|locks| locks.epoch);
        match held {
            Some(held) if epoch < held => {
                return Err(status(Code::Aborted, format!("the VMM holds epoch {held}")));
            }
            Some(held) if epoch == held => {}
            Some(_) => self.in_turn(self.raise(epoch)).await?,
            None => self.acquire(epoch, wait_ms).await?,
        }
        self.set_epoch(epoch);
        Ok(())
    }

    pub(super) fn set_epoch(&self, epoch: Epoch) {
        if let Some(fact) = self.world.oracle.borrow_mut().vmms.get_mut(&self.process)
            && epoch != Epoch(0)
        {
            fact.epoch = epoch;
        }
        self.enforce();
    }

    pub(super) fn ours(&self, epoch: Epoch) -> ClaimRecord {
        let nonce = self.state.borrow().nonce;
        let boot_id = self.world.boot(self.node);
        ClaimRecord { vm_id: self.vm, epoch, node: self.node, boot_id, nonce }
    }

    /// Locks the claim, then the disk. Waits at most `wait_ms` in total.
    async fn acquire(&self, epoch: Epoch, wait_ms: u64) -> Result<(), Status> {
        let deadline = self.world.kernel.boottime(self.host()) + wait_ms * MS;
        let claim = self.take(claim_path(self.vm), deadline).await?;
        let (slot, index) = match self.write_claim(claim, epoch).await {
            Ok(written) => written,
            Err(error) => {
                self.unlock();
                return Err(error);
            }
        };
        let disk = match self.take(self.disk(), deadline).await {
            Ok(disk) => disk,
            Err(error) => {
                self.unlock();
                return Err(error);
            }
        };
        self.state.borrow_mut().locks = Some(Locks { epoch, claim, disk, slot, index });
        Ok(())
    }

    pub(super) fn unlock(&self) {
        self.world.storage.unlock_all(self.host(), self.process, |_| {});
    }

    /// Takes one lock, and retries while another process holds it.
    pub(super) async fn take(&self, path: String, deadline: Nanos) -> Result<u64, Status> {
        let is_by_owner = self.state.borrow().pause_ms.is_some();
        loop {
            let lock = self.world.storage.lock(self.process, path.clone(), is_by_owner).await;
            if let Some(stamp) = lock.map_err(io)? {
                return Ok(stamp);
            }
            self.world.hit("storage", "lock-busy");
            if self.world.kernel.boottime(self.host()) >= deadline {
                return Err(status(Code::FailedPrecondition, format!("{path} is held")));
            }
            if self.stopping.get() {
                return Err(status(
                    Code::FailedPrecondition,
                    "cancelled the wait for locks: the VMM is stopping",
                ));
            }
            self.sleep(LOCK_SLICE).await;
        }
    }

    /// Reads the claim under its lock, and writes our record if the current one permits that.
    async fn write_claim(&self, stamp: u64, epoch: Epoch) -> Result<(Slot, usize), Status> {
        let (storage, host, path) = (&self.world.storage, self.host(), claim_path(self.vm));
        let ours = self.ours(epoch);
        let bytes = match storage.read_claim(host, path.clone()).await {
            Err(IoError::NotFound) => {
                let fresh = record::unclaimed_file(&ours);
                storage.create_claim(host, path.clone(), fresh.clone()).await.map_err(io)?;
                fresh
            }
            other => other.map_err(io)?,
        };
        let Some((slot, index)) = record::current(&bytes) else {
            return Err(status(Code::DataLoss, "the claim is damaged"));
        };
        self.put_claim(slot, index, stamp, ours).await
    }

    pub(super) async fn put_claim(
        &self,
        slot: Slot,
        index: usize,
        stamp: u64,
        ours: ClaimRecord,
    ) -> Result<(Slot, usize), Status> {
        if slot.admit(&ours).is_err() {
            self.world.hit("storage", "claim-superseded");
            return Err(status(Code::Aborted, format!("superseded by {}", slot.record)));
        }
        let (next, at) = slot.succeed(index, ours);
        self.write_slot(next, at, stamp).await?;
        Ok((next, at))
    }

    /// Durably clears the handover and the standby from the claim, before the guest's first instruction. The same
    /// write records this runner's pause promise. A runner with a promise writes even if there is nothing to clear: that
    /// write models the real VMM's check of the claim's owner.
    pub(super) async fn consume_handover(&self) -> Result<(), Status> {
        let slot = self.state.borrow().locks.as_ref().map(|locks| locks.slot);
        let is_marked = slot.is_some_and(|it| it.handover.is_some() || it.standby.is_some());
        let promises = self.state.borrow().pause_ms.is_some();
        self.state.borrow_mut().has_promised = promises;
        if is_marked || promises { self.record_handover(None).await } else { Ok(()) }
    }

    pub(super) async fn record_handover(&self, handover: Option<Handover>) -> Result<(), Status> {
        self.in_turn(self.rewrite(|slot| Slot { handover, standby: None, ..slot })).await
    }

    /// Applies `change` to our claim record, and writes the result into the claim file's inactive slot.
    pub(super) async fn rewrite(&self, change: impl FnOnce(Slot) -> Slot) -> Result<(), Status> {
        let (next, at, claim) = {
            let state = self.state.borrow();
            let Some(Locks { slot, index, claim, .. }) = &state.locks else {
                return Err(status(Code::FailedPrecondition, "the VMM holds no claim"));
            };
            let (next, at) = slot.succeed(*index, slot.record);
            (change(next), at, *claim)
        };
        self.write_slot(next, at, claim).await?;
        if let Some(locks) = &mut self.state.borrow_mut().locks {
            (locks.slot, locks.index) = (next, at);
        }
        Ok(())
    }

    async fn write_slot(&self, slot: Slot, at: usize, stamp: u64) -> Result<(), Status> {
        let offset = usize::try_from(SLOT_OFFSETS[at]).unwrap_or(0);
        let path = claim_path(self.vm);
        let (storage, host) = (&self.world.storage, self.host());
        let begun_ns = self.world.kernel.boottime(host);
        let slot = Slot { promise: self.own_promise(begun_ns).or(slot.promise), ..slot };
        let written = storage.write_claim(host, path, stamp, offset, slot.encode().to_vec()).await;
        match written {
            Ok(()) => self.state.borrow_mut().written_ns = begun_ns,
            Err(IoError::Denied) => self.note_shut_out(),
            // A guest that is paused writes nothing, so only the claim shows that the server has revoked the locks.
            Err(IoError::Eio) if storage.is_network() && self.is_paused_by_administrator() => {
                self.state.borrow_mut().is_revoked = true;
            }
            Err(_) => {}
        }
        written.map_err(io)
    }

    fn is_paused_by_administrator(&self) -> bool {
        let state = self.state.borrow();
        state.phase == Phase::Running && state.holds.contains(&Hold::Administrator)
    }

    /// Raises the claim's epoch without releasing the lock.
    async fn raise(&self, epoch: Epoch) -> Result<(), Status> {
        let (slot, index, claim) = {
            let state = self.state.borrow();
            let Some(locks) = &state.locks else { return Ok(()) };
            (locks.slot, locks.index, locks.claim)
        };
        let (slot, index) = self.put_claim(slot, index, claim, self.ours(epoch)).await?;
        if let Some(locks) = &mut self.state.borrow_mut().locks {
            (locks.slot, locks.index, locks.epoch) = (slot, index, epoch);
        }
        Ok(())
    }
}
