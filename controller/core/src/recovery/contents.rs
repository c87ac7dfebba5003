//! Compares the files on the storages with an outdated state. The storages are right.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bellwether_types::capability::REVISED_HARDWARE_3;
use bellwether_types::encryption::KeyId;
use bellwether_types::vm::DiskBus;
use bellwether_types::{TaskId, VmId, thin};

use super::adopt::{Adoption, Fill, FoundCopy, FoundTestVm};
use super::doubt::doubt_disks;
use super::sites::WitnessRecord;
use super::survey::{Moved, Survey};
use crate::state::{State, Vm};
use crate::storage::catalog::{Volume, VolumeKind, VolumeState};

/// The directories of a storage that hold complete volumes.
const DIRECTORIES: [(&str, VolumeKind); 6] = [
    ("disks", VolumeKind::Disk),
    ("images", VolumeKind::Image),
    ("seeds", VolumeKind::Seed),
    ("snapshots", VolumeKind::Snapshot),
    ("kernels", VolumeKind::Kernel),
    ("nvram", VolumeKind::Nvram),
];
/// The most paths that one event names.
pub(super) const PATHS_SHOWN_MAX: usize = 20;

/// The contents of the storages, apart from claims and state files.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct Contents {
    /// The files of each storage that could be listed, by the storage's name and then by path.
    pub files: BTreeMap<String, BTreeMap<String, FoundFile>>,
    /// Why a storage could not be listed, by its name.
    pub unlisted: BTreeMap<String, String>,
    /// The encrypted files that none of the state's recovery keys opens.
    pub locked: BTreeSet<String>,
    /// The disks' copies in all checkpoints below `state`.
    pub copies: Vec<FoundCopy>,
    /// The source of every disk that was ever filled while its VM ran, by the disk's path.
    pub fills: BTreeMap<String, Fill>,
    pub test_vms: Vec<FoundTestVm>,
    /// The files that the storage records as replicas of another site's VMs.
    pub replica_files: BTreeSet<String>,
    /// The IDs of the replications whose record on the storage is unreadable, so that their files are unknown.
    pub unreadable_replicas: BTreeSet<String>,
    /// By the ID of a replication: the generation in which this site has taken its VMs over, if it still has them.
    pub owned_generations: BTreeMap<String, u64>,
    pub witnesses: Vec<WitnessRecord>,
    /// The writable disks of each VM whose revert has not ended.
    pub reverts: BTreeMap<VmId, Vec<String>>,
}

#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub struct FoundFile {
    /// The size of the disk in the file.
    pub bytes: u64,
    /// Whether it has a restore map, and so lacks blocks.
    pub is_incomplete: bool,
}

/// The name of a volume's file, `STEM-RANDOM.raw` or `STEM-RANDOM.KEY.luks`.
pub(super) struct FileName<'a> {
    pub kind: VolumeKind,
    pub stem: &'a str,
    pub random: &'a str,
}

impl<'a> FileName<'a> {
    /// `None` for a file that the cluster has not created as a volume.
    pub(super) fn of(path: &'a str) -> Option<Self> {
        let directory = Path::new(path).parent()?.file_name()?.to_str()?;
        let (_, kind) = DIRECTORIES.into_iter().find(|(name, _)| *name == directory)?;
        let name = Path::new(path).file_name()?.to_str()?;
        let name = match KeyId::of(path) {
            Some(key) => name.strip_suffix(key.name("").as_str())?,
            None => name.strip_suffix(".raw")?,
        };
        let (stem, random) = name.rsplit_once('-')?;
        if random.len() != 8 || !random.bytes().all(|it| it.is_ascii_hexdigit()) {
            return None;
        }
        Some(Self { kind, stem, random })
    }
}

/// The disks that the state counts as incomplete, although they are complete or gone.
pub(super) fn ended_fills(state: &State, contents: &Contents) -> BTreeSet<String> {
    let marked = state.restoring().flat_map(|(_, mark)| mark.files.keys());
    let mut ended = BTreeSet::new();
    for path in marked.chain(state.recovery.unfed.keys()) {
        let Some(files) = contents.files.get(state.storage_of(Path::new(path))) else { continue };
        if files.get(path).is_none_or(|file| !file.is_incomplete) {
            ended.insert(path.clone());
        }
    }
    ended
}

