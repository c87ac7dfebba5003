//! The signals and the deadline that cancel a command.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use crate::commands::Session;
use crate::exit::{Exit, Failure};
use crate::watch::before;

/// Catches signals and the deadline. Once this value exists, the signals no longer end the process.
pub struct Interrupt {
    signals: Vec<Signal>,
    deadline: Option<Instant>,
}

impl Interrupt {
    pub fn new(session: &Session<'_>) -> Result<Self, Failure> {
        let mut signals = session.signals.kept.take();
        if signals.is_empty() {
            let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
            signals = kinds.into_iter().map(signal).collect::<Result<_, _>>().map_err(|error| {
                Failure::new(Exit::Refused, format!("cannot wait for signals: {error}"))
            })?;
        }
        Ok(Self { signals, ..Self::without_signals(session) })
    }

    pub fn without_signals(session: &Session<'_>) -> Self {
        let deadline = session.global.timeout.map(|limit| Instant::now() + limit);
        Self { signals: Vec::new(), deadline }
    }

    /// Completes with the exit code when the command is cancelled.
    pub async fn wait(&mut self) -> Exit {
        before(self.deadline, self.signal()).await.map_or(Exit::Unknown, |()| Exit::Refused)
    }

    pub async fn signal(&mut self) {
        poll_fn(|context| poll_any(&mut self.signals, context)).await;
    }
}

/// Keeps listening for signals after long work has ended. The signal handlers that were installed for the work cannot
/// be removed. Without a listener they would swallow each signal, and Ctrl-C could no longer end the command.
#[derive(Default)]
pub struct Signals {
    kept: RefCell<Vec<Signal>>,
    was_interrupted: Cell<bool>,
    is_deferred: Cell<bool>,
}

impl Signals {
    pub(super) fn keep(&self, interrupt: Interrupt) {
        self.kept.replace(interrupt.signals);
    }

    pub(super) fn note_interrupt(&self) {
        self.was_interrupted.set(true);
    }

    /// From now on, a signal no longer ends the command by itself. It waits for the next [`Interrupt`] or
    /// [`Self::check`], so that the command can report what it has done.
    pub fn defer(&self, interrupt: Interrupt) {
        self.keep(interrupt);
        self.is_deferred.set(true);
    }

    /// Fails if the user interrupted the command, even if the previous work finished before it could be cancelled. Call
    /// this before beginning more work.
    pub fn check(&self) -> Result<(), Failure> {
        let mut context = Context::from_waker(Waker::noop());
        if poll_any(&mut self.kept.borrow_mut(), &mut context).is_ready() {
            self.note_interrupt();
        }
        if self.was_interrupted.get() { Err(interrupted()) } else { Ok(()) }
    }

    /// Completes when a signal arrives after [`Self::keep`] has stored the signal listeners. Poll the command's future
    /// before this one, because the command may handle the signal itself.
    pub async fn unhandled(&self) -> Failure {
        poll_fn(|context| {
            if self.is_deferred.get() {
                return Poll::Pending;
            }
            poll_any(&mut self.kept.borrow_mut(), context)
        })
        .await;
        interrupted()
    }
}

fn interrupted() -> Failure {
    Failure::new(Exit::Unknown, "interrupted before the command was complete")
        .remedy("`bell task list --all` shows what was done")
}

fn poll_any(signals: &mut [Signal], context: &mut Context<'_>) -> Poll<()> {
    let has_arrived = signals.iter_mut().any(|it| it.poll_recv(context).is_ready());
    if has_arrived { Poll::Ready(()) } else { Poll::Pending }
}
