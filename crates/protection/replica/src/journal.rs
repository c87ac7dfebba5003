//! The journal: undo files for the older points, and rewinding the replica's files to one of those points.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use crate::disk::{Disk, PIECE_BYTES, pieces, unlink};
use crate::error::{Error, Result};
use crate::frame::{Chunk, Reader, Writer};
use crate::record::{Point, Record};
use crate::staging::Staging;
use crate::store::{Directory, STAGING, numbered};
use crate::wire::{Changes, PAGE_BYTES};

pub const JOURNAL: &str = "journal";
const ZERO_RANGES_PER_FRAME_MAX: usize = 1 << 16;

/// The disks on which a recovery point is reconstructed. Maps the path of each replica file to its output disk, and to
/// the size in bytes that the file had at that point.
pub type Outputs = BTreeMap<String, (Arc<Disk>, u64)>;

pub fn point_path(directory: &Directory, number: u64) -> PathBuf {
    directory.path.join(JOURNAL).join(format!("{number}.point"))
}

/// Deletes the journal files of all points outside `kept`. Stops early at the deadline `until`.
pub fn sweep(directory: &Directory, kept: Range<u64>, until: Option<Instant>) -> Result<()> {
    for (number, rest, path) in numbered(&directory.path.join(JOURNAL))? {
        if until.is_some_and(|until| Instant::now() > until) {
            break;
        }
        if !kept.contains(&number) || rest != "point" {
            unlink(&path)?;
        }
    }
    Ok(())
}

/// Writes the journal file of a point, which holds the data that the next point overwrites.
pub struct Undo {
    writer: Writer,
    bytes_max: u64,
}

impl Undo {
    pub fn create(directory: &Directory, point: &Point, bytes_max: u64) -> Result<Self> {
        let mut writer = Writer::create(&point_path(directory, point.number))?;
        writer.append(point, &[])?;
        Ok(Self { writer, bytes_max })
    }

    /// Saves the current contents of the given ranges, which must be in ascending order. Ranges of zeros are saved too.
    /// So are ranges beyond the end of the file, because the file may have been longer at an older point.
    pub fn save(
        &mut self,
        path: &str,
        disk: &Disk,
        ranges: impl Iterator<Item = Range<u64>>,
    ) -> Result<()> {
        let mut old = Changes::default();
        for range in ranges {
            let data: Vec<_> = if range.end - range.start > PIECE_BYTES {
                disk.data(range.clone()).collect::<Result<_>>()?
            } else {
                vec![range.clone()]
            };
            let mut saved = range.start;
            for piece in data.into_iter().flat_map(pieces) {
                if self.is_too_large() {
                    return Ok(());
                }
                old.zeros.extend(Some(saved..piece.start).filter(|hole| !hole.is_empty()));
                let offsets = (piece.start..).step_by(PAGE_BYTES as usize);
                for (offset, page) in offsets.zip(disk.read(&piece)?.chunks(PAGE_BYTES as usize)) {
                    old.push(offset, page);
                }
                saved = piece.end;
                if old.data.len() as u64 >= PIECE_BYTES
                    || old.zeros.len() >= ZERO_RANGES_PER_FRAME_MAX
                {
                    self.append(path, &std::mem::take(&mut old))?;
                }
            }
            old.zeros.extend(Some(saved..range.end).filter(|hole| !hole.is_empty()));
        }
        self.append(path, &old)
    }

    /// Completes the journal file, and returns its size; `None` if it was discarded because it is too large.
    pub fn commit(mut self) -> Result<Option<u64>> {
        if self.is_too_large() {
            return Ok(None);
        }
        self.writer.append(&Chunk::default(), &[])?;
        let bytes = self.writer.bytes;
        self.writer.commit().map(|()| Some(bytes))
    }

    fn append(&mut self, path: &str, old: &Changes) -> Result<()> {
        if old.is_empty() { Ok(()) } else { self.writer.append(&Chunk::of(path, old), &old.data) }
    }

    fn is_too_large(&self) -> bool {
        self.writer.bytes > self.bytes_max
    }
}

/// Rewinds `outputs` to the point `number`, by applying the journal's undo data. This can be repeated after a crash.
/// With no outputs, it only verifies the journal's checksums.
///
/// The outputs must already have their final sizes. Their pages may be of different ages, but each must hold what the
/// replica's file held at some time between the point `number` and the reading of `record`.
pub fn rewind(
    directory: &Directory,
    record: &Record,
    number: u64,
    outputs: &Outputs,
) -> Result<()> {
    let open = |path: &Path| Disk::peek(path)?.ok_or_else(|| Error::Damaged(path.into()));
    if let Some(pending) = &record.pending
        && record.is_newest(number)
    {
        let staging =
            Staging::load(open(&directory.path.join(STAGING))?, Some(pending.staged_bytes))?;
        return outputs
            .iter()
            .try_for_each(|(path, (disk, bytes))| staging.apply(path, disk, *bytes));
    }
    let newest = record.newest.as_ref().map_or(0, |it| it.number);
    for number in (number..newest).rev() {
        let path = point_path(directory, number);
        // A committed point is applied only after its undo file exists. So if that file is missing, no page has changed
        // and there is nothing to undo.
        if record.is_pending(number + 1) && Disk::peek(&path)?.is_none() {
            continue;
        }
        undo(&open(&path)?, number, outputs)?;
    }
    Ok(())
}

fn undo(file: &Disk, number: u64, outputs: &Outputs) -> Result<()> {
    let mut reader = Reader::new(file)?;
    if reader.require::<Point>()?.0.number != number {
        return Err(Error::Damaged(file.path.clone()));
    }
    loop {
        let (chunk, data) = reader.require::<Chunk>()?;
        if chunk.path.is_empty() {
            return Ok(());
        }
        if let Some((disk, bytes)) = outputs.get(&chunk.path) {
            disk.change(&chunk.changes(data), *bytes)?;
        }
    }
}
