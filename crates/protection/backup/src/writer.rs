//! Writes a backup: packs, then their index, then the manifest.
//!
//! ```text
//! put --> queue --> threads: hash, look up, compress --> packer: encrypt, fill a pack --> threads: upload
//! ```

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;

use jiff::Timestamp;
use parking_lot::Mutex;
use prost::Message;

use crate::fetch::Fetcher;
use crate::index::{self, Index, Source};
use crate::map::{FileMap, UNKNOWN};
use crate::names::{PACKS, PackId};
use crate::pack::{Blob, BlobId, Contents, Encoder};
use crate::packer::Packer;
use crate::session::Session;
use crate::store::READ_BYTES_MAX;
use crate::threads::{Pool, cpus, for_each};
use crate::{BackupFile, CHUNK, Error, Manifest, Repository, Result};

const QUEUED_CHUNKS: usize = 32;
/// A backup needs one request for each pack that it uses, so many are in flight.
const LOCK_REQUESTS: usize = 32;

/// A file in an earlier backup, on which the same file in a new backup is based. `map` lists its chunks.
pub struct Parent {
    map: FileMap,
    bytes: u64,
    missing: Vec<Range<u64>>,
}

impl Parent {
    /// The chunks that are missing or known to be damaged. A new file that is based on this parent must write these
    /// chunks again.
    pub fn missing(&self) -> &[Range<u64>] {
        &self.missing
    }

    pub fn is_whole(&self) -> bool {
        self.missing.is_empty()
    }
}

/// Identifies a file that was started in a [`Writer`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileId(usize);

/// Writes one backup. Dropping it abandons the backup, and waits for the uploads that are under way; the next backup
/// reuses what was uploaded.
pub struct Writer {
    // The fields are dropped in this order, so that `session` keeps this writer registered in the repository until the
    // uploads have ended.
    workers: Pool<(FileId, u64, Vec<u8>)>,
    shared: Arc<Shared>,
    session: Session,
    stage: Stage,
}

enum Stage {
    Writing,
    /// All data is durable. Holds the root node of each file's map, and the end of the data's lock.
    Finished((Vec<Blob>, Option<Timestamp>)),
    Failed(Error),
}

struct Shared {
    repository: Repository,
    index: Arc<Index>,
    packer: Packer,
    files: Mutex<Vec<File>>,
}

struct File {
    name: String,
    bytes: u64,
    map: FileMap,
    changed: Vec<u64>,
}

impl File {
    fn set(&mut self, chunk: u64, id: BlobId) {
        if ![id, UNKNOWN].contains(&self.map.set(chunk, id)) {
            self.changed.push(chunk);
        }
    }
}

impl Repository {
    /// Begins a backup: registers it and loads the index. `bytes_per_s` limits what is written.
    pub fn writer(&self, bytes_per_s: Option<NonZeroU64>) -> Result<Writer> {
        self.next_lock()?;
        // Register before loading the index. A concurrent garbage collector then either sees this writer, or has
        // already marked the packs that it will delete, and the loaded index shows those marks.
        let session = Session::register(self)?;
        let shared = Arc::new(Shared {
            repository: self.clone(),
            index: Arc::new(Index::load(self)?),
            packer: Packer::new(self, session.id, bytes_per_s)?,
            files: Mutex::default(),
        });
        let encoders = (0..cpus()).map(|_| Encoder::new()).collect::<Result<Vec<_>>>()?;
        let workers = encoders.into_iter().map(|mut encoder| {
            let shared = shared.clone();
            move |(file, chunk, data): (FileId, u64, Vec<u8>)| {
                let id = shared.store_chunk(&mut encoder, &data)?;
                shared.files.lock()[file.0].set(chunk, id);
                Ok(())
            }
        });
        let workers = Pool::new("backup-encode", QUEUED_CHUNKS, workers)?;
        Ok(Writer { workers, shared, session, stage: Stage::Writing })
    }
}

impl Writer {
    /// Loads the chunk map of a file in an earlier backup, and checks that its chunks are in the repository. Missing or
    /// damaged chunks are not an error: [`Parent::missing`] lists them.
    pub fn load_parent(&self, file: &BackupFile) -> Result<Parent> {
        let map = FileMap::load(&self.shared.fetcher(), file)?;
        let mut missing: Vec<Range<u64>> = Vec::new();
        for (chunk, _) in
            map.stored(0..u64::MAX).filter(|it| self.shared.index.usable(it.1).is_none())
        {
            match missing.last_mut() {
                Some(last) if last.end == chunk => last.end += 1,
                _ => missing.push(chunk..chunk + 1),
            }
        }
        Ok(Parent { map, bytes: file.bytes, missing })
    }

