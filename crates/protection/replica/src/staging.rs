//! The staging log, which holds the pages that the next recovery point changes, and its index.
//!
//! Only a committed log has to be exact. A wrong page that an interrupted attempt left in the log is harmless: the next
//! attempt either drops the page, or compares its hash with the sender's and replaces it.

use std::collections::BTreeMap;
use std::ops::Range;

use parking_lot::Mutex;

use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::frame::{self, Chunk, Reader, ranges, to_pairs};
use crate::wire::Changes;

const RUNS_MAX: usize = 1 << 24;
const DROPPED_PER_FRAME_MAX: usize = 1 << 16;
/// The log is reset once its overwritten data is larger than both this limit and its live data.
const GARBAGE_BYTES_MAX: u64 = 256 << 20;

/// A byte range of a file, and the offset of its new data in the staging log. The offset is `None` if the new data is
/// all zeros.
pub type Run = (Range<u64>, Option<u64>);

/// The staged ranges of one file, which do not overlap. Maps each range's start to its end and to the offset of its
/// data in the staging log. The offset is `None` for a range of zeros.
#[derive(Default)]
struct Runs(BTreeMap<u64, (u64, Option<u64>)>);

impl Runs {
    /// The first staged range that overlaps `within`, clipped to `within`.
    fn first(&self, within: &Range<u64>) -> Option<Run> {
        let before = self.0.range(..within.start).next_back();
        let covering = before.filter(|(_, (end, _))| *end > within.start);
        let (&start, &(end, at)) = covering.or_else(|| self.0.range(within.start..).next())?;
        let cut = start.max(within.start)..end.min(within.end);
        let at = at.map(|at| at + (cut.start - start));
        (!cut.is_empty()).then_some((cut, at))
    }

    fn remove(&mut self, range: &Range<u64>) {
        while let Some((&start, &(end, at))) = self.0.range(..range.end).next_back()
            && end > range.start
        {
            self.0.remove(&start);
            if end > range.end {
                self.0.insert(range.end, (end, at.map(|at| at + (range.end - start))));
            }
            if start < range.start {
                self.0.insert(start, (range.start, at));
            }
        }
    }

    fn insert(&mut self, range: Range<u64>, at: Option<u64>) {
        self.remove(&range);
        self.0.insert(range.start, (range.end, at));
    }
}

#[derive(Default)]
struct Index {
    files: BTreeMap<String, Runs>,
    log_bytes: u64,
}

impl Index {
    /// Adds a frame (one record of the staging log) to the index. The frame ends at the log's offset `end`.
    fn add(&mut self, chunk: &Chunk, data_bytes: usize, end: u64) {
        let runs = self.files.entry(chunk.path.clone()).or_default();
        let mut at = end - data_bytes as u64;
        for range in ranges(&chunk.ranges) {
            let bytes = range.end - range.start;
            if bytes > end - at {
                break;
            }
            runs.insert(range, Some(at));
            at += bytes;
        }
        ranges(&chunk.zeros).for_each(|range| runs.insert(range, None));
        ranges(&chunk.dropped).for_each(|range| runs.remove(&range));
        self.log_bytes = end;
    }
}

/// The staging log, which holds the pages that the next recovery point changes. One thread modifies it, and others may
/// read it.
pub struct Staging {
    log: Disk,
    index: Mutex<Index>,
}

impl Staging {
    /// Reads the log up to its first invalid frame. A committed log must be exactly `committed_bytes` long.
    pub fn load(log: Disk, committed_bytes: Option<u64>) -> Result<Self> {
        let (mut index, mut reader) = (Index::default(), Reader::new(&log)?);
        reader.rest.end = committed_bytes.unwrap_or(reader.rest.end);
        while let Some((chunk, data)) = reader.read::<Chunk>()? {
            index.add(&chunk, data.len(), reader.rest.start);
        }
        if committed_bytes.is_some_and(|bytes| bytes != index.log_bytes) {
            return Err(Error::Damaged(log.path.clone()));
        }
        Ok(Self { log, index: Mutex::new(index) })
    }

