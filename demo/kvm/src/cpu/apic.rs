//! The local APIC in xAPIC mode, with a timer of 1 GHz (Intel SDM 3, chapter 12).

use crate::sys::now_ns;

pub const BASE: u64 = 0xfee0_0000;

// Indexes of 32-bit words in the APIC's page.
const ID: usize = 0x20 / 4;
const VERSION: usize = 0x30 / 4;
const TASK_PRIORITY: usize = 0x80 / 4;
const END_OF_INTERRUPT: usize = 0xb0 / 4;
const DESTINATION_FORMAT: usize = 0xe0 / 4;
const SPURIOUS: usize = 0xf0 / 4;
const IN_SERVICE: usize = 0x100 / 4;
const REQUESTED: usize = 0x200 / 4;
const TIMER: usize = 0x320 / 4;
const INITIAL_COUNT: usize = 0x380 / 4;
const CURRENT_COUNT: usize = 0x390 / 4;
const DIVIDER: usize = 0x3e0 / 4;
/// Registers are 16 bytes apart.
const STRIDE: usize = 4;

const ENABLED: u32 = 1 << 8;
const MASKED: u32 = 1 << 16;
const PERIODIC: u32 = 1 << 17;

pub struct Apic {
    words: [u32; 256],
    timer_due_ns: Option<u64>,
    /// False while `accept` is known to find nothing, since the vCPU asks very often.
    may_accept: bool,
}

impl Apic {
    pub fn new(id: u32) -> Self {
        let mut words = [0; 256];
        words[ID] = id << 24;
        words[VERSION] = 0x5_0014;
        words[DESTINATION_FORMAT] = u32::MAX;
        words[SPURIOUS] = 0xff;
        for local_vector in (TIMER..INITIAL_COUNT).step_by(STRIDE) {
            words[local_vector] = MASKED;
        }
        Self { words, timer_due_ns: None, may_accept: false }
    }

    pub fn save(&mut self) -> [u32; 256] {
        self.update_timer();
        self.words
    }

    pub fn restore(&mut self, words: [u32; 256]) {
        self.words = words;
        self.start_timer(words[CURRENT_COUNT]);
        self.may_accept = true;
    }

    pub fn read(&mut self, address: u64) -> u32 {
        self.update_timer();
        self.words[word_at(address)]
    }

    pub fn write(&mut self, address: u64, value: u32) {
        match word_at(address) {
            END_OF_INTERRUPT => self.set(IN_SERVICE, self.highest(IN_SERVICE), false),
            INITIAL_COUNT => {
                self.words[INITIAL_COUNT] = value;
                self.start_timer(value);
            }
            word => self.words[word] = value,
        }
        self.may_accept = true;
    }

    pub fn request(&mut self, vector: u8) {
        if vector >= 16 && self.words[SPURIOUS] & ENABLED != 0 {
            self.set(REQUESTED, vector, true);
            self.may_accept = true;
        }
    }

    /// Moves the requested vector with the highest priority into service, if that priority is high enough.
    pub fn accept(&mut self) -> Option<u8> {
        if !std::mem::take(&mut self.may_accept) {
            return None;
        }
        let vector = self.highest(REQUESTED);
        let current = self.highest(IN_SERVICE).max(self.words[TASK_PRIORITY] as u8);
        if vector >> 4 <= current >> 4 {
            return None;
        }
        self.set(REQUESTED, vector, false);
        self.set(IN_SERVICE, vector, true);
        Some(vector)
    }

    pub fn timer_due_ns(&self) -> Option<u64> {
        self.timer_due_ns
    }

    /// Counts down, and requests the timer's interrupt if it has expired.
    pub fn update_timer(&mut self) {
        let Some(due) = self.timer_due_ns else { return };
        let now = now_ns();
        if now < due {
            self.words[CURRENT_COUNT] = (due - now).div_ceil(self.ns_per_count()) as u32;
            return;
        }
        let timer = self.words[TIMER];
        if timer & MASKED == 0 {
            self.request(timer as u8);
        }
        self.start_timer(if timer & PERIODIC != 0 { self.words[INITIAL_COUNT] } else { 0 });
    }

    fn start_timer(&mut self, count: u32) {
        self.words[CURRENT_COUNT] = count;
        self.timer_due_ns = match count {
            0 => None,
            _ => Some(now_ns() + u64::from(count) * self.ns_per_count()),
        };
    }

    fn ns_per_count(&self) -> u64 {
        let code = (self.words[DIVIDER] & 3) | (self.words[DIVIDER] >> 1 & 4);
        1 << ((code + 1) % 8)
    }

    /// The highest vector in a set of 256 bits. No interrupt has vector 0, which is the result for an empty set.
    fn highest(&self, set: usize) -> u8 {
        for index in (0..8).rev() {
            if let Some(bit) = self.words[set + index * STRIDE].checked_ilog2() {
                return index as u8 * 32 + bit as u8;
            }
        }
        0
    }

    fn set(&mut self, set: usize, vector: u8, value: bool) {
        let word = &mut self.words[set + usize::from(vector / 32) * STRIDE];
        let bit = 1 << (vector % 32);
        if value { *word |= bit } else { *word &= !bit }
    }
}

fn word_at(address: u64) -> usize {
    (address & 0x3f0) as usize / 4
}
