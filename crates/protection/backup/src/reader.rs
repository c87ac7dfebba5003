//! Reads the files of backups.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::fetch::Fetcher;
use crate::map::{FANOUT, Root, child_span, read_nodes};
use crate::pack::{Blob, BlobId, Contents};
use crate::threads::{for_each, readers};
use crate::{BackupFile, CHUNK, CHUNK_BYTES, Error, Progress, Repository, Result};

/// How many nodes of a file's map (the hash tree that names its chunks) are cached. They take 12 MiB, and cover 64 GiB
/// of the file.
const CACHED_NODES: usize = 1024;
const CHUNKS_PER_FETCH: usize = 16;

/// Reads one file of a backup. Many threads may use it at once.
pub struct Reader {
    fetcher: Fetcher,
    name: String,
    bytes: u64,
    root: Root,
    nodes: Mutex<HashMap<BlobId, Arc<[Blob]>>>,
}

/// A batch of non-zero chunks, in ascending order.
#[derive(Default)]
struct Batch {
    chunks: Vec<u64>,
    blobs: Vec<Blob>,
}

/// The ranges of a file that have been read. Threads finish them in any order.
struct Finished {
    /// Everything before this offset has been read.
    until: u64,
    /// The ends of the ranges beyond `until`, by their starts.
    ahead: BTreeMap<u64, u64>,
}

impl Finished {
    /// Adds a range, and returns the offset of the first gap.
    fn insert(&mut self, range: Range<u64>) -> u64 {
        self.ahead.insert(range.start, range.end);
        while let Some(end) = self.ahead.remove(&self.until) {
            self.until = end;
        }
        self.until
    }
}

impl Repository {
    /// Opens a file of a backup. This reads nothing.
    pub fn reader(&self, file: &BackupFile) -> Result<Reader> {
        Ok(Reader {
            fetcher: Fetcher::new(self, None),
            name: file.name.clone(),
            bytes: file.bytes,
            root: Root::of(file)?,
            nodes: Mutex::default(),
        })
    }
}

