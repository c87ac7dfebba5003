//! A migration over the network, on its source and on its destination.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bellwether_broker::tcp::Ports;
use bellwether_statefile::{Form, Identity};
use bellwether_types::StateFileRef;

use super::{Driver, VmmError};
use crate::lifecycle::Verb;
use crate::machine::Machine;
use crate::migration::network::{DirectError, Incoming, Received, Ticket, Token};
use crate::migration::precopy::UnsealedPreCopy;
use crate::migration::snapshot::{SaveError, Sealed};

impl Driver {
    /// Listens for the source. Returns the port and the ticket that the source must present. Idempotent.
    pub(crate) fn receive(
        &mut self,
        ports: Ports,
        streams: u32,
    ) -> Result<(u16, Ticket), VmmError> {
        self.next(Verb::LoadAhead)?;
        if let Some(incoming) = &self.incoming {
            return Ok((incoming.port, incoming.ticket.clone()));
        }
        self.discard_ahead()?;
        let vm_id = self.claimant.as_ref().ok_or(VmmError::NoMachine)?.vm_id;
        let incoming =
            self.incoming.insert(Incoming::listen(ports, streams, vm_id, self.machine()?)?);
        tracing::info!(ip = %ports.ip, port = incoming.port, "listening for a migration");
        Ok((incoming.port, incoming.ticket.clone()))
    }

    /// Waits until the state that `state` identifies has been received. After an error the memory is unusable.
    pub(super) fn take_received(&mut self, state: &StateFileRef) -> Result<Received, VmmError> {
        let not_received = || DirectError::NotReceived(state.path.display().to_string());
        let incoming = self.incoming.as_ref().ok_or_else(not_received)?;
        let received = incoming.finish(|| self.cancel.load(Ordering::SeqCst));
        let received = received.and_then(|it| {
            if it.token == Token::Sealed(state.hash) { Ok(it) } else { Err(not_received()) }
        });
        self.is_spoiled = received.is_err();
        Ok(received?)
    }

    /// Frees the memory of an incoming migration that will not be loaded.
    pub(super) fn discard_incoming(&mut self) -> Result<(), VmmError> {
        let discarded = self.incoming.take().map_or(Ok(()), Incoming::discard);
        Ok(discarded.inspect_err(|_| self.is_spoiled = true)?)
    }

    /// Sends the remaining state of a VM that was sealed for a migration over the network. If sending fails, the
    /// destination's load fails. The leader then tells this source to resume the VM.
    pub(super) fn send_unsent(&mut self) {
        let Some(warm) = self.unsent.take() else { return };
        let sealed = self.status_cache.view().sealed.clone();
        let (Some(machine), Some(sealed)) = (&self.machine, sealed) else { return };
        self.spent = Some(machine.send_remainder(warm, sealed.file.hash));
    }

    /// Writes a state file for a VM that a migration over the network has sealed without a file. Any node can then
    /// resume the VM.
    pub(super) fn store_sealed(&mut self, sealed: Sealed) -> Result<Sealed, VmmError> {
        let machine = Arc::clone(self.machine()?);
        let identity = self.save_identity(sealed.generation)?;
        let directory = sealed.file.path.parent().unwrap_or(Path::new("."));
        let writer = machine.create_state_file(directory, identity, Form::default())?;
        let stored = Sealed::of(machine.save_into(writer)?, identity);
        self.status_cache.update(|view| view.sealed = Some(stored.clone()));
        Ok(stored)
    }
}

/// Seals a paused VM without writing a file. The returned state reference carries a random token instead of a file's
/// hash.
pub(super) fn seal_for_network(
    machine: &Machine,
    warm: &mut UnsealedPreCopy,
    directory: &Path,
    identity: Identity,
) -> Result<Sealed, SaveError> {
    let times = machine.pause_for_network(warm)?;
    let hash =
        ring::rand::generate(&ring::rand::SystemRandom::new()).map_err(|_| SaveError::Token)?;
    let path = directory.join(identity.file_name()).with_extension(StateFileRef::DIRECT_EXTENSION);
    let file =
        StateFileRef { path, hash: hash.expose(), epoch: identity.epoch, bytes: warm.sent_bytes };
    Ok(Sealed { file, times, bytes_written: warm.sent_bytes, generation: identity.generation })
}
