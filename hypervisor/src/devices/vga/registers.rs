//! The ports of the original VGA, 0x3b0 to 0x3df, and the names of the registers behind them.

use super::saved::{DacV1, RegistersV1};

pub const SEQUENCER_CLOCKING: usize = 1;
pub const SEQUENCER_PLANE_MASK: usize = 2;
pub const SEQUENCER_FONTS: usize = 3;
pub const SEQUENCER_MEMORY: usize = 4;

pub const GRAPHICS_SET_RESET: usize = 0;
pub const GRAPHICS_ENABLE_SET_RESET: usize = 1;
pub const GRAPHICS_COMPARE: usize = 2;
pub const GRAPHICS_ROTATE: usize = 3;
pub const GRAPHICS_READ_PLANE: usize = 4;
pub const GRAPHICS_MODE: usize = 5;
pub const GRAPHICS_MISC: usize = 6;
pub const GRAPHICS_COMPARE_MASK: usize = 7;
pub const GRAPHICS_BIT_MASK: usize = 8;

pub const CRTC_LAST_COLUMN: usize = 0x01;
pub const CRTC_OVERFLOW: usize = 0x07;
pub const CRTC_PRESET_ROW: usize = 0x08;
pub const CRTC_MAX_SCAN: usize = 0x09;
pub const CRTC_CURSOR_TOP: usize = 0x0a;
pub const CRTC_CURSOR_BOTTOM: usize = 0x0b;
/// The start address of the picture, in two registers with the high byte first.
pub const CRTC_START: usize = 0x0c;
/// The cursor's position, in two registers with the high byte first.
pub const CRTC_CURSOR: usize = 0x0e;
const CRTC_RETRACE_END: usize = 0x11;
pub const CRTC_LAST_LINE: usize = 0x12;
pub const CRTC_OFFSET: usize = 0x13;
pub const CRTC_UNDERLINE: usize = 0x14;
pub const CRTC_MODE: usize = 0x17;
pub const CRTC_LINE_COMPARE: usize = 0x18;

pub const ATTRIBUTE_MODE: usize = 0x10;
const ATTRIBUTE_PLANE_MASK: usize = 0x12;
pub const ATTRIBUTE_PANNING: usize = 0x13;
const ATTRIBUTE_COLOR_SELECT: usize = 0x14;

/// The mask of the implemented bits of each register.
const SEQUENCER_BITS: [u8; 5] = [0x03, 0x3d, 0x0f, 0x3f, 0x0e];
const GRAPHICS_BITS: [u8; 9] = [0x0f, 0x0f, 0x0f, 0x1f, 0x03, 0x7b, 0x0f, 0x0f, 0xff];

const COLORS: usize = 256;
/// The input status bits for vertical retrace and display disabled.
const RETRACE: u8 = 0x09;

pub fn bit(register: u8, index: u8) -> bool {
    register >> index & 1 != 0
}

fn get(registers: &[u8], index: u8) -> u8 {
    registers.get(usize::from(index)).copied().unwrap_or(0)
}

fn set(registers: &mut [u8], index: u8, value: u8) {
    if let Some(register) = registers.get_mut(usize::from(index)) {
        *register = value;
    }
}

impl RegistersV1 {
    /// The CRTC's index port, which depends on whether colour or monochrome addressing is selected.
    fn crtc_port(&self) -> u16 {
        if bit(self.misc, 0) { 0x3d4 } else { 0x3b4 }
    }

    pub(super) fn read(&mut self, port: u16) -> u8 {
        match port {
            0x3c0 => self.attribute_index,
            0x3c1 => get(&self.attribute, self.attribute_index & 0x1f),
            0x3c2 => 0,
            0x3c4 => self.sequencer_index,
            0x3c5 => get(&self.sequencer, self.sequencer_index),
            0x3c6..=0x3c9 => self.dac.read(port),
            0x3ca => self.feature,
            0x3cc => self.misc,
            0x3ce => self.graphics_index,
            0x3cf => get(&self.graphics, self.graphics_index),
            // The input status register responds at both its monochrome and its colour port, because some drivers use
            // the colour port without selecting colour addressing.
            0x3ba | 0x3da => {
                self.attribute_takes_data = false;
                // The retrace bit toggles on each read, so that a guest that waits for either state continues.
                let was_in_retrace = self.is_in_retrace;
                self.is_in_retrace = !was_in_retrace;
                if was_in_retrace { RETRACE } else { 0 }
            }
            _ if port == self.crtc_port() => self.crtc_index,
            _ if port == self.crtc_port() + 1 => get(&self.crtc, self.crtc_index),
            _ => 0xff,
        }
    }

