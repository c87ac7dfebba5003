//! Sends the replies of a streaming RPC as server-sent events.

use std::time::Duration;

use bellwether_schema::Operation;
use bytes::Bytes;
use futures::stream;
use http::Response;
use tonic::body::Body;

use super::output::message_json;
use super::page::Page;
use crate::call::Replies;
use crate::error::ApiError;
use crate::reply;

/// The interval between keep-alive writes. Proxies close idle connections, and only a write detects a disconnected
/// client.
pub const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// Streams the replies as server-sent events. The filters of `page` apply, but its paging does not.
pub fn respond(op: &'static Operation, replies: Replies, page: Option<Page>) -> Response<Body> {
    let events = stream::unfold(Some((replies, page)), move |open| async move {
        let (mut replies, page) = open?;
        let next = tokio::time::timeout(KEEP_ALIVE, next(op, &mut replies, page.as_ref())).await;
        let (event, open) = match next {
            Err(_) => (": keep-alive\n\n".into(), Some((replies, page))),
            Ok(Ok(Some(json))) => (format!("data: {json}\n\n"), Some((replies, page))),
            // Browsers ignore an event without data.
            Ok(Ok(None)) => ("event: end\ndata: {}\n\n".into(), None),
            Ok(Err(error)) => (format!("event: error\ndata: {}\n\n", error.json()), None),
        };
        Some((Ok(Bytes::from(event)), open))
    });
    let mut response = reply::streamed("text/event-stream", events);
    // Otherwise nginx buffers the events.
    reply::set(&mut response, "x-accel-buffering", "no");
    response
}

async fn next(
    op: &Operation,
    replies: &mut Replies,
    page: Option<&Page>,
) -> Result<Option<String>, ApiError> {
    while let Some(message) = replies.next().await? {
        if page.map_or(Ok(true), |page| page.selects(&message))? {
            return message_json(op, message).map(Some);
        }
    }
    Ok(None)
}