    pub fn add(&self, path: &str, changes: &Changes) -> Result<()> {
        if self.index.lock().files.values().map(|runs| runs.0.len()).sum::<usize>() > RUNS_MAX {
            return Err(Error::Refused(
                "the backlog is too scattered for one recovery point; disable the replication and enable it again"
                    .into(),
            ));
        }
        self.append(&Chunk::of(path, changes), &changes.data)
    }

    /// Drops the staged ranges for which `wanted` returns false.
    pub fn retain(&self, wanted: impl Fn(&str, &Range<u64>) -> bool) -> Result<()> {
        let paths: Vec<String> = self.index.lock().files.keys().cloned().collect();
        for path in &paths {
            let runs = self.runs(path, 0..u64::MAX).map(|(range, _)| range);
            let unwanted: Vec<_> = runs.filter(|range| !wanted(path, range)).collect();
            for dropped in unwanted.chunks(DROPPED_PER_FRAME_MAX).map(to_pairs) {
                self.append(&Chunk { path: path.clone(), dropped, ..Chunk::default() }, &[])?;
            }
        }
        let data_bytes: u64 = paths.iter().map(|path| self.data_bytes(path)).sum();
        let garbage_bytes = self.index.lock().log_bytes - data_bytes;
        if garbage_bytes > GARBAGE_BYTES_MAX.max(data_bytes) {
            self.clear()?;
        }
        Ok(())
    }

    pub fn clear(&self) -> Result<()> {
        *self.index.lock() = Index::default();
        self.log.resize(0)
    }

    /// Flushes the log, and returns its length.
    pub fn sync(&self) -> Result<u64> {
        let log_bytes = self.index.lock().log_bytes;
        if log_bytes > 0 {
            self.log.sync_data()?;
        }
        Ok(log_bytes)
    }

    pub fn is_empty(&self) -> bool {
        self.index.lock().files.values().all(|runs| runs.0.is_empty())
    }

    pub fn data_bytes(&self, path: &str) -> u64 {
        let data = self.runs(path, 0..u64::MAX).filter(|(_, at)| at.is_some());
        data.map(|(range, _)| range.end - range.start).sum()
    }

    /// The staged ranges of a file that lie in `within`, in order. The index is unlocked between two items.
    pub fn runs(&self, path: &str, mut within: Range<u64>) -> impl Iterator<Item = Run> {
        std::iter::from_fn(move || {
            let run = self.index.lock().files.get(path)?.first(&within)?;
            within.start = run.0.end;
            Some(run)
        })
    }

    /// Overlays the staged pages on `data`, which was read from `offset` of the file.
    pub fn overlay(&self, path: &str, offset: u64, data: &mut [u8]) -> Result<()> {
        for (range, at) in self.runs(path, offset..offset + data.len() as u64) {
            let part = &mut data[(range.start - offset) as usize..(range.end - offset) as usize];
            match at {
                Some(at) => part.copy_from_slice(&self.log.read(&(at..at + part.len() as u64))?),
                None => part.fill(0),
            }
        }
        Ok(())
    }

    /// Writes the staged pages of the file `path` to `disk`. The caller has already resized `disk` to `bytes`.
    pub fn apply(&self, path: &str, disk: &Disk, bytes: u64) -> Result<()> {
        self.runs(path, 0..bytes).try_for_each(|(range, at)| match at {
            Some(at) => {
                disk.write(range.start, &self.log.read(&(at..at + (range.end - range.start)))?)
            }
            None => disk.zero(range),
        })
    }

    fn append(&self, chunk: &Chunk, data: &[u8]) -> Result<()> {
        let (frame, start) = (frame::encode(chunk, data), self.index.lock().log_bytes);
        self.log.write(start, &frame)?;
        self.index.lock().add(chunk, data.len(), start + frame.len() as u64);
        Ok(())
    }
}
