//! The connection to a VMM's `Capture` service.

use std::error::Error as _;
use std::io;

use bellwether_proto::v1::capture_client::CaptureClient;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tower::service_fn;

use crate::failure::{Failure, Result};

/// The size limit of a reply. A point has two bitmaps for each disk, and a bitmap takes 4 MiB for every 8 TiB of disk.
const REPLY_BYTES_MAX: usize = 128 << 20;

pub async fn connect(socket: &str) -> Result<CaptureClient<Channel>> {
    let socket = socket.to_owned();
    let connector = service_fn(move |_uri| open(socket.clone()));
    let endpoint = Endpoint::from_static("http://vmm.internal");
    let channel = endpoint.connect_with_connector(connector).await.map_err(lost)?;
    Ok(CaptureClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX))
}

async fn open(socket: String) -> io::Result<TokioIo<UnixStream>> {
    let stream = tokio::task::spawn_blocking(|| bellwether_broker::fs::connect(socket)).await??;
    stream.set_nonblocking(true)?;
    UnixStream::from_std(stream).map(TokioIo::new)
}

pub async fn written_bytes(socket: &str) -> Result<u64> {
    let counted =
        connect(socket).await?.count_writes(bellwether_proto::v1::CountWritesRequest {}).await;
    Ok(counted.map_err(failed)?.into_inner().bytes)
}

/// The failure for a lost connection to the VMM. The VM has migrated, stopped or crashed, so a new attempt may succeed.
pub fn lost(detail: impl std::fmt::Display) -> Failure {
    Failure(Status::aborted(format!("the connection to the VM's VMM was lost ({detail})")))
}

/// Converts the error of a call into the job's failure.
pub fn failed(status: Status) -> Failure {
    match status.code() {
        Code::Unimplemented => Failure(Status::failed_precondition(
            "the VM runs in a VMM from before backups and replication; migrate or restart the VM once",
        )),
        Code::Unavailable | Code::Unknown | Code::Cancelled => lost(status.message()),
        // A status has a source error only if the transport failed, and not if the VMM sent it.
        _ if status.source().is_some() => lost(status.message()),
        code => Failure(Status::new(code, status.message())),
    }
}
