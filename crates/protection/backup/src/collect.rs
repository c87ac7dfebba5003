//! Garbage collection.
//!
//! ```text
//!            needed blobs are copied out,            every writer that was registered then has ended;
//!            and condemned/ID is written             the backups are read again; needed blobs are copied out
//!   usable -----------------------------> condemned -------------------------------------------------------> deleted
//! ```
//!
//! A *condemned* pack is one that is marked for deletion. A writer that registers after the mark does not use that
//! pack. Writers that registered earlier must end before the pack is deleted. If they are still running, a record in
//! `pending/` leaves the deletion to a later collection. A mark is never revoked, and a pack is deleted only while each
//! needed blob in it has an intact copy in an unmarked pack. When two collectors run concurrently, the one that marks
//! later sees the other's mark. So they cannot each rely on the pack that the other deletes. Every step can be repeated
//! after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;

use crate::fetch::Fetcher;
use crate::index::{self, Index, Source};
use crate::keys::{random, take};
use crate::names::{
    ABORTED, BACKUPS, BackupId, CONDEMNED, HEARTBEATS, INDEX, PACKS, PENDING, PackId, TEMPORARY,
    WRITERS, writer_of,
};
use crate::needs::{Needs, affected};
use crate::pack::{Blob, Encoder, ROW_BYTES, TRAILER_BYTES};
use crate::packer::Packer;
use crate::repository::Found;
use crate::session::{Session, fence_silent_writers};
use crate::threads::{REQUESTS, for_each};
use crate::verify::Scrub;
use crate::{ErrorKind, Progress, Repository, Result};

/// Packs that are more than half unused are always repacked. Further packs are repacked until at most this percentage
/// of the space in all packs is unused.
const UNUSED_PERCENT_MAX: u64 = 10;
/// The age at which a temporary file of an unknown writer is removed. Removing it too early would only fail that write.
const TEMPORARY_AGE_MAX: Duration = Duration::from_secs(3600);

type Packs = BTreeSet<PackId>;

#[derive(Default, Debug)]
pub struct Collected {
    pub freed_bytes: u64,
    /// The space that a later collection will free, once the backups that are running now have ended.
    pub deferred_bytes: u64,
    /// Notes for the operator: space that can be freed only later, writers that were cancelled, and damage that
    /// prevents freeing.
    pub notes: Vec<String>,
}

impl Repository {
    /// Frees the space that no backup uses. Safe to run concurrently with writers, readers and other collectors.
    pub fn collect_garbage(&self, progress: &Progress) -> Result<Collected> {
        let fenced = fence_silent_writers(self)?;
        let mut collector = Collector::new(self, progress);
        collector.remove_leftovers()?;
        self.remove_deletion_marks()?;
        if self.store.locks().is_some() {
            self.remove_other_keys()?;
        }
        collector.run()?;
        if collector.was_full && collector.deleted_bytes > 0 {
            // The repository's storage was full, but the deletions may have freed enough space to repack now.
            (collector.was_full, collector.notes) = (false, Vec::new());
            collector.run()?;
        }
        let Collector { deleted_bytes, written_bytes, deferred_bytes, mut notes, .. } = collector;
        if collector.was_full {
            notes.push("the target is too full to repack. Free some space, and prune again".into());
        }
        if fenced > 0 {
            notes.push(format!("cleaned up after {fenced} interrupted or stalled job(s)"));
        }
        if deferred_bytes > 0 {
            notes.push(format!(
                "{} MiB will be freed by the first prune after the running backups have ended",
                deferred_bytes.div_ceil(1 << 20)
            ));
        }
        let freed_bytes = deleted_bytes.saturating_sub(written_bytes);
        Ok(Collected { freed_bytes, deferred_bytes, notes })
    }
}

struct Collector<'a> {
    repository: &'a Repository,
    progress: &'a Progress,
    needs: Needs,
    /// The packs that this collector wrote itself. It trusts them without reading them back.
    written: Packs,
    written_bytes: u64,
    deleted_bytes: u64,
    deferred_bytes: u64,
    was_full: bool,
    notes: Vec<String>,
}

impl<'a> Collector<'a> {
    fn new(repository: &'a Repository, progress: &'a Progress) -> Self {
        Self {
            repository,
            progress,
            needs: Needs::default(),
            written: Packs::new(),
            written_bytes: 0,
            deleted_bytes: 0,
            deferred_bytes: 0,
            was_full: false,
            notes: Vec::new(),
        }
    }

