//! The map of a file: a hash tree whose leaves name its chunks.
//!
//! A node is a blob that lists up to 256 children, omitting trailing all-zero children. The leaves are level 0. The
//! file's size determines the level of the root.

use std::collections::BTreeMap;
use std::ops::Range;

use parking_lot::Mutex;

use crate::fetch::Fetcher;
use crate::pack::{Blob, BlobId};
use crate::threads::{REQUESTS, for_each};
use crate::{BackupFile, CHUNK, Error, Result};

pub const FANOUT: u64 = 256;
/// A placeholder for the ID of a chunk that is unknown, because a tree node above the chunk cannot be read.
pub const UNKNOWN: BlobId = BlobId::MAX;

const NODES_PER_FETCH: usize = 64;

/// How many chunks lie below each child of a node at `level`.
pub fn child_span(level: u32) -> u64 {
    FANOUT.pow(level)
}

#[derive(Clone, Copy)]
pub struct Root {
    pub node: Blob,
    pub level: u32,
}

impl Root {
    pub fn of(file: &BackupFile) -> Result<Self> {
        let node = Blob::parse(&file.root)
            .ok_or_else(|| Error::invalid(format!("{} is not a file of a backup", file.name)))?;
        Ok(Self { node, level: root_level(file.bytes) })
    }
}

fn root_level(bytes: u64) -> u32 {
    bytes.div_ceil(CHUNK).saturating_sub(1).max(1).ilog(FANOUT)
}

/// Reads these nodes of a file's hash tree. Calls `each` with a node's index in `nodes` and that node's children.
/// Returns the indices of the nodes that cannot be read.
pub fn read_nodes(
    fetcher: &Fetcher,
    nodes: &[Blob],
    each: impl FnMut(usize, Vec<Blob>) + Send,
) -> Result<Vec<usize>> {
    let (each, lost) = (Mutex::new(each), Mutex::new(Vec::new()));
    for_each(REQUESTS, nodes.chunks(NODES_PER_FETCH).enumerate(), |(batch, nodes)| {
        let first = batch * NODES_PER_FETCH;
        let unread = fetcher.fetch(nodes, |position, data| {
            let (children, _) = data.as_chunks::<{ Blob::BYTES }>();
            let children = children.iter().filter_map(|it| Blob::parse(it));
            each.lock()(first + position, children.take(FANOUT as usize).collect());
            Ok::<_, Error>(())
        })?;
        lost.lock().extend(unread.iter().map(|position| first + position));
        Ok::<_, Error>(())
    })?;
    Ok(lost.into_inner())
}

/// A file's map in memory: the blob ID of each chunk, grouped by leaf node. A missing leaf means all-zero chunks.
#[derive(Default)]
pub struct FileMap {
    leaves: BTreeMap<u64, Vec<BlobId>>,
}

impl FileMap {
    pub fn load(fetcher: &Fetcher, file: &BackupFile) -> Result<Self> {
        let (root, chunks) = (Root::of(file)?, file.bytes.div_ceil(CHUNK));
        let mut map = Self::default();
        // The nodes of one tree level, each with the number of the first chunk below it.
        let mut next = Vec::from_iter((!root.node.is_zero()).then_some((root.node, 0)));
        for level in (0..=root.level).rev() {
            next.sort_unstable();
            let (nodes, firsts): (Vec<Blob>, Vec<u64>) = next.drain(..).unzip();
            let lost = read_nodes(fetcher, &nodes, |position, children| {
                for (child, n) in children.into_iter().zip(0..).filter(|(it, _)| !it.is_zero()) {
                    let first = firsts[position] + n * child_span(level);
                    match level {
                        0 => drop(map.set(first, child.id)),
                        _ => next.push((child, first)),
                    }
                }
            })?;
            for first in lost.into_iter().map(|position| firsts[position]) {
                for chunk in first..chunks.min(first + child_span(level + 1)) {
                    map.set(chunk, UNKNOWN);
                }
            }
        }
        Ok(map)
    }

    pub fn get(&self, chunk: u64) -> BlobId {
        self.leaves.get(&(chunk / FANOUT)).map_or(0, |leaf| leaf[(chunk % FANOUT) as usize])
    }

    /// Sets the blob ID of a chunk, and returns its previous ID.
    pub fn set(&mut self, chunk: u64, id: BlobId) -> BlobId {
        if id == 0 && self.get(chunk) == 0 {
            return 0;
        }
        let leaf = self.leaves.entry(chunk / FANOUT).or_insert_with(|| vec![0; FANOUT as usize]);
        std::mem::replace(&mut leaf[(chunk % FANOUT) as usize], id)
    }

    /// The chunks in `range` that are not zero, in ascending order.
    pub fn stored(&self, range: Range<u64>) -> impl Iterator<Item = (u64, BlobId)> {
        let leaves = self.leaves.range(range.start / FANOUT..);
        let chunks = leaves.flat_map(|(leaf, ids)| (leaf * FANOUT..).zip(ids.iter().copied()));
        let chunks = chunks.take_while(move |(chunk, _)| *chunk < range.end);
        chunks.filter(move |(chunk, id)| *chunk >= range.start && *id != 0)
    }

    /// Stores the tree's nodes, and returns the root. `locate` returns where a chunk is stored. `store` stores a node,
    /// unless the repository already has that node.
    pub fn save(
        &self,
        bytes: u64,
        locate: impl Fn(u64, BlobId) -> Result<Blob>,
        mut store: impl FnMut(&[u8]) -> Result<Blob>,
    ) -> Result<Blob> {
        // The non-zero nodes of one tree level, each with its position in that level.
        let mut nodes = Vec::new();
        for leaf in self.leaves.keys() {
            let chunks = self.stored(leaf * FANOUT..(leaf + 1) * FANOUT);
            let children = chunks.map(|(chunk, id)| Ok((chunk, locate(chunk, id)?)));
            let children = children.collect::<Result<Vec<_>>>()?;
            if !children.is_empty() {
                nodes.push((*leaf, store(&encode(&children))?));
            }
        }
        for _ in 0..root_level(bytes) {
            let siblings = nodes.chunk_by(|a, b| a.0 / FANOUT == b.0 / FANOUT);
            let parents = siblings.map(|it| Ok((it[0].0 / FANOUT, store(&encode(it))?)));
            nodes = parents.collect::<Result<_>>()?;
        }
        Ok(nodes.first().map(|(_, root)| *root).unwrap_or_default())
    }
}

fn encode(children: &[(u64, Blob)]) -> Vec<u8> {
    let mut node = Vec::new();
    for (position, child) in children {
        node.resize((position % FANOUT) as usize * Blob::BYTES, 0);
        child.write(&mut node);
    }
    node
}
