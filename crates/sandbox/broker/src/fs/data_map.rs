//! Finds the data in a sparse file, also on managed Ceph.
//!
//! CephFS reports no holes. But it stores a file as objects of a fixed size, and only those that were written exist. So the
//! list of the pool's objects shows where the data is.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::XattrFlags;

use super::operation::{Outcome, Request};
use super::{may_be_cephfs, seek_data, seek_hole};
use crate::client::jailer_serves;
use crate::{Service, call, is_jailed};

/// Has a link to Ceph's configuration file for each mount that an agent has made.
const MOUNTS_DIR: &str = "/run/bellwether-ceph";
/// The object size of managed Ceph. Before it frees a dead client's file, the MDS asks for each object that the file could
/// have, one stripe at a time. With the default layout, that takes minutes for a TiB.
pub const CEPH_OBJECT_BYTES: u64 = 64 << 20;
/// The objects in a stripe of a large file. The MDS extends a dead client's file that is shorter than a stripe, so only
/// far larger files have stripes (ADR 0058).
const STRIPE_COUNT: u64 = 32;
pub(super) const STRIPE_BYTES: u64 = STRIPE_COUNT * CEPH_OBJECT_BYTES;
const STRIPED_BYTES_MIN: u64 = 8 * STRIPE_BYTES;
const STRIPE_COUNT_NAME: &str = "ceph.file.layout.stripe_count";
/// A smaller file is read about as quickly as the pool is listed.
const FILE_BYTES_MIN: u64 = 256 << 20;
/// The listing is given up when it has more lines than the file has blocks of this size.
const BYTES_PER_LINE: u64 = 4096;
const EXTENTS_MAX: usize = 32_768;
const CANCEL_INTERVAL: Duration = Duration::from_millis(100);

/// Where a file has data. It includes every write that completed before it was made; later ones may be missing.
#[derive(Clone, Default, Debug)]
pub struct DataMap(Option<Vec<Range<u64>>>);

impl DataMap {
    /// On managed Ceph, this can take seconds. If `may_continue` returns false meanwhile, the result is the default value,
    /// which asks only the file system.
    pub fn of(file: &File, may_continue: impl Fn() -> bool) -> Self {
        if !may_be_cephfs(file) {
            return Self::default();
        }
        let Ok(own) = file.try_clone() else { return Self::default() };
        let (sender, listing) = mpsc::channel();
        // If the thread cannot start, the channel is closed.
        let _detached = thread::Builder::new().spawn(move || {
            // Abandoned listings must not use up the channels to the jailer.
            static TURN: Mutex<()> = Mutex::new(());
            let _turn = TURN.lock();
            sender.send(Self::list(&own)).is_ok()
        });
        loop {
            match listing.recv_timeout(CANCEL_INTERVAL) {
                Err(RecvTimeoutError::Timeout) if may_continue() => {}
                outcome => return outcome.unwrap_or_default(),
            }
        }
    }

    fn list(file: &File) -> Self {
        if !jailer_serves(3) {
            return Self::default();
        }
        if !is_jailed() {
            return Self(stored_extents(file));
        }
        match call(Service::Files, &Request::StoredExtents, &[file.as_fd()]) {
            Ok((Outcome::Extents(extents), _)) => Self(extents),
            _ => Self::default(),
        }
    }

    fn listed(&self, offset: u64) -> Option<Option<&Range<u64>>> {
        self.0.as_ref().map(|all| all.get(all.partition_point(|it| it.end <= offset)))
    }

    /// The offset of the next data, or ENXIO if only a hole follows.
    pub fn seek_data(&self, file: &File, offset: u64) -> io::Result<u64> {
        let Some(next) = self.listed(offset) else { return seek_data(file, offset) };
        Ok(next.ok_or(rustix::io::Errno::NXIO)?.start.max(offset))
    }

    /// The offset of the next hole. It can lie beyond the end of the file.
    pub fn seek_hole(&self, file: &File, offset: u64) -> io::Result<u64> {
        let Some(next) = self.listed(offset) else { return seek_hole(file, offset) };
        Ok(next.filter(|it| it.start <= offset).map_or(offset, |it| it.end))
    }
}

