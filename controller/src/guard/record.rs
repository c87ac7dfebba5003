//! The audit entries of one request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bellwether_core::access::audit::KeyChange;
use bellwether_member::CallFailure;
use bellwether_schema::hide_url_password;
use bellwether_types::audit::{DONE, Entry, FAILED, REFUSED, STARTED, UNKNOWN};
use bellwether_types::text::{escape, shorten};
use tonic::codegen::Bytes;
use tonic::{Code, Status};

use super::budget;
use super::call::{Call, DECODED_BYTES_MAX};
use super::idempotency::Claim;
use crate::audit;
use crate::base::caller::Caller;
use crate::base::controller::Controller;

pub const NAME_CHARS_MAX: usize = 128;
const REQUEST_BYTES_MAX: usize = 2048;
pub const ERROR_CHARS_MAX: usize = 512;

/// The request fields from which the audit entry takes its target if the URL path names none, in order of preference.
const TARGET_FIELDS: [&str; 13] = [
    "/name",
    "/spec/name",
    "/vm/spec/name",
    "/header/name",
    "/vm",
    "/definition/name",
    "/user",
    "/group",
    "/network",
    "/choice/vm",
    "/choice/id",
    "/vms/0",
    "/point/name",
];

/// Builds an audit entry, without the request's contents and the outcome.
pub fn entry(controller: &Controller, caller: &Caller, action: &str) -> Entry {
    Entry {
        at_ms: controller.clock.now_ms(),
        user: shorten(&caller.name, NAME_CHARS_MAX),
        kind: caller.kind.as_str().into(),
        address: caller.address.to_string(),
        action: shorten(action, NAME_CHARS_MAX),
        count: 1,
        ..Entry::default()
    }
}

/// Builds an audit entry without the outcome. For a request larger than `bytes_max`, it records only the size.
pub fn describe(call: &Call, bytes_max: usize) -> Entry {
    let entry = entry(&call.controller, &call.caller, call.operation.method.name());
    let Ok(message) = call.message(bytes_max) else { return entry };
    let request = bellwether_schema::redacted(&message);
    let target = match call.operation.path_values(&message).join("/") {
        none if none.is_empty() => {
            let named = TARGET_FIELDS.iter().find_map(|field| request.pointer(field)?.as_str());
            named.unwrap_or_default().to_owned()
        }
        path => path,
    };
    let mut target = with_names(&call.controller, &target);
    if request["dry_run"] == true {
        target += " (dry run)";
    }
    let request = match call.first.len() {
        len if len > bytes_max => format!("[{len} bytes]"),
        _ => shorten_to_bytes(&request.to_string(), REQUEST_BYTES_MAX),
    };
    Entry { target: shorten(&hide_url_password(&target), NAME_CHARS_MAX), request, ..entry }
}

/// Replaces the ID of a VM or a replication with its name, because clients often address these by ID.
fn with_names(controller: &Controller, target: &str) -> String {
    let state = controller.state();
    let first = target.split('/').next().unwrap_or_default();
    let name = match state.find_vm(first) {
        Some(vm) => Some(&vm.spec.name),
        None => state.dr.replications.get(first).map(|replication| &replication.name),
    };
    name.map_or_else(|| target.to_owned(), |name| target.replacen(first, name, 1))
}

/// Escapes a text and shortens it to `bytes_max` bytes. Unlike [`shorten`], it counts bytes, because one escaped
/// character can take six of them.
fn shorten_to_bytes(text: &str, bytes_max: usize) -> String {
    let text = escape(text);
    if text.len() <= bytes_max {
        return text;
    }
    let is_boundary = |at: &usize| text.is_char_boundary(*at);
    let head = (0..=bytes_max / 2).rfind(is_boundary).unwrap_or(0);
    let tail = (text.len() - bytes_max / 2..text.len()).find(is_boundary).unwrap_or(text.len());
    format!("{}[... {} bytes ...]{}", &text[..head], tail - head, &text[tail..])
}

pub fn refused(entry: Entry, reason: &str) -> Entry {
    Entry {
        outcome: REFUSED.into(),
        error: shorten(&hide_url_password(reason), ERROR_CHARS_MAX),
        ..entry
    }
}

fn is_not_started(status: &Status) -> bool {
    matches!(CallFailure::of(status), CallFailure::NotStarted(_))
}

fn outcome_of(status: &Status) -> &'static str {
    match status.code() {
        Code::Ok => DONE,
        Code::PermissionDenied | Code::Unauthenticated => REFUSED,
        _ if is_not_started(status) => FAILED,
        Code::Unknown | Code::Cancelled | Code::DeadlineExceeded | Code::Unavailable => UNKNOWN,
        _ => FAILED,
    }
}

