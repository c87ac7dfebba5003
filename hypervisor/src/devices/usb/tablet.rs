//! A full-speed USB HID device that reports absolute positions (USB 1.1, chapter 9; HID 1.11, chapter 7).
//!
//! The emulated bus loses no packets, so data toggles are not checked.

use super::descriptors::{self, CONTROL_PACKET_BYTES, REPORT_ENDPOINT};
use super::saved::{ControlV1, Report, TabletV1};
use crate::devices::StateError;

/// The coordinate of the right and bottom edges.
pub const POSITION_MAX: u16 = 0x7fff;

const REPORTS_MAX: usize = 64;
const REPORT_BYTES: usize = 6;
const REPLY_BYTES_MAX: usize = 255;
/// After a poll, the tablet counts as in use for this many frames. That is twice the longest polling interval of any
/// driver.
const POLLED_FRAMES: u16 = 256;

/// Request types: direction, standard or class, and recipient.
const TO_DEVICE: u8 = 0x00;
const TO_INTERFACE: u8 = 0x01;
const TO_ENDPOINT: u8 = 0x02;
const TO_HID: u8 = 0x21;
const FROM_DEVICE: u8 = 0x80;
const FROM_INTERFACE: u8 = 0x81;
const FROM_ENDPOINT: u8 = 0x82;
const FROM_HID: u8 = 0xa1;

const GET_STATUS: u8 = 0;
const CLEAR_FEATURE: u8 = 1;
const SET_FEATURE: u8 = 3;
const SET_ADDRESS: u8 = 5;
const GET_DESCRIPTOR: u8 = 6;
const GET_CONFIGURATION: u8 = 8;
const SET_CONFIGURATION: u8 = 9;
const GET_INTERFACE: u8 = 10;
const SET_INTERFACE: u8 = 11;
const HID_GET_REPORT: u8 = 1;
const HID_GET_IDLE: u8 = 2;
const HID_SET_IDLE: u8 = 10;

/// Why a transaction moved no data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// There is nothing to send yet.
    Nak,
    Stall,
    /// The packet is longer than the driver has allowed for.
    Babble,
    /// No such device or endpoint.
    Silence,
}

impl TabletV1 {
    pub fn is_polled(&self) -> bool {
        self.is_configured && self.polled_frames_left > 0
    }

    pub fn count_frame(&mut self) {
        self.frames_since_report = self.frames_since_report.saturating_add(1);
        self.polled_frames_left = self.polled_frames_left.saturating_sub(1);
        if self.polled_frames_left == 0 {
            // A driver that starts later must not get old clicks.
            self.reports.clear();
        }
    }

    /// Queues a report. The new report replaces the last queued one if the queue is full, or if the queued report only
    /// moved the pointer.
    pub fn queue(&mut self, report: Report) {
        let mut earlier = self.reports.iter().rev().chain(Some(&self.last_report));
        let is_motion = earlier.next().zip(earlier.next()).is_some_and(|(last, before)| {
            last.wheel == 0 && last.buttons == before.buttons && last.buttons == report.buttons
        });
        if is_motion || self.reports.len() >= REPORTS_MAX {
            self.reports.pop_back();
        }
        self.reports.push_back(report);
    }

    /// A SETUP transaction.
    pub fn set_up(&mut self, [kind, request, low, high, index, _, length @ ..]: [u8; 8]) {
        let length = usize::from(u16::from_le_bytes(length));
        let control = if kind & FROM_DEVICE != 0 {
            self.reply(kind, request, [low, high], index).map(|mut reply| {
                reply.truncate(length);
                ControlV1::Replying(reply)
            })
        } else if length == 0 {
            self.execute(kind, request, [low, high], index)
        } else {
            None
        };
        self.control = control.unwrap_or(ControlV1::Stalled);
    }

