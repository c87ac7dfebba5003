//! Recognises the cluster's own files, such as its keys and claims. No VM may use one as a disk, kernel, initrd or
//! firmware.
//!
//! Directories are compared by device and inode, so a symbolic link or a bind mount hides nothing. A file with
//! several names is also searched for in those directories. The contents are never examined, because a guest
//! chooses what its disks contain.

use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use bellwether_ceph::CephDir;
use bellwether_member::{MEMBER_FILE, STORAGE_MARK};
use bellwether_proto::v1;
use bellwether_types::BIOS_PATHS;
use bellwether_types::encryption::is_encrypted;
use bellwether_types::vm::Spec;
use rustix::fs::{major, minor};

use crate::inspect::file_problem;
use crate::{heartbeat, storage};

const KEYS: &str = "a member's keys and databases";
/// The sysfs directory with a link for each block device, named by its device number.
const BLOCK_DEVICES: &str = "/sys/dev/block";
/// The search for a hard link to a VM's file looks at no more than this many entries below each of the cluster's
/// directories.
const ENTRIES_MAX: usize = 1_000_000;
/// The search for a controller's data directory looks at no more than this many siblings of the agent's data directory.
const NEIGHBOURS_MAX: usize = 1_000;

/// The local directories in which this node keeps the cluster's files. The shared storage is not among them.
#[derive(Clone, Debug)]
pub struct OwnFiles {
    pub data_dir: PathBuf,
    pub runtime_dir: PathBuf,
}

/// A path leads to one of the cluster's own files.
#[derive(Debug, thiserror::Error)]
#[error(
    "{role} `{}`: is one of the cluster's own files (`{}` holds {what}), which no VM may use; \
     choose a file outside it that is not a link into it",
    path.display(),
    place.display()
)]
pub struct IsOwnFile {
    role: &'static str,
    path: PathBuf,
    place: PathBuf,
    what: &'static str,
}

/// A directory or file of the cluster, and what it holds.
type Place = (PathBuf, &'static str);

impl OwnFiles {
    /// Returns an error message for each path in `spec` that leads to one of the cluster's own files, which no VM may
    /// use. This may block on the storage.
    pub fn problems(&self, spec: &Spec, storage: &Path) -> Vec<v1::InspectProblem> {
        let mut problems = Vec::new();
        let mut check = |role, path: &Path| {
            if let Err(problem) = self.check(role, path, storage) {
                problems.push(file_problem(Some(path), format!("VM {}: {problem}", spec.name)));
            }
        };
        if let Some(kernel) = &spec.kernel {
            check("kernel", kernel);
        } else {
            for path in BIOS_PATHS {
                check("firmware", Path::new(path));
            }
        }
        if let Some(initrd) = &spec.initrd {
            check("initrd", initrd);
        }
        for disk in &spec.disks {
            check("disk", &disk.path);
        }
        problems
    }

    /// Fails if `path`, which the VM would use as `role`, is one of the cluster's own files. This may block on the
    /// storage.
    pub fn check(&self, role: &'static str, path: &Path, storage: &Path) -> Result<(), IsOwnFile> {
        let Some((place, what)) = self.find(path, storage) else { return Ok(()) };
        Err(IsOwnFile { role, path: path.to_owned(), place, what })
    }

    /// Fails if the source of a copy or download is one of the cluster's own files. A checkpoint's disks are allowed,
    /// because a running VM is cloned from them. This may block on the storage.
    pub fn check_source(&self, path: &Path, storage: &Path) -> Result<(), IsOwnFile> {
        if is_checkpoint_disk(path, storage) { Ok(()) } else { self.check("file", path, storage) }
    }

    /// Whether a directory holds any of the cluster's own files, at any depth. This may block on the storage.
    pub fn overlaps(&self, directory: &Path, storage: &Path) -> bool {
        let Ok(found) = fs::metadata(directory) else { return false };
        let places = self.places(storage).into_iter().map(|(place, _)| place);
        for place in places.chain(self.neighbours()) {
            // A place that does not exist yet is judged by its directory.
            let Some(real) = place.ancestors().find_map(|it| fs::canonicalize(it).ok()) else {
                continue;
            };
            if real.ancestors().flat_map(fs::metadata).any(|it| is_same(&it, &found)) {
                return true;
            }
        }
        let is_in_dev = fs::metadata("/dev").is_ok_and(|it| it.dev() == found.dev());
        self.find(directory, storage).is_some()
            || (is_in_dev && self.has_own_device(directory, storage))
    }

    /// Whether one of the block devices in a directory stores the cluster's own files.
    fn has_own_device(&self, directory: &Path, storage: &Path) -> bool {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let is_device = entry.file_type().is_ok_and(|it| it.is_block_device());
            if is_device && self.find(&entry.path(), storage).is_some() {
                return true;
            }
        }
        false
    }

    fn find(&self, path: &Path, storage: &Path) -> Option<Place> {
        let places = self.places(storage);
        // A file that does not exist yet is judged by its directory.
        let real = path.ancestors().find_map(|it| fs::canonicalize(it).ok())?;
        let file = fs::metadata(&real).ok()?;
        // Ignore the ancestors from the storage's root upwards, because the storage itself may be inside a data
        // directory.
        let root = fs::canonicalize(storage).unwrap_or_default();
        let ancestors: Vec<_> = real.ancestors().take_while(|it| *it != root).collect();
        let identities: Vec<_> = ancestors.iter().flat_map(fs::metadata).collect();
        for (place, what) in &places {
            let Ok(metadata) = fs::metadata(place) else { continue };
            let is_on_it = file.file_type().is_block_device()
                && is_stored_on(&in_sysfs(metadata.dev()), &in_sysfs(file.rdev()));
            if is_on_it || identities.iter().any(|it| is_same(it, &metadata)) {
                return Some((place.clone(), what));
            }
        }
        if let Some(keys) = keys_among(&ancestors) {
            return Some(keys);
        }
        if !file.is_file() || file.nlink() < 2 {
            return None;
        }
        let members = self.neighbours().map(|directory| (directory, KEYS));
        places.into_iter().chain(members).find(|(place, _)| has_name_for(place, &file))
    }

    fn places(&self, storage: &Path) -> Vec<Place> {
        vec![
            (self.data_dir.clone(), KEYS),
            (CephDir::beside(&self.data_dir).path().into(), "Ceph's keys and databases"),
            (self.runtime_dir.clone(), "the agent's sockets and records"),
            ("/etc/bellwether".into(), "the settings"),
            (storage.join("claims"), "the claims"),
            (storage::state_dir(storage), "the state files"),
            (heartbeat::heartbeat_dir(storage), "the heartbeats"),
            (storage.join("logs"), "the console logs"),
            (crate::recovery::backup_dir(storage), "the configuration backups"),
            (storage.join(STORAGE_MARK), "the cluster's ID"),
        ]
    }

    /// The data directories next to the agent's. The packages and `bell` put the controller's data directory there.
    fn neighbours(&self) -> impl Iterator<Item = PathBuf> {
        let entries = fs::read_dir(self.data_dir.join("..")).into_iter().flatten().flatten();
        let directories = entries.take(NEIGHBOURS_MAX).map(|entry| entry.path());
        directories.filter(|directory| directory.join(MEMBER_FILE).exists())
    }
}