/// A request whose `started` audit entry is committed. Dropping it before its outcome is recorded counts as a
/// disconnect of the client.
pub struct Started {
    call: Call,
    /// The audit entry for the request's outcome, until it has been recorded. `None` in a cluster without an audit log.
    outcome: Option<Entry>,
    claim: Option<Claim>,
    has_run: bool,
    is_cut_off: Arc<AtomicBool>,
}

impl Started {
    /// Commits the request's `started` audit entry together with the idempotency key. If that fails, the request must
    /// not run.
    pub async fn commit(call: Call, claim: Option<Claim>) -> Result<Self, Status> {
        if !audit::is_kept(&call.controller) {
            return Ok(Self {
                call,
                outcome: None,
                claim,
                has_run: false,
                is_cut_off: Arc::default(),
            });
        }
        let entry = Entry { outcome: STARTED.into(), ..describe(&call, DECODED_BYTES_MAX) };
        let key = claim.as_ref().map(Claim::pending);
        let committed = audit::commit(&call.controller, entry.clone(), key).await;
        if committed.is_err() && claim.is_some() {
            // The request will not run, but the commit that seemed to fail may still take effect and reserve the
            // idempotency key. So free the key.
            audit::defer(&call.controller, None, claim.as_ref().map(Claim::freed));
        }
        let outcome = Entry { outcome_of: committed?, request: String::new(), ..entry };
        Ok(Self { call, outcome: Some(outcome), claim, has_run: false, is_cut_off: Arc::default() })
    }

    /// Notes that the handler is about to be called.
    pub fn run(&mut self) {
        self.has_run = true;
    }

    /// The flag to set when the stream is ended because its caller has lost the right to it.
    pub fn is_cut_off(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_cut_off)
    }

    /// Records the outcome. With an idempotency key it waits for the commit, so that a client that has the reply can
    /// get it again from the next leader.
    pub async fn end(mut self, status: Status, reply: Option<Bytes>) {
        let Some((entry, key)) = self.take_outcome(&status, reply) else { return };
        match key {
            // If this commit fails, the reply is still valid, and the key's outcome stays unknown.
            Some(_) => drop(audit::commit(&self.call.controller, entry, key).await),
            None => audit::defer(&self.call.controller, Some(entry), None),
        }
    }

    fn take_outcome(
        &mut self,
        status: &Status,
        reply: Option<Bytes>,
    ) -> Option<(Entry, Option<KeyChange>)> {
        let outcome = match self.is_cut_off.load(Ordering::Relaxed) {
            // The status looks like a refusal, but the request did run until its caller lost the permission.
            true if self.call.operation.read_only => DONE,
            true if status.code() != Code::Ok => UNKNOWN,
            _ => outcome_of(status),
        };
        let entry = Entry {
            at_ms: self.call.controller.clock.now_ms(),
            outcome: outcome.into(),
            error: shorten(&hide_url_password(status.message()), ERROR_CHARS_MAX),
            ..self.outcome.take()?
        };
        if outcome != DONE && !is_not_started(status) {
            budget::note_failure(&self.call);
        }
        let key = self.claim.as_ref().and_then(|claim| match outcome {
            _ if is_not_started(status) => Some(claim.freed()),
            UNKNOWN => None,
            DONE if self.call.operation.secret_reply => Some(claim.succeeded(None)),
            DONE => Some(claim.succeeded(reply)),
            _ => Some(claim.failed(status)),
        });
        Some((entry, key))
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        let status = match (self.has_run, self.call.operation.read_only) {
            (false, _) => {
                bellwether_member::not_started("the client disconnected before the start")
            }
            // Disconnecting is the normal way to close a console.
            (true, true) => Status::ok(""),
            (true, false) => Status::cancelled("the client disconnected before the end"),
        };
        if let Some((entry, key)) = self.take_outcome(&status, None) {
            audit::defer(&self.call.controller, Some(entry), key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_outcome_is_never_recorded_as_a_failure() {
        assert_eq!(outcome_of(&Status::unknown("no commit")), UNKNOWN);
        assert_eq!(outcome_of(&Status::unavailable("the node is gone")), UNKNOWN);
        assert_eq!(outcome_of(&bellwether_member::not_started("no leader")), FAILED);
        assert_eq!(outcome_of(&Status::not_found("no such VM")), FAILED);
    }

    #[test]
    fn a_recorded_request_is_shortened_to_a_byte_limit() {
        assert_eq!(shorten_to_bytes("€€€€", 12), "€€€€");
        assert_eq!(shorten_to_bytes("€€€€", 8), "€[... 6 bytes ...]€");
        assert_eq!(shorten_to_bytes("\u{7f}\u{7f}", 4), "\\u[... 8 bytes ...]7f");
    }
}