pub(super) fn attribute(file: impl AsFd, name: &str) -> io::Result<String> {
    let mut value = [0_u8; 256];
    let length = rustix::fs::fgetxattr(file, name, &mut value[..])?;
    Ok(String::from_utf8_lossy(&value[..length]).into_owned())
}

fn link_of(file: impl AsFd) -> io::Result<PathBuf> {
    let file = file.as_fd();
    let name = attribute(file, "ceph.cluster_fsid")? + "-" + &attribute(file, "ceph.client_id")?;
    Ok(Path::new(MOUNTS_DIR).join(name.replace('/', "")))
}

/// Sets the layout of a mount's new files, and lets [`DataMap`] list their objects. The mount must show Ceph's real
/// inode numbers.
pub fn register_ceph_mount(mount: &Path, conf: &Path) -> io::Result<()> {
    let root = File::open(mount)?;
    let layout =
        format!("stripe_unit={CEPH_OBJECT_BYTES} stripe_count=1 object_size={CEPH_OBJECT_BYTES}");
    if !attribute(&root, "ceph.dir.layout").is_ok_and(|it| it.starts_with(&layout)) {
        rustix::fs::fsetxattr(&root, "ceph.dir.layout", layout.as_bytes(), XattrFlags::empty())?;
    }
    let link = link_of(&root)?;
    fs::create_dir_all(MOUNTS_DIR)?;
    if link.is_symlink() { Ok(()) } else { std::os::unix::fs::symlink(conf, link) }
}

/// Whether a file is empty, and its length is about to become large.
pub(super) fn becomes_large(file: BorrowedFd, bytes: u64) -> bool {
    bytes >= STRIPED_BYTES_MIN && rustix::fs::fstat(file).is_ok_and(|it| it.st_size == 0)
}

/// Gives an empty file on managed Ceph stripes, if its length is about to become large. Each object remains one stripe
/// unit, so no byte changes its place.
pub(super) fn stripe_if_large(file: BorrowedFd, bytes: u64) {
    if becomes_large(file, bytes) && link_of(file).is_ok_and(|it| it.is_symlink()) {
        let (name, count) = (STRIPE_COUNT_NAME, STRIPE_COUNT.to_string());
        // Ceph refuses this for a file that has had data. Its failover is then only slower.
        let _or_stays = rustix::fs::fsetxattr(file, name, count.as_bytes(), XattrFlags::empty());
    }
}