    /// Adds a file of `bytes` bytes. It starts with the contents of `parent`, truncated or extended with zeros. Without
    /// a parent it starts as all zeros.
    pub fn start_file(&self, name: &str, bytes: u64, parent: Option<Parent>) -> Result<FileId> {
        self.require_writing()?;
        let map = match parent {
            Some(parent) if parent.bytes > bytes => self.shared.truncate(parent.map, bytes)?,
            Some(parent) => parent.map,
            None => FileMap::default(),
        };
        let mut files = self.shared.files.lock();
        if files.iter().any(|file| file.name == name) {
            return Err(Error::invalid(format!("the backup already has a file {name}")));
        }
        files.push(File { name: name.to_owned(), bytes, map, changed: Vec::new() });
        Ok(FileId(files.len() - 1))
    }

    /// Replaces one whole chunk. Chunks may come in any order, but each at most once. Worker threads hash, compress and
    /// upload the chunk, so this call blocks only while their queue is full. An error may belong to an earlier chunk.
    pub fn put(&self, file: FileId, chunk: u64, data: Vec<u8>) -> Result<()> {
        let bytes = self.with_file(file, |file| file.bytes)?;
        let length = bytes.saturating_sub(chunk.saturating_mul(CHUNK)).min(CHUNK);
        if length == 0 || length != data.len() as u64 {
            return Err(Error::invalid(format!(
                "chunk {chunk} of a file of {bytes} bytes has {length} bytes, not {}",
                data.len()
            )));
        }
        self.workers.submit((file, chunk, data))
    }

    /// Sets a chunk to one that was read from another repository, without compressing it again.
    pub(crate) fn put_copy(&self, file: FileId, chunk: u64, contents: Contents<'_>) -> Result<()> {
        let id = self.shared.repository.keys.blob_id(&contents);
        if self.shared.locate(id).is_none() {
            self.shared.packer.add(id, contents.encoded)?;
        }
        self.with_file(file, |file| file.set(chunk, id))
    }

    /// Sets a chunk to the parent's. Returns false if the repository does not have that.
    pub(crate) fn inherit(&self, file: FileId, chunk: u64, parent: &Parent) -> bool {
        let id = parent.map.get(chunk);
        self.shared.index.usable(id).is_some()
            && self.with_file(file, |it| it.set(chunk, id)).is_ok()
    }

    /// Replaces chunks with zeros.
    pub fn put_zeros(&self, file: FileId, chunks: Range<u64>) -> Result<()> {
        self.with_file(file, |file| {
            for (chunk, _) in file.map.stored(chunks).collect::<Vec<_>>() {
                file.set(chunk, 0);
            }
        })
    }

    /// The bytes that this backup has added to the repository so far.
    pub fn stored_bytes(&self) -> u64 {
        self.shared.packer.stored_bytes()
    }

    /// Makes all data durable, and locks it in a locked repository. Fails with `Damaged` if a chunk is missing from the parent backup and was not written
    /// again.
    pub fn finish(&mut self) -> Result<()> {
        self.require_writing()?;
        let roots = self.workers.drain().and_then(|()| self.shared.finish());
        self.stage = roots.clone().map_or_else(Stage::Failed, Stage::Finished);
        roots.map(drop)
    }

    /// After [`Self::finish`]: the chunks whose contents differ from the parent's, in ascending order.
    pub fn changed(&self, file: FileId) -> Vec<u64> {
        let files = self.shared.files.lock();
        let mut changed = files.get(file.0).map(|file| file.changed.clone()).unwrap_or_default();
        changed.sort_unstable();
        changed
    }

    /// Publishes the backup. Call it after [`Self::finish`]. `manifest.files` must name the files that were added with
    /// [`Self::start_file`].
    pub fn commit(mut self, mut manifest: Manifest) -> Result<Manifest> {
        let (roots, until) = match &self.stage {
            Stage::Finished(finished) => finished,
            Stage::Failed(error) => return Err(error.clone()),
            Stage::Writing => return Err(Error::invalid("the backup's data is not finished")),
        };
        let mismatch = || Error::invalid("the manifest must name exactly the files of the backup");
        if manifest.files.len() != roots.len() {
            return Err(mismatch());
        }
        for (file, root) in self.shared.files.lock().iter().zip(roots) {
            let entry = manifest.files.iter_mut().find(|entry| entry.name == file.name);
            let entry = entry.ok_or_else(mismatch)?;
            entry.bytes = file.bytes;
            entry.root.clear();
            root.write(&mut entry.root);
        }
        manifest.id = format!("{:016x}", self.session.id);
        manifest.stored_bytes = self.stored_bytes();
        manifest.locked_until_ms = until.map_or(0, |it| it.as_millisecond().unsigned_abs());
        if manifest.encoded_len() as u64 > READ_BYTES_MAX / 2 {
            return Err(Error::invalid("the manifest is larger than 32 MiB"));
        }
        let id = self.session.publish(&manifest.encode_to_vec(), *until)?;
        Ok(Manifest { id: format!("{id:016x}"), ..manifest })
    }

