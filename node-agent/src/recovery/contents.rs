//! Lists the volumes and checkpoints on a storage, for a recovery. It changes nothing.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::UNIX_EPOCH;

use bellwether_broker::fs::refresh_name;
use bellwether_claim::identity::accepted_path;
use bellwether_proto::v1;
use bellwether_statefile::{Inspection, StateFile};
use bellwether_tracking::thin;
use bellwether_types::VmId;
use bellwether_types::encryption::{disk_bytes, is_encrypted};

use super::names_in;
use crate::storage::{StorageError, completion_mark, state_dir};

const DIRECTORIES: [&str; 8] =
    ["disks", "images", "seeds", "snapshots", "kernels", "nvram", "uploads", "exports"];
/// The extensions of the files that only accompany another.
const SIDECARS: [&str; 4] = ["key", "pos", "restoring", "new-map"];

/// The files in the directories of volumes.
pub fn files(storage: &Path) -> Result<v1::FileSurvey, StorageError> {
    let mut files = Vec::new();
    for directory in DIRECTORIES.map(|name| storage.join(name)) {
        let names = names_if_present(&directory)?;
        for name in &names {
            let path = directory.join(name);
            if path.extension().is_some_and(|it| SIDECARS.iter().any(|sidecar| it == *sidecar)) {
                continue;
            }
            let Some(found) = metadata(&path)? else { continue };
            files.push(v1::SurveyedFile {
                path: path.display().to_string(),
                bytes: disk_bytes(&path, found.len()),
                is_incomplete: names.binary_search(&format!("{name}.restoring")).is_ok(),
            });
        }
    }
    Ok(v1::FileSurvey { files })
}

#[derive(Default)]
pub struct Replicas {
    pub files: Vec<String>,
    /// The IDs of those whose record cannot be read.
    pub unreadable: Vec<String>,
    /// By ID: the generation in which this site has taken the VMs over.
    pub owned_generations: BTreeMap<String, u64>,
}

/// The files of all replicas. A replica that cannot be read must not block the recovery.
pub fn replicas(storage: &Path) -> Result<Replicas, StorageError> {
    let mut replicas = Replicas::default();
    for id in names_if_present(&storage.join("replicas"))? {
        // A stray file is no replica, and must not put any disk in doubt.
        let Ok(directory) = bellwether_replica::directory(storage, &id) else { continue };
        if directory.is_file() {
            continue;
        }
        match bellwether_replica::replica_files(storage, &id) {
            Ok(mut files) => {
                files.retain(|path| !is_deleted(storage, Path::new(path)));
                replicas.files.extend(files);
                if let Ok(Some(generation)) = bellwether_replica::owned_generation(storage, &id) {
                    replicas.owned_generations.insert(id, generation);
                }
            }
            Err(error) => {
                tracing::warn!(replication = id, %error, "cannot read the record of a replica");
                replicas.unreadable.push(id);
            }
        }
    }
    Ok(replicas)
}

