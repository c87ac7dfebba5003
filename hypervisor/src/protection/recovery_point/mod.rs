//! A point: all writable disks of a VM at one instant, readable while the guest keeps running (ADR 0041).
//!
//! ```text
//! prepare --> pause, drain, cut --> resume --> flush, find the blocks to read --> served over NBD --> dropped
//! ```
//!
//! A point exists only in this process. No other operation waits for a point. If something would invalidate the point,
//! such as a migration or a lack of scratch space, the point fails.

mod nbd;

pub use nbd::serve_nbd;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellwether_broker::fs::{self, Open};
use bellwether_statefile::AlignedBuf;
use bellwether_tracking::{BLOCK_BYTES, Bitmap, Cut};
use bellwether_types::VmId;
use parking_lot::Mutex;

use crate::base::clock;
use crate::base::gate::{Gate, Hold};
use crate::base::nonce::fresh_nonce;
use crate::devices::block::{Budget, Disk, PointError, Preserved, data_from};
use crate::machine::Machine;
use crate::machine::slots::DiskUnit;

/// If the outstanding disk requests take longer than this, the guest is resumed without a point.
const DRAIN_MAX: Duration = Duration::from_secs(2);
const SCRATCH_BYTES_MIN: u64 = 1 << 30;
/// The size of one disk read.
const READ_BYTES: u64 = 2 << 20;

/// The parameters of a point; see `CutPoint` in `capture.proto`.
#[derive(Clone, Debug)]
pub struct PointOptions {
    pub consumer: String,
    pub since: BTreeMap<u32, String>,
    pub also: BTreeMap<u32, Bitmap>,
    pub everything: bool,
    pub block_bytes: u64,
    pub scratch_directory: PathBuf,
    pub scratch_bytes_max: Option<u64>,
}

pub struct Point {
    pub options: PointOptions,
    pub disks: Vec<PointDisk>,
    pub budget: Arc<Budget>,
    gate: Arc<Gate>,
    /// The read buffer. Its lock also serialises the readers.
    buffer: Mutex<AlignedBuf>,
}

pub struct PointDisk {
    unit: Arc<DiskUnit>,
    preserved: Arc<Preserved>,
    pub cut: Cut,
}

/// Keeps the guest paused until it is dropped.
pub struct Pause {
    gate: Arc<Gate>,
    begun_ns: u64,
}

impl Pause {
    /// Returns for how many microseconds the guest was paused.
    pub fn end(self) -> u64 {
        clock::us_since(self.begun_ns)
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.gate.release(Hold::Point);
    }
}

impl Point {
    /// Pauses the guest and creates the point. It runs on the driver's thread, so that the set of disks cannot change
    /// meanwhile.
    pub fn cut(
        machine: &Machine,
        vm: VmId,
        options: PointOptions,
    ) -> Result<(Self, Pause), PointError> {
        let units = machine.writable_disks();
        let bytes: u64 = units.iter().map(|unit| unit.device.disk().bytes()).sum();
        let bytes_max = options.scratch_bytes_max.unwrap_or((bytes / 4).max(SCRATCH_BYTES_MIN));
        let budget = Arc::new(Budget::new(bytes_max));
        let prepare = |unit: &Arc<DiskUnit>| prepare(unit.device.disk(), vm, &options, &budget);
        let preserved: Vec<_> = units.iter().map(prepare).collect::<Result<_, _>>()?;

        let gate = Arc::clone(&machine.gate);
        let pause = Pause { gate: Arc::clone(&gate), begun_ns: clock::boottime_ns() };
        gate.hold(Hold::Point);
        // There is no need to wait for the vCPUs, because the closed gate keeps their new requests from being served.
        if !gate.wait_disks_idle(DRAIN_MAX) {
            return Err(PointError::Aborted("a disk request was outstanding for too long"));
        }
        let cut = |(unit, preserved): (Arc<DiskUnit>, Arc<Preserved>)| {
            let disk = unit.device.disk();
            let since = options.since.get(&(disk.index() as u32)).map(String::as_str);
            let mut cut = disk.tracker().cut(disk.file(), disk.bytes(), &options.consumer, since);
            if let (Ok(changed), Some(also)) =
                (&mut cut.changed, options.also.get(&(disk.index() as u32)))
            {
                changed.add(also);
            }
            disk.preserve(&preserved);
            PointDisk { unit, preserved, cut }
        };
        let disks = units.into_iter().zip(preserved).map(cut).collect();
        let buffer = Mutex::new(AlignedBuf::new(READ_BYTES as usize));
        Ok((Self { options, disks, budget, gate, buffer }, pause))
    }

    /// Syncs the disks and their changed-block tracking, so that a later backup can ask for the changes since this
    /// point even after a crash. Returns the blocks to read from each disk.
    pub fn offer(&self) -> Result<Vec<Bitmap>, PointError> {
        let is_valid = || self.check().is_ok();
        let wanted = self.disks.iter().map(|it| it.narrow(&self.options, is_valid)).collect();
        for disk in self.disks.iter().map(PointDisk::disk) {
            let failed =
                |error| PointError::Failed(format!("flush {}: {error}", disk.path().display()));
            disk.sync().map_err(failed)?;
            disk.tracker().save(disk.file(), || self.gate.owns_disks());
        }
        self.check()?;
        Ok(wanted)
    }

