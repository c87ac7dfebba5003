//! One checkpoint's thin copy of one disk.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime};

use bellwether_broker::fs::{self, DataMap, Open, SpaceReserve, is_zero};
use bellwether_claim::identity::{DiskVersion, Naming};
use rustix::fs::FallocateFlags;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::map::{Blocks, Entry, Header, path_hash};
use super::{Advance, Invalid, LockedDisk, confirm, map_path};
use crate::files::{remove_file, replace_own};
use crate::record::Version;
use crate::restoring::staged_path;
use crate::{BLOCK_BYTES, SAVE_PERIOD};

pub(super) const DISK_BYTES_MAX: u64 = 64 << 40;
/// The most that is read at once.
const RUN_BYTES: u64 = 1 << 20;
/// The most data, and the most blocks including holes, that one step preserves. A pause of the VM waits for a step.
const STEP_BYTES: u64 = 8 << 20;
const STEP_BLOCKS: usize = 4096;
const PAGE: usize = 4096;

pub struct ThinCopy {
    pub(super) path: PathBuf,
    pub(super) data: File,
    /// Only the writer keeps the map open; see [`replace_own`].
    map: Option<File>,
    /// The map's modification time when it was read.
    stored_s: i64,
    header: Header,
    blocks: Blocks,
    room: SpaceReserve,
    /// When this process last announced its writes in the header.
    announced: Option<Instant>,
}

fn open(path: &Path, how: Open) -> io::Result<File> {
    match fs::open(path, how) {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(Invalid::Missing.into()),
        opened => opened,
    }
}

/// Opens a copy's map for reading, also in the middle of a takeover.
///
/// An inspection may have the map open while a new writer on the same host replaces it. An NFS client then moves the old
/// map aside first, so for a moment, or after a crash, only the staged map exists.
fn open_map(path: &Path) -> io::Result<File> {
    match open(&map_path(path), Open::read()) {
        Err(error) if Invalid::of(&error) == Some(Invalid::Missing) => match open_staged(path)? {
            Some(staged) => Ok(staged),
            None => open(&map_path(path), Open::read()),
        },
        opened => opened,
    }
}

/// The staged map of a copy, if it is complete.
pub(super) fn open_staged(path: &Path) -> io::Result<Option<File>> {
    let read = || {
        let staged = open(&staged_path(path), Open::read())?;
        Blocks::read(&staged, &Header::read(&staged)?)?;
        io::Result::Ok(staged)
    };
    match read() {
        Ok(staged) => Ok(Some(staged)),
        Err(error) if Invalid::of(&error).is_some() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Completes the takeover of a writer that has crashed with only the staged map in place; see [`open_map`].
fn finish_takeover(path: &Path, disk_path: &Path, disk: &dyn LockedDisk) -> io::Result<()> {
    if fs::exists(map_path(path))? {
        return Ok(());
    }
    let Some(staged) = open_staged(path)? else { return Ok(()) };
    // The writer of another disk may be replacing this map right now.
    if Header::read(&staged)?.disk != path_hash(disk_path) {
        return Ok(());
    }
    confirm(disk)?;
    fs::rename(staged_path(path), map_path(path))?;
    fs::sync_parent(path)
}

fn own(map: &Option<File>) -> io::Result<&File> {
    map.as_ref().ok_or_else(|| io::Error::other("the thin copy was not taken over"))
}

fn now_s() -> i64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |now| now.as_secs() as i64)
}

impl ThinCopy {
    /// Creates an empty copy. It shows the disk as it is at [`super::ThinCopies::add`].
    pub fn create(path: &Path, disk_path: &Path, disk: &File) -> io::Result<Self> {
        let version = Version::of(disk)?.filter(|it| it.bytes <= DISK_BYTES_MAX).ok_or_else(|| {
            io::Error::other("a block device, or a disk of over 64 TiB, needs a full checkpoint; give --full")
        })?;
        let header = Header {
            bytes: version.bytes,
            disk: path_hash(disk_path),
            // The present modification time may not be durable yet.
            version: Version { modified: (0, 0), ..version },
            writing_s: Some(now_s()),
            invalid: None,
        };
        fs::create_dir_all(fs::parent(path), 0o700)?;
        fs::sync_parent(fs::parent(path))?;
        let data = fs::open(path, Open::read_write().create_new(0o600))?;
        let blocks = Blocks::none(&header);
        let map = fs::set_len(&data, header.bytes)
            .and_then(|()| data.sync_all())
            .and_then(|()| {
                replace_own(&map_path(path), &staged_path(path), &blocks.after(&header)?, || Ok(()))
            })
            .inspect_err(|_| drop(super::remove(path)))?;
        let (room, map, stored_s) = (SpaceReserve::of(&data), Some(map), now_s());
        Ok(Self { path: path.into(), data, map, stored_s, header, blocks, room, announced: None })
    }