/// By VM ID: the newest state file that may have come from another site. No claim names such a file. It has a list of
/// accepted disks instead, and a VMM resumes it only while the disks match that list.
pub fn arrived_states(storage: &Path) -> Result<BTreeMap<String, v1::StateFile>, StorageError> {
    let mut found = Vec::new();
    for name in names_in(&state_dir(storage))? {
        let path = state_dir(storage).join(&name);
        if !name.ends_with(".state") || !accepted_path(&path).is_file() {
            continue;
        }
        match StateFile::inspect(&path) {
            Ok(file) if file.header.sealed && file.header.identity.file_name() == name => {
                found.push((path, file));
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(name, %error, "cannot read the header of a state file"),
        }
    }
    found.sort_by_key(|(_, file)| (file.header.identity.epoch, file.header.identity.generation));
    let mut newest = BTreeMap::new();
    for (path, Inspection { header, hash }) in found {
        let file = v1::StateFile {
            path: path.display().to_string(),
            hash: hash.to_vec(),
            epoch: header.identity.epoch.0,
            bytes: header.file_length,
        };
        newest.insert(header.identity.vm_id.to_string(), file);
    }
    Ok(newest)
}

/// Whether a file is certainly gone. One outside `storage` may only be on a storage that this node has not mounted.
fn is_deleted(storage: &Path, path: &Path) -> bool {
    if !path.starts_with(storage) {
        return false;
    }
    refresh_name(path);
    matches!(metadata(path), Ok(None))
}

/// The disks' copies in the checkpoints below `state`. A thin copy stores only a hash of its disk's path, which is
/// looked up among `disks`.
pub fn copies(storage: &Path, disks: &[String]) -> Result<Vec<v1::SurveyedCopy>, StorageError> {
    let disks = BTreeMap::from_iter(disks.iter().map(|it| (thin::path_hash(it.as_ref()), it)));
    let mut copies = Vec::new();
    for name in names_in(&state_dir(storage))? {
        let Some((vm, rest)) = name.split_once('.') else { continue };
        let Ok(vm) = vm.parse::<VmId>() else { continue };
        let directory = state_dir(storage).join(&name);
        if rest == "thin" {
            copies.extend(thin_copies(&directory, vm, &disks)?);
        } else if let Some(task) = rest.strip_prefix("checkpoint.") {
            copies.extend(full_copies(&directory, vm, task)?);
        }
    }
    Ok(copies)
}

fn thin_copies(
    directory: &Path,
    vm: VmId,
    disks: &BTreeMap<u64, &String>,
) -> Result<Vec<v1::SurveyedCopy>, StorageError> {
    let mut copies = Vec::new();
    for path in thin::list(directory).map_err(|source| unreadable(directory, source))? {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let parts = name.strip_prefix("disk-").and_then(|it| it.split_once('-'));
        let Some((checkpoint, _)) = parts else { continue };
        let mut copy = describe(&path, vm, checkpoint)?;
        let hash = thin::disk_hash(&path).map_err(|source| unreadable(&path, source))?;
        copy.disk = hash.and_then(|it| disks.get(&it)).map(|disk| (*disk).clone());
        copies.push(copy);
    }
    Ok(copies)
}

/// Only the mark shows that a checkpoint is finished. Its copies have their final names and sizes from the start, and a
/// revert to unfinished ones would fill the disks with zeros.
fn full_copies(
    directory: &Path,
    vm: VmId,
    task: &str,
) -> Result<Vec<v1::SurveyedCopy>, StorageError> {
    let mut copies = Vec::new();
    let names = names_if_present(directory)?;
    let may_be_unfinished =
        !names.iter().any(|name| directory.join(name) == completion_mark(directory));
    for name in names {
        let Some((slot, rest)) = name.strip_prefix("disk-").and_then(|it| it.split_once('.'))
        else {
            continue;
        };
        let is_disk = rest == "raw" || rest.ends_with(".luks") && is_encrypted(&name);
        if is_disk && let Ok(slot) = slot.parse() {
            let copy = describe(&directory.join(&name), vm, task)?;
            copies.push(v1::SurveyedCopy { slot: Some(slot), may_be_unfinished, ..copy });
        }
    }
    Ok(copies)
}

/// Describes a copy. An invalid thin copy has only its map left, and is listed so that it can be deleted.
fn describe(path: &Path, vm: VmId, checkpoint: &str) -> Result<v1::SurveyedCopy, StorageError> {
    let mut copy = v1::SurveyedCopy {
        vm_id: vm.to_string(),
        checkpoint: checkpoint.into(),
        path: path.display().to_string(),
        ..Default::default()
    };
    if let Some(found) = metadata(path)? {
        let created = found.created().or_else(|_| found.modified()).unwrap_or(UNIX_EPOCH);
        let since_epoch = created.duration_since(UNIX_EPOCH).unwrap_or_default();
        copy.created_at_ms = since_epoch.as_millis().try_into().unwrap_or(u64::MAX);
        copy.bytes = disk_bytes(path, found.len());
    }
    Ok(copy)
}

/// The sorted names in a directory, as the storage's server sees them.
fn names_if_present(directory: &Path) -> Result<Vec<String>, StorageError> {
    refresh_name(directory);
    refresh_name(directory.join("0"));
    if !metadata(directory)?.is_some_and(|it| it.is_dir()) {
        return Ok(Vec::new());
    }
    let mut names = names_in(directory)?;
    names.sort();
    Ok(names)
}

fn metadata(path: &Path) -> Result<Option<Metadata>, StorageError> {
    match std::fs::metadata(path) {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unreadable(path, error)),
    }
}

