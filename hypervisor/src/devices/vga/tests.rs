//! Drives the adapter as firmware and Linux do, and looks at the picture.

use std::sync::mpsc::{Receiver, channel};

use bellwether_memory::GuestRam;
use bellwether_statefile::MemoryRegion;
use vm_memory::bitmap::Bitmap;
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use super::dispi::{
    BANK, BANKS, DEPTH, FLAGS, HEIGHT, ID, VIRTUAL_WIDTH, WIDTH, X_OFFSET, Y_OFFSET,
};
use super::*;
use crate::base::layout::VIDEO_RAM;
use crate::devices::saved::{decode, encode};

const SEQUENCER: u16 = 0x3c4;
const GRAPHICS: u16 = 0x3ce;
const CRTC: u16 = 0x3d4;

const BLACK: u32 = 0;
const BLUE: u32 = 0x00_00ff;
const GREEN: u32 = 0x00_ff00;
const RED: u32 = 0xff_0000;
const WHITE: u32 = 0xff_ffff;

struct Driver {
    vga: Arc<Vga>,
    ram: GuestRam,
    mapped: Receiver<Option<u64>>,
}

impl Driver {
    fn new() -> Self {
        let region = MemoryRegion { start: VIDEO_RAM, length: VIDEO_RAM_BYTES };
        let ram = GuestRam::with_regions(&[region]).unwrap();
        let (map, mapped) = channel();
        let map_video: MapVideo = Box::new(move |address| {
            map.send(address).unwrap();
            Ok(())
        });
        Self { vga: Arc::new(Vga::new(ram.memory().clone(), map_video)), ram, mapped }
    }

    /// One of the BIOS's modes, with a palette in which bits 0 to 2 of a colour are blue, green and red.
    fn in_mode(mode: u8) -> Self {
        // The register values of each mode. Sequencer: clocking and memory mode. Graphics controller: mode and memory
        // map. CRTC: columns, overflow, maximum scan line, last line, offset and addressing. Attribute controller: mode
        // and panning.
        let (sequencer, graphics, crtc, attribute) = match mode {
            0x03 => ([0, 2], [0x10, 0x0e], [79, 0x1f, 0x4f, 0x8f, 40, 0xa3], [0x0c, 8]),
            0x04 => ([9, 2], [0x30, 0x0f], [39, 0x1f, 0xc1, 0x8f, 20, 0xa2], [0x01, 0]),
            0x12 => ([1, 6], [0x00, 0x05], [79, 0x3e, 0x40, 0xdf, 40, 0xe3], [0x01, 0]),
            _ => ([1, 14], [0x40, 0x05], [79, 0x1f, 0x41, 0x8f, 40, 0xa3], [0x41, 0]),
        };
        let driver = Self::new();
        driver.out(0x3c2, &[0x67]);
        driver.set(SEQUENCER, [1, 4].into_iter().zip(sequencer).chain([(2, 0x0f)]));
        driver.set(GRAPHICS, [5, 6].into_iter().zip(graphics).chain([(7, 0x0f), (8, 0xff)]));
        driver.set(CRTC, [1, 7, 9, 0x12, 0x13, 0x17].into_iter().zip(crtc));
        driver.set(CRTC, [(0x0a, 0x20), (0x14, 0x1f), (0x18, 0xff)]);
        (0..16).for_each(|color| driver.set_attribute(color, color));
        for (index, value) in [(0x10, attribute[0]), (0x12, 0x0f), (0x13, attribute[1])] {
            driver.set_attribute(index, value);
        }
        driver.out(0x3c8, &[0]);
        for color in 0..8 {
            for bit in [2, 1, 0] {
                driver.out(0x3c9, &[(color >> bit & 1) * 63]);
            }
        }
        driver
    }

    fn out(&self, port: u16, data: &[u8]) {
        PortDevice::write(&*self.vga, port - Vga::PORTS.start, data);
    }

    fn input(&self, port: u16) -> u8 {
        let mut data = [0];
        PortDevice::read(&*self.vga, port - Vga::PORTS.start, &mut data);
        data[0]
    }

