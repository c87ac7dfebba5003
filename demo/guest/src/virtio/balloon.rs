//! The balloon driver: returns unused RAM to the host on request, and reclaims it.

use super::hints::Hints;
use super::lane::{BUFFER_BYTES, Lane, Place};
use super::transport::{DRIVER_OK, FEATURE_VERSION_1, Reason, Transport};
use crate::{pci, println};
use bellwether_guest_logic::pages::{PAGE_BYTES, PageSet};
use core::ptr::with_exposed_provenance_mut;

const VENDOR_DEVICE: u32 = 0x1045_1af4;
const FEATURE_STATS: u64 = 1 << 1;
const FEATURE_HINTS: u64 = 1 << 3;
const TARGET: u64 = 0;
const ACTUAL: u64 = 4;
const COMMAND: u64 = 8;
const HINTS: u16 = 3;
const TAG_FREE: u16 = 4;
const TAG_TOTAL: u16 = 5;
const TAG_AVAILABLE: u16 = 6;
/// The number of 32-bit page numbers that fit into one buffer.
const BATCH: u64 = BUFFER_BYTES as u64 / 4;

static PLACES: [Place; 3] = [const { Place::new() }; 3];

pub struct Balloon {
    transport: Transport,
    inflate: Lane,
    deflate: Lane,
    stats: Lane,
    hints: Option<Hints>,
    /// The pages that the balloon can use. The first `given` of them currently belong to the host.
    spare: PageSet,
    given: u64,
    /// The guest is taking the pages `given..returning` of `spare` back from the balloon. The host has not acknowledged
    /// that yet.
    returning: u64,
}

impl Balloon {
    /// Starts the driver, which may give the pages in `spare` to the host. If `gives_hints` is true, it also uses free
    /// page hinting, and first writes to all of those pages. Returns `None` if there is no balloon device. Call this
    /// function only once.
    pub fn start(spare: PageSet, gives_hints: bool) -> Option<Self> {
        let function = pci::functions().find(|f| f.vendor_device() == VENDOR_DEVICE)?;
        match Self::begin(function, spare, gives_hints) {
            Ok(balloon) => Some(balloon),
            Err(reason) => {
                println!("warn balloon {reason}");
                None
            }
        }
    }

    fn begin(function: pci::Function, spare: PageSet, gives_hints: bool) -> Result<Self, Reason> {
        let hints = if gives_hints { FEATURE_HINTS } else { 0 };
        let transport = Transport::begin(function, FEATURE_VERSION_1 | FEATURE_STATS | hints)?;
        let [first, second, third] = &PLACES;
        let (inflate, deflate) =
            (Lane::new(&transport, 0, first)?, Lane::new(&transport, 1, second)?);
        let stats = Lane::new(&transport, 2, third)?;
        let hints = gives_hints.then(|| Hints::new(&transport, HINTS, spare)).transpose()?;
        transport.add_status(DRIVER_OK);
        Ok(Self { transport, inflate, deflate, stats, hints, spare, given: 0, returning: 0 })
    }

    /// Called each tick. Inflates or deflates by one batch of pages.
    pub fn drive(&mut self) {
        if self.stats.is_free() {
            self.tell_stats();
        }
        if let Some(hints) = &mut self.hints {
            return hints.drive(self.transport.device_u64(COMMAND) as u32);
        }
        if !self.inflate.is_free() || !self.deflate.is_free() {
            return;
        }
        self.use_returned();
        let wanted = u64::from(self.transport.device_u64(TARGET) as u32).min(self.spare.pages());
        let before = self.given;
        if wanted > before {
            self.given = wanted.min(before + BATCH);
            send_numbers(&mut self.inflate, &self.spare, before..self.given);
        } else if wanted < before {
            self.given = wanted.max(before.saturating_sub(BATCH));
            self.returning = before;
            send_numbers(&mut self.deflate, &self.spare, self.given..before);
        } else {
            return;
        }
        self.transport.write_device_u32(ACTUAL, self.given as u32);
        if self.given == wanted {
            println!("balloon pages={wanted}");
        }
    }

    /// Checks that the pages which the host has returned are usable.
    fn use_returned(&mut self) {
        for address in (self.given..self.returning).filter_map(|page| self.spare.address(page)) {
            let word = with_exposed_provenance_mut::<u64>(address as usize);
            // SAFETY: the page is RAM that was allocated for this balloon, and the host does not hold it now.
            let found = unsafe {
                word.write_volatile(address);
                word.read_volatile()
            };
            if found != address {
                crate::fatal!("balloon address={address:#x} found={found:#x}");
            }
        }
        self.returning = 0;
    }

    fn tell_stats(&mut self) {
        let total = self.spare.pages() * PAGE_BYTES;
        let free = total - self.given * PAGE_BYTES;
        let mut bytes = [0; 30];
        let entries = [(TAG_FREE, free), (TAG_TOTAL, total), (TAG_AVAILABLE, free)];
        for (place, (tag, value)) in bytes.as_chunks_mut::<10>().0.iter_mut().zip(entries) {
            place[..2].copy_from_slice(&tag.to_le_bytes());
            place[2..].copy_from_slice(&value.to_le_bytes());
        }
        self.stats.send(&bytes);
    }
}

fn send_numbers(lane: &mut Lane, spare: &PageSet, pages: core::ops::Range<u64>) {
    let mut bytes = [0; BUFFER_BYTES];
    let mut len = 0;
    for address in pages.filter_map(|page| spare.address(page)) {
        bytes[len..len + 4].copy_from_slice(&((address / PAGE_BYTES) as u32).to_le_bytes());
        len += 4;
    }
    lane.send(&bytes[..len]);
}
