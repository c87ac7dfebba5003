//! One redb database per controller: the vote, the log and the last snapshot.
//!
//! ```text
//!   openraft core ──save_vote, append, truncate, purge──┐
//!   snapshot builder ──pieces, commit───────────────────┤ bounded queue
//!                                                       v
//!                                                 writer thread ── one transaction per batch ──> redb
//!   replication, applying <── Recent (memory) or a read transaction ────────────────────────────┘
//! ```
//!
//! The writer thread performs every write. A crash at any point leaves the last committed transaction, which
//! contains everything that was acknowledged. Pieces of an unfinished snapshot are deleted at the next start.

mod error;
mod log;
pub(crate) mod offline;
mod pace;
mod recent;
mod snapshot;
mod tables;
#[cfg(test)]
pub(crate) mod tests;
mod writer;

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use bellwether_encoding::Encoding;
use parking_lot::{Mutex, RwLock};
use redb::{Builder, Database, DatabaseError, ReadableDatabase, StorageError};
use tokio::sync::{mpsc, oneshot};

pub use self::error::StoreError;
use self::pace::Pace;
use self::recent::Recent;
use self::tables::{FIRST_FORMAT, FORMAT, KEY_FORMAT, KEY_NODE, Owner, SnapshotRecord};
use self::writer::{Done, Job, Writer};
use crate::codec;
use crate::messages::Message;
use crate::types::{LogId, Vote};
use crate::versions::Versions;

/// The name of the database file in the data directory.
pub const DATABASE_FILE: &str = "raft.redb";

/// The name of a marker file that is created next to the database on its first use. If the marker exists without the
/// database, the controller no longer knows how it voted in Raft elections, and must not vote again.
pub const MARKER_FILE: &str = "raft.began";

/// Called when a commit has failed. The disk's contents are unknown from then on.
pub type FatalHook = Arc<dyn Fn(&StoreError) + Send + Sync>;

/// The fatal hook of a real controller. It aborts without flushes or destructors, so that nothing can still send a
/// reply.
pub fn abort_process(_error: &StoreError) {
    std::process::abort();
}

#[derive(Clone)]
pub struct StoreOptions {
    pub node_id: u64,
    pub cache_bytes: usize,
    pub write_queue: usize,
    /// See [`crate::Timers::commit_gap`].
    pub commit_gap: Duration,
    pub on_fatal: FatalHook,
}

/// The part of the store's contents that is cached in memory for readers.
#[derive(Debug, Default)]
struct Memory {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    /// The last entry, or the last purged one if there is no entry.
    last: Option<LogId>,
    recent: Recent,
    snapshot: Option<SnapshotRecord>,
}

struct Shared {
    /// `None` once the database is closed.
    db: RwLock<Option<Database>>,
    memory: Mutex<Memory>,
    /// Snapshots are written one at a time, so that an older one never replaces a newer one.
    snapshot_turn: tokio::sync::Mutex<u64>,
    on_fatal: FatalHook,
    versions: Arc<Versions>,
    /// Whether a record in Protocol Buffers has been queued for writing. If so, each commit also writes [`FORMAT`].
    has_protobuf: AtomicBool,
}

impl Shared {
    fn encode(&self, seed: u64, value: &impl Message) -> Vec<u8> {
        let (encoding, record) = codec::encode_record(seed, value, self.versions.encoding());
        self.has_protobuf.fetch_or(encoding == Encoding::Protobuf, Ordering::Relaxed);
        record
    }

    fn with_database<T>(
        &self,
        work: impl FnOnce(&Database) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let guard = self.db.read();
        work(guard.as_ref().ok_or(StoreError::Closed)?)
    }

    fn close(&self) {
        self.db.write().take();
    }
}

/// A cloneable handle to the database of one controller.
#[derive(Clone)]
pub struct Store {
    shared: Arc<Shared>,
    jobs: mpsc::Sender<Job>,
}

