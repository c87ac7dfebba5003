//! Reads blobs, the stored copies of chunks and of file map nodes. Adjacent blobs are read with one request. If a pack
//! is missing or damaged, another copy of its blobs is used.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::index::Index;
use crate::names::PACKS;
use crate::pack::{Blob, Contents, Decoder};
use crate::repository::Found;
use crate::{Error, Repository, Result};

/// One request reads at most this many bytes. It may span gaps of unwanted data of up to `GAP_BYTES`.
const REQUEST_BYTES: u64 = 5 << 20;
const GAP_BYTES: u64 = 384 << 10;
/// How many times a blob is looked up in the index. Concurrent garbage collection can move it to another pack between
/// two lookups.
const LOOKUPS: usize = 4;

/// Splits sorted blobs into runs, each of which can be read with one request.
pub fn runs<T>(mut items: &[T], blob: impl Fn(&T) -> &Blob) -> impl Iterator<Item = &[T]> {
    std::iter::from_fn(move || {
        let first = blob(items.first()?);
        let joins = |pair: &[T]| {
            let (previous, next) = (blob(&pair[0]), blob(&pair[1]));
            next.pack == first.pack
                && u64::from(next.offset) <= previous.end() + GAP_BYTES
                && next.end() <= u64::from(first.offset) + REQUEST_BYTES
        };
        let length = 1 + items.windows(2).take_while(|pair| joins(pair)).count();
        items.split_off(..length)
    })
}

/// Reads each of `blobs` from the pack that it names, without trying other copies. Calls `each` with the blob's
/// position in `blobs` and the result of the read.
pub fn read_copies<E: From<Error>>(
    repository: &Repository,
    blobs: &[Blob],
    mut each: impl FnMut(usize, Found<Contents<'_>>) -> Result<(), E>,
) -> Result<(), E> {
    let mut sorted: Vec<(Blob, usize)> = blobs.iter().copied().zip(0..).collect();
    sorted.sort_unstable();
    let mut decoder = Decoder::new()?;
    for run in runs(&sorted, |(blob, _)| blob) {
        let (name, start) = (PACKS.object(run[0].0.pack), u64::from(run[0].0.offset));
        let end = run.iter().map(|(blob, _)| blob.end()).fold(start + 1, u64::max);
        let (cipher, mut versions) = (
            repository.keys.cipher(&name, &[]),
            repository.store.get_each(&name, Some(start..end))?,
        );
        let (mut unread, mut exists, mut refusal) = (run.to_vec(), false, None);
        while !unread.is_empty()
            && let Some(version) = versions.next()
        {
            let fetched = match Found::of(version) {
                Err(error) if error.is_refusal() => {
                    refusal = Some(error);
                    continue;
                }
                fetched => fetched?,
            };
            exists |= !matches!(fetched, Found::Absent);
            let Found::Intact(data) = fetched else { continue };
            for (blob, position) in std::mem::take(&mut unread) {
                let from = (u64::from(blob.offset) - start) as usize;
                let sealed = data.get(from..from + blob.length as usize).unwrap_or_default();
                match decoder.decode(&repository.keys, &cipher, &blob, sealed) {
                    Some(contents) => each(position, Found::Intact(contents))?,
                    None => unread.push((blob, position)),
                }
            }
        }
        // The version that was refused may be intact.
        if let Some(error) = refusal
            && !unread.is_empty()
        {
            return Err(error.into());
        }
        for (_, position) in unread {
            each(position, if exists { Found::Damaged } else { Found::Absent })?;
        }
    }
    Ok(())
}

/// Reads blobs from any pack that holds them. It first tries the location that the file's map records for a blob. It
/// loads the index only if that fails, because the blob was repacked or is damaged.
pub struct Fetcher {
    pub repository: Repository,
    index: Mutex<Option<Arc<Index>>>,
    /// Held while the index is being loaded, so that threads share one load. Threads that do not need the index do not
    /// take this lock.
    loading: Mutex<()>,
}

impl Fetcher {
    pub fn new(repository: &Repository, index: Option<Arc<Index>>) -> Self {
        Self { repository: repository.clone(), index: Mutex::new(index), loading: Mutex::new(()) }
    }

    /// Calls `each` with each blob's position in `blobs` and its contents. Returns the positions of the blobs that have
    /// no intact copy.
    pub fn fetch<E: From<Error>>(
        &self,
        blobs: &[Blob],
        mut each: impl FnMut(usize, Contents<'_>) -> Result<(), E>,
    ) -> Result<Vec<usize>, E> {
        let mut is_read = vec![false; blobs.len()];
        // Tries one copy of each unread blob. Returns how many it tried, and whether a pack was gone.
        let mut attempt = |is_read: &mut [bool], choose: &dyn Fn(&Blob) -> Option<Blob>| {
            let unread = (0..blobs.len()).filter(|it| !is_read[*it]);
            let (positions, copies): (Vec<usize>, Vec<Blob>) =
                unread.filter_map(|it| Some((it, choose(&blobs[it])?))).unzip();
            let mut has_moved = false;
            read_copies(&self.repository, &copies, |n, found| {
                has_moved |= matches!(found, Found::Absent);
                let Found::Intact(data) = found else { return Ok(()) };
                is_read[positions[n]] = true;
                each(positions[n], data)
            })?;
            Ok::<_, E>((copies.len(), has_moved))
        };

        let mut index = self.index.lock().clone();
        let moved = |blob: &Blob| {
            let index = index.as_ref().filter(|index| index.pack(blob.pack).is_none())?;
            index.copies(blob.id).next()
        };
        attempt(&mut is_read, &|blob| Some(moved(blob).unwrap_or(*blob)))?;
        for lookup in 0..LOOKUPS {
            if !is_read.contains(&false) {
                break;
            }
            let current = match index {
                Some(index) if lookup == 0 => index,
                outdated => self.reload(outdated)?,
            };
            let mut has_moved = false;
            for nth in 0.. {
                match attempt(&mut is_read, &|blob| current.copies(blob.id).nth(nth))? {
                    (0, _) => break,
                    (_, was_gone) => has_moved |= was_gone,
                }
            }
            if lookup > 0 && !has_moved {
                break;
            }
            index = Some(current);
        }
        Ok((0..blobs.len()).filter(|it| !is_read[*it]).collect())
    }

    /// Returns an index that is newer than `outdated`, loading one if necessary.
    fn reload(&self, outdated: Option<Arc<Index>>) -> Result<Arc<Index>> {
        let _loading = self.loading.lock();
        let is_newer = |it: &Arc<Index>| outdated.as_ref().is_none_or(|old| !Arc::ptr_eq(old, it));
        if let Some(index) = self.index.lock().clone().filter(is_newer) {
            return Ok(index);
        }
        drop((outdated, self.index.lock().take()));
        let index = Arc::new(Index::load(&self.repository)?);
        *self.index.lock() = Some(index.clone());
        Ok(index)
    }
}
