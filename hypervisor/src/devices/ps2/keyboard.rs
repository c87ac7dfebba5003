//! A PS/2 keyboard. It does not auto-repeat a held key, because the screen viewer already sends the repeats.

use super::saved::KeyboardV1;
use super::scan_codes::{BREAK_SET_1, EXTENDED, EXTENDED_PAUSE, to_set_2};
use crate::devices::StateError;

pub const ACK: u8 = 0xfa;
/// Sent by the driver, this asks for the last byte again. Sent by the device, it rejects a command.
pub const RESEND: u8 = 0xfe;
pub const SELF_TEST_PASSED: u8 = 0xaa;

const SET_LEDS: u8 = 0xed;
const ECHO: u8 = 0xee;
const SELECT_SET: u8 = 0xf0;
const IDENTIFY: u8 = 0xf2;
const SET_TYPEMATIC: u8 = 0xf3;
const ENABLE: u8 = 0xf4;
const DISABLE: u8 = 0xf5;
const SET_DEFAULTS: u8 = 0xf6;
/// These commands affect only scan code set 3.
const SET_ALL_KEYS: u8 = 0xf7;
const SET_ALL_KEYS_LAST: u8 = 0xfa;
const RESET: u8 = 0xff;

const REPLY_BYTES_MAX: usize = 3;
const QUEUE_BYTES_MAX: usize = 512;
/// At this length the queue counts as full. The remaining space is reserved for releasing the keys that are down.
const QUEUE_BYTES_NEARLY_FULL: usize = 128;

const CONTROL_KEYS: [u32; 2] = [0x1d, 0xe01d];
const SHIFT_KEYS: [u32; 2] = [0x2a, 0x36];
const ALT_KEYS: [u32; 2] = [0x38, 0xe038];
const PRINT_SCREEN: u32 = 0xe037;
const PAUSE: u32 = 0xe046;
const SYSRQ: u8 = 0x54;

impl KeyboardV1 {
    /// Whether there is a byte for the guest. Scan codes are held back while a command waits for its parameter.
    pub fn has_output(&self) -> bool {
        !self.replies.is_empty() || self.command.is_none() && !self.scan_codes.is_empty()
    }

    pub fn has_room(&self) -> bool {
        self.scan_codes.len() < QUEUE_BYTES_NEARLY_FULL
    }

    pub fn read(&mut self) -> Option<u8> {
        self.last_sent = self.replies.pop_front().or_else(|| self.scan_codes.pop_front())?;
        Some(self.last_sent)
    }

    pub fn write(&mut self, byte: u8) {
        // If the driver sends a command where a parameter is expected, the earlier command is cancelled.
        let reply = match self.command.take() {
            Some(command) if byte < SET_LEDS => self.take_parameter(command, byte),
            _ => self.execute(byte),
        };
        self.replies = reply.into();
    }

    fn take_parameter(&mut self, command: u8, parameter: u8) -> Vec<u8> {
        match (command, parameter) {
            (SET_LEDS, leds) => self.leds = leds & 7,
            (SELECT_SET, 0) => return vec![ACK, if self.uses_set_1 { 1 } else { 2 }],
            (SELECT_SET, set @ (1 | 2)) => self.uses_set_1 = set == 1,
            (SELECT_SET, _) => return vec![RESEND],
            _ => {}
        }
        vec![ACK]
    }

    fn execute(&mut self, command: u8) -> Vec<u8> {
        match command {
            SET_LEDS | SELECT_SET | SET_TYPEMATIC => self.command = Some(command),
            ECHO => return vec![ECHO],
            IDENTIFY => return vec![ACK, 0xab, 0x83],
            ENABLE => self.is_disabled = false,
            DISABLE | SET_DEFAULTS => {
                self.is_disabled = command == DISABLE;
                self.scan_codes.clear();
            }
            SET_ALL_KEYS..=SET_ALL_KEYS_LAST => {}
            RESEND => return vec![self.last_sent],
            RESET => {
                *self = Self::default();
                return vec![ACK, SELF_TEST_PASSED];
            }
            _ => return vec![RESEND],
        }
        vec![ACK]
    }

    /// Queues all bytes of a key event, or none of them.
    pub fn key(&mut self, code: u32, is_down: bool) {
        if !is_key(code) {
            return;
        }
        let mut bytes = self.in_set_1(code, is_down);
        if !self.uses_set_1 {
            bytes = bytes.into_iter().flat_map(to_set_2).collect();
        }
        if !self.is_disabled && self.scan_codes.len() + bytes.len() <= QUEUE_BYTES_MAX {
            self.scan_codes.extend(bytes);
        }
        if is_down {
            self.pressed.insert(code)
        } else {
            self.pressed.remove(&code)
        };
    }

    fn in_set_1(&mut self, code: u32, is_down: bool) -> Vec<u8> {
        let holds = |keys: [u32; 2]| keys.iter().any(|key| self.pressed.contains(key));
        let (control, shift, alt) = (holds(CONTROL_KEYS), holds(SHIFT_KEYS), holds(ALT_KEYS));
        if code == PRINT_SCREEN && is_down {
            self.is_sysrq = alt;
        }
        let release = if is_down { 0 } else { BREAK_SET_1 };
        match (code, is_down) {
            (PAUSE, false) => vec![],
            (PAUSE, true) if control => vec![EXTENDED, 0x46, EXTENDED, 0xc6],
            (PAUSE, true) => vec![EXTENDED_PAUSE, 0x1d, 0x45, EXTENDED_PAUSE, 0x9d, 0xc5],
            (PRINT_SCREEN, _) if self.is_sysrq => vec![SYSRQ | release],
            (PRINT_SCREEN, true) if !control && !shift => vec![EXTENDED, 0x2a, EXTENDED, 0x37],
            (PRINT_SCREEN, false) if !control && !shift => vec![EXTENDED, 0xb7, EXTENDED, 0xaa],
            (..=0xff, _) => vec![code as u8 | release],
            _ => vec![EXTENDED, code as u8 | release],
        }
    }

    pub fn check(&self) -> Result<(), StateError> {
        if self.replies.len() > REPLY_BYTES_MAX || self.scan_codes.len() > QUEUE_BYTES_MAX {
            return Err(StateError::Malformed("the keyboard's queue is too long"));
        }
        match self.pressed.iter().find(|code| !is_key(**code)) {
            Some(code) => Err(StateError::UnknownKey { code: *code }),
            None => Ok(()),
        }
    }
}

/// Whether `code` is a valid key. The codes 0x60 and 0x61 are not, because their release codes would equal the prefixes
/// 0xe0 and 0xe1.
fn is_key(code: u32) -> bool {
    matches!(code >> 8, 0 | 0xe0) && matches!(code & 0xff, 0x01..=0x5f | 0x62..=0x7f)
}
