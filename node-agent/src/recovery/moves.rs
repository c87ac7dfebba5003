//! Records disk moves on the storage, so that a recovery from an older state does not start a VM on the outdated source
//! disk.
//!
//! ```text
//!   the leader, before the commit --> claims/VM.moves/TARGET.begun -- after the commit --> TARGET.done
//! ```
//!
//! A command that gives a VMM the target disk proves that the move is committed. The agent then renames the record to
//! `.done`, before the guest can write to that disk.
//!
//! The same directory records the source of each disk that is filled while the VM runs, as `DISK.fill`, and that
//! the VM exists only for a test, as `vm.test`.

use std::io;
use std::path::{Path, PathBuf};

use bellwether_claim::claim_path;
use bellwether_claim::identity::refresh_name;
use bellwether_proto::v1;
use bellwether_types::VmId;
use prost::Message;

use super::{names_in, write_shared};
use crate::storage::{StorageError, make_dir};

const BEGUN: &str = "begun";
const DONE: &str = "done";
const FILL: &str = "fill";
const TEST: &str = "test";

fn directory(storage: &Path, vm: VmId) -> PathBuf {
    claim_path(storage, vm).with_extension("moves")
}

/// The path of a disk move's record. The target's file name has a random part, so it identifies the disk move.
fn record_path(directory: &Path, target: &Path, stage: &str) -> PathBuf {
    directory.join(format!("{}.{stage}", target.file_name().unwrap_or_default().display()))
}

pub fn begin(storage: &Path, vm: VmId, disk: &v1::RecordedDiskMove) -> Result<(), StorageError> {
    let directory = directory(storage, vm);
    make_dir(&directory)?;
    write_shared(&record_path(&directory, Path::new(&disk.to), BEGUN), &disk.encode_to_vec())
}

/// Marks the disk moves to any of these disks as committed. This only renames files, so it needs no free space.
pub fn confirm<'a>(
    storage: &Path,
    vm: VmId,
    disks: impl IntoIterator<Item = &'a Path>,
) -> Result<(), StorageError> {
    let directory = directory(storage, vm);
    refresh_name(&directory);
    let rename = || {
        let opened = std::fs::File::open(&directory)?;
        for disk in disks {
            let [begun, done] = [BEGUN, DONE].map(|stage| record_path(&directory, disk, stage));
            refresh_name(&begun);
            unless_absent(std::fs::rename(begun, done))?;
        }
        opened.sync_all()
    };
    let (renamed, operation) = (unless_absent(rename()), "record a disk move in");
    renamed.map_err(|source| StorageError::Io { operation, path: directory, source })
}

/// Reads the committed disk moves of a VM. The VM's directory of records must exist.
pub fn committed(storage: &Path, vm: VmId) -> Result<Vec<v1::RecordedDiskMove>, StorageError> {
    read_all(&directory(storage, vm), DONE)
}

/// Records the sources of a VM's incomplete disks. A disk's source never changes.
pub fn record_fills(
    storage: &Path,
    vm: VmId,
    fills: &[v1::RecordedFill],
) -> Result<(), StorageError> {
    let directory = directory(storage, vm);
    make_dir(&directory)?;
    for fill in fills {
        let path = record_path(&directory, Path::new(&fill.disk), FILL);
        if !path.exists() {
            write_shared(&path, &fill.encode_to_vec())?;
        }
    }
    Ok(())
}

/// Reads the sources of a VM's disks that are or were incomplete. The VM's directory of records must exist.
pub fn fills(storage: &Path, vm: VmId) -> Result<Vec<v1::RecordedFill>, StorageError> {
    read_all(&directory(storage, vm), FILL)
}

pub fn record_test_vm(
    storage: &Path,
    vm: VmId,
    test: &v1::RecordedTestVm,
) -> Result<(), StorageError> {
    let directory = directory(storage, vm);
    make_dir(&directory)?;
    write_shared(&record_path(&directory, Path::new("vm"), TEST), &test.encode_to_vec())
}

/// Reads the record of a test VM, if the VM is one. The VM's directory of records must exist.
pub fn test_vm(storage: &Path, vm: VmId) -> Result<Option<v1::RecordedTestVm>, StorageError> {
    Ok(read_all(&directory(storage, vm), TEST)?.pop())
}

fn read_all<T: Message + Default>(
    directory: &Path,
    extension: &str,
) -> Result<Vec<T>, StorageError> {
    refresh_name(directory.join(extension));
    let read = |name: &String| {
        let path = directory.join(name);
        let decode = |bytes: Vec<u8>| T::decode(&*bytes).map_err(io::Error::other);
        let read = std::fs::read(&path).and_then(decode);
        read.map_err(|source| StorageError::Io { operation: "read", path, source })
    };
    let is_wanted = |name: &&String| name.rsplit('.').next() == Some(extension);
    names_in(directory)?.iter().filter(is_wanted).map(read).collect()
}

/// Removes the disk move records of a VM that is being deleted.
pub fn remove(storage: &Path, vm: VmId) -> Result<(), StorageError> {
    let path = directory(storage, vm);
    let removed = unless_absent(std::fs::remove_dir_all(&path));
    removed.map_err(|source| StorageError::Io { operation: "remove", path, source })
}

fn unless_absent(result: io::Result<()>) -> io::Result<()> {
    result
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovery::survey::of_storage;

    #[test]
    fn survey_finds_the_records_of_fills_and_test_vms() {
        let dir = tempfile::tempdir().unwrap();
        let (storage, vm) = (dir.path(), VmId::from_uuid(uuid::Uuid::from_u128(1)));
        for name in ["claims", "state"] {
            std::fs::create_dir(storage.join(name)).unwrap();
        }
        let fills = vec![v1::RecordedFill { disk: "/a/web.raw".into(), ..Default::default() }];
        let test = v1::RecordedTestVm { vm_id: vm.to_string(), task_suffix: "1a2b".into() };
        record_fills(storage, vm, &fills).unwrap();
        record_test_vm(storage, vm, &test).unwrap();
        let found = of_storage(storage, Vec::new()).unwrap();
        assert_eq!((found.fills, found.test_vms, found.moves), (fills, vec![test], vec![]));
    }

    #[test]
    fn survey_finds_a_disk_move_only_after_its_target_was_used() {
        let dir = tempfile::tempdir().unwrap();
        let (storage, vm) = (dir.path(), VmId::from_uuid(uuid::Uuid::from_u128(1)));
        for name in ["claims", "state"] {
            std::fs::create_dir(storage.join(name)).unwrap();
        }
        let found_after_start_on = |disk: &str| {
            confirm(storage, vm, [Path::new(disk)]).unwrap();
            of_storage(storage, Vec::new()).unwrap().moves
        };
        assert_eq!(found_after_start_on("/a/old.raw"), []);
        let [aborted, moved] = ["/b/web-1.raw", "/b/web-2.raw"].map(|to| v1::RecordedDiskMove {
            vm_id: vm.to_string(),
            epoch: 3,
            from: "/a/old.raw".into(),
            to: to.into(),
        });
        for disk in [&aborted, &moved] {
            begin(storage, vm, disk).unwrap();
        }
        assert_eq!(found_after_start_on("/a/old.raw"), []);
        for _ in 0..2 {
            assert_eq!(found_after_start_on(&moved.to), std::slice::from_ref(&moved));
        }
        remove(storage, vm).unwrap();
        assert_eq!(found_after_start_on(&moved.to), []);
    }
}
