//! The data with which the CD drive describes itself and its medium (SPC-3, MMC-5).
//!
//! A medium is a finalised disc with one session and one data track. The functions that build a reply return `None` if
//! the guest's command has an invalid field.

use super::atapi::big_endian;
use crate::devices::block::Disk;

pub const BLOCK_BYTES: u32 = 2048;
/// An image larger than a CD of 80 minutes is a DVD.
const CD_BLOCKS_MAX: u32 = 80 * 60 * 75;
const DEVICE_TYPE: u8 = 5;
const PROFILE_CD: u8 = 0x08;
const PROFILE_DVD: u8 = 0x10;
/// ADR and control of a data track.
const DATA_TRACK: u8 = 0x14;
const LEAD_OUT: u8 = 0xaa;
/// The loading mechanism: a tray that can be ejected and locked.
const MECHANISM: u8 = 0x29;

type Packet = [u8; 12];

pub fn blocks_of(image: &Disk) -> u32 {
    u32::try_from(image.bytes() / u64::from(BLOCK_BYTES)).unwrap_or(u32::MAX)
}

fn is_dvd(blocks: u32) -> bool {
    blocks > CD_BLOCKS_MAX
}

/// Concatenates `parts`, prefixed with their total length in two bytes.
fn with_length(parts: &[&[u8]]) -> Vec<u8> {
    let data = parts.concat();
    [&(data.len() as u16).to_be_bytes()[..], &data].concat()
}

/// Sense data in the fixed format.
pub fn sense([key, code, qualifier]: [u8; 3]) -> Vec<u8> {
    vec![0x70, 0, key, 0, 0, 0, 0, 10, 0, 0, 0, 0, code, qualifier, 0, 0, 0, 0]
}

pub fn inquiry(packet: &Packet) -> Option<Vec<u8>> {
    const REMOVABLE: u8 = 0x80;
    let header = [DEVICE_TYPE, REMOVABLE, 5, 2, 31, 0, 0, 0];
    match (packet[1] & 1, packet[2]) {
        (0, 0) => Some([&header[..], b"Bellwthr", b"DVD-ROM         ", b"1.0 "].concat()),
        // The only vital product data page is the list of supported pages.
        (1, 0) => Some(vec![DEVICE_TYPE, 0, 0, 1, 0]),
        _ => None,
    }
}

pub fn capacity(blocks: u32) -> Vec<u8> {
    [blocks.saturating_sub(1).to_be_bytes(), BLOCK_BYTES.to_be_bytes()].concat()
}

/// A block's address in minutes, seconds and frames. Block 0 is two seconds into the disc.
fn msf(block: u32) -> [u8; 4] {
    let frames = block.saturating_add(150).min(256 * 60 * 75 - 1);
    [0, frames / (60 * 75), frames / 75 % 60, frames % 75].map(|it| it as u8)
}

pub fn toc(packet: &Packet, blocks: u32) -> Option<Vec<u8>> {
    let address = |block: u32| if packet[1] & 2 == 0 { block.to_be_bytes() } else { msf(block) };
    let track = |number, block| [[0, DATA_TRACK, number, 0], address(block)].concat();
    let point = |number, [_, m, s, f]: [u8; 4]| [1, DATA_TRACK, 0, number, 0, 0, 0, 0, m, s, f];
    // Old drivers give the format in the control byte.
    let format = if packet[2] & 0xf == 0 { packet[9] >> 6 } else { packet[2] & 0xf };
    let entries = match (format, packet[6]) {
        (0, 0 | 1) => [track(1, 0), track(LEAD_OUT, blocks)].concat(),
        (0, LEAD_OUT) => track(LEAD_OUT, blocks),
        // The first track of the last session.
        (1, _) => track(1, 0),
        // The raw table of contents. Its entries are the first track's number, the last track's number, the start of
        // the lead-out, and the start of the only track.
        (2, 0 | 1) => {
            let only = [0, 1, 0, 0];
            [point(0xa0, only), point(0xa1, only), point(0xa2, msf(blocks)), point(1, msf(0))]
                .concat()
        }
        _ => return None,
    };
    Some(with_length(&[&[1, 1], &entries]))
}

pub fn disc_information(packet: &Packet) -> Option<Vec<u8>> {
    const FINALISED: u8 = 0x0e;
    const UNRESTRICTED: u8 = 0x20;
    // The disc has no space for another session.
    let parts: [&[u8]; 4] = [&[FINALISED, 1, 1, 1, 1, UNRESTRICTED], &[0; 8], &[0xff; 8], &[0; 10]];
    if packet[1] & 7 == 0 { Some(with_length(&parts)) } else { None }
}

