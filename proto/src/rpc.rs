//! The code that all RPCs share.
//!
//! tonic is generic over the message types, so each program would compile tonic's framing code once for every RPC. This
//! module uses tonic with bytes and boxed messages instead, and `build.rs` makes the generated clients and servers call
//! this module. Each message's encoder and decoder is compiled once, in this crate.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;

use prost::bytes::Buf;
use tonic::client::GrpcService;
use tonic::codec::{DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::tokio_stream::{Stream, StreamExt};
use tonic::codegen::{Body, BoxStream, Bytes, StdError, http};
use tonic::server::{Grpc, ServerStreamingService, UnaryService};
use tonic::{Request, Response, Status};

pub(crate) trait Encode: Send + Sync + 'static {
    fn write(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError>;
}

pub(crate) trait Decode: Sized + Send + Sync + 'static {
    fn read(bytes: Bytes) -> Result<Self, prost::DecodeError>;
}

macro_rules! wire {
    ($($message:ident),*) => {$(
        impl crate::rpc::Encode for $message {
            fn write(&self, buffer: &mut tonic::codec::EncodeBuf<'_>) -> Result<(), prost::EncodeError> {
                prost::Message::encode(self, buffer)
            }
        }

        impl crate::rpc::Decode for $message {
            fn read(bytes: tonic::codegen::Bytes) -> Result<Self, prost::DecodeError> {
                prost::Message::decode(bytes)
            }
        }
    )*};
}

pub(crate) use wire;

pub(crate) struct AnyMessage(Box<dyn Encode>);
struct Replies(BoxStream<AnyMessage>);

impl Encode for AnyMessage {
    fn write(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError> {
        self.0.write(buffer)
    }
}

impl Decode for Bytes {
    fn read(bytes: Bytes) -> Result<Self, prost::DecodeError> {
        Ok(bytes)
    }
}

fn boxed<M: Encode>(message: M) -> AnyMessage {
    AnyMessage(Box::new(message))
}

fn decoded<M: Decode>(bytes: Bytes) -> Result<M, Status> {
    M::read(bytes).map_err(undecodable)
}

fn undecodable(error: prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}

/// A codec that encodes messages of type `E`, and decodes messages of type `D`.
pub(crate) struct Codec<E, D>(PhantomData<fn(E) -> D>);

pub(crate) struct Half<M>(PhantomData<fn() -> M>);

impl<E, D> Default for Codec<E, D> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<E: Encode, D: Decode> tonic::codec::Codec for Codec<E, D> {
    type Encode = E;
    type Decode = D;
    type Encoder = Half<E>;
    type Decoder = Half<D>;

    fn encoder(&mut self) -> Half<E> {
        Half(PhantomData)
    }

    fn decoder(&mut self) -> Half<D> {
        Half(PhantomData)
    }
}

impl<M: Encode> Encoder for Half<M> {
    type Item = M;
    type Error = Status;

    fn encode(&mut self, message: M, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.write(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl<M: Decode> Decoder for Half<M> {
    type Item = M;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<M>, Status> {
        decoded(buffer.copy_to_bytes(buffer.remaining())).map(Some)
    }
}

type Shared = Codec<AnyMessage, Bytes>;

/// A client's unary call.
pub(crate) async fn call<T, Req: Encode, Res: Decode>(
    client: &mut tonic::client::Grpc<T>,
    request: Request<Req>,
    path: PathAndQuery,
    _: Codec<Req, Res>,
) -> Result<Response<Res>, Status>
where
    T: GrpcService<tonic::body::Body>,
    T::ResponseBody: Body + Send + 'static,
    <T::ResponseBody as Body>::Error: Into<StdError>,
{
    let reply = client.unary(request.map(boxed), path, Shared::default()).await?;
    let (metadata, bytes, extensions) = reply.into_parts();
    Ok(Response::from_parts(metadata, decoded(bytes)?, extensions))
}

/// Builds the `tonic::server::Grpc` that frames a generated server's messages, with that server's compression settings
/// and size limits.
macro_rules! server {
    ($it:ident) => {
        tonic::server::Grpc::new(crate::rpc::Codec::default())
            .apply_compression_config(
                $it.accept_compression_encodings,
                $it.send_compression_encodings,
            )
            .apply_max_message_size_config(
                $it.max_decoding_message_size,
                $it.max_encoding_message_size,
            )
    };
}

pub(crate) use server;

type Pending<'a, T> = Pin<Box<dyn Future<Output = Result<Response<T>, Status>> + Send + 'a>>;
type Method<T, Req, Res> = for<'a> fn(&'a T, Request<Req>) -> Pending<'a, Res>;
type Served = tonic::codegen::BoxFuture<http::Response<tonic::body::Body>, Infallible>;

/// A type-erased method of a service.
struct Handler<R>(Box<dyn FnMut(Request<Bytes>) -> Pending<'static, R> + Send>);

impl<R: 'static> Handler<R> {
    fn of<T: Send + Sync + 'static, Req: Decode, Res: 'static>(
        service: Arc<T>,
        method: Method<T, Req, Res>,
        erase: fn(Res) -> R,
    ) -> Self {
        Self(Box::new(move |request| {
            let (service, (metadata, extensions, bytes)) =
                (Arc::clone(&service), request.into_parts());
            Box::pin(async move {
                let request = Request::from_parts(metadata, extensions, decoded(bytes)?);
                Ok(method(&service, request).await?.map(erase))
            })
        }))
    }
}

impl UnaryService<Bytes> for Handler<AnyMessage> {
    type Response = AnyMessage;
    type Future = Pending<'static, AnyMessage>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        self.0(request)
    }
}

impl ServerStreamingService<Bytes> for Handler<Replies> {
    type Response = AnyMessage;
    type ResponseStream = BoxStream<AnyMessage>;
    type Future = Pending<'static, BoxStream<AnyMessage>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        let replies = self.0(request);
        Box::pin(async { Ok(replies.await?.map(|it| it.0)) })
    }
}

pub(crate) fn unary<T: Send + Sync + 'static, Req: Decode, Res: Encode, B>(
    server: Grpc<Shared>,
    service: Arc<T>,
    request: http::Request<B>,
    method: Method<T, Req, Res>,
) -> Served
where
    B: Body<Error: Into<StdError> + Send> + Send + 'static,
{
    serve_unary(server, Handler::of(service, method, boxed), request)
}

pub(crate) fn server_streaming<T: Send + Sync + 'static, Req: Decode, Res: Encode, S, B>(
    server: Grpc<Shared>,
    service: Arc<T>,
    request: http::Request<B>,
    method: Method<T, Req, S>,
) -> Served
where
    S: Stream<Item = Result<Res, Status>> + Send + 'static,
    B: Body<Error: Into<StdError> + Send> + Send + 'static,
{
    let erase = |replies: S| Replies(Box::pin(replies.map(|reply| reply.map(boxed))));
    serve_stream(server, Handler::of(service, method, erase), request)
}

// The next two functions are separate from their callers, so that they are compiled once and not for each RPC.

fn serve_unary<B: Body<Error: Into<StdError> + Send> + Send + 'static>(
    mut server: Grpc<Shared>,
    handler: Handler<AnyMessage>,
    request: http::Request<B>,
) -> Served {
    Box::pin(async move { Ok(server.unary(handler, request).await) })
}

fn serve_stream<B: Body<Error: Into<StdError> + Send> + Send + 'static>(
    mut server: Grpc<Shared>,
    handler: Handler<Replies>,
    request: http::Request<B>,
) -> Served {
    Box::pin(async move { Ok(server.server_streaming(handler, request).await) })
}
