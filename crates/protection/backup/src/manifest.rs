//! Manifests. A backup exists once its manifest does, unless it is marked as aborted.
//!
//! Repositories store these messages, so the meaning of a Protocol Buffers field number must never change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use prost::Message;

use crate::map::Root;
use crate::names::{ABORTED, BACKUPS, BackupId};
use crate::refusal::{Answer, read_one};
use crate::repository::Found;
use crate::threads::{REQUESTS, for_each};
use crate::{Error, ErrorKind, Repository, Result, Store};

/// A backup that is dated further ahead of a clock than this has a wrong date, or that clock is wrong.
const CLOCK_LEAD_MAX: Duration = Duration::from_secs(600);

/// One backup of one VM.
#[derive(Clone, PartialEq, Message)]
pub struct Manifest {
    /// The backup's ID: 16 hexadecimal digits. Set by [`crate::Writer::commit`].
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(string, tag = "2")]
    pub vm: String,
    #[prost(string, tag = "3")]
    pub vm_id: String,
    #[prost(uint64, tag = "4")]
    pub at_ms: u64,
    #[prost(string, tag = "5")]
    pub consistency: String,
    #[prost(string, tag = "6")]
    pub consistency_note: String,
    #[prost(string, tag = "7")]
    pub group: String,
    #[prost(string, tag = "8")]
    pub policy: String,
    #[prost(message, repeated, tag = "9")]
    pub files: Vec<BackupFile>,
    #[prost(uint64, tag = "10")]
    pub read_bytes: u64,
    /// The bytes that this backup added to the repository. Set by [`crate::Writer::commit`].
    #[prost(uint64, tag = "11")]
    pub stored_bytes: u64,
    #[prost(uint64, tag = "12")]
    pub pause_us: u64,
    #[prost(uint64, tag = "13")]
    pub duration_ms: u64,
    /// The VM's specification, which is opaque to the repository.
    #[prost(bytes = "vec", tag = "14")]
    pub specification: Vec<u8>,
    /// Until when the backup cannot be deleted; 0 if it was not locked. Set by [`crate::Writer::commit`].
    #[prost(uint64, tag = "15")]
    pub locked_until_ms: u64,
    /// In a copy, the ID that the backup has in the repository where it was taken.
    #[prost(string, tag = "16")]
    pub copy_of: String,
    /// In a copy, the ID of the backup that was read, which may be a copy too.
    #[prost(string, tag = "17")]
    pub source_id: String,
    /// Set if an earlier backup of the VM is dated later, because a clock was wrong. See [`Self::order`].
    #[prost(uint64, optional, tag = "30")]
    pub raised_order: Option<u64>,
    /// Whether the backup was ordered after the VM's earlier ones. Releases up to 0.3 did not do that.
    #[prost(bool, tag = "31")]
    pub is_ordered: bool,
}

impl Manifest {
    /// Of two backups of a VM, the one that was taken later has the higher order, whatever the clocks showed. While
    /// they are right, the order is the backup's time.
    pub fn order(&self) -> u64 {
        self.raised_order.unwrap_or(self.at_ms)
    }

    /// Gives the backup a higher order than `earlier`, if its time does not.
    pub fn place_after(&mut self, earlier: u64) {
        self.is_ordered = true;
        if self.order() <= earlier {
            self.raised_order = Some(earlier.saturating_add(1));
        }
    }

    fn is_dated_after(&self, time: SystemTime) -> bool {
        let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        Duration::from_millis(self.at_ms).saturating_sub(since) > CLOCK_LEAD_MAX
    }

    /// The ID that a backup shares with all its copies.
    pub fn origin(&self) -> &str {
        if self.copy_of.is_empty() { &self.id } else { &self.copy_of }
    }

    /// Returns the backup's file with this name, or `NotFound`.
    pub fn file(&self, name: &str) -> Result<&BackupFile> {
        self.files.iter().find(|file| file.name == name).ok_or_else(|| {
            let names: Vec<&str> = self.files.iter().map(|file| file.name.as_str()).collect();
            let message =
                format!("backup {} has no file {name:?}, only: {}", self.id, names.join(", "));
            Error::new(ErrorKind::NotFound, message)
        })
    }
}

