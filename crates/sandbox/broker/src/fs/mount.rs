//! Finds the mount of an open file. It reads only `/proc`, so a hung storage cannot block it.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

pub const CEPH_FUSE: &str = "fuse.ceph-fuse";

/// Whether a file is on a ceph-fuse mount. A jailed process has no `/proc`, so it always gets false.
pub fn is_on_ceph_fuse(file: &File) -> bool {
    !crate::is_jailed() && has_type(file, |it| it == CEPH_FUSE).unwrap_or(false)
}

pub fn has_type(file: &File, matches: fn(&str) -> bool) -> io::Result<bool> {
    Ok(find_mount(&mount_table()?, mount_of(file)?).is_some_and(|(fs_type, _)| matches(fs_type)))
}

pub fn mount_table() -> io::Result<String> {
    read_table("/proc/self/mountinfo")
}

pub fn mount_statistics() -> io::Result<String> {
    read_table("/proc/self/mountstats")
}

/// One mount point that is not UTF-8 must not hide the other mounts.
fn read_table(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(path)?).into_owned())
}

/// The id in `/proc/self/mountinfo` of the mount that an open file is on.
pub fn mount_of(file: &File) -> io::Result<u64> {
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    mount_id(&info).ok_or_else(|| io::Error::other("/proc/self/fdinfo shows no mount id"))
}

/// The mount point of a mount, still with the kernel's octal escapes.
pub fn mount_point(mountinfo: &str, mount: u64) -> Option<&str> {
    line_of(mountinfo, mount)?.split(' ').nth(4)
}

/// The mount of an open file, from its `/proc/self/fdinfo`.
fn mount_id(fdinfo: &str) -> Option<u64> {
    let line = fdinfo.lines().find_map(|line| line.strip_prefix("mnt_id:"))?;
    line.trim().parse().ok()
}

/// The type and all options of a mount: those of the mount and those of the file system.
///
/// `36 35 98:0 /root /mnt rw,noatime shared:1 - ext4 /dev/sda rw,errors=continue`
pub fn find_mount(mountinfo: &str, mount: u64) -> Option<(&str, Vec<&str>)> {
    let line = line_of(mountinfo, mount)?;
    let (left, right) = line.split_once(" - ")?;
    let mut right = right.split(' ');
    let fs_type = right.next()?;
    let of_fs = right.nth(1)?;
    let of_mount = left.split(' ').nth(5)?;
    Some((fs_type, of_mount.split(',').chain(of_fs.split(',')).collect()))
}

fn line_of(mountinfo: &str, mount: u64) -> Option<&str> {
    mountinfo
        .lines()
        .find(|line| line.split(' ').next().and_then(|id| id.parse().ok()) == Some(mount))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_point_need_not_be_utf8() {
        let table = tempfile::NamedTempFile::new().unwrap();
        let lines = b"7 1 8:1 / /caf\xe9 rw - vfat a rw\n8 1 0:9 / /srv rw - nfs4 b:/ hard\n";
        std::fs::write(&table, lines).unwrap();
        assert_eq!(find_mount(&read_table(table).unwrap(), 8), Some(("nfs4", vec!["rw", "hard"])));
    }

    #[test]
    fn the_mount_id_is_read_from_fdinfo() {
        assert_eq!(mount_id("pos:\t0\nflags:\t0100000\nmnt_id:\t29\n"), Some(29));
    }
}
