//! The read-only Microwire EEPROM of 64 words (section 5). Drivers read it bit by bit through EECD, or word by word
//! through EERD.

use bellwether_types::Mac;

use super::saved::EepromV1;
use super::{DEVICE_82540EM, SUBSYSTEM_PRO_1000_MT, VENDOR_INTEL};

const WORDS: usize = 64;
/// The required sum of all words. The last word is the checksum that makes them add up to it.
const SUM: u16 = 0xbaba;

const CLOCK: u8 = 1 << 0;
const SELECT: u8 = 1 << 1;
const DATA_IN: u8 = 1 << 2;
const DATA_OUT: u32 = 1 << 3;
const FLASH_WRITE_CONTROL: u8 = 3 << 4;
const REQUEST: u8 = 1 << 6;
const GRANT: u32 = 1 << 7;
const PRESENT: u32 = 1 << 8;

/// The length of a command: a start bit, two bits of opcode, and six of address.
const COMMAND_BITS: u16 = 9;
const START_AND_READ: u16 = 0b110;

const EERD_START: u32 = 1 << 0;
const EERD_DONE: u32 = 1 << 4;
const EERD_ADDRESS: u32 = 0xff << 8;

fn contents(Mac(mac): Mac) -> [u16; WORDS] {
    const INIT_CONTROL_1: u16 = 0x6403;
    const INIT_CONTROL_2: u16 = 0x3040;
    let mut words = [0; WORDS];
    words[..3].copy_from_slice(&[0, 2, 4].map(|at| u16::from_le_bytes([mac[at], mac[at + 1]])));
    words[0x0a..0x10].copy_from_slice(&[
        INIT_CONTROL_1,
        SUBSYSTEM_PRO_1000_MT,
        VENDOR_INTEL,
        DEVICE_82540EM,
        VENDOR_INTEL,
        INIT_CONTROL_2,
    ]);
    words[WORDS - 1] = words.iter().fold(SUM, |rest, word| rest.wrapping_sub(*word));
    words
}

/// The value that EERD has after the driver has written `request` to it.
pub fn read_word(mac: Mac, request: u32) -> u32 {
    let address = request & EERD_ADDRESS;
    if request & EERD_START == 0 {
        return address;
    }
    u32::from(contents(mac)[(address >> 8) as usize % WORDS]) << 16 | address | EERD_DONE
}

impl EepromV1 {
    pub fn write_pins(&mut self, pins: u8) {
        let has_risen = pins & !self.pins & CLOCK != 0;
        self.pins = pins & (CLOCK | SELECT | DATA_IN | FLASH_WRITE_CONTROL | REQUEST);
        let bit = u16::from(pins & DATA_IN != 0);
        if pins & SELECT == 0 {
            self.command = 0;
            self.clocks = 0;
        } else if has_risen && (self.clocks > 0 || bit == 1) {
            if self.clocks < COMMAND_BITS {
                self.command = self.command << 1 | bit;
            }
            self.clocks = self.clocks.saturating_add(1);
        }
    }

    pub fn read_pins(&self, mac: Mac) -> u32 {
        let grant = if self.pins & REQUEST != 0 { GRANT } else { 0 };
        let data = if self.output(mac) { DATA_OUT } else { 0 };
        u32::from(self.pins) | data | grant | PRESENT
    }

    /// The level of the data output pin. A read command outputs a zero bit, and then the words from its address on. At
    /// other times the pin is high, which means ready.
    fn output(&self, mac: Mac) -> bool {
        if self.clocks < COMMAND_BITS || self.command >> 6 != START_AND_READ {
            return true;
        }
        self.clocks.checked_sub(COMMAND_BITS + 1).is_some_and(|bit| {
            let word = usize::from((self.command & 0x3f) + bit / 16) % WORDS;
            contents(mac)[word] << (bit % 16) & 0x8000 != 0
        })
    }
}
