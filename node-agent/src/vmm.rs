//! The client for one VMM's Unix socket.

use std::error::Error as _;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_agent_core::VmmReport;
use bellwether_agent_steps::{Failure, VmmError};
use bellwether_proto::v1;
use bellwether_proto::v1::vmm_client::VmmClient;
use bellwether_proto::v1::vmm_keys_client::VmmKeysClient;
use bellwether_proto::v1::vmm_standby_client::VmmStandbyClient;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tower::service_fn;

use bellwether_types::Epoch;

use crate::process::Process;
use crate::wire;

/// The limits of the pause between attempts to connect to a VMM that is about to open its socket.
const CONNECT_PAUSE_MIN: Duration = Duration::from_millis(2);
const CONNECT_PAUSE_MAX: Duration = Duration::from_millis(100);
/// The timeout for a new VMM to open its socket. That takes milliseconds, but a busy host may need longer.
pub const CONNECT_MAX: Duration = Duration::from_secs(10);
/// The timeout of a status call. It is short, because a VMM answers the call even while it is busy.
const STATUS_MAX: Duration = Duration::from_secs(2);

/// Why a call to a VMM failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The VMM replied with an error, which means that nothing changed.
    #[error("{}", .0.message())]
    Refused(Status),
    #[error("{what}: the VMM did not reply within {} ms", after.as_millis())]
    Timeout { what: &'static str, after: Duration },
    #[error("{what}: cancelled by a release of this epoch")]
    Released { what: &'static str },
    #[error("{what}: the connection to the VMM was lost ({detail})")]
    Lost { what: &'static str, detail: String },
    #[error("connect to the VMM at `{}`: {source}", path.display())]
    Connect { path: PathBuf, source: io::Error },
}

impl From<CallError> for VmmError {
    fn from(error: CallError) -> Self {
        let text = error.to_string();
        match error {
            CallError::Refused(status) => Self::Refused(wire::status_in(&status)),
            CallError::Timeout { .. } | CallError::Released { .. } => Self::NoAnswer(text),
            CallError::Lost { .. } => Self::Lost(text),
            CallError::Connect { .. } => Self::Unreachable(text),
        }
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        VmmError::from(error).into()
    }
}

/// The control connection to one VMM.
#[derive(Clone, Debug)]
pub struct Vmm {
    client: VmmClient<Channel>,
    socket: PathBuf,
}

impl Vmm {
    /// Connects as soon as the VMM has opened its socket, and checks that the expected process serves on it. Waits at
    /// most `timeout` for the socket.
    pub async fn connect(
        socket: &Path,
        process: &Process,
        timeout: Duration,
    ) -> Result<Self, CallError> {
        let refuse = |source| CallError::Connect { path: socket.into(), source };
        let started = Instant::now();
        let stream = loop {
            match UnixStream::connect(socket).await {
                Ok(stream) => break stream,
                Err(error) if started.elapsed() >= timeout || !is_early(&error) => {
                    return Err(refuse(error));
                }
                Err(_) => {}
            }
            tokio::select! {
                () = sleep(connect_pause(started.elapsed())) => {}
                _ = process.exited() => {
                    return Err(refuse(io::Error::other("the VMM exited")));
                }
            }
        };
        let server = stream.peer_cred().map_err(refuse)?.pid();
        if server.and_then(|pid| u32::try_from(pid).ok()) != Some(process.pid()) {
            return Err(refuse(io::Error::other("another process is listening on the socket")));
        }
        drop(stream);
        Ok(Self::at(socket))
    }

    fn at(socket: &Path) -> Self {
        Self { client: VmmClient::new(channel(socket)), socket: socket.into() }
    }

    /// Returns a client of the same VMM with its own connection, for a stream that may stall. On a shared connection,
    /// one stalled stream would use up the HTTP/2 flow-control window and block every other call.
    pub fn separate_connection(&self) -> Self {
        Self::at(&self.socket)
    }

    /// Queries the VMM's status.
    pub async fn status(&self) -> Result<(v1::VmmStatus, VmmReport), CallError> {
        let mut client = self.client();
        let call = client.status(v1::StatusRequest {});
        let status = bounded("status", STATUS_MAX, None, call).await?;
        let report = wire::vmm_report(&status)
            .map_err(|error| CallError::Lost { what: "status", detail: error.to_string() })?;
        Ok((status, report))
    }

    pub fn standby_client(&self) -> VmmStandbyClient<Channel> {
        VmmStandbyClient::new(channel(&self.socket))
    }

    pub fn keys_client(&self) -> VmmKeysClient<Channel> {
        VmmKeysClient::new(channel(&self.socket))
    }

    pub fn client(&self) -> VmmClient<Channel> {
        self.client.clone()
    }
}

/// The pause before the next attempt to connect. It grows with the time already waited. The agent has real-time
/// priority, so on a slow CPU a short, fixed pause would leave no CPU time for the starting VMM.
fn connect_pause(waited: Duration) -> Duration {
    (waited / 8).clamp(CONNECT_PAUSE_MIN, CONNECT_PAUSE_MAX)
}

/// Whether the error means that the VMM has not created its socket, or is not listening on it, yet.
fn is_early(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused)
}

pub(crate) fn channel(socket: &Path) -> Channel {
    let socket = socket.to_owned();
    let connector = service_fn(move |_uri| {
        let socket = socket.clone();
        async move { UnixStream::connect(socket).await.map(TokioIo::new) }
    });
    Endpoint::from_static("http://vmm.internal").connect_with_connector_lazy(connector)
}

/// The term and epoch of the highest `Release` command that has been queued, ordered by term and then by epoch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LastRelease {
    /// This field comes first, so that the derived ordering compares it first.
    pub term: u64,
    pub epoch: Epoch,
}

