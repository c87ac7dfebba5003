//! The tap device: the host side of a NIC, attached to a Linux bridge.
//!
//! A tap's name contains the NIC's MAC address, by which the node's firewall rules find the tap. One more digit
//! follows, so that the source and destination VMMs of one VM can be on the same host. The interface is removed when
//! the process exits. It stays down until the guest runs, because a bridge floods every port that is up and the guest
//! should not receive traffic from before its start.
//!
//! A jailed VMM sees none of the host's interfaces. Its jailer creates the tap and sets the link ([`TapService`]).
//! Packets, queues and offloads need only the tap's descriptor.

mod attachment;
mod interface;
mod port;
mod service;
mod tap;

pub use attachment::reattach;
pub use service::{TapService, mtu};
pub use tap::Tap;

use std::io;

use bellwether_types::Mac;

/// Packets of a guest begin with a `virtio_net_hdr_v1`.
pub const HEADER_BYTES: usize = 12;
/// A tap has at most this many queues.
pub const ENDS_MAX: usize = 4;

/// The offload flags for packets to the guest: work that the host may leave to the guest.
pub const TUN_F_CSUM: u32 = 1;
pub const TUN_F_TSO4: u32 = 2;
pub const TUN_F_TSO6: u32 = 4;

/// Why a NIC's tap cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TapError {
    #[error("open a tap device: {0}; this needs the tun module and CAP_NET_ADMIN")]
    Make(#[source] io::Error),
    #[error(
        "this host has no bridge `{0}`; create it (`ip link add {0} type bridge`) with the same \
         name on every node that may run the VM"
    )]
    NoBridge(String),
    #[error("this host has no tap `{0}`; create it (`ip tuntap add {0} mode tap`)")]
    NoTap(String),
    #[error("tap `{0}` is in use by another VM or program")]
    InUse(String),
    #[error("this host already has ten taps for MAC address {0}; give each NIC its own address")]
    NoName(Mac),
    #[error("interface `{0}` is not a single-queue tap device")]
    Kind(String),
    #[error(
        "bridge `{0}` has VLAN filtering disabled; enable it (`ip link set {0} type bridge vlan_filtering 1`)"
    )]
    NoVlans(String),
    #[error(
        "this host's kernel does not support bridge port isolation; use Linux 4.18 or later, or \
         remove `isolated` from the NIC"
    )]
    NoIsolation,
    #[error("attach tap {tap} to `{bridge}`: {source}; check that it is a Linux bridge")]
    Plug { tap: String, bridge: String, source: io::Error },
    #[error("tap {tap}: {what}: {source}")]
    Call { tap: String, what: &'static str, source: io::Error },
    /// An error that the jailer reported: one of the other variants, or its refusal of the request.
    #[error(transparent)]
    Jailer(io::Error),
}

impl TapError {
    fn call(tap: &str, what: &'static str) -> impl Fn(io::Error) -> Self {
        move |source| Self::Call { tap: tap.to_owned(), what, source }
    }

    /// The kind of the error: `NotFound` if the host lacks the bridge or tap, and `AlreadyExists` if the bridge or tap
    /// exists but does not suit the NIC.
    pub fn kind(&self) -> io::ErrorKind {
        match self {
            Self::NoBridge(_) | Self::NoTap(_) => io::ErrorKind::NotFound,
            Self::InUse(_)
            | Self::NoName(_)
            | Self::Kind(_)
            | Self::NoVlans(_)
            | Self::NoIsolation => io::ErrorKind::AlreadyExists,
            Self::Make(source)
            | Self::Plug { source, .. }
            | Self::Call { source, .. }
            | Self::Jailer(source) => source.kind(),
        }
    }
}
