//! The primary's side of fault tolerance: a thread that keeps a standby in sync (ADR 0059).
//!
//! ```text
//! pre-copy --> starting --------------> ready --------------> ending ----------------> ended
//!              first sync; the driver   syncs                 no syncs; the driver     output is
//!              then names the token     repeat                clears the token twice   not held
//! ```
//!
//! Output waits at the [`crate::base::barrier`] from the first sync until the end. Only the driver writes the claim and opens the
//! barrier. `migration/network/receiver.rs` is the standby's side.

mod backlog;
mod report;
mod sync;

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;
use std::{io, thread};

use bellwether_memory::{PreCopyError, StopSignal};
use bellwether_schedule::{be_ordinary, be_prompt};

pub use self::report::{ProtectionStatus, Report};
use crate::machine::Machine;
use crate::migration::network::DirectError;
use crate::migration::precopy::UnsealedPreCopy;
use crate::migration::snapshot::SaveError;

/// How often a wait checks for a stop, and how often the driver is asked again to clear the token.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// How long the standby may be silent before it is given up.
    pub timeout: Duration,
    /// Whether a guest that outruns the link waits for it.
    pub may_slow_down: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum StandbyError {
    #[error(
        "there is no pre-copy of this generation to a standby; call `PreCopy` with a destination first"
    )]
    NotSeeded,
    #[error("a disk is being moved; protect the VM when the move has ended")]
    Moving,
    #[error("this pre-copy has already made a standby, or is older than the one that has")]
    Protected,
    #[error("the standby was given up: {0}")]
    Ended(String),
    #[error(
        "the guest has changed {mib} MiB of memory since the last sync, and the limit is {limit_mib} MiB; it needs \
         a faster link"
    )]
    Outrun { mib: u64, limit_mib: u64 },
    #[error("the standby is out of date, because the claim does not name it; boot the VM instead")]
    Stale,
    #[error("an operation such as a disk resize has changed the VM")]
    Stopped,
    #[error("start a thread for the syncs: {0}")]
    Thread(io::Error),
    #[error(transparent)]
    Save(#[from] SaveError),
    #[error(transparent)]
    Copy(#[from] PreCopyError),
    #[error(transparent)]
    Link(#[from] DirectError),
}

/// A running protection. Dropping it ends its thread, but leaves the barrier closed.
pub struct Protection {
    /// Identifies this standby in the claim. No other standby ever has the same token.
    pub token: NonZeroU64,
    /// Whether a write of the token was begun. One that failed may still have reached the storage.
    pub may_be_named: bool,
    machine: Arc<Machine>,
    stop: Arc<StopSignal>,
    is_over: Arc<StopSignal>,
    /// Gets a message after the first sync, and is closed after the last.
    syncs: Receiver<()>,
}

impl Protection {
    /// Continues a pre-copy with syncs. If they end, `give_up` is called repeatedly until this is dropped.
    pub fn start(
        machine: Arc<Machine>,
        status: Arc<dyn ProtectionStatus>,
        mut seeded: UnsealedPreCopy,
        token: NonZeroU64,
        options: Options,
        give_up: impl Fn() + Send + 'static,
    ) -> io::Result<Self> {
        let (stop, is_over) = (Arc::<StopSignal>::default(), Arc::<StopSignal>::default());
        let (synced, syncs) = channel();
        let (own_stop, own_is_over) = (Arc::clone(&stop), Arc::clone(&is_over));
        let own_machine = Arc::clone(&machine);
        let work = move || {
            be_prompt();
            let on_first = || {
                let _driver_gone = synced.send(());
            };
            let primary = sync::Primary { machine: &own_machine, status: &*status };
            let Err(error) = sync::run(primary, &mut seeded, token, options, &own_stop, on_first);
            let error = if own_stop.is_set() { StandbyError::Stopped } else { error };
            tracing::warn!(%error, "the syncs with the standby have ended");
            status.note_end(&error);
            be_ordinary();
            // The next pre-copy needs the dirty log.
            drop((seeded, own_machine));
            drop(synced);
            while !own_is_over.is_set() {
                give_up();
                own_is_over.wait(RETRY_INTERVAL);
            }
        };
        thread::Builder::new().name("sync".into()).spawn(work)?;
        Ok(Self { token, may_be_named: false, machine, stop, is_over, syncs })
    }

    /// Returns whether the standby has acknowledged the first sync.
    pub fn await_first_sync(&self, is_cancelled: impl Fn() -> bool) -> bool {
        loop {
            match self.syncs.recv_timeout(RETRY_INTERVAL) {
                Err(RecvTimeoutError::Timeout) if !is_cancelled() => {}
                outcome => return outcome.is_ok(),
            }
        }
    }

    /// Ends the syncs, and waits until the thread no longer uses the barrier.
    pub fn stop_syncs(&self) {
        self.stop.set();
        self.machine.gate.barrier.ask_for_sync();
        while self.syncs.recv().is_ok() {}
        self.machine.gate.barrier.begin_wait();
    }
}

impl Drop for Protection {
    fn drop(&mut self) {
        self.stop.set();
        self.is_over.set();
    }
}
