//! A replica's directory: how the replica's persistent state (its `Record`) is read, and the locks under which that
//! state is written.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellwether_broker::fs;
use bellwether_proto::v1;
use bellwether_types::VmId;
use bellwether_types::text::excerpt;
use bellwether_volume::{Context, Target, checked_path, if_found};

use crate::disk::{Disk, target, unlink};
use crate::error::{Error, Result};
use crate::frame::{self, Reader};
use crate::record::{Record, files_of, path_of};

/// A receiver whose stream has ended, or a VMM that is exiting, releases its locks within this time.
pub const LOCK_WAIT: Duration = Duration::from_secs(10);
pub const RECORDS: [&str; 2] = ["record.0", "record.1"];
pub const STAGING: &str = "staging";
/// The lock file that is held while a recovery point is being copied. The lock postpones trimming of the journal.
pub const READERS: &str = "readers";
const READ_ATTEMPTS_MAX: usize = 100;

#[derive(Clone)]
pub struct Directory {
    /// The default storage.
    pub storage: PathBuf,
    pub id: String,
    pub path: PathBuf,
}

/// A replication's directory on a storage.
pub fn directory(storage: &Path, id: &str) -> Result<PathBuf> {
    Directory::new(storage, id).map(|it| it.path)
}

/// The generation in which this site has taken the VMs over, if the replica's files are still their disks.
pub fn owned_generation(storage: &Path, id: &str) -> Result<Option<u64>> {
    let record = Directory::new(storage, id)?.read()?;
    Ok((record.is_owner && !record.is_reverting).then_some(record.generation))
}

/// The files that a replication writes at this site, and that may therefore be between two recovery points. It is empty
/// while this site is the owner. `storage` is the default storage.
pub fn replica_files(storage: &Path, id: &str) -> Result<Vec<String>> {
    let record = Directory::new(storage, id)?.read()?;
    let mut paths = Vec::new();
    if !record.is_owner || record.is_reverting {
        for (path, file) in record.files {
            if !file.is_original {
                paths.push(path);
            }
        }
    }
    Ok(paths)
}

pub fn parse_vm(id: &str) -> Result<VmId> {
    let vm = id.parse().ok().filter(|vm: &VmId| vm.to_string() == id);
    vm.ok_or_else(|| Error::Invalid(format!("`{}` is not a VM's ID", excerpt(id))))
}

/// The files in a directory whose names begin with a number, each with the rest of its name.
pub fn numbered(directory: &Path) -> Result<Vec<(u64, String, PathBuf)>> {
    fs::refresh_name(directory.join("0"));
    let mut found = Vec::new();
    let entries = if_found(fs::read_dir(directory).context("list", directory))?;
    for entry in entries.into_iter().flatten() {
        let parts = entry.name.to_str().and_then(|name| name.split_once('.'));
        if let Some((Ok(number), rest)) = parts.map(|(number, rest)| (number.parse::<u64>(), rest))
        {
            found.push((number, rest.to_owned(), directory.join(&entry.name)));
        }
    }
    found.sort();
    Ok(found)
}

impl Directory {
    pub fn new(storage: &Path, id: &str) -> Result<Self> {
        if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
            return Err(Error::Invalid(format!("`{}` is not a replication's ID", excerpt(id))));
        }
        Ok(Self { storage: storage.into(), id: id.into(), path: storage.join("replicas").join(id) })
    }

    /// The directory that a job names, and the job's generation.
    pub fn of(replica: Option<&v1::ReplicaRef>) -> Result<(Self, u64)> {
        let named = replica.and_then(|it| Some((it, it.storage.as_ref()?)));
        let (replica, storage) =
            named.ok_or_else(|| Error::Invalid("the job names no replica".into()))?;
        Ok((Self::new(&checked_path(&storage.path)?, &replica.id)?, replica.generation))
    }

    pub fn target(&self, name: &str) -> Result<Target> {
        Ok(Target::new(Some(&self.storage), &self.path.join(name))?)
    }

    /// Whether a path is in this replication's directory on any storage.
    pub fn holds(&self, path: &Path) -> bool {
        path.parent().is_some_and(|it| it.ends_with(Path::new("replicas").join(&self.id)))
    }

    /// Reads the replica's persistent record, which a writer may be updating at the same time. Returns the default if
    /// the replica has no record yet.
    pub fn read(&self) -> Result<Record> {
        let slot = |name: &str| match Disk::peek(&self.path.join(name))? {
            Some(disk) if disk.bytes()? > 0 => {
                Ok::<_, Error>(Some(Reader::new(&disk)?.read::<Record>()?.map(|it| it.0)))
            }
            _ => Ok(None),
        };
        let mut before = None;
        // The two record files cannot be read atomically, so read them until two readings in a row are identical.
        for _ in 0..READ_ATTEMPTS_MAX {
            let slots = [slot(RECORDS[0])?, slot(RECORDS[1])?];
            if before.as_ref() == Some(&slots) {
                // A new replica's first write goes to `record.1`, and a crash may have torn that write. `record.0` is
                // written only later. So while `record.0` is empty, the lack of a valid record means a new replica, not
                // damage.
                let is_new = slots[0].is_none();
                let newest = slots.into_iter().flatten().flatten().max_by_key(|it| it.serial);
                return match newest {
                    Some(record) => Ok(record),
                    None if is_new => Ok(Record::default()),
                    None => Err(Error::Damaged(self.path.join(RECORDS[0]))),
                };
            }
            before = Some(slots);
        }
        Err(Error::Refused("the replica changes too fast to be read; try again".into()))
    }

    /// Like `read`, but without the points that an external modification has invalidated.
    pub fn read_checked(&self) -> Result<Record> {
        let mut record = self.read()?;
        if !record.is_owner && record.note_foreign_changes()? {
            // A file has been modified, but perhaps by a running receiver rather than by another program. A receiver
            // saves the replica's record before it changes a file, so read the record again. If the record has changed,
            // return it unchecked: the receiver checks the files itself.
            let now = self.read()?;
            if now.serial != record.serial {
                return Ok(now);
            }
        }
        Ok(record)
    }
}

