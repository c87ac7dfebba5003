//! Walks the driver's schedule for one frame (UHCI design guide 1.1, section 3).
//!
//! ```text
//! frame list entry --> transfer descriptor (TD) --> queue head --> queue head --> end
//!                                                       |
//!                                                       TD --> TD
//! ```
//!
//! Drivers close this list into a loop to use spare bandwidth. The walk ends at the first queue head that it has
//! seen before, and after a fixed number of steps.

use vm_memory::{Bytes, GuestAddress};

use super::registers::{
    EVENT_COMPLETE, EVENT_ERROR, EVENT_SHORT_PACKET, FRAME_NUMBER_MASK, STATUS_PROCESS_ERROR,
    STATUS_SYSTEM_ERROR,
};
use super::saved::ControllerV1;
use super::tablet::Refusal;
use crate::GuestMemory;

const STEPS_MAX: usize = 128;
const FRAME_LIST_ENTRIES: u16 = 1024;
const PACKET_BYTES_MAX: usize = 1280;

const LINK_END: u32 = 1 << 0;
const LINK_QUEUE: u32 = 1 << 1;
const LINK_DEPTH_FIRST: u32 = 1 << 2;

/// The mask of a length field, which stores the length minus one.
const LENGTH_MASK: u32 = 0x7ff;
const TD_TIMEOUT: u32 = 1 << 18;
const TD_NAK: u32 = 1 << 19;
const TD_BABBLE: u32 = 1 << 20;
const TD_STALLED: u32 = 1 << 22;
const TD_ACTIVE: u32 = 1 << 23;
const TD_INTERRUPT: u32 = 1 << 24;
const TD_RETRIES: u32 = 3 << 27;
const TD_SHORT_PACKET_DETECT: u32 = 1 << 29;

const PID_IN: u8 = 0x69;
const PID_OUT: u8 = 0xe1;
const PID_SETUP: u8 = 0x2d;

/// Why the controller halts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("its schedule names the address {0:#x}, which is not in guest memory")]
    Outside(u64),
    #[error("a transfer descriptor has the invalid token {0:#x}")]
    Token(u32),
}

impl ControllerV1 {
    /// Runs one frame, and returns whether a transfer descriptor was retired. `memory` is `None` while bus mastering is
    /// off, and the frame then transfers nothing.
    pub fn run_frame(&mut self, memory: Option<&GuestMemory>) -> Result<bool, Fault> {
        let entry = u64::from(self.frame_list) + 4 * u64::from(self.frame % FRAME_LIST_ENTRIES);
        self.frame = self.frame.wrapping_add(1) & FRAME_NUMBER_MASK;
        self.tablet.count_frame();
        let Some(memory) = memory else { return Ok(false) };
        let mut walk = Walk { controller: self, memory, steps_left: STEPS_MAX, has_retired: false };
        let outcome = walk.follow(entry).map(|()| walk.has_retired);
        outcome.inspect_err(|fault| match fault {
            Fault::Outside(_) => self.halt(STATUS_SYSTEM_ERROR),
            Fault::Token(_) => self.halt(STATUS_PROCESS_ERROR),
        })
    }
}

struct Walk<'a> {
    controller: &'a mut ControllerV1,
    memory: &'a GuestMemory,
    steps_left: usize,
    has_retired: bool,
}