impl Store {
    /// Opens or creates `raft.redb` in a directory, and verifies its contents.
    pub fn open(data_dir: &Path, options: StoreOptions) -> Result<Self, StoreError> {
        let path = data_dir.join(DATABASE_FILE);
        make_directory(data_dir)?;
        let marker = Marker::beside(&path);
        // A database file gets this name only once it is complete, so an empty file means that the contents were lost.
        match fs::metadata(&path).map(|file| file.len()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                marker.require_absent(&path)?;
                make_database(data_dir, &path, &options)?;
            }
            Ok(0) => return Err(marker.lost(&path)),
            _ => {}
        }
        let db = builder(&options).open(&path).map_err(|error| open_error(path.clone(), error))?;
        let store = Self::from_database(db, options)?;
        // Create the marker file, which shows that this directory has had a database. Do so after the database is
        // complete, and before this controller can vote or acknowledge anything.
        marker.set()?;
        Ok(store)
    }

    /// Opens a database on any backend, so that tests can inject failures.
    #[cfg(test)]
    pub(crate) fn open_backend(
        backend: impl redb::StorageBackend,
        options: StoreOptions,
    ) -> Result<Self, StoreError> {
        let db = builder(&options).create_with_backend(backend);
        let db = db.map_err(|error| open_error(DATABASE_FILE.into(), error))?;
        Self::from_database(db, options)
    }

    /// Takes over a database that is open already.
    fn from_database(db: Database, options: StoreOptions) -> Result<Self, StoreError> {
        prepare(&db, options.node_id)?;
        let loaded = read(&db, tables::load)?;
        let generation = loaded.snapshot.as_ref().map_or(0, |record| record.generation);
        sweep_snapshots(&db, generation)?;
        let mut recent = Recent::default();
        let last = loaded.entries.last().map(|(entry, _)| entry.log_id).or(loaded.purged);
        for (entry, size) in loaded.entries {
            let index = entry.log_id.index;
            recent.push(entry, size);
            recent.mark_durable(index);
        }
        let memory = Memory {
            vote: loaded.vote,
            committed: loaded.committed,
            purged: loaded.purged,
            last,
            recent,
            snapshot: loaded.snapshot,
        };
        let shared = Arc::new(Shared {
            db: RwLock::new(Some(db)),
            memory: Mutex::new(memory),
            snapshot_turn: tokio::sync::Mutex::new(generation),
            on_fatal: options.on_fatal,
            versions: Arc::default(),
            has_protobuf: AtomicBool::new(false),
        });
        let (jobs, queue) = mpsc::channel(options.write_queue.max(1));
        let pace = Pace::new(options.commit_gap);
        let writer =
            Writer { shared: Arc::clone(&shared), jobs: queue, committed: None, failed: None };
        thread::Builder::new().name("raft-writer".into()).spawn(move || writer.run(pace)).map_err(
            |source| StoreError::Io {
                operation: "start the writer thread for",
                path: DATABASE_FILE.into(),
                source,
            },
        )?;
        Ok(Self { shared, jobs })
    }

    pub(crate) fn versions(&self) -> Arc<Versions> {
        Arc::clone(&self.shared.versions)
    }

    /// Flushes pending writes and closes the database. Every later use is an error.
    pub async fn close(&self) -> Result<(), StoreError> {
        self.ask(Job::Stop).await
    }

    /// Blocks until the writer has finished all earlier jobs.
    #[cfg(test)]
    pub(crate) fn settle(&self) {
        let (done, answer) = oneshot::channel();
        // A writer that has exited has nothing left to do.
        if self.jobs.blocking_send(Job::Settle(done)).is_ok() {
            let _ = answer.blocking_recv();
        }
    }

    /// Sends a job to the writer thread, and waits until the job's changes are on disk.
    async fn ask(&self, job: impl FnOnce(Done) -> Job) -> Result<(), StoreError> {
        let (done, answer) = oneshot::channel();
        self.jobs.send(job(done)).await.map_err(|_| StoreError::Closed)?;
        answer.await.map_err(|_| StoreError::Closed)?
    }

    /// Reads from disk on a blocking thread.
    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&redb::ReadTransaction) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let shared = Arc::clone(&self.shared);
        tokio::task::spawn_blocking(move || shared.with_database(|db| read(db, work)))
            .await
            .map_err(|_| StoreError::Closed)?
    }
}

/// The marker file, which shows that a database has been created here.
struct Marker(PathBuf);

impl Marker {
    fn beside(database: &Path) -> Self {
        Self(database.with_file_name(MARKER_FILE))
    }

    /// Called when the database is missing. Fails if the marker file exists, because a database was then created here
    /// and has been lost.
    fn require_absent(&self, path: &Path) -> Result<(), StoreError> {
        if self.0.exists() { Err(self.lost(path)) } else { Ok(()) }
    }

    fn lost(&self, path: &Path) -> StoreError {
        let dir = path.parent().unwrap_or(path).to_owned();
        StoreError::Lost { path: path.to_owned(), marker: self.0.clone(), dir }
    }