    pub(super) fn write(&mut self, port: u16, value: u8) {
        match port {
            0x3c0 => self.write_attribute(value),
            0x3c2 => self.misc = value,
            0x3c4 => self.sequencer_index = value & 0x07,
            0x3c5 => {
                let index = self.sequencer_index;
                set(&mut self.sequencer, index, value & get(&SEQUENCER_BITS, index));
            }
            0x3c6..=0x3c9 => self.dac.write(port, value),
            0x3ce => self.graphics_index = value & 0x0f,
            0x3cf => {
                let index = self.graphics_index;
                set(&mut self.graphics, index, value & get(&GRAPHICS_BITS, index));
            }
            0x3ba | 0x3da => self.feature = value,
            _ if port == self.crtc_port() => self.crtc_index = value,
            _ if port == self.crtc_port() + 1 => self.write_crtc(value),
            _ => {}
        }
    }

    fn write_attribute(&mut self, value: u8) {
        if self.attribute_takes_data {
            set(&mut self.attribute, self.attribute_index & 0x1f, value)
        } else {
            self.attribute_index = value & 0x3f
        }
        self.attribute_takes_data ^= true;
    }

    /// Writes the selected CRTC register. The guest can write-protect the first eight registers, except for one bit of
    /// the line compare value.
    fn write_crtc(&mut self, value: u8) {
        let index = self.crtc_index;
        let writable = match (bit(self.crtc[CRTC_RETRACE_END], 7), usize::from(index)) {
            (true, ..CRTC_OVERFLOW) => 0,
            (true, CRTC_OVERFLOW) => 0x10,
            _ => 0xff,
        };
        let value = get(&self.crtc, index) & !writable | value & writable;
        set(&mut self.crtc, index, value);
    }

    /// Whether the attribute controller shows a picture.
    pub(super) fn is_picture_on(&self) -> bool {
        bit(self.attribute_index, 5)
    }

    /// Maps one of the 16 attribute colours to its index in the palette.
    pub(super) fn palette_index(&self, color: u8) -> u8 {
        let entry = get(&self.attribute, color & self.attribute[ATTRIBUTE_PLANE_MASK] & 0x0f);
        let page = self.attribute[ATTRIBUTE_COLOR_SELECT] << 4;
        let from_entry = if bit(self.attribute[ATTRIBUTE_MODE], 7) { 0x0f } else { 0x3f };
        entry & from_entry | page & !from_entry
    }
}

impl Default for DacV1 {
    fn default() -> Self {
        Self {
            mask: 0xff,
            read_index: 0,
            write_index: 0,
            is_reading: false,
            component: 0,
            pending: [0; 3],
            colors: vec![[0; 3]; COLORS],
        }
    }
}

impl DacV1 {
    pub(super) fn is_valid(&self) -> bool {
        self.colors.len() == COLORS && self.component < 3
    }

    fn read(&mut self, port: u16) -> u8 {
        match port {
            0x3c6 => self.mask,
            0x3c7 => 3 * u8::from(self.is_reading),
            0x3c8 => self.write_index,
            _ => {
                let value = self.colors[usize::from(self.read_index)][usize::from(self.component)];
                if self.advance() {
                    self.read_index = self.read_index.wrapping_add(1);
                }
                value
            }
        }
    }

    fn write(&mut self, port: u16, value: u8) {
        match port {
            0x3c6 => self.mask = value,
            0x3c7 => (self.read_index, self.component, self.is_reading) = (value, 0, true),
            0x3c8 => (self.write_index, self.component, self.is_reading) = (value, 0, false),
            _ => {
                self.pending[usize::from(self.component)] = value;
                if self.advance() {
                    self.colors[usize::from(self.write_index)] = self.pending;
                    self.write_index = self.write_index.wrapping_add(1);
                }
            }
        }
    }

    /// Advances to the next colour component. Returns true after blue, the last one.
    fn advance(&mut self) -> bool {
        self.component = (self.component + 1) % 3;
        self.component == 0
    }
}
