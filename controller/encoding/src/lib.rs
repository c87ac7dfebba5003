//! The encodings of the replicated state, its commands and the Raft messages.
//!
//! ```text
//!   types of the core <-- Convert --> messages of proto/ <-- prost --> bytes     cluster version 2 and later
//!                                             ^
//!                                             +------ mod postcard --> bytes     cluster version 1; frozen
//! ```
//!
//! A new field must be added to a `.proto` file and to the conversion macro of its type; the compiler enforces both.
//! The `postcard` module never changes.
#![forbid(unsafe_code)]

#[macro_use]
mod convert;
mod audit;
mod auth;
mod ceph;
mod cluster_task;
mod directories;
mod disk_move;
mod dr;
mod ha;
mod hardware;
mod incidents;
mod lun;
mod maintain;
mod notifications;
mod placement;
mod pools;
mod postcard;
mod readiness;
mod recovery;
mod rotation;
mod shutdown;
mod state;
mod tables;

use bellwether_core::{State, version};
pub use convert::Convert;
use prost::Message;

/// The generated code of the package `bellwether.replicated`.
#[allow(clippy::all, clippy::pedantic, missing_docs)]
pub mod pb {
    include!(concat!(env!("OUT_DIR"), "/bellwether.replicated.rs"));
}

impl std::fmt::Debug for pb::Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secrets { .. }")
    }
}

impl std::fmt::Debug for pb::SiteKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SiteKey { .. }")
    }
}

/// An encoding of replicated data. The discriminant is the byte that precedes the encoded data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Encoding {
    Postcard = 1,
    Protobuf = 2,
}

impl Encoding {
    /// The encoding that a cluster of this version writes and sends.
    pub fn of_version(cluster_version: u32) -> Self {
        if cluster_version < version::PROTOBUF { Self::Postcard } else { Self::Protobuf }
    }

    pub fn from_byte(byte: u8) -> Option<Self> {
        [Self::Postcard, Self::Protobuf].into_iter().find(|encoding| *encoding as u8 == byte)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("{0}")]
    Postcard(
        #[from] ::postcard::DeserializerError<::postcard::UnexpectedEnd, std::convert::Infallible>,
    ),
    #[error("{0}")]
    Protobuf(#[from] prost::DecodeError),
    #[error("{0} unexpected bytes follow the body")]
    Trailing(usize),
    #[error("a value is not a valid {0}")]
    Invalid(&'static str),
    #[error("the state has format {0}, which no release has written")]
    StateFormat(u32),
    #[error(
        "it needs cluster version {0}, and this program supports up to {latest}; install a newer release",
        latest = version::LATEST
    )]
    TooNew(u32),
}

/// A top-level message, which is stored or sent on its own.
pub trait Stored: Message + Default + PartialEq {
    /// Encodes in postcard. If the message has data that the first release does not know, this either drops that data
    /// or returns `None`.
    fn to_postcard(&self) -> Option<Vec<u8>>;
    fn from_postcard(bytes: &[u8]) -> Result<Self, DecodeError>;
}

/// Encodes a message in the `wanted` encoding, but falls back to protobuf if postcard would lose anything.
pub fn encode<M: Stored>(message: &M, wanted: Encoding) -> (Encoding, Vec<u8>) {
    let is_whole = |bytes: &Vec<u8>| M::from_postcard(bytes).is_ok_and(|read| read == *message);
    let old = (wanted == Encoding::Postcard).then(|| message.to_postcard().filter(is_whole));
    match old.flatten() {
        Some(bytes) => (Encoding::Postcard, bytes),
        None => (Encoding::Protobuf, message.encode_to_vec()),
    }
}

pub fn decode<M: Stored>(encoding: Encoding, bytes: &[u8]) -> Result<M, DecodeError> {
    match encoding {
        Encoding::Postcard => M::from_postcard(bytes),
        Encoding::Protobuf => Ok(M::decode(bytes)?),
    }
}

/// Encodes a state in the encoding of its cluster version.
pub fn encode_state(state: &State) -> (Encoding, Vec<u8>) {
    encode::<pb::State>(&state.to_wire(), Encoding::of_version(state.version))
}

pub fn decode_state(encoding: Encoding, bytes: &[u8]) -> Result<State, DecodeError> {
    State::from_wire(decode::<pb::State>(encoding, bytes)?)
}

/// Refuses data of a later cluster version, because prost would silently drop the fields that this release does not
/// know.
pub fn check_version(cluster_version: u32) -> Result<(), DecodeError> {
    if cluster_version > version::LATEST {
        Err(DecodeError::TooNew(cluster_version))
    } else {
        Ok(())
    }
}
