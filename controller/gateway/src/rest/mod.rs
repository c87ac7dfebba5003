//! REST: turns an HTTP request into a call, and its replies into a response.

mod events;
mod input;
mod output;
mod page;
mod route;
mod socket;
mod transfer;

use std::sync::{Arc, OnceLock};

use bellwether_proto::v1::ScreenshotReply;
use bellwether_schema::{ErrorCode, Operation, REPLAYED_HEADER, etag_of_bytes, openapi};
use bytes::Bytes;
use http::header::{LOCATION, ORIGIN};
use http::{Method, Response, StatusCode};
use prost::Message;
use tonic::body::Body;

use crate::call::Call;
use crate::error::ApiError;
use crate::limits::Slot;
use crate::request::Head;
use crate::{Gateway, reply, session};
use output::Output;
use page::Page;

pub async fn answer(
    gateway: &Gateway,
    head: Head,
    body: Body,
    slot: Arc<Slot>,
) -> Result<Response<Body>, ApiError> {
    if head.path() == "/api/v1/openapi.json" {
        return description(&head).await;
    }
    let (op, path_values) = route::find(&head.parts.method, head.path())?;
    if op.permission != "public" {
        session::check_csrf(&head, gateway.public_url.as_deref())?;
    }
    let call = Call::new(gateway, op, &head);
    if op.method.is_client_streaming() && head.parts.method == Method::POST {
        return transfer::upload(gateway, call, op, &head, body, slot).await;
    }
    let mut query = head.query();
    let page = Page::take_from(op, &mut query)?;
    let fields = input::fields(op, query, path_values)?;
    if op.method.is_client_streaming() {
        let is_known = gateway.knows(session::secret(&head));
        return socket::accept(call, op, head, fields, slot, is_known);
    }
    let request = input::read(gateway, op, &head, body, &fields).await?;
    let wants_cookie = op.permission == "public" && input::is_true(&request, "cookie");
    if wants_cookie && head.parts.headers.contains_key(ORIGIN) {
        session::check_origin(&head, gateway.public_url.as_deref())?;
    }
    let as_events = op.method.is_server_streaming() && head.wants_events();
    if !as_events && input::is_true(&request, "follow") {
        return Err(ApiError::invalid("`follow` never ends; send `Accept: text/event-stream`"));
    }
    // In a plain body, the skipped bytes would look like zeros.
    if !as_events && op.is_download() && request.has_field_by_name("offset") {
        return Err(ApiError::invalid(
            "a plain body is always the whole file; omit `offset`, or give `version` too and send `Accept: text/event-stream`",
        ));
    }

    let mut replies = call.send(request.encode_to_vec()).await?;
    if !as_events && op.is_download() {
        return transfer::download(&request, replies).await;
    }
    if op.name() == "Screenshot" {
        return Ok(reply::full("image/png", ScreenshotReply::decode(replies.last().await?)?.png));
    }
    if as_events || op.stream == "endless" {
        return Ok(events::respond(op, replies, page));
    }
    let output = output::collect(op, &mut replies, page, wants_cookie).await?;
    let mut response = respond(op, &head, output).await?;
    if replies.replayed {
        reply::set(&mut response, REPLAYED_HEADER, "true");
    }
    Ok(response)
}

async fn respond(op: &Operation, head: &Head, output: Output) -> Result<Response<Body>, ApiError> {
    let Output { json, etag, task, cookie } = output;
    let mut response = match etag {
        // Do not compress secrets, because the compressed length leaks information about the contents.
        _ if op.secret_reply => reply::full(reply::JSON, json),
        Some(etag) => {
            reply::unless_unchanged(head, &etag, reply::compressed(head, reply::JSON, json)).await?
        }
        None => reply::compressed(head, reply::JSON, json).await?,
    };
    if let Some(task) = task {
        *response.status_mut() = StatusCode::ACCEPTED;
        reply::set(&mut response, LOCATION, &format!("/api/v1/tasks/{task}"));
    }
    if let Some(secret) = cookie {
        session::set_cookie(&mut response, &secret);
    } else if op.name() == "Logout" && session::uses_cookie(head) {
        session::set_cookie(&mut response, "");
    }
    Ok(response)
}

async fn description(head: &Head) -> Result<Response<Body>, ApiError> {
    static DESCRIPTION: OnceLock<(Bytes, String)> = OnceLock::new();
    head.require_get()?;
    let build = || {
        let json = Bytes::from(openapi().to_string());
        let etag = etag_of_bytes(&json);
        (json, etag)
    };
    let (json, etag) = reply::work(usize::MAX, move || Ok(DESCRIPTION.get_or_init(build))).await?;
    reply::unless_unchanged(head, etag, reply::compressed(head, reply::JSON, json.clone())).await
}

fn no_such_path() -> ApiError {
    let text = "the API has no such path; check the names in it, and that the client is of the controller's release";
    ApiError::new(ErrorCode::NotFound, text)
        .with_header(http::header::LINK, "</api/v1/openapi.json>; rel=\"service-desc\"")
}
