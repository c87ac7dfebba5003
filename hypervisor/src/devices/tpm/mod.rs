//! A TPM 2.0: the CRB interface, with swtpm behind it.
//!
//! A vCPU only reads and writes registers, so it never waits for swtpm or the disk. A thread runs each command:
//!
//! ```text
//! guest sets START -> swtpm executes -> read swtpm's state -> write it to disk, -> cache the state, show the
//!                                                             if the permanent     response, clear START
//!                                                             part has changed
//! ```
//!
//! The last step is atomic. A save of the VM uses the cached state, so it does not wait for swtpm either. If a command
//! is in flight, the save contains the state from before that command, and the command runs again after the restore.
//! After any error, the device fails until the next cold boot.

pub mod crb;
mod saved;
pub mod store;
pub mod swtpm;
#[cfg(test)]
mod tests;

pub use saved::{BlobsV1, CrbV1, TpmV1};

use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use parking_lot::{Condvar, Mutex};

use super::MemoryDevice;
use super::saved::SavedDevice;
use crate::base::barrier::Outlet;
use crate::base::gate::Gate;
use crate::devices::StateError;
use crate::devices::nvram::Nvram;
use crb::Crb;
use store::{Medium, STATE_BYTES_MAX, Store, StoreError};
use swtpm::{Swtpm, SwtpmError};

/// While the TPM's thread waits for the vCPU gate, it checks at this interval whether the device was dropped.
const GATE_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum TpmError {
    #[error("a TPM needs an NVRAM disk; add a raw disk of 4 MiB of zeros with `bus=nvram`")]
    NoNvram,
    #[error("{0}")]
    Nvram(io::Error),
    #[error("start swtpm: {0}")]
    Start(io::Error),
    #[error(transparent)]
    Swtpm(#[from] SwtpmError),
    #[error(
        "{0}; if a newer swtpm or libtpms wrote this state, upgrade those packages on this host"
    )]
    Load(SwtpmError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

pub struct Tpm(Arc<Shared>);

struct Shared {
    gate: Arc<Gate>,
    /// Held only briefly, and taken after `backend`.
    state: Mutex<State>,
    changed: Condvar,
    backend: Mutex<Backend>,
}

#[derive(Default)]
struct State {
    crb: Crb,
    blobs: Option<BlobsV1>,
    is_dropped: bool,
}

struct Backend {
    swtpm: Swtpm,
    store: Store,
}

impl Tpm {
    /// Starts swtpm. The TPM has no state until [`Self::power_on`] or a restore.
    pub fn start(nvram: Option<Nvram>, gate: Arc<Gate>) -> Result<Self, TpmError> {
        let nvram = nvram.ok_or(TpmError::NoNvram)?;
        nvram.check().map_err(TpmError::Nvram)?;
        let control = bellwether_jail::swtpm::start().map_err(TpmError::Start)?;
        Self::new(Swtpm::connect(control, swtpm::TIMEOUT)?, nvram, gate)
    }

    pub fn new(
        swtpm: Swtpm,
        medium: impl Medium + 'static,
        gate: Arc<Gate>,
    ) -> Result<Self, TpmError> {
        let backend = Mutex::new(Backend { swtpm, store: Store::new(medium) });
        let shared =
            Arc::new(Shared { gate, state: Mutex::default(), changed: Condvar::new(), backend });
        shared.gate.barrier.register(&shared);
        let worker = Arc::clone(&shared);
        let spawned = thread::Builder::new().name("tpm".into()).spawn(move || worker.serve());
        spawned.map_err(TpmError::Start)?;
        Ok(Self(shared))
    }

    /// Loads the permanent state for a cold boot.
    pub fn power_on(&self) -> Result<(), TpmError> {
        let mut backend = self.0.backend.lock();
        let permanent = match backend.store.load() {
            // The NVRAM disk is still being restored from a backup. The guest's first TPM command will wait for the
            // disk.
            Err(error) if error.would_block() => return Ok(()),
            loaded => loaded?,
        };
        backend.power_on(permanent.as_deref(), None)?;
        let blobs = backend.swtpm.blobs()?;
        self.0.state.lock().blobs = Some(blobs);
        Ok(())
    }
}

impl Drop for Tpm {
    fn drop(&mut self) {
        self.0.state.lock().is_dropped = true;
        self.0.changed.notify_one();
    }
}

impl Backend {
    fn power_on(&self, permanent: Option<&[u8]>, volatile: Option<&[u8]>) -> Result<(), TpmError> {
        self.swtpm.power_on(permanent, volatile).map_err(|error| match error {
            SwtpmError::Refused { .. } if permanent.is_some() => TpmError::Load(error),
            other => other.into(),
        })
    }
}

impl Shared {
    fn serve(&self) {
        while self.wait_for_command() && self.wait_for_standby() && self.wait_for_gate() {
            let mut backend = self.backend.lock();
            let Some(command) = self.state.lock().crb.command().map(<[u8]>::to_vec) else {
                continue;
            };
            let outcome = self.execute(&mut backend, &command);
            let mut state = self.state.lock();
            match outcome {
                Ok((response, blobs)) => {
                    state.blobs = Some(blobs);
                    state.crb.complete(&response);
                }
                Err(error) => {
                    state.crb.fail();
                    drop(state);
                    tracing::error!(%error, "the TPM has failed; stop and start the VM to recover it");
                }
            }
        }
    }

    fn execute(
        &self,
        backend: &mut Backend,
        command: &[u8],
    ) -> Result<(Vec<u8>, BlobsV1), TpmError> {
        if self.state.lock().blobs.is_none() {
            let permanent = self.through_gate(|| backend.store.load())?;
            backend.power_on(permanent.as_deref(), None)?;
        }
        let response = backend.swtpm.execute(command)?;
        let blobs = backend.swtpm.blobs()?;
        self.through_gate(|| backend.store.save(&blobs.permanent))?;
        Ok((response, blobs))
    }

    /// Runs a disk access. If the vCPU gate is closed, waits until it opens and repeats the access.
    fn through_gate<T>(
        &self,
        mut access: impl FnMut() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        loop {
            match access() {
                Err(error) if error.would_block() && self.wait_for_gate() => {}
                outcome => return outcome,
            }
        }
    }

    /// Waits until the guest starts a command. Returns false if the device was dropped.
    fn wait_for_command(&self) -> bool {
        let is_idle = |state: &mut State| !state.is_dropped && state.crb.command().is_none();
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, is_idle);
        !state.is_dropped
    }

    /// Waits until any standby has the started command, which may write the disk. Returns false if the device was
    /// dropped.
    fn wait_for_standby(&self) -> bool {
        let (barrier, ticket) = (&self.gate.barrier, self.gate.barrier.ticket());
        let is_held = |state: &mut State| !state.is_dropped && !barrier.admits(ticket);
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, is_held);
        !state.is_dropped
    }

    /// Waits until the gate is open. Returns false if the device was dropped.
    fn wait_for_gate(&self) -> bool {
        while !self.state.lock().is_dropped {
            if self.gate.wait_open_within(GATE_POLL_INTERVAL) {
                return true;
            }
        }
        false
    }
}