    fn run(&mut self) -> Result<()> {
        let store = &*self.repository.store;
        // Load the index before listing the writers. Then every indexed pack belongs either to a writer that is still
        // registered, or to a backup that is listed below.
        let mut index = Arc::new(Index::load(self.repository)?);
        let writers = WRITERS.list(store)?;
        if !self.find_needs(&index)? {
            return Ok(());
        }
        let copies = self.needs.copies(&index);
        let mut wasteful = choose(&index, &copies, &writers);
        // Copy the needed blobs out before marking their packs for deletion. New backups then find a usable copy of
        // every blob that their parent backups need.
        let stranded = self.evacuate(&index, copies, &wasteful, false)?;
        if self.was_full {
            wasteful = &wasteful - &stranded;
        }
        for_each(REQUESTS, &wasteful - &index.condemned, |pack| CONDEMNED.mark(store, pack))?;

        let condemned = &wasteful | &index.condemned;
        let (released, records) = self.release(&condemned)?;
        let waiting = condemned.difference(&released).filter_map(|pack| index.pack(*pack));
        self.deferred_bytes = waiting.map(|pack| pack.bytes).sum();
        // New backups do not use a condemned pack, so its lock is not extended again.
        let released = self.unlocked(&released)?;
        let mut deleted = Packs::new();
        if !released.is_empty() {
            drop(index);
            index = Arc::new(Index::load(self.repository)?);
            deleted = self.delete(&index, &released)?;
        }
        for_each(REQUESTS, records, |record| PENDING.delete(store, record))?;
        match self.rewrite_index(&index, &deleted) {
            Err(error) if error.kind() == ErrorKind::Full => Ok(()),
            result => result,
        }
    }

    fn unlocked(&self, packs: &Packs) -> Result<Packs> {
        let Some(locks) = self.repository.store.locks() else { return Ok(packs.clone()) };
        let free = Mutex::new(Packs::new());
        for_each(REQUESTS, packs, |pack| {
            if locks.locked_until(&PACKS.object(*pack))?.is_none() {
                free.lock().insert(*pack);
            }
            Ok(())
        })?;
        Ok(free.into_inner())
    }

    /// Adds the blobs that any backup needs to `self.needs`. Returns false if damage makes it impossible to find all
    /// such blobs. Nothing may be deleted in that case.
    fn find_needs(&mut self, index: &Arc<Index>) -> Result<bool> {
        let listing = self.repository.list()?;
        let fetcher = Fetcher::new(self.repository, Some(index.clone()));
        self.needs.add(&fetcher, index, &listing.backups)?;
        let mut damaged = affected(&fetcher, &listing.backups, &self.needs.lost_nodes)?;
        if let Some(refused) = listing.unreadable.iter().find(|it| it.is_refused) {
            self.notes.push(format!(
                "no space was freed, because backup {} cannot be read: {}",
                refused.id, refused.problem
            ));
            return Ok(false);
        }
        damaged.extend(listing.unreadable);
        if !damaged.is_empty() {
            let ids: Vec<&str> = damaged.iter().take(20).map(|damage| damage.id.as_str()).collect();
            self.notes.push(format!(
                "no space was freed, because damage hides which data these backups use: {}. Delete \
                 them, or restore the damaged files",
                ids.join(", ")
            ));
        }
        Ok(damaged.is_empty())
    }

    /// Returns the packs in `condemned` (marked for deletion) that no running backup can be using, and the IDs of the
    /// obsolete records in `pending/`. For packs that cannot be deleted yet, a record in `pending/` lists the running
    /// backups (*writers*) that must end first. This function writes that record if it is missing.
    fn release(&self, condemned: &Packs) -> Result<(Packs, Vec<u128>)> {
        let (repository, store) = (self.repository, &*self.repository.store);
        let writers = WRITERS.list(store)?;
        let (mut released, mut unrecorded) = (Packs::new(), condemned.clone());
        let mut obsolete = Vec::new();
        for id in PENDING.list(store)? {
            match repository.get_sealed(&PENDING.object(id))?.and_then(|it| Pending::parse(&it)) {
                Found::Intact(record) => {
                    unrecorded.retain(|pack| !record.packs.contains(pack));
                    // List the writers again, because this `Pending` record may name a writer that registered after the
                    // first listing (`writers`).
                    if record.writers.is_disjoint(&writers)
                        && record.writers.is_disjoint(&WRITERS.list(store)?)
                    {
                        released.extend(record.packs.intersection(condemned));
                        obsolete.push(id);
                    }
                }
                _ => obsolete.push(id),
            }
        }
        if writers.is_empty() {
            return Ok((condemned.clone(), obsolete));
        }
        if !unrecorded.is_empty() {
            let name = PENDING.object(u128::from_le_bytes(random()?));
            match repository.put_sealed(&name, &Pending { writers, packs: unrecorded }.encode()) {
                Err(error) if error.kind() == ErrorKind::Full => {}
                result => result?,
            }
        }
        Ok((released, obsolete))
    }