/// Whether `path` is a disk's copy in `state/<vm>.checkpoint.<task>` on the storage, and is not a symbolic link.
fn is_checkpoint_disk(path: &Path, storage: &Path) -> bool {
    let states = storage::state_dir(storage);
    let Ok(below) = path.strip_prefix(&states) else { return false };
    let Some((directory, file)) = below.to_str().and_then(|it| it.split_once('/')) else {
        return false;
    };
    let is_named = (directory.contains(".checkpoint.") || bellwether_types::thin::is_thin(path))
        && file.starts_with("disk-")
        && (file.ends_with(".raw") || is_encrypted(file));
    if !is_named {
        return false;
    }
    let Ok(states) = fs::canonicalize(states) else { return false };
    match fs::canonicalize(path) {
        Ok(real) => real == states.join(below),
        // Accept a missing file here; the copy reports it.
        Err(_) => true,
    }
}

/// Finds a directory that holds keys among a file's `ancestors`, which start with the file itself. The data directory
/// of a controller or agent always counts. The file's own directory also counts if the file is an administrator's
/// private key.
fn keys_among(ancestors: &[&Path]) -> Option<Place> {
    if let Some(directory) = ancestors.iter().find(|it| it.join(MEMBER_FILE).exists()) {
        return Some((directory.to_path_buf(), KEYS));
    }
    let file = ancestors.first()?;
    let is_identity = file.ends_with("key.pem") && file.with_file_name("ca.pem").exists();
    if !is_identity {
        return None;
    }
    Some((file.parent()?.into(), "a private key"))
}

fn in_sysfs(device: u64) -> PathBuf {
    Path::new(BLOCK_DEVICES).join(format!("{}:{}", major(device), minor(device)))
}

/// Whether the block device `upper` is `lower`, or is built on `lower` through partitions, LVM, RAID or the like. Both
/// arguments are sysfs paths.
fn is_stored_on(upper: &Path, lower: &Path) -> bool {
    let Ok(real) = fs::canonicalize(upper) else { return upper == lower };
    if fs::canonicalize(lower).is_ok_and(|it| it == real) {
        return true;
    }
    for member in fs::read_dir(real.join("slaves")).into_iter().flatten().flatten() {
        if is_stored_on(&member.path(), lower) {
            return true;
        }
    }
    real.join("partition").exists() && real.parent().is_some_and(|disk| is_stored_on(disk, lower))
}

fn is_same(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}

