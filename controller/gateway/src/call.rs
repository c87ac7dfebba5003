//! Calls the controller's in-process gRPC services, passing the messages as encoded bytes.

use bellwether_schema::{ErrorCode, Operation, REPLAYED_HEADER, operation};
use bytes::{Buf, BufMut, Bytes};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use http::header::{AUTHORIZATION, COOKIE, HOST};
use http::uri::PathAndQuery;
use http::{Extensions, HeaderMap, HeaderValue, Request, Response, Version};
use http_body_util::Full;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::MetadataMap;
use tonic::{Status, Streaming};
use tower::ServiceExt;

use crate::error::ApiError;
use crate::request::{Head, read_body};
use crate::{Api, Gateway, WebClient, reply, session};

/// The size limit of a reply. It is large enough for a list of all VMs of the largest cluster.
const REPLY_LEN_MAX: usize = 256 << 20;
/// The size of the largest message that the services accept, including gRPC's 5-byte prefix.
const GRPC_REQUEST_LEN_MAX: usize = (4 << 20) + 5;

/// A call that has not been made yet.
pub struct Call {
    api: Api,
    op: &'static Operation,
    headers: HeaderMap,
    client: WebClient,
}

/// The replies of a call.
pub struct Replies {
    op: &'static Operation,
    messages: Streaming<Bytes>,
    /// The reply was stored for an earlier request with the same idempotency key.
    pub replayed: bool,
}

impl Call {
    pub fn new(gateway: &Gateway, op: &'static Operation, head: &Head) -> Self {
        let mut headers = HeaderMap::new();
        for name in ["idempotency-key", "if-match"] {
            if let Some(value) = head.parts.headers.get(name) {
                headers.insert(name, value.clone());
            }
        }
        // Send no secret to a public RPC, because an expired session must not block the next login.
        let secret = if op.permission == "public" { None } else { session::secret(head) };
        if let Some(Ok(mut value)) = secret.map(|it| HeaderValue::try_from(format!("Bearer {it}")))
        {
            value.set_sensitive(true);
            headers.insert(AUTHORIZATION, value);
        }
        Self { api: gateway.api.clone(), op, headers, client: WebClient { address: head.address } }
    }

    pub async fn send(self, request: impl Into<Bytes>) -> Result<Replies, ApiError> {
        self.send_all(stream::iter([request.into()]).boxed()).await
    }

    pub async fn send_all(self, requests: BoxStream<'static, Bytes>) -> Result<Replies, ApiError> {
        let Self { api, op, headers, client } = self;
        let mut extensions = Extensions::new();
        extensions.insert(client);
        let metadata = MetadataMap::from_headers(headers);
        let request = tonic::Request::from_parts(metadata, extensions, Requests(requests));
        let path = PathAndQuery::from_static(&op.grpc_path);
        let mut grpc = Grpc::new(api).max_decoding_message_size(REPLY_LEN_MAX);
        grpc.ready().await.map_err(reply::internal)?;
        let response = grpc.streaming(request, path, Raw).await;
        let response = response.map_err(|status| ApiError::of(&status, op.read_only))?;
        let replayed = response.metadata().contains_key(REPLAYED_HEADER);
        Ok(Replies { op, messages: response.into_inner(), replayed })
    }
}

impl Replies {
    /// Returns the next message. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        // Yield to the runtime: an in-process stream is always ready, and would starve other requests.
        tokio::task::coop::consume_budget().await;
        self.messages.message().await.map_err(|status| ApiError::of(&status, self.op.read_only))
    }

    /// Waits for the end of the call, and returns its last message.
    pub async fn last(&mut self) -> Result<Bytes, ApiError> {
        let mut last = None;
        while let Some(message) = self.next().await? {
            last = Some(message);
        }
        let ended = || Status::unknown("the call ended without a reply");
        last.ok_or_else(|| ApiError::of(&ended(), self.op.read_only))
    }
}

/// Forwards a native gRPC request, such as one that `bell` sends with a token. The session cookie is ignored here.
pub async fn pass_through(
    gateway: &Gateway,
    head: Head,
    body: Body,
) -> Result<Response<Body>, ApiError> {
    let is_known = !session::uses_cookie(&head) && gateway.knows(session::secret(&head));
    let Head { parts, address } = head;
    let op = if parts.method == http::Method::POST { operation(parts.uri.path()) } else { None };
    let text =
        "this port does not serve that call; check that `bell` is not newer than the controllers";
    let op = op.ok_or_else(|| ApiError::new(ErrorCode::Unimplemented, text))?;
    let mut request = Request::new(if op.method.is_client_streaming() {
        body
    } else {
        Body::new(Full::new(read_body(body, GRPC_REQUEST_LEN_MAX, is_known).await?))
    });
    *request.method_mut() = parts.method;
    *request.uri_mut() = PathAndQuery::from_static(&op.grpc_path).into();
    *request.version_mut() = Version::HTTP_2;
    request.extensions_mut().insert(WebClient { address });
    for (name, value) in &parts.headers {
        if !name.as_str().starts_with("bellwether-") && name != COOKIE && name != HOST {
            request.headers_mut().append(name, value.clone());
        }
    }
    let Ok(response) = gateway.api.clone().oneshot(request).await;
    Ok(response)
}

/// Wraps the request stream to hide its lifetime, because the compiler otherwise cannot prove that the call is `Send`.
struct Requests(BoxStream<'static, Bytes>);

impl Stream for Requests {
    type Item = Bytes;

    fn poll_next(
        mut self: std::pin::Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Bytes>> {
        self.0.poll_next_unpin(context)
    }
}

/// A gRPC codec that leaves messages encoded, so that a large one can be decoded on another thread.
pub struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, input: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(input.copy_to_bytes(input.remaining())))
    }
}