    /// Reads a range as it was at the point's instant, and then stops preserving that range. The range must lie within
    /// the disk.
    fn read(&self, disk: &PointDisk, offset: u64, into: &mut [u8]) -> Result<(), PointError> {
        let mut buffer = self.buffer.lock();
        let (end, mut at) = (offset + into.len() as u64, offset);
        while at < end {
            let start = at - at % BLOCK_BYTES;
            let stop = end.next_multiple_of(BLOCK_BYTES).min(start + READ_BYTES).min(disk.bytes());
            let blocks = &mut buffer.as_mut_slice()[..(stop - start) as usize];
            let read = disk.preserved.read(disk.disk().file(), start, blocks);
            self.check()?;
            let path = disk.disk().path().display();
            read.map_err(|error| PointError::Failed(format!("read {path}: {error}")))?;
            let len = (stop.min(end) - at) as usize;
            into[(at - offset) as usize..][..len]
                .copy_from_slice(&blocks[(at - start) as usize..][..len]);
            at += len as u64;
        }
        disk.preserved.release(&(offset..end));
        Ok(())
    }

    /// Fails if the data that has been read from the point so far may be invalid.
    fn check(&self) -> Result<(), PointError> {
        if !self.gate.owns_disks() {
            self.budget.fail(PointError::Aborted("the VM may be running on another node"));
        }
        self.budget.check()
    }
}

/// Does the I/O that a point needs before the guest is paused, such as creating the scratch file.
fn prepare(
    disk: &Disk,
    vm: VmId,
    options: &PointOptions,
    budget: &Arc<Budget>,
) -> Result<Arc<Preserved>, PointError> {
    if disk.filling().is_active() {
        let path = disk.path().display();
        return Err(PointError::Failed(format!("disk {path} is still being restored")));
    }
    disk.tracker().prepare(disk.file());
    let directory = &options.scratch_directory;
    let preserved = scratch_file(directory, vm)
        .and_then(|scratch| Preserved::new(disk.bytes(), scratch, Arc::clone(budget)));
    preserved.map(|it| Arc::new(it.with_codec(disk.codec().clone()))).map_err(|error| {
        PointError::Failed(format!("create a scratch file in {}: {error}", directory.display()))
    })
}

/// Creates a file and unlinks it immediately. Its name begins with the VM's ID, as a jailed VMM's files must.
fn scratch_file(directory: &Path, vm: VmId) -> io::Result<File> {
    let path = directory.join(format!("{vm}.scratch.{:016x}", fresh_nonce()));
    let file = fs::open(&path, Open::read_write().create_new(0o600))?;
    fs::remove_file(&path)?;
    Ok(file)
}

impl PointDisk {
    pub fn disk(&self) -> &Disk {
        self.unit.device.disk()
    }

    /// The disk's size at the point.
    pub fn bytes(&self) -> u64 {
        self.preserved.bytes()
    }

    /// Finds the blocks that the backup or replication must read. From now on, only those blocks are preserved.
    fn narrow(&self, options: &PointOptions, may_continue: impl Fn() -> bool) -> Bitmap {
        let (file, codec) = (self.disk().file(), self.disk().codec());
        let mut wanted = Bitmap::new(options.block_bytes);
        let changed = if options.everything { None } else { self.cut.changed.as_ref().ok() };
        let changed = changed.map(|changed| changed.in_blocks_of(options.block_bytes));
        let next_candidate = |offset| match &changed {
            Some(changed) => changed.blocks_from(offset).next(),
            None => Some(offset..self.bytes()),
        };
        // Changed blocks are few, and not worth a listing on Ceph.
        let map = if changed.is_none() {
            fs::DataMap::of(file, may_continue)
        } else {
            fs::DataMap::default()
        };
        let (mut offset, mut data) = (0, 0..0);
        while let Some(candidate) = next_candidate(offset)
            && offset < self.bytes()
        {
            if data.end <= candidate.start {
                data = codec.to_disk(&next_extent(&map, file, codec.start() + candidate.start));
            }
            let end = candidate.end.min(data.end).min(self.bytes());
            wanted.set(&(candidate.start.max(data.start)..end));
            offset = end.max(candidate.start + 1).next_multiple_of(options.block_bytes);
        }
        // Include the blocks that have changed since the point was created. Such a block may be a hole now, although it
        // had data at that instant.
        for block in self.preserved.changed().blocks_from(0) {
            if changed.as_ref().is_none_or(|changed| changed.any(&block)) {
                wanted.set(&block);
            }
        }
        self.preserved.need_only(&wanted);
        wanted
    }
}

/// The first range at or after `offset` that may have data.
fn next_extent(map: &fs::DataMap, file: &File, offset: u64) -> Range<u64> {
    let Some(start) = data_from(map, file, offset) else { return u64::MAX..u64::MAX };
    start..map.seek_hole(file, start).map_or(u64::MAX, |end| end.max(start + 1))
}