/// Cancels a command's wait for the VMM when a release of the command's epoch is queued. A release is ignored if its
/// term is lower than the command's, because it will be refused.
#[derive(Clone, Debug)]
pub struct Cancellation {
    pub releases: watch::Receiver<Option<LastRelease>>,
    pub term: u64,
    pub epoch: Epoch,
}

impl Cancellation {
    async fn called(&mut self) {
        let (term, epoch) = (self.term, self.epoch);
        let counts = |last: &Option<LastRelease>| {
            last.is_some_and(|last| last.term >= term && last.epoch >= epoch)
        };
        if self.releases.wait_for(counts).await.is_err() {
            // The sender of `releases` is dropped only together with the async task that executes the VM's commands. No
            // release can arrive after that, so wait forever.
            std::future::pending::<()>().await;
        }
    }
}

/// Waits for a VMM's reply, until the timeout or until a release cancels the wait.
pub async fn bounded<T>(
    what: &'static str,
    after: Duration,
    recall: Option<Cancellation>,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, CallError> {
    let recalled = async {
        match recall {
            Some(mut recall) => recall.called().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        answer = timeout_at(Instant::now() + after, call) => match answer {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(classify(what, status)),
            Err(_) => Err(CallError::Timeout { what, after }),
        },
        () = recalled => Err(CallError::Released { what }),
    }
}

/// Decides whether an error is a refusal by the VMM or a lost call. The status code cannot tell: a reset stream arrives
/// as INTERNAL or RESOURCE_EXHAUSTED, and the VMM may still have executed the call.
///
/// A status that the VMM really sent has headers and no source error. A transport error has a source error, and a
/// truncated reply has no headers.
fn classify(what: &'static str, status: Status) -> CallError {
    let unsent = status.source().is_some() || status.metadata().is_empty();
    let lost = unsent || status.code() == Code::Cancelled;
    if lost {
        CallError::Lost { what, detail: status.message().to_owned() }
    } else {
        CallError::Refused(status)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixListener;

    use super::*;

    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;

    #[test]
    fn a_slow_vmm_is_polled_rarely_and_a_quick_one_at_once() {
        let waits =
            std::iter::successors(Some(Duration::ZERO), |it| Some(*it + connect_pause(*it)));
        assert!(waits.take_while(|it| *it < Duration::from_secs(3)).count() < 70);
        assert_eq!(connect_pause(Duration::from_millis(15)), Duration::from_millis(2));
    }

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let len = u32::try_from(payload.len()).unwrap().to_be_bytes();
        let mut bytes = vec![len[1], len[2], len[3], kind, flags];
        bytes.extend(stream.to_be_bytes());
        bytes.extend(payload);
        bytes
    }

    /// Speaks just enough HTTP/2 to answer the first request with one frame.
    async fn answer_once(listener: UnixListener, kind: u8, flags: u8, payload: Vec<u8>) {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
        stream.read_exact(&mut [0; 24]).await.unwrap();
        loop {
            let mut head = [0; 9];
            if stream.read_exact(&mut head).await.is_err() {
                return;
            }
            let len = usize::from(head[1]) << 8 | usize::from(head[2]);
            stream.read_exact(&mut vec![0; len]).await.unwrap();
            if head[3] == HEADERS {
                let id = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
                stream.write_all(&frame(kind, flags, id, &payload)).await.unwrap();
            }
        }
    }

    async fn save_against(kind: u8, flags: u8, payload: Vec<u8>) -> CallError {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        let listener = UnixListener::bind(&socket).unwrap();
        let server = tokio::spawn(answer_once(listener, kind, flags, payload));
        let mut client = VmmClient::new(channel(&socket));
        let call = client.save(v1::SaveRequest::default());
        let error = bounded("save", STATUS_MAX, None, call).await.unwrap_err();
        server.abort();
        error
    }

    /// The HTTP/2 reset reasons tested are NO_ERROR, PROTOCOL_ERROR, INTERNAL_ERROR, STREAM_CLOSED, REFUSED_STREAM,
    /// CANCEL, ENHANCE_YOUR_CALM and INADEQUATE_SECURITY.
    #[tokio::test]
    async fn a_reset_stream_is_an_unknown_outcome() {
        for reason in [0, 1, 2, 5, 7, 8, 11, 12_u32] {
            let error = save_against(RST_STREAM, 0, reason.to_be_bytes().to_vec()).await;
            assert!(matches!(error, CallError::Lost { .. }), "{reason}: {error:?}");
        }
    }

    /// The reply is only `:status 200` and the end of the stream, without a message or a gRPC status.
    #[tokio::test]
    async fn a_truncated_reply_is_an_unknown_outcome() {
        let error = save_against(HEADERS, 5, vec![0x88]).await;
        assert!(matches!(error, CallError::Lost { .. }), "{error:?}");
    }

    #[test]
    fn an_older_leaders_release_cancels_nothing() {
        let release = LastRelease { term: 5, epoch: Epoch(9) };
        assert!(release > LastRelease { term: 5, epoch: Epoch(8) });
        assert!(release > LastRelease { term: 4, epoch: Epoch(10) });
        let (_sender, releases) = watch::channel(Some(release));
        let called = |term, epoch| {
            let mut recall = Cancellation { releases: releases.clone(), term, epoch: Epoch(epoch) };
            futures::FutureExt::now_or_never(async move { recall.called().await }).is_some()
        };
        assert!(called(5, 9) && called(4, 1));
        assert!(!called(6, 9) && !called(5, 10));
    }
}
