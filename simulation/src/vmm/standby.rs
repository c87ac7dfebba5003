//! Fault tolerance (`hypervisor/src/driver/standby.rs`): a primary's syncs, the token in the claim, and the takeover.
//!
//! The guest's only output is its disk writes, so each write waits for a sync.

use std::num::NonZeroU64;
use std::rc::Rc;

use bellwether_claim::record::Slot;
use bellwether_lifecycle::Verb;
use bellwether_types::{StandbyReport, StateFileRef, SyncState};

use super::{This, Vmm, io, status};
use crate::kernel::{MS, Nanos, ProcId, SECOND};
use crate::standby::GROUP;
use crate::storage::StateFile;
use crate::wire::{Code, Status, VmmReply};

const IDLE_SYNC: Nanos = 100 * MS;
/// How long a pre-copy waits for the end of the protection.
const ENDING_MAX: Nanos = 5 * SECOND;

#[derive(Default)]
pub(super) struct Syncs {
    /// The standby's process. While it is set, the claim may name the standby.
    peer: Option<ProcId>,
    pub report: Option<StandbyReport>,
}

/// The simulator keeps a standby's token in the hash of the state that it has received.
fn token(state: &StateFile) -> NonZeroU64 {
    let word = state.hash[16..24].try_into().map_or(0, u64::from_le_bytes);
    NonZeroU64::MIN | word
}

impl Vmm {
    fn sync_state(&self) -> Option<SyncState> {
        self.state.borrow().standby.report.as_ref().map(|it| it.state)
    }

    /// Moves the syncs on to `state`. They never go back.
    fn advance(&self, state: SyncState, why: &str) {
        let syncs = &mut self.state.borrow_mut().standby;
        let has_ended =
            |it: &&mut StandbyReport| matches!(it.state, SyncState::Ending | SyncState::Ended);
        match syncs.report.as_mut() {
            Some(report) if !has_ended(&report) => {
                (report.state, report.reason) = (state, why.into())
            }
            Some(report) if state == SyncState::Ended => report.state = state,
            _ => {}
        }
    }

    pub(super) async fn protect(self: &Rc<Self>, generation: u64) -> Result<VmmReply, Status> {
        let known = self.state.borrow().standby.report.as_ref().map(|it| it.generation);
        if known != Some(generation) {
            self.next(Verb::Protect)?;
            let seeded = self.state.borrow_mut().peer.take_if(|(sent, _)| *sent == generation);
            let Some((_, peer)) = seeded.filter(|(_, peer)| self.can_reach(*peer)) else {
                return Err(status(Code::FailedPrecondition, "no standby has the memory"));
            };
            self.unprotect().await?;
            let (first, _) = self.snapshot(generation);
            let (standby, report) = (
                Some(token(&first)),
                StandbyReport::new(generation, SyncState::Starting, String::new()),
            );
            self.world.received.borrow_mut().insert(peer, first);
            self.state.borrow_mut().standby = Syncs { peer: Some(peer), report: Some(report) };
            self.world.kernel.spawn(self.process, watch(Rc::clone(self), peer));
            match self.in_turn(self.rewrite(|slot| Slot { standby, ..slot })).await {
                Ok(()) => self.advance(SyncState::Ready, ""),
                Err(error) => self.advance(SyncState::Ending, &error.message),
            }
        }
        match self.sync_state() {
            Some(SyncState::Ready) => Ok(VmmReply::Done),
            _ => Err(status(Code::FailedPrecondition, "the syncs have ended")),
        }
    }

    /// Sends the guest's memory to the standby. Returns whether output may leave.
    pub(super) fn sync(&self) -> bool {
        let state = self.state.borrow();
        let Some(peer) = state.standby.peer else { return true };
        let mut received = self.world.received.borrow_mut();
        let is_linked = self.sync_state() != Some(SyncState::Ending) && self.can_reach(peer);
        received.get_mut(&peer).filter(|_| is_linked).map(|it| it.counter = state.counter).is_some()
    }

    /// Takes the standby out of the claim. Until that has succeeded, output stays held.
    pub(super) async fn unprotect(&self) -> Result<(), Status> {
        if self.state.borrow().standby.peer.is_none() {
            return Ok(());
        }
        self.advance(SyncState::Ending, "the protection was ended");
        // A write can succeed although it lands after a successor has read the claim. The next one then fails.
        for _ in 0..2 {
            self.in_turn(self.rewrite(|slot| Slot { standby: None, ..slot })).await?;
        }
        self.state.borrow_mut().standby.peer = None;
        self.advance(SyncState::Ended, "");
        Ok(())
    }

    /// Ends the protection for a new pre-copy, which runs beside the driver.
    pub(super) async fn unprotect_for(&self, generation: u64) -> Result<(), Status> {
        for _ in 0..ENDING_MAX / IDLE_SYNC {
            match &self.state.borrow().standby {
                Syncs { peer: None, .. } => return Ok(()),
                Syncs { report: Some(it), .. } if generation <= it.generation => break,
                _ => {}
            }
            self.advance(SyncState::Ending, "the protection was ended");
            self.sleep(IDLE_SYNC).await;
        }
        Err(status(Code::FailedPrecondition, "the VM has a standby"))
    }

    /// On a standby that holds the locks: loads the last sync, if the claim still names this standby.
    pub(super) async fn load_standby(&self) -> Result<(), Status> {
        let phase = self.next(Verb::Load)?;
        let named = self.state.borrow().locks.as_ref().and_then(|it| it.slot.standby);
        let received = self.world.received.borrow_mut().remove(&self.process);
        let Some(last) = received.filter(|it| Some(token(it)) == named) else {
            self.world.hit(GROUP, "stale");
            return Err(status(Code::Aborted, "the claim does not name this standby"));
        };
        let top = self.world.storage.read_disk(self.host(), self.disk()).await.map_err(io)?;
        self.world.hit(GROUP, "taken over");
        let path = std::path::Path::new("standby").with_extension(StateFileRef::DIRECT_EXTENSION);
        let mut state = self.state.borrow_mut();
        // The sync has the request for the next write. If the primary has made that write, repeating it changes nothing.
        state.counter = if top == last.counter + 1 { top } else { last.counter };
        state.loaded = Some(StateFileRef { path, hash: last.hash, epoch: last.epoch, bytes: 0 });
        state.phase = phase;
        Ok(())
    }
}

/// Models the primary's sync thread, which gives a silent standby up.
async fn watch(this: This, peer: ProcId) {
    let (timeout, mut silent) = (Nanos::from(this.world.timing.standby_timeout_ms()) * MS, 0);
    while this.state.borrow().standby.peer == Some(peer) {
        silent = if this.sync() { 0 } else { silent + IDLE_SYNC };
        if silent >= timeout && this.sync_state() != Some(SyncState::Ending) {
            this.world.hit(GROUP, "given up");
            this.advance(SyncState::Ending, "the standby is silent");
        }
        if this.sync_state() == Some(SyncState::Ending) && !this.driver_busy.replace(true) {
            let _tried_again = this.unprotect().await;
            this.done();
            this.gate.notify();
        }
        this.sleep(IDLE_SYNC).await;
    }
}
