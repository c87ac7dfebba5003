//! `If-Match`: a change runs only if its resource still has the ETag that the client has seen.
//!
//! A change with the header holds the resource's lock exclusively, from the comparison to its reply. Changes without it
//! share the lock, so they never wait for each other.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bellwether_schema::{CODE_HEADER, Operation};
use http::{HeaderMap, Request};
use parking_lot::Mutex;
use prost::Message;
use prost_reflect::DynamicMessage;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::call::Call;
use crate::base::wire;
use crate::guard::Locks;

/// The number of permits in a resource's lock, which is the most changes that can share it.
const SHARES: u32 = 1 << 16;
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// The locks that are held or awaited, by resource.
#[derive(Default)]
pub struct Resources(Mutex<BTreeMap<String, Weak<Semaphore>>>);

impl Resources {
    fn lock_of(&self, resource: String) -> Arc<Semaphore> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let slot = locks.entry(resource).or_default();
        let lock = slot.upgrade().unwrap_or_else(|| Arc::new(Semaphore::new(SHARES as usize)));
        *slot = Arc::downgrade(&lock);
        lock
    }
}

/// The value of the `If-Match` header, if there is one.
pub fn of(headers: &HeaderMap) -> Result<Option<String>, Status> {
    let values = headers.get_all(http::header::IF_MATCH).iter().map(|value| value.to_str());
    let values = values.collect::<Result<Vec<_>, _>>();
    let values = values.map_err(|_| Status::invalid_argument("If-Match must be an ETag or *"))?;
    if values.is_empty() {
        return Ok(None);
    }
    Ok(Some(values.join(", ")))
}

/// Checks the `If-Match` condition, and returns the resource's lock, to be held during the change.
pub async fn check(
    call: &Call,
    message: &DynamicMessage,
    condition: Option<String>,
) -> Result<Option<OwnedSemaphorePermit>, Status> {
    let Some((get, request)) = call.operation.resource_request(message) else {
        return match condition {
            None => Ok(None),
            Some(_) => Err(Status::invalid_argument(
                "this operation does not support If-Match; send the request without it",
            )),
        };
    };
    let lock = call.controller.part::<Locks>().resources.lock_of(resource(call, get, &request));
    let shares = if condition.is_some() { SHARES } else { 1 };
    let Ok(Ok(held)) = tokio::time::timeout(LOCK_TIMEOUT, lock.acquire_many_owned(shares)).await
    else {
        return Err(Status::aborted("another change of this resource is under way; try again"));
    };
    let Some(condition) = condition else { return Ok(Some(held)) };
    match current(call, get, &request).await {
        Ok(reply) if get.matches(&reply, &condition) => Ok(Some(held)),
        // Pass errors on, except "not found" for a PUT. A PUT would create the missing resource, so that case counts as
        // a failed `If-Match` condition.
        Err(status) if status.code() != Code::NotFound || call.operation.http_method != "PUT" => {
            Err(status)
        }
        _ => {
            let mut status = Status::failed_precondition(
                "the resource has changed since it was read; read it again, and retry with its new ETag",
            );
            status.metadata_mut().insert(CODE_HEADER, MetadataValue::from_static("etag_mismatch"));
            Err(status)
        }
    }
}

/// The key of a resource's lock. A request can name a VM or a node in several ways, and all of them must lead to the
/// same lock. So a VM's name is resolved to its ID, and all nodes share one lock.
fn resource(call: &Call, get: &Operation, request: &DynamicMessage) -> String {
    let name = get.path_values(request).join("/");
    let name = match get.method.name() {
        "GetVm" => {
            call.controller.state().find_vm(&name).map_or(name.clone(), |vm| vm.id.to_string())
        }
        "GetNode" => String::new(),
        _ => name,
    };
    format!("{} {name}", get.method.name())
}

async fn current(
    call: &Call,
    get: &Operation,
    message: &DynamicMessage,
) -> Result<DynamicMessage, Status> {
    let failed = |reason: String| Status::internal(format!("cannot compare the ETag: {reason}"));
    let request = Request::post(get.grpc_path.as_str())
        .extension(call.caller.clone())
        .body(wire::request_body(&message.encode_to_vec()))
        .map_err(|error| failed(error.to_string()))?;
    let reply = wire::unary(call.routes.clone(), request).await?;
    DynamicMessage::decode(get.method.output(), reply).map_err(|error| failed(error.to_string()))
}
