//! The description of the monitor, in the format VESA E-EDID 1.3. Guests choose their resolution from it.

const BYTES: usize = 128;

/// Standard timings at 60 Hz: the width, and the code of the aspect ratio.
const OTHER_MODES: [(u16, u8); 8] = [
    (1280, WIDE_16_9),
    (1280, WIDE_16_10),
    (1280, 2), // 5:4
    (1440, WIDE_16_10),
    (1600, WIDE_16_9),
    (1680, WIDE_16_10),
    (1920, WIDE_16_9),
    (1920, WIDE_16_10),
];
const WIDE_16_10: u8 = 0;
const WIDE_16_9: u8 = 3;

pub fn edid() -> [u8; BYTES] {
    let modes = OTHER_MODES.map(|(width, ratio)| [(width / 8 - 31) as u8, ratio << 6]);
    let fields: [&[u8]; 15] = [
        &[0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0],
        // The manufacturer "BLW", product 1, no serial number, made in 2026.
        &[0x09, 0x97, 1, 0, 0, 0, 0, 0, 0, 36],
        // The version.
        &[1, 3],
        // A digital input, 27 by 20 cm, gamma 2.2; sRGB, and the first detailed timing is the preferred one.
        &[0x80, 27, 20, 120, 0x0e],
        // The primaries and the white point of sRGB.
        &[0xee, 0x91, 0xa3, 0x54, 0x4c, 0x99, 0x26, 0x0f, 0x50, 0x54],
        // 640x480, 800x600 and 1024x768 at 60 Hz.
        &[0x21, 0x08, 0],
        modes.as_flattened(),
        // The preferred mode: a 65 MHz pixel clock, 1024 pixels plus 320 of blanking, 768 lines plus 38 of blanking,
        // the sync pulses, and a size of 271 by 203 mm, which gives 96 dpi.
        &[0x64, 0x19, 0x00, 0x40, 0x41, 0x00, 0x26, 0x30, 24, 136, 0x36, 0],
        &[0x0f, 0xcb, 0x10, 0, 0, 0x18],
        // The limits: 50 to 75 Hz, 30 to 100 kHz, 200 MHz.
        &[0, 0, 0, 0xfd, 0, 50, 75, 30, 100, 20, 0],
        b"\n      ",
        // The monitor's name.
        &[0, 0, 0, 0xfc, 0],
        b"Bellwether\n  ",
        // An unused descriptor, and no extension blocks.
        &[0, 0, 0, 0x10],
        &[0; 15],
    ];
    let mut block = [0; BYTES];
    block[..BYTES - 1].copy_from_slice(&fields.concat());
    block[BYTES - 1] = block.iter().fold(0u8, |sum, byte| sum.wrapping_sub(*byte));
    block
}
