//! The names of encrypted disk files (ADR 0061).
//!
//! A file is encrypted if its name ends in `.KEY_ID.luks`. Its content never decides that, because a guest can write a
//! LUKS header to a plain disk.

use std::fmt;
use std::path::{Path, PathBuf};

use crate::hex;

/// The offset of the disk's first sector in an encrypted file.
pub const HEADER_BYTES: u64 = 2 << 20;

/// Identifies a disk's key. A disk shares it with its checkpoints.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub struct KeyId(u64);

impl KeyId {
    pub const fn new(random: u64) -> Self {
        Self(random)
    }

    pub fn parse(text: &str) -> Option<Self> {
        hex::decode_array(text).map(|bytes| Self(u64::from_be_bytes(bytes)))
    }

    /// The key of an encrypted file; `None` for a plain one.
    pub fn of(path: impl AsRef<Path>) -> Option<Self> {
        Self::parse(final_path(path.as_ref()).to_str()?.strip_suffix(".luks")?.rsplit_once('.')?.1)
    }

    /// The name for a file with this key.
    pub fn name(self, stem: &str) -> String {
        format!("{stem}.{self}.luks")
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Removes the suffixes of temporary names.
fn final_path(path: &Path) -> &Path {
    let Some(text) = path.to_str() else { return path };
    Path::new([".part", ".revert", ".new"].into_iter().fold(text, str::trim_end_matches))
}

pub fn is_encrypted(path: impl AsRef<Path>) -> bool {
    KeyId::of(path).is_some()
}

/// The offset of the disk's first sector in a plain or encrypted file.
pub fn header_bytes(path: impl AsRef<Path>) -> u64 {
    if is_encrypted(path) { HEADER_BYTES } else { 0 }
}

/// The size of the disk in a file of `file_bytes`.
pub fn disk_bytes(path: impl AsRef<Path>, file_bytes: u64) -> u64 {
    file_bytes.saturating_sub(header_bytes(path))
}

/// The file with the wrapped key of an encrypted file.
pub fn key_path(path: &Path) -> PathBuf {
    final_path(path).with_added_extension("key")
}

/// The name of a checkpoint's copy of the disk in `slot`.
pub fn checkpoint_name(slot: usize, key: Option<KeyId>) -> String {
    let stem = format!("disk-{slot}");
    key.map_or_else(|| format!("{stem}.raw"), |key| key.name(&stem))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_end_of_a_name_marks_a_file_as_encrypted() {
        let (key, name) = (KeyId::new(10), "/s/a.000000000000000a.luks");
        assert_eq!(key.name("/s/a"), name);
        for suffix in ["", ".part", ".revert", ".revert.part"] {
            let path = PathBuf::from(format!("{name}{suffix}"));
            assert_eq!(KeyId::of(&path), Some(key));
            assert_eq!(key_path(&path), Path::new(&format!("{name}.key")));
        }
        for suffix in [".key", "-1a2b3c4d.raw", "/b.luks", ".part.pos"] {
            assert!(!is_encrypted(format!("{name}{suffix}")), "{suffix}");
        }
        assert!(!is_encrypted("/s/web.2024.luks"));
    }
}
