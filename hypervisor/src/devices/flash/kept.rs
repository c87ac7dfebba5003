//! The firmware that a VM keeps on its NVRAM disk, so that it boots the same code on every host (ADR 0057).
//!
//! It lies in the space that the variables and the TPM's state leave free (docs/dev/formats.md). The header is
//! written last. After a crash the cluster therefore has the next boot store the firmware again.

use std::io::{self, ErrorKind};

use xxhash_rust::xxh3::xxh3_64;

use super::store;
use crate::base::layout::{CODE_BYTES, VARIABLES_BYTES};
use crate::devices::flash::ovmf::{Ovmf, variables};
use crate::devices::nvram::{AREA_BYTES, Area, BLOCK_BYTES, Nvram};
use crate::devices::tpm::store::{COPY_BYTES, COPY_BYTES_USED};

const MAGIC: &[u8; 12] = b"BWUEFROM\x01\0\0\0";
/// After the magic, the header has a flag for Secure Boot, the code's checksum, and a byte for each block of the code
/// that says whether it is stored. The others are erased.
const SECURE_AT: usize = 12;
const CHECKSUM_AT: usize = 16;
const MAP_AT: usize = 24;
const HEADER_AT: u64 = BLOCK_BYTES as u64 + VARIABLES_BYTES;
/// The area, start and end of each range that holds blocks.
const RANGES: [(Area, u64, u64); 3] = [
    (Area::Uefi, HEADER_AT + BLOCK_BYTES as u64, AREA_BYTES),
    (Area::Tpm, COPY_BYTES_USED, COPY_BYTES),
    (Area::Tpm, COPY_BYTES + COPY_BYTES_USED, AREA_BYTES),
];

/// Which firmware a VM is to boot.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    pub secure_boot: bool,
    /// Otherwise the host's firmware replaces the one on the disk.
    pub is_kept: bool,
}

/// Returns the firmware to boot, after storing the host's if necessary. `stored` is the disk's variable store. After an
/// error this can be repeated.
pub fn choose(nvram: &Nvram, wanted: Wanted, stored: Option<&[u8]>) -> io::Result<Ovmf> {
    let mut header = vec![0; BLOCK_BYTES];
    nvram.read(Area::Uefi, HEADER_AT, &mut header)?;
    let was_secure = header.starts_with(MAGIC).then_some(header[SECURE_AT] != 0);

    let lacks_keys = wanted.secure_boot && !stored.is_some_and(variables::has_keys);
    if let Some(old) = stored
        && wanted.is_kept
        && was_secure == Some(wanted.secure_boot)
    {
        let variables = if lacks_keys {
            replace_keys(nvram, old, &Ovmf::installed_keys().map_err(io::Error::other)?)?
        } else {
            old.to_vec()
        };
        return Ok(Ovmf { variables, code: read(nvram, &header)? });
    }
    let mut ovmf = Ovmf::installed(wanted.secure_boot).map_err(io::Error::other)?;
    if let Some(old) = stored {
        ovmf.variables = if lacks_keys || was_secure.unwrap_or(false) != wanted.secure_boot {
            replace_keys(nvram, old, &ovmf.variables)?
        } else {
            old.to_vec()
        };
    }
    write(nvram, &ovmf.code, wanted.secure_boot)?;
    Ok(ovmf)
}

fn replace_keys(nvram: &Nvram, old: &[u8], template: &[u8]) -> io::Result<Vec<u8>> {
    let new = variables::with_keys_of(old, template).ok_or_else(|| {
        io::Error::other(format!(
            "the UEFI variables on NVRAM disk {} have no room for the Secure Boot keys; zero the disk's first 4096 \
             bytes, which resets the variables",
            nvram.name()
        ))
    })?;
    // Go backwards, so that the new variables become visible only when they are complete.
    let blocks = new.chunks(BLOCK_BYTES).zip(old.chunks(BLOCK_BYTES)).enumerate().rev();
    for (index, (block, _)) in blocks.filter(|(_, (new, old))| new != old) {
        store::write(nvram, (index * BLOCK_BYTES) as u64, block)?;
    }
    Ok(new)
}

fn read(nvram: &Nvram, header: &[u8]) -> io::Result<Vec<u8>> {
    let mut stored = Vec::new();
    for (area, start, end) in RANGES {
        let mut part = vec![0; (end - start) as usize];
        nvram.read(area, start, &mut part)?;
        stored.extend(part);
    }
    let mut code = vec![0xff; CODE_BYTES as usize];
    let places = code.chunks_mut(BLOCK_BYTES).zip(&header[MAP_AT..]).filter(|(_, it)| **it != 0);
    places.zip(stored.chunks(BLOCK_BYTES)).for_each(|((place, _), it)| place.copy_from_slice(it));
    if header[CHECKSUM_AT..MAP_AT] == xxh3_64(&code).to_le_bytes() {
        return Ok(code);
    }
    let message = format!(
        "the firmware on NVRAM disk {} is damaged; replace it with `--update-firmware`",
        nvram.name()
    );
    Err(io::Error::new(ErrorKind::InvalidData, message))
}

pub(super) fn write(nvram: &Nvram, code: &[u8], secure_boot: bool) -> io::Result<()> {
    let flag = u32::from(secure_boot).to_le_bytes();
    let mut header = [&MAGIC[..], &flag, &xxh3_64(code).to_le_bytes()].concat();
    let mut stored = Vec::new();
    for block in code.chunks(BLOCK_BYTES) {
        let is_used = block.iter().any(|byte| *byte != 0xff);
        header.push(is_used.into());
        stored.extend(if is_used { block } else { &[] });
    }
    header.resize(BLOCK_BYTES, 0);
    if stored.len() as u64 > RANGES.iter().map(|(_, start, end)| end - start).sum() {
        return Err(io::Error::other(
            "this host's OVMF is too large for the NVRAM disk; install a release build of it, or use the machine \
             type pc-1.1",
        ));
    }
    let mut rest = stored.as_slice();
    for (area, start, end) in RANGES {
        let part = rest.split_off(..rest.len().min((end - start) as usize));
        part.filter(|it| !it.is_empty()).map_or(Ok(()), |it| nvram.write(area, start, it))?;
    }
    nvram.flush()?;
    store::write_durably(nvram, HEADER_AT, &header)
}