impl Outlet for Shared {
    fn release(&self, _: bool) {
        let _state = self.state.lock();
        self.changed.notify_one();
    }
}

impl MemoryDevice for Tpm {
    fn read(&self, offset: u64, data: &mut [u8]) {
        self.0.state.lock().crb.read(offset, data);
    }

    fn write(&self, offset: u64, data: &[u8]) {
        self.0.state.lock().crb.write(offset, data);
        if offset == crb::START {
            self.0.changed.notify_one();
        }
    }
}

impl SavedDevice for Tpm {
    type Form = TpmV1;

    fn save(&self) -> TpmV1 {
        let state = self.0.state.lock();
        TpmV1 { crb: state.crb.save(), blobs: state.blobs.clone() }
    }

    fn restore(&self, saved: &TpmV1) -> Result<(), StateError> {
        let crb = Crb::restored(&saved.crb)?;
        let backend = self.0.backend.lock();
        if let Some(BlobsV1 { permanent, volatile }) = &saved.blobs {
            // Reject an empty state, for which swtpm would create a new TPM.
            if [permanent, volatile].iter().any(|it| !(1..=STATE_BYTES_MAX).contains(&it.len())) {
                return Err(StateError::Malformed("the TPM's state has an invalid size"));
            }
            let loaded = backend.power_on(Some(permanent.as_slice()), Some(volatile.as_slice()));
            loaded.map_err(|error| StateError::Tpm(error.into()))?;
        }
        let mut state = self.0.state.lock();
        state.crb = crb;
        state.blobs = saved.blobs.clone();
        self.0.changed.notify_one();
        Ok(())
    }
}
