//! Free page hinting (virtio 1.2, 5.5.6.7): during a pre-copy, the guest reports which of its pages are free.
//!
//! ```text
//! what the driver reads:   done -- a pre-copy begins --> command n -- round 0 is written --> stop
//!                            ^                               |                                 |
//!                            +------------- the pre-copy has ended, one way or the other ------+
//! ```
//!
//! The driver holds on to the free pages until it reads "done". The VMM never waits for hints, and ignores those
//! that are late or belong to another command. The guest may write to a page that it has reported, so hinted pages
//! are never discarded from its memory ([`FreePages`]).

use std::sync::Arc;

use bellwether_memory::{FreePages, GuestRam};
use parking_lot::{Mutex, MutexGuard};

use crate::devices::virtio::{Link, Piece};

const STOP: u32 = 0;
const DONE: u32 = 1;
const FIRST_COMMAND: u32 = 2;

/// The state of the hinting protocol.
#[derive(Default)]
pub struct Hints(Mutex<State>);

#[derive(Default)]
struct State {
    /// The command ID that the driver reads from the configuration space.
    command: u32,
    /// The last command ID that requested hints. IDs are not reused.
    last: u32,
    /// The command ID that the driver has sent last. The hints that follow belong to that command.
    received: u32,
    /// The bitmap that records the pages which the guest reports as free. `None` while no hints are requested.
    pages: Option<Arc<FreePages>>,
}

impl Hints {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub fn command(&self) -> u32 {
        self.state().command
    }

    /// The last command ID, for the saved state.
    pub fn last(&self) -> u32 {
        self.state().last
    }

    /// Restores the last command ID, and ends any hinting, so that the guest gets its free pages back.
    pub fn restore(&self, last: u32) {
        let command = if last == 0 { STOP } else { DONE };
        *self.state() = State { command, last, ..State::default() };
    }

    fn begin(&self, pages: Arc<FreePages>) {
        let mut state = self.state();
        state.last = state.last.wrapping_add(1).max(FIRST_COMMAND);
        state.command = state.last;
        state.pages = Some(pages);
    }

    fn end(&self, command: u32) {
        let mut state = self.state();
        state.command = command;
        state.pages = None;
    }

    /// Records the command ID that the driver has sent. The hints that follow belong to that command.
    pub fn set_command_id(&self, command: u32) {
        self.state().received = command;
    }

    /// Records a free page hint, if the driver sent it under the command ID that the device currently offers.
    pub fn note(&self, ram: &GuestRam, piece: &Piece) {
        let state = self.state();
        if state.received != state.command {
            return;
        }
        let Some(pages) = state.pages.as_ref() else { return };
        if let Err(error) = pages.insert(ram, piece.address.0, piece.len.into()) {
            tracing::debug!(%error, "free page hint is outside guest memory");
        }
    }
}

/// Keeps free page hinting active for one pre-copy. Dropping this lets the guest reuse the pages that it has reported.
pub struct Hinting {
    hints: Arc<Hints>,
    link: Arc<Link>,
    pages: Arc<FreePages>,
}

impl Hinting {
    pub(super) fn begin(hints: Arc<Hints>, link: Arc<Link>, pages: FreePages) -> Self {
        let pages = Arc::new(pages);
        hints.begin(Arc::clone(&pages));
        link.notify_config();
        Self { hints, link, pages }
    }

    pub fn pages(&self) -> &FreePages {
        &self.pages
    }

    /// Tells the driver to stop sending hints.
    pub fn stop(&self) {
        self.hints.end(STOP);
        self.link.notify_config();
    }
}

impl Drop for Hinting {
    fn drop(&mut self) {
        self.hints.end(DONE);
        self.link.notify_config();
    }
}
