//! Runs a request whose caller has the permission for it.

use std::sync::Arc;

use bellwether_schema::Operation;
use futures::FutureExt;
use http::{Request, Response};
use prost_reflect::DynamicMessage;
use tonic::body::Body;
use tonic::codegen::Bytes;
use tonic::service::Routes;
use tonic::{Code, Status};

use super::idempotency::{self, Claim, Lookup};
use super::record::{self, Started};
use super::{budget, encoded, login, precondition, rights};
use crate::base::caller::Caller;
use crate::base::controller::Controller;
use crate::base::wire;
use crate::{audit, scope};

/// The largest requests that are decoded in full. `DECODED_BYTES_MAX` applies when decoding for the audit entry that
/// records the start of a call. `REFUSED_BYTES_MAX` applies when decoding to record a refusal, or for any other
/// purpose.
pub const DECODED_BYTES_MAX: usize = 512 << 10;
pub const REFUSED_BYTES_MAX: usize = 32 << 10;

type Reply = Result<Response<Body>, Status>;

#[derive(Clone)]
pub struct Call {
    pub controller: Arc<Controller>,
    pub routes: Routes,
    pub operation: &'static Operation,
    pub caller: Caller,
    /// The first message of the request, encoded.
    pub first: Bytes,
}

/// Runs work to completion even if the client disconnects, so that its outcome is known and recorded.
async fn to_the_end<T: Send + 'static>(
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<T, Status> {
    let ended = tokio::spawn(work).await;
    ended.unwrap_or_else(|_| {
        Err(Status::unknown("the request was interrupted: the outcome is unknown"))
    })
}

impl Call {
    pub async fn run(self, request: Request<Body>) -> Reply {
        let operation = self.operation;
        if operation.read_only {
            self.check_scope()?;
            return self.relay(request, None).await;
        }
        if operation.permission == rights::PUBLIC {
            return to_the_end(login::run(self, request)).await;
        }
        budget::admit(&self).map_err(|status| self.refuse(status))?;
        let message = self.message(REFUSED_BYTES_MAX)?;
        let claim = match idempotency::look_up(&self, request.headers()) {
            Ok(Lookup::Replay(response)) => return Ok(response),
            Ok(Lookup::Run(claim)) => claim,
            Err(status) => return Err(self.refuse(status)),
        };
        self.check_scope()?;
        let condition = precondition::of(request.headers())?;
        let lock = precondition::check(&self, &message, condition).await;
        let lock = lock.map_err(|status| self.refuse(status))?;
        if self.is_stream() {
            return self.relay(request, claim).await;
        }
        to_the_end(async move {
            let mut started = Started::commit(self.clone(), claim).await?;
            started.run();
            let reply = wire::unary(self.routes, request).await;
            drop(lock);
            match &reply {
                Ok(message) => started.end(Status::ok(""), Some(message.clone())).await,
                Err(status) => started.end(status.clone(), None).await,
            }
            reply.map(|message| wire::reply(&message))
        })
        .await
    }

    /// Runs a read-only RPC or a streaming RPC. Either is cancelled when the client disconnects.
    async fn relay(self, mut request: Request<Body>, claim: Option<Claim>) -> Reply {
        let mut started = None;
        if self.operation.audited || !self.operation.read_only {
            started.insert(to_the_end(Started::commit(self.clone(), claim)).await?).run();
        }
        let is_cut_off = started.as_ref().map(Started::is_cut_off).unwrap_or_default();
        if self.operation.method.is_client_streaming() {
            let lost = rights::lost(self.clone(), Arc::clone(&is_cut_off));
            // Cut off the request body too, or a client that never reads the response could keep sending after losing
            // its rights.
            request = request.map(|body| wire::until(body, lost.map(Err)));
        }
        let mut response = wire::send(self.routes.clone(), request).await;
        if let Some(status) = Status::from_header_map(response.headers()) {
            match started {
                Some(started) => started.end(status, None).await,
                None if status.code() == Code::PermissionDenied => drop(self.refuse(status)),
                None => {}
            }
            return Ok(response);
        }
        if self.operation.method.is_server_streaming() {
            let lost = rights::lost(self, is_cut_off).map(|status| Ok(wire::trailers(&status)));
            response = response.map(|body| wire::until(body, lost));
        }
        Ok(match started {
            Some(started) => {
                response.map(|body| wire::observed(body, |status, last| started.end(status, last)))
            }
            None => response,
        })
    }

    fn is_stream(&self) -> bool {
        let method = &self.operation.method;
        method.is_client_streaming() || method.is_server_streaming()
    }

    fn check_scope(&self) -> Result<(), Status> {
        let checked = scope::check(&self.controller, &self.caller, self.operation, &self.first);
        checked.map_err(|status| self.refuse(status.into()))
    }

    /// Decodes the first message. If it is longer than `bytes_max`, its lists and maps are skipped.
    pub fn message(&self, bytes_max: usize) -> Result<DynamicMessage, Status> {
        let input = self.operation.method.input();
        let decoded = if self.first.len() <= bytes_max {
            DynamicMessage::decode(input, self.first.clone())
        } else {
            encoded::outline(input, &self.first)
        };
        decoded.map_err(undecodable)
    }

    /// Records a refusal, and returns it.
    pub fn refuse(&self, status: Status) -> Status {
        let entry = record::describe(self, REFUSED_BYTES_MAX);
        audit::refusal(&self.controller, record::refused(entry, status.message()));
        status
    }
}

pub fn undecodable(error: prost::DecodeError) -> Status {
    Status::invalid_argument(format!("cannot decode the request: {error}"))
}