/// Whether there is a hard link to `file` anywhere below `directory`.
fn has_name_for(directory: &Path, file: &Metadata) -> bool {
    if !fs::metadata(directory).is_ok_and(|it| it.dev() == file.dev()) {
        return false;
    }
    let mut pending = vec![directory.to_owned()];
    let mut budget = ENTRIES_MAX;
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten().take(budget) {
            budget -= 1;
            match entry.metadata() {
                Ok(found) if is_same(&found, file) => return true,
                Ok(found) if found.is_dir() => pending.push(entry.path()),
                _ => {}
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const OWN: [&str; 9] = [
        "agent/key.pem",
        "controller/member.toml",
        "controller/raft/raft.redb",
        "run/vms/a.1/lease",
        "storage/claims/a.claim",
        "storage/state/a.checkpoint.1/a.1.1.state",
        "storage/heartbeats/1",
        "storage/logs/a/serial",
        "storage/cluster.id",
    ];

    fn create(path: &Path) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "").unwrap();
    }

    fn is_refused(root: &Path, name: &str) -> bool {
        let own = OwnFiles { data_dir: root.join("agent"), runtime_dir: root.join("run") };
        own.check("disk", &root.join(name), &root.join("storage")).is_err()
    }

    #[test]
    fn cluster_files_are_refused_even_through_symlinks_and_hard_links() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        OWN.iter().for_each(|name| create(&root.join(name)));
        for (index, name) in OWN.iter().enumerate() {
            assert!(is_refused(root, name), "{name}");
            let (soft, hard) = (format!("storage/soft{index}"), format!("storage/hard{index}"));
            symlink(root.join(name), root.join(&soft)).unwrap();
            fs::hard_link(root.join(name), root.join(&hard)).unwrap();
            assert!(is_refused(root, &soft) && is_refused(root, &hard), "{name}");
        }
        symlink(root.join("storage/claims"), root.join("elsewhere")).unwrap();
        assert!(is_refused(root, "elsewhere/future.claim"));
        ["admin/ca.pem", "admin/key.pem"].iter().for_each(|name| create(&root.join(name)));
        assert!(is_refused(root, "admin/key.pem"));
    }

    #[test]
    fn checkpoint_disks_are_the_only_cluster_files_that_can_be_copied() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let own = OwnFiles { data_dir: root.join("agent"), runtime_dir: root.join("run") };
        let passes = |name: &str| own.check_source(&root.join(name), &root.join("storage")).is_ok();
        let disk = |slot: u8| format!("storage/state/a.checkpoint.1/disk-{slot}.raw");
        OWN.iter().for_each(|name| create(&root.join(name)));
        create(&root.join(disk(0)));
        symlink(root.join(OWN[0]), root.join(disk(1))).unwrap();
        symlink(root.join(disk(0)), root.join("storage/link.raw")).unwrap();
        assert!(passes(&disk(0)));
        assert!(!passes(&disk(1)) && !passes("storage/link.raw"));
        assert!(!OWN.into_iter().any(passes));
    }

    #[test]
    fn a_directory_above_or_among_the_cluster_files_overlaps_them() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let own = OwnFiles { data_dir: root.join("agent"), runtime_dir: root.join("run") };
        let overlaps = |name: &str| own.overlaps(&root.join(name), &root.join("storage"));
        OWN.iter().for_each(|name| create(&root.join(name)));
        create(&root.join("storage/esxi/web.vmdk"));
        symlink(root, root.join("storage/esxi/up")).unwrap();
        for name in ["storage", "storage/esxi/up", "storage/logs/a", "controller/raft"] {
            assert!(overlaps(name), "{name}");
        }
        assert!(!overlaps("storage/esxi"));
    }

    #[test]
    fn other_files_are_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        OWN.iter().for_each(|name| create(&root.join(name)));
        create(&root.join("storage/disks/state/web.raw"));
        let second = root.join("storage/claims.raw");
        fs::hard_link(root.join("storage/disks/state/web.raw"), second).unwrap();
        for name in ["storage/disks/state/web.raw", "storage/claims.raw", "storage/missing.raw"] {
            assert!(!is_refused(root, name), "{name}");
        }
    }

    #[test]
    fn a_volume_is_stored_on_its_partition_and_on_the_whole_disk() {
        let sysfs = tempfile::tempdir().unwrap();
        let at = |name: &str| sysfs.path().join(name);
        for name in ["sda/sda1/partition", "sda/sda2/partition", "sdb/dev"] {
            create(&at(name));
        }
        fs::create_dir_all(at("dm-0/slaves")).unwrap();
        symlink(at("sda/sda2"), at("dm-0/slaves/sda2")).unwrap();
        symlink(at("sda"), at("8:0")).unwrap();
        for name in ["dm-0", "sda/sda2", "8:0"] {
            assert!(is_stored_on(&at("dm-0"), &at(name)), "{name}");
        }
        for name in ["sda/sda1", "sdb", "missing"] {
            assert!(!is_stored_on(&at("dm-0"), &at(name)), "{name}");
        }
    }
}