    fn require_writing(&self) -> Result<()> {
        match &self.stage {
            Stage::Writing => Ok(()),
            Stage::Finished(_) => Err(Error::invalid("the backup's data is already finished")),
            Stage::Failed(error) => Err(error.clone()),
        }
    }

    fn with_file<T>(&self, file: FileId, action: impl FnOnce(&mut File) -> T) -> Result<T> {
        self.require_writing()?;
        let mut files = self.shared.files.lock();
        files.get_mut(file.0).map(action).ok_or_else(|| Error::invalid("no such file was started"))
    }
}

impl Shared {
    fn fetcher(&self) -> Fetcher {
        Fetcher::new(&self.repository, Some(self.index.clone()))
    }

    fn locate(&self, id: BlobId) -> Option<Blob> {
        self.index.usable(id).or_else(|| self.packer.get(id))
    }

    fn store(&self, encoder: &mut Encoder, data: &[u8]) -> Result<Blob> {
        let id = self.repository.keys.blob_id(data);
        self.locate(id).map_or_else(|| self.packer.add(id, encoder.encode(data)), Ok)
    }

    /// Stores a chunk without its trailing zeros, so that the last chunk of a file keeps its ID when the file grows.
    fn store_chunk(&self, encoder: &mut Encoder, mut data: &[u8]) -> Result<BlobId> {
        while let Some(rest) = data.strip_suffix(&[0; 512]) {
            data = rest;
        }
        match data.iter().rposition(|byte| *byte != 0) {
            Some(last) => Ok(self.store(encoder, &data[..=last])?.id),
            None => Ok(0),
        }
    }

    /// Truncates a file's map to `bytes`, and also truncates the data of the new last chunk. Otherwise that chunk's old
    /// tail would reappear if the file grew again.
    fn truncate(&self, mut map: FileMap, bytes: u64) -> Result<FileMap> {
        for (chunk, _) in map.stored(bytes.div_ceil(CHUNK)..u64::MAX).collect::<Vec<_>>() {
            map.set(chunk, 0);
        }
        let (last, length) = (bytes / CHUNK, (bytes % CHUNK) as usize);
        if map.get(last) != 0 {
            let old = Vec::from_iter(self.index.usable(map.set(last, UNKNOWN)));
            self.fetcher().fetch(&old, |_, data| {
                let data = &data[..length.min(data.len())];
                map.set(last, self.store_chunk(&mut Encoder::new()?, data)?);
                Ok::<_, Error>(())
            })?;
        }
        Ok(map)
    }

    fn finish(&self) -> Result<(Vec<Blob>, Option<Timestamp>)> {
        let packs = Mutex::new(BTreeSet::new());
        let note = |blob: &Blob| _ = packs.lock().insert(blob.pack);
        let (mut encoder, mut roots) = (Encoder::new()?, Vec::new());
        for file in self.files.lock().iter() {
            let locate = |chunk: u64, id| {
                self.locate(id).inspect(note).ok_or_else(|| {
                    Error::damaged(format!(
                        "the previous backup lacks the data of {} at offset {}. Back up again, and \
                         compare all data",
                        file.name,
                        chunk * CHUNK
                    ))
                })
            };
            roots.push(
                file.map.save(file.bytes, locate, |node| {
                    self.store(&mut encoder, node).inspect(note)
                })?,
            );
        }
        let mut tables = self.packer.flush()?;
        // Also index the packs of interrupted backups, or those whose index was lost.
        tables.extend(self.index.tables(|pack| pack.source == Source::Pack));
        index::write(&self.repository, &tables)?;
        Ok((roots, self.lock_packs(packs.into_inner())?))
    }

    /// In a locked repository, locks these packs and the config records, and returns until when.
    fn lock_packs(&self, packs: BTreeSet<PackId>) -> Result<Option<Timestamp>> {
        let Some((locks, until)) = self.repository.next_lock()? else { return Ok(None) };
        for_each(LOCK_REQUESTS, packs, |pack| locks.extend(&PACKS.object(pack), until))?;
        self.repository.lock_configs(locks, until).map(|()| Some(until))
    }
}
