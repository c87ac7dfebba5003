//! The HTTPS port of a controller. It only translates requests to gRPC: the leader authenticates, authorises and
//! audits.
//!
//! ```text
//! listener --> limits --+-- application/grpc ----------------+--> the gRPC stack, in process
//!                       +-- /api/v1/... --> rest ------------+
//!                       +-- /metrics, /healthz, /readyz -----+
//!                       +-- /manual/... --> the manual
//!                       +-- any other path --> the console's files
//! ```
#![forbid(unsafe_code)]

mod assets;
mod call;
mod error;
mod limits;
mod listener;
mod manual;
mod monitoring;
mod reply;
mod request;
mod rest;
mod runtime;
mod session;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;

use http::header::CONTENT_TYPE;
use http::{Request, Response};
use http_body_util::BodyExt;
use tonic::Status;
use tonic::body::Body;
use tower::util::BoxCloneSyncService;

use error::ApiError;
pub use limits::{Limits, client_of};
use limits::{Rates, Slots};
pub use manual::install_manual;
use request::Head;
pub use runtime::{WebRuntime, at_home};

/// The controller's whole gRPC stack.
pub type Api = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

/// The HTTP extension that the gateway adds to every request that it forwards. Such a request has no client
/// certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WebClient {
    pub address: IpAddr,
}

/// The queries that a controller answers locally, even without a leader.
pub trait Local: Send + Sync {
    /// Whether this controller follows a leader, or is a leader with a quorum.
    fn has_leader(&self) -> bool;

    /// Whether the cluster version is still so low that the leader may run release 0.2.
    fn may_have_older_leader(&self) -> bool;

    /// Whether `secret` belongs to a valid session or token. A follower learns of a new session or token only after a
    /// short delay.
    fn knows(&self, secret: &str) -> bool;

    /// This controller's own metrics, if the holder of the secret may see them.
    fn metrics(&self, secret: Option<&str>, address: IpAddr) -> Result<String, Status>;
}

/// Answers the requests of the HTTPS port.
pub struct Gateway {
    api: Api,
    local: Box<dyn Local>,
    limits: Limits,
    /// The web console's public origin when it is behind a reverse proxy. The `Host` header may then show another name.
    public_url: Option<String>,
    /// The peers whose `X-Forwarded-For` is trusted.
    trusted_proxies: Vec<IpAddr>,
    rates: Rates,
    requests: Slots,
}

impl Gateway {
    pub fn new(
        api: Api,
        local: impl Local + 'static,
        limits: Limits,
        public_url: Option<String>,
        trusted_proxies: Vec<IpAddr>,
    ) -> Arc<Self> {
        let rates = Rates::new(&limits);
        let requests = Slots::new(limits.requests, limits.requests_per_address);
        Arc::new(Self {
            api,
            local: Box::new(local),
            limits,
            public_url,
            trusted_proxies,
            rates,
            requests,
        })
    }

    /// Answers one request of the client or proxy at `address`.
    pub async fn handle(
        self: Arc<Self>,
        request: Request<Body>,
        address: IpAddr,
    ) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let mut head = Head { parts, address };
        if self.trusted_proxies.iter().any(|proxy| proxy.to_canonical() == address) {
            head.address = head.forwarded_for().unwrap_or(address);
        }
        let is_grpc = head.header(CONTENT_TYPE).starts_with("application/grpc");
        let mut response = match self.admit(head, body, is_grpc).await {
            Ok(response) => response,
            Err(error) if is_grpc => error.into_status().into_http(),
            Err(error) => error.into_response(),
        };
        reply::add_security_headers(response.headers_mut());
        response
    }

    fn knows(&self, secret: Option<&str>) -> bool {
        secret.is_some_and(|secret| self.local.knows(secret))
    }

    async fn admit(
        self: &Arc<Self>,
        head: Head,
        body: Body,
        is_grpc: bool,
    ) -> Result<Response<Body>, ApiError> {
        self.rates.take(head.address, session::secret(&head))?;
        let slot = self.requests.take(head.address).ok_or_else(limits::too_many_requests)?;
        let slot = Arc::new(slot);
        let response = match head.path() {
            _ if is_grpc => call::pass_through(self, head, body).await,
            "/healthz" | "/readyz" | "/metrics" => monitoring::answer(self, &head).await,
            path if path == "/api" || path.starts_with("/api/") => {
                rest::answer(self, head, body, Arc::clone(&slot)).await
            }
            path if path == "/manual" || path.starts_with(manual::ROOT) => {
                manual::answer(&head).await
            }
            _ => assets::answer(&head),
        };
        Ok(response?.map(|body| holding(body, slot)))
    }
}

/// Wraps `body` so that `held` is not dropped until the whole body has been sent.
fn holding(body: Body, held: impl Send + 'static) -> Body {
    Body::new(body.map_err(move |error| {
        let _ = &held;
        error
    }))
}
