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
            let etag = if op.http_method == "GET" { Some(etag_of_bytes(&json)) } else { None };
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
    let cookie = if wants_cookie { take_token(&mut reply) } else { None };
    let json = match op.body_field() {
        Some(field) => serde_json::to_vec(&FieldJson(&reply, &field)),
        None => serde_json::to_vec(&Json(&reply)),
    };
    let json = Bytes::from(json.map_err(internal)?);
    Ok(Output { etag: etag_of(op, &reply, &json), task: task_of(op, &reply), json, cookie })
}

fn take_token(reply: &mut DynamicMessage) -> Option<String> {
    let token = reply.take_field_by_name("token")?;
    Some(token.as_str()?.to_owned())
}

fn etag_of(op: &Operation, reply: &DynamicMessage, json: &Bytes) -> Option<String> {
    if op.http_method != "GET" || op.method.is_server_streaming() {
        return None;
    }
    if op.is_resource() { Some(op.etag(reply)) } else { Some(etag_of_bytes(json)) }
}

fn task_of(op: &Operation, reply: &DynamicMessage) -> Option<u64> {
    let field = op.task_field()?;
    match &*reply.get_field(&field) {
        Value::List(tasks) => tasks.first()?.as_u64(),
        Value::U64(0) => None,
        task => task.as_u64(),
    }
}

/// Converts one message of a stream to JSON.
pub fn message_json(op: &Operation, message: Bytes) -> Result<String, ApiError> {
    let message = DynamicMessage::decode(op.method.output(), message)?;
    serde_json::to_string(&Json(&message)).map_err(internal)
}