    /// Deletes the packs in `released`, which are marked for deletion and which no running writer can be using. A pack
    /// is kept if it has the only copy of a needed blob. Returns the deleted packs.
    fn delete(&mut self, index: &Arc<Index>, released: &Packs) -> Result<Packs> {
        let store = &*self.repository.store;
        if index.packs_from(Source::Nowhere).iter().any(|(pack, _)| released.contains(pack)) {
            // If a pack's table is lost, only the file maps show which blobs the pack holds. The first scan may have
            // missed those blobs, so scan again from scratch.
            self.needs = Needs::default();
        }
        if !self.find_needs(index)? {
            return Ok(Packs::new());
        }
        let stranded = self.evacuate(index, self.needs.copies(index), released, true)?;
        if !stranded.is_empty() && !self.was_full {
            self.notes.push(format!(
                "kept {} damaged pack(s) that backups need. Verify the repository to see which",
                stranded.len()
            ));
        }
        let deleted = released - &stranded;
        for_each(REQUESTS, &deleted, |pack| {
            PACKS.delete(store, *pack).and_then(|()| CONDEMNED.delete(store, *pack))
        })?;
        let sizes = deleted.iter().filter_map(|pack| index.pack(*pack)).map(|pack| pack.bytes);
        self.deleted_bytes += sizes.sum::<u64>();
        Ok(deleted)
    }

    /// Ensures that each needed blob in `packs` has a copy in another, usable pack. With `is_final`, an existing copy
    /// counts only after it has been read back. Returns the packs that still hold the only copy of a needed blob.
    fn evacuate(
        &mut self,
        index: &Index,
        copies: Vec<Blob>,
        packs: &Packs,
        is_final: bool,
    ) -> Result<Packs> {
        let is_safe = |blob: &&Blob| {
            !packs.contains(&blob.pack) && index.pack(blob.pack).is_some_and(|pack| pack.is_usable)
        };
        let (mut leaving, mut to_check) = (Vec::new(), Vec::new());
        for same in copies.chunk_by(|a, b| a.id == b.id) {
            let inside = same.iter().filter(|blob| packs.contains(&blob.pack));
            let mut safe = same.iter().filter(is_safe);
            let is_trusted = |blob: &Blob| !is_final || self.written.contains(&blob.pack);
            if inside.clone().next().is_some() && !safe.clone().any(is_trusted) {
                to_check.extend(safe.next());
                leaving.extend(inside);
            }
        }
        drop(copies);
        let checked = Scrub::check(self.repository, to_check, self.progress)?;
        for pack in checked.damaged_packs {
            CONDEMNED.mark(&*self.repository.store, pack)?;
        }
        leaving.retain(|blob: &Blob| !checked.intact.contains(&blob.id));
        if !leaving.is_empty() {
            match self.repack(leaving.clone()) {
                Ok(copied) => leaving.retain(|blob| !copied.intact.contains(&blob.id)),
                Err(error) if error.kind() == ErrorKind::Full => self.was_full = true,
                Err(error) => return Err(error),
            }
        }
        Ok(leaving.iter().map(|blob| blob.pack).collect())
    }

    fn repack(&mut self, blobs: Vec<Blob>) -> Result<Scrub> {
        // Register as a writer only so that other collectors leave the new packs alone. It does no harm if another
        // collector fences (cancels) this registration.
        let session = Session::register(self.repository)?;
        let packer = &Packer::new(self.repository, session.id, None)?;
        let copied = Scrub::run(self.repository, blobs, self.progress, || {
            let mut encoder = Encoder::new()?;
            Ok(move |id, data: &[u8]| packer.add(id, encoder.encode(data)).map(drop))
        });
        let flushed = copied.and_then(|copied| Ok((copied, packer.flush()?)));
        let (copied, tables) = flushed?;
        self.written.extend(tables.iter().map(|table| table.pack));
        self.written_bytes += packer.stored_bytes();
        index::write(self.repository, &tables)?;
        Ok(copied)
    }

