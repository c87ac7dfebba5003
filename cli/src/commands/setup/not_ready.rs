//! Why a service that `bell setup` or `bell join` waits for is not ready yet.

use std::net::SocketAddr;

use tonic::Status;

use crate::exit::Failure;

/// The message follows "the agent is not ready after 120 s: ", or the same about the controller.
#[derive(Debug, thiserror::Error)]
pub enum NotReady {
    #[error("it does not respond")]
    NoResponse,
    #[error("{address}: {error}")]
    Unreachable { address: SocketAddr, error: std::io::Error },
    /// A request to the cluster has failed.
    #[error("{}", on_one_line(.0))]
    Request(Failure),
    /// A request to this host's controller has failed.
    #[error("{}", .0.message())]
    Controller(Status),
    #[error("the cluster version is below {needed}; see max_cluster_version in controller.toml")]
    OldClusterVersion { needed: u32 },
    #[error("the node was removed from the cluster")]
    NodeRemoved,
    #[error("the node's phase is {phase}")]
    NodeDown { phase: String },
    #[error("the node's capabilities are not recorded yet")]
    NoCapabilities,
    #[error("it has not registered, or cannot write its heartbeat to the storage")]
    NoHeartbeat,
    /// This host does not see the cluster's storage on managed Ceph.
    #[error("{}; see `bell storage ceph status`", .0.message)]
    CephStorage(Failure),
    /// This host has not mounted the LUN of the cluster's storage.
    #[error("{}; see `bell storage show default`", .0.message)]
    LunStorage(Failure),
    /// The list of this host's Ceph disks cannot be read.
    #[error(transparent)]
    CephDisks(bellwether_ceph::Error),
    #[error("{device} is not formatted; see `bell storage ceph status`")]
    Unformatted { device: String },
}

fn on_one_line(failure: &Failure) -> String {
    let mut line = failure.message.clone();
    for detail in &failure.details {
        line.push(' ');
        line.push_str(detail);
    }
    line
}
