//! gRPC bodies as bytes. Each message has a prefix: a compression flag, and its length in four bytes.

use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::Bytes;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower::Service;

/// The size limit of a message. It equals tonic's limit.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;
const PREFIX_LEN: usize = 5;
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn send(mut routes: Routes, request: Request<Body>) -> Response<Body> {
    let Ok(response) = routes.call(request).await;
    response
}

/// Calls a unary RPC, and returns its encoded reply.
pub async fn unary(routes: Routes, request: Request<Body>) -> Result<Bytes, Status> {
    let (parts, body) = send(routes, request).await.into_parts();
    if let Some(status) = Status::from_header_map(&parts.headers) {
        return Err(status);
    }
    let body = body.collect().await?;
    match body.trailers().and_then(Status::from_header_map) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => last_message(body.to_bytes()).ok_or_else(|| Status::internal("the reply is empty")),
    }
}

fn body_of(frames: impl Stream<Item = Result<Frame<Bytes>, Status>> + Send + 'static) -> Body {
    Body::new(StreamBody::new(frames))
}

/// The length of the first message, if its prefix is complete.
fn length(bytes: &[u8]) -> Option<usize> {
    let [_, length @ ..] = *bytes.first_chunk::<PREFIX_LEN>()?;
    Some(u32::from_be_bytes(length) as usize)
}

fn framed(message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX).to_be_bytes();
    Bytes::from([&[0_u8][..], &length[..], message].concat())
}

/// The last gRPC message in `bytes`; `None` if it is incomplete. A handler never splits a message across the data
/// frames of its reply.
pub fn last_message(mut bytes: Bytes) -> Option<Bytes> {
    loop {
        let end = length(&bytes).map(|it| PREFIX_LEN + it).filter(|end| *end <= bytes.len())?;
        let message = bytes.split_to(end).slice(PREFIX_LEN..);
        if bytes.is_empty() {
            return Some(message);
        }
    }
}

/// Reads the first message of a request. Returns that message, and a body that still yields all messages, including the
/// first.
pub async fn first_message(mut body: Body, bytes_max: usize) -> Result<(Bytes, Body), Status> {
    let read = tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, read_ahead(&mut body, bytes_max)).await;
    let (read, end) = read.map_err(|_| {
        let seconds = FIRST_MESSAGE_TIMEOUT.as_secs();
        Status::invalid_argument(format!(
            "the request's first message did not arrive within {seconds} s"
        ))
    })??;
    let first = read.slice(PREFIX_LEN..end);
    Ok((first, body_of(stream::iter([Ok(Frame::data(read))]).chain(BodyStream::new(body)))))
}

/// Reads a single-message request to its end, because tonic calls the handler only once the request has ended. Returns
/// the first message, and a body that contains only that message.
pub async fn only_message(body: Body, bytes_max: usize) -> Result<(Bytes, Body), Status> {
    let deadline = Instant::now() + FIRST_MESSAGE_TIMEOUT;
    let (first, mut rest) = first_message(body, bytes_max).await?;
    let to_the_end = async {
        while rest.frame().await.transpose()?.is_some() {
            tokio::task::coop::consume_budget().await;
        }
        Ok::<(), Status>(())
    };
    tokio::time::timeout_at(deadline, to_the_end).await.map_err(|_| {
        let seconds = FIRST_MESSAGE_TIMEOUT.as_secs();
        Status::invalid_argument(format!("the request did not end within {seconds} s"))
    })??;
    let body = request_body(&first);
    Ok((first, body))
}

/// Returns the bytes read, and the offset at which the first message ends.
async fn read_ahead(body: &mut Body, bytes_max: usize) -> Result<(Bytes, usize), Status> {
    let mut read: Vec<u8> = Vec::new();
    loop {
        match length(&read) {
            Some(_) if read[0] != 0 => {
                return Err(Status::unimplemented("compressed requests are not supported"));
            }
            Some(length) if length > bytes_max => {
                return Err(Status::out_of_range(format!(
                    "the request is too large: it has {length} bytes, and the limit is {bytes_max}"
                )));
            }
            Some(length) if read.len() >= PREFIX_LEN + length => {
                return Ok((read.into(), PREFIX_LEN + length));
            }
            _ => {}
        }
        match body.frame().await.transpose()?.map(Frame::into_data) {
            Some(Ok(data)) => read.extend_from_slice(&data),
            _ => {
                return Err(Status::invalid_argument("the request ended before its first message"));
            }
        }
    }
}

