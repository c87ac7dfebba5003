//! Reads everything that backups need, and condemns (marks for deletion) the packs that are damaged.
//!
//! No new backup relies on a condemned pack, and the next collection moves its intact blobs elsewhere.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::fetch::{Fetcher, read_copies, runs};
use crate::index::Index;
use crate::names::{CONDEMNED, PACKS, PackId};
use crate::needs::{Needs, affected};
use crate::pack::{Blob, BlobId, Table};
use crate::repository::Found;
use crate::threads::{REQUESTS, for_each, readers};
use crate::{Damage, Error, Manifest, Progress, Repository, Result};

#[derive(Debug)]
pub struct Verified {
    /// Exactly those of the checked backups that cannot be restored.
    pub damaged: Vec<Damage>,
    /// Notes for the operator, such as damage that affects no backup.
    pub notes: Vec<String>,
}

/// The result of reading and authenticating stored blobs (chunks, and the nodes of files' maps).
#[derive(Default)]
pub struct Scrub {
    pub intact: HashSet<BlobId>,
    pub damaged_packs: BTreeSet<PackId>,
}

impl Scrub {
    /// Reads and authenticates `copies`, and passes the contents of the intact ones to `each`.
    pub fn run<W: FnMut(BlobId, &[u8]) -> Result<()>>(
        repository: &Repository,
        mut copies: Vec<Blob>,
        progress: &Progress,
        each: impl Fn() -> Result<W> + Sync,
    ) -> Result<Self> {
        copies.sort_unstable();
        progress.expect(copies.iter().map(|blob| u64::from(blob.length)).sum());
        let scrub = Mutex::new(Self::default());
        for_each(readers(), runs(&copies, |blob| blob), |run| {
            let mut each = each()?;
            read_copies(repository, run, |position, found| {
                let blob = run[position];
                match found {
                    Found::Intact(data) => {
                        each(blob.id, &data)?;
                        scrub.lock().intact.insert(blob.id);
                    }
                    Found::Damaged => drop(scrub.lock().damaged_packs.insert(blob.pack)),
                    Found::Absent => {}
                }
                progress.advance(blob.length.into());
                Ok::<_, Error>(())
            })
        })?;
        Ok(scrub.into_inner())
    }

    pub fn check(repository: &Repository, copies: Vec<Blob>, progress: &Progress) -> Result<Self> {
        Self::run(repository, copies, progress, || Ok(|_, _: &[u8]| Ok(())))
    }
}

impl Repository {
    /// Reads and authenticates all data of `backups`, and records damage so that later backups store that data again.
    /// [`crate::Listing::unreadable`] has the backups whose manifests are damaged.
    pub fn verify(&self, backups: &[Manifest], progress: &Progress) -> Result<Verified> {
        let index = Arc::new(Index::load(self)?);
        let fetcher = Fetcher::new(self, Some(index.clone()));
        let mut needs = Needs::default();
        needs.add(&fetcher, &index, backups)?;
        let copies = needs.copies(&index);
        let mut damaged_packs = self.damaged_tables(&index, &copies)?;
        let scrub = Scrub::check(self, copies, progress)?;
        damaged_packs.extend(&scrub.damaged_packs);

        // A concurrent repack may have moved the blobs that were not found.
        let unread = needs.chunks().filter(|id| !scrub.intact.contains(id));
        let mut lost: HashSet<BlobId> = unread.collect();
        if !lost.is_empty() {
            let current = Index::load(self)?;
            let is_new = |blob: &Blob| index.pack(blob.pack).is_none();
            let moved = lost.iter().flat_map(|id| current.copies(*id)).filter(is_new).collect();
            let moved = Scrub::check(self, moved, progress)?;
            lost.retain(|id| !moved.intact.contains(id));
            damaged_packs.extend(moved.damaged_packs);
        }
        lost.extend(&needs.lost_nodes);

        let mut notes = self.repair_configs()?;
        notes.extend(self.condemn_damaged(&damaged_packs));
        if index.damaged_objects > 0 {
            notes.push("the index is damaged, which affects no backup. A prune rebuilds it".into());
        }
        Ok(Verified { damaged: affected(&fetcher, backups, &lost)?, notes })
    }

    fn damaged_tables(&self, index: &Index, copies: &[Blob]) -> Result<BTreeSet<PackId>> {
        let used: BTreeSet<PackId> = copies.iter().map(|blob| blob.pack).collect();
        let damaged = Mutex::new(BTreeSet::new());
        for_each(REQUESTS, index.packs.iter().filter(|pack| used.contains(&pack.id)), |pack| {
            if matches!(Table::read(self, pack.id, pack.bytes)?, Found::Damaged) {
                damaged.lock().insert(pack.id);
            }
            Ok::<_, Error>(())
        })?;
        Ok(damaged.into_inner())
    }

    /// Marks the damaged packs for deletion, and returns a note for the operator. A failure to mark them is not an
    /// error, so that a read-only repository can still be verified.
    fn condemn_damaged(&self, packs: &BTreeSet<PackId>) -> Option<String> {
        let mut subject = format!("{}/{}", self.store, PACKS.object(*packs.first()?));
        if packs.len() > 1 {
            subject += &format!(" and {} more", packs.len() - 1);
        }
        Some(match for_each(REQUESTS, packs, |pack| CONDEMNED.mark(&*self.store, *pack)) {
            Ok(()) => format!("found damage in {subject}. The next backups store that data again"),
            Err(error) => format!(
                "found damage in {subject}, and could not record it, so new backups may inherit \
                 it: {error}"
            ),
        })
    }
}
