//! Sends a snapshot as a stream of small chunks, with backpressure from the peer.

use std::future::Future;
use std::pin::pin;

use bellwether_proto::v1::SnapshotChunk;
use openraft::RPCTypes;
use openraft::error::{NetworkError, ReplicationClosed, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{Network, decode, refused};
use crate::types::{Snapshot, TypeConfig, Vote};

/// The size of a chunk, and how many may be queued for the peer.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
const CHUNKS_WAITING: usize = 2;

type Failure = StreamingError<TypeConfig>;

impl Network {
    /// Sends a snapshot and waits until the peer has installed it.
    pub(super) async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed>,
    ) -> Result<SnapshotResponse<TypeConfig>, Failure> {
        let (bytes, max) = (snapshot.snapshot.len(), self.limits.snapshot_bytes);
        if bytes > max {
            let text = format!("the snapshot has {bytes} bytes, but the limit is {max}");
            return Err(NetworkError::from_string(text).into());
        }
        let ttl = self.timers.snapshot_timeout;
        let work = tokio::time::timeout(ttl, self.transmit(vote, snapshot));
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            result = work => {
                result.unwrap_or_else(|_| Err(self.timeout(RPCTypes::InstallSnapshot, ttl).into()))
            }
        }
    }

    async fn transmit(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<TypeConfig>, Failure> {
        let link = self.link();
        let lease = link.lease().await.map_err(Unreachable::from_string)?;
        let (sender, receiver) = mpsc::channel(CHUNKS_WAITING);
        let mut client = self.client(&lease);
        let mut call = pin!(client.install_snapshot(ReceiverStream::new(receiver)));
        let mut feed = pin!(self.feed(sender, vote, snapshot));
        let idle = self.timers.snapshot_idle_timeout;
        let answer = tokio::select! {
            biased;
            // The peer may answer before the last chunk is sent, for instance because it has seen a newer leader.
            answer = &mut call => answer,
            fed = &mut feed => {
                fed?;
                match tokio::time::timeout(idle, call).await {
                    Ok(answer) => answer,
                    Err(_) => return Err(self.timeout(RPCTypes::InstallSnapshot, idle).into()),
                }
            }
        };
        match answer {
            Ok(answer) => Ok(decode(answer.get_ref())?),
            Err(status) => Err(refused(&link, &lease, &status).into()),
        }
    }

    async fn feed(
        &self,
        sender: mpsc::Sender<SnapshotChunk>,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<(), Failure> {
        let idle = self.timers.snapshot_idle_timeout;
        let (vote, meta) = (self.encode(&vote), self.encode(&snapshot.meta));
        let first = SnapshotChunk { vote, meta, data: Vec::new() };
        let piece = |data: &[u8]| SnapshotChunk { data: data.to_vec(), ..SnapshotChunk::default() };
        for chunk in std::iter::once(first).chain(snapshot.snapshot.chunks(CHUNK_BYTES).map(piece))
        {
            match tokio::time::timeout(idle, sender.send(chunk)).await {
                Ok(Ok(())) => {}
                // The channel is closed, so the RPC that streams the snapshot has ended. That RPC's reply says why.
                Ok(Err(_)) => return Ok(()),
                Err(_) => return Err(self.timeout(RPCTypes::InstallSnapshot, idle).into()),
            }
        }
        Ok(())
    }
}
