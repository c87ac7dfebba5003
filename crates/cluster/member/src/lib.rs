//! Creates or joins a cluster, and manages the files that record a host's membership.
//!
//! A member is one controller or one agent on one host. It lives in a *data directory*, which
//! holds its certificate, its key, the cluster's CA and `member.toml` ([`MemberConfig`]). There are
//! two ways to get one: [`init_cluster`] makes the first controller of a new cluster, [`join`] makes
//! every later member with a token from an administrator.
//!
//! ```text
//!   (nothing) --init_cluster--> complete data directory of controller 1, bootstrap = true
//!   (nothing) --join----------> complete data directory of a controller or an agent
//! ```
//!
//! Both write into a sibling of the data directory and rename it into place as the last step. So a
//! data directory either is complete or does not exist; a crash leaves at most a sibling named
//! `.NAME.new-PID`, which nothing reads and which may be removed.
#![forbid(unsafe_code)]

mod address;
mod call;
mod config;
mod error;
mod files;
mod host_token;
mod init;
mod join;
mod join_key;
mod legacy;
mod live;
mod restore;
mod runtime;
mod storage;
pub mod support;
mod wire;

pub use address::{AddressError, ControllerAddress};
pub use bellwether_types::{MemberRole, Ports};
pub use call::{CallFailure, LEADER_WAIT_MAX, not_started, reason_of};
pub use config::{
    InvalidName, KnownController, MEMBER_FILE, MemberConfig, UnreachableAddress, check_name,
    check_place, open_member,
};
pub use error::{JoinReplyError, MemberError};
pub use files::{check_data_dir_free, create_private_dir, write_atomic};
pub use host_token::{CephOffer, HostToken, TOKEN_LEN_MAX};
pub use init::{
    AdminFiles, CERTIFICATE_DAYS, InitOptions, InitReport, check_new_storage, init_cluster,
    make_admin,
};
pub use join::{JoinOptions, OtherRole, join, join_host};
pub use legacy::reports_full_storage;
pub use live::{AddressUpdate, IdentityService, LiveIdentity};
pub use restore::restore_controller;
pub use runtime::start_runtime;
pub use storage::{STORAGE_DIRS, STORAGE_MARK, storage_owner};