fn unreadable(path: &Path, source: io::Error) -> StorageError {
    StorageError::Io { operation: "read", path: path.into(), source }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use bellwether_tracking::restoring;
    use bellwether_tracking::thin::ThinCopy;

    use super::*;
    use crate::storage::checkpoint_dir;

    #[test]
    fn survey_names_a_replica_with_a_damaged_record_and_ignores_stray_files() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().join("replicas");
        for name in ["damaged", "new", ".snapshot"] {
            fs::create_dir_all(directory.join(name)).unwrap();
        }
        for name in ["damaged/record.0", "damaged/record.1", "notes"] {
            fs::write(directory.join(name), [1; 4096]).unwrap();
        }
        let found = replicas(dir.path()).unwrap();
        assert_eq!(found.unreadable, ["damaged"]);
        assert!(found.files.is_empty());
    }

    #[test]
    fn a_replicas_file_counts_as_deleted_only_on_the_surveyed_storage() {
        let dir = tempfile::tempdir().unwrap();
        let storage = dir.path().join("storage");
        fs::create_dir(&storage).unwrap();
        fs::write(storage.join("kept.raw"), [1; 512]).unwrap();
        assert!(is_deleted(&storage, &storage.join("gone.raw")));
        assert!(!is_deleted(&storage, &storage.join("kept.raw")));
        assert!(!is_deleted(&storage, &dir.path().join("unmounted/web.raw")));
    }

    #[test]
    fn survey_lists_incomplete_disks_and_finds_the_disk_of_each_copy() {
        let dir = tempfile::tempdir().unwrap();
        let (storage, vm) = (dir.path(), VmId::from_uuid(uuid::Uuid::from_u128(1)));
        let full = checkpoint_dir(storage, vm, 9);
        fs::create_dir_all(&full).unwrap();
        fs::create_dir(storage.join("disks")).unwrap();
        let [whole, partial] =
            ["a", "b"].map(|it| storage.join(format!("disks/{it}-0000000a.raw")));
        for path in [&whole, &partial, &full.join("disk-2.raw"), &full.join("disk-3.raw.part")] {
            fs::write(path, [1; 512]).unwrap();
        }
        restoring::create(&partial, 512, std::iter::once(0..512)).unwrap();
        let listed = files(storage).unwrap().files;
        let found = Vec::from_iter(listed.iter().map(|it| (it.bytes, it.is_incomplete)));
        assert_eq!(found, [(512, false), (512, true)]);

        let thin = bellwether_types::thin::directory(storage, vm).join("disk-s1a-0.raw");
        ThinCopy::create(&thin, &whole, &File::open(&whole).unwrap()).unwrap();
        let disks = Vec::from_iter(listed.into_iter().map(|it| it.path));
        let unfinished =
            || copies(storage, &disks).unwrap().iter().filter(|it| it.may_be_unfinished).count();
        assert_eq!(unfinished(), 1);
        fs::write(completion_mark(&full), "").unwrap();
        assert_eq!(unfinished(), 0);
        let mut found = copies(storage, &disks).unwrap();
        found.sort_by(|a, b| a.path.cmp(&b.path));
        let found = Vec::from_iter(found.into_iter().map(|it| (it.checkpoint, it.disk, it.slot)));
        let expected =
            [("9".to_owned(), None, Some(2)), ("s1a".to_owned(), Some(disks[0].clone()), None)];
        assert_eq!(found, expected);
    }
}
