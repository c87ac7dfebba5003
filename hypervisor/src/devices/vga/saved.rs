//! The saved state of the graphics adapter. Video RAM is saved with guest memory.

use serde::{Deserialize, Serialize};

use crate::devices::saved::SavedForm;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VgaV1 {
    pub config: Vec<u8>,
    pub registers: RegistersV1,
    pub dispi: DispiV1,
}

impl SavedForm for VgaV1 {
    const KIND: &'static str = "vga";
    const VERSION: u32 = 1;
}

/// The registers of the original VGA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistersV1 {
    pub misc: u8,
    pub feature: u8,
    /// The retrace state that the next read of the input status reports.
    pub is_in_retrace: bool,
    pub sequencer_index: u8,
    pub sequencer: [u8; 5],
    pub graphics_index: u8,
    pub graphics: [u8; 9],
    pub crtc_index: u8,
    pub crtc: [u8; 25],
    /// The attribute controller's index register, including the bit that turns the picture on.
    pub attribute_index: u8,
    /// The flip-flop of port 0x3c0: true if the next write is a register's value, and false if it is an index.
    pub attribute_takes_data: bool,
    pub attribute: [u8; 21],
    /// One byte of each plane, loaded by the guest's last read of the VGA memory window.
    pub latches: [u8; 4],
    pub dac: DacV1,
}

/// The palette and its ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DacV1 {
    pub mask: u8,
    pub read_index: u8,
    pub write_index: u8,
    /// Whether the guest has set `read_index` more recently than `write_index`.
    pub is_reading: bool,
    /// Which of red, green and blue comes next.
    pub component: u8,
    /// The components of a colour that is being written.
    pub pending: [u8; 3],
    /// The palette's 256 colours, each as red, green and blue.
    pub colors: Vec<[u8; 3]>,
}

/// The Bochs display interface, and QEMU's extension of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DispiV1 {
    pub index: u16,
    /// The version of the display interface, which is the last hexadecimal digit of its ID register.
    pub version: u16,
    pub width: u16,
    pub height: u16,
    pub depth: u16,
    pub flags: u16,
    /// The 64 KiB bank of video RAM that the legacy window shows.
    pub bank: u16,
    pub virtual_width: u16,
    pub x_offset: u16,
    pub y_offset: u16,
    pub is_big_endian: bool,
}
