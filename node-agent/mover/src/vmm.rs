//! The connection to a VMM's `Capture` service.

use std::error::Error as _;

use bellwether_proto::v1::capture_client::CaptureClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::failure::{Failure, Result};

/// A point has two bitmaps for each disk, of 4 MiB for each 8 TiB.
const REPLY_BYTES_MAX: usize = 128 << 20;

pub async fn connect(socket: &str) -> Result<CaptureClient<Channel>> {
    let endpoint = Endpoint::from_shared(format!("unix://{socket}")).map_err(lost)?;
    let channel = endpoint.connect().await.map_err(lost)?;
    Ok(CaptureClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX))
}

pub async fn written_bytes(socket: &str) -> Result<u64> {
    let counted =
        connect(socket).await?.count_writes(bellwether_proto::v1::CountWritesRequest {}).await;
    Ok(counted.map_err(failed)?.into_inner().bytes)
}

/// The VM has migrated, stopped or crashed, so a new attempt may succeed.
pub fn lost(detail: impl std::fmt::Display) -> Failure {
    Failure(Status::aborted(format!("the connection to the VM's VMM was lost ({detail})")))
}

/// What an error of a call means for the job.
pub fn failed(status: Status) -> Failure {
    match status.code() {
        Code::Unimplemented => Failure(Status::failed_precondition(
            "the VM runs in a VMM from before backups and replication; migrate or restart the VM once",
        )),
        Code::Unavailable | Code::Unknown | Code::Cancelled => lost(status.message()),
        // Only an error of the transport has a source.
        _ if status.source().is_some() => lost(status.message()),
        code => Failure(Status::new(code, status.message())),
    }
}
