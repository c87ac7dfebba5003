//! Reads the files of one backup, with several requests in flight.

use std::collections::VecDeque;
use std::ops::Range;

use bellwether_proto::v1;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tonic::Status;

use super::source::{READS_MAX, Replies, Source};
use crate::exit::Failure;

/// The most that one request may ask for.
const READ_BYTES_MAX: u64 = 2 << 20;

pub struct Reader<'a> {
    pub backup: v1::Backup,
    pub vm: v1::BackedUpVm,
    /// Warnings that this may not be the intended backup.
    pub notes: Vec<String>,
    source: &'a Source,
    what: &'a str,
    requests: mpsc::Sender<v1::BackupRead>,
    replies: Replies<v1::BackupData>,
}

impl<'a> Reader<'a> {
    /// Opens a backup for reading. `what` names the operation in errors, after "cannot".
    pub async fn open(
        source: &'a Source,
        what: &'a str,
        choice: v1::BackupChoice,
    ) -> Result<Self, Failure> {
        let (requests, mut replies) = source.read(what, choice).await?;
        let failed = |status| source.failure(what, &status);
        let first = next(&mut replies).await.map_err(failed)?;
        match (first.backup, v1::BackedUpVm::decode(first.specification.as_slice())) {
            (Some(backup), Ok(vm)) => {
                Ok(Self { backup, vm, notes: first.notes, source, what, requests, replies })
            }
            _ => Err(failed(Status::data_loss("the backup's description is malformed"))),
        }
    }

    /// Reads a range, and passes the data to `take` in consecutive parts, each with its offset. An empty part means
    /// that the file is zero up to the next part. After a failure the reader is unusable.
    pub async fn read(
        &mut self,
        file: &str,
        range: Range<u64>,
        mut take: impl FnMut(u64, &[u8]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let source = self.source;
        let what = self.what;
        let failed = |status| source.failure(what, &status);
        let mut offset = range.start;
        let mut pending = VecDeque::new();
        loop {
            while offset < range.end && pending.len() < READS_MAX {
                let length = (range.end - offset).min(READ_BYTES_MAX) as u32;
                let read = v1::BackupRead { choice: None, file: file.to_owned(), offset, length };
                // Ignore a failed send. It means that the call has ended, and the next reply says why.
                drop(self.requests.send(read).await);
                pending.push_back((offset, length as usize));
                offset += u64::from(length);
            }
            let Some((start, length)) = pending.pop_front() else { return Ok(()) };
            let reply = next(&mut self.replies).await.map_err(failed)?;
            if reply.data.is_empty() {
                offset = offset.max(reply.zero_until);
            } else if reply.data.len() != length {
                return Err(failed(Status::data_loss(format!(
                    "a read of {file} has the wrong length"
                ))));
            }
            take(start, &reply.data)?;
        }
    }
}

async fn next(replies: &mut Replies<v1::BackupData>) -> Result<v1::BackupData, Status> {
    replies.next().await.unwrap_or_else(|| Err(Status::unknown("the call ended early")))
}