    fn set(&self, port: u16, registers: impl IntoIterator<Item = (u8, u8)>) {
        registers.into_iter().for_each(|(index, value)| self.out(port, &[index, value]));
    }

    fn set_attribute(&self, index: u8, value: u8) {
        self.input(0x3da);
        for byte in [index, value, 0x20] {
            self.out(0x3c0, &[byte]);
        }
    }

    fn dispi(&self, index: u16) -> u16 {
        let (ports, mut data) = (DispiPorts(Arc::clone(&self.vga)), [0; 2]);
        ports.write(0, &index.to_le_bytes());
        ports.read(1, &mut data);
        u16::from_le_bytes(data)
    }

    fn set_dispi(&self, registers: &[(u16, u16)]) {
        let ports = DispiPorts(Arc::clone(&self.vga));
        for (index, value) in registers {
            ports.write(0, &index.to_le_bytes());
            ports.write(1, &value.to_le_bytes());
        }
    }

    fn set_linear(&self, width: u16, height: u16, depth: u16) {
        self.set_dispi(&[
            (FLAGS, 0),
            (WIDTH, width),
            (HEIGHT, height),
            (DEPTH, depth),
            (FLAGS, 0x41),
        ]);
    }

    fn poke(&self, address: u64, data: &[u8]) {
        MemoryDevice::write(&*self.vga, address - Vga::WINDOW.start, data);
    }

    fn peek(&self, address: u64) -> u8 {
        let mut data = [0];
        MemoryDevice::read(&*self.vga, address - Vga::WINDOW.start, &mut data);
        data[0]
    }

    /// Writes through the linear framebuffer.
    fn draw(&self, offset: u64, bytes: &[u8]) {
        self.ram.memory().write_slice(bytes, GuestAddress(VIDEO_RAM + offset)).unwrap();
    }

    fn cell(&self, index: u64) -> [u8; 4] {
        self.ram.memory().read_obj(GuestAddress(VIDEO_RAM + index * 4)).unwrap()
    }

    /// Loads the first line of a glyph.
    fn load_glyph(&self, address: u64, pattern: u8) {
        self.set(SEQUENCER, [(2, 4), (4, 7)]);
        self.set(GRAPHICS, [(5, 0), (6, 4)]);
        self.poke(0xa_0000 + address, &[pattern]);
        self.set(SEQUENCER, [(2, 3), (4, 3)]);
        self.set(GRAPHICS, [(5, 0x10), (6, 0x0e)]);
    }

    /// The colours of pixels in a row.
    fn colors<const N: usize>(&self, x: u32, y: u32) -> [u32; N] {
        let screen = self.vga.render().unwrap();
        std::array::from_fn(|index| screen.color(x + index as u32, y).unwrap())
    }
}

#[test]
fn text_is_drawn_with_the_loaded_font() {
    let driver = Driver::in_mode(0x03);
    assert_eq!(driver.vga.size(), (720, 400));
    driver.load_glyph(0x41 * 32, 0b1000_0001);
    driver.load_glyph(0xc4 * 32, 0b0000_0001);
    // The second row, in red on blue. The second character also blinks.
    driver.poke(0xb_8000 + 160, &[0x41, 0x14, 0xc4, 0x94]);
    assert_eq!((driver.peek(0xb_8000 + 161), driver.peek(0xa_0000)), (0x14, 0xff));
    assert_eq!(driver.colors(0, 16), [RED, BLUE]);
    assert_eq!(driver.colors(7, 16), [RED, BLUE, BLUE]);
    assert_eq!(driver.colors(15, 16), [BLUE, RED, RED, BLACK]);
    assert_eq!(driver.colors(0, 17), [BLUE]);

    driver.load_glyph(0x6000 + 0x41 * 32, 0b0100_0000);
    driver.set(SEQUENCER, [(3, 0b01_0001)]);
    assert_eq!(driver.colors(0, 16), [BLUE, RED]);
}

