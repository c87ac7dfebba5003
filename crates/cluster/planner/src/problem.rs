//! Why a VM cannot be made as it is wanted.

use crate::Wording;
use crate::wanted::MIB;

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Problem {
    #[error("it has a plain disk, and `encrypt` only applies to new ones")]
    PlainDisk { vm: String },
    #[error("encrypted disks cannot be made plain")]
    Decryption,
    #[error("the disks cannot be told apart")]
    IndistinctDisks,
    /// With the name and size of each disk that an unnamed entry could mean.
    #[error("the disks without a name are ambiguous; the VM has {}", .candidates.join(", "))]
    AmbiguousDisks { candidates: Vec<String> },
    #[error("the VM lacks its first disk")]
    NoFirstDisk,
    #[error("disk {disk} belongs to another VM")]
    DiskIsTaken { disk: String },
    #[error("disk {disk} cannot shrink")]
    Shrinking { disk: String, bytes: u64 },
    #[error("the partitions on disk {disk} depend on its sector size")]
    SectorSize { disk: String },
}

impl Problem {
    pub fn remedy(&self, wording: Wording) -> String {
        match self {
            Self::PlainDisk { vm } => format!("first run `bell vm disk move {vm} --all --encrypt`"),
            Self::Decryption => "leave `encrypt` out".into(),
            Self::IndistinctDisks => "give each after the first a name of its own".into(),
            Self::AmbiguousDisks { .. } => {
                "give each disk that the VM keeps its `name` in the file, or detach a disk first with `bell vm disk \
                 remove`"
                    .into()
            }
            Self::NoFirstDisk => "give that disk a name".into(),
            Self::DiskIsTaken { .. } => "choose another name".into(),
            Self::Shrinking { bytes, .. } => match wording {
                Wording::File => format!("give it a size of at least {}M", bytes.div_ceil(MIB)),
                Wording::Definition => format!("give it at least {} MiB", bytes.div_ceil(MIB)),
            },
            Self::SectorSize { .. } => {
                "to change it anyway, detach the disk first with `bell vm disk remove`".into()
            }
        }
    }
}
