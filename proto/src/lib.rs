//! Bellwether's gRPC API: the generated services and messages, and their conversions to and from domain types.
//! Generated types are not used beyond these conversions.
#![forbid(unsafe_code)]

mod audit;
mod convert;
mod progress;
mod rpc;
pub mod rules;

pub use convert::{ConvertError, cpu_model, machine_revision, restart_policy};
pub use progress::ProgressReply;

/// The gRPC metadata key under which a recovered controller sends the Raft term of its recovery. It lets members that
/// have not yet heard of the recovery accept that controller.
pub const RECOVERY_TERM_KEY: &str = "bellwether-recovery-term";

/// The metadata key of a refused registration, if the node was removed from the cluster.
pub const REMOVED_KEY: &str = "bellwether-removed";

/// The term that a request names under [`RECOVERY_TERM_KEY`].
pub fn recovery_term<T>(request: &tonic::Request<T>) -> Option<u64> {
    request.metadata().get(RECOVERY_TERM_KEY)?.to_str().ok()?.parse().ok()
}

/// The generated code of the package `bellwether.v1`.
#[allow(clippy::all, clippy::pedantic, missing_docs)]
pub mod v1 {
    tonic::include_proto!("bellwether.v1");
}

/// The `FileDescriptorSet` of all `.proto` files, with their comments and options.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
/// [`DESCRIPTORS`] without the comments and source positions, which take most of the time to decode.
pub const BARE_DESCRIPTORS: &[u8] =
    include_bytes!(concat!(env!("OUT_DIR"), "/bare-descriptors.bin"));

macro_rules! debug_without_secrets {
    ($($name:ident),*) => {$(
        impl std::fmt::Debug for v1::$name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }
    )*};
}

debug_without_secrets!(EditRepositoryRequest, InstallIdentityRequest);
debug_without_secrets!(CephCommand, CephOutput);
debug_without_secrets!(RepositorySecrets, MemorySealed, MirrorJob, ReceiveJob);
debug_without_secrets!(CreateRecoveryKeyRequest, DiskKey, MigrationTarget);