pub fn track_information(packet: &Packet, blocks: u32) -> Option<Vec<u8>> {
    let exists = match (packet[1] & 3, big_endian(&packet[2..6])) {
        (0, block) => block < blocks,
        (1 | 2, track_or_session) => track_or_session == 1,
        _ => false,
    };
    if !exists {
        return None;
    }
    // Track 1 of session 1, with data in mode 1, from block 0 on.
    Some(with_length(&[&[1, 1, 0, 4, 1, 0], &[0; 16], &blocks.to_be_bytes(), &[0; 8]]))
}

/// Answers READ DISC STRUCTURE: the physical format of a DVD, or that it has no copy protection.
pub fn disc_structure(packet: &Packet, blocks: u32) -> Option<Vec<u8>> {
    const FIRST_SECTOR: u32 = 0x3_0000;
    let last = FIRST_SECTOR.saturating_add(blocks.saturating_sub(1)).min(0xff_ffff);
    match (is_dvd(blocks), packet[6], packet[7]) {
        // A DVD-ROM of 120 mm with one embossed layer.
        (true, 0, 0) => Some(with_length(&[
            &[0, 0, 0x01, 0x0f, 0x01, 0],
            &FIRST_SECTOR.to_be_bytes(),
            &last.to_be_bytes(),
            &[0; 2036],
        ])),
        (true, 0, 1) => Some(with_length(&[&[0; 6]])),
        _ => None,
    }
}

pub fn mode_pages(packet: &Packet, is_tray_locked: bool) -> Option<Vec<u8>> {
    const ALL: u8 = 0x3f;
    let error_recovery = [0x01, 10, 0, 5, 0, 0, 0, 0, 0, 0, 0, 0].to_vec();
    // The drive reads DVDs and multi-session CDs at 48x (48 times 176 kB/s), and cannot write.
    let (mechanism, speed) = (MECHANISM | u8::from(is_tray_locked) << 1, 8448u16.to_be_bytes());
    let capabilities =
        [&[0x2a, 20, 0x0b, 0, 0x40, 0, mechanism, 0][..], &speed, &[0; 4], &speed, &[0; 6]]
            .concat();
    let (control, wanted) = (packet[2] >> 6, packet[2] & ALL);
    let mut pages = vec![error_recovery, capabilities];
    pages.retain(|page| wanted == ALL || wanted == page[0]);
    match control {
        // No mode parameter can be changed or saved.
        1 => pages.iter_mut().for_each(|page| page[2..].fill(0)),
        3 => return None,
        _ => {}
    }
    if pages.is_empty() {
        return None;
    }
    Some(with_length(&[&[0; 6], &pages.concat()]))
}

/// Answers GET CONFIGURATION. `blocks` is the size of the medium, or `None` if there is none.
pub fn configuration(packet: &Packet, blocks: Option<u32>) -> Option<Vec<u8>> {
    const CURRENT: u8 = 1;
    const ALWAYS: u8 = 3;
    let profile = blocks.map_or(0, |it| if is_dvd(it) { PROFILE_DVD } else { PROFILE_CD });
    let (has_cd, has_dvd) = (u8::from(profile == PROFILE_CD), u8::from(profile == PROFILE_DVD));
    // The code of each feature, whether it is current, and its data.
    let features: [(u8, u8, &[u8]); 7] = [
        // Profile list
        (0x00, ALWAYS, &[0, PROFILE_DVD, has_dvd, 0, 0, PROFILE_CD, has_cd, 0]),
        // Core: the interface is ATAPI
        (0x01, ALWAYS, &[0, 0, 0, 2]),
        // Morphing (the drive reports events such as a change of disc): the guest must poll for them
        (0x02, ALWAYS, &[0; 4]),
        // Removable medium
        (0x03, ALWAYS, &[MECHANISM, 0, 0, 0]),
        // Random readable: the block size, and how many blocks are read together
        (0x10, has_cd | has_dvd, &[0, 0, 8, 0, 0, if has_dvd == 1 { 16 } else { 1 }, 1, 0]),
        // The features "CD Read" and "DVD Read"
        (0x1e, has_cd, &[0; 4]),
        (0x1f, has_dvd, &[]),
    ];
    let (selection, first) = (packet[1] & 3, big_endian(&packet[2..4]));
    let mut data = vec![0, 0, 0, profile];
    for (code, flags, body) in features {
        let is_wanted = match selection {
            0 => u32::from(code) >= first,
            1 => u32::from(code) >= first && flags & CURRENT != 0,
            2 => u32::from(code) == first,
            _ => return None,
        };
        if is_wanted {
            data.extend([0, code, flags, body.len() as u8].iter().chain(body));
        }
    }
    Some([vec![0, 0], with_length(&[&data])].concat())
}