/// One file of a backup.
#[derive(Clone, PartialEq, Message)]
pub struct BackupFile {
    #[prost(string, tag = "1")]
    pub name: String,
    /// Set by [`crate::Writer::commit`].
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// The location of the root node of the hash tree that lists the file's chunks. Set by [`crate::Writer::commit`].
    #[prost(bytes = "vec", tag = "3")]
    pub root: Vec<u8>,
    // The remaining fields are opaque to the repository.
    #[prost(string, tag = "4")]
    pub method: String,
    #[prost(string, tag = "5")]
    pub method_note: String,
    /// The token by which changed-block tracking identifies the point in time that was backed up.
    #[prost(string, tag = "6")]
    pub token: String,
    /// Identifies the state of the source file when it was read, so that the next backup can tell that it is unchanged.
    /// Empty if unknown.
    #[prost(string, tag = "7")]
    pub version: String,
    /// How many consecutive backups have relied on changed-block tracking.
    #[prost(uint32, tag = "8")]
    pub tracked_runs: u32,
}

/// A backup that cannot be restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Damage {
    pub id: String,
    /// The VM's name. If the backup's manifest cannot be read, the fields taken from it are empty or 0.
    pub vm: String,
    pub at_ms: u64,
    pub problem: String,
    /// The storage refuses to serve the manifest. The backup may be intact.
    pub is_refused: bool,
}

#[derive(Default, Debug)]
pub struct Listing {
    /// The readable backups, oldest first.
    pub backups: Vec<Manifest>,
    pub unreadable: Vec<Damage>,
}

impl Repository {
    /// Reads all manifests.
    pub fn list(&self) -> Result<Listing> {
        let listing = Mutex::new(Listing::default());
        for_each(2 * REQUESTS, self.backup_ids()?, |id| {
            let (problem, is_refused) = match read_one(&*self.store, || self.read_manifest(id))? {
                Answer::Served(Found::Intact(manifest)) => {
                    listing.lock().backups.push(manifest);
                    return Ok(());
                }
                Answer::Served(Found::Absent) => return Ok(()),
                Answer::Served(Found::Damaged) => ("its manifest is damaged".to_owned(), false),
                Answer::Refused(error) => (error.to_string(), true),
            };
            let damage = Damage {
                id: format!("{id:016x}"),
                vm: String::new(),
                at_ms: 0,
                problem,
                is_refused,
            };
            listing.lock().unreadable.push(damage);
            Ok::<_, Error>(())
        })?;
        let mut listing = listing.into_inner();
        self.order_after_future_dates(&mut listing.backups)?;
        listing.backups.sort_by(|a, b| (a.order(), &a.id).cmp(&(b.order(), &b.id)));
        listing.unreadable.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(listing)
    }

    /// Orders the backups of releases up to 0.3 after a backup with a date in the future, if the storage received them
    /// later. Both this host's clock and the storage's must contradict that date, because either may be wrong itself.
    fn order_after_future_dates(&self, backups: &mut [Manifest]) -> Result<()> {
        let now = SystemTime::now();
        if !backups.iter().any(|it| it.is_dated_after(now)) {
            return Ok(());
        }
        let objects = self.store.list(BACKUPS.name)?;
        let stored_at = BTreeMap::from_iter(objects.into_iter().map(|it| (it.name, it.modified)));
        let mut misdated = Vec::new();
        for backup in backups.iter().filter(|it| it.is_dated_after(now)) {
            if let Some(stored) = stored_at.get(&backup.id)
                && backup.is_dated_after(*stored)
            {
                misdated.push((backup.vm_id.clone(), *stored, backup.order()));
            }
        }
        // The backups that are raised keep their order among themselves.
        backups.sort_by(|a, b| (a.order(), &a.id).cmp(&(b.order(), &b.id)));
        let mut last_raised = BTreeMap::<String, u64>::new();
        for backup in backups.iter_mut().filter(|it| !it.is_ordered && !it.is_dated_after(now)) {
            let Some(stored) = stored_at.get(&backup.id) else { continue };
            let mut earlier = last_raised.get(&backup.vm_id).copied();
            for (vm_id, misdated_stored, order) in &misdated {
                if *vm_id == backup.vm_id && misdated_stored <= stored {
                    earlier = earlier.max(Some(*order));
                }
            }
            if let Some(earlier) = earlier {
                backup.place_after(earlier);
                last_raised.insert(backup.vm_id.clone(), backup.order());
            }
        }
        Ok(())
    }

