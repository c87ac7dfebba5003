//! Implements a gRPC service from a table of its RPCs, so that each needs one line and one handler.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::{Stream, StreamExt};
use tonic::{Status, Streaming};

use super::error::Error;

/// The reply of a streaming RPC.
pub type BoxStream<T> = Pin<Box<dyn Stream<Item = Result<T, Error>> + Send + 'static>>;

/// A handler's stream as gRPC sends it. Only the tables of services name this type.
pub struct Replies<T>(BoxStream<T>);

impl<T> From<BoxStream<T>> for Replies<T> {
    fn from(stream: BoxStream<T>) -> Self {
        Self(stream)
    }
}

impl<T> Stream for Replies<T> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context).map_err(Status::from)
    }
}

/// The messages that a client, an agent or another site streams to this controller.
pub struct Incoming<T>(Streaming<T>);

impl<T> Incoming<T> {
    /// The next message, or `None` at the end of the stream.
    pub async fn message(&mut self) -> Result<Option<T>, Error> {
        Ok(self.0.message().await?)
    }
}

impl<T> From<Streaming<T>> for Incoming<T> {
    fn from(stream: Streaming<T>) -> Self {
        Self(stream)
    }
}

impl<T> Stream for Incoming<T> {
    type Item = Result<T, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context).map_err(Error::from)
    }
}

/// Implements a gRPC service. Each RPC is served by the inherent `async fn` of the same name, which takes the request
/// message and returns the reply or an error. If the RPC is declared as `fn rpc(Request, by)`, that function also gets
/// the caller's name. If it is declared as `fn rpc(Request, caller)`, the function gets the
/// [`Caller`](crate::base::caller::Caller).
macro_rules! serve {
    (
        impl $service:ident for $api:ident {
            $(type $stream:ident = $item:ty;)*
            $(fn $rpc:ident($request:ty $(, $by:ident)?) -> $reply:ty;)*
        }
    ) => {
        #[tonic::async_trait]
        impl $service for $api {
            $(type $stream = $item;)*

            $(async fn $rpc(
                &self,
                request: tonic::Request<$request>,
            ) -> Result<tonic::Response<$reply>, tonic::Status> {
                $(let $by = $crate::base::caller::Caller::of(&request)?.$by();)?
                let reply = $api::$rpc(self, request.into_inner().into() $(, $by)?).await?;
                Ok(tonic::Response::new(reply.into()))
            })*
        }
    };
}

pub(crate) use serve;
