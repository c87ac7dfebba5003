//! Finds the blobs that backups need, and the backups that need certain blobs.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use crate::fetch::Fetcher;
use crate::index::Index;
use crate::map::{Root, read_nodes};
use crate::names::BACKUPS;
use crate::pack::{Blob, BlobId};
use crate::{Damage, Manifest, Result};

#[derive(Default)]
pub struct Needs {
    nodes: HashSet<BlobId>,
    chunks: HashSet<BlobId>,
    /// The stored blobs that the backups refer to but the index does not list, because their pack's table of contents
    /// is missing or forged.
    unindexed: BTreeSet<Blob>,
    /// The nodes of file maps that cannot be read. The blobs that these nodes refer to are therefore unknown.
    pub lost_nodes: HashSet<BlobId>,
}

impl Needs {
    /// Adds the blobs that these backups need. Each map node is read only once, even if several backups or several
    /// calls share it.
    pub fn add(&mut self, fetcher: &Fetcher, index: &Index, backups: &[Manifest]) -> Result<()> {
        let mut levels: BTreeMap<u32, Vec<Blob>> = BTreeMap::new();
        for file in backups.iter().flat_map(|backup| &backup.files) {
            let root = Root::of(file)?;
            if self.insert(index, root.node, true) {
                levels.entry(root.level).or_default().push(root.node);
            }
        }
        while let Some((level, mut nodes)) = levels.pop_last() {
            nodes.sort_unstable();
            let lost = read_nodes(fetcher, &nodes, |_, children| {
                for child in children {
                    if self.insert(index, child, level > 0) && level > 0 {
                        levels.entry(level - 1).or_default().push(child);
                    }
                }
            })?;
            self.lost_nodes.extend(lost.iter().map(|position| nodes[*position].id));
        }
        Ok(())
    }

    /// Records a needed blob, and returns whether it is new.
    fn insert(&mut self, index: &Index, blob: Blob, is_node: bool) -> bool {
        if blob.is_zero() {
            return false;
        }
        if index.pack(blob.pack).is_some() && !index.copies(blob.id).any(|it| it == blob) {
            self.unindexed.insert(blob);
        }
        if is_node { self.nodes.insert(blob.id) } else { self.chunks.insert(blob.id) }
    }

    pub fn chunks(&self) -> impl Iterator<Item = BlobId> {
        self.chunks.iter().copied()
    }

    /// Every stored copy of a needed blob, sorted by blob ID and then by pack.
    pub fn copies(&self, index: &Index) -> Vec<Blob> {
        let is_needed =
            |blob: &Blob| self.chunks.contains(&blob.id) || self.nodes.contains(&blob.id);
        let mut copies: Vec<Blob> = index.blobs().filter(is_needed).collect();
        copies.extend(self.unindexed.iter().filter(|blob| index.pack(blob.pack).is_some()));
        copies.sort_unstable_by_key(|blob| (blob.id, blob.pack));
        copies.dedup();
        copies
    }
}

/// The backups that still exist and need one of the `lost` blobs.
pub fn affected(
    fetcher: &Fetcher,
    backups: &[Manifest],
    lost: &HashSet<BlobId>,
) -> Result<Vec<Damage>> {
    let mut damaged = Vec::new();
    if lost.is_empty() {
        return Ok(damaged);
    }
    let mut search = Search { fetcher, lost, verdicts: HashMap::new() };
    for backup in backups {
        let mut files = Vec::new();
        for file in &backup.files {
            let root = Root::of(file)?;
            if search.reaches_loss(vec![root.node], root.level)? {
                files.push(file.name.as_str());
            }
        }
        if !files.is_empty() {
            let problem = format!("data of {} is damaged or missing", files.join(", "));
            let (id, vm) = (backup.id.clone(), backup.vm.clone());
            damaged.push(Damage { id, vm, at_ms: backup.at_ms, problem, is_refused: false });
        }
    }
    // Skip backups that were deleted in the meantime: their data is expected to be missing.
    let existing = fetcher.repository.backup_ids()?;
    damaged.retain(|damage| BACKUPS.parse(&damage.id).is_some_and(|id| existing.contains(&id)));
    Ok(damaged)
}

struct Search<'a> {
    fetcher: &'a Fetcher,
    lost: &'a HashSet<BlobId>,
    /// For each visited node of a file's map (its hash tree), whether the node or anything below it is lost.
    verdicts: HashMap<BlobId, bool>,
}

impl Search<'_> {
    fn reaches_loss(&mut self, mut nodes: Vec<Blob>, level: u32) -> Result<bool> {
        nodes.retain(|node| !node.is_zero() && self.verdicts.get(&node.id) != Some(&false));
        if nodes.iter().any(|it| self.lost.contains(&it.id) || self.verdicts.contains_key(&it.id)) {
            return Ok(true);
        }
        let mut read = Vec::new();
        let lost =
            read_nodes(self.fetcher, &nodes, |n, children| read.push((nodes[n].id, children)))?;
        let mut is_affected = !lost.is_empty();
        for (node, children) in read {
            let verdict = match level {
                0 => children.iter().any(|chunk| self.lost.contains(&chunk.id)),
                _ => self.reaches_loss(children, level - 1)?,
            };
            self.verdicts.insert(node, verdict);
            is_affected |= verdict;
        }
        Ok(is_affected)
    }
}