#[test]
fn the_cursor_scrolls_with_the_text_above_a_split() {
    let driver = Driver::in_mode(0x03);
    driver.poke(0xb_8000, &[0, 0x10]);
    driver.poke(0xb_8000 + 2 * 321, &[0, 0x02]);
    driver.set(CRTC, [(0x0a, 14), (0x0b, 15), (0x0e, 1), (0x0f, 65)]);
    assert_eq!([77, 78, 79].map(|y| driver.colors(9, y)), [[BLACK], [GREEN], [GREEN]]);
    driver.set(CRTC, [(0x0c, 1), (0x0d, 64), (0x09, 0x0f), (0x18, 43)]);
    assert_eq!(driver.colors(8, 14), [BLACK, GREEN]);
    assert_eq!([299, 300].map(|y| driver.colors(0, y)), [[BLACK], [BLUE]]);
    driver.set(CRTC, [(0x0a, 0x20 | 14)]);
    assert_eq!(driver.colors(9, 14), [BLACK]);
}

#[test]
fn the_four_write_modes_combine_data_with_the_latches() {
    let driver = Driver::in_mode(0x12);
    let latched = [0x0f, 0x33, 0x55, 0xff];
    driver.draw(0, &latched);
    driver.peek(0xa_0000);
    // Each case has the register values (set/reset, enable set/reset, rotation and function, write mode, bit mask), the
    // byte that is written, and the resulting byte in each of the four planes.
    for (registers, byte, cell) in [
        ([0b0001, 0b0011, 0x01, 0, 0xff], 0x03, [0xff, 0x00, 0x81, 0x81]),
        ([0, 0, 0x08, 0, 0xff], 0x11, [0x01, 0x11, 0x11, 0x11]),
        ([0, 0, 0x10, 0, 0xf0], 0x88, [0x8f, 0xb3, 0xd5, 0xff]),
        ([0, 0, 0x18, 0, 0xff], 0xff, [0xf0, 0xcc, 0xaa, 0x00]),
        ([0, 0, 0, 1, 0], 0x00, latched),
        ([0, 0, 0, 2, 0xc0], 0b0011, [0xcf, 0xf3, 0x15, 0x3f]),
        ([0b0100, 0, 0, 3, 0x0f], 0x3c, [0x03, 0x33, 0x5d, 0xf3]),
    ] {
        driver.set(GRAPHICS, [0, 1, 3, 5, 8].into_iter().zip(registers));
        driver.poke(0xa_0001, &[byte]);
        assert_eq!(driver.cell(1), cell, "{registers:x?}");
    }
    driver.set(GRAPHICS, [(5, 1)]);
    driver.set(SEQUENCER, [(2, 0b0110)]);
    driver.poke(0xa_0002, &[0]);
    assert_eq!(driver.cell(2), [0, 0x33, 0x55, 0]);
}

#[test]
fn planes_are_read_compared_and_shown_in_16_colours() {
    let driver = Driver::in_mode(0x12);
    assert_eq!(driver.vga.size(), (640, 480));
    driver.draw(80 * 4, &[0b1001_0000, 0b0101_0000, 0b0011_0000, 0]);
    driver.set(GRAPHICS, [(4, 2)]);
    assert_eq!(driver.peek(0xa_0000 + 80), 0b0011_0000);
    driver.set(GRAPHICS, [(5, 8), (2, 0b0010), (7, 0b0011)]);
    assert_eq!(driver.peek(0xa_0000 + 80), 0b0100_0000);
    assert_eq!(driver.colors(0, 1), [BLUE, GREEN, RED, WHITE, BLACK]);
    driver.set_attribute(0x13, 2);
    driver.set_attribute(0x04, 1);
    assert_eq!(driver.colors(0, 1), [BLUE, WHITE]);
}

