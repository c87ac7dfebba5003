//! The graphics adapter: the standard VGA of Bochs and QEMU (QEMU: docs/specs/standard-vga.rst).
//!
//! ```text
//! BAR 0          video RAM, mapped into the guest
//! BAR 2  0x000   EDID
//!        0x400   the ports 0x3c0 to 0x3df
//!        0x500   the DISPI registers, 2 bytes each
//!        0x600   the size of this extension, 4 bytes; the framebuffer's byte order, 4 bytes
//! 0x1ce, 0x1cf   DISPI index and data
//! 0x3b0..0x3e0   the ports of the original VGA
//! 0xa0000        its window into video RAM
//! ```
//!
//! It has no thread and no interrupt. A picture is rendered only when [`Vga::render`] is called.

mod dispi;
mod edid;
mod linear;
mod memory;
mod palette;
mod registers;
mod saved;
mod scan;
#[cfg(test)]
mod tests;

pub use saved::VgaV1;

use std::ops::Range;
use std::sync::Arc;

use bellwether_screen::{FrameError, Framebuffer};
use parking_lot::Mutex;

use super::pci::{ConfigSpace, PciDevice};
use super::saved::SavedDevice;
use super::warnings::Warnings;
use super::{MemoryDevice, PortDevice, to_number};
use crate::GuestMemory;
use crate::base::layout::VIDEO_RAM_BYTES;
use crate::devices::StateError;
use crate::kvm::{GuestEnd, KvmError};
use memory::{VideoRam, Window};
use palette::Palette;
use saved::{DispiV1, RegistersV1};

const FRAMEBUFFER_BAR: u8 = 0;
const REGISTERS_BAR: u8 = 2;
const REGISTERS_BYTES: u32 = 0x1000;

const MAPPED_PORTS: Range<u64> = 0x400..0x420;
const FIRST_MAPPED_PORT: u16 = 0x3c0;
const MAPPED_DISPI: Range<u64> = 0x500..0x516;
const EXTENSION: Range<u64> = 0x600..0x608;
const BYTE_ORDER: u64 = 0x604;
/// The two values of the byte order register. All four of its bytes hold the same value.
const BIG_ENDIAN: u8 = 0xbe;
const LITTLE_ENDIAN: u8 = 0x1e;

/// The size of the black screen before a mode is set.
const BLANK_SIZE: (u32, u32) = (720, 400);

/// Maps video RAM into the guest at an address, or unmaps it.
pub type MapVideo = Box<dyn Fn(Option<u64>) -> Result<(), KvmError> + Send + Sync>;

pub struct Vga {
    /// The configuration space has its own lock, because every access to any BAR reads the configuration space. Such an
    /// access must not wait for the `state` lock, whose holder can block on video RAM.
    config: Mutex<ConfigSpace>,
    state: Mutex<State>,
    ram: VideoRam,
    map_video: MapVideo,
    warnings: Warnings,
}

#[derive(Clone)]
struct State {
    registers: RegistersV1,
    dispi: DispiV1,
}

impl State {
    /// The width and height, if a mode is set.
    fn size(&self) -> Option<(u32, u32)> {
        if self.dispi.is_enabled() {
            Some((self.dispi.width.into(), self.dispi.height.into()))
        } else {
            scan::Mode(&self.registers).size()
        }
    }
}

impl Vga {
    pub const PORTS: Range<u16> = 0x3b0..0x3e0;
    pub const DISPI_PORTS: Range<u16> = 0x1ce..0x1d0;
    pub const WINDOW: Range<u64> = 0xa_0000..0xc_0000;

    /// Creates the adapter in its power-on state. `memory` must include video RAM, but this call does not access it.
    pub fn new(memory: GuestMemory, map_video: MapVideo) -> Self {
        Self {
            config: Mutex::new(new_config()),
            state: Mutex::new(State { registers: RegistersV1::default(), dispi: DispiV1::new() }),
            ram: VideoRam(memory),
            map_video,
            warnings: Warnings::default(),
        }
    }

