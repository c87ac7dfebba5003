//! The saved state of the USB controller and the tablet. A save always happens between two frames.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::devices::saved::SavedForm;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UhciV1 {
    pub(super) config: Vec<u8>,
    pub(super) controller: ControllerV1,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControllerV1 {
    pub command: u8,
    /// The events that the driver has not acknowledged. The bits are the same as in `enabled_interrupts`.
    pub events: u8,
    /// The bits of the status register that report fatal errors.
    pub errors: u8,
    pub enabled_interrupts: u8,
    pub frame: u16,
    pub frame_list: u32,
    pub frame_length: u8,
    pub ports: [u16; 2],
    pub tablet: TabletV1,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TabletV1 {
    pub address: u8,
    pub is_configured: bool,
    /// Whether the interrupt endpoint stalls.
    pub is_halted: bool,
    pub control: ControlV1,
    /// The interval at which the last report is repeated, in units of 4 ms; 0 means never.
    pub idle_rate: u8,
    pub frames_since_report: u16,
    /// The number of frames until the tablet no longer counts as polled by a driver.
    pub polled_frames_left: u16,
    pub last_report: Report,
    pub reports: VecDeque<Report>,
}

/// The stage of a control transfer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlV1 {
    /// There is no request, or it was refused.
    #[default]
    Stalled,
    /// The part of the reply that the guest has not read yet.
    Replying(Vec<u8>),
    /// A request without data has been executed, and awaits its status stage. After that stage, the tablet's USB
    /// address is `address`.
    Confirming { address: u8 },
}

/// The state of the pointer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Bits 0 to 2 are left, right and middle.
    pub buttons: u8,
    pub x: u16,
    pub y: u16,
    /// The number of steps that the wheel has turned up since the last report.
    pub wheel: i8,
}

impl SavedForm for UhciV1 {
    const KIND: &'static str = "uhci";
    const VERSION: u32 = 1;
}
