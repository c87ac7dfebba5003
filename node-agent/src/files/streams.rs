//! Connects gRPC streams to the threads that do the work.

use std::time::Duration;

use bellwether_proto::v1;
use bellwether_volume::{self as volume, Frame, Progress, VolumeError};
use futures::{StreamExt, future, stream};
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::Replies;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for unexpected frames after the last frame of an upload. There is no wait if the caller ends its
/// stream.
const END_WAIT: Duration = Duration::from_secs(1);

/// Returns a progress callback and the receiver of its reports. Once the receiver is dropped, the callback fails, which
/// cancels the work.
pub(super) fn progress_channel()
-> (impl Fn(Progress) -> volume::Result<()> + Send, watch::Receiver<Progress>) {
    let (sender, receiver) = watch::channel(Progress::default());
    (move |progress| sender.send(progress).map_err(|_| VolumeError::Cancelled), receiver)
}

/// Streams the work's latest progress. The first message is sent at once, and more follow at intervals, even while the
/// work is blocked. The last message is the result.
pub(super) fn with_progress(
    work: impl Future<Output = Result<v1::FileProgress, Status>> + Send + 'static,
    reports: watch::Receiver<Progress>,
) -> Replies<v1::FileProgress> {
    let mut ticks = interval(PROGRESS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let replies = stream::unfold(Some((Box::pin(work), ticks, reports)), |state| async move {
        let (mut work, mut ticks, reports) = state?;
        tokio::select! {
            biased;
            result = &mut work => Some((result, None)),
            _ = ticks.tick() => {
                let Progress { bytes, total_bytes } = *reports.borrow();
                let progress = v1::FileProgress { bytes, total_bytes, ..Default::default() };
                Some((Ok(progress), Some((work, ticks, reports))))
            }
        }
    });
    // Fuse the stream, because the gRPC encoder may poll it again after its end.
    replies.fuse().boxed()
}

pub(super) fn finished(bytes: u64) -> v1::FileProgress {
    v1::FileProgress { bytes, total_bytes: bytes, done: true, incomplete: false }
}

/// Sends the frames that the work produces, and its error if it fails.
pub(super) fn with_frames(
    work: impl Future<Output = Result<(), Status>> + Send + 'static,
    frames: mpsc::Receiver<v1::DataFrame>,
) -> Replies<v1::DataFrame> {
    let frames = ReceiverStream::new(frames).map(Ok::<_, Status>);
    let failure = stream::once(work).filter_map(|result| future::ready(result.err().map(Err)));
    stream::select(frames, failure).boxed()
}

/// The first message of an upload.
pub(super) async fn upload_header(
    messages: &mut Streaming<v1::WriteFileFrame>,
) -> Result<v1::WriteFileFrame, Status> {
    match messages.message().await? {
        Some(v1::WriteFileFrame { resumable: false, offset: 1.., .. }) => {
            Err(Status::invalid_argument("only a resumable upload can begin at an offset"))
        }
        Some(header @ v1::WriteFileFrame { data: None, .. }) => Ok(header),
        _ => Err(Status::invalid_argument("an upload must begin with its file, and no data")),
    }
}

/// Passes the frames of an upload to its writer. If the writer fails or the stream ends early, this returns `Ok` and
/// the writer reports the error.
pub(super) async fn receive(
    mut messages: Streaming<v1::WriteFileFrame>,
    writer: mpsc::Sender<Frame>,
) -> Result<(), Status> {
    loop {
        let message = tokio::select! {
            message = messages.message() => message?,
            () = writer.closed() => None,
        };
        let Some(message) = message else { return Ok(()) };
        let (None, Some(data)) = (message.file, message.data) else {
            return Err(Status::invalid_argument(
                "after the first message of an upload, each must have data and no file",
            ));
        };
        let v1::DataFrame { offset, data, total_bytes, last, .. } = data;
        if last && timeout(END_WAIT, messages.message()).await.unwrap_or(Ok(None))?.is_some() {
            return Err(Status::invalid_argument("the upload continues after its last frame"));
        }
        if writer.send(Frame { offset, data, total_bytes, last }).await.is_err() || last {
            return Ok(());
        }
    }
}
