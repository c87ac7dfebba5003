//! The agent's part of the shared storage: the `claims` and `state` directories, and the state files.

use std::io;
use std::path::{Path, PathBuf};

use bellwether_claim::StorageClass;
use bellwether_claim::identity::ACCEPTED_SUFFIX;
use bellwether_member::{STORAGE_MARK, storage_owner};
use bellwether_types::{ClusterId, Epoch, VmId, thin};

/// The most entries of the state directory that are read.
const ENTRIES_MAX: usize = 1_000_000;

/// An error of the shared storage.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error("the default storage has moved to {}; recover from a configuration backup there. If the move never finished, or to return to the old disks, delete {}", to.display(), mark.display())]
    Moved { mark: PathBuf, to: PathBuf },
    #[error("shared storage `{}` is not an absolute path", path.display())]
    Relative { path: PathBuf },
    #[error(
        "cannot access shared storage `{}` ({source}); mount it on this node. The agent never creates \
         it, because an unmounted share would become a local directory",
        path.display()
    )]
    Missing { path: PathBuf, source: io::Error },
    #[error("{operation} `{}`: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "shared storage `{}` has no directory `{}`; it is not mounted on this node, or it is not the \
         storage that the cluster was created with",
        path.display(), dir.display()
    )]
    NotOurs { path: PathBuf, dir: PathBuf },
    #[error(
        "shared storage `{}` does not belong to this node's cluster: its `{mark}` {problem}. Mount the \
         cluster's storage there or, if this is the right storage, write the cluster ID {ours} into \
         that file",
        path.display()
    )]
    OtherCluster { path: PathBuf, mark: &'static str, problem: String, ours: ClusterId },
    #[error(
        "`{}` is on a file system whose locks are not known to be exclusive between nodes ({class}); use \
         a local file system, NFSv4 or CephFS",
        path.display()
    )]
    NoArbiter { path: PathBuf, class: String },
    #[error(transparent)]
    Mount(#[from] bellwether_claim::MountError),
    #[error(transparent)]
    Claim(#[from] bellwether_claim::ClaimError),
}

impl StorageError {
    pub fn is_full(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
    }
}

/// The directory of the sealed state files.
pub fn state_dir(storage: &Path) -> PathBuf {
    storage.join("state")
}

/// Checks that the storage is there.
pub fn check_root(storage: &Path) -> Result<(), StorageError> {
    if !storage.is_absolute() {
        return Err(StorageError::Relative { path: storage.into() });
    }
    let missing = |source| StorageError::Missing { path: storage.into(), source };
    if std::fs::metadata(storage).map_err(missing)?.is_dir() {
        Ok(())
    } else {
        Err(missing(io::ErrorKind::NotADirectory.into()))
    }
}

/// Checks that this is the cluster's storage, that it has the required directories, and that its locks work between
/// nodes.
///
/// `bell cluster init` creates the directories. An agent never does: on a node where the share is not mounted, it would
/// create them on its own disk, and take locks there that no other node sees.
pub fn require_dirs(storage: &Path, ours: ClusterId) -> Result<(), StorageError> {
    check_root(storage)?;
    require_owner(storage, ours)?;
    for dir in [storage.join("claims"), state_dir(storage)] {
        if !dir.is_dir() {
            return Err(StorageError::NotOurs { path: storage.into(), dir });
        }
    }
    require_arbiter(storage)
}

/// Checks that this is the storage with which this node's cluster was created, and not another storage or the bare
/// mount point at the same path.
pub fn require_owner(storage: &Path, ours: ClusterId) -> Result<(), StorageError> {
    let mark = STORAGE_MARK;
    let problem = match storage_owner(storage) {
        Ok(Some(owner)) if owner == ours => return Ok(()),
        Ok(Some(owner)) => format!("names the cluster {owner}"),
        Ok(None) => "does not exist".to_owned(),
        Err(error) => format!("cannot be read: {error}"),
    };
    Err(StorageError::OtherCluster { path: storage.into(), mark, problem, ours })
}

/// Refuses a file system whose locks do not exclude other nodes.
pub fn require_arbiter(path: &Path) -> Result<(), StorageError> {
    match bellwether_claim::check_mount(path)? {
        StorageClass::Unproven { fs_type } => {
            Err(StorageError::NoArbiter { path: path.into(), class: fs_type })
        }
        StorageClass::Local | StorageClass::NfsV4 | StorageClass::CephFs => Ok(()),
    }
}

/// If `path` is named `<vm-id>.<epoch>.<generation>.state` for this VM, returns the epoch. A file that is still being
/// written has a different name.
pub fn state_file_epoch(vm: VmId, path: &Path) -> Option<Epoch> {
    let name = path.file_name()?.to_str()?;
    let numbers = name.strip_prefix(&format!("{vm}."))?.strip_suffix(".state")?;
    let (epoch, generation) = numbers.split_once('.')?;
    generation.parse::<u64>().ok()?;
    epoch.parse().ok().map(Epoch)
}

/// Removes the state files of a VM up to an epoch, except those in use. Returns how many.
pub fn remove_states(
    storage: &Path,
    vm: VmId,
    up_to: Epoch,
    in_use: &[PathBuf],
) -> Result<u64, StorageError> {
    check_root(storage)?;
    let dir = state_dir(storage);
    let entries = match std::fs::read_dir(&dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        Err(source) => return Err(StorageError::Io { operation: "read", path: dir, source }),
        Ok(entries) => entries,
    };
    let mut removed = 0;
    for entry in entries.take(ENTRIES_MAX) {
        let entry = entry.map_err(|source| StorageError::Io {
            operation: "read",
            path: dir.clone(),
            source,
        })?;
        let path = entry.path();
        let is_old = |path: &Path| state_file_epoch(vm, path).is_some_and(|epoch| epoch <= up_to);
        let accepted_for = path.to_str().and_then(|path| path.strip_suffix(ACCEPTED_SUFFIX));
        if is_old(&path) && !in_use.contains(&path) {
            removed += u64::from(remove_state(&path)?);
        } else if accepted_for.is_some_and(|state_file| is_old(Path::new(state_file))) {
            remove_state(&path)?;
        }
    }
    Ok(removed)
}

/// The directory of the checkpoint that `task` has taken. It is a subdirectory of the state directory.
pub fn checkpoint_dir(storage: &Path, vm: VmId, task: u64) -> PathBuf {
    state_dir(storage).join(format!("{vm}.checkpoint.{task}"))
}

/// The empty file which says that the disks' copies in a checkpoint's directory are complete.
pub fn completion_mark(checkpoint_dir: &Path) -> PathBuf {
    checkpoint_dir.join("complete")
}

/// Creates a directory durably. Its parent must exist.
pub fn make_dir(path: &Path) -> Result<(), StorageError> {
    let failed = |source| StorageError::Io { operation: "create", path: path.into(), source };
    match std::fs::create_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
        made => made.map_err(failed)?,
    }
    bellwether_broker::fs::sync_parent(path).map_err(failed)
}

