//! Receives the recovery points that the owner site streams to a replica.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bellwether_proto::v1;
use bellwether_volume::Context;

use crate::begin::{Expected, stored, validate};
use crate::disk::Disk;
use crate::error::{Error, Result, invalid, pass};
use crate::hashes::Hasher;
use crate::record::{Pending, Point, Version, base_token, files_of, path_of, rank};
use crate::staging::Staging;
use crate::store::{Directory, LOCK_WAIT, STAGING, Store};
use crate::wire::Changes;

/// Receives recovery points into a replica. For each point, call [`Self::begin`], [`Self::pages`], [`Self::commit`] and
/// [`Self::apply`]. Drop the receiver after an error. Its locks are released once both the receiver and its [`Hasher`]
/// are dropped.
pub struct Receiver {
    incoming: Option<Incoming>,
    pub(crate) staging: Arc<Staging>,
    pub(crate) store: Store,
    /// The sizes of the journal's files by number, and their sum.
    pub(crate) journal: BTreeMap<u64, u64>,
    pub(crate) journal_bytes: u64,
    pub(crate) journal_bytes_max: u64,
    pub(crate) journal_ms: u64,
}

struct Incoming {
    point: v1::ReplicaPoint,
    files: Arc<[Expected]>,
    /// How many more bytes of pages this point may send. The limit bounds the staging log, and a correct sender stays
    /// within it because it sends no page twice.
    allowed_bytes: u64,
}

impl Receiver {
    /// A longer gap between the newest point and a new job does not count towards the age of points.
    pub const GAP_MS_MAX: u64 = 60_000;
    /// How far synchronised clocks of two controllers may differ.
    pub const SKEW_MS_MAX: u64 = 1_000;
    /// The age of a point that is dated in the future. It meets no objective.
    pub const UNKNOWN_AGE_MS: u64 = u64::MAX;

    fn age_ms(point_ms: u64, now_ms: u64) -> u64 {
        if point_ms.saturating_sub(now_ms) > Self::SKEW_MS_MAX {
            return Self::UNKNOWN_AGE_MS;
        }
        now_ms.saturating_sub(point_ms)
    }

    /// Takes the locks, and finishes any work that the last job left incomplete.
    pub fn open(job: &v1::ReceiveJob) -> Result<Self> {
        let (directory, generation) = Directory::of(job.replica.as_ref())?;
        let mut store = Store::lock(directory, LOCK_WAIT)?;
        let recorded = store.record.generation;
        if generation < recorded || store.record.is_owner {
            return Err(Error::Refused(format!(
                "this site has recorded generation {recorded} of the replication, and takes no points of generation \
                 {generation}; `bell replication status` shows which site owns it"
            )));
        }
        let is_changed = store.lock_disks()?;
        if store.record.is_stale(generation) {
            store.record.drop_points();
        }
        let newest_ms = store.record.newest.as_ref().map(|it| it.until_ms);
        if newest_ms.is_none_or(|at_ms| at_ms.abs_diff(job.now_ms) > Self::GAP_MS_MAX) {
            // The next commit saves this together with its point. Without a point, an earlier value is obsolete.
            store.record.resumed_ms = if newest_ms.is_some() { job.now_ms } else { 0 };
        }
        if is_changed || generation > recorded {
            store.record.is_final &= generation == recorded;
            store.record.generation = generation;
            store.save()?;
        }
        let log = Disk::lock(&store.directory.target(STAGING)?, Instant::now() + LOCK_WAIT)?;
        let committed_bytes = store.record.pending.as_ref().map(|it| it.staged_bytes);
        let mut receiver = Self {
            incoming: None,
            staging: Arc::new(Staging::load(log, committed_bytes)?),
            store,
            journal: BTreeMap::new(),
            journal_bytes: 0,
            journal_bytes_max: job.journal_bytes,
            journal_ms: job.journal_s.saturating_mul(1000),
        };
        receiver.load_journal()?;
        if committed_bytes.is_some() {
            receiver.apply()?;
        }
        Ok(receiver)
    }

