//! Idempotency keys: a change that is repeated under the same key runs at most once.
//!
//! ```text
//!   absent --started--> Unknown --+--> Reply, Withheld or Failed --24 hours--> absent
//!      ^                          |
//!      +------ did not start -----+
//! ```
//!
//! `Unknown` is committed through Raft before the change runs. Whether the change is still running is known only in the
//! leader's memory.

use std::collections::BTreeSet;
use std::sync::Arc;

use bellwether_core::access::audit::{Key, KeyAnswer, KeyChange, REPLY_BYTES_MAX};
use bellwether_schema::REPLAYED_HEADER;
use bellwether_types::audit::Hash;
use bellwether_types::text::shorten;
use http::{HeaderMap, HeaderValue, Response};
use parking_lot::{Mutex, MutexGuard};
use sha2::{Digest, Sha256};
use tonic::body::Body;
use tonic::codegen::Bytes;
use tonic::{Code, Status};

use super::call::{Call, undecodable};
use super::encoded;
use super::record::ERROR_CHARS_MAX;
use crate::base::controller::Controller;
use crate::base::wire;
use crate::guard::Locks;

const HEADER: &str = "idempotency-key";
const KEY_LEN_MAX: usize = 255;

/// The IDs of the idempotency keys whose requests are under way on this controller.
#[derive(Default)]
pub struct Running(Mutex<BTreeSet<Hash>>);

impl Running {
    fn ids(&self) -> MutexGuard<'_, BTreeSet<Hash>> {
        self.0.lock()
    }
}

pub enum Lookup {
    /// The request has no idempotency key, or one that has not been used before.
    Run(Option<Claim>),
    Replay(Response<Body>),
}

/// The exclusive right to run a request under an idempotency key.
pub struct Claim {
    controller: Arc<Controller>,
    caller: String,
    key: Key,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.controller.part::<Locks>().keys.ids().remove(&self.key.id);
    }
}

impl Claim {
    fn put(&self, answer: KeyAnswer) -> KeyChange {
        KeyChange::Put { caller: self.caller.clone(), key: Key { answer, ..self.key.clone() } }
    }

    pub fn pending(&self) -> KeyChange {
        self.put(KeyAnswer::Unknown)
    }

    pub fn succeeded(&self, reply: Option<Bytes>) -> KeyChange {
        let reply = reply.filter(|reply| reply.len() <= REPLY_BYTES_MAX);
        self.put(reply.map_or(KeyAnswer::Withheld, |reply| KeyAnswer::Reply(reply.to_vec())))
    }

    pub fn failed(&self, status: &Status) -> KeyChange {
        let message = shorten(status.message(), 4 * ERROR_CHARS_MAX);
        self.put(KeyAnswer::Failed { code: status.code() as u32, message })
    }

    pub fn freed(&self) -> KeyChange {
        KeyChange::Free { caller: self.caller.clone(), id: self.key.id, at_ms: self.key.at_ms }
    }
}

pub fn look_up(call: &Call, headers: &HeaderMap) -> Result<Lookup, Status> {
    let Some(text) = headers.get(HEADER) else { return Ok(Lookup::Run(None)) };
    if !(1..=KEY_LEN_MAX).contains(&text.len()) {
        return Err(Status::invalid_argument(format!(
            "an idempotency key has 1 to {KEY_LEN_MAX} characters; use a random UUID"
        )));
    }
    let controller = &call.controller;
    crate::base::commit::require_access(controller)?;
    let caller = format!("{} {}", call.caller.kind.as_str(), call.caller.name);
    let id = hash(&[caller.as_bytes(), text.as_bytes()]);
    let (request, at_ms) = (fingerprint(call, text.as_bytes())?, controller.clock.now_ms());

    // Read the state under the lock, so that the original request with this key cannot end between the checks of the
    // stored keys and the running keys.
    let mut running = controller.part::<Locks>().keys.ids();
    let stored = controller.state().audit.keys.get(&caller, &id, at_ms).cloned();
    match stored {
        Some(key) if key.request != request => Err(Status::invalid_argument(
            "this idempotency key was used for a different request; use a new key for each request",
        )),
        None | Some(Key { answer: KeyAnswer::Unknown, .. }) if running.contains(&id) => {
            let mut status = Status::aborted(
                "the request with this idempotency key is still running; repeat it later",
            );
            status.metadata_mut().insert("retry-after", 1_u16.into());
            Err(status)
        }
        Some(key) => Ok(Lookup::Replay(replay(key.answer))),
        None => {
            running.insert(id);
            let key = Key { id, request, at_ms, answer: KeyAnswer::Unknown };
            Ok(Lookup::Run(Some(Claim { controller: Arc::clone(controller), caller, key })))
        }
    }
}

fn replay(answer: KeyAnswer) -> Response<Body> {
    let mut response = match answer {
        KeyAnswer::Reply(message) => wire::reply(&message),
        KeyAnswer::Failed { code, message } => {
            Status::new(i32::try_from(code).map_or(Code::Unknown, Code::from_i32), message)
                .into_http()
        }
        KeyAnswer::Withheld => Status::already_exists(
            "the request with this idempotency key was done already; its reply was not stored, \
             because it held a secret or was too large",
        )
        .into_http(),
        KeyAnswer::Unknown => Status::unknown(
            "the request with this idempotency key was started, and its outcome is unknown; \
             check the current state before you retry with a new key",
        )
        .into_http(),
    };
    response.headers_mut().insert(REPLAYED_HEADER, HeaderValue::from_static("true"));
    response
}

/// Hashes a request, to recognise a repeat of it. The request may hold a password, and the hash is stored in Raft. To
/// prevent guessing the password from the hash, the hash also covers secrets that are not stored in Raft.
fn fingerprint(call: &Call, key: &[u8]) -> Result<Hash, Status> {
    let request = encoded::canonical(&call.operation.method.input(), &call.first);
    let request = request.map_err(undecodable)?;
    let secret = call.controller.state_key().unwrap_or_default();
    Ok(hash(&[&secret, key, call.operation.grpc_path.as_bytes(), request.as_slice()]))
}

fn hash(parts: &[&[u8]]) -> Hash {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    hasher.finalize().into()
}
