//! A PS/2 mouse with three buttons, and the wheel of Microsoft's IntelliMouse protocol.

use super::keyboard::{ACK, RESEND, SELF_TEST_PASSED};
use super::saved::MouseV1;
use crate::devices::StateError;

const SCALE_1_TO_1: u8 = 0xe6;
const SCALE_2_TO_1: u8 = 0xe7;
const SET_RESOLUTION: u8 = 0xe8;
const READ_STATUS: u8 = 0xe9;
const STREAM_MODE: u8 = 0xea;
const READ_PACKET: u8 = 0xeb;
const LEAVE_WRAP_MODE: u8 = 0xec;
const WRAP_MODE: u8 = 0xee;
const REMOTE_MODE: u8 = 0xf0;
const IDENTIFY: u8 = 0xf2;
const SET_RATE: u8 = 0xf3;
const ENABLE: u8 = 0xf4;
const DISABLE: u8 = 0xf5;
const SET_DEFAULTS: u8 = 0xf6;
const RESET: u8 = 0xff;

/// A driver turns the wheel on by setting these sample rates in turn.
const WHEEL_RATES: [u8; 3] = [200, 100, 80];
const ID_PLAIN: u8 = 0;
const ID_WHEEL: u8 = 3;

const PACKET_BYTES_MAX: usize = 4;
const QUEUE_BYTES_MAX: usize = 32 * PACKET_BYTES_MAX;
/// The most motion that one packet reports, for each axis and the wheel.
const STEPS_MAX: [i16; 3] = [127, 127, 7];

impl Default for MouseV1 {
    fn default() -> Self {
        Self {
            command: None,
            is_enabled: false,
            is_remote: false,
            is_wrapping: false,
            is_scaled: false,
            has_wheel: false,
            resolution: 2,
            rates: [100; 3],
            buttons: 0,
            sent_buttons: 0,
            motion: [0; 3],
            output: Default::default(),
        }
    }
}

impl MouseV1 {
    pub fn read(&mut self) -> Option<u8> {
        let byte = self.output.pop_front();
        self.stream();
        byte
    }

    /// Handles a byte from the driver. Each byte discards the packets that the driver has not read.
    pub fn write(&mut self, byte: u8) {
        let reply = match self.command.take() {
            _ if self.is_wrapping && !matches!(byte, LEAVE_WRAP_MODE | RESET) => vec![byte],
            Some(command) if byte != RESET => self.take_parameter(command, byte),
            _ => self.execute(byte),
        };
        self.output = reply.into();
        self.motion = [0; 3];
    }

    fn take_parameter(&mut self, command: u8, parameter: u8) -> Vec<u8> {
        if command == SET_RATE {
            self.rates = [self.rates[1], self.rates[2], parameter];
            self.has_wheel |= self.rates == WHEEL_RATES;
        } else {
            self.resolution = parameter & 3;
        }
        vec![ACK]
    }

    fn execute(&mut self, command: u8) -> Vec<u8> {
        match command {
            SCALE_1_TO_1 | SCALE_2_TO_1 => self.is_scaled = command == SCALE_2_TO_1,
            SET_RESOLUTION | SET_RATE => self.command = Some(command),
            READ_STATUS => return vec![ACK, self.status(), self.resolution, self.rates[2]],
            STREAM_MODE | REMOTE_MODE => self.is_remote = command == REMOTE_MODE,
            READ_PACKET => return [vec![ACK], self.packet()].concat(),
            WRAP_MODE | LEAVE_WRAP_MODE => self.is_wrapping = command == WRAP_MODE,
            IDENTIFY => return vec![ACK, if self.has_wheel { ID_WHEEL } else { ID_PLAIN }],
            ENABLE | DISABLE => self.is_enabled = command == ENABLE,
            SET_DEFAULTS => *self = Self { has_wheel: self.has_wheel, ..Self::default() },
            RESET => {
                *self = Self::default();
                return vec![ACK, SELF_TEST_PASSED, ID_PLAIN];
            }
            _ => return vec![RESEND],
        }
        vec![ACK]
    }

    /// The status byte. Its button bits are in a different order than those of a motion packet.
    fn status(&self) -> u8 {
        let [left, right, middle] = [1, 2, 4].map(|button| self.buttons & button != 0);
        let bits = [right, middle, left, false, self.is_scaled, self.is_enabled, self.is_remote];
        bits.into_iter().rev().fold(0, |status, bit| status << 1 | u8::from(bit))
    }

    pub fn report(&mut self, right: i32, down: i32, wheel: i8, buttons: u8) {
        self.buttons = buttons & 7;
        if !self.is_enabled && !self.is_remote {
            return;
        }
        let wheel = if self.has_wheel { -i64::from(wheel) } else { 0 };
        for (motion, more) in self.motion.iter_mut().zip([right.into(), -i64::from(down), wheel]) {
            *motion = (i64::from(*motion) + more).clamp(i16::MIN.into(), i16::MAX.into()) as i16;
        }
        self.stream();
    }

    /// Queues packets for the pending motion. Motion that does not fit into the queue accumulates, so a slow guest
    /// loses none.
    fn stream(&mut self) {
        let streams =
            self.is_enabled && !self.is_remote && !self.is_wrapping && self.command.is_none();
        while streams
            && (self.motion != [0; 3] || self.buttons != self.sent_buttons)
            && self.output.len() + PACKET_BYTES_MAX <= QUEUE_BYTES_MAX
        {
            let packet = self.packet();
            self.output.extend(packet);
        }
    }

    fn packet(&mut self) -> Vec<u8> {
        const ALWAYS_SET: u8 = 1 << 3;
        let [x, y, wheel] = [0, 1, 2].map(|axis| {
            let step = self.motion[axis].clamp(-STEPS_MAX[axis], STEPS_MAX[axis]);
            self.motion[axis] -= step;
            step
        });
        self.sent_buttons = self.buttons;
        let flags = self.buttons | ALWAYS_SET | u8::from(x < 0) << 4 | u8::from(y < 0) << 5;
        [flags, x as u8, y as u8].into_iter().chain(self.has_wheel.then_some(wheel as u8)).collect()
    }

    pub fn check(&self) -> Result<(), StateError> {
        if self.output.len() <= QUEUE_BYTES_MAX {
            Ok(())
        } else {
            Err(StateError::Malformed("the mouse's queue is too long"))
        }
    }
}
