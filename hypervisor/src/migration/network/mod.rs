//! The direct path of a migration: memory and device state go from VMM to VMM over mutual TLS (ADR 0052).
//!
//! ```text
//!   source                                   destination
//!                                            listens, and makes the keys of both sides
//!   connects with its ticket --------------> accepts only connections with that key
//!   Hello ---------------------------------> compares the VM and its memory regions; Done
//!   batches of pages, Mark ----------------> puts them into memory; Done          (each round)
//!   pauses the guest, and answers Save
//!   the remaining pages, End --------------> Load sets the state of vCPUs and devices
//! ```
//!
//! The source opens as many connections as its ticket allows. With several, each begins with `Stream`. The first carries
//! all of the above, and the others only batches and `Mark`. A page is sent once in a round, and every stream that was
//! used answers a `Mark` before the next round or `End`. So an old page never overtakes a newer one.
//!
//! Either side can send `Failed` with a reason, which ends the transfer. Nothing is stored. The reference that `Save`
//! returns carries a token instead of naming a file. Only the VMM that has received `End` with the same token can load
//! the VM.
//!
//! For fault tolerance, `Sync` messages take the place of the last two lines. Each is followed by its batches of pages, and
//! answered with `Done` ([`crate::protection::standby`]).

mod link;
mod receiver;
mod sender;

use std::io;
use std::net::SocketAddr;

use bellwether_broker::tcp::Ports;
use bellwether_memory::BatchError;
pub use bellwether_ticket::Ticket;
pub use receiver::{Incoming, Received, Token};
pub use sender::Outgoing;

const PROTOCOL: &[u8] = b"bellwether-migrate/1";
const STREAMS_MAX: u8 = 16;

/// The most memory in one sync. Primary and standby each keep a sync in a buffer.
pub const SYNC_BYTES_MAX: u64 = 256 << 20;

/// The largest sync that is handled at a raised priority.
const PROMPT_SYNC_BYTES_MAX: usize = 2 << 20;

/// Does a prompt thread's work on a sync. The guest's output waits for it, but a guest that keeps its link busy must not
/// starve the hosts' other work.
fn paced<T>(sync_bytes: usize, work: impl FnOnce() -> T) -> T {
    if sync_bytes <= PROMPT_SYNC_BYTES_MAX { work() } else { bellwether_schedule::at_leisure(work) }
}

/// Where a source sends its memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub address: SocketAddr,
    pub ticket: Ticket,
}

#[derive(Debug, thiserror::Error)]
pub enum DirectError {
    #[error(
        "cannot listen for the migration on {}, ports {} to {}: {source}; check `migration_ports` and the \
         migration network",
        ports.ip, ports.first, ports.last
    )]
    Listen { ports: Ports, source: io::Error },
    #[error(
        "cannot reach the destination at {address}: {source}; check the route and the firewall between the \
         nodes, or migrate with --via storage"
    )]
    Connect { address: SocketAddr, source: io::Error },
    #[error(
        "the connection to the destination at {address} has failed: {source}; check that node and the network \
         between the nodes"
    )]
    Send { address: SocketAddr, source: io::Error },
    #[error("receive the VM: {0}")]
    Receive(String),
    #[error("this VMM has not received the state {0} over the network, and no other can load it")]
    NotReceived(String),
}

impl From<BatchError> for DirectError {
    fn from(error: BatchError) -> Self {
        Self::Receive(error.to_string())
    }
}