    /// Describes what the replica holds, so that the sender can work out what the next point must contain. `now_ms` is
    /// the leader's current time, from which the age of the newest point is computed. A point from the future counts as
    /// old, because its age is unknown.
    pub fn base(&self, now_ms: u64) -> v1::ReplicaBase {
        let record = &self.store.record;
        let states = record.files.values().filter(|it| !it.is_original);
        let files = states.filter(|it| it.has_base || record.is_newest(it.last_point)).filter_map(
            |state| {
                let (vm_id, name) = state.key.split_once('/')?;
                let (token, also) = (state.token.clone(), state.also.clone());
                Some(v1::FileBase { vm_id: vm_id.into(), name: name.into(), token, also })
            },
        );
        v1::ReplicaBase {
            has_point: record.newest.is_some(),
            age_ms: record.newest.as_ref().map_or(0, |it| Self::age_ms(it.until_ms, now_ms)),
            files: files.collect(),
            keeps_encryption: false,
            direct: None,
        }
    }

    /// Begins to receive a recovery point, replacing any point that was not committed. The [`Hasher`] of the previous
    /// point must have finished.
    pub fn begin(&mut self, mut point: v1::ReplicaPoint) -> Result<Hasher> {
        self.incoming = None;
        if self.store.record.pending.is_some() {
            self.apply()?;
        }
        validate(&point.vms)?;
        let files: Arc<[Expected]> = self.store.expect(&mut point.vms)?.into();
        // An interrupted attempt may have left staged pages, which could be stale. Keep a page only if the new point
        // will compare its block with the sender's by hash, because that comparison detects a stale page.
        self.with_space(|receiver| {
            receiver.staging.retain(|path, range| {
                let file =
                    files.iter().find(|it| it.path == path && it.is_staged && it.disk.is_some());
                file.is_some_and(|it| range.end <= it.bytes && it.candidates.all(range))
            })
        })?;
        let allowed_bytes = files.iter().map(|it| it.candidates.bytes()).sum();
        self.incoming = Some(Incoming { point, files: Arc::clone(&files), allowed_bytes });
        Ok(Hasher { files, staging: Arc::clone(&self.staging) })
    }

    pub fn pages(&mut self, pages: &v1::Pages) -> Result<()> {
        let incoming =
            self.incoming.as_mut().ok_or_else(|| invalid("pages precede their point"))?;
        let files = Arc::clone(&incoming.files);
        let file = files.iter().find(|it| it.vm_id == pages.vm_id && it.name == pages.name);
        let wanted = file.and_then(|file| Some((file, file.disk.as_ref()?)));
        let (file, disk) = wanted.ok_or_else(|| invalid("pages are for an unexpected file"))?;
        let mut changes =
            Changes::unpack(pages, file.bytes).map_err(|it| Error::Invalid(it.to_string()))?;
        for range in changes.ranges.iter().chain(&changes.zeros) {
            match incoming.allowed_bytes.checked_sub(range.end - range.start) {
                Some(left) if file.candidates.all(range) => incoming.allowed_bytes = left,
                _ => return Err(invalid("pages are repeated, or no candidates")),
            }
        }
        let (codec, mut rest) = (disk.codec()?, changes.data.as_mut_slice());
        for range in &changes.ranges {
            let (data, later) = rest.split_at_mut((range.end - range.start) as usize);
            codec.encrypt(range.start, data);
            rest = later;
        }
        self.with_space(|receiver| match file.is_staged {
            _ if changes.is_empty() => Ok(()),
            true => {
                require_reserve(&receiver.store.directory.path)?;
                receiver.staging.add(&file.path, &changes)
            }
            false => disk.change(&changes, file.bytes),
        })
    }

    /// Makes the point durable, and returns it with its number and paths.
    pub fn commit(&mut self, end: &v1::PointEnd) -> Result<v1::ReplicaPoint> {
        let Incoming { point, files, .. } =
            self.incoming.take().ok_or_else(|| invalid("a point ends that has not begun"))?;
        if self.store.record.note_foreign_changes()? {
            self.store.save()?;
            return Err(Error::Refused(
                "something else has changed a file of the replica; the next attempt compares it"
                    .into(),
            ));
        }
        let vms: Vec<_> = point.vms.iter().map(stored).collect();
        let is_unchanged = self.staging.is_empty() && !self.store.record.is_in_doubt;
        let is_extension = is_unchanged
            && self.store.record.newest.as_ref().is_some_and(|it| is_same(&it.vms, &vms));
        let mut staged_bytes = 0;
        if !is_extension {
            self.flush_in_place(&files)?;
            staged_bytes = self.staging.sync()?;
            self.with_space(|receiver| receiver.require_space_to_apply())?;
        }
        pass("dr.receive.staged")?;
        if is_extension {
            self.extend(vms, end.at_ms)
        } else {
            self.add(vms, end.at_ms, staged_bytes)
        }
        let number = self.record_files();
        self.store.record.is_final = point.attempt != 0;
        self.store.save()?;
        pass("dr.receive.committed")?;
        Ok(v1::ReplicaPoint { number, summary: None, ..point })
    }

