//! Calls and events for the driver, and the types that they carry.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bellwether_memory::LazyEvent;
use bellwether_statefile::StateKey;
use bellwether_types::vm::VmSpec;
use bellwether_types::{BootId, NodeId, Processor, VmId};
use tokio::sync::oneshot;

use super::{Driver, Handle, VmmError};
use crate::kvm::GuestEnd;
use crate::lease::Arbiter;
use crate::machine::SerialOutput;

/// Everything that a machine is built from.
#[derive(Clone, Debug)]
pub struct CreateConfig {
    pub vm_id: VmId,
    pub spec: VmSpec,
    /// For a VM without a kernel, instead of what is installed.
    pub firmware: Option<PathBuf>,
    pub claim_path: Option<PathBuf>,
    /// Instead of what the claim's mount says: how long its server leaves locks to a silent host.
    pub claim_lease: Option<Duration>,
    /// What the VMM promises if the storage can shut it out; 0 for nothing.
    pub pause_ms: u32,
    pub node_id: NodeId,
    pub boot_id: BootId,
    pub arbiter: Arbiter,
    pub lease_path: Option<PathBuf>,
    pub serial: SerialOutput,
    /// The directory for the log of both consoles.
    pub console_log: Option<PathBuf>,
    /// What its state files are encrypted with.
    pub state_key: Option<StateKey>,
    /// The guest's CPU model. By default it follows from the specification and the host.
    pub processor: Option<Processor>,
    /// The most that is read a second in the background after a restore on demand.
    pub fill_bytes_per_s_max: Option<u64>,
}

/// How long an activation took.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Activated {
    pub lock_us: u64,
    pub resume_us: u64,
    /// CLOCK_BOOTTIME at the first `KVM_RUN`; 0 if the guest is held by something else.
    pub running_at_ns: u64,
}

/// Where an answer goes.
pub struct Reply<T>(oneshot::Sender<Result<T, VmmError>>);

impl<T> Reply<T> {
    pub fn new() -> (Self, oneshot::Receiver<Result<T, VmmError>>) {
        let (sender, receiver) = oneshot::channel();
        (Self(sender), receiver)
    }

    /// Answers; whoever asked may have gone.
    pub(super) fn send(self, answer: Result<T, VmmError>) {
        if let Err(error) = &answer {
            tracing::warn!(%error, "command failed");
        }
        let _asker_gone = self.0.send(answer);
    }
}

/// A call for the driver's thread to run.
type Call = Box<dyn FnOnce(&mut Driver) + Send>;

/// A call, or an event of the machine.
pub enum Command {
    Call(Call),
    /// Answers with the reason, after the locks are released.
    Stop(Reply<String>),
    /// The locks of a paused guest may have to be released or taken again.
    ReviewLocks,
    Memory(LazyEvent),
    Ended(GuestEnd),
    /// SIGTERM or SIGINT.
    Signal,
}

/// Why a call to the driver has no result.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("the VMM is exiting")]
    Exiting,
    #[error(transparent)]
    Failed(#[from] VmmError),
}

impl Handle {
    /// Runs `work` on the driver's thread, and returns its result.
    pub async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Driver) -> Result<T, VmmError> + Send + 'static,
    ) -> Result<T, CallError> {
        self.call_with_reply(|driver, reply| reply.send(work(driver))).await
    }

    /// Like [`Self::call`], for work that answers before it has finished, or from another thread.
    pub async fn call_with_reply<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Driver, Reply<T>) + Send + 'static,
    ) -> Result<T, CallError> {
        self.send(|reply| Command::Call(Box::new(move |driver| work(driver, reply)))).await
    }

    /// Stops the VM, without waiting for locks that the driver may be waiting for. Returns the reason.
    pub async fn stop(&self) -> Result<String, CallError> {
        self.cancel.store(true, Ordering::SeqCst);
        self.send(Command::Stop).await
    }

    async fn send<T>(&self, command: impl FnOnce(Reply<T>) -> Command) -> Result<T, CallError> {
        let (reply, answer) = Reply::new();
        self.commands.send(command(reply)).map_err(|_| CallError::Exiting)?;
        Ok(answer.await.map_err(|_| CallError::Exiting)??)
    }
}
