//! openraft on redb: types, log store, state machine, network.
//!
//! A controller starts a [`RaftHandle`], serves its [`RaftService`] to the other controllers, and proposes
//! commands. The resulting states are published as [`StateView`]s.
//!
//! The crate gives three guarantees. A command that [`RaftHandle::propose`] acknowledges is on the disks of a
//! quorum. The result of [`RaftHandle::confirm_leadership`] was true at some moment after the call began.
//! Unreadable data is reported as an error, never guessed.
#![forbid(unsafe_code)]

mod codec;
mod config;
mod error;
mod handle;
mod machine;
mod membership;
mod messages;
mod network;
mod server;
mod status;
mod store;
mod succession;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod types;
mod versions;

pub use codec::CodecError;
pub use config::{Limits, RaftConfig, Timers};
pub use error::{
    ConfirmError, InitializeError, LeaderHint, MembershipError, ProposeError, SnapshotError,
    StartError, TransferError,
};
pub use handle::{ConfirmedLeadership, RaftHandle};
pub use machine::{AppliedAt, StateMachine, StateView};
pub use network::{Connect, ConnectError};
pub use server::RaftService;
pub use status::{RaftStatus, Role, StatusWatch, Stopped};
pub use store::offline::{OfflineDatabase, SoleVoter, create_database, pack_state, unpack_state};
pub use store::{DATABASE_FILE, FatalHook, StoreError, abort_process};
pub use types::{Applied, ControllerNode, Proposal, TypeConfig};
pub use versions::Release;