    /// Begins changed-block tracking for the next generation, in which this site will be the owner. Call it after the
    /// last recovery point of a switchover has been applied.
    pub fn begin_tracking(&mut self, point: &v1::ReplicaPoint) -> Result<()> {
        let token = base_token(self.store.record.generation.saturating_add(1));
        self.store.begin_tracking(&point.vms, &token)
    }

    fn flush_in_place(&mut self, files: &[Expected]) -> Result<()> {
        for file in files {
            let state = self.store.record.files.get_mut(&file.path);
            let Some((disk, state)) = file.disk.as_ref().zip(state) else { continue };
            // A comparison repairs only the data, so a damaged header is written here.
            if file.is_staged && bellwether_luks::Codec::open(&disk.path, &disk.file).is_ok() {
                continue;
            }
            disk.codec()?.write_header(&disk.file).context("write", &disk.path)?;
            disk.sync()?;
            state.version = Version::at(&file.path)?;
        }
        Ok(())
    }

    fn extend(&mut self, mut vms: Vec<v1::ReplicaVm>, at_ms: u64) {
        let Some(newest) = &mut self.store.record.newest else { return };
        for (vm, before) in vms.iter_mut().zip(&newest.vms) {
            if rank(&before.consistency) > rank(&vm.consistency) {
                vm.consistency.clone_from(&before.consistency);
            }
        }
        (newest.vms, newest.at_ms, newest.until_ms) = (vms, newest.at_ms.min(at_ms), at_ms);
        self.trim();
    }

    fn add(&mut self, vms: Vec<v1::ReplicaVm>, at_ms: u64, staged_bytes: u64) {
        let record = &mut self.store.record;
        let number = record.last_number + 1;
        let point = Point { number, at_ms, until_ms: at_ms, vms, copies: BTreeMap::new() };
        let was_in_doubt = std::mem::take(&mut record.is_in_doubt);
        let replaced = record.newest.replace(point);
        let previous = if was_in_doubt { None } else { replaced };
        if previous.is_none() {
            record.oldest = number;
        }
        (record.last_number, record.pending) = (number, Some(Pending { previous, staged_bytes }));
    }

    /// Updates the files' recorded states to match the newest point, and returns its number.
    fn record_files(&mut self) -> u64 {
        let record = &mut self.store.record;
        let Some(newest) = &record.newest else { return 0 };
        record.files.values_mut().filter(|it| !it.is_original).for_each(|it| it.doubt());
        for (_, file) in files_of(&newest.vms) {
            let Some(state) = record.files.get_mut(path_of(file)) else { continue };
            (state.last_point, state.is_open, state.has_base) = (newest.number, false, true);
            state.token.clone_from(&file.token);
            state.content_hash.clone_from(&file.content_hash);
        }
        newest.number
    }
}

/// Whether two points differ at most in their changed-block tracking tokens and their consistency levels.
fn is_same(before: &[v1::ReplicaVm], now: &[v1::ReplicaVm]) -> bool {
    let bare = |vm: &v1::ReplicaVm| {
        let mut vm = v1::ReplicaVm { consistency: String::new(), ..vm.clone() };
        vm.files.iter_mut().for_each(|file| file.token.clear());
        vm
    };
    before.iter().map(bare).eq(now.iter().map(bare))
}

/// Checks that the default storage still has its minimum of free space. Incoming replication data must not fill that
/// storage: this site's own VMs need space there, and so does a failover.
fn require_reserve(directory: &std::path::Path) -> Result<()> {
    let reserve = (bellwether_volume::space(directory)?.total_bytes / 20).min(1 << 30);
    Ok(bellwether_volume::require_space(directory, reserve)?)
}
