//! A migration over the network. The VM's state goes straight into the destination VMM's memory, without a file.

use std::rc::Rc;

use bellwether_core::Attempt;
use bellwether_lifecycle::Phase;
use bellwether_types::StateFileRef;

use super::{Vmm, status};
use crate::direct::GROUP;
use crate::kernel::{MS, Nanos, ProcId, SECOND};
use crate::net::Address;
use crate::storage::StateFile;
use crate::wire::{Code, Status, VmmReply};

/// How long the destination waits for the rest of the VM's state.
const RECEIVE_MAX: Nanos = 3 * SECOND;
const RECEIVE_POLL: Nanos = 20 * MS;

impl Vmm {
    /// The VMM of the destination, if it answers.
    pub(super) fn reach(&self, to: Attempt) -> Result<ProcId, Status> {
        let oracle = self.world.oracle.borrow();
        let mut vmms = oracle.vmms.iter().filter(|(process, fact)| {
            (fact.vm, fact.node, fact.home) == (self.vm, to.node, to.epoch)
                && self.can_reach(**process)
        });
        let unreachable = || status(Code::FailedPrecondition, "cannot reach the destination");
        vmms.next().map(|(process, _)| *process).ok_or_else(unreachable)
    }

    pub(super) fn can_reach(&self, peer: ProcId) -> bool {
        self.world.net.can_reach(self.host(), Address::Vmm(peer))
    }

    /// Seals the VM for a migration to `peer`, and replies as soon as the guest is paused. The rest of the VM's state
    /// reaches `peer` later, or never.
    pub(super) async fn seal_for(
        self: &Rc<Self>,
        peer: ProcId,
        generation: u64,
        phase: Phase,
    ) -> Result<VmmReply, Status> {
        self.sync_disk().await?;
        self.takes(MS, 200 * MS).await;
        let (state, mut file) = self.snapshot(generation);
        file.path.set_extension(StateFileRef::DIRECT_EXTENSION);
        self.state.borrow_mut().sealed = Some((file.clone(), generation));
        self.state.borrow_mut().phase = phase;
        let this = Rc::clone(self);
        self.world.kernel.spawn(self.process, async move {
            this.takes(MS, 300 * MS).await;
            if this.can_reach(peer) {
                this.world.received.borrow_mut().insert(peer, state);
            }
        });
        Ok(VmmReply::Saved { file })
    }

    pub(super) async fn await_received(&self, file: &StateFileRef) -> Result<StateFile, Status> {
        for _ in 0..RECEIVE_MAX / RECEIVE_POLL {
            let received = self.world.received.borrow_mut().remove(&self.process);
            if let Some(state) = received.filter(|state| state.hash == file.hash) {
                self.world.hit(GROUP, "received");
                return Ok(state);
            }
            self.sleep(RECEIVE_POLL).await;
        }
        self.world.hit(GROUP, "not received");
        Err(status(Code::FailedPrecondition, "the state has not arrived over the network"))
    }

    /// Writes a state file before a handover. A VM that was sealed for a migration over the network has none yet.
    pub(super) async fn store_sealed(&self) -> Result<(), Status> {
        let sealed = self.state.borrow().sealed.clone();
        if let Some((_, generation)) = sealed.filter(|(file, _)| file.is_direct()) {
            self.store(generation).await?;
            self.world.hit(GROUP, "handed over");
        }
        Ok(())
    }
}
