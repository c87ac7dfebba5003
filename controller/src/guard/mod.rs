//! The one authorisation layer, for gRPC and REST alike. It runs on the leader, works on encoded messages, and takes
//! its rules from the `api` option of each RPC. An RPC without that option is refused.
//!
//! ```text
//!   authenticate --> permission --> idempotency key --> scope --> If-Match --> commit `started` --> handler --> outcome
//!        |               |            |         |         |          |
//!        +---------------+------------|---------+---------+----------+--> refused, and recorded
//!                                     +--> the stored reply
//! ```
//!
//! The idempotency key is checked before the scope. The original request may have deleted its VM, so a repeat of it
//! would fail the scope check.

mod budget;
mod call;
mod encoded;
mod idempotency;
mod login;
mod precondition;
mod record;
mod rights;

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use bellwether_pki::{ConnectInfo, RequireRole, Role};
use bellwether_proto::v1::{node_keys_server, nodes_server, peers_server};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Bytes;
use tonic::service::Routes;
use tower::{Layer, Service};

use self::call::Call;
use crate::base::controller::Controller;
use crate::base::wire;
use crate::forward::Origin;
use crate::{audit, identity};

pub use crate::base::caller::*;

/// The size limit of the first message from a caller with a token or a session. An upload may begin with a header and 1
/// MiB of data.
const BEARER_MESSAGE_BYTES_MAX: usize = (1 << 20) + 4096;
const PUBLIC_MESSAGE_BYTES_MAX: usize = 32 << 10;

/// The locks held by requests in progress, and their callers' rate limits.
#[derive(Default)]
pub struct Locks {
    budgets: budget::Budgets,
    keys: idempotency::Running,
    resources: precondition::Resources,
}

#[derive(Clone)]
pub struct GuardLayer {
    controller: Arc<Controller>,
}

impl GuardLayer {
    pub fn new(controller: Arc<Controller>) -> Self {
        Self { controller }
    }
}

impl Layer<Routes> for GuardLayer {
    type Service = Guard;

    fn layer(&self, routes: Routes) -> Guard {
        Guard { routes, controller: Arc::clone(&self.controller) }
    }
}

#[derive(Clone)]
pub struct Guard {
    routes: Routes,
    controller: Arc<Controller>,
}

impl Service<Request<Body>> for Guard {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let role = match request.uri().path().split('/').nth(1) {
            Some(nodes_server::SERVICE_NAME | node_keys_server::SERVICE_NAME) => Role::Agent,
            Some(peers_server::SERVICE_NAME) => Role::Controller,
            _ => Role::Admin,
        };
        let info = request.extensions().get::<ConnectInfo>();
        // Only the administrators' API can be called without a certificate. A certificate, if there is one, must have
        // the role that the service needs.
        if (info.is_some() || role != Role::Admin)
            && let Err(status) = RequireRole::any_of(&[role]).check(info)
        {
            self.record_stranger(&request, &status);
            return std::future::ready(Ok(status.into_http())).boxed();
        }
        if role != Role::Admin {
            return self.routes.call(request).boxed();
        }
        let admitted = self.clone().admit(request);
        admitted.map(|reply| Ok(reply.unwrap_or_else(Status::into_http))).boxed()
    }
}

impl Guard {
    async fn admit(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let operation = bellwether_schema::operation(request.uri().path());
        let operation = operation.ok_or_else(|| Status::unimplemented(""))?;
        let is_public = operation.permission == rights::PUBLIC;
        let caller = self.authenticate(&request, is_public);
        let caller = caller.inspect_err(|status| self.record_stranger(&request, status))?;
        let bytes_max = match caller.credential {
            Credential::Certificate(_) => wire::MESSAGE_BYTES_MAX,
            Credential::Bearer(_) => BEARER_MESSAGE_BYTES_MAX,
            Credential::Anonymous => PUBLIC_MESSAGE_BYTES_MAX,
        };

        // The message is read even if the permission is missing, so that the refusal can name its target.
        let (parts, body) = request.into_parts();
        let read = if operation.method.is_client_streaming() {
            wire::first_message(body, bytes_max).await
        } else {
            wire::only_message(body, bytes_max).await
        };
        let (first, body, read) = match read {
            Ok((first, body)) => (first, body, Ok(())),
            Err(status) => (Bytes::new(), Body::empty(), Err(status)),
        };
        let mut request = Request::from_parts(parts, body);

        // The credential may have been revoked while the client was sending.
        let caller = self.authenticate(&request, is_public);
        let caller = caller.inspect_err(|status| self.record_stranger(&request, status))?;
        request.extensions_mut().insert(caller.clone());
        let call =
            Call { controller: self.controller, routes: self.routes, operation, caller, first };
        rights::check(&call.caller, operation).map_err(|status| call.refuse(status))?;
        read?;
        call.run(request).await
    }

    /// Identifies the caller. A public RPC ignores the credential, so that an expired session does not prevent a login.
    fn authenticate(&self, request: &Request<Body>, is_public: bool) -> Result<Caller, Status> {
        let origin = request.extensions().get::<Origin>();
        let origin =
            origin.ok_or_else(|| Status::internal("the origin of the request is unknown"))?;
        match &origin.credential {
            _ if is_public => Ok(anonymous(origin)),
            Credential::Anonymous => Err(Status::unauthenticated(
                "this request needs a login; run `bell login`, or send `Authorization: Bearer TOKEN`",
            )),
            credential => {
                identity::authenticate(&self.controller, credential.clone(), origin.address)
                    .map_err(Status::from)
            }
        }
    }

    /// Records the refusal of a request whose credential is missing, invalid or of the wrong role.
    fn record_stranger(&self, request: &Request<Body>, status: &Status) {
        let Some(origin) = request.extensions().get::<Origin>() else { return };
        let mut caller = anonymous(origin);
        let info = request.extensions().get::<ConnectInfo>();
        if let Some(holder) = info.and_then(|info| info.identity.as_ref()) {
            (caller.name, caller.kind) = (holder.name.clone(), CallerKind::Certificate);
        }
        let action = request.uri().path().rsplit('/').next().unwrap_or_default();
        // Do not audit an anonymous `GetSession`: the login page calls it to find out whether anybody is logged in.
        if action == "GetSession" && origin.credential == Credential::Anonymous {
            return;
        }
        let entry = record::entry(&self.controller, &caller, action);
        audit::refusal(&self.controller, record::refused(entry, status.message()));
    }
}

fn anonymous(origin: &Origin) -> Caller {
    Caller {
        name: String::new(),
        kind: CallerKind::Anonymous,
        rights: Arc::default(),
        credential: Credential::Anonymous,
        address: origin.address,
    }
}
