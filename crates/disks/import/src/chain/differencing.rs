//! Recognises VHD, VHDX and VDI images that hold only the changes to a parent.
//!
//! `qemu-img` would convert such a VHD without its parent's data. It refuses such VHDX and VDI images, but without
//! saying why.

use super::complete::Bounded;
use super::{Image, little_endian};
use crate::job::length;
use crate::{Error, Format, Job};

/// The values that mark a differencing image, in a VHD footer's disk type and in a VDI header's image type.
const VHD_DIFFERENCING: [u8; 4] = [0, 0, 0, 4];
const VDI_DIFFERENCING: [u8; 4] = [4, 0, 0, 0];

/// Offsets and GUIDs from [MS-VHDX] 2.2.3 and 2.6. The GUIDs are in their on-disk byte order.
const VHDX_REGION_TABLE: u64 = 192 << 10;
const VHDX_TABLE_BYTES: u64 = 64 << 10;
const VHDX_METADATA: &[u8] = b"\x06\xa2\x7c\x8b\x90\x47\x9a\x4b\xb8\xfe\x57\x5f\x05\x0f\x88\x6e";
const VHDX_PARAMETERS: &[u8] = b"\x37\x67\xa1\xca\x36\xfa\x43\x4d\xb3\xb6\x33\xf0\xaa\x44\xe7\x6b";
const VHDX_HAS_PARENT: u8 = 1 << 1;

pub(super) fn refuse(job: &Job, image: &Image, format: Format) -> Result<(), Error> {
    let (name, how) = match format {
        Format::Vhd if is_vhd(image)? => ("VHD", "Merge-VHD"),
        Format::Vhdx if is_vhdx(&Bounded::new(job, image)?)? => ("VHDX", "Merge-VHD"),
        Format::Vdi if image.read(76, 4)? == VDI_DIFFERENCING => ("VDI", "VBoxManage clonemedium"),
        _ => return Ok(()),
    };
    Err(image.invalid(format!(
        "is a differencing {name}, which holds only the changes since a snapshot; merge it with its parent first \
         (`{how}`)"
    )))
}

fn is_vhd(image: &Image) -> Result<bool, Error> {
    let last = length(&image.file).map_err(Error::during("reading the image"))?.saturating_sub(512);
    let footers = [image.read(0, 64)?, image.read(last, 64)?];
    Ok(footers.iter().any(|it| it.starts_with(b"conectix") && it.ends_with(&VHD_DIFFERENCING)))
}

/// Whether a VHDX has a parent. Fails if a region, such as the block allocation table, is not within the file.
fn is_vhdx(file: &Bounded<'_>) -> Result<bool, Error> {
    let regions = file.read(VHDX_REGION_TABLE, VHDX_TABLE_BYTES)?;
    let mut has_parent = false;
    for region in regions[16..].chunks_exact(32).take(little_endian(&regions[8..12]) as usize) {
        let start = little_endian(&region[16..24]);
        file.require(start, little_endian(&region[24..28]))?;
        if region.starts_with(VHDX_METADATA) {
            let items = file.read(start, VHDX_TABLE_BYTES)?;
            if let Some(item) = items.chunks(32).find(|item| item.starts_with(VHDX_PARAMETERS)) {
                let parameters = file.read(start + little_endian(&item[16..20]), 8)?;
                has_parent = parameters[4] & VHDX_HAS_PARENT != 0;
            }
        }
    }
    Ok(has_parent)
}
