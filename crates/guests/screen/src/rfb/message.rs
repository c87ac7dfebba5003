//! The messages of a viewer (RFC 6143, section 7.5), and QEMU's extended key event.

use super::RfbError;
use super::format::PixelFormat;
use super::region::Rect;

pub const RAW: i32 = 0;
pub const ZRLE: i32 = 16;
pub const DESKTOP_SIZE: i32 = -223;
pub const EXTENDED_KEYS: i32 = -258;

const SET_PIXEL_FORMAT: u8 = 0;
const SET_ENCODINGS: u8 = 2;
const UPDATE_REQUEST: u8 = 3;
const KEY: u8 = 4;
const POINTER: u8 = 5;
const CUT_TEXT: u8 = 6;
const QEMU: u8 = 255;
const QEMU_KEY: u8 = 0;

/// The relevant parts of a viewer's list of encodings.
#[derive(Clone, Copy, Default)]
pub struct Encodings {
    pub prefers_zrle: bool,
    pub has_desktop_size: bool,
    pub has_extended_keys: bool,
}

pub enum Message {
    SetPixelFormat(PixelFormat),
    SetEncodings(Encodings),
    UpdateRequest {
        area: Rect,
        is_incremental: bool,
    },
    /// A key event. `keycode` is 0 unless the viewer has named the physical key.
    Key {
        keysym: u32,
        keycode: u32,
        down: bool,
    },
    Pointer {
        x: u32,
        y: u32,
        buttons: u8,
    },
    /// The header of a clipboard text. The text itself follows this message.
    CutText {
        length: usize,
    },
}

/// The first message in `bytes` and its length, if it is complete. The longest has 256 KiB.
pub fn parse(bytes: &[u8]) -> Result<Option<(Message, usize)>, RfbError> {
    let length = match *bytes {
        [] | [QEMU] => return Ok(None),
        [SET_PIXEL_FORMAT, ..] => 20,
        [SET_ENCODINGS, _, high, low, ..] => 4 + 4 * usize::from(u16::from_be_bytes([high, low])),
        [SET_ENCODINGS, ..] => 4,
        [UPDATE_REQUEST, ..] => 10,
        [KEY | CUT_TEXT, ..] => 8,
        [POINTER, ..] => 6,
        [QEMU, QEMU_KEY, ..] => 12,
        _ => return Err(RfbError::Message),
    };
    let Some(bytes) = bytes.get(..length) else { return Ok(None) };
    let short = |at: usize| u32::from(u16::from_be_bytes([bytes[at], bytes[at + 1]]));
    let long = |at: usize| (short(at) << 16) | short(at + 2);
    let message = match bytes[0] {
        SET_PIXEL_FORMAT => {
            Message::SetPixelFormat(PixelFormat::parse(&std::array::from_fn(|at| bytes[4 + at]))?)
        }
        SET_ENCODINGS => Message::SetEncodings(encodings(&bytes[4..])),
        UPDATE_REQUEST => Message::UpdateRequest {
            area: Rect::new(short(2), short(4), short(6), short(8)),
            is_incremental: bytes[1] != 0,
        },
        KEY => Message::Key { keysym: long(4), keycode: 0, down: bytes[1] != 0 },
        POINTER => Message::Pointer { x: short(2), y: short(4), buttons: bytes[1] },
        CUT_TEXT => Message::CutText { length: long(4) as usize },
        _ => Message::Key { keysym: long(4), keycode: long(8), down: short(2) != 0 },
    };
    Ok(Some((message, length)))
}

fn encodings(list: &[u8]) -> Encodings {
    let all = || list.as_chunks::<4>().0.iter().map(|it| i32::from_be_bytes(*it));
    Encodings {
        prefers_zrle: all().find(|it| [RAW, ZRLE].contains(it)) == Some(ZRLE),
        has_desktop_size: all().any(|it| it == DESKTOP_SIZE),
        has_extended_keys: all().any(|it| it == EXTENDED_KEYS),
    }
}
