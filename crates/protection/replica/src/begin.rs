//! Checks the description of a point, and decides how each of its files is received.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bellwether_proto::v1;
use bellwether_tracking::Bitmap;
use bellwether_types::DISKS_MAX;
use bellwether_types::encryption::is_encrypted;
use bellwether_types::size::SECTOR_BYTES;
use bellwether_volume::checked_path;

use crate::disk::{Disk, pieces};
use crate::error::{Error, Result, invalid};
use crate::record::{CONSISTENCIES, FileState, Version, files_of, path_of, rank};
use crate::store::{Store, parse_vm};
use crate::wire::{FILE_BYTES_MAX, unpack_blocks};

/// The most VMs in a consistency group.
const VMS_MAX: usize = 32;
/// The most files of one VM: its disks, a kernel and an initrd.
const FILES_MAX: usize = DISKS_MAX + 2;
/// The limit on distinct files across all points of the journal.
const RECORDED_FILES_MAX: usize = 4096;
/// The size limit of a point. At this size, the bitmaps of the blocks that may have changed take 512 MiB of memory.
const POINT_BYTES_MAX: u64 = 256 << 40;
const TEXT_BYTES_MAX: usize = 256;
const DESCRIPTION_BYTES_MAX: usize = 1 << 20;

/// A file of the point that is being received.
pub struct Expected {
    pub vm_id: String,
    pub name: String,
    pub path: String,
    pub bytes: u64,
    pub candidates: Bitmap,
    /// The open file; `None` for a read-only file that the replica already has.
    pub disk: Option<Arc<Disk>>,
    /// Whether the file's changes go to the staging log instead of being written in place. They do if an existing
    /// recovery point contains the file.
    pub is_staged: bool,
}

pub fn validate(vms: &[v1::ReplicaVm]) -> Result<()> {
    let require = |holds: bool, problem: &str| if holds { Ok(()) } else { Err(invalid(problem)) };
    require((1..=VMS_MAX).contains(&vms.len()), "a point has no VMs, or too many")?;
    let (mut ids, mut total_bytes) = (BTreeSet::new(), 0);
    for vm in vms {
        require(ids.insert(parse_vm(&vm.vm_id)?), "a point has a VM twice")?;
        let is_short =
            vm.name.len() <= TEXT_BYTES_MAX && vm.description.len() <= DESCRIPTION_BYTES_MAX;
        require(is_short && vm.files.len() <= FILES_MAX, "a VM's description is too long")?;
        let (mut names, mut slots) = (BTreeSet::new(), BTreeSet::new());
        for file in &vm.files {
            let is_name = (1..=TEXT_BYTES_MAX).contains(&file.name.len())
                && file.name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            require(is_name && names.insert(&file.name), "a file's name is invalid or repeated")?;
            let is_slot = file.slot.is_none_or(|it| (it as usize) < DISKS_MAX && slots.insert(it));
            require(is_slot, "a disk's slot is invalid or repeated")?;
            require(file.token.len() <= TEXT_BYTES_MAX, "a token is too long")?;
            require([0, blake3::OUT_LEN].contains(&file.content_hash.len()), "a hash is invalid")?;
            require(file.bytes <= FILE_BYTES_MAX, "a file is larger than 16 TiB")?;
            let is_whole = file.bytes.is_multiple_of(SECTOR_BYTES) || !is_encrypted(path_of(file));
            require(is_whole, "an encrypted disk ends within a sector")?;
            checked_path(path_of(file))?;
            total_bytes += file.bytes;
        }
    }
    require(total_bytes <= POINT_BYTES_MAX, "a point is larger than 256 TiB")
}

/// Returns a copy of `vm` without the fields that a stored point does not keep.
pub fn stored(vm: &v1::ReplicaVm) -> v1::ReplicaVm {
    let consistency = CONSISTENCIES[rank(&vm.consistency)].into();
    let mut vm = v1::ReplicaVm {
        consistency,
        processor: None,
        needs: Vec::new(),
        memory: None,
        ..vm.clone()
    };
    vm.files.iter_mut().for_each(|file| file.candidates.clear());
    vm
}

impl Store {
    /// Locks the files that an incoming recovery point will write, and creates those that are missing. Updates `vms`
    /// with the paths that are actually used. `vms` must have passed `validate`.
    pub fn expect(&mut self, vms: &mut [v1::ReplicaVm]) -> Result<Vec<Expected>> {
        let before = self.record.files.clone();
        let own = self.record.own.iter().filter(|(_, is_read_only)| **is_read_only).map(|it| it.0);
        let named = files_of(vms).map(|(_, file)| &file.original).filter(|it| !it.is_empty());
        let recorded = before.iter().filter(|(_, state)| state.is_original).map(|it| it.0);
        let originals: BTreeSet<String> = own.chain(named).chain(recorded).cloned().collect();
        let (mut expected, mut written) = (Vec::new(), BTreeSet::new());
        for vm in vms {
            vm.memory = None;
            for file in &mut vm.files {
                let key = format!("{}/{}", vm.vm_id, file.name);
                let mut disk = None;
                if !self.use_original(file) {
                    avoid(&originals, file);
                    if !written.insert(path_of(file).to_owned()) {
                        return Err(invalid("two files of a point have the same path here"));
                    }
                    disk = self.open(&key, file)?;
                }
                expected.push(self.describe(&vm.vm_id, file, disk)?);
            }
        }
        self.forget_files(|record, path| {
            // Keep the recorded state of each `original`, which is this site's own copy of a read-only file. That state
            // caches the copy's hash. Keep it even if the hash differs from that of the sender's file, so that the hash
            // is not computed again for every point.
            originals.contains(path)
                || expected.iter().any(|it| it.path == path)
                || record.files.get(path).is_some_and(|it| record.protects(it))
        })?;
        if self.record.files != before {
            self.save()?;
        }
        for file in expected.iter().filter(|it| !it.is_staged) {
            file.disk.iter().try_for_each(|disk| disk.resize(file.bytes))?;
        }
        Ok(expected)
    }