    /// The screen's width and height. This may block, because a vCPU holds the same lock while it waits for a page of
    /// video RAM to be restored.
    pub fn size(&self) -> (u32, u32) {
        self.state.lock().size().unwrap_or(BLANK_SIZE)
    }

    /// Renders the current screen from video RAM. For a VM that is being restored, call this only after the state file
    /// has been loaded. The call may block while pages of video RAM are still being read from that file.
    pub fn render(&self) -> Result<Framebuffer, FrameError> {
        let state = self.state.lock().clone();
        let (size, State { registers, dispi }) = (state.size(), state);
        let (width, height) = size.unwrap_or(BLANK_SIZE);
        let mut screen = Framebuffer::new(width, height)?;
        if size.is_some() && registers.is_picture_on() {
            let palette = Palette::new(&registers, &dispi);
            let (pixels, _) = screen.pixels_mut().as_chunks_mut();
            if dispi.is_enabled() {
                linear::render(&dispi, &palette, &self.ram, pixels)
            } else {
                scan::Mode(&registers).render(&palette, &self.ram, pixels, width as usize)
            }
        }
        Ok(screen)
    }

    /// Changes the configuration space, and remaps video RAM to match its BAR.
    fn configure(&self, change: impl FnOnce(&mut ConfigSpace)) {
        let mut config = self.config.lock();
        let before = config.memory_bar(FRAMEBUFFER_BAR);
        change(&mut config);
        let address = config.memory_bar(FRAMEBUFFER_BAR);
        if address != before
            && let Err(error) = (self.map_video)(address)
            && self.warnings.may_warn()
        {
            tracing::warn!(%error, ?address, "cannot map the framebuffer where the guest has put it");
        }
    }

    /// Reads consecutive ports from `first` on. A wide access is split into one access per byte.
    fn read_ports(&self, first: u16, data: &mut [u8]) {
        let mut state = self.state.lock();
        (first..).zip(data).for_each(|(port, byte)| *byte = state.registers.read(port));
    }

    fn write_ports(&self, first: u16, data: &[u8]) {
        let mut state = self.state.lock();
        (first..).zip(data).for_each(|(port, byte)| state.registers.write(port, *byte));
    }

    fn write_dispi(&self, state: &mut State, index: u16, data: &[u8]) {
        self.ram.clear(state.dispi.write(index, to_number(data) as u16));
    }

    fn window<'a>(&'a self, state: &'a mut State) -> Window<'a> {
        Window { registers: &mut state.registers, dispi: &state.dispi, ram: &self.ram }
    }
}

fn new_config() -> ConfigSpace {
    let mut config = ConfigSpace::new(0x1234, 0x1111, 0x03_0000);
    // Linux looks for the extension registers from this revision on.
    config.set_revision(2);
    config.set_subsystem(0x1af4, 0x1100);
    config.add_memory_bar(FRAMEBUFFER_BAR, VIDEO_RAM_BYTES as u32, true);
    config.add_memory_bar(REGISTERS_BAR, REGISTERS_BYTES, false);
    // Firmware treats an adapter as the primary one only if it can enable I/O in the command register.
    config.allow(0x04, &[0b111]);
    config
}

impl PciDevice for Vga {
    fn config_read(&self, register: u8, data: &mut [u8]) {
        self.config.lock().read(register, data);
    }

    fn config_write(&self, register: u8, data: &[u8]) {
        self.configure(|config| config.write(register, data));
    }

    fn bar_offset(&self, address: u64) -> Option<u64> {
        let offset = address.checked_sub(self.config.lock().memory_bar(REGISTERS_BAR)?)?;
        (offset < REGISTERS_BYTES.into()).then_some(offset)
    }

