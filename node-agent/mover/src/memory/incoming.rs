//! Receives state files from the other site. They have temporary names until the switchover's last recovery point is
//! complete, so a broken stream leaves no usable state file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{self, Open};
use bellwether_claim::identity::{DiskVersion, accepted_path};
use bellwether_proto::v1;
use bellwether_replica::wire::FILE_BYTES_MAX;
use bellwether_statefile::{Expect, FileKey, Known, StateFile, adopt};
use bellwether_types::{Epoch, VmId};
use tonic::{Code, Status};

use super::{incoming_prefix, state_directory};
use crate::failure::{Failure, Result, parse_vm};

/// The most state files in one stream: one for each VM of the largest consistency group.
const FILES_MAX: usize = 32;

/// The state files that arrive from the other site over one replication stream. The caller holds the replica's lock.
pub struct Incoming {
    directory: PathBuf,
    prefix: String,
    state_key: Vec<u8>,
    parts: BTreeMap<VmId, Part>,
}

struct Part {
    path: PathBuf,
    file: File,
    sealed: Option<v1::MemorySealed>,
}

impl Incoming {
    /// Prepares to receive state files, and removes any incomplete ones that an earlier stream of this replication has
    /// left. `storage` is the default storage.
    pub fn new(storage: &Path, replication: &str, state_key: &[u8]) -> Self {
        let (directory, prefix) = (state_directory(storage), incoming_prefix(replication));
        let entries = fs::read_dir(&directory).into_iter().flatten();
        for left in entries.filter(|it| it.name.to_string_lossy().starts_with(&prefix)) {
            let _overwritten_if_needed = fs::remove_file(directory.join(left.name));
        }
        Self { directory, prefix, state_key: state_key.to_vec(), parts: BTreeMap::new() }
    }

    /// Handles a `memory` frame.
    pub fn write(&mut self, range: &v1::MemoryRange) -> Result<()> {
        if range.offset > FILE_BYTES_MAX {
            return Err(Status::invalid_argument("a part of a state file is out of range").into());
        }
        let part = self.part(&range.vm_id)?;
        part.file.write_all_at(&range.data, range.offset).map_err(failed(&part.path))
    }

    /// Flushes a VM's state file to disk. Call this before answering a `mark` frame, because the answer promises that
    /// the earlier data is durable.
    pub fn sync(&mut self, vm_id: &str) -> Result<()> {
        let part = self.part(vm_id)?;
        part.file.sync_data().map_err(failed(&part.path))
    }

    /// Handles a `sealed` frame.
    pub fn seal(&mut self, sealed: v1::MemorySealed) -> Result<()> {
        let part = self.part(&sealed.vm_id)?;
        part.sealed = Some(sealed);
        Ok(())
    }

    /// Verifies a VM's state file from the other site, and makes it usable in this cluster. The VM may then resume from
    /// it, but only while the files in `disks` stay as they are now. `disks` must include the read-only disks. Returns
    /// `None` if no state file was sent for the VM.
    pub fn finish(&mut self, vm_id: &str, disks: &[PathBuf]) -> Result<Option<v1::StateFile>> {
        let vm = parse_vm(vm_id)?;
        let Some(part) = self.parts.get(&vm) else { return Ok(None) };
        let incomplete = || Status::invalid_argument("a state file was not sent completely");
        let sealed = part.sealed.as_ref().ok_or_else(incomplete)?;
        let described = sealed.file.as_ref().filter(|it| it.bytes <= FILE_BYTES_MAX);
        let described = described.ok_or_else(incomplete)?;
        let hash = described.hash.as_slice().try_into().map_err(|_| incomplete())?;
        fs::set_len(&part.file, described.bytes).map_err(failed(&part.path))?;
        let key = super::state_key(&self.state_key)?;
        // `adopt` also marks the file as coming from another site, so that no VMM opens the paths stored in the file.
        let file_key = sealed.key.as_slice().try_into().map_err(|_| incomplete())?;
        adopt(&part.file, vm, &FileKey(file_key), &key).map_err(failed(&part.path))?;
        part.file.sync_data().map_err(failed(&part.path))?;
        let expect = Expect { vm_id: vm, epoch: Epoch(described.epoch), generation: None, hash };
        let opened = StateFile::open_knowing(&part.path, &expect, Some(&key), Known::default())?;

        let path = self.directory.join(opened.header().identity.file_name());
        // Record which versions of the local disks the guest may resume with. The state file describes only the source
        // site's disks. A path is not enough to identify a local disk, because both sites may use the same paths.
        let publish = || {
            let versions = disks.iter().map(|disk| DiskVersion::at(disk));
            let versions: Vec<_> = versions.collect::<io::Result<_>>()?;
            let list: String = versions.iter().flatten().map(|it| format!("{it}\n")).collect();
            let accepted = fs::open(accepted_path(&path), Open::write().create(0o666).truncate())?;
            accepted.write_all_at(list.as_bytes(), 0)?;
            fs::rename(&part.path, &path)?;
            accepted.sync_data()?;
            fs::sync_dir(&self.directory)
        };
        publish().map_err(failed(&path))?;
        Ok(Some(v1::StateFile { path: path.display().to_string(), ..described.clone() }))
    }

    fn part(&mut self, vm_id: &str) -> Result<&mut Part> {
        let vm = parse_vm(vm_id)?;
        if !self.parts.contains_key(&vm) && self.parts.len() < FILES_MAX {
            let path = self.directory.join(format!("{}{vm}", self.prefix));
            let how = Open::read_write().create(0o600).truncate();
            let file =
                fs::create_dir_all(&self.directory, 0o777).and_then(|()| fs::open(&path, how));
            let file = file.map_err(failed(&path))?;
            self.parts.insert(vm, Part { path, file, sealed: None });
        }
        Ok(self
            .parts
            .get_mut(&vm)
            .ok_or_else(|| Status::invalid_argument("too many state files"))?)
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        for part in self.parts.values() {
            let _renamed_if_finished = fs::remove_file(&part.path);
        }
    }
}

fn failed(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| {
        let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        let code = if is_full { Code::ResourceExhausted } else { Code::FailedPrecondition };
        Failure(Status::new(code, format!("write `{}`: {error}", path.display())))
    }
}
