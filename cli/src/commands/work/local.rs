//! Runs an import or export on this machine. A signal or `--timeout` cancels it, and its temporary files are then
//! removed.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bellwether_import::{Error, Job, Scratch};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{Interrupt, Meter, Signals};
use crate::commands::Session;
use crate::exit::{Exit, Failure};
use crate::output::Output;

/// How long a cancelled job gets to stop `qemu-img`. A job that waits for a stalled server is abandoned.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// The local side of one import or export.
pub struct Local<'a> {
    /// The operation's name in errors, after "cannot".
    pub what: String,
    pub output: &'a Output,
    pub scratch: Scratch,
    pub interrupt: Interrupt,
    signals: &'a Signals,
}

impl<'a> Local<'a> {
    pub fn new(session: &Session<'a>, what: String) -> Result<Self, Failure> {
        Self::with(session, what, Interrupt::new(session)?)
    }

    /// For short work that a prompt may follow. Signal handlers would keep Ctrl-C from ending the prompt.
    pub fn without_signals(session: &Session<'a>, what: String) -> Result<Self, Failure> {
        Self::with(session, what, Interrupt::without_signals(session))
    }

    fn with(session: &Session<'a>, what: String, interrupt: Interrupt) -> Result<Self, Failure> {
        let scratch = Scratch::new().map_err(|error| failure(&what, &error))?;
        Ok(Self { what, output: session.output, scratch, interrupt, signals: session.signals })
    }

    /// Removes the temporary files, and leaves the signals to the rest of the command. Returns the operation's name.
    pub fn finish(self) -> String {
        self.signals.keep(self.interrupt);
        self.what
    }

    /// Runs a job on a thread of its own, and shows its progress.
    pub async fn run<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&Job) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Failure> {
        self.resume(0, work).await
    }

    /// Like [`Self::run`], for a job that continues an earlier one. Progress starts at `done_bytes`.
    pub async fn resume<T: Send + 'static>(
        &mut self,
        done_bytes: u64,
        work: impl FnOnce(&Job) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Failure> {
        let meter = Arc::new(Mutex::new(Some(Meter::new(self.output))));
        let running = Running(Arc::clone(&meter));
        let job = self.scratch.job(move |step, bytes, total_bytes| {
            let mut meter = meter.lock();
            let Some(meter) = meter.as_mut() else { return ControlFlow::Break(()) };
            meter.show(step, bytes.max(done_bytes), total_bytes);
            ControlFlow::Continue(())
        });
        let (sender, mut outcome) = oneshot::channel();
        // Not `spawn_blocking`: the runtime would wait for an abandoned job before the process could exit.
        std::thread::spawn(move || drop(sender.send(work(&job))));
        match self.or_cancelled(&mut outcome).await {
            Ok(Ok(result)) => result.map_err(|error| failure(&self.what, &error)),
            Ok(Err(_)) => Err(self.refusal("the worker thread panicked")),
            Err(cancelled) => {
                drop(running);
                let _stopped = timeout(CANCEL_TIMEOUT, outcome).await;
                Err(cancelled)
            }
        }
    }

    /// Waits for a future, unless the command is cancelled first.
    pub async fn or_cancelled<T>(&mut self, future: impl Future<Output = T>) -> Result<T, Failure> {
        // Check for cancellation first: Ctrl-C also kills `qemu-img`, whose failure would hide the real cause.
        let exit = tokio::select! {
            biased;
            exit = self.interrupt.wait() => exit,
            value = future => return Ok(value),
        };
        self.signals.note_interrupt();
        let reason = if exit == Exit::Unknown { "timed out" } else { "cancelled" };
        Err(Failure { exit, ..self.refusal(reason) })
    }

    pub fn refusal(&self, reason: impl std::fmt::Display) -> Failure {
        Failure::new(Exit::Refused, format!("cannot {}: {reason}", self.what))
    }
}

/// A guard for a running job. Dropping it clears the progress line, and cancels the job when it next reports progress.
struct Running(Arc<Mutex<Option<Meter>>>);

impl Drop for Running {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

/// Converts the error of a job that ran on this machine into a `Failure`, with an exit code and a remedy.
fn failure(what: &str, error: &Error) -> Failure {
    let exit = if matches!(error, Error::Open { .. }) { Exit::NotFound } else { Exit::Refused };
    Failure { remedy: error.remedy(), ..Failure::new(exit, format!("cannot {what}: {error}")) }
}
