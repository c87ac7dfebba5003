//! The database's single writer thread.
//!
//! Jobs wait in a bounded queue. All jobs that arrive while the disk is busy share one transaction and one flush
//! (group commit). Queue order is log order, so votes and appends are serialised. No job is acknowledged before its
//! commit returns. A failed commit leaves the disk contents unknown: the fatal hook is called, every later job
//! fails, and nothing is retried.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bellwether_schedule::be_prompt;
use redb::{Database, Durability};
use tokio::sync::{mpsc, oneshot};

use super::Shared;
use super::error::StoreError;
use super::pace::Pace;
use super::tables::{
    self, FORMAT, KEY_COMMITTED, KEY_FORMAT, KEY_PURGED, KEY_SNAPSHOT, KEY_VOTE, SnapshotRecord,
    Tables,
};
use crate::messages::Message;
use crate::types::{LogId, TypeConfig, Vote};

/// The most jobs, and roughly the most bytes, in one transaction.
const BATCH_JOBS: usize = 256;
const BATCH_BYTES: usize = 16 << 20;

pub(crate) type Done = oneshot::Sender<Result<(), StoreError>>;
pub(crate) type AppendDone = openraft::storage::IOFlushed<TypeConfig>;

/// A request to the writer.
pub(crate) enum Job {
    Vote(Vote, Done),
    /// Records the committed log ID as part of the next transaction. If that record is lost in a crash, the restarted
    /// controller only has to wait for the leader to send the ID again.
    Committed(LogId),
    Append {
        records: Vec<(u64, Vec<u8>)>,
        done: AppendDone,
    },
    /// Removes the entries from this index on.
    Truncate(u64, Done),
    Purge(LogId, Done),
    SnapshotPieces {
        generation: u64,
        first: u32,
        pieces: Vec<Vec<u8>>,
        done: Done,
    },
    SnapshotCommit(SnapshotRecord, Done),
    Stop(Done),
    /// Writes nothing, and is acknowledged after all earlier jobs.
    #[cfg(test)]
    Settle(Done),
}

impl Job {
    fn bytes(&self) -> usize {
        match self {
            Self::Append { records, .. } => records.iter().map(|(_, bytes)| bytes.len()).sum(),
            Self::SnapshotPieces { pieces, .. } => pieces.iter().map(Vec::len).sum(),
            _ => 0,
        }
    }

    fn entries(&self) -> usize {
        match self {
            Self::Append { records, .. } => records.len(),
            _ => 0,
        }
    }

    /// Performs the job's writes in an open transaction.
    fn write(&self, shared: &Shared, tables: &mut Tables<'_>) -> Result<(), StoreError> {
        let write = |e| StoreError::database("write to the raft database", e);
        match self {
            Self::Vote(vote, _) => put_meta(shared, tables, KEY_VOTE, vote),
            Self::Append { records, .. } => {
                for (index, bytes) in records {
                    tables.log.insert(*index, bytes.as_slice()).map_err(write)?;
                }
                Ok(())
            }
            Self::Truncate(first, _) => tables.log.retain_in(*first.., |_, _| false).map_err(write),
            Self::Purge(upto, _) => {
                tables.log.retain_in(..=upto.index, |_, _| false).map_err(write)?;
                put_meta(shared, tables, KEY_PURGED, upto)
            }
            Self::SnapshotPieces { generation, first, pieces, .. } => {
                for (number, piece) in (*first..).zip(pieces) {
                    let key = (*generation, number);
                    tables.snapshot.insert(key, piece.as_slice()).map_err(write)?;
                }
                Ok(())
            }
            Self::SnapshotCommit(record, _) => {
                let keep = record.generation;
                tables.snapshot.retain(|key, _| key.0 == keep).map_err(write)?;
                put_meta(shared, tables, KEY_SNAPSHOT, record)
            }
            Self::Committed(_) | Self::Stop(_) => Ok(()),
            #[cfg(test)]
            Self::Settle(_) => Ok(()),
        }
    }

    /// Sends the job's result to its requester.
    fn answer(self, shared: &Shared, result: Result<(), &StoreError>) {
        let result = result.map_err(|error| StoreError::Failed(error.to_string()));
        match self {
            Self::Append { records, done } => {
                if let (Ok(()), Some((last, _))) = (&result, records.last()) {
                    shared.memory.lock().recent.mark_durable(*last);
                }
                done.io_completed(result.map_err(Into::into));
            }
            Self::Vote(_, done)
            | Self::Truncate(_, done)
            | Self::Purge(_, done)
            | Self::SnapshotPieces { done, .. }
            | Self::SnapshotCommit(_, done)
            | Self::Stop(done) => {
                // The requester may be gone; the write takes effect anyway.
                let _ = done.send(result);
            }
            #[cfg(test)]
            Self::Settle(done) => drop(done.send(result)),
            Self::Committed(_) => {}
        }
    }
}