    fn read(path: &Path, how: Open) -> io::Result<Self> {
        fs::refresh_name(path);
        let map = open_map(path)?;
        let header = Header::read(&map)?;
        header.invalid.map_or(Ok(()), Err)?;
        let (data, blocks) = (open(path, how)?, Blocks::read(&map, &header)?);
        let stored_s = map.metadata()?.mtime();
        if data.metadata()?.len() != header.bytes {
            return Err(Invalid::Damaged.into());
        }
        let room = SpaceReserve::of(&data);
        Ok(Self {
            path: path.into(),
            data,
            map: None,
            stored_s,
            header,
            blocks,
            room,
            announced: None,
        })
    }

    /// Opens a copy, and checks that the disk still has the blocks that it lacks.
    pub fn open(path: &Path, disk_path: &Path, disk: &File) -> io::Result<Self> {
        let this = Self::read(path, Open::read_write())?;
        this.check(disk_path, Version::of(disk)?).map(|()| this)
    }

    fn check(&self, disk: &Path, now: Option<Version>) -> io::Result<()> {
        if self.is_full() {
            return Ok(());
        }
        let now = if self.header.disk == path_hash(disk) { now } else { None };
        self.header.check(now, self.stored_s)?;
        let cut_off = now.and_then(|it| self.lacking(&(it.bytes..u64::MAX)).next());
        cut_off.map_or(Ok(()), |_| Err(Invalid::Modified.into()))
    }

    /// Takes a copy over from the disk's previous writer. `None` if it does not depend on this disk.
    pub(super) fn take_over(
        path: &Path,
        disk_path: &Path,
        disk: &dyn LockedDisk,
    ) -> io::Result<Option<Self>> {
        finish_takeover(path, disk_path, disk)?;
        match open(&map_path(path), Open::read()).and_then(|map| Header::read(&map)) {
            Ok(header) if header.disk == path_hash(disk_path) && header.invalid.is_none() => {}
            Err(error) if Invalid::of(&error).is_none() => return Err(error),
            _ => return Ok(None),
        }
        let mut this = Self::open(path, disk_path, disk.file())?;
        if this.is_full() {
            // The previous writer may have died before it flushed the last entries.
            return open(&map_path(path), Open::read())?.sync_data().map(|()| None);
        }
        let content = this.blocks.after(&this.header)?;
        this.map =
            Some(replace_own(&map_path(path), &staged_path(path), &content, || confirm(disk))?);
        Ok(Some(this))
    }

    /// The length of the disk's file at the checkpoint.
    pub fn bytes(&self) -> u64 {
        self.header.bytes
    }

    pub fn preserved_bytes(&self) -> u64 {
        (self.blocks.count() * BLOCK_BYTES).min(self.bytes())
    }

    pub fn is_full(&self) -> bool {
        self.preserved_bytes() == self.bytes()
    }

