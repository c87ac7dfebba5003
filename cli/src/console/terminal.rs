//! Puts the terminal into raw mode, and restores it on every exit path.
//!
//! There are three exit paths: the guard is dropped, the process panics, or a signal arrives. The release build
//! aborts on panic without running destructors, so a panic hook restores the terminal.

use std::io::stdin;
use std::sync::Once;

use parking_lot::Mutex;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::exit::{Exit, Failure};

/// The settings to restore, or `None` if the terminal is unchanged.
static SAVED: Mutex<Option<Termios>> = Mutex::new(None);

/// A guard that keeps the terminal in raw mode until it is dropped.
pub struct RawTerminal;

impl RawTerminal {
    pub fn enter() -> Result<Self, Failure> {
        let failed = |error: rustix::io::Errno| {
            Failure::new(Exit::Refused, format!("cannot set the terminal to raw mode: {error}"))
        };
        let found = tcgetattr(stdin()).map_err(failed)?;
        let mut raw = found.clone();
        raw.make_raw();
        restore_on_panic();
        *SAVED.lock() = Some(found);
        // Create the guard first, so that the terminal is restored even if the next call fails halfway.
        let guard = Self;
        tcsetattr(stdin(), OptionalActions::Flush, &raw).map_err(failed)?;
        Ok(guard)
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        restore();
    }
}

fn restore() {
    let saved = SAVED.lock().take();
    if let Some(saved) = saved {
        // A terminal that is gone needs no restoring.
        let _ = tcsetattr(stdin(), OptionalActions::Now, &saved);
    }
}

fn restore_on_panic() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            restore();
            previous(info);
        }));
    });
}

/// The signals with which another process can end a console session. Ctrl-C raises none: in raw mode it goes to the
/// guest.
pub struct Signals {
    terminate: Signal,
    hangup: Signal,
    interrupt: Signal,
}

impl Signals {
    pub fn new() -> Result<Self, Failure> {
        let listen = |kind| {
            signal(kind).map_err(|error| {
                Failure::new(Exit::Refused, format!("cannot listen for signals: {error}"))
            })
        };
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            hangup: listen(SignalKind::hangup())?,
            interrupt: listen(SignalKind::interrupt())?,
        })
    }

    /// Waits for a signal and returns it as a failure, so that the command restores the terminal as it exits.
    pub async fn next(&mut self) -> Failure {
        let name = tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.hangup.recv() => "SIGHUP",
            _ = self.interrupt.recv() => "SIGINT",
        };
        Failure::new(Exit::Unknown, format!("detached from the console on {name}"))
    }
}
