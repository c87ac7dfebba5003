//! A replica's persistent record. The messages here are stored, so their fields never change meaning.

use std::collections::BTreeMap;
use std::path::Path;

use bellwether_claim::identity::DiskVersion;
use bellwether_proto::v1;
use bellwether_types::encryption::disk_bytes;
use bellwether_volume::{Context, if_found};
use prost::Message;

use crate::disk::target;
use crate::error::{Error, Result};

/// The consistency levels, from the worst to the best.
pub const CONSISTENCIES: [&str; 4] = ["crash", "file-system", "application", "stopped"];

#[derive(Clone, PartialEq, Message)]
pub struct Record {
    /// Incremented each time the record is written; 0 if it has never been written.
    #[prost(uint64, tag = "1")]
    pub serial: u64,
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// Whether this site is the owner in `generation`, so that the files belong to its VMs.
    #[prost(bool, tag = "3")]
    pub is_owner: bool,
    /// Whether `newest` is the last point of a switchover, taken after the other site stopped or sealed the VMs. If so,
    /// this site may have become the owner since the record was written.
    #[prost(bool, tag = "4")]
    pub is_final: bool,
    /// Whether another program has modified a file that belongs to the newest point.
    #[prost(bool, tag = "5")]
    pub is_in_doubt: bool,
    /// The highest number that any point of this replica has had. This includes points of the kind `unreplicated`,
    /// which keep writes that never reached the other site.
    #[prost(uint64, tag = "6")]
    pub last_number: u64,
    /// The journal has all points from this one to `newest`.
    #[prost(uint64, tag = "7")]
    pub oldest: u64,
    #[prost(message, optional, tag = "8")]
    pub newest: Option<Point>,
    /// Set while `newest` is committed but not applied.
    #[prost(message, optional, tag = "9")]
    pub pending: Option<Pending>,
    /// The state of each file, by path.
    #[prost(btree_map = "string, message", tag = "10")]
    pub files: BTreeMap<String, FileState>,
    /// The paths that VMs have used while running at this site. The value is true for a read-only file. These files are
    /// deleted only by a removal job that lists them explicitly.
    #[prost(btree_map = "string, bool", tag = "11")]
    pub own: BTreeMap<String, bool>,
    /// The recovery point from which the VMs were started, if `generation` began with a failover to this site.
    #[prost(message, optional, tag = "12")]
    pub promoted: Option<Point>,
    /// Set until the files have been reverted to the point `promoted`.
    #[prost(bool, tag = "13")]
    pub is_reverting: bool,
    /// When points last resumed after a gap in their dates. A leader with a wrong clock may have caused the gap, so no
    /// point counts as older than this.
    #[prost(uint64, tag = "14")]
    pub resumed_ms: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Pending {
    /// The point before the one that is committed but not yet applied. The journal file of this earlier point may not
    /// exist yet.
    #[prost(message, optional, tag = "1")]
    pub previous: Option<Point>,
    /// The length of the staging log, the file that holds the pages which the pending point changes.
    #[prost(uint64, tag = "2")]
    pub staged_bytes: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Point {
    #[prost(uint64, tag = "1")]
    pub number: u64,
    #[prost(uint64, tag = "2")]
    pub at_ms: u64,
    #[prost(uint64, tag = "3")]
    pub until_ms: u64,
    #[prost(message, repeated, tag = "4")]
    pub vms: Vec<v1::ReplicaVm>,
    /// The standalone copies of the point's disks, by `VM_ID/FILE`. Only a point of the kind `unreplicated` has them:
    /// it keeps writes that never reached the other site.
    #[prost(btree_map = "string, message", tag = "5")]
    pub copies: BTreeMap<String, v1::FileRef>,
}

#[derive(Clone, PartialEq, Message)]
pub struct FileState {
    #[prost(message, optional, tag = "1")]
    pub file: Option<v1::FileRef>,
    /// Identifies which file of which VM is stored at this path, as `VM_ID/FILE`.
    #[prost(string, tag = "2")]
    pub key: String,
    /// Identifies the file's recovery point to the owner site's changed-block tracking; see `FileBase` in
    /// `replica.proto`.
    #[prost(string, tag = "3")]
    pub token: String,
    #[prost(bytes = "vec", tag = "4")]
    pub also: Vec<u8>,
    /// The content hash of a read-only file; empty if it is unknown.
    #[prost(bytes = "vec", tag = "5")]
    pub content_hash: Vec<u8>,
    /// The file's last known inode, size and modification time; unset if the file does not exist.
    #[prost(message, optional, tag = "6")]
    pub version: Option<Version>,
    /// The number of the last recovery point that contains the file, or 0 if no point contains it.
    #[prost(uint64, tag = "7")]
    pub last_point: u64,
    /// Whether the file is being written in place. Its size and modification time then change, so only the inode in
    /// `version` is valid.
    #[prost(bool, tag = "8")]
    pub is_open: bool,
    /// Whether the file is an `original`: this site's own copy of a read-only file, which is neither written nor
    /// locked.
    #[prost(bool, tag = "9")]
    pub is_original: bool,
    /// Whether the owner site knows what this file contains, so that it need not compare every block by hash.
    #[prost(bool, tag = "10")]
    pub has_base: bool,
}

/// The stored form of a `DiskVersion`. All fields are 0 for a block device.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Version {
    #[prost(uint64, tag = "1")]
    pub inode: u64,
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    #[prost(int64, tag = "3")]
    pub modified_s: i64,
    #[prost(uint32, tag = "4")]
    pub modified_ns: u32,
}

impl Version {
    /// The version (inode, size and modification time) of the file at `path`; `None` if there is no such file.
    pub fn at(path: &str) -> Result<Option<Self>> {
        let path = Path::new(path);
        let found = if_found(DiskVersion::at(path).context("look up", path))?;
        let convert = |it: DiskVersion| Self {
            inode: it.inode,
            bytes: disk_bytes(path, it.bytes),
            modified_s: it.modified_s,
            modified_ns: it.modified_ns,
        };
        Ok(found.map(|version| version.map(convert).unwrap_or_default()))
    }
}

pub fn key_of(vm: &v1::ReplicaVm, file: &v1::ReplicaFile) -> String {
    format!("{}/{}", vm.vm_id, file.name)
}

pub fn path_of(file: &v1::ReplicaFile) -> &str {
    file.file.as_ref().map_or("", |it| it.path.as_str())
}

pub fn is_original(file: &v1::ReplicaFile) -> bool {
    path_of(file) == file.original
}

pub fn files_of(vms: &[v1::ReplicaVm]) -> impl Iterator<Item = (&v1::ReplicaVm, &v1::ReplicaFile)> {
    vms.iter().flat_map(|vm| vm.files.iter().map(move |file| (vm, file)))
}

/// The changed-block tracking token that every disk has at the beginning of a generation.
pub fn base_token(generation: u64) -> String {
    format!("base-{generation}")
}

/// The index in [`CONSISTENCIES`].
pub fn rank(consistency: &str) -> usize {
    CONSISTENCIES.iter().position(|it| *it == consistency).unwrap_or(0)
}

impl FileState {
    /// Marks the file's contents as unknown.
    pub fn doubt(&mut self) {
        self.has_base = false;
        self.token.clear();
        self.also.clear();
        self.content_hash.clear();
    }
}

impl Record {
    /// Whether a recovery point that is still in the journal contains the file.
    pub fn protects(&self, state: &FileState) -> bool {
        self.newest.is_some() && state.last_point >= self.oldest.max(1)
    }

