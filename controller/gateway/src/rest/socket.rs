//! Serves client-streaming RPCs as WebSockets, with one JSON message in each text frame. `Vnc` sends its data in binary
//! frames instead, as browser-based VNC viewers expect.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bellwether_proto::v1::{UploadFrame, VncInput, VncOutput};
use bellwether_schema::{DynamicMessage, ErrorCode, Operation};
use bytes::Bytes;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use http::header::{
    CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{Response, StatusCode};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use prost::Message as _;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::CapacityError;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use tonic::body::Body;

use super::events::KEEP_ALIVE;
use super::input::{self, Fields};
use super::output::message_json;
use crate::call::Call;
use crate::error::ApiError;
use crate::limits::Slot;
use crate::reply;
use crate::request::{BODY_TIMEOUT, Head, UNAUTHENTICATED_LEN_MAX, large_from_stranger, too_slow};

/// From RFC 6455, section 1.3.
const ACCEPT_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// The size limit of a WebSocket message: enough for 1 MiB of data in hexadecimal, plus the other fields.
const MESSAGE_LEN_MAX: usize = (2 << 20) + 4096;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// Accepts the WebSocket handshake. The RPC is called only afterwards, so that its errors reach the client: a browser
/// cannot read why a handshake failed.
pub fn accept(
    call: Call,
    op: &'static Operation,
    mut head: Head,
    fields: Fields,
    slot: Arc<Slot>,
    is_known: bool,
) -> Result<Response<Body>, ApiError> {
    let from_url = input::merge(DynamicMessage::new(op.method.input()), &fields)?;
    let upgrade = head.parts.extensions.remove::<OnUpgrade>();
    let key = head.header(SEC_WEBSOCKET_KEY);
    let is_handshake = head.names(UPGRADE, "websocket")
        && head.header(SEC_WEBSOCKET_VERSION) == "13"
        && !key.is_empty();
    let upgrade = match upgrade {
        Some(upgrade) if is_handshake => upgrade,
        _ => return Err(ApiError::new(ErrorCode::UpgradeRequired, "this path is a WebSocket")),
    };
    // Send the first request without waiting for the client: a console shows output before anything is typed, and in
    // RFB the server speaks first.
    let first = if op.name() == "Console" || is_vnc(op) { Some(from_url) } else { None };
    tokio::spawn(async move {
        let _slot = slot;
        if let Ok(upgraded) = upgrade.await {
            let limit = Some(if is_known { MESSAGE_LEN_MAX } else { UNAUTHENTICATED_LEN_MAX });
            let config = WebSocketConfig::default().max_message_size(limit).max_frame_size(limit);
            let socket =
                Socket::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config));
            relay(call, op, socket.await, first, fields).await;
        }
    });
    let accept = digest(&SHA1_FOR_LEGACY_USE_ONLY, format!("{key}{ACCEPT_SUFFIX}").as_bytes());
    let mut response = reply::empty(StatusCode::SWITCHING_PROTOCOLS);
    reply::set(&mut response, CONNECTION, "upgrade");
    reply::set(&mut response, UPGRADE, "websocket");
    reply::set(&mut response, SEC_WEBSOCKET_ACCEPT, &BASE64_STANDARD.encode(accept));
    Ok(response)
}

fn is_vnc(op: &Operation) -> bool {
    op.name() == "Vnc"
}

async fn relay(
    call: Call,
    op: &Operation,
    socket: Socket,
    first: Option<DynamicMessage>,
    fields: Fields,
) {
    let (mut output, mut input) = socket.split();
    let (requests, queue) = mpsc::channel(1);
    let result = tokio::select! {
        result = pass_requests(op, &mut input, requests, first, &fields) => result,
        result = pass_replies(call, op, queue, &mut output) => result,
    };
    let close = async {
        if let Err(error) = result {
            output.send(Message::text(error.json())).await?;
        }
        let frame = CloseFrame { code: CloseCode::Normal, reason: "".into() };
        // Sending fails if the client has closed the WebSocket first. In that case, the next read sends the reply to
        // the client's close frame.
        let _sent = output.send(Message::Close(Some(frame))).await;
        while input.next().await.transpose()?.is_some() {}
        Ok::<(), Error>(())
    };
    let _closed = timeout(CLOSE_TIMEOUT, close).await;
}

/// Forwards the client's messages to the call, until the client disconnects.
async fn pass_requests(
    op: &Operation,
    input: &mut SplitStream<Socket>,
    requests: mpsc::Sender<Bytes>,
    first: Option<DynamicMessage>,
    fields: &Fields,
) -> Result<(), ApiError> {
    let mut next = match first {
        Some(first) => Some(first),
        None => {
            let first = timeout(BODY_TIMEOUT, read(op, input)).await.map_err(|_| too_slow())??;
            first.map(|first| input::merge(first, fields)).transpose()?
        }
    };
    if op.name() == "Upload"
        && let Some(first) = &mut next
    {
        let mut frame: UploadFrame = first.transcode_to()?;
        frame.header.iter_mut().for_each(super::transfer::detect_by_default);
        *first = DynamicMessage::decode(op.method.input(), frame.encode_to_vec().as_slice())?;
    }
    while let Some(request) = next {
        // Ignore a send error: if the call has stopped accepting requests, its reply stream says why.
        let _sent = requests.send(request.encode_to_vec().into()).await;
        next = read(op, input).await?;
    }
    Ok(())
}

async fn read(
    op: &Operation,
    input: &mut SplitStream<Socket>,
) -> Result<Option<DynamicMessage>, ApiError> {
    loop {
        return match input.next().await {
            Some(Ok(Message::Text(json))) => input::parse(op, json.as_bytes()).map(Some),
            Some(Ok(Message::Binary(data))) if is_vnc(op) => {
                let encoded = VncInput { vm: String::new(), data: data.into() }.encode_to_vec();
                Ok(Some(DynamicMessage::decode(op.method.input(), encoded.as_slice())?))
            }
            Some(Ok(Message::Binary(_))) => {
                Err(ApiError::invalid("the frame is binary; send JSON in text frames"))
            }
            Some(Err(Error::Capacity(CapacityError::MessageTooLong {
                max_size: UNAUTHENTICATED_LEN_MAX,
                ..
            }))) => Err(large_from_stranger()),
            Some(Err(Error::Capacity(_))) => Err(ApiError::new(
                ErrorCode::TooLarge,
                format!("the message is larger than {MESSAGE_LEN_MAX} bytes"),
            )),
            Some(Ok(Message::Close(_)) | Err(_)) | None => Ok(None),
            Some(Ok(_)) => continue,
        };
    }
}

/// Forwards the call's replies to the client, until the call ends.
async fn pass_replies(
    call: Call,
    op: &Operation,
    queue: mpsc::Receiver<Bytes>,
    output: &mut SplitSink<Socket, Message>,
) -> Result<(), ApiError> {
    let mut replies = call.send_all(ReceiverStream::new(queue).boxed()).await?;
    loop {
        let frame = match timeout(KEEP_ALIVE, replies.next()).await {
            Err(_) => Message::Ping(Bytes::new()),
            Ok(reply) => match reply? {
                Some(reply) => frame_of(op, reply)?,
                None => return Ok(()),
            },
        };
        if output.send(frame).await.is_err() {
            return Ok(());
        }
    }
}

fn frame_of(op: &Operation, reply: Bytes) -> Result<Message, ApiError> {
    if is_vnc(op) {
        let output = VncOutput::decode(reply.clone())?;
        if output.notice.is_empty() {
            return Ok(Message::binary(output.data));
        }
    }
    Ok(Message::text(message_json(op, reply)?))
}
