//! Turns the replies of a call into one JSON body.

use bellwether_schema::prost_reflect::Value;
use bellwether_schema::{DynamicMessage, FieldJson, Json, Operation, etag_of_bytes};
use bytes::Bytes;

use super::page::Page;
use crate::call::Replies;
use crate::error::ApiError;
use crate::reply::{internal, work};

#[derive(Default)]
pub struct Output {
    pub json: Bytes,
    pub etag: Option<String>,
    /// The task that carries out the request.
    pub task: Option<u64>,
    /// The secret of a new session. It is sent as a cookie, and left out of the body.
    pub cookie: Option<String>,
}

pub async fn collect(
    op: &'static Operation,
    replies: &mut Replies,
    page: Option<Page>,
    wants_cookie: bool,
) -> Result<Output, ApiError> {
    let Some(mut page) = page else {
        let reply = replies.last().await?;
        return work(reply.len(), move || single(op, reply, wants_cookie)).await;
    };
    if let Some(field) = op.paged_field() {
        let reply = replies.last().await?;
        return work(reply.len(), move || {
            let json = page.of_reply(&field, reply)?;
            let etag = (op.http_method == "GET").then(|| etag_of_bytes(&json));
            Ok(Output { etag, json, ..Output::default() })
        })
        .await;
    }
    while !page.is_complete()
        && let Some(item) = replies.next().await?
    {
        page.offer(item)?;
    }
    work(page.len_bytes(), move || Ok(Output { json: page.of_stream()?, ..Output::default() }))
        .await
}

pub fn single(op: &Operation, reply: Bytes, wants_cookie: bool) -> Result<Output, ApiError> {
    let mut reply = DynamicMessage::decode(op.method.output(), reply)?;
    let token = wants_cookie.then(|| reply.take_field_by_name("token")).flatten();
    let cookie = token.and_then(|token| token.as_str().map(str::to_owned));
    let json = match op.body_field() {
        Some(field) => serde_json::to_vec(&FieldJson(&reply, &field)),
        None => serde_json::to_vec(&Json(&reply)),
    };
    let json = Bytes::from(json.map_err(internal)?);
    let has_etag = op.http_method == "GET" && !op.method.is_server_streaming();
    let etag =
        has_etag.then(|| if op.is_resource() { op.etag(&reply) } else { etag_of_bytes(&json) });
    let task = op.task_field().and_then(|field| match &*reply.get_field(&field) {
        Value::List(tasks) => tasks.first()?.as_u64(),
        task => task.as_u64().filter(|task| *task != 0),
    });
    Ok(Output { json, etag, task, cookie })
}

/// Converts one message of a stream to JSON.
pub fn message_json(op: &Operation, message: Bytes) -> Result<String, ApiError> {
    let message = DynamicMessage::decode(op.method.output(), message)?;
    serde_json::to_string(&Json(&message)).map_err(internal)
}