    fn rewrite_index(&self, index: &Index, deleted: &Packs) -> Result<()> {
        if deleted.is_empty() && !index.needs_rewrite() {
            return Ok(());
        }
        index::write(self.repository, &index.tables(|pack| !deleted.contains(&pack.id)))?;
        for_each(REQUESTS, &index.objects, |id| INDEX.delete(&*self.repository.store, *id))
    }

    /// Removes the objects, other than packs, that killed or cancelled writers have left behind.
    fn remove_leftovers(&mut self) -> Result<()> {
        let store = &*self.repository.store;
        let (temporaries, heartbeats) = (store.list(TEMPORARY)?, HEARTBEATS.list(store)?);
        let writers = WRITERS.list(store)?;
        // The storage dates the files, and this host's clock may differ, so a later backup must confirm their age. A
        // locked repository writes nothing through temporary files.
        let stored_at = store.list(BACKUPS.name)?.iter().map(|it| it.modified).max();
        let is_old = |modified: SystemTime| {
            let by_storage = stored_at.and_then(|at| at.duration_since(modified).ok());
            let is_confirmed = by_storage.is_some_and(|age| age > TEMPORARY_AGE_MAX);
            modified.elapsed().is_ok_and(|age| age > TEMPORARY_AGE_MAX)
                && (is_confirmed || store.locks().is_some())
        };
        for file in temporaries {
            let pack = file.name.split_once(".packs.").and_then(|(_, id)| PACKS.parse(id));
            let is_abandoned = match pack {
                Some(pack) => !writers.contains(&writer_of(pack)),
                None => is_old(file.modified),
            };
            if is_abandoned {
                store.delete(&format!("{TEMPORARY}/{}", file.name))?;
                self.deleted_bytes += file.bytes;
            }
        }
        heartbeats.difference(&writers).try_for_each(|id| HEARTBEATS.delete(store, *id))?;
        let aborted = &ABORTED.list(store)? & &BACKUPS.list(store)?;
        aborted.into_iter().try_for_each(|id| BACKUPS.delete(store, id))
    }
}

/// The packs to get rid of: those that are not usable, and the emptiest of the others. `copies` is sorted by ID.
fn choose(index: &Index, copies: &[Blob], writers: &BTreeSet<BackupId>) -> Packs {
    let mut used: BTreeMap<PackId, u64> = BTreeMap::new();
    for same in copies.chunk_by(|a, b| a.id == b.id) {
        if let Some(blob) = index.usable(same[0].id) {
            let bytes = u64::from(blob.length) + ROW_BYTES as u64;
            *used.entry(blob.pack).or_insert(TRAILER_BYTES as u64) += bytes;
        }
    }
    // Skip the packs of running backups. Those packs look unused only because no manifest refers to them yet.
    let packs = index.packs.iter().filter(|pack| !writers.contains(&writer_of(pack.id)));
    let mut packs: Vec<(u64, u64, PackId)> =
        packs.map(|pack| (used.get(&pack.id).copied().unwrap_or(0), pack.bytes, pack.id)).collect();
    packs.sort_by_key(|(used, bytes, _)| used * 1024 / bytes.max(&1));
    let allowed = used.values().sum::<u64>() * UNUSED_PERCENT_MAX / (100 - UNUSED_PERCENT_MAX);
    let mut unused: u64 = packs.iter().map(|(used, bytes, _)| bytes.saturating_sub(*used)).sum();
    let mut chosen = Packs::new();
    for (used, bytes, pack) in packs {
        if used == 0 || 2 * used < bytes || (unused > allowed && used < bytes) {
            unused -= bytes.saturating_sub(used);
            chosen.insert(pack);
        }
    }
    chosen
}

/// A list of packs that are marked for deletion, and of the writers that must end before the packs may be deleted. The
/// writers were listed after the marks were written.
struct Pending {
    writers: BTreeSet<BackupId>,
    packs: Packs,
}

impl Pending {
    fn encode(&self) -> Vec<u8> {
        let mut data = (self.writers.len() as u32).to_le_bytes().to_vec();
        data.extend(self.writers.iter().flat_map(|id| id.to_le_bytes()));
        data.extend(self.packs.iter().flat_map(|id| id.to_le_bytes()));
        data
    }

    fn parse(mut data: &[u8]) -> Option<Self> {
        let count = u32::from_le_bytes(take(&mut data)?);
        let writers = (0..count).map(|_| take(&mut data).map(u64::from_le_bytes));
        let writers = writers.collect::<Option<_>>()?;
        let packs = std::iter::from_fn(|| take(&mut data).map(u128::from_le_bytes)).collect();
        Some(Self { writers, packs })
    }
}
