//! Forwards requests to the leader, so that clients can call any controller.
//!
//! A follower forwards the whole HTTP/2 request, including streams, using its own certificate, and names the
//! original caller in headers that only controllers may set ([`origin`]). A request is forwarded at most once: a
//! controller that receives a forwarded request and is not the leader answers UNAVAILABLE, and the caller retries.
//! A leader that is partitioned from the others answers the same, because its state may be stale.

mod older_leader;
mod origin;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use bellwether_member::{LEADER_WAIT_MAX, not_started};
use bellwether_pki::ConnectInfo;
use bellwether_proto::v1::{
    audit_server, backup_recovery_server, backups_server, monitoring_server, nodes_server,
    screens_server, storages_server, transfers_server,
};
use futures::future::BoxFuture;
use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::{Layer, Service, ServiceExt};

use crate::base::caller::Credential;
use crate::base::commit::confirm;
use crate::base::controller::Controller;
use crate::base::links::Use;
use crate::identity;

pub use origin::Origin;

/// For this long after a quorum has confirmed this leader, unauthenticated requests cannot trigger another
/// confirmation.
const UNAUTHENTICATED_CONFIRM_INTERVAL_MS: u64 = 250;

#[derive(Clone)]
pub struct ForwardLayer {
    controller: Arc<Controller>,
    /// When a quorum last confirmed this leader for a request.
    confirmed_ms: Arc<AtomicU64>,
}

impl ForwardLayer {
    pub fn new(controller: Arc<Controller>) -> Self {
        Self { controller, confirmed_ms: Arc::default() }
    }
}

impl<S> Layer<S> for ForwardLayer {
    type Service = Forward<S>;

    fn layer(&self, inner: S) -> Forward<S> {
        Forward { inner, layer: self.clone() }
    }
}

#[derive(Clone)]
pub struct Forward<S> {
    inner: S,
    layer: ForwardLayer,
}

impl<S> Service<Request<Body>> for Forward<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let clone = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, clone);
        let layer = self.layer.clone();
        Box::pin(async move {
            match route(&layer, &mut request).await {
                Ok(Route::Here) => inner.call(request).await,
                Ok(Route::To(channel)) => Ok(pass_on(channel, request).await),
                Err(status) => Ok(status.into_http()),
            }
        })
    }
}

enum Route {
    Here,
    To(Channel),
}

/// Decides whether to serve a request here or to forward it. An administrator is answered only by a leader that a
/// quorum has confirmed. For agents' calls, `members/leases.rs` confirms the leadership where that is needed.
async fn route(layer: &ForwardLayer, request: &mut Request<Body>) -> Result<Route, Status> {
    let ForwardLayer { controller, confirmed_ms } = layer;
    let forwarded = origin::establish(controller, request)?;
    let usage = usage(request);
    let route = find_leader(controller, forwarded, usage).await?;
    if matches!(route, Route::To(_)) {
        let cluster_version = controller.state().version;
        older_leader::check(cluster_version, request).await?;
    }
    if usage != Use::Leases && matches!(route, Route::Here) {
        let now_ms = controller.clock.now_ms();
        let is_recent =
            now_ms < confirmed_ms.load(Ordering::Relaxed) + UNAUTHENTICATED_CONFIRM_INTERVAL_MS;
        if !(is_recent && is_stranger(controller, request)) {
            confirm(controller).await?;
            confirmed_ms.store(now_ms, Ordering::Relaxed);
        }
    }
    Ok(route)
}

fn usage(request: &Request<Body>) -> Use {
    let has_certificate = request.extensions().get::<ConnectInfo>().is_some();
    let mut names = request.uri().path().split('/').skip(1);
    match (names.next().unwrap_or_default(), names.next().unwrap_or_default()) {
        (nodes_server::SERVICE_NAME, _) if has_certificate => Use::Leases,
        (storages_server::SERVICE_NAME | backups_server::SERVICE_NAME, _)
        | (screens_server::SERVICE_NAME | backup_recovery_server::SERVICE_NAME, _)
        | (transfers_server::SERVICE_NAME, "DownloadExport")
        | (audit_server::SERVICE_NAME, "ExportAudit")
        | (monitoring_server::SERVICE_NAME, "GetMetrics") => Use::Bulk,
        _ => Use::Commands,
    }
}

/// Whether the request is a web request without a valid session or token.
fn is_stranger(controller: &Arc<Controller>, request: &Request<Body>) -> bool {
    let extensions = request.extensions();
    match extensions.get::<Origin>() {
        Some(Origin { credential: secret @ Credential::Bearer(_), address }) => {
            identity::authenticate(controller, secret.clone(), *address).is_err()
        }
        _ => extensions.get::<ConnectInfo>().is_none(),
    }
}

async fn find_leader(
    controller: &Controller,
    forwarded: bool,
    usage: Use,
) -> Result<Route, Status> {
    let mut watch = controller.raft.watch_status();
    let known = watch.wait_for(|status| status.leader.is_some() || status.stopped.is_some());
    let status = match tokio::time::timeout(LEADER_WAIT_MAX, known).await {
        Ok(Ok(status)) => status,
        Ok(Err(stopped)) => return Err(Status::unavailable(stopped.to_string())),
        Err(_) => {
            return Err(not_started(
                "no leader is known: a majority of the controllers are down or cannot reach each other",
            ));
        }
    };
    match status.leader {
        Some((id, _)) if id == status.node_id => Ok(Route::Here),
        Some((id, node)) if !forwarded => {
            let channel = controller.links.api(id, &node, usage).map_err(Status::unavailable)?;
            Ok(Route::To(channel))
        }
        _ => Err(not_started("the leader has just changed")),
    }
}

async fn pass_on(mut channel: Channel, mut request: Request<Body>) -> Response<Body> {
    if let Err(status) = origin::vouch(&mut request) {
        return status.into_http();
    }
    let sent = match channel.ready().await {
        Ok(ready) => ready.call(request).await,
        Err(error) => Err(error),
    };
    sent.unwrap_or_else(|error| unreachable_leader(&error).into_http())
}

/// Converts an error in reaching the leader. If connecting failed, the request was not sent. After any other error, the
/// outcome is unknown.
fn unreachable_leader(error: &tonic::transport::Error) -> Status {
    let mut causes = std::iter::successors(Some(error as &dyn std::error::Error), |e| e.source());
    if causes.any(|cause| cause.is::<tonic::ConnectError>()) {
        not_started("the leader cannot be reached, and no new leader is known")
    } else {
        Status::unknown("the connection to the leader broke: the outcome is unknown")
    }
}
