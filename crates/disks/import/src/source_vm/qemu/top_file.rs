//! The newest file of a disk's chain, which QEMU writes, and which stores the bitmap.

use std::path::Path;

use bellwether_proto::v1;
use bellwether_types::text::excerpt;

use super::bitmap::Bitmap;
use crate::source_vm::SourceDisks;
use crate::{Error, Format, Image};

#[derive(Debug)]
pub(super) struct TopFile {
    pub image: Image,
    pub format: Format,
    /// The size that the guest sees.
    pub bytes: u64,
    /// The present `CopyMark.base_version`: that of all files below this one.
    pub base_version: String,
}

/// Fails if a copy that began with these marks must not resume from these files, because a disk has another file or
/// base now. If the VM returned to the old one later, its mark would not show the data that was read from the new one.
pub fn check_resumable(disks: &SourceDisks, marks: &[v1::CopyMark]) -> Result<(), Error> {
    for (index, mark) in marks.iter().enumerate() {
        TopFile::of(disks, index)?.check_resumable(mark)?;
    }
    Ok(())
}

impl TopFile {
    /// That of a VM that is off.
    pub fn of(disks: &SourceDisks, index: usize) -> Result<Self, Error> {
        let file = disks.top_file(index)?.try_clone().map_err(Error::during("opening a disk"))?;
        let found = disks.found().swap_remove(index);
        let image = Image::at(Path::new(&found.path), file);
        let format =
            found.format.parse().map_err(|error| image.invalid(format!("has an {error}")))?;
        let base_version = disks.marks().swap_remove(index).base_version;
        Ok(Self { image, format, bytes: found.bytes, base_version })
    }

    pub fn check_resumable(&self, mark: &v1::CopyMark) -> Result<(), Error> {
        match Bitmap::parse(&mark.bitmap) {
            Some(bitmap) if !bitmap.is_for(self)? => Err(self.replaced()),
            _ if mark.base_version != self.base_version => Err(self.replaced()),
            _ => Ok(()),
        }
    }

    pub fn replaced(&self) -> Error {
        Error::Qemu {
            reason: format!(
                "the disk `{}` has got a snapshot, another file or another size since the copy began",
                excerpt(&self.image.name)
            ),
            remedy: "cancel the warm import's task, and import the VM again",
        }
    }
}
