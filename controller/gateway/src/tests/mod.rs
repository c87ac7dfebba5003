//! The gateway against a scripted gRPC service.

mod connections;
mod manual;
mod rest;
mod streams;

use std::net::IpAddr;
use std::sync::Arc;

use bellwether_proto::v1;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use prost::Message;
use serde_json::Value;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::{Status, Streaming};

use crate::call::Raw;
use crate::{Api, Gateway, Limits, Local, WebClient};

const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
const PROXY: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 2));
const HOST: &str = "console.test:7443";

type Script = BoxStream<'static, Result<Bytes, Status>>;

/// A request that the service received.
#[derive(Clone, Default)]
struct Seen {
    rpc: String,
    headers: HeaderMap,
    messages: Vec<Bytes>,
}

struct Fixture {
    gateway: Arc<Gateway>,
    seen: Arc<Mutex<Seen>>,
}

struct Answer {
    status: u16,
    headers: HeaderMap,
    body: Bytes,
    json: Value,
}

struct Controller {
    has_leader: bool,
    may_have_older_leader: bool,
}

impl Local for Controller {
    fn has_leader(&self) -> bool {
        self.has_leader
    }

    fn may_have_older_leader(&self) -> bool {
        self.may_have_older_leader
    }

    fn knows(&self, secret: &str) -> bool {
        secret == "known"
    }

    fn metrics(&self, secret: Option<&str>, _: IpAddr) -> Result<String, Status> {
        secret.map(|_| "own 1\n".into()).ok_or_else(|| Status::unauthenticated("no token"))
    }
}

fn replies<M: Message>(messages: impl IntoIterator<Item = M>) -> Script {
    let encoded: Vec<_> = messages.into_iter().map(|it| Ok(it.encode_to_vec().into())).collect();
    stream::iter(encoded).boxed()
}

fn failure(status: Status) -> Script {
    stream::iter([Err(status)]).boxed()
}

/// A gateway whose service answers each request message with `script`.
fn fixture(script: impl Fn(Bytes) -> Script + Clone + Send + Sync + 'static) -> Fixture {
    fixture_with(Limits::default(), true, script)
}

fn fixture_with(
    limits: Limits,
    has_leader: bool,
    script: impl Fn(Bytes) -> Script + Clone + Send + Sync + 'static,
) -> Fixture {
    fixture_of(Controller { has_leader, may_have_older_leader: false }, limits, script)
}

fn fixture_of(
    controller: Controller,
    limits: Limits,
    script: impl Fn(Bytes) -> Script + Clone + Send + Sync + 'static,
) -> Fixture {
    let seen = Arc::new(Mutex::new(Seen::default()));
    let notes = Arc::clone(&seen);
    let api = Api::new(tower::service_fn(move |request: Request<Body>| {
        assert_eq!(request.extensions().get(), Some(&WebClient { address: CLIENT }));
        let rpc = request.uri().path().rsplit('/').next().unwrap().to_owned();
        *notes.lock() = Seen { rpc, headers: request.headers().clone(), messages: vec![] };
        let service = Scripted { notes: Arc::clone(&notes), script: Arc::new(script.clone()) };
        async move { Ok(Grpc::new(Raw).streaming(service, request).await) }
    }));
    let api = crate::at_home(api, tokio::runtime::Handle::current());
    Fixture { gateway: Gateway::new(api, controller, limits, None, vec![PROXY]), seen }
}

struct Scripted {
    notes: Arc<Mutex<Seen>>,
    script: Arc<dyn Fn(Bytes) -> Script + Send + Sync>,
}

impl tonic::server::StreamingService<Bytes> for Scripted {
    type Response = Bytes;
    type ResponseStream = Script;
    type Future = std::future::Ready<Result<tonic::Response<Script>, Status>>;

    fn call(&mut self, request: tonic::Request<Streaming<Bytes>>) -> Self::Future {
        let (notes, script) = (Arc::clone(&self.notes), Arc::clone(&self.script));
        let answers = request.into_inner().map_ok(move |message| {
            notes.lock().messages.push(message.clone());
            script(message)
        });
        std::future::ready(Ok(tonic::Response::new(answers.try_flatten().boxed())))
    }
}

/// Builds a request. `line` is the method and the path, as in `GET /healthz`.
fn request(line: &str, headers: &[(&str, &str)], body: impl Into<Bytes>) -> Request<Body> {
    let (method, path) = line.split_once(' ').unwrap();
    let mut request = Request::builder().method(method).uri(path).header("host", HOST);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(Body::new(Full::new(body.into()))).unwrap()
}

impl Fixture {
    async fn ask(&self, request: Request<Body>) -> Answer {
        let (parts, body) = Arc::clone(&self.gateway).handle(request, CLIENT).await.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        let json = serde_json::from_slice(&body).unwrap_or_default();
        Answer { status: parts.status.as_u16(), headers: parts.headers, body, json }
    }

    async fn send(&self, line: &str, headers: &[(&str, &str)]) -> Answer {
        self.ask(request(line, headers, "")).await
    }

    async fn send_json(&self, line: &str, json: &str) -> Answer {
        self.ask(request(line, &[("content-type", "application/json")], json.to_owned())).await
    }

    fn seen(&self) -> Seen {
        self.seen.lock().clone()
    }

    fn first_request<M: Message + Default>(&self) -> M {
        M::decode(self.seen().messages[0].clone()).unwrap()
    }
}

impl Answer {
    fn error(&self) -> (u16, &str) {
        assert!(
            self.json["error"]["remedy"].as_str().is_some_and(|it| !it.is_empty()),
            "{:?}",
            self.body
        );
        (self.status, self.json["error"]["code"].as_str().unwrap())
    }

    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }
}

fn done(_: Bytes) -> Script {
    replies([v1::Done {}])
}