/// Exclusive write access to a replica.
pub struct Store {
    pub directory: Directory,
    pub record: Record,
    /// The locked files, by path.
    pub disks: BTreeMap<String, Arc<Disk>>,
    /// The two locked files to which the replica's record is written in turn. This field is declared last, so that it
    /// is dropped last: a job that gets these locks then finds the disks unlocked too.
    slots: [Disk; 2],
}

impl Store {
    pub fn lock(directory: Directory, wait: Duration) -> Result<Self> {
        let until = Instant::now() + wait;
        let lock = |name| Disk::lock(&directory.target(name)?, until);
        let slots = [lock(RECORDS[0])?, lock(RECORDS[1])?];
        // Flush the record, because the last job may have died between its write and its flush.
        slots.iter().try_for_each(Disk::sync_data)?;
        Ok(Self { record: directory.read()?, directory, disks: BTreeMap::new(), slots })
    }

    pub fn save(&mut self) -> Result<()> {
        let serial = self.record.serial + 1;
        let frame = frame::encode(&Record { serial, ..self.record.clone() }, &[]);
        let slot = &self.slots[(serial % 2) as usize];
        slot.write(0, &frame)?;
        slot.sync_data()?;
        self.record.serial = serial;
        Ok(())
    }

    /// Locks a file of the replica, which it creates if necessary.
    pub fn disk(&mut self, file: Option<&v1::FileRef>) -> Result<Arc<Disk>> {
        let path = file.map_or("", |it| it.path.as_str());
        if let Some(disk) = self.disks.get(path) {
            return Ok(Arc::clone(disk));
        }
        let disk = Arc::new(Disk::lock(&target(file)?, Instant::now() + LOCK_WAIT)?);
        self.disks.insert(path.into(), Arc::clone(&disk));
        Ok(disk)
    }

    /// Locks the replica's existing files, except this site's own read-only copies. Returns whether another program has
    /// modified one.
    pub fn lock_disks(&mut self) -> Result<bool> {
        let states = self.record.files.iter().filter(|(_, state)| !state.is_original);
        let files: Vec<_> = states.map(|(path, it)| (path.clone(), it.file.clone())).collect();
        for (path, file) in files {
            match Disk::peek(Path::new(&path)) {
                Ok(Some(_)) => drop(self.disk(file.as_ref())?),
                Err(error) if !error.is_not_granted() => return Err(error),
                _ => {}
            }
        }
        self.record.note_foreign_changes()
    }

    /// Begins changed-block tracking for a generation that this site is about to own. The disks must have been flushed.
    pub fn begin_tracking(&mut self, vms: &[v1::ReplicaVm], token: &str) -> Result<()> {
        for (vm, file) in files_of(vms) {
            let Some(slot) = file.slot else { continue };
            let disk = self.disk(file.file.as_ref())?;
            let Directory { storage, id, .. } = &self.directory;
            let path = Path::new(path_of(file));
            let at_rest = bellwether_tracking::DiskAtRest {
                vm: parse_vm(&vm.vm_id)?,
                slot: slot as usize,
                path,
                file: &disk.file,
            };
            bellwether_tracking::begin_at_rest(storage, at_rest, id, token)
                .context("begin to track", path)?;
        }
        Ok(())
    }

    /// Removes from the record every file for which `wanted` returns false, and deletes the file too if it is in the
    /// replica's directory. Two kinds of file are never deleted: this site's own copy of a read-only file, and a file
    /// that a VM has ever used at this site.
    pub fn forget_files(&mut self, wanted: impl Fn(&Record, &str) -> bool) -> Result<()> {
        let unwanted = self.record.files.iter().filter(|(path, _)| !wanted(&self.record, path));
        let unwanted: Vec<_> = unwanted.map(|(path, it)| (path.clone(), it.is_original)).collect();
        for (path, is_original) in unwanted {
            let _locked = self.disks.remove(&path);
            let is_own = is_original || self.record.own.contains_key(&path);
            if !is_own && self.directory.holds(Path::new(&path)) {
                unlink(Path::new(&path))?;
                bellwether_luks::key_file::remove(Path::new(&path))
                    .context("remove the key of", Path::new(&path))?;
            }
            self.record.files.remove(&path);
        }
        Ok(())
    }

    /// Hands the files of `vms` over to this site's VMs, and drops the replica's other files and its journal. The
    /// caller must save `self.record` afterwards.
    pub fn hand_over(&mut self, vms: &[v1::ReplicaVm]) -> Result<()> {
        let paths = files_of(vms).map(|(_, file)| (path_of(file).to_owned(), file.slot.is_none()));
        self.record.own.extend(paths);
        self.forget_files(|_, _| false)?;
        self.record.drop_points();
        self.record.is_final = false;
        Ok(())
    }
}