impl Reader {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reads `length` bytes at any offset, or fewer at the end of the file. Adjacent chunks are fetched together.
    pub fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        let end = offset.saturating_add(length as u64).min(self.bytes);
        if end <= offset {
            return Ok(Vec::new());
        }
        let mut out = vec![0; (end - offset) as usize];
        let batch = self.next_batch(&mut (offset / CHUNK..end.div_ceil(CHUNK)), usize::MAX)?;
        self.fetch(&batch, |start, data| {
            let (from, to) = (offset.max(start), end.min(start + data.len() as u64));
            if from < to {
                out[(from - offset) as usize..(to - offset) as usize]
                    .copy_from_slice(&data[(from - start) as usize..(to - start) as usize]);
            }
            Ok::<_, Error>(())
        })?;
        Ok(out)
    }

    /// The end of the run of known zeros that starts at `offset`; `offset` itself if data is stored there.
    pub fn zero_until(&self, offset: u64) -> Result<u64> {
        let batch = self.next_batch(&mut (offset / CHUNK..self.bytes.div_ceil(CHUNK)), 1)?;
        Ok(batch.chunks.first().map_or(self.bytes, |chunk| chunk * CHUNK).max(offset))
    }

    /// The fastest way to read everything from the chunk that contains the offset `from`. Calls `sink(offset, data)` for
    /// each chunk that is not all zero, from several threads and in roughly ascending order. What is skipped counts as
    /// progress too, so in total `progress.bytes()` grows by [`Self::bytes`].
    ///
    /// `reached` is called with offsets before which `sink` has accepted every chunk, so a later read can start there.
    pub fn read_from<E: From<Error> + Send>(
        &self,
        from: u64,
        progress: &Progress,
        sink: impl Fn(u64, &[u8]) -> Result<(), E> + Sync,
        reached: impl Fn(u64) + Sync,
    ) -> Result<(), E> {
        progress.expect(self.bytes);
        let skipped_bytes = from.min(self.bytes) / CHUNK * CHUNK;
        progress.advance(skipped_bytes);
        let finished = Mutex::new(Finished { until: skipped_bytes, ahead: BTreeMap::new() });
        for_each(readers(), self.batches(skipped_bytes / CHUNK), |(batch, covered)| {
            self.fetch(&batch?, |offset, data| {
                // Chunks are stored without the zeros at their end.
                let length = (self.bytes - offset).min(CHUNK) as usize;
                if let Some(whole) = data.get(..length) {
                    return sink(offset, whole);
                }
                let mut padded = Vec::with_capacity(CHUNK_BYTES);
                padded.extend_from_slice(&data);
                padded.resize(length, 0);
                sink(offset, &padded)
            })?;
            progress.advance(covered.end - covered.start);
            reached(finished.lock().insert(covered));
            Ok(())
        })
    }

    /// Passes each stored chunk that `is_wanted` selects by its number and ID to `sink`, from several threads.
    pub(crate) fn read_chunks(
        &self,
        progress: &Progress,
        is_wanted: impl Fn(u64, BlobId) -> bool + Sync,
        sink: impl Fn(u64, Contents<'_>) -> Result<()> + Sync,
    ) -> Result<()> {
        for_each(readers(), self.batches(0), |(batch, covered)| {
            let Batch { chunks, blobs } = batch?;
            let wanted =
                chunks.into_iter().zip(blobs).filter(|(chunk, it)| is_wanted(*chunk, it.id));
            let (chunks, blobs): (Vec<_>, _) = wanted.unzip();
            if !chunks.is_empty() {
                self.fetch(&Batch { chunks, blobs }, |offset, it| sink(offset / CHUNK, it))?;
            }
            progress.advance(covered.end - covered.start);
            Ok(())
        })
    }

    /// The batches from a chunk on, each with the bytes of the file that it covers.
    fn batches(&self, first: u64) -> impl Iterator<Item = (Result<Batch>, Range<u64>)> {
        let mut rest = first..self.bytes.div_ceil(CHUNK);
        std::iter::from_fn(move || {
            let start = rest.clone().next()? * CHUNK;
            let batch = self.next_batch(&mut rest, CHUNKS_PER_FETCH);
            Some((batch, start..self.bytes.min(rest.start.saturating_mul(CHUNK))))
        })
    }

    fn fetch<E: From<Error>>(
        &self,
        batch: &Batch,
        mut each: impl FnMut(u64, Contents<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let lost =
            self.fetcher.fetch(&batch.blobs, |n, data| each(batch.chunks[n] * CHUNK, data))?;
        lost.first().map_or(Ok(()), |n| Err(self.lost(batch.chunks[*n]).into()))
    }

    /// Takes chunks from the front of `range` until it has found `count` that are not zero.
    fn next_batch(&self, range: &mut Range<u64>, count: usize) -> Result<Batch> {
        let mut batch = Batch::default();
        while !range.is_empty() && batch.blobs.len() < count {
            let chunk = range.start;
            let (mut blob, mut span) = (self.root.node, child_span(self.root.level + 1));
            while span > 1 && !blob.is_zero() {
                span /= FANOUT;
                let children = self.node(blob)?.ok_or_else(|| self.lost(chunk))?;
                blob = children.get((chunk / span % FANOUT) as usize).copied().unwrap_or_default();
            }
            if !blob.is_zero() {
                batch.chunks.push(chunk);
                batch.blobs.push(blob);
            }
            range.start = (chunk / span + 1) * span;
        }
        Ok(batch)
    }

    fn node(&self, node: Blob) -> Result<Option<Arc<[Blob]>>> {
        if let Some(children) = self.nodes.lock().get(&node.id) {
            return Ok(Some(children.clone()));
        }
        let mut found: Option<Arc<[Blob]>> = None;
        read_nodes(&self.fetcher, &[node], |_, children| found = Some(children.into()))?;
        let mut nodes = self.nodes.lock();
        if nodes.len() >= CACHED_NODES {
            nodes.clear();
        }
        nodes.extend(found.clone().map(|children| (node.id, children)));
        Ok(found)
    }

    fn lost(&self, chunk: u64) -> Error {
        Error::damaged(format!(
            "read {} at offset {}: the data in {} is damaged or missing. Verify the repository to \
             see which backups are affected",
            self.name,
            chunk * CHUNK,
            self.fetcher.repository.store
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reached_offset_never_passes_an_unfinished_range() {
        let mut finished = Finished { until: 2, ahead: BTreeMap::new() };
        assert_eq!([4..6, 8..9, 2..4, 6..8].map(|it| finished.insert(it)), [2, 2, 6, 9]);
    }
}
