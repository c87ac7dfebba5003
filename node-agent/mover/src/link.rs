//! The channels between a job's thread and its caller.

use std::sync::Arc;
use std::thread;
use std::time::Instant;

use bellwether_backup::Progress;
use bellwether_proto::v1::{self, mover_output};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::Status;

use crate::failure::{Result, cancelled, no_thread};

pub type Inputs = mpsc::Receiver<v1::MoverInput>;

#[derive(Clone)]
pub struct Link {
    pub meter: Arc<Meter>,
    pub started: Instant,
    outputs: mpsc::Sender<v1::MoverOutput>,
    /// The job is cancelled by dropping the sending end of this channel.
    is_wanted: watch::Receiver<()>,
    runtime: Handle,
}

impl Link {
    pub fn new(
        outputs: mpsc::Sender<v1::MoverOutput>,
        is_wanted: watch::Receiver<()>,
        meter: Arc<Meter>,
    ) -> Self {
        Self { meter, started: Instant::now(), outputs, is_wanted, runtime: Handle::current() }
    }

    /// Fails once the job is cancelled.
    pub fn check(&self) -> Result<()> {
        self.is_wanted.has_changed().map(drop).map_err(|_| cancelled())
    }

    /// Blocks until `work` is done or the job is cancelled. `work` must not access the backup repository, whose calls
    /// block.
    pub fn wait<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut is_wanted = self.is_wanted.clone();
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                _ = is_wanted.changed() => Err(cancelled()),
                result = work => result,
            }
        })
    }

    pub fn send(&self, output: mover_output::Kind) -> Result<()> {
        self.wait(self.post(output))
    }

    pub fn send_frame(&self, frame: v1::replica_frame::Kind) -> Result<()> {
        self.send(mover_output::Kind::Frame(v1::ReplicaFrame { kind: Some(frame) }))
    }

    /// Waits for the next input, skipping kinds of input that this release does not know.
    pub fn receive(&self, inputs: &mut Inputs) -> Result<v1::mover_input::Kind> {
        loop {
            if let Some(kind) = self.wait(async { inputs.recv().await.ok_or_else(cancelled) })?.kind
            {
                return Ok(kind);
            }
        }
    }

    pub async fn post(&self, output: mover_output::Kind) -> Result<()> {
        self.outputs.send(v1::MoverOutput { kind: Some(output) }).await.map_err(|_| cancelled())
    }
}

/// A job's progress.
#[derive(Default)]
pub struct Meter {
    own: Mutex<v1::BackupProgress>,
    /// The progress of operations for which the repository library counts the bytes itself.
    pub counted: Progress,
}

impl Meter {
    pub fn begin(&self, step: String, total_bytes: u64) {
        *self.own.lock() = v1::BackupProgress { step, total_bytes, ..<_>::default() };
    }

    pub fn advance(&self, bytes: u64) {
        self.own.lock().bytes += bytes;
    }

    pub fn set(&self, bytes: u64, total_bytes: u64) {
        let mut own = self.own.lock();
        (own.bytes, own.total_bytes) = (bytes, total_bytes);
    }

    pub fn read(&self) -> v1::BackupProgress {
        let mut progress = self.own.lock().clone();
        progress.bytes += self.counted.bytes();
        progress.total_bytes = progress.total_bytes.max(self.counted.total_bytes());
        progress
    }
}

/// Runs `work` on a new thread. Unlike with `spawn_blocking`, work that hangs does not keep the runtime from shutting
/// down.
pub async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let (sender, result) = oneshot::channel();
    thread::Builder::new().spawn(move || drop(sender.send(work()))).map_err(no_thread)?;
    result.await.map_err(|_| Status::internal("a thread of the data mover failed"))?
}