#[test]
fn low_resolutions_are_doubled() {
    let chained = Driver::in_mode(0x13);
    chained.poke(0xa_0000 + 320 + 3, &[4, 2]);
    assert_eq!(chained.vga.size(), (640, 400));
    assert_eq!([1, 2, 3].map(|y| chained.colors(6, y)), [[BLACK], [RED], [RED]]);
    assert_eq!(chained.colors(7, 2), [RED, GREEN, GREEN, BLACK]);

    // A CGA has its odd lines in a second bank.
    let cga = Driver::in_mode(0x04);
    cga.set(SEQUENCER, [(2, 3)]);
    cga.poke(0xb_a000, &[0b0000_0001, 0b1000_0000]);
    assert_eq!(cga.vga.size(), (640, 400));
    assert_eq!(cga.colors(6, 1), [BLACK]);
    assert_eq!(cga.colors(5, 2), [BLACK, BLUE, BLUE, GREEN, GREEN, BLACK]);
}

#[test]
fn registers_read_back_unless_they_are_protected() {
    let driver = Driver::in_mode(0x03);
    driver.set(CRTC, [(0x11, 0x80), (1, 0), (7, 0)]);
    assert_eq!((driver.input(CRTC + 1), driver.vga.size()), (0x0f, (720, 400)));
    assert_eq!(driver.input(0x3b5), 0xff);
    driver.out(0x3c7, &[3]);
    assert_eq!([(); 6].map(|()| driver.input(0x3c9)), [0, 63, 63, 63, 0, 0]);
    assert_eq!(driver.input(0x3da) ^ driver.input(0x3da), 0x09);
}

#[test]
fn linear_modes_are_rendered_at_each_depth() {
    let driver = Driver::in_mode(0x13);
    let cases: [(u16, &[u8]); 6] = [
        (4, &[0x20, 0x40, 0x80, 0]),
        (8, &[4, 2, 1]),
        (15, &[0x00, 0x7c, 0xe0, 0x03, 0x1f, 0x00]),
        (16, &[0x00, 0xf8, 0xe0, 0x07, 0x1f, 0x00]),
        (24, &[0, 0, 0xff, 0, 0xff, 0, 0xff, 0, 0]),
        (32, &[0, 0, 0xff, 9, 0, 0xff, 0, 9, 0xff, 0, 0, 9]),
    ];
    for (depth, bytes) in cases {
        driver.set_linear(64, 4, depth);
        assert_eq!(driver.colors(0, 1), [BLACK; 4], "a new mode clears the screen");
        driver.draw(u64::from(depth).next_multiple_of(4) * 8, bytes);
        assert_eq!(driver.colors(0, 1), [RED, GREEN, BLUE, BLACK], "{depth}");
    }
    driver.vga.bar_write(0x604, &[0xbe; 4]);
    assert_eq!(driver.colors(0, 1), [0x00_ff09]);
}

#[test]
fn a_linear_mode_is_banked_panned_and_blanked() {
    let driver = Driver::in_mode(0x13);
    driver.set_linear(640, 480, 8);
    driver.set_dispi(&[(VIRTUAL_WIDTH, 1024), (BANK, 2), (X_OFFSET, 5), (Y_OFFSET, 100)]);
    driver.poke(0xa_0000 + 7, &[4]);
    assert_eq!((driver.peek(0xa_0000 + 7), driver.colors(2, 28)), (4, [RED]));
    let region = driver.ram.memory().iter().next().unwrap();
    assert!(region.bitmap().dirty_at(2 << 16) && !region.bitmap().dirty_at(8 << 20));
    driver.set_dispi(&[(FLAGS, 0x61)]);
    assert_eq!(driver.colors(2, 28), [0x3f_0000], "the palette has 8 bits now");
    driver.vga.bar_read(0x41a, &mut [0]);
    driver.vga.bar_write(0x400, &[0]);
    assert_eq!((driver.vga.size(), driver.colors(2, 28)), ((640, 480), [BLACK]));
}

#[test]
fn a_mode_never_exceeds_video_ram() {
    let driver = Driver::new();
    driver.set_dispi(&[(ID, 0xb0c0), (FLAGS, 2)]);
    assert_eq!([ID, WIDTH, DEPTH, BANKS].map(|it| driver.dispi(it)), [0xb0c0, 4096, 32, 256]);
    driver.set_linear(u16::MAX, u16::MAX, 32);
    driver.set_dispi(&[(Y_OFFSET, 1)]);
    assert_eq!([WIDTH, HEIGHT, Y_OFFSET].map(|it| driver.dispi(it)), [4096, 1024, 0]);
    driver.set_linear(0, 0, 0);
    assert_eq!((driver.vga.size(), driver.dispi(DEPTH)), ((8, 1), 8));
}