    /// Uses this site's own copy of a read-only file (the `original`) if that copy has the right contents. Returns true
    /// in that case, and the file need not be transferred.
    fn use_original(&mut self, file: &mut v1::ReplicaFile) -> bool {
        if file.slot.is_some() || file.original.is_empty() || file.content_hash.is_empty() {
            return false;
        }
        let path = file.original.clone();
        // If this site's own copy cannot be read, that is not an error: the file is transferred instead.
        let version = Version::at(&path).ok().flatten();
        if version.is_none_or(|it| it.bytes != file.bytes) {
            return false;
        }
        let by_path = v1::FileRef { storage: None, path: path.clone() };
        let state = self.record.files.entry(path.clone()).or_default();
        state.is_original = true;
        if state.version != version || state.content_hash.is_empty() {
            let disk = Disk::peek(Path::new(&path)).ok().flatten();
            state.content_hash =
                disk.and_then(|it| content_hash(&it, file.bytes).ok()).unwrap_or_default();
            state.version = version;
        }
        let is_same = state.content_hash == file.content_hash;
        if is_same {
            file.file = Some(state.file.get_or_insert(by_path).clone());
        }
        is_same
    }

    /// Locks a file of the point, and enters it in the replica's record. Returns `None` for a read-only file whose
    /// contents the replica already has.
    fn open(&mut self, key: &str, file: &v1::ReplicaFile) -> Result<Option<Arc<Disk>>> {
        let path = path_of(file);
        if !self.record.files.contains_key(path) && self.record.files.len() >= RECORDED_FILES_MAX {
            return Err(invalid("the points have too many different files"));
        }
        let disk = self.disk(file.file.as_ref())?;
        disk.require_capacity(file.bytes)?;
        // A changed-block tracking token is valid only for one file at one path. Invalidate the token if the file has
        // moved, or if another file now uses its path.
        let others =
            self.record.files.iter_mut().filter(|(at, it)| (*at == path) != (it.key == key));
        others.filter(|(_, it)| !it.is_original).for_each(|(_, it)| it.doubt());

        let mut state = self.record.files.get(path).cloned().unwrap_or_default();
        let is_protected = self.record.protects(&state);
        let has_file = is_protected
            && file.slot.is_none()
            && !file.content_hash.is_empty()
            && state.content_hash == file.content_hash
            && state.version.is_some_and(|it| it.bytes == file.bytes);
        if !(is_protected || state.is_open && state.version.is_some()) {
            let (version, content_hash) = (Version::at(path)?, Vec::new());
            state = FileState { is_open: true, version, content_hash, ..state };
        }
        state.key = key.into();
        state.file.clone_from(&file.file);
        self.record.files.insert(path.into(), state);
        Ok((!has_file).then_some(disk))
    }

    fn describe(
        &mut self,
        vm_id: &str,
        file: &mut v1::ReplicaFile,
        disk: Option<Arc<Disk>>,
    ) -> Result<Expected> {
        let packed = std::mem::take(&mut file.candidates);
        let candidates = unpack_blocks(&packed, file.bytes).map_err(invalid)?;
        let (path, record) = (path_of(file).to_owned(), &self.record);
        let state = record.files.get(&path);
        let is_staged = state.is_some_and(|it| record.protects(it));
        let has_base = file.slot.is_some() && state.is_some_and(|it| it.has_base);
        if disk.is_some() && !has_base && !candidates.all(&(0..file.bytes)) {
            // Save the record before failing, so that the next attempt sees that the file has no tracking token and
            // compares all of it.
            self.save()?;
            return Err(Error::Refused(format!(
                "`{path}` has to be compared completely; the next attempt does that"
            )));
        }
        // If every block is to be compared, the incoming disk may be a different disk, which then overwrites the file
        // in place. Invalidate the file's changed-block tracking token first, because the token would be wrong for a
        // half-overwritten file.
        if !is_staged
            && disk.is_some()
            && candidates.all(&(0..file.bytes))
            && let Some(state) = self.record.files.get_mut(&path).filter(|it| it.has_base)
        {
            state.doubt();
            self.save()?;
        }
        let (vm_id, name, bytes) = (vm_id.into(), file.name.clone(), file.bytes);
        Ok(Expected { vm_id, name, path, bytes, candidates, disk, is_staged })
    }
}

/// Changes the path of an incoming file if it collides with one of `originals`, this site's own read-only files, which
/// must never be written. A collision is possible because such a file may itself have arrived by replication, at that
/// path.
fn avoid(originals: &BTreeSet<String>, file: &mut v1::ReplicaFile) {
    let Some(file) = &mut file.file else { return };
    while originals.contains(&file.path) {
        file.path.push_str(".new");
    }
}

/// The BLAKE3 hash of a file of this size.
pub fn content_hash(disk: &Disk, bytes: u64) -> Result<Vec<u8>> {
    let mut hasher = blake3::Hasher::new();
    for piece in pieces(0..bytes) {
        let mut data = disk.read(&piece)?;
        disk.codec()?.decrypt(piece.start, &mut data);
        hasher.update(&data);
    }
    Ok(hasher.finalize().as_bytes().to_vec())
}