    pub fn is_newest(&self, number: u64) -> bool {
        self.newest.as_ref().is_some_and(|it| it.number == number)
    }

    /// Whether the point is committed but not applied.
    pub fn is_pending(&self, number: u64) -> bool {
        self.pending.is_some() && self.is_newest(number)
    }

    /// If the newest point is committed but not applied: the point before it, unless that was trimmed from the journal.
    pub fn previous(&self) -> Option<&Point> {
        self.pending.as_ref()?.previous.as_ref().filter(|it| it.number >= self.oldest)
    }

    /// Whether the recovery points are out of date in `generation`. They are if the newest point ended a switchover to
    /// this site, this site then ran the VMs, and ownership has since moved back to the other site.
    pub fn is_stale(&self, generation: u64) -> bool {
        self.is_final && self.is_in_doubt && generation.saturating_sub(self.generation) > 1
    }

    /// Whether this site became the owner in a later generation than `generation`, so that the files are now its VMs'
    /// disks. A cluster that was recovered from an old backup of its state does not know about that later generation.
    pub fn is_taken_over(&self, generation: u64) -> bool {
        self.is_owner && self.generation > generation
    }

    pub fn drop_points(&mut self) {
        if self.pending.take().is_some() {
            // A point that was committed may be only partly applied, so the files may hold parts of two points. Mark
            // their contents as unknown.
            for state in self.files.values_mut() {
                state.doubt();
                state.is_open = true;
            }
        }
        (self.newest, self.oldest, self.is_in_doubt) = (None, self.last_number + 1, false);
    }

