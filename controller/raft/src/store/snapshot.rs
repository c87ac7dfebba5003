//! Stores the last snapshot. It is written in pieces, so that votes and appends never wait behind one large write.

use std::sync::atomic::Ordering;

use super::Store;
use super::error::StoreError;
use super::tables::{self, SnapshotRecord};
use super::writer::Job;
use crate::codec;
use crate::types::{Snapshot, SnapshotMeta};

/// The size of a snapshot piece, which is one table row, and the number of pieces per transaction.
pub(super) const PIECE_BYTES: usize = 1 << 20;
const PIECES_PER_JOB: usize = 4;

impl Store {
    /// Durably makes an image the current snapshot. Until it is on disk, the previous snapshot stays current, even
    /// after a crash. An image that is not newer than the current one is ignored.
    pub(crate) async fn write_snapshot(
        &self,
        meta: &SnapshotMeta,
        image: &[u8],
    ) -> Result<(), StoreError> {
        let mut turn = self.shared.snapshot_turn.lock().await;
        let current = self.shared.memory.lock().snapshot.as_ref().map(|r| r.meta.last_log_id);
        if current.is_some_and(|last| last >= meta.last_log_id) {
            return Ok(());
        }
        self.shared.has_protobuf.fetch_or(!codec::is_postcard_snapshot(image), Ordering::Relaxed);
        let generation = *turn + 1;
        *turn = generation;
        let mut pieces = 0;
        for group in image.chunks(PIECE_BYTES * PIECES_PER_JOB) {
            let group: Vec<_> = group.chunks(PIECE_BYTES).map(<[u8]>::to_vec).collect();
            let (first, count) = (pieces, group.len());
            self.ask(|done| Job::SnapshotPieces { generation, first, pieces: group, done }).await?;
            pieces += u32::try_from(count).unwrap_or(u32::MAX);
        }
        let length = image.len() as u64;
        let record = SnapshotRecord { generation, pieces, length, meta: meta.clone() };
        self.ask(|done| Job::SnapshotCommit(record.clone(), done)).await?;
        self.shared.memory.lock().snapshot = Some(record);
        Ok(())
    }

    /// Reads and verifies the current snapshot.
    pub(crate) async fn read_snapshot(&self) -> Result<Option<Snapshot>, StoreError> {
        let found = self.read(tables::read_snapshot).await?;
        Ok(found.map(|(record, image)| Snapshot { meta: record.meta, snapshot: image }))
    }
}
