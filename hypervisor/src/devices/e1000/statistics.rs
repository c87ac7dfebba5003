//! The statistics registers (section 13.7). They saturate, and a read clears them. Frames that a filter rejects are not
//! counted, so the totals equal the counts of good frames.

use super::saved::Chip;

pub const CRC_BYTES: usize = 4;

pub const MISSED: u32 = 0x4010;
pub const RECEIVED_OVERSIZE: u32 = 0x40ac;
pub const SEGMENTED: u32 = 0x40f8;
pub const SEGMENTATION_FAILED: u32 = 0x40fc;

/// The counters of one direction.
pub struct Counters {
    /// The offsets of the counters for good frames and for all frames.
    frames: [u32; 2],
    /// The offsets of the 64-bit counters for good bytes and for all bytes.
    octets: [u32; 2],
    broadcasts: u32,
    multicasts: u32,
    /// The offset of the first of six counters that count frames by size class.
    sizes: u32,
}

pub const RECEIVED: Counters = Counters {
    frames: [0x4074, 0x40d0],
    octets: [0x4088, 0x40c0],
    broadcasts: 0x4078,
    multicasts: 0x407c,
    sizes: 0x405c,
};

pub const SENT: Counters = Counters {
    frames: [0x4080, 0x40d4],
    octets: [0x4090, 0x40c8],
    broadcasts: 0x40f4,
    multicasts: 0x40f0,
    sizes: 0x40d8,
};

/// The minimum frame length of each size class after the first.
const SIZE_CLASSES: [usize; 5] = [65, 128, 256, 512, 1024];

impl Chip {
    pub(super) fn count(&mut self, counter: u32) {
        self.set(counter, self.get(counter).saturating_add(1));
    }

    pub(super) fn count_frame(&mut self, counters: &Counters, frame: &[u8], wire_bytes: usize) {
        counters.frames.into_iter().for_each(|counter| self.count(counter));
        for counter in counters.octets {
            let octets = self.get_pair(counter).saturating_add(wire_bytes as u64);
            self.set(counter, octets as u32);
            self.set(counter + 4, (octets >> 32) as u32);
        }
        let class = SIZE_CLASSES.partition_point(|smallest| *smallest <= wire_bytes);
        self.count(counters.sizes + 4 * class as u32);
        if frame.starts_with(&[0xff; 6]) {
            self.count(counters.broadcasts);
        } else if frame.first().is_some_and(|byte| byte & 1 != 0) {
            self.count(counters.multicasts);
        }
    }

    /// Reads and clears a counter. A 64-bit counter is cleared when its high half is read.
    pub(super) fn take_counter(&mut self, offset: u32) -> u32 {
        let is_low = |at: u32| RECEIVED.octets.contains(&at) || SENT.octets.contains(&at);
        let value = self.get(offset);
        if is_low(offset - 4) {
            self.set(offset - 4, 0);
        }
        if !is_low(offset) {
            self.set(offset, 0);
        }
        value
    }
}
