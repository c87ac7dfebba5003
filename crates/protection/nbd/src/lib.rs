//! Serves and reads disks over the NBD protocol: read-only, blocking, with the fixed newstyle handshake and simple
//! replies. The specification is `doc/proto.md` of <https://github.com/NetworkBlockDevice/nbd>.
//!
//! There is no TLS and no authentication: whoever can connect can read.
#![forbid(unsafe_code)]

mod client;
mod server;
mod wire;

pub use client::Client;
pub use server::{Exports, serve};

/// The maximum length of one read request. It is also the limit that clients assume if they do not ask for one.
pub const REQUEST_BYTES_MAX: u32 = 32 << 20;
