//! The descriptors of the tablet (USB 1.1, section 9.6; HID 1.11, section 6). They must never change, because existing
//! guests have already read them.

pub const CONTROL_PACKET_BYTES: u8 = 64;
pub const REPORT_ENDPOINT: u8 = 0x81;

const TYPE_DEVICE: u8 = 1;
const TYPE_CONFIGURATION: u8 = 2;
const TYPE_STRING: u8 = 3;
const TYPE_INTERFACE: u8 = 4;
const TYPE_ENDPOINT: u8 = 5;
const TYPE_HID: u8 = 0x21;
const TYPE_REPORT: u8 = 0x22;

#[rustfmt::skip]
const DEVICE: [u8; 18] = [
    18, TYPE_DEVICE,
    0x10, 0x01,             // USB 1.1
    0, 0, 0,                // the interface has the class
    CONTROL_PACKET_BYTES,
    0x27, 0x06, 0x01, 0x00, // 0627:0001, the usual ID of a virtual tablet
    0x00, 0x01,             // release 1.0
    1, 2, 0,                // strings: manufacturer, product, no serial number
    1,                      // configurations
];

/// The configuration descriptor: one interface, bus-powered at 100 mA, and no remote wakeup.
const CONFIGURATION: [u8; 9] = [9, TYPE_CONFIGURATION, 34, 0, 1, 1, 0, 0x80, 50];
/// The HID interface descriptor. It does not offer the boot protocol, which cannot report absolute positions. Firmware
/// therefore ignores the tablet.
const INTERFACE: [u8; 9] = [9, TYPE_INTERFACE, 0, 0, 1, 3, 0, 0, 0];
const HID: [u8; 9] = [9, TYPE_HID, 0x11, 0x01, 0, 1, TYPE_REPORT, REPORT.len() as u8, 0];
/// Interrupt transfers of up to 8 bytes, every 4 ms.
const ENDPOINT: [u8; 7] = [7, TYPE_ENDPOINT, REPORT_ENDPOINT, 3, 8, 0, 4];

#[rustfmt::skip]
const REPORT: &[u8] = &[
    0x05, 0x01, 0x09, 0x02, 0xa1, 0x01, // generic desktop, mouse: application collection
    0x09, 0x01, 0xa1, 0x00,             // pointer: physical collection
    0x05, 0x09, 0x19, 0x01, 0x29, 0x03, // buttons 1 to 3
    0x15, 0x00, 0x25, 0x01,             //   from 0 to 1
    0x75, 0x01, 0x95, 0x03, 0x81, 0x02, //   3 fields of 1 bit
    0x75, 0x05, 0x95, 0x01, 0x81, 0x01, // 5 bits of padding
    0x05, 0x01, 0x09, 0x30, 0x09, 0x31, // generic desktop, X and Y
    0x15, 0x00, 0x26, 0xff, 0x7f,       //   from 0 to 32767
    0x75, 0x10, 0x95, 0x02, 0x81, 0x02, //   2 absolute fields of 16 bits
    0x09, 0x38,                         // wheel
    0x15, 0x81, 0x25, 0x7f,             //   from -127 to 127
    0x75, 0x08, 0x95, 0x01, 0x81, 0x06, //   1 relative field of 8 bits
    0xc0, 0xc0,
];

const US_ENGLISH: u16 = 0x0409;

pub fn find(kind: u8, index: u8) -> Option<Vec<u8>> {
    Some(match (kind, index) {
        (TYPE_DEVICE, _) => DEVICE.to_vec(),
        (TYPE_CONFIGURATION, 0) => [&CONFIGURATION[..], &INTERFACE, &HID, &ENDPOINT].concat(),
        (TYPE_STRING, 0) => string([US_ENGLISH].into_iter()),
        (TYPE_STRING, 1) => string("Bellwether".encode_utf16()),
        (TYPE_STRING, 2) => string("USB Tablet".encode_utf16()),
        (TYPE_HID, 0) => HID.to_vec(),
        (TYPE_REPORT, 0) => REPORT.to_vec(),
        _ => return None,
    })
}

fn string(units: impl Iterator<Item = u16>) -> Vec<u8> {
    let text: Vec<u8> = units.flat_map(u16::to_le_bytes).collect();
    [&[2 + text.len() as u8, TYPE_STRING][..], &text].concat()
}
