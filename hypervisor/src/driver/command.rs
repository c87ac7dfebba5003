//! Calls and events for the VMM's driver thread, and the types that they carry.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bellwether_memory::LazyEvent;
use bellwether_statefile::StateKey;
use bellwether_types::vm::Spec;
use bellwether_types::{BootId, NodeId, Processor, VmId};
use tokio::sync::oneshot;

use super::{Driver, Handle, VmmError};
use crate::fencing::lease::Arbiter;
use crate::kvm::GuestEnd;
use crate::machine::SerialOutput;

/// Everything that a machine is built from.
#[derive(Clone, Debug)]
pub struct CreateConfig {
    pub vm_id: VmId,
    pub spec: Spec,
    /// Overrides the installed firmware, for a VM without a kernel.
    pub firmware: Option<PathBuf>,
    pub claim_path: Option<PathBuf>,
    /// How long the server that stores the claim keeps the locks of a silent host. Overrides the value that the mount
    /// reports.
    pub claim_lease: Option<Duration>,
    /// The pause promise, in milliseconds. It applies only if the storage can shut this VMM out. 0 means no promise.
    pub pause_ms: u32,
    pub node_id: NodeId,
    pub boot_id: BootId,
    pub arbiter: Arbiter,
    pub lease_path: Option<PathBuf>,
    pub serial: SerialOutput,
    /// The directory for the log of the guest's serial port and virtio console.
    pub console_log: Option<PathBuf>,
    /// The encryption key for state files.
    pub state_key: Option<StateKey>,
    /// The guest's CPU model. By default it follows from the specification and the host.
    pub processor: Option<Processor>,
    /// The VM generation ID. By default it is random.
    pub generation_id: Option<[u8; 16]>,
    /// The rate limit for loading the remaining memory in the background after an on-demand restore.
    pub fill_bytes_per_s_max: Option<u64>,
}

/// How long it took to start or resume the guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Activated {
    pub lock_us: u64,
    pub resume_us: u64,
    /// CLOCK_BOOTTIME at the first `KVM_RUN`. `None` if the guest has not run yet, for example because an administrator
    /// has paused it.
    pub running_at_ns: Option<u64>,
}

/// The channel for a command's reply.
pub struct Reply<T>(oneshot::Sender<Result<T, VmmError>>);

impl<T> Reply<T> {
    pub fn new() -> (Self, oneshot::Receiver<Result<T, VmmError>>) {
        let (sender, receiver) = oneshot::channel();
        (Self(sender), receiver)
    }

    /// Sends the reply. It is not an error if the caller no longer waits for it.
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
    /// Stops the VM, and replies with the exit reason after the locks are released.
    Stop(Reply<String>),
    /// Asks the driver to check whether the locks of a paused guest must be released or taken again.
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

    /// Like [`Self::call`], but `work` sends the reply itself. It can reply early, or pass `Reply` to another thread.
    pub async fn call_with_reply<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Driver, Reply<T>) + Send + 'static,
    ) -> Result<T, CallError> {
        self.send(|reply| Command::Call(Box::new(move |driver| work(driver, reply)))).await
    }

    /// Stops the VM and returns the exit reason. If the driver is waiting for locks, that wait is interrupted.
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