    pub(super) fn lacking(&self, range: &Range<u64>) -> impl Iterator<Item = u64> {
        let end = Some(range.end.min(self.bytes())).filter(|end| *end > range.start).unwrap_or(0);
        (range.start / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES)).filter(|it| !self.blocks.has(*it))
    }

    /// The disk's modification time when it was last idle.
    pub(super) fn settled_at(&self) -> (i64, u32) {
        self.header.version.modified
    }

    fn is_announced(&self) -> bool {
        self.announced.is_some_and(|at| at.elapsed() < SAVE_PERIOD)
    }

    pub(super) fn allows(&self, range: &Range<u64>) -> bool {
        self.is_announced() && self.lacking(range).next().is_none()
    }

    fn set_header(&mut self, header: Header, disk: &dyn LockedDisk) -> io::Result<()> {
        confirm(disk)?;
        // After a failure the file may have either header. Renewing the announcement is right for both.
        self.announced = None;
        header.write(own(&self.map)?).map(|()| self.header = header)
    }

    /// Fails if the disk was written while it should have been idle.
    fn check_idle(&self, disk: &File) -> io::Result<()> {
        if self.header.writing_s.is_none() && !self.is_full() {
            self.header.check(Version::of(disk)?, 0)?;
        }
        Ok(())
    }

    /// Takes one step towards allowing changes of these ranges. Returns whether they are allowed now.
    pub(super) fn preserve(
        &mut self,
        disk: &dyn LockedDisk,
        ranges: &[Range<u64>],
        buffer: &mut Buffer,
    ) -> io::Result<bool> {
        if !self.is_announced() {
            self.check_idle(disk.file())?;
            self.set_header(Header { writing_s: Some(now_s()), ..self.header }, disk)?;
            self.announced = Some(Instant::now());
        }
        let lacking =
            BTreeSet::from_iter(ranges.iter().flat_map(|it| self.lacking(it)).take(STEP_BLOCKS));
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for run in self.runs(lacking.into_iter()) {
            let data = buffer.read(disk.file(), &run)?;
            // Data that was read before any successor ran is right, however late it is written.
            confirm(disk)?;
            let found = Vec::from_iter(hashed(&run, data));
            for part in self.runs(found.iter().filter(|it| it.1 != 0).map(|it| it.0)) {
                let within = (part.start - run.start) as usize..(part.end - run.start) as usize;
                self.room.take(&self.data, part.end - part.start)?;
                self.data.write_all_at(&data[within], part.start)?;
            }
            entries.extend(found);
            bytes += data.len() as u64;
            if bytes >= STEP_BYTES {
                break;
            }
        }
        if entries.iter().any(|(_, hash)| *hash != 0) {
            self.data.sync_data()?;
        }
        if !entries.is_empty() {
            self.blocks.add(&entries, Some(own(&self.map)?))?;
        }
        Ok(ranges.iter().all(|it| self.lacking(it).next().is_none()))
    }

    /// Fails if the checkpoint was deleted, or if another process has replaced its files.
    pub(super) fn check_named(&self) -> io::Result<()> {
        for (path, file) in [(&self.path, &self.data), (&map_path(&self.path), own(&self.map)?)] {
            if Naming::of(path, file)? != Naming::SameFile {
                return Err(Invalid::Missing.into());
            }
        }
        Ok(())
    }

    /// Records the idle disk's version, so that any other write is noticed.
    pub(super) fn settle(&mut self, disk: &dyn LockedDisk) -> io::Result<()> {
        if self.header.writing_s.is_none() {
            return self.check_idle(disk.file());
        }
        disk.sync()?;
        let version = Version::of(disk.file())?.ok_or(Invalid::Replaced)?;
        self.set_header(Header { version, writing_s: None, ..self.header }, disk)
    }

    /// Frees all blocks. The disk must durably equal the checkpoint.
    pub(super) fn clear(&mut self) -> io::Result<()> {
        self.blocks = Blocks::none(&self.header);
        own(&self.map)?.write_all_at(&self.blocks.after(&self.header)?, 0)?;
        own(&self.map)?.sync_data()?;
        let _only_frees_space = punch(&self.data, &(0..self.bytes()));
        Ok(())
    }

    /// Reads every preserved block, and compares it with the map. A damaged copy becomes invalid, but keeps its data for a rescue.
    pub fn verify(&self, advance: Advance) -> io::Result<()> {
        let (mut found, mut buffer) = (Blocks::none(&self.header), Buffer::default());
        for run in self.preserved() {
            let entries = hashed(&run, buffer.read(&self.data, &run)?);
            found.add(&Vec::from_iter(entries), None)?;
            advance(run.end - run.start)?;
        }
        if found != self.blocks {
            record(&self.path, Invalid::Damaged);
            return Err(Invalid::Damaged.into());
        }
        Ok(())
    }

    pub(super) fn preserved(&self) -> Vec<Range<u64>> {
        self.runs((0..self.bytes().div_ceil(BLOCK_BYTES)).filter(|it| self.blocks.has(*it)))
    }

    /// Merges ascending blocks into ranges that fit a [`Buffer`].
    fn runs(&self, blocks: impl Iterator<Item = u64>) -> Vec<Range<u64>> {
        let mut runs = Vec::<Range<u64>>::new();
        for start in blocks.map(|it| it * BLOCK_BYTES) {
            let end = (start + BLOCK_BYTES).min(self.bytes());
            match runs.last_mut() {
                Some(run) if run.end == start && end - run.start <= RUN_BYTES => run.end = end,
                _ => runs.push(start..end),
            }
        }
        runs
    }
}