/// A request body of one message.
pub fn request_body(message: &[u8]) -> Body {
    Body::new(Full::new(framed(message)))
}

pub fn trailers(status: &Status) -> Frame<Bytes> {
    let mut headers = HeaderMap::new();
    if status.add_header(&mut headers).is_err() {
        headers.insert(Status::GRPC_STATUS, HeaderValue::from(status.code() as i32));
    }
    Frame::trailers(headers)
}

/// A successful response of one message.
pub fn reply(message: &[u8]) -> Response<Body> {
    let frames = [Frame::data(framed(message)), trailers(&Status::ok(""))];
    let mut response = Response::new(body_of(stream::iter(frames.map(Ok))));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(http::header::CONTENT_TYPE, grpc);
    response
}

/// Passes the body through until `end` yields a final frame or error.
pub fn until(
    body: Body,
    end: impl Future<Output = Result<Frame<Bytes>, Status>> + Send + 'static,
) -> Body {
    body_of(stream::unfold(Some((body, Box::pin(end))), |open| async move {
        let (mut body, mut end) = open?;
        let frame = tokio::select! {
            biased;
            last = &mut end => return Some((last, None)),
            frame = body.frame() => frame?,
        };
        let is_data = frame.as_ref().is_ok_and(Frame::is_data);
        let rest = if is_data { Some((body, end)) } else { None };
        Some((frame, rest))
    }))
}

/// Wraps a response body, so that `ended` is called with the status and the last message before the client receives the
/// status.
pub fn observed<F: Future<Output = ()> + Send + 'static>(
    body: Body,
    ended: impl FnOnce(Status, Option<Bytes>) -> F + Send + 'static,
) -> Body {
    body_of(stream::unfold(Some((body, ended, None::<Bytes>)), |open| async move {
        let (mut body, ended, last) = open?;
        let frame = body.frame().await?;
        let status = match &frame {
            Ok(frame) => frame.trailers_ref().and_then(Status::from_header_map),
            Err(status) => Some(status.clone()),
        };
        let Some(status) = status else {
            let data = frame.as_ref().ok().and_then(Frame::data_ref).cloned();
            return Some((frame, Some((body, ended, data.or(last)))));
        };
        ended(status, last.and_then(last_message)).await;
        Some((frame, None))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_pieces(bytes: &[u8]) -> Body {
        let pieces: Vec<_> = bytes.chunks(2).map(Bytes::copy_from_slice).collect();
        body_of(stream::iter(pieces).map(|piece| Ok(Frame::data(piece))))
    }

    #[tokio::test]
    async fn the_first_message_is_read_and_still_delivered() {
        let both = [framed(b"first!"), framed(b"second")].concat();
        let (first, body) = first_message(in_pieces(&both), 6).await.unwrap();
        assert_eq!(first, "first!");
        let delivered = body.collect().await.unwrap().to_bytes();
        assert_eq!(delivered, both);
        assert_eq!(last_message(delivered).unwrap(), "second");
    }

    #[tokio::test]
    async fn only_the_first_message_is_forwarded_and_only_after_the_body_ends() {
        let both = [framed(b"first!"), framed(b"second")].concat();
        let (_, body) = only_message(in_pieces(&both), 6).await.unwrap();
        assert_eq!(body.collect().await.unwrap().to_bytes(), framed(b"first!"));
        let open = stream::iter([Ok(Frame::data(framed(b"first!")))]).chain(stream::pending());
        assert!(futures::FutureExt::now_or_never(only_message(body_of(open), 6)).is_none());
    }

    #[tokio::test]
    async fn a_bad_first_message_is_refused() {
        let cases: [(&[u8], Code); 4] = [
            (&[], Code::InvalidArgument),
            (&[0, 0, 0, 0, 2, 9], Code::InvalidArgument),
            (&[0, 255, 255, 255, 255], Code::OutOfRange),
            (&[1, 0, 0, 0, 0], Code::Unimplemented),
        ];
        for (bytes, code) in cases {
            assert_eq!(first_message(in_pieces(bytes), 6).await.unwrap_err().code(), code);
        }
    }
}
