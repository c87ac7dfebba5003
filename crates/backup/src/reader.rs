//! Reads the files of backups.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use crate::fetch::Fetcher;
use crate::map::{FANOUT, Root, child_span, read_nodes};
use crate::pack::{Blob, BlobId};
use crate::threads::{for_each, lock, readers};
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

    /// The fastest way to read everything. Calls `sink(offset, data)` for each chunk that is not all zero, from several
    /// threads and in roughly ascending order. The skipped zeros count as progress too, so in total `progress.bytes()`
    /// grows by [`Self::bytes`].
    pub fn read_all<E: From<Error> + Send>(
        &self,
        progress: &Progress,
        sink: impl Fn(u64, &[u8]) -> Result<(), E> + Sync,
    ) -> Result<(), E> {
        progress.expect(self.bytes);
        let mut rest = 0..self.bytes.div_ceil(CHUNK);
        let batches = std::iter::from_fn(|| {
            let start = rest.clone().next()? * CHUNK;
            let batch = self.next_batch(&mut rest, CHUNKS_PER_FETCH);
            Some((batch, self.bytes.min(rest.start.saturating_mul(CHUNK)) - start))
        });
        for_each(readers(), batches, |(batch, covered_bytes)| {
            self.fetch(&batch?, |offset, data| {
                // Chunks are stored without the zeros at their end.
                let length = (self.bytes - offset).min(CHUNK) as usize;
                if let Some(whole) = data.get(..length) {
                    return sink(offset, whole);
                }
                let mut padded = Vec::with_capacity(CHUNK_BYTES);
                padded.extend_from_slice(data);
                padded.resize(length, 0);
                sink(offset, &padded)
            })?;
            progress.advance(covered_bytes);
            Ok(())
        })
    }

    fn fetch<E: From<Error>>(
        &self,
        batch: &Batch,
        mut each: impl FnMut(u64, &[u8]) -> Result<(), E>,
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
        if let Some(children) = lock(&self.nodes).get(&node.id) {
            return Ok(Some(children.clone()));
        }
        let mut found: Option<Arc<[Blob]>> = None;
        read_nodes(&self.fetcher, &[node], |_, children| found = Some(children.into()))?;
        let mut nodes = lock(&self.nodes);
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
