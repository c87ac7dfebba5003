//! The postcard encoding of cluster version 1. **Frozen: do not edit.**
//!
//! Postcard writes no names or tags, so the order of the fields and variants declared here is the format. These types
//! convert to and from the generated messages, which only ever gain fields; so a change of the core's types needs no
//! change here. A map is declared as a list of pairs where that is simpler: its bytes are the same.
#![allow(clippy::large_enum_variant, reason = "a value lives only while it is converted")]
#![allow(clippy::needless_update, reason = "the generated messages will gain fields")]

/// Declares a struct, and converts it as `message!` does.
macro_rules! frozen_struct {
    ($name:ident { $($field:ident: $type:ty),* $(,)? }) => {
        #[derive(Serialize, Deserialize)]
        pub(super) struct $name { $(pub $field: $type),* }
        message!($name => $name { $($field),* });
    };
}

/// Declares an enum, and converts it as `enumeration!` or, with a module, as `oneof!` does.
macro_rules! frozen_enum {
    ($name:ident { $($variant:ident),* $(,)? }) => {
        #[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        pub(super) enum $name { $($variant),* }
        enumeration!($name { $($variant),* });
    };
    ($name:ident in $module:ident {
        $($variant:ident $(($value:ident: $inner:ty))? $({ $($field:ident: $type:ty),* $(,)? })?),* $(,)?
    }) => {
        #[derive(Serialize, Deserialize)]
        pub(super) enum $name { $($variant $(($inner))? $({ $($field: $type),* })?),* }
        oneof!($name => $name in $module { $($variant $(($value))? $({ $($field),* })?),* });
    };
}

mod command;
mod consensus;
mod spec;
mod state;
mod values;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Convert, DecodeError, Stored, pb};

fn write<M: Clone, F: Convert<M> + Serialize>(message: &M) -> Option<Vec<u8>> {
    postcard::to_vec(&F::from_wire(message.clone()).ok()?).ok()
}

fn read<F: DeserializeOwned>(bytes: &[u8]) -> Result<F, DecodeError> {
    match postcard::take_from_bytes(bytes)? {
        (value, []) => Ok(value),
        (_, rest) => Err(DecodeError::Trailing(rest.len())),
    }
}

macro_rules! stored {
    ($($module:ident::$name:ident),* $(,)?) => {$(
        impl Stored for pb::$name {
            fn to_postcard(&self) -> Option<Vec<u8>> {
                write::<Self, $module::$name>(self)
            }

            fn from_postcard(bytes: &[u8]) -> Result<Self, DecodeError> {
                Ok(read::<$module::$name>(bytes)?.to_wire())
            }
        }
    )*};
}

stored!(
    command::Command,
    consensus::AppendReply,
    consensus::AppendRequest,
    consensus::Entry,
    consensus::LogId,
    consensus::Owner,
    consensus::SnapshotMeta,
    consensus::SnapshotRecord,
    consensus::SnapshotReply,
    consensus::TransferReply,
    consensus::TransferRequest,
    consensus::Vote,
    consensus::VoteReply,
    consensus::VoteRequest,
);