fn put_meta(
    shared: &Shared,
    tables: &mut Tables<'_>,
    key: &'static str,
    value: &impl Message,
) -> Result<(), StoreError> {
    put(tables, key, &shared.encode(tables::seed(key), value))
}

pub(super) fn put(
    tables: &mut Tables<'_>,
    key: &'static str,
    bytes: &[u8],
) -> Result<(), StoreError> {
    let written = tables.meta.insert(key, bytes);
    written.map(drop).map_err(|e| StoreError::database("write to the raft database", e))
}

/// Commits one transaction with everything that `write` puts into it.
pub(crate) fn commit(
    db: &Database,
    write: impl FnOnce(&mut Tables<'_>) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let mut tx = db.begin_write().map_err(|e| StoreError::database("begin a raft write", e))?;
    tx.set_durability(Durability::Immediate)
        .map_err(|e| StoreError::database("make a raft write durable", e))?;
    // This enables two-phase commit: after a crash the last commit is complete, and is never rolled back to the
    // previous one.
    tx.set_quick_repair(true);
    write(&mut Tables::open(&tx)?)?;
    tx.commit().map_err(|e| StoreError::database("commit to the raft database", e))
}

/// The state of the writer thread.
pub(crate) struct Writer {
    pub shared: Arc<Shared>,
    pub jobs: mpsc::Receiver<Job>,
    pub committed: Option<LogId>,
    pub failed: Option<StoreError>,
}

impl Writer {
    /// Runs until it is stopped, or until all senders are dropped.
    pub fn run(mut self, mut pace: Pace) {
        be_prompt();
        while let Some(first) = self.jobs.blocking_recv() {
            #[expect(clippy::disallowed_methods, reason = "a rate limit waits for time to pass")]
            std::thread::sleep(pace.delay(Instant::now()));
            let (batch, stop) = self.gather(first);
            pace.note(batch.iter().map(Job::entries).sum(), Instant::now());
            self.commit_batch(batch, stop.is_some());
            if let Some(stop) = stop {
                self.close(stop);
                return;
            }
        }
    }

    /// Collects the queued jobs, up to the limits of one transaction. A `Job::Stop` is returned separately.
    fn gather(&mut self, first: Job) -> (Vec<Job>, Option<Job>) {
        let (mut batch, mut bytes, mut next) = (Vec::new(), 0, Some(first));
        while let Some(job) = next.take() {
            match job {
                Job::Stop(_) => return (batch, Some(job)),
                Job::Committed(id) => self.committed = Some(id),
                job => {
                    bytes += job.bytes();
                    batch.push(job);
                }
            }
            if batch.len() < BATCH_JOBS && bytes < BATCH_BYTES {
                next = self.jobs.try_recv().ok();
            }
        }
        (batch, None)
    }

    fn commit_batch(&mut self, batch: Vec<Job>, stopping: bool) {
        let pending = stopping && self.committed.is_some();
        #[cfg(test)]
        if batch.iter().all(|job| matches!(job, Job::Settle(_))) && !pending {
            return batch.into_iter().for_each(|job| job.answer(&self.shared, Ok(())));
        }
        if batch.is_empty() && !pending {
            return;
        }
        if self.failed.is_none() {
            if let Err(error) = self.try_commit(&batch) {
                tracing::error!(%error, "the raft database failed; the process must exit");
                (self.shared.on_fatal)(&error);
                self.failed = Some(error);
            } else {
                self.committed = None;
            }
        }
        for job in batch {
            job.answer(&self.shared, self.failed.as_ref().map_or(Ok(()), Err));
        }
    }

    fn try_commit(&self, batch: &[Job]) -> Result<(), StoreError> {
        self.shared.with_database(|db| {
            commit(db, |tables| {
                for job in batch {
                    job.write(&self.shared, tables)?;
                }
                if let Some(id) = &self.committed {
                    put_meta(&self.shared, tables, KEY_COMMITTED, id)?;
                }
                if self.shared.has_protobuf.load(Ordering::Relaxed) {
                    put(tables, KEY_FORMAT, &FORMAT.to_le_bytes())
                } else {
                    Ok(())
                }
            })
        })
    }

    /// Closes the database before acknowledging the `Job::Stop`, so that the file lock is free when the requester
    /// continues.
    fn close(&mut self, stop: Job) {
        self.shared.close();
        stop.answer(&self.shared, self.failed.as_ref().map_or(Ok(()), Err));
    }
}
