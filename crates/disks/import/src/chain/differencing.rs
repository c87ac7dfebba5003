//! Recognises VHD, VHDX and VDI images that hold only the changes to a parent.
//!
//! `qemu-img` would convert such a VHD without its parent's data. It refuses such VHDX and VDI images, but without
//! saying why.

use bellwether_image::vhdx;

use super::complete::Bounded;
use super::{Image, little_endian};
use crate::job::length;
use crate::{Error, Format, Job};

/// The values that mark a differencing image, in a VHD footer's disk type and in a VDI header's image type.
const VHD_DIFFERENCING: [u8; 4] = [0, 0, 0, 4];
const VDI_DIFFERENCING: [u8; 4] = [4, 0, 0, 0];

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
    let regions = file.read(vhdx::REGION_TABLES[0], vhdx::TABLE_BYTES)?;
    let mut has_parent = false;
    let (entries, _) = regions[16..].as_chunks::<32>();
    for region in entries.iter().take(little_endian(&regions[8..12]) as usize) {
        let start = little_endian(&region[16..24]);
        file.require(start, little_endian(&region[24..28]))?;
        if region.starts_with(&vhdx::METADATA_REGION) {
            let items = file.read(start, vhdx::TABLE_BYTES)?;
            if let Some(item) =
                items.chunks(32).find(|item| item.starts_with(&vhdx::FILE_PARAMETERS))
            {
                let parameters = file.read(start + little_endian(&item[16..20]), 8)?;
                has_parent = parameters[4] & vhdx::HAS_PARENT != 0;
            }
        }
    }
    Ok(has_parent)
}