    /// Looks for files that another program has modified, and invalidates the points and tracking tokens that depend on
    /// them. Returns whether it found such a file.
    pub fn note_foreign_changes(&mut self) -> Result<bool> {
        let mut found = false;
        let paths: Vec<String> = self.files.keys().cloned().collect();
        for path in paths {
            let Some(state) = self.files.get(&path).filter(|it| !it.is_original) else { continue };
            let is_needed = self.is_newest(state.last_point) && !self.is_final;
            let (then, now) = match Version::at(&path) {
                // The job's grants no longer include this file, for example because the points that contained it have
                // expired. Forget the file.
                Err(error) if error.is_not_granted() && !is_needed => {
                    self.distrust(&path, None, true);
                    self.files.remove(&path);
                    found = true;
                    continue;
                }
                now => (state.version, now?),
            };
            let is_exact = !state.is_open && self.pending.is_none();
            if then == now || (!is_exact && then.map(|it| it.inode) == now.map(|it| it.inode)) {
                continue;
            }
            // Fail if the storage is not mounted on this node, because the file would then seem to be lost although it
            // is not.
            target(state.file.as_ref())?;
            let is_by_path = state.file.as_ref().is_some_and(|it| it.storage.is_none());
            if now.is_none() && is_by_path && self.protects(state) {
                return Err(Error::Refused(format!(
                    "the replica's disk `{path}` is missing on this node; mount its storage or, if the disk is \
                     lost, create an empty file in its place"
                )));
            }
            let is_cut = then.zip(now).is_some_and(|(then, now)| now.bytes < then.bytes);
            self.distrust(&path, now, now.is_none() || (is_exact && is_cut));
            found = true;
        }
        Ok(found)
    }

    /// Invalidates the points that contain a file which another program has modified. The newest point is kept, because
    /// after a disaster a modified disk is better than none. If the file is missing or truncated (`is_lost`), the
    /// newest point is dropped too.
    fn distrust(&mut self, path: &str, now: Option<Version>, is_lost: bool) {
        let Some(state) = self.files.get_mut(path) else { return };
        state.doubt();
        state.version = now;
        let last_point = state.last_point;
        match self.newest.as_mut().filter(|it| it.number == last_point) {
            None => self.oldest = self.oldest.max(last_point + 1),
            Some(_) if is_lost => self.drop_points(),
            Some(newest) => {
                let files = newest.vms.iter_mut().flat_map(|vm| &mut vm.files);
                files.filter(|it| path_of(it) == path).for_each(|it| it.token.clear());
                (self.oldest, self.is_in_doubt) = (last_point, true);
            }
        }
    }
}