/// Returns the files to adopt. `settled` are the VMs that the survey adds to the state, or corrects.
///
/// After the recovery has ended, tasks create and delete files again. A late survey therefore adopts only the files of
/// the VMs that it adds.
pub(super) fn adoption(state: &State, survey: &Survey, settled: &BTreeSet<VmId>) -> Adoption {
    let contents = &survey.storage.contents;
    let (mut adoption, mut ownerless) = (Adoption::default(), BTreeSet::new());
    let nvram_copies = nvram_copies(state, contents);
    for copy in contents.copies.iter().chain(&nvram_copies) {
        let vm = state.vms.get(&copy.vm);
        if vm.is_some_and(|vm| !state.is_recovering() || knows(vm, copy)) {
            continue;
        }
        if settled.contains(&copy.vm) {
            let moves = survey.storage.moves.get(&copy.vm).map_or(&[][..], Vec::as_slice);
            adoption.copies.push(FoundCopy { disks: followed(&copy.disks, moves), ..copy.clone() });
        } else {
            ownerless.insert(copy.path.clone());
        }
    }
    for test in &contents.test_vms {
        let is_marked = state.vms.get(&test.vm).is_some_and(|vm| vm.profile.test_task.is_some());
        if settled.contains(&test.vm) && !is_marked {
            adoption.test_vms.push(test.clone());
        }
    }
    if !state.is_recovering() {
        return adoption;
    }
    adoption
        .note("these files belong to checkpoints of unknown VMs, and are left alone", &ownerless);
    adoption.note(
        "these checkpoints may be unfinished, and are left alone",
        &unfinished_checkpoints(state, survey),
    );
    let mut reverted = BTreeSet::new();
    for (vm, disks) in &contents.reverts {
        if !settled.contains(vm) {
            reverted.extend(disks.iter().cloned());
        }
    }
    adoption.note("these disks of unknown VMs may be partly reverted", &reverted);
    compare_volumes(state, contents, &mut adoption);
    adoption.missing.extend(missing_copies(state, contents));
    // A node that is away may still return with their VM.
    adoption.volumes.retain(|path, _| !ownerless.contains(path));
    adoption
}

/// The copies below `state` that belong to checkpoints without memory, and are gone.
fn missing_copies(state: &State, contents: &Contents) -> Vec<String> {
    // An agent of release 0.3 lists no copies, and any node may have answered. The capability came with that listing.
    let mut registered = state.nodes.values().filter(|node| node.boot_id.is_some());
    if registered.any(|node| !node.capabilities.contains(REVISED_HARDWARE_3)) {
        return Vec::new();
    }
    let found = BTreeSet::from_iter(contents.copies.iter().map(|copy| copy.path.as_str()));
    let mut missing = Vec::new();
    for checkpoint in state.vms.values().flat_map(|vm| &vm.profile.checkpoints) {
        for path in checkpoint.copies.values() {
            let is_below_state = thin::is_thin(path) || task_of_copy(path).is_some();
            if is_below_state && !found.contains(path.as_str()) {
                missing.push(path.clone());
            }
        }
    }
    missing
}

/// The NVRAM copies of stopped VMs' thin checkpoints. They are not below `state`; see [`thin::nvram_copy`].
fn nvram_copies(state: &State, contents: &Contents) -> Vec<FoundCopy> {
    let mut by_task_suffix = BTreeMap::new();
    for copy in &contents.copies {
        if let Some(suffix) = copy.checkpoint.strip_prefix('s') {
            by_task_suffix.insert(suffix, copy);
        }
    }
    let mut candidates: BTreeMap<&str, Vec<FoundCopy>> = BTreeMap::new();
    for (path, file) in contents.files.values().flatten() {
        if let Some(name) = FileName::of(path)
            && name.kind == VolumeKind::Snapshot
            && let Some(&sibling) = by_task_suffix.get(name.random)
        {
            let (path, bytes) = (path.clone(), file.bytes);
            let copy = FoundCopy { path, bytes, ..sibling.clone() };
            candidates.entry(name.random).or_default().push(copy);
        }
    }
    let mut copies = Vec::new();
    for same_name in candidates.into_values() {
        let own = same_name.into_iter().max_by_key(|it| nearness(state, it));
        copies.extend(own.map(|it| FoundCopy { disks: Vec::new(), ..it }));
    }
    copies
}

