//! The parts that all mock controllers share which route each call by its name.

use std::future::ready;
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message;
use tokio_stream::Stream;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::Lab;

pub type Reply = http::Response<Body>;
pub type Replies<T> = tokio_stream::Iter<std::vec::IntoIter<Result<T, Status>>>;

/// A stream of replies that are all known in advance.
pub fn replies<T>(items: impl IntoIterator<Item = T>) -> Result<Replies<T>, Status> {
    Ok(tokio_stream::iter(Vec::from_iter(items.into_iter().map(Ok))))
}

/// A call to a mock controller that has the state `S`.
pub struct Call<S> {
    /// The name of the RPC.
    pub method: String,
    pub state: Arc<Mutex<S>>,
    request: http::Request<Body>,
}

impl Lab {
    /// Starts a mock controller that passes each call to `route`, and returns its state.
    pub fn serve_calls<S, F>(&self, route: fn(Call<S>) -> F) -> Arc<Mutex<S>>
    where
        S: Default + Send + 'static,
        F: Future<Output = Reply> + Send + 'static,
    {
        let state = Arc::new(Mutex::new(S::default()));
        let shared = Arc::clone(&state);
        self.serve_routes(move |request| {
            let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
            let reply = route(Call { method, state: Arc::clone(&shared), request });
            async move { Ok(reply.await) }
        });
        state
    }
}

impl<S: Send + 'static> Call<S> {
    pub async fn unary<Q, R>(self, answer: impl Fn(&mut S, Q) -> Result<R, Status>) -> Reply
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
    {
        // On the wire, a stream of one message is also a unary reply.
        self.stream(move |state, request| replies([answer(state, request)?])).await
    }

    pub async fn stream<Q, R, T>(self, answer: impl Fn(&mut S, Q) -> Result<T, Status>) -> Reply
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        T: Stream<Item = Result<R, Status>> + Send + 'static,
    {
        let state = self.state;
        let handler = service_fn(move |request: Request<Q>| {
            ready(answer(&mut state.lock(), request.into_inner()).map(Response::new))
        });
        Grpc::new(ProstCodec::<R, Q>::default()).server_streaming(handler, self.request).await
    }

    /// Answers a call whose request is a stream.
    pub async fn receive<Q, R, T, F>(self, answer: fn(Arc<Mutex<S>>, Streaming<Q>) -> F) -> Reply
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        T: Stream<Item = Result<R, Status>> + Send + 'static,
        F: Future<Output = Result<T, Status>>,
    {
        let state = self.state;
        let handler = service_fn(move |request: Request<Streaming<Q>>| {
            let reply = answer(Arc::clone(&state), request.into_inner());
            async move { reply.await.map(Response::new) }
        });
        Grpc::new(ProstCodec::<R, Q>::default()).streaming(handler, self.request).await
    }

    pub fn unimplemented(self) -> Reply {
        Status::unimplemented(self.method).into_http()
    }
}
