//! Fills packs with blobs, and uploads them in the background.

use std::collections::HashMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bellwether_types::rate::Bucket;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::keys::random;
use crate::names::{BackupId, PACKS, PackId};
use crate::pack::{Blob, BlobId, Encoded, OpenPack, ROW_BYTES, ROWS_MAX, TRAILER_BYTES, Table};
use crate::threads::{Pool, pause_until};
use crate::{CHUNK_BYTES, Repository, Result};

/// The maximum number of concurrent uploads. Memory holds only these packs and the one that is being filled.
const UPLOADS: usize = 3;
/// The burst allowance of the bandwidth limit: how much unused time a writer may catch up on.
const BURST: Duration = Duration::from_millis(100);
/// Under a bandwidth limit, a pack holds only this many seconds' worth of data. That keeps bursts short, because each
/// pack is sent at full link speed.
const PACK_SECONDS: u64 = 2;

pub struct Packer {
    repository: Repository,
    writer: BackupId,
    pack_bytes: usize,
    begun: Instant,
    state: Mutex<State>,
    stored_bytes: AtomicU64,
    /// The buffers of uploaded packs. Reusing them saves a page fault for each page.
    spare: Arc<Mutex<Vec<Vec<u8>>>>,
    uploads: Pool<(PackId, Vec<u8>)>,
}

struct State {
    open: Option<OpenPack>,
    closed: Vec<Table>,
    packs: Vec<PackId>,
    /// For each added blob: the position of its pack in `packs`, its offset and its length.
    places: HashMap<BlobId, (u32, u32, u32)>,
    bandwidth: Bucket,
}

impl State {
    fn get(&self, id: BlobId) -> Option<Blob> {
        let &(pack, offset, length) = self.places.get(&id)?;
        Some(Blob { pack: self.packs[pack as usize], offset, length, id })
    }
}

impl Packer {
    pub fn new(
        repository: &Repository,
        writer: BackupId,
        bytes_per_s: Option<NonZeroU64>,
    ) -> Result<Self> {
        let spare = Arc::new(Mutex::new(Vec::new()));
        let uploaders = (0..UPLOADS).map(|_| {
            let (store, spare) = (repository.store.clone(), spare.clone());
            move |(pack, data): (PackId, Vec<u8>)| {
                let data = Bytes::from(data);
                store.put(&PACKS.object(pack), data.clone())?;
                spare.lock().extend(data.try_into_mut().map(Vec::from));
                Ok(())
            }
        });
        let uploads = Pool::new("backup-upload", UPLOADS, uploaders)?;
        let paced = match bytes_per_s {
            None => u64::MAX,
            Some(limit) => limit.get().saturating_mul(PACK_SECONDS).max(1 << 20),
        };
        let (closed, packs, places) = Default::default();
        let bandwidth =
            Bucket::empty(bytes_per_s.map_or(0, NonZeroU64::get), BURST, Duration::ZERO);
        Ok(Self {
            repository: repository.clone(),
            writer,
            pack_bytes: repository.tuning.pack_bytes.min(paced.min(1 << 30) as usize),
            begun: Instant::now(),
            state: Mutex::new(State { open: None, closed, packs, places, bandwidth }),
            stored_bytes: AtomicU64::new(0),
            spare,
            uploads,
        })
    }

    /// Where the blob with this ID is stored, if this packer has added it.
    pub fn get(&self, id: BlobId) -> Option<Blob> {
        self.state.lock().get(id)
    }

    /// Adds a blob to the open pack. Blocks while the upload queue is full or the bandwidth limit is exceeded.
    pub fn add(&self, id: BlobId, encoded: Encoded<'_>) -> Result<Blob> {
        let mut state = self.state.lock();
        if let Some(blob) = state.get(id) {
            return Ok(blob);
        }
        let mut pack = match state.open.take() {
            Some(pack) => pack,
            None => self.open_pack(&mut state)?,
        };
        let blob = pack.append(id, encoded);
        let position = state.packs.len() as u32 - 1;
        state.places.insert(id, (position, blob.offset, blob.length));
        let is_full = pack.data.len() >= self.pack_bytes || pack.table.count() == ROWS_MAX;
        state.open = Some(pack);
        self.account(&mut state, u64::from(blob.length) + ROW_BYTES as u64);
        if is_full {
            self.upload(&mut state)?;
        }
        Ok(blob)
    }

    /// Makes all blobs durable. Returns a table for each finished pack, which lists the blobs in it.
    pub fn flush(&self) -> Result<Vec<Table>> {
        let mut state = self.state.lock();
        self.upload(&mut state)?;
        self.uploads.drain()?;
        Ok(std::mem::take(&mut state.closed))
    }

    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes.load(Relaxed)
    }

    fn open_pack(&self, state: &mut State) -> Result<OpenPack> {
        let id = u128::from(self.writer) << 64 | u128::from(u64::from_le_bytes(random()?));
        state.packs.push(id);
        self.account(state, TRAILER_BYTES as u64);
        let mut buffer = self.spare.lock().pop().unwrap_or_default();
        buffer.clear();
        buffer.reserve(self.pack_bytes + 2 * CHUNK_BYTES + ROWS_MAX * ROW_BYTES);
        Ok(OpenPack::new(&self.repository.keys, id, buffer))
    }

    fn upload(&self, state: &mut State) -> Result<()> {
        let Some((table, data)) = state.open.take().map(OpenPack::close) else { return Ok(()) };
        self.uploads.submit((table.pack, data))?;
        state.closed.push(table);
        Ok(())
    }

    fn account(&self, state: &mut State, bytes: u64) {
        let now = self.begun.elapsed();
        state.bandwidth.charge(now, bytes);
        pause_until(self.begun + now + state.bandwidth.wait(now));
        self.stored_bytes.fetch_add(bytes, Relaxed);
    }
}
