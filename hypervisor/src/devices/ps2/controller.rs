//! The commands and the output buffer of the i8042.
//!
//! A byte from the keyboard or mouse stays in that device's queue until the guest reads it. The output buffer only
//! records which device is next. A reply to a command can therefore overtake a scan code, and the scan code is not
//! lost.

use super::saved::{Channel, Ps2V1};
use super::scan_codes::{BREAK_PREFIX, BREAK_SET_1, translate};
use crate::kvm::GuestEnd;

const CONFIG_KEYBOARD_INTERRUPT: u8 = 1 << 0;
const CONFIG_MOUSE_INTERRUPT: u8 = 1 << 1;
/// The system flag, which the status register also shows, at the same bit.
const CONFIG_SYSTEM: u8 = 1 << 2;
const CONFIG_KEYBOARD_DISABLED: u8 = 1 << 4;
const CONFIG_MOUSE_DISABLED: u8 = 1 << 5;
const CONFIG_TRANSLATE: u8 = 1 << 6;

const STATUS_FULL: u8 = 1 << 0;
const STATUS_COMMAND: u8 = 1 << 3;
const STATUS_UNLOCKED: u8 = 1 << 4;
const STATUS_MOUSE: u8 = 1 << 5;

const READ_RAM: u8 = 0x20;
const READ_RAM_LAST: u8 = 0x3f;
const WRITE_RAM: u8 = 0x60;
const WRITE_RAM_LAST: u8 = 0x7f;
const TEST_PASSWORD: u8 = 0xa4;
const DISABLE_MOUSE: u8 = 0xa7;
const ENABLE_MOUSE: u8 = 0xa8;
const TEST_MOUSE_PORT: u8 = 0xa9;
const SELF_TEST: u8 = 0xaa;
const TEST_KEYBOARD_PORT: u8 = 0xab;
const DISABLE_KEYBOARD: u8 = 0xad;
const ENABLE_KEYBOARD: u8 = 0xae;
const READ_INPUT_PORT: u8 = 0xc0;
const READ_OUTPUT_PORT: u8 = 0xd0;
const WRITE_OUTPUT_PORT: u8 = 0xd1;
const ECHO_AS_KEYBOARD: u8 = 0xd2;
const ECHO_AS_MOUSE: u8 = 0xd3;
const WRITE_TO_MOUSE: u8 = 0xd4;
const READ_TEST_INPUTS: u8 = 0xe0;
/// The commands that pulse lines of the output port. Each clear bit among the command's low four bits selects a line.
const PULSE: u8 = 0xf0;

const SELF_TEST_PASSED: u8 = 0x55;
const NO_PASSWORD: u8 = 0xf1;
const INPUT_PORT_UNLOCKED: u8 = 0x80;
/// The value of the output port: the CPU runs, A20 is on, and the lines to both devices are idle.
const OUTPUT_PORT: u8 = 0xcf;
/// The reset line in the controller's output port. It is active low: clearing this bit resets the CPU.
const OUTPUT_RUN: u8 = 1;

impl Default for Ps2V1 {
    /// The state in which firmware leaves the controller. A kernel that is booted without firmware expects this state
    /// too.
    fn default() -> Self {
        let mut ram = [0; 32];
        ram[0] = CONFIG_KEYBOARD_INTERRUPT | CONFIG_SYSTEM | CONFIG_TRANSLATE;
        Self {
            ram,
            command: None,
            was_command: false,
            reply: None,
            sender: None,
            last_read: 0,
            keyboard: Default::default(),
            mouse: Default::default(),
        }
    }
}

impl Ps2V1 {
    pub(super) fn status(&self) -> u8 {
        let output = match self.output() {
            None => 0,
            Some(Channel::Keyboard) => STATUS_FULL,
            Some(Channel::Mouse) => STATUS_FULL | STATUS_MOUSE,
        };
        let command = if self.was_command { STATUS_COMMAND } else { 0 };
        output | command | STATUS_UNLOCKED | self.ram[0] & CONFIG_SYSTEM
    }

    /// The port whose interrupt line is high.
    pub(super) fn interrupt(&self) -> Option<Channel> {
        self.output().filter(|channel| match channel {
            Channel::Keyboard => self.has(CONFIG_KEYBOARD_INTERRUPT),
            Channel::Mouse => self.has(CONFIG_MOUSE_INTERRUPT),
        })
    }

