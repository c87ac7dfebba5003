//! The Bochs display interface (DISPI): registers of 16 bits that set a mode with a linear framebuffer.

use super::saved::DispiV1;
use crate::base::layout::VIDEO_RAM_BYTES;

pub const ID: u16 = 0;
pub const WIDTH: u16 = 1;
pub const HEIGHT: u16 = 2;
pub const DEPTH: u16 = 3;
pub const FLAGS: u16 = 4;
pub const BANK: u16 = 5;
pub const VIRTUAL_WIDTH: u16 = 6;
pub const VIRTUAL_HEIGHT: u16 = 7;
pub const X_OFFSET: u16 = 8;
pub const Y_OFFSET: u16 = 9;
pub const BANKS: u16 = 10;

const FIRST_ID: u16 = 0xb0c0;
const LAST_ID: u16 = 0xb0c5;

const ENABLED: u16 = 1;
/// While this flag is set, the width, height and depth registers read as their maximum values.
const SHOWS_LIMITS: u16 = 1 << 1;
const WIDE_DAC: u16 = 1 << 5;
const KEEPS_MEMORY: u16 = 1 << 7;

pub const BANK_BYTES: u32 = 1 << 16;
const RAM_BYTES: u32 = VIDEO_RAM_BYTES as u32;
const WIDTH_MAX: u16 = 4096;
const HEIGHT_MAX: u16 = 2304;
const DEPTH_MAX: u16 = 32;
/// The maximum number of pixels: as many as fit into video RAM at 32 bits each. The limit is the same at other depths,
/// so that a rendered picture is never larger than video RAM.
const PIXELS_MAX: u32 = RAM_BYTES / 4;

impl DispiV1 {
    pub(super) fn new() -> Self {
        Self { version: LAST_ID - FIRST_ID, ..Self::default() }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.flags & ENABLED != 0
    }

    /// Whether the palette's components have 8 bits instead of 6.
    pub(super) fn has_wide_dac(&self) -> bool {
        self.flags & WIDE_DAC != 0
    }

    /// Whether a guest could have produced this register state.
    pub(super) fn is_valid(&self) -> bool {
        *self == self.fitted()
            && self.version <= LAST_ID - FIRST_ID
            && u32::from(self.bank) < RAM_BYTES / BANK_BYTES
    }

    /// The bytes of video RAM that `pixels` occupy, in all planes together.
    pub(super) fn bytes_of(&self, pixels: u16) -> u32 {
        u32::from(pixels) * u32::from(self.depth).next_multiple_of(4) / 8
    }

    /// The distance between two rows in video RAM.
    pub(super) fn pitch(&self) -> u32 {
        self.bytes_of(self.virtual_width)
    }

    /// Where the picture begins in video RAM. Planar modes pan by eight pixels.
    pub(super) fn start(&self) -> u64 {
        let x = if self.depth == 4 { self.x_offset & !7 } else { self.x_offset };
        u64::from(self.y_offset) * u64::from(self.pitch()) + u64::from(self.bytes_of(x))
    }

    fn virtual_height(&self) -> u16 {
        u16::try_from(RAM_BYTES.checked_div(self.pitch()).unwrap_or(0)).unwrap_or(u16::MAX)
    }

    pub(super) fn read(&self, index: u16) -> u16 {
        let shows_limits = self.flags & SHOWS_LIMITS != 0;
        match index {
            ID => FIRST_ID + self.version,
            WIDTH if shows_limits => WIDTH_MAX,
            HEIGHT if shows_limits => HEIGHT_MAX,
            DEPTH if shows_limits => DEPTH_MAX,
            WIDTH => self.width,
            HEIGHT => self.height,
            DEPTH => self.depth,
            FLAGS => self.flags,
            BANK => self.bank,
            VIRTUAL_WIDTH => self.virtual_width,
            VIRTUAL_HEIGHT if self.is_enabled() => self.virtual_height(),
            X_OFFSET => self.x_offset,
            Y_OFFSET => self.y_offset,
            BANKS => (RAM_BYTES / BANK_BYTES) as u16,
            _ => 0,
        }
    }

    /// Writes a register. Returns how many bytes at the start of video RAM must be cleared.
    pub(super) fn write(&mut self, index: u16, value: u16) -> u32 {
        let switches_on = index == FLAGS && value & ENABLED != 0 && !self.is_enabled();
        match index {
            ID if (FIRST_ID..=LAST_ID).contains(&value) => self.version = value - FIRST_ID,
            WIDTH => self.width = value,
            HEIGHT => self.height = value,
            DEPTH => self.depth = value,
            FLAGS => self.flags = value,
            BANK => self.bank = value % (RAM_BYTES / BANK_BYTES) as u16,
            VIRTUAL_WIDTH => self.virtual_width = value,
            X_OFFSET => self.x_offset = value,
            Y_OFFSET => self.y_offset = value,
            _ => {}
        }
        if switches_on {
            self.virtual_width = 0;
            self.x_offset = 0;
            self.y_offset = 0;
        }
        *self = self.fitted();
        if switches_on && value & KEEPS_MEMORY == 0 {
            self.pitch() * u32::from(self.height)
        } else {
            0
        }
    }

    /// Adjusts the registers to the nearest mode whose picture lies within video RAM.
    fn fitted(mut self) -> Self {
        if !self.is_enabled() {
            return self;
        }
        if ![4, 8, 15, 16, 24, 32].contains(&self.depth) {
            self.depth = 8;
        }
        let step = if self.depth == 4 { 8 } else { 1 };
        self.width = self.width.clamp(8, WIDTH_MAX) / step * step;
        self.virtual_width = self.virtual_width.max(self.width) / step * step;
        let rows = (PIXELS_MAX / u32::from(self.width)).min(HEIGHT_MAX.into()) as u16;
        self.height = self.height.clamp(1, rows.min(self.virtual_height()));
        let rows_before_last = u64::from(self.height - 1) * u64::from(self.pitch());
        let bytes = rows_before_last + u64::from(self.bytes_of(self.width));
        if self.start() + bytes > VIDEO_RAM_BYTES {
            self.x_offset = 0;
            self.y_offset = 0;
        }
        self
    }
}