    /// Reads one manifest.
    pub fn manifest(&self, id: &str) -> Result<Manifest> {
        let number = BACKUPS.parse(id).ok_or_else(|| self.no_backup(id))?;
        let found = self.read_manifest(number)?;
        if self.store.get(&ABORTED.object(number), None)?.is_some() {
            return Err(self.no_backup(id));
        }
        match found {
            Found::Intact(manifest) => Ok(manifest),
            Found::Absent => Err(self.no_backup(id)),
            Found::Damaged => Err(Error::damaged(format!(
                "the manifest of backup {id} is damaged. Use another backup, and delete this one"
            ))),
        }
    }

    /// Deletes a backup, even an unreadable one. [`Self::collect_garbage`] frees its space.
    pub fn delete(&self, id: &str) -> Result<()> {
        match read_one(&*self.store, || self.manifest(id)) {
            Err(error) if error.kind() != ErrorKind::Damaged => Err(error),
            _ => self.store.delete(&format!("{}/{id}", BACKUPS.name)),
        }
    }

    /// Until when the server refuses to delete a backup; `None` if it can be deleted now.
    pub fn locked_until(&self, id: &str) -> Result<Option<jiff::Timestamp>> {
        let name = format!("{}/{id}", BACKUPS.name);
        self.store.locks().map_or(Ok(None), |it| it.locked_until(&name))
    }

    pub(crate) fn backup_ids(&self) -> Result<BTreeSet<BackupId>> {
        backup_ids(&*self.store)
    }

    fn read_manifest(&self, id: BackupId) -> Result<Found<Manifest>> {
        let (name, mut found) = (BACKUPS.object(id), Found::Absent);
        let open = |sealed: bytes::Bytes| {
            let data = self.keys.open(&name, &sealed)?;
            let manifest =
                Manifest { id: format!("{id:016x}"), ..Manifest::decode(&data[..]).ok()? };
            let is_genuine = self.config.lock_s == 0 || self.locked_id(&data) == id;
            (is_genuine && manifest.files.iter().all(|it| Root::of(it).is_ok())).then_some(manifest)
        };
        let mut refusal = None;
        for version in self.store.get_each(&name, None)? {
            let version = match version {
                Err(error) if error.is_refusal() => {
                    refusal = Some(error);
                    continue;
                }
                version => version,
            };
            match Found::of(version)?.and_then(open) {
                Found::Absent => {}
                Found::Damaged => found = Found::Damaged,
                intact => return Ok(intact),
            }
        }
        refusal.map_or(Ok(found), Err)
    }

    /// A locked backup's ID is the hash of its manifest, so that even a holder of the key cannot replace that.
    pub(crate) fn locked_id(&self, manifest: &[u8]) -> BackupId {
        self.keys.blob_id(manifest) as u64
    }

    pub(crate) fn no_backup(&self, id: &str) -> Error {
        Error::new(ErrorKind::NotFound, format!("{} has no backup {id:?}", self.store))
    }
}

pub(crate) fn backup_ids(store: &dyn Store) -> Result<BTreeSet<BackupId>> {
    // List the manifests before the abort marks. An aborted backup may still write its manifest after its abort mark,
    // so the opposite order could miss the mark but see the manifest, and count that backup.
    let published = BACKUPS.list(store)?;
    Ok(&published - &ABORTED.list(store)?)
}