/// A storage that is a copy of another has the same files. This ranks a VM's own copy of its NVRAM highest: that which
/// the state knows, or else that on the storage of its NVRAM, or else that on the storage of its disk.
fn nearness(state: &State, copy: &FoundCopy) -> (bool, bool, bool) {
    let storage = Path::new(&copy.path).ancestors().nth(2);
    let is_there = |path: &Path| storage.is_some_and(|it| path.starts_with(it));
    let nvram = state.vms.get(&copy.vm).and_then(|vm| vm.spec.disk_on(DiskBus::Nvram));
    (
        state.catalog.volumes.get(&copy.path).is_some_and(|it| it.kind == VolumeKind::Snapshot),
        nvram.is_some_and(|it| is_there(&it.path)),
        copy.disks.iter().any(|it| is_there(Path::new(it))),
    )
}

/// Returns the files to adopt from a storage that is added after a recovery. `contents` lists only that storage.
pub fn adoption_of_added_storage(state: &State, contents: &Contents) -> Adoption {
    let mut adoption = Adoption::default();
    compare_volumes(state, contents, &mut adoption);
    // The listing is from before the storage was added. Tasks may have begun to create files since.
    adoption.missing.clear();
    let is_listed = |path: &String| contents.files.values().any(|it| it.contains_key(path));
    adoption.replica_files.retain(is_listed);
    adoption.doubtful_disks.retain(is_listed);
    adoption
}

/// The directories of the unknown checkpoints in which the survey found no copy.
fn unfinished_checkpoints(state: &State, survey: &Survey) -> BTreeSet<String> {
    let mut unfinished = survey.storage.checkpoints.clone();
    for copy in &survey.storage.contents.copies {
        if let Some(task) = task_of_copy(&copy.path) {
            unfinished.remove(&(copy.vm, TaskId(task)));
        }
    }
    for vm in state.vms.values() {
        for checkpoint in vm.checkpoints.iter().filter(|it| it.taken.is_some()) {
            unfinished.remove(&(vm.id, checkpoint.task));
        }
    }
    unfinished.iter().map(|(vm, task)| format!("state/{vm}.checkpoint.{}", task.0)).collect()
}