pub(super) fn is_striped(file: BorrowedFd) -> io::Result<bool> {
    match attribute(file, STRIPE_COUNT_NAME) {
        Ok(count) => Ok(count.parse::<u64>().is_ok_and(|it| it > 1)),
        // Other FUSE file systems have no such attribute.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENODATA | libc::EOPNOTSUPP)) => {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// `None` after any doubt or failure: the whole file must then be read.
pub(super) fn stored_extents(file: &File) -> Option<Vec<Range<u64>>> {
    // A jailed process must not make its jailer start many programs.
    static TURN: Mutex<()> = Mutex::new(());
    let metadata = file.metadata().ok().filter(|it| it.is_file() && it.len() >= FILE_BYTES_MIN)?;
    let conf = fs::read_link(link_of(file).ok()?).ok()?;
    let layout = attribute(file, "ceph.file.layout").ok()?;
    let (object_bytes, pool) = parse_layout(&layout)?;
    // A file in a snapshot has the inode number of the present file, but other objects.
    let own = format!("/proc/self/fd/{}", file.as_raw_fd());
    fs::read_link(&own).ok().filter(|path| path.iter().all(|it| it != ".snap"))?;
    // A read makes other hosts write their buffers, and the sync writes those of this one. A new descriptor leaves
    // any write error for the file's user to see.
    let mut reopened = File::open(own).ok()?;
    reopened.read_exact(&mut [0]).and_then(|()| reopened.sync_all()).ok()?;

    let _turn = TURN.lock();
    let mut rados = Command::new("/usr/bin/rados");
    rados.env_clear().arg("--conf").arg(conf).args([
        "--rados-osd-op-timeout=60",
        "--pool",
        pool,
        "ls",
    ]);
    let mut child =
        rados.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let objects = child
        .stdout
        .take()
        .and_then(|it| objects_of(BufReader::new(it), metadata.ino(), metadata.len()));
    if objects.is_none() {
        let _or_has_exited = child.kill();
    }
    child.wait().ok().filter(|it| it.success()).and(objects).map(|it| extents(&it, object_bytes))
}

/// The object size and the pool. Objects follow each other in the file only if each is one stripe unit.
fn parse_layout(layout: &str) -> Option<(u64, &str)> {
    let [unit, _, size, pool] = Vec::from_iter(layout.split(' '))[..] else { return None };
    let bytes = size
        .strip_prefix("object_size=")
        .filter(|it| unit.strip_prefix("stripe_unit=") == Some(it))?;
    Some((bytes.parse::<std::num::NonZeroU32>().ok()?.get().into(), pool.strip_prefix("pool=")?))
}

/// The indexes of a file's objects, whose names are `INODE.INDEX` in hexadecimal.
fn objects_of(listing: impl BufRead, inode: u64, file_bytes: u64) -> Option<BTreeSet<u32>> {
    let (prefix, mut objects) = (format!("{inode:x}."), BTreeSet::new());
    for (count, line) in (0..).zip(listing.lines()) {
        if count >= file_bytes / BYTES_PER_LINE {
            return None;
        }
        let line = line.ok()?;
        if let Some(index) = line.strip_prefix(&prefix) {
            objects.insert(u32::from_str_radix(index, 16).ok()?);
        }
    }
    Some(objects)
}

/// Joins the objects into extents. If those are too many for a message, the smallest holes count as data.
fn extents(objects: &BTreeSet<u32>, object_bytes: u64) -> Vec<Range<u64>> {
    let mut hole_bytes_min = object_bytes;
    loop {
        let mut all: Vec<Range<u64>> = Vec::new();
        for start in objects.iter().map(|it| u64::from(*it) * object_bytes) {
            match all.last_mut().filter(|it| start - it.end < hole_bytes_min) {
                Some(last) => last.end = start + object_bytes,
                None => all.push(start..start + object_bytes),
            }
        }
        if all.len() <= EXTENTS_MAX {
            return all;
        }
        hole_bytes_min *= 2;
    }
}

/// Whether all bytes are zero, so that a sparse file can omit them.
pub fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| chunk == &ZEROS[..chunk.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaved_objects_and_namespaces_are_not_mapped() {
        assert_eq!(
            parse_layout("stripe_unit=8 stripe_count=32 object_size=8 pool=a"),
            Some((8, "a"))
        );
        assert_eq!(parse_layout("stripe_unit=4 stripe_count=32 object_size=8 pool=a"), None);
        assert_eq!(
            parse_layout("stripe_unit=8 stripe_count=1 object_size=8 pool=a pool_namespace=b"),
            None
        );
    }

    #[test]
    fn the_objects_of_one_inode_are_its_data() {
        let listing = b"1a.0000000a\n1ab.00000005\n1a.00000001\n1a.00000002\n";
        let map = DataMap(
            objects_of(&listing[..], 0x1a, 1 << 30).map(|it| extents(&it, CEPH_OBJECT_BYTES)),
        );
        let (file, at) = (tempfile::tempfile().unwrap(), |index| index * CEPH_OBJECT_BYTES);
        assert_eq!(map.seek_data(&file, 0).unwrap(), at(1));
        assert_eq!(map.seek_data(&file, at(2) + 5).unwrap(), at(2) + 5);
        assert_eq!(map.seek_hole(&file, at(1)).unwrap(), at(3));
        assert_eq!(map.seek_data(&file, at(3)).unwrap(), at(10));
        assert_eq!(map.seek_data(&file, at(11)).unwrap_err().raw_os_error(), Some(libc::ENXIO));
        assert_eq!(objects_of(&listing[..], 0x1a, 3 * BYTES_PER_LINE), None, "a partial listing");
    }

    #[test]
    fn too_many_extents_are_joined_and_none_is_dropped() {
        let objects = (0..40_000).map(|it| it * 2).chain([500_000]).collect();
        let at = |index| index * CEPH_OBJECT_BYTES;
        assert_eq!(extents(&objects, CEPH_OBJECT_BYTES), [0..at(79_999), at(500_000)..at(500_001)]);
    }
}
