//! Finds out whether a storage needs stable pages: memory that does not change during a transfer.

use std::fs::{self, File};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use rustix::fs::{NFS_SUPER_MAGIC, fstatfs};

use crate::host::device_of;

const EXT4_AND_XFS: [u64; 2] = [0xef53, 0x5846_5342];

/// Returns false if in doubt. At worst, NFS fails the one request.
pub fn is_tolerant(file: &File) -> bool {
    let (Ok(metadata), Ok(storage)) = (file.metadata(), fstatfs(file)) else { return false };
    if metadata.file_type().is_block_device() || EXT4_AND_XFS.contains(&(storage.f_type as u64)) {
        device_of(file).is_some_and(|it| is_device_tolerant(&it))
    } else {
        storage.f_type == NFS_SUPER_MAGIC
    }
}

/// Software mirrors read a page once for each leg, and do not report that. They have no `device`, like all stacked devices.
fn is_device_tolerant(directory: &Path) -> bool {
    directory.join("device").exists()
        && fs::read(directory.join("queue/stable_writes")).is_ok_and(|it| it == b"0\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hardware_without_checksums_is_tolerant() {
        for (entry, flag, expected) in
            [("device", "0\n", true), ("device", "1\n", false), ("md", "0\n", false)]
        {
            let sysfs = tempfile::tempdir().unwrap();
            for name in [entry, "queue"] {
                fs::create_dir(sysfs.path().join(name)).unwrap();
            }
            assert!(!is_device_tolerant(sysfs.path()));
            fs::write(sysfs.path().join("queue/stable_writes"), flag).unwrap();
            assert_eq!(is_device_tolerant(sysfs.path()), expected);
        }
        assert!(!is_tolerant(&File::open("/proc/self/stat").unwrap()));
    }
}