/// Removes the VM's checkpoints that were taken by tasks older than `before`, except those in `kept`.
pub fn remove_checkpoints(
    storage: &Path,
    vm: VmId,
    before: u64,
    kept: &[u64],
) -> Result<(), StorageError> {
    let (prefix, is_old) =
        (format!("{vm}.checkpoint."), |task: u64| task < before && !kept.contains(&task));
    remove_entries(&thin::directory(storage, vm), |name| thin::task_of(name).is_some_and(is_old))?;
    remove_entries(&state_dir(storage), |name| {
        name.strip_prefix(&prefix).and_then(|task| task.parse().ok()).is_some_and(is_old)
    })
}

/// Removes the directory of a deleted VM's thin copies.
pub fn remove_thin_copies(storage: &Path, vm: VmId) -> Result<(), StorageError> {
    let directory = thin::directory(storage, vm);
    remove_entries(&state_dir(storage), |name| directory.ends_with(name))
}

fn remove_entries(dir: &Path, is_unwanted: impl Fn(&str) -> bool) -> Result<(), StorageError> {
    let failed =
        |operation, path: &Path, source| StorageError::Io { operation, path: path.into(), source };
    bellwether_broker::fs::refresh_name(dir);
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(|source| failed("read", dir, source))?,
    };
    for entry in entries.take(ENTRIES_MAX) {
        let path = entry.map_err(|source| failed("read", dir, source))?.path();
        if path.file_name().and_then(|name| name.to_str()).is_some_and(&is_unwanted) {
            match if path.is_dir() {
                std::fs::remove_dir_all(&path)
            } else {
                std::fs::remove_file(&path)
            } {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(failed("remove", &path, error));
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Removes one state file; false when it is gone already.
pub fn remove_state(path: &Path) -> Result<bool, StorageError> {
    match std::fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(source) => Err(StorageError::Io { operation: "remove", path: path.into(), source }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm() -> VmId {
        VmId::from_uuid(uuid::Uuid::from_u128(5))
    }

    #[test]
    fn a_missing_storage_is_never_created() {
        let dir = tempfile::tempdir().unwrap();
        let storage = dir.path().join("unmounted");
        let refused = require_dirs(&storage, cluster()).unwrap_err();
        assert!(refused.to_string().contains("mount it on this node"), "{refused}");
        assert!(!storage.exists());
        assert!(matches!(
            require_dirs(Path::new("s"), cluster()),
            Err(StorageError::Relative { .. })
        ));
    }

    #[test]
    fn an_empty_mount_point_is_not_taken_for_the_storage() {
        let dir = tempfile::tempdir().unwrap();
        let refused = require_dirs(dir.path(), cluster()).unwrap_err();
        assert!(matches!(refused, StorageError::OtherCluster { .. }), "{refused}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    /// Local directories with the right names on each host must not pass for the shared storage.
    #[test]
    fn only_this_clusters_storage_is_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let mark = dir.path().join(STORAGE_MARK);
        for name in ["claims", "state"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        let refused = || require_dirs(dir.path(), cluster()).unwrap_err().to_string();
        assert!(refused().contains("does not exist"), "{}", refused());
        let other = ClusterId::from_uuid(uuid::Uuid::from_u128(10));
        std::fs::write(&mark, format!("{other}\n")).unwrap();
        assert!(refused().contains(&format!("names the cluster {other}")), "{}", refused());
        std::fs::write(&mark, "something else").unwrap();
        assert!(refused().contains("not contain a valid cluster ID"), "{}", refused());
        std::fs::write(&mark, format!("{}\n", cluster())).unwrap();
        require_owner(dir.path(), cluster()).unwrap();
    }

    fn cluster() -> ClusterId {
        ClusterId::from_uuid(uuid::Uuid::from_u128(9))
    }

    #[test]
    fn only_older_checkpoints_that_are_not_in_the_keep_list_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let storage = dir.path();
        std::fs::create_dir(state_dir(storage)).unwrap();
        let other = VmId::from_uuid(uuid::Uuid::from_u128(6));
        let all = [(vm(), 1), (vm(), 2), (vm(), 3), (vm(), 4), (other, 1)];
        for (vm, task) in all {
            let path = checkpoint_dir(storage, vm, task);
            make_dir(&path).unwrap();
            make_dir(&path).unwrap();
            std::fs::write(path.join("disk-0.raw"), "x").unwrap();
        }
        remove_checkpoints(storage, vm(), 3, &[2]).unwrap();
        let left = all.map(|(vm, task)| checkpoint_dir(storage, vm, task).exists());
        assert_eq!(left, [false, true, true, true, true]);
        assert!(remove_states(storage, vm(), Epoch(9), &[]).unwrap() == 0);
    }

    #[test]
    fn only_old_unused_files_of_this_vm_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let storage = dir.path();
        std::fs::create_dir(state_dir(storage)).unwrap();
        let other = VmId::from_uuid(uuid::Uuid::from_u128(6));
        let name = |vm: VmId, rest: &str| state_dir(storage).join(format!("{vm}.{rest}"));
        let old = name(vm(), "1.1.state");
        let used = name(vm(), "2.1.state");
        let kept = [
            used.clone(),
            name(vm(), "3.1.state"),
            name(vm(), "3.1.state.accepted"),
            name(other, "1.1.state"),
            name(vm(), "1.1.tmp"),
        ];
        let accepted = name(vm(), "1.1.state.accepted");
        for path in kept.iter().chain([&old, &accepted]) {
            std::fs::write(path, "x").unwrap();
        }
        assert_eq!(remove_states(storage, vm(), Epoch(2), &[used]).unwrap(), 1);
        assert!(!old.exists() && !accepted.exists());
        assert!(kept.iter().all(|path| path.exists()));
    }
}
