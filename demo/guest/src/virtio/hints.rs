//! Free page hints, for a host that is copying this guest's memory.
//!
//! The guest has written to every page that it reports as free, so without the hints the host would copy them. The
//! guest reuses some of the pages at once, before the hint can have reached the host. That tests whether the host
//! preserves such writes.

use super::lane::{Lane, Place};
use super::transport::{Reason, Transport};
use crate::println;
use bellwether_guest_logic::pages::PageSet;
use core::ptr::with_exposed_provenance_mut;

const STOP: u32 = 0;
const DONE: u32 = 1;
/// After reporting its pages as free, the guest writes again to one page in this many.
const TAKEN_BACK: u64 = 8;

static PLACE: Place = Place::new();

pub struct Hints {
    lane: Lane,
    free: PageSet,
    /// The command ID of the host's last request.
    command: u32,
    next: Next,
}

/// The next message to send to the host.
enum Next {
    Nothing,
    Pages,
    End,
    /// Wait until the host signals that the pages can be used again.
    Wait,
}

impl Hints {
    pub fn new(transport: &Transport, queue: u16, free: PageSet) -> Result<Self, Reason> {
        let lane = Lane::new(transport, queue, &PLACE)?;
        let hints = Self { lane, free, command: STOP, next: Next::Nothing };
        hints.write(1, 0);
        Ok(hints)
    }

    /// Sends the next message of the free page hinting protocol. Called on each tick with the ID of the host's current
    /// hinting command.
    pub fn drive(&mut self, command: u32) {
        if !self.lane.is_free() {
            return;
        }
        self.next = match self.next {
            Next::Nothing if command > DONE => {
                self.command = command;
                self.lane.send(&command.to_le_bytes());
                Next::Pages
            }
            Next::Nothing => Next::Nothing,
            Next::Pages => {
                self.lane.lend(self.free.extents());
                self.write(TAKEN_BACK, self.command);
                Next::End
            }
            Next::End => {
                self.lane.send(&STOP.to_le_bytes());
                println!("balloon hinted={}", self.free.pages());
                Next::Wait
            }
            Next::Wait if command == DONE => {
                self.look();
                Next::Nothing
            }
            Next::Wait => Next::Wait,
        };
    }

    /// Writes a marker to every page whose number is a multiple of `of`.
    fn write(&self, of: u64, command: u32) {
        for (page, word) in self.words().filter(|(page, _)| page % of == 0) {
            // SAFETY: the page is RAM that was allocated for the balloon. The guest still owns the page, because a
            // balloon that sends hints never inflates.
            unsafe { word.write_volatile(mark(page, command)) };
        }
    }

    /// Checks the pages that were reported as free. A page that the guest wrote to after the report must hold the
    /// marker of that write. Any other page must hold its old marker or zero.
    fn look(&self) {
        let (mut kept, mut lost) = (0, 0);
        for (page, word) in self.words() {
            // SAFETY: the page is RAM that was allocated for the balloon. A balloon that sends hints never inflates, so
            // the page still belongs to the guest.
            let found = unsafe { word.read_volatile() };
            let is_taken = page % TAKEN_BACK == 0;
            if found == mark(page, if is_taken { self.command } else { 0 }) {
                kept += 1;
            } else if !is_taken && found == 0 {
                lost += 1;
            } else {
                crate::fatal!("balloon page={page} found={found:#x} command={}", self.command);
            }
        }
        println!("balloon kept={kept} lost={lost}");
        self.write(1, 0);
    }

    fn words(&self) -> impl Iterator<Item = (u64, *mut u64)> {
        let word = |address: u64| with_exposed_provenance_mut::<u64>(address as usize);
        let pages = 0..self.free.pages();
        pages.filter_map(move |page| Some((page, word(self.free.address(page)?))))
    }
}

/// The value that the guest writes into a page, to check later whether the host preserved the page. It is never zero.
fn mark(page: u64, command: u32) -> u64 {
    1 << 63 | u64::from(command) << 40 | page
}