    fn set(&self) -> Result<(), StoreError> {
        if self.0.exists() {
            return Ok(());
        }
        let made = File::create(&self.0).and_then(|file| file.sync_all());
        made.map_err(|source| StoreError::Io {
            operation: "create",
            path: self.0.clone(),
            source,
        })?;
        self.0.parent().map_or(Ok(()), sync_directory)
    }
}

/// Configures redb to verify every page's checksum on open. By default redb trusts a file that was closed cleanly, and
/// one flipped bit in a record's key could then hide the vote.
fn builder(options: &StoreOptions) -> Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(options.cache_bytes).set_check_integrity_on_open(true);
    builder
}

/// Creates a database under a temporary name, and links it under its final name when it is complete. A crash in between
/// leaves no partial database, which the next start would have to refuse.
fn make_database(data_dir: &Path, path: &Path, options: &StoreOptions) -> Result<(), StoreError> {
    let scratch = path.with_extension("redb.new");
    let io = |operation, path: &Path| {
        let path = path.to_owned();
        move |source| StoreError::Io { operation, path, source }
    };
    match fs::remove_file(&scratch) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(io("remove the unfinished database", &scratch)(error));
        }
        _ => {}
    }
    let db = builder(options).create(&scratch).map_err(|e| open_error(scratch.clone(), e))?;
    prepare(&db, options.node_id)?;
    db.close().map_err(|error| open_error(scratch.clone(), error))?;
    // A link, unlike a rename, never replaces a database that another process created first.
    match fs::hard_link(&scratch, path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            return Err(io("link the new database to", path)(error));
        }
        _ => {}
    }
    fs::remove_file(&scratch).map_err(io("remove the temporary link", &scratch))?;
    // Sync the directory, so that the file's name also survives a power failure.
    sync_directory(data_dir)
}

/// Creates the directory if necessary, with mode 0700, because the cluster's state is confidential.
fn make_directory(path: &Path) -> Result<(), StoreError> {
    if path.is_dir() {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(|source| {
        StoreError::Io { operation: "create directory", path: path.to_owned(), source }
    })?;
    path.parent().filter(|parent| parent.is_dir()).map_or(Ok(()), sync_directory)
}

fn sync_directory(path: &Path) -> Result<(), StoreError> {
    bellwether_broker::fs::sync_dir(path).map_err(|source| StoreError::Io {
        operation: "sync directory",
        path: path.to_owned(),
        source,
    })
}

fn read<T>(
    db: &Database,
    work: impl FnOnce(&redb::ReadTransaction) -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    work(&db.begin_read().map_err(|e| StoreError::database("begin a raft read", e))?)
}

fn open_error(path: PathBuf, error: DatabaseError) -> StoreError {
    match error {
        DatabaseError::DatabaseAlreadyOpen => StoreError::InUse { path },
        DatabaseError::Storage(StorageError::Corrupted(found)) => {
            StoreError::Damaged { path, found }
        }
        error => StoreError::Open { path, source: Box::new(error.into()) },
    }
}

/// Refuses a database of a newer program or of another controller. Writes the format and the owner into a new one.
fn prepare(db: &Database, node_id: u64) -> Result<(), StoreError> {
    match read(db, tables::read_format)? {
        Some(found) if found > FORMAT => Err(StoreError::NewerFormat { found, supported: FORMAT }),
        Some(_) => match read(db, |tx| tables::read_meta::<Owner>(tx, KEY_NODE))? {
            Some(Owner(found)) if found != node_id => {
                Err(StoreError::WrongNode { found, expected: node_id })
            }
            _ => Ok(()),
        },
        None => writer::commit(db, |tables| {
            let (_, owner) =
                codec::encode_record(tables::seed(KEY_NODE), &Owner(node_id), Encoding::Postcard);
            writer::put(tables, KEY_FORMAT, &FIRST_FORMAT.to_le_bytes())?;
            writer::put(tables, KEY_NODE, &owner)
        }),
    }
}

/// Removes the pieces of snapshots that a crash left unfinished.
fn sweep_snapshots(db: &Database, current: u64) -> Result<(), StoreError> {
    writer::commit(db, |tables| {
        let swept = tables.snapshot.retain(|key, _| key.0 == current);
        swept.map_err(|e| StoreError::database("delete unfinished raft snapshots", e))
    })
}