impl Walk<'_> {
    fn follow(&mut self, entry: u64) -> Result<(), Fault> {
        let (mut link, mut seen) = (self.read(entry)?, Vec::new());
        while link & LINK_END == 0 && !seen.contains(&link) && self.step() {
            link = if link & LINK_QUEUE == 0 {
                self.execute(target(link), false)?;
                self.read(target(link))?
            } else {
                seen.push(link);
                self.serve_queue(target(link))?
            };
        }
        Ok(())
    }

    /// Executes the transfers under a queue head. Returns the link at which the walk continues.
    fn serve_queue(&mut self, head: u64) -> Result<u32, Fault> {
        let mut element = self.read(head + 4)?;
        if element & (LINK_END | LINK_QUEUE) == LINK_QUEUE {
            return Ok(element);
        }
        while element & (LINK_END | LINK_QUEUE) == 0 && self.step() {
            let Some(next) = self.execute(target(element), true)? else { break };
            element = next;
            self.write(head + 4, element)?;
            if element & LINK_DEPTH_FIRST == 0 {
                break;
            }
        }
        self.read(head)
    }

    /// Executes a transfer descriptor. If the queue should advance, returns the descriptor's link pointer.
    fn execute(&mut self, td: u64, is_queued: bool) -> Result<Option<u32>, Fault> {
        // Read the status word first, because the driver fills in the other words before it sets the active bit.
        let before = self.read(td + 4)?;
        let on_completion = if before & TD_INTERRUPT != 0 { EVENT_COMPLETE } else { 0 };
        if before & TD_ACTIVE == 0 {
            // Linux uses an inactive descriptor with the interrupt bit to request an interrupt at the end of the frame.
            self.controller.events |= on_completion;
            return Ok(None);
        }
        let (link, token, buffer) = (self.read(td)?, self.read(td + 8)?, self.read(td + 12)?);
        let retired = before & !(TD_ACTIVE | TD_NAK | TD_TIMEOUT) | LENGTH_MASK;
        let (status, event) = match self.transact(token, buffer.into())? {
            Ok(bytes) => {
                let stops = is_queued && before & TD_SHORT_PACKET_DETECT != 0;
                let event = if stops && bytes < length_of(token) { EVENT_SHORT_PACKET } else { 0 };
                (retired & !LENGTH_MASK | (bytes as u32).wrapping_sub(1) & LENGTH_MASK, event)
            }
            Err(Refusal::Nak) => (before | TD_NAK, 0),
            // A retry count of zero means no limit.
            Err(Refusal::Silence) if before & TD_RETRIES == 0 => (before | TD_TIMEOUT, 0),
            Err(Refusal::Silence) => (retired & !TD_RETRIES | TD_TIMEOUT | TD_STALLED, EVENT_ERROR),
            Err(Refusal::Stall) => (retired | TD_STALLED, EVENT_ERROR),
            Err(Refusal::Babble) => (retired | TD_BABBLE | TD_STALLED, EVENT_ERROR),
        };
        // Write the status only if it has changed, so that polling an idle tablet dirties no page.
        if status != before {
            self.write(td + 4, status)?;
        }
        if status & TD_ACTIVE != 0 {
            return Ok(None);
        }
        self.has_retired = true;
        self.controller.events |= on_completion | event;
        Ok((event == 0).then_some(link))
    }

    /// Exchanges one packet with the device, and returns its length.
    fn transact(&mut self, token: u32, buffer: u64) -> Result<Result<usize, Refusal>, Fault> {
        let (pid, length) = (token as u8, length_of(token));
        let (address, endpoint) = ((token >> 8 & 0x7f) as u8, (token >> 15 & 0xf) as u8);
        if length > PACKET_BYTES_MAX || ![PID_IN, PID_OUT, PID_SETUP].contains(&pid) {
            return Err(Fault::Token(token));
        }
        if !self.controller.reaches_tablet() || self.controller.tablet.address != address {
            return Ok(Err(Refusal::Silence));
        }
        let (tablet, at) = (&mut self.controller.tablet, GuestAddress(buffer));
        let outside = |_| Fault::Outside(buffer);
        Ok(match (pid, endpoint, length) {
            (PID_IN, ..) => match tablet.send(endpoint, length) {
                Ok(packet) if packet.is_empty() => Ok(0),
                Ok(packet) => {
                    self.memory.write_slice(&packet, at).map_err(outside)?;
                    Ok(packet.len())
                }
                Err(refusal) => Err(refusal),
            },
            (PID_SETUP, 0, 8) => {
                let mut request = [0; 8];
                self.memory.read_slice(&mut request, at).map_err(outside)?;
                tablet.set_up(request);
                Ok(length)
            }
            (PID_OUT, 0, _) => tablet.receive(length).map(|()| length),
            _ => Err(Refusal::Silence),
        })
    }

    fn step(&mut self) -> bool {
        self.steps_left = self.steps_left.saturating_sub(1);
        self.steps_left > 0
    }

    fn read(&self, address: u64) -> Result<u32, Fault> {
        self.memory.read_obj(GuestAddress(address)).map_err(|_| Fault::Outside(address))
    }

    fn write(&self, address: u64, word: u32) -> Result<(), Fault> {
        self.memory.write_obj(word, GuestAddress(address)).map_err(|_| Fault::Outside(address))
    }
}

fn target(link: u32) -> u64 {
    (link & !0xf).into()
}

fn length_of(token: u32) -> usize {
    (((token >> 21) + 1) & LENGTH_MASK) as usize
}
