//! The UEFI area of the NVRAM disk (docs/dev/formats.md): one block of header, then the content of the flash.

use std::io::{self, ErrorKind};

use crate::base::layout::VARIABLES_BYTES;
use crate::devices::nvram::{Area, BLOCK_BYTES, Nvram};

const MAGIC: &[u8; 8] = b"BWUEFVAR";
const VERSION: u32 = 1;
const CONTENT_AT: u64 = BLOCK_BYTES as u64;

/// Whether these bytes start like a firmware volume (UEFI PI 1.7, volume 3, 3.2.1), as a variable store does.
pub fn is_firmware_volume(bytes: &[u8]) -> bool {
    bytes.get(40..44) == Some(b"_FVH")
}

fn header() -> Vec<u8> {
    let bytes = VARIABLES_BYTES as u32;
    let mut block = [&MAGIC[..], &VERSION.to_le_bytes(), &bytes.to_le_bytes()].concat();
    block.resize(BLOCK_BYTES, 0);
    block
}

/// Reads the flash's content from the NVRAM disk. Returns `None` if the disk's UEFI area is still blank.
pub fn read(nvram: &Nvram) -> io::Result<Option<Vec<u8>>> {
    nvram.check()?;
    let mut found = vec![0; BLOCK_BYTES + VARIABLES_BYTES as usize];
    nvram.read(Area::Uefi, 0, &mut found)?;
    let content = found.split_off(BLOCK_BYTES);
    if found.iter().all(|byte| *byte == 0) {
        return Ok(None);
    }
    let version = u32::from_le_bytes([found[8], found[9], found[10], found[11]]);
    let why = if found.starts_with(MAGIC) && version > VERSION {
        format!("have the format version {version}; use the release that wrote them")
    } else if found != header() || !is_firmware_volume(&content) {
        "are damaged; restore the disk from a backup, or zero its first 4096 bytes, which resets \
         the variables"
            .into()
    } else {
        return Ok(Some(content));
    };
    let message = format!("the UEFI variables on NVRAM disk {} {why}", nvram.name());
    Err(io::Error::new(ErrorKind::InvalidData, message))
}

/// Writes the flash's content to the blank UEFI area of an NVRAM disk. The header is written last, so the area still
/// counts as blank after a crash midway.
pub fn format(nvram: &Nvram, content: &[u8]) -> io::Result<()> {
    write_durably(nvram, CONTENT_AT, content)?;
    write_durably(nvram, 0, &header())
}

/// Replaces the part of the content that starts at `offset`.
pub fn write(nvram: &Nvram, offset: u64, part: &[u8]) -> io::Result<()> {
    write_durably(nvram, CONTENT_AT + offset, part)
}

pub fn write_durably(nvram: &Nvram, offset: u64, data: &[u8]) -> io::Result<()> {
    nvram.write(Area::Uefi, offset, data)?;
    nvram.flush()
}