/// The entry of each block of a run. The hash is 0 for a block of zeros.
fn hashed(run: &Range<u64>, data: &[u8]) -> impl Iterator<Item = Entry> {
    let mut blocks = data.chunks(BLOCK_BYTES as usize);
    (run.start / BLOCK_BYTES..run.end.div_ceil(BLOCK_BYTES)).map(move |block| {
        let data = blocks.next().filter(|it| !is_zero(it));
        (block, data.map_or(0, |it| xxh3_64_with_seed(it, block).max(1)))
    })
}

pub(super) fn punch(file: &File, range: &Range<u64>) -> io::Result<()> {
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fs::fallocate(file, hole, range.start, range.end - range.start)
}

/// Memory for one run, aligned for direct I/O.
#[derive(Default)]
pub(super) struct Buffer(Vec<u8>);

impl Buffer {
    pub fn of(&mut self, run: &Range<u64>) -> &mut [u8] {
        if self.0.is_empty() {
            self.0 = vec![0; RUN_BYTES as usize + PAGE];
        }
        let start = self.0.as_ptr().align_offset(PAGE);
        &mut self.0[start..][..(run.end - run.start) as usize]
    }

    /// Reads a run. The result may be empty if the run is a hole.
    pub fn read(&mut self, file: &File, run: &Range<u64>) -> io::Result<&[u8]> {
        let is_hole = run.end - run.start == RUN_BYTES
            && match DataMap::default().seek_data(file, run.start) {
                Ok(data) => data >= run.end,
                Err(error) => {
                    rustix::io::Errno::from_io_error(&error) == Some(rustix::io::Errno::NXIO)
                }
            };
        let into = if is_hole { &mut [] } else { self.of(run) };
        file.read_exact_at(into, run.start).map(|()| &*into)
    }
}

fn record(path: &Path, why: Invalid) {
    let _recorded = open(&map_path(path), Open::read_write()).and_then(|map| {
        tracing::error!(path = %path.display(), %why, "a thin checkpoint is invalid");
        let header = Header::read(&map)?;
        Header { invalid: header.invalid.or(Some(why)), ..header }.write(&map)
    });
}

/// Invalidates a copy permanently, and frees its space.
pub(super) fn invalidate(path: &Path, why: Invalid) -> io::Result<()> {
    // The header only explains. The removal decides, because no delayed write can undo it.
    record(path, why);
    match remove_file(path).and_then(|()| fs::sync_parent(path)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    pub bytes: u64,
    pub is_full: bool,
}

/// The [`path_hash`] of a copy's disk. `None` if the copy's map is damaged or missing.
pub fn disk_hash(path: &Path) -> io::Result<Option<u64>> {
    match open_map(path).and_then(|map| Header::read(&map)) {
        Ok(header) => Ok(Some(header.disk)),
        Err(error) if Invalid::of(&error).is_some() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Checks a copy without its data, and without a lock: its VM may be running.
pub fn inspect(path: &Path, disk: &Path) -> io::Result<Usage> {
    let once = || {
        let copy = ThinCopy::read(path, Open::read())?;
        let now = match DiskVersion::at(disk) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            now => now?,
        };
        copy.check(disk, now.map(Version::from))?;
        let bytes = copy.preserved_bytes().min(copy.data.metadata()?.blocks() * 512);
        io::Result::Ok(Usage { bytes, is_full: copy.is_full() })
    };
    // The runner may have changed the map, and then the disk, between the two reads.
    once().or_else(|_| once()).or_else(|_| once())
}