    fn reply(&self, kind: u8, request: u8, [low, high]: [u8; 2], index: u8) -> Option<Vec<u8>> {
        Some(match (kind, request) {
            (FROM_DEVICE | FROM_INTERFACE, GET_DESCRIPTOR) => descriptors::find(high, low)?,
            (FROM_DEVICE | FROM_INTERFACE, GET_STATUS) => vec![0, 0],
            (FROM_ENDPOINT, GET_STATUS) => {
                vec![u8::from(index == REPORT_ENDPOINT && self.is_halted), 0]
            }
            (FROM_DEVICE, GET_CONFIGURATION) => vec![self.is_configured.into()],
            (FROM_INTERFACE, GET_INTERFACE) => vec![0],
            (FROM_HID, HID_GET_REPORT) => encode(self.last_report),
            (FROM_HID, HID_GET_IDLE) => vec![self.idle_rate],
            _ => return None,
        })
    }

    fn execute(&mut self, kind: u8, request: u8, value: [u8; 2], index: u8) -> Option<ControlV1> {
        let mut address = self.address;
        match (kind, request, value) {
            (TO_DEVICE, SET_ADDRESS, [new @ ..=127, 0]) => address = new,
            (TO_DEVICE, SET_CONFIGURATION, [configuration @ (0 | 1), 0]) => {
                self.is_configured = configuration == 1;
                self.is_halted = false;
            }
            (TO_INTERFACE, SET_INTERFACE, [0, 0]) => self.is_halted = false,
            (TO_ENDPOINT, SET_FEATURE | CLEAR_FEATURE, [0, 0]) if index == REPORT_ENDPOINT => {
                self.is_halted = request == SET_FEATURE;
            }
            (TO_HID, HID_SET_IDLE, [_, rate]) => self.idle_rate = rate,
            _ => return None,
        }
        Some(ControlV1::Confirming { address })
    }

    /// An OUT transaction on the control endpoint. No request takes data, so it can only be a status stage.
    pub fn receive(&mut self, length: usize) -> Result<(), Refusal> {
        match (std::mem::take(&mut self.control), length) {
            (ControlV1::Replying(_), 0) => Ok(()),
            _ => Err(Refusal::Stall),
        }
    }

    /// An IN transaction for at most `room` bytes.
    pub fn send(&mut self, endpoint: u8, room: usize) -> Result<Vec<u8>, Refusal> {
        match endpoint {
            0 => self.send_control(room),
            1 if self.is_configured => self.send_report(room),
            _ => Err(Refusal::Silence),
        }
    }

    fn send_control(&mut self, room: usize) -> Result<Vec<u8>, Refusal> {
        match &mut self.control {
            ControlV1::Stalled => Err(Refusal::Stall),
            ControlV1::Replying(rest) => {
                let bytes = rest.len().min(room).min(CONTROL_PACKET_BYTES.into());
                Ok(rest.drain(..bytes).collect())
            }
            ControlV1::Confirming { address } => {
                self.address = *address;
                self.control = ControlV1::Stalled;
                Ok(Vec::new())
            }
        }
    }

    fn send_report(&mut self, room: usize) -> Result<Vec<u8>, Refusal> {
        if self.is_halted {
            return Err(Refusal::Stall);
        }
        self.polled_frames_left = POLLED_FRAMES;
        let idle_frames = 4 * u16::from(self.idle_rate);
        let is_repeat_due = idle_frames != 0 && self.frames_since_report >= idle_frames;
        let report = self.reports.pop_front().or(is_repeat_due.then_some(self.last_report));
        let report = report.ok_or(Refusal::Nak)?;
        self.last_report = Report { wheel: 0, ..report };
        self.frames_since_report = 0;
        if room < REPORT_BYTES { Err(Refusal::Babble) } else { Ok(encode(report)) }
    }

    pub fn check(&self) -> Result<(), StateError> {
        let is_long =
            matches!(&self.control, ControlV1::Replying(rest) if rest.len() > REPLY_BYTES_MAX);
        if is_long || self.reports.len() > REPORTS_MAX {
            Err(StateError::Malformed("the tablet's queue is too long"))
        } else {
            Ok(())
        }
    }
}

fn encode(Report { buttons, x, y, wheel }: Report) -> Vec<u8> {
    [&[buttons][..], &x.to_le_bytes(), &y.to_le_bytes(), &wheel.to_le_bytes()].concat()
}