    fn bar_read(&self, offset: u64, data: &mut [u8]) {
        if MAPPED_PORTS.contains(&offset) {
            return self.read_ports(FIRST_MAPPED_PORT + (offset - MAPPED_PORTS.start) as u16, data);
        }
        let dispi = self.state.lock().dispi;
        for (at, byte) in (offset..).zip(data) {
            *byte = if at < MAPPED_PORTS.start {
                edid::edid().get(at as usize).copied().unwrap_or(0)
            } else if MAPPED_DISPI.contains(&at) {
                dispi.read((at - MAPPED_DISPI.start) as u16 / 2).to_le_bytes()[at as usize % 2]
            } else if (BYTE_ORDER..EXTENSION.end).contains(&at) {
                if dispi.is_big_endian { BIG_ENDIAN } else { LITTLE_ENDIAN }
            } else if at == EXTENSION.start {
                (EXTENSION.end - EXTENSION.start) as u8
            } else {
                0
            };
        }
    }

    fn bar_write(&self, offset: u64, data: &[u8]) {
        if MAPPED_PORTS.contains(&offset) {
            self.write_ports(FIRST_MAPPED_PORT + (offset - MAPPED_PORTS.start) as u16, data);
        } else if MAPPED_DISPI.contains(&offset) {
            let mut state = self.state.lock();
            for (index, word) in ((offset - MAPPED_DISPI.start) as u16 / 2..).zip(data.chunks(2)) {
                self.write_dispi(&mut state, index, word);
            }
        } else if offset == BYTE_ORDER && (data == [BIG_ENDIAN; 4] || data == [LITTLE_ENDIAN; 4]) {
            self.state.lock().dispi.is_big_endian = data[0] == BIG_ENDIAN;
        }
    }
}

/// Serves the ports [`Vga::PORTS`].
impl PortDevice for Vga {
    fn read(&self, offset: u16, data: &mut [u8]) {
        self.read_ports(Self::PORTS.start + offset, data);
    }

    fn write(&self, offset: u16, data: &[u8]) -> Option<GuestEnd> {
        self.write_ports(Self::PORTS.start + offset, data);
        None
    }
}

/// Serves the ports [`Vga::DISPI_PORTS`]. Each of the two is 16 bits wide, although their addresses differ by only one.
pub struct DispiPorts(pub Arc<Vga>);

impl PortDevice for DispiPorts {
    fn read(&self, offset: u16, data: &mut [u8]) {
        let dispi = self.0.state.lock().dispi;
        let value = if offset == 0 { dispi.index } else { dispi.read(dispi.index) };
        data.fill(0);
        data.iter_mut().zip(value.to_le_bytes()).for_each(|(to, from)| *to = from);
    }

    fn write(&self, offset: u16, data: &[u8]) -> Option<GuestEnd> {
        let mut state = self.0.state.lock();
        match (offset, state.dispi.index) {
            (0, _) => state.dispi.index = to_number(data) as u16,
            (_, index) => self.0.write_dispi(&mut state, index, data),
        }
        None
    }
}

/// Serves the addresses in [`Vga::WINDOW`].
impl MemoryDevice for Vga {
    fn read(&self, offset: u64, data: &mut [u8]) {
        let mut state = self.state.lock();
        let mut window = self.window(&mut state);
        (offset..).zip(data).for_each(|(at, byte)| *byte = window.read(at));
    }

    fn write(&self, offset: u64, data: &[u8]) {
        let mut state = self.state.lock();
        let window = self.window(&mut state);
        (offset..).zip(data).for_each(|(at, byte)| window.write(at, *byte));
    }
}

impl SavedDevice for Vga {
    type Form = VgaV1;

    fn save(&self) -> VgaV1 {
        let State { registers, dispi } = self.state.lock().clone();
        VgaV1 { config: self.config.lock().save(), registers, dispi }
    }

    fn restore(&self, saved: &VgaV1) -> Result<(), StateError> {
        let mut restored = new_config();
        restored.restore(&saved.config)?;
        if !saved.registers.dac.is_valid() {
            return Err(StateError::Malformed("the saved palette is malformed"));
        }
        if !saved.dispi.is_valid() {
            return Err(StateError::Malformed(
                "the saved display mode is not one that this adapter can set",
            ));
        }
        *self.state.lock() = State { registers: saved.registers.clone(), dispi: saved.dispi };
        self.configure(|config| *config = restored);
        Ok(())
    }
}