#[test]
fn the_bars_have_video_ram_the_registers_and_an_edid() {
    let driver = Driver::new();
    let vga = &driver.vga;
    for (register, value) in [(0x10, 0xe000_0000u32), (0x18, 0xfe00_1000), (4, 3), (4, 7)] {
        vga.config_write(register, &value.to_le_bytes());
    }
    assert_eq!([0xfe00_1500, 0xe000_0000].map(|at| vga.bar_offset(at)), [Some(0x500), None]);
    vga.config_write(4, &[0]);
    assert_eq!(driver.mapped.try_iter().collect::<Vec<_>>(), [Some(0xe000_0000), None]);

    let read = |offset| {
        let mut data = [0; 4];
        vga.bar_read(offset, &mut data);
        data
    };
    vga.bar_write(0x502, &800u16.to_le_bytes());
    assert_eq!([0x500, 0x600, 0x604].map(read), [[0xc5, 0xb0, 0x20, 3], [8, 0, 0, 0], [0x1e; 4]]);
    let edid: Vec<u8> = (0..128).step_by(4).flat_map(read).collect();
    assert_eq!(edid.iter().fold(0u8, |sum, byte| sum.wrapping_add(*byte)), 0);
    let side = |at: usize| u32::from(edid[at]) | u32::from(edid[at + 2] >> 4) << 8;
    assert_eq!((side(56), side(59)), (1024, 768));
}

/// An adapter in the middle of writing a colour.
fn busy() -> Driver {
    let driver = Driver::in_mode(0x03);
    driver.vga.config_write(0x10, &0xe000_0000u32.to_le_bytes());
    driver.vga.config_write(4, &[3]);
    driver.draw(0, &[1, 2, 3, 4]);
    driver.peek(0xb_8000);
    driver.set_linear(800, 600, 8);
    driver.set_dispi(&[(VIRTUAL_WIDTH, 1024), (BANK, 3), (X_OFFSET, 2), (Y_OFFSET, 1)]);
    driver.out(0x3c8, &[9, 63]);
    driver
}

#[test]
fn restore_does_not_touch_video_ram() {
    let restored = Driver::new();
    restored.vga.restore(&busy().vga.save()).unwrap();
    assert_eq!(restored.ram.resident_bytes().unwrap(), 0);
    assert_eq!(restored.mapped.try_recv(), Ok(Some(0xe000_0000)));
    restored.out(0x3c9, &[63]);
    restored.out(0x3c9, &[0]);
    restored.draw(1024 + 2, &[9]);
    assert_eq!((restored.vga.size(), restored.colors(0, 0)), ((800, 600), [RED | GREEN]));
}

#[test]
fn a_malformed_state_is_refused() {
    let edits: [fn(&mut VgaV1); 6] = [
        |it| it.config[0] = 0,
        |it| it.registers.dac.colors.truncate(16),
        |it| it.registers.dac.component = 3,
        |it| it.dispi.width = 0,
        |it| it.dispi.version = u16::MAX,
        |it| it.dispi.y_offset = u16::MAX,
    ];
    let driver = busy();
    let before = driver.vga.save();
    for edit in edits {
        let mut state = before.clone();
        edit(&mut state);
        assert!(driver.vga.restore(&state).is_err());
        assert_eq!(driver.vga.save(), before);
    }
}

#[test]
fn the_golden_state_is_restored() {
    let expected = busy().vga.save();
    let mut section = encode(None, &expected).unwrap();
    assert_eq!((section.kind.as_str(), section.version), ("vga", 1));
    section.bytes = include_bytes!("../../../tests/golden/devices/vga.v1").to_vec();
    let restored = Driver::new();
    restored.vga.restore(&decode(&section).unwrap()).unwrap();
    assert_eq!(restored.vga.save(), expected);
}