fn compare_volumes(state: &State, contents: &Contents, adoption: &mut Adoption) {
    let (mut others, mut sourceless) = (BTreeSet::new(), BTreeSet::new());
    let marked = BTreeSet::from_iter(state.restoring().flat_map(|(_, mark)| mark.files.keys()));
    let mut listed_directories = BTreeSet::new();
    for (name, storage) in state.storages() {
        if contents.files.contains_key(&name) {
            listed_directories.extend(DIRECTORIES.map(|(it, _)| storage.path.join(it)));
        }
    }
    let found =
        BTreeSet::from_iter(contents.files.values().flat_map(BTreeMap::keys).map(Path::new));
    for path in &contents.replica_files {
        // A replica's record still names the files that an operator has deleted.
        let is_covered = Path::new(path).parent().is_some_and(|it| listed_directories.contains(it));
        if is_covered && !found.contains(Path::new(path)) {
            continue;
        }
        let is_recorded = state.replica_with(|file| file.path == *path).is_some()
            || state.users_of(path).any(|vm| state.replication_of(vm.id).is_some());
        if !is_recorded {
            adoption.replica_files.insert(path.clone());
        }
    }
    for (storage, files) in &contents.files {
        for (path, file) in files {
            if file.is_incomplete && !marked.contains(path) {
                if let Some(fill) = contents.fills.get(path) {
                    adoption.unfed.insert(path.clone(), fill.clone());
                } else {
                    sourceless.insert(path.clone());
                }
            }
            if state.catalog.volumes.contains_key(path) {
                continue;
            }
            if let Some(name) = FileName::of(path) {
                let volume = found_volume(name.kind, name.stem, storage, file.bytes);
                adoption.volumes.insert(path.clone(), volume);
            } else if state.users_of(path).next().is_none() {
                others.insert(path.clone());
            }
        }
    }
    for (path, volume) in &state.catalog.volumes {
        let Some(files) = contents.files.get(&volume.storage) else { continue };
        if FileName::of(path).is_some() && !files.contains_key(path) {
            adoption.missing.insert(path.clone());
        }
    }
    doubt_disks(state, contents, adoption);
    let is_staged = |path: &String| path.trim_end_matches(".part").ends_with(".revert");
    let staged = BTreeSet::from_iter(others.extract_if(.., is_staged));
    adoption.note(
        "these files are left from interrupted reverts, and a new revert does not need them; check their VMs' disks, \
         and then delete the files from the storage while no revert is under way",
        &staged,
    );
    adoption.note("these files are unfinished or not the cluster's, and are left alone", &others);
    adoption.note(
        "these disks are incomplete and their source is unknown, so restore or create their VMs again",
        &sourceless,
    );
    adoption.note(
        "these encrypted files need a newer recovery key, which `bell cluster recovery-key --replace --from-file \
         FILE` adds",
        &contents.locked,
    );
    for (storage, why) in &contents.unlisted {
        adoption.notes.push(format!("the files on storage {storage} were not compared: {why}"));
    }
}

pub(super) fn found_volume(kind: VolumeKind, name: &str, storage: &str, bytes: u64) -> Volume {
    Volume {
        name: name.into(),
        kind,
        storage: storage.into(),
        bytes,
        state: VolumeState::Ready,
        created_at: 0,
        source: "found by a recovery".into(),
        pool: String::new(),
        peak_bytes: 0,
        is_from_host: false,
        exported_vm: None,
        has_large_sectors: false,
        export_number: None,
    }
}

/// Whether the copy belongs to one of the VM's complete checkpoints.
fn knows(vm: &Vm, copy: &FoundCopy) -> bool {
    let task = task_of_copy(&copy.path);
    let mut copies = vm.profile.checkpoints.iter().flat_map(|it| it.copies.values());
    copies.any(|path| *path == copy.path)
        || vm.checkpoints.iter().any(|it| it.taken.is_some() && Some(it.task.0) == task)
}

/// The task that took the checkpoint with memory to which a disk's copy belongs.
pub(super) fn task_of_copy(path: &str) -> Option<u64> {
    let path = Path::new(path);
    if thin::is_thin(path) {
        return thin::task_of(path.file_name()?.to_str()?);
    }
    let directory = path.parent()?.file_name()?.to_str()?;
    directory.split_once(".checkpoint.")?.1.parse().ok()
}

/// Extends the paths of a disk by the targets of its later moves.
fn followed(paths: &[String], moves: &[Moved]) -> Vec<String> {
    let mut paths = paths.to_vec();
    for _ in moves {
        let from_last = moves.iter().filter(|it| paths.last() == Some(&it.disk.from));
        let Some(next) = from_last.max_by_key(|it| it.epoch) else { break };
        paths.push(next.disk.to.clone());
    }
    paths
}

impl Adoption {
    pub(super) fn note(&mut self, text: &str, paths: &BTreeSet<String>) {
        if !paths.is_empty() {
            self.notes.push(format!("{text}: {}", in_words(paths)));
        }
    }
}

pub(super) fn in_words(items: &BTreeSet<String>) -> String {
    let shown = Vec::from_iter(items.iter().take(PATHS_SHOWN_MAX).map(String::as_str)).join(", ");
    match items.len().saturating_sub(PATHS_SHOWN_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
