//! The saved state of the i8042 and its devices, including the bytes that the guest has not read yet.

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::devices::saved::SavedForm;

/// One of the i8042's two ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Channel {
    Keyboard,
    Mouse,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ps2V1 {
    /// The controller's RAM. Byte 0 is its configuration.
    pub(super) ram: [u8; 32],
    /// The command that waits for its parameter.
    pub(super) command: Option<u8>,
    /// Whether the last write went to the command port.
    pub(super) was_command: bool,
    /// The controller's own reply, and the port that it appears to come from.
    pub(super) reply: Option<(Channel, u8)>,
    /// The device whose next byte is in the output buffer.
    pub(super) sender: Option<Channel>,
    /// The last byte read, which a read of the empty output buffer returns again.
    pub(super) last_read: u8,
    pub(super) keyboard: KeyboardV1,
    pub(super) mouse: MouseV1,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyboardV1 {
    /// The command that waits for its parameter.
    pub command: Option<u8>,
    pub is_disabled: bool,
    /// Whether the keyboard uses scan code set 1 instead of set 2.
    pub uses_set_1: bool,
    pub leds: u8,
    pub last_sent: u8,
    pub replies: VecDeque<u8>,
    pub scan_codes: VecDeque<u8>,
    /// The keys that are down.
    pub pressed: BTreeSet<u32>,
    /// Set if Print Screen was pressed together with Alt, which turns it into SysRq.
    pub is_sysrq: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MouseV1 {
    /// The command that waits for its parameter.
    pub command: Option<u8>,
    pub is_enabled: bool,
    /// Remote mode: the mouse sends packets only on request.
    pub is_remote: bool,
    /// Wrap mode: the mouse echoes the bytes that it receives.
    pub is_wrapping: bool,
    pub is_scaled: bool,
    pub has_wheel: bool,
    pub resolution: u8,
    /// The last three sample rates that the driver has set. The most recent one applies.
    pub rates: [u8; 3],
    pub buttons: u8,
    pub sent_buttons: u8,
    /// The motion that has not been put into a packet yet. The positive directions are right, up, and wheel down.
    pub motion: [i16; 3],
    pub output: VecDeque<u8>,
}

impl SavedForm for Ps2V1 {
    const KIND: &'static str = "i8042";
    const VERSION: u32 = 1;
}
