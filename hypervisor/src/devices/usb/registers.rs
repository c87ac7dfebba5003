//! The I/O registers of a UHCI (UHCI design guide 1.1, section 2.1). Drivers access them in any width, so writes are
//! handled byte by byte.

use std::mem::take;

use super::saved::{ControllerV1, TabletV1};
use crate::devices::virtio::read_image;

const COMMAND: u16 = 0x00;
pub const STATUS: u16 = 0x02;
const INTERRUPT_ENABLE: u16 = 0x04;
pub const FRAME_NUMBER: u16 = 0x06;
const FRAME_NUMBER_HIGH: u16 = 0x07;
const FRAME_LIST: u16 = 0x08;
const FRAME_LENGTH: u16 = 0x0c;
const PORTS: u16 = 0x10;
const PORTS_END: u16 = 0x14;

const COMMAND_RUN: u8 = 1 << 0;
const COMMAND_RESET: u8 = 1 << 1;
const COMMAND_GLOBAL_RESET: u8 = 1 << 2;

const STATUS_TRANSFER: u8 = 1 << 0;
const STATUS_TRANSFER_ERROR: u8 = 1 << 1;
pub const STATUS_SYSTEM_ERROR: u8 = 1 << 3;
pub const STATUS_PROCESS_ERROR: u8 = 1 << 4;
const STATUS_HALTED: u8 = 1 << 5;

pub const EVENT_ERROR: u8 = 1 << 0;
pub const EVENT_COMPLETE: u8 = 1 << 2;
pub const EVENT_SHORT_PACKET: u8 = 1 << 3;
/// Each bit of the status register, and the events that set it.
const STATUS_EVENTS: [(u8, u8); 2] =
    [(STATUS_TRANSFER, EVENT_COMPLETE | EVENT_SHORT_PACKET), (STATUS_TRANSFER_ERROR, EVENT_ERROR)];

const PORT_CONNECTED: u16 = 1 << 0;
const PORT_CONNECT_CHANGED: u16 = 1 << 1;
const PORT_ENABLED: u16 = 1 << 2;
const PORT_RESUME: u16 = 1 << 6;
/// This bit is set in every port that exists, so drivers use it to count the ports.
const PORT_PRESENT: u16 = 1 << 7;
const PORT_RESET: u16 = 1 << 9;
const PORT_SUSPENDED: u16 = 1 << 12;

pub const FRAME_NUMBER_MASK: u16 = 0x7ff;

impl Default for ControllerV1 {
    fn default() -> Self {
        Self {
            command: 0,
            events: 0,
            errors: 0,
            enabled_interrupts: 0,
            frame: 0,
            frame_list: 0,
            frame_length: 0x40,
            ports: [PORT_PRESENT | PORT_CONNECTED | PORT_CONNECT_CHANGED, PORT_PRESENT],
            tablet: TabletV1::default(),
        }
    }
}

impl ControllerV1 {
    pub fn is_running(&self) -> bool {
        self.command & COMMAND_RUN != 0
    }

    /// Whether an interrupt is pending. Fatal errors cannot be masked.
    pub fn is_interrupting(&self) -> bool {
        self.events & self.enabled_interrupts != 0 || self.errors != 0
    }

    pub fn reaches_tablet(&self) -> bool {
        let state = self.ports[0] & (PORT_ENABLED | PORT_RESET | PORT_SUSPENDED);
        self.is_running() && state == PORT_ENABLED
    }

    pub fn halt(&mut self, error: u8) {
        self.command &= !COMMAND_RUN;
        self.errors |= error;
    }

    pub fn read(&self, offset: u16, data: &mut [u8]) {
        let image = [
            &[self.command, 0, self.status(), 0, self.enabled_interrupts, 0][..],
            &self.frame.to_le_bytes(),
            &self.frame_list.to_le_bytes(),
            &[self.frame_length, 0, 0, 0],
            &self.ports[0].to_le_bytes(),
            &self.ports[1].to_le_bytes(),
        ];
        read_image(&image.concat(), offset.into(), data);
    }

    fn status(&self) -> u8 {
        let halted = if self.is_running() { 0 } else { STATUS_HALTED };
        let set = STATUS_EVENTS.into_iter().filter(|(_, events)| self.events & events != 0);
        set.fold(self.errors | halted, |status, (bit, _)| status | bit)
    }

    pub fn write(&mut self, offset: u16, byte: u8) {
        match offset {
            COMMAND => self.write_command(byte),
            STATUS => {
                self.errors &= !byte;
                for (_, events) in STATUS_EVENTS.into_iter().filter(|(bit, _)| byte & bit != 0) {
                    self.events &= !events;
                }
            }
            INTERRUPT_ENABLE => self.enabled_interrupts = byte & 0xf,
            FRAME_NUMBER | FRAME_NUMBER_HIGH if !self.is_running() => {
                let frame = with_byte(self.frame.into(), offset - FRAME_NUMBER, byte);
                self.frame = frame as u16 & FRAME_NUMBER_MASK;
            }
            FRAME_LIST..FRAME_LENGTH => {
                self.frame_list = with_byte(self.frame_list, offset - FRAME_LIST, byte) & !0xfff;
            }
            FRAME_LENGTH => self.frame_length = byte & 0x7f,
            PORTS..PORTS_END => self.write_port(usize::from(offset - PORTS) / 2, offset % 2, byte),
            _ => {}
        }
    }

    fn write_command(&mut self, command: u8) {
        if command & COMMAND_GLOBAL_RESET != 0 {
            *self = Self { command: COMMAND_GLOBAL_RESET, ..Self::default() };
        } else if command & COMMAND_RESET != 0 {
            *self = Self { tablet: take(&mut self.tablet), ..Self::default() };
        } else {
            self.command = command;
        }
    }

    fn write_port(&mut self, index: usize, half: u16, byte: u8) {
        let port = &mut self.ports[index];
        let (written, value) = (0xff << (8 * half), u16::from(byte) << (8 * half));
        let enable = if *port & PORT_CONNECTED != 0 { PORT_ENABLED } else { 0 };
        let writable = written & (enable | PORT_RESUME | PORT_RESET | PORT_SUSPENDED);
        *port = *port & !writable & !(value & PORT_CONNECT_CHANGED) | value & writable;
        if index == 0 && value & PORT_RESET != 0 {
            self.tablet = TabletV1::default();
        }
    }
}

fn with_byte(register: u32, index: u16, byte: u8) -> u32 {
    register & !(0xff << (8 * index)) | u32::from(byte) << (8 * index)
}
