//! Recognises the XFS file system of a storage by its superblock (`struct xfs_dsb`).

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use bellwether_types::ClusterId;
use rustix::fs::OFlags;
use uuid::Uuid;

use super::error::{Context, Result};

const LABEL_PREFIX: &str = "bw-";

#[repr(align(4096))]
struct Block([u8; 4096]);

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Superblock {
    pub uuid: Uuid,
    pub label: String,
    pub bytes: u64,
    /// False until `mkfs.xfs` has written everything else.
    pub is_complete: bool,
}

/// The label of a cluster's file systems. XFS allows 12 bytes.
pub fn label_of(cluster: ClusterId) -> String {
    format!("{LABEL_PREFIX}{:08x}", cluster.uuid().as_u64_pair().1 as u32)
}

/// Whether a device holds the file system of any cluster's storage.
pub fn is_storage(device: &Path) -> bool {
    Superblock::read(device).is_ok_and(|it| it.is_some_and(|it| it.label.starts_with(LABEL_PREFIX)))
}

impl Superblock {
    /// Uses direct I/O, because another host may have written the device.
    pub fn read(device: &Path) -> Result<Option<Self>> {
        let direct = OFlags::DIRECT.bits().cast_signed();
        let file =
            File::options().read(true).custom_flags(direct).open(device).at("open", device)?;
        let mut block = Block([0; 4096]);
        file.read_exact_at(&mut block.0, 0).at("read", device)?;
        Ok(Self::parse(&block.0))
    }

    fn parse(block: &[u8; 4096]) -> Option<Self> {
        let (block_bytes, rest) = block.strip_prefix(b"XFSB")?.split_first_chunk()?;
        let blocks = u64::from_be_bytes(*rest.first_chunk()?);
        Some(Self {
            uuid: Uuid::from_slice(&block[32..48]).ok()?,
            label: String::from_utf8_lossy(&block[108..120]).trim_end_matches('\0').into(),
            bytes: blocks.saturating_mul(u32::from_be_bytes(*block_bytes).into()),
            is_complete: block[126] == 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn the_superblock_of_mkfs_is_recognised() {
        let image = tempfile::NamedTempFile::new().unwrap();
        image.as_file().set_len(320 << 20).unwrap();
        let (uuid, label) =
            (Uuid::from_u128(7), label_of(ClusterId::from_uuid(Uuid::from_u128(9))));
        let mut mkfs = Command::new("/sbin/mkfs.xfs");
        mkfs.args(["-q", "-L", &label, "-m", &format!("uuid={uuid}")]).arg(image.path());
        assert!(mkfs.status().unwrap().success());
        let mut block = [0; 4096];
        assert_eq!(Superblock::parse(&block), None);
        image.as_file().read_exact_at(&mut block, 0).unwrap();
        let expected = Superblock { uuid, label, bytes: 320 << 20, is_complete: true };
        assert_eq!(Superblock::parse(&block), Some(expected));
    }
}