    /// Accepts the next byte from an enabled device, if the output buffer is empty.
    pub(super) fn fill_output(&mut self) {
        let offers = [
            (Channel::Keyboard, self.keyboard.has_output(), CONFIG_KEYBOARD_DISABLED),
            (Channel::Mouse, !self.mouse.output.is_empty(), CONFIG_MOUSE_DISABLED),
        ];
        let mut offers = offers.into_iter().filter(|(_, has_output, _)| *has_output);
        // Keep a byte that is already in the output buffer, even if its port is now disabled. Old interrupt handlers
        // disable the port before they read the byte.
        let kept = offers.clone().find(|(channel, ..)| self.sender == Some(*channel));
        let next = kept.or_else(|| offers.find(|(.., disabled)| !self.has(*disabled)));
        self.sender = next.map(|(channel, ..)| channel);
    }

    pub(super) fn read_data(&mut self) -> u8 {
        let byte = match self.reply.take() {
            Some((_, byte)) => Some(byte),
            None => self.sender.take().and_then(|channel| self.read_device(channel)),
        };
        self.last_read = byte.unwrap_or(self.last_read);
        self.last_read
    }

    fn read_device(&mut self, channel: Channel) -> Option<u8> {
        if channel == Channel::Mouse {
            return self.mouse.read();
        }
        match self.keyboard.read()? {
            byte if !self.has(CONFIG_TRANSLATE) => Some(byte),
            BREAK_PREFIX => Some(translate(self.keyboard.read()?) | BREAK_SET_1),
            byte => Some(translate(byte)),
        }
    }

    pub(super) fn write_command(&mut self, command: u8) -> Option<GuestEnd> {
        self.command = None;
        self.was_command = true;
        match command {
            READ_RAM..=READ_RAM_LAST => self.answer(self.ram[usize::from(command - READ_RAM)]),
            WRITE_RAM..=WRITE_RAM_LAST | WRITE_OUTPUT_PORT..=WRITE_TO_MOUSE => {
                self.command = Some(command);
            }
            TEST_PASSWORD => self.answer(NO_PASSWORD),
            DISABLE_MOUSE => self.ram[0] |= CONFIG_MOUSE_DISABLED,
            ENABLE_MOUSE => self.ram[0] &= !CONFIG_MOUSE_DISABLED,
            DISABLE_KEYBOARD => self.ram[0] |= CONFIG_KEYBOARD_DISABLED,
            ENABLE_KEYBOARD => self.ram[0] &= !CONFIG_KEYBOARD_DISABLED,
            SELF_TEST => self.answer(SELF_TEST_PASSED),
            TEST_MOUSE_PORT | TEST_KEYBOARD_PORT | READ_TEST_INPUTS => self.answer(0),
            READ_INPUT_PORT => self.answer(INPUT_PORT_UNLOCKED),
            READ_OUTPUT_PORT => self.answer(OUTPUT_PORT),
            PULSE.. => return drive_output_port(command),
            _ => {}
        }
        None
    }

    /// Handles a write to the data port. Sending a byte to a device also enables that device's port.
    pub(super) fn write_data(&mut self, byte: u8) -> Option<GuestEnd> {
        self.was_command = false;
        match self.command.take() {
            Some(command @ WRITE_RAM..=WRITE_RAM_LAST) => {
                self.ram[usize::from(command - WRITE_RAM)] = byte;
            }
            Some(WRITE_OUTPUT_PORT) => return drive_output_port(byte),
            Some(ECHO_AS_KEYBOARD) => self.answer(byte),
            Some(ECHO_AS_MOUSE) => self.reply = Some((Channel::Mouse, byte)),
            Some(WRITE_TO_MOUSE) => {
                self.ram[0] &= !CONFIG_MOUSE_DISABLED;
                self.mouse.write(byte);
            }
            _ => {
                self.ram[0] &= !CONFIG_KEYBOARD_DISABLED;
                self.keyboard.write(byte);
            }
        }
        None
    }

    fn answer(&mut self, byte: u8) {
        self.reply = Some((Channel::Keyboard, byte));
    }

    fn output(&self) -> Option<Channel> {
        self.reply.map(|(channel, _)| channel).or(self.sender)
    }

    fn has(&self, config_bit: u8) -> bool {
        self.ram[0] & config_bit != 0
    }
}

/// A20 cannot be turned off, so only the reset line has an effect.
fn drive_output_port(lines: u8) -> Option<GuestEnd> {
    (lines & OUTPUT_RUN == 0).then_some(GuestEnd::Reset)
}
