//! Serves and reads disks over the NBD protocol: blocking, with the fixed newstyle handshake. The server
//! sends simple replies. The client also takes structured replies, for the block status of one metadata context. The
//! specification is `doc/proto.md` of <https://github.com/NetworkBlockDevice/nbd>.
//!
//! There is no TLS and no authentication: whoever can connect can read, and can write to a writable export.
#![forbid(unsafe_code)]

mod client;
mod server;
mod wire;

pub use client::{
    ALLOCATION_CONTEXT, Client, Extent, STATE_DIRTY, STATE_ZERO, dirty_bitmap_context, probe,
};
pub use server::{Exports, serve};

/// The maximum length of one read request. It is also the limit that clients assume if they do not ask for one.
pub const REQUEST_BYTES_MAX: u32 = 32 << 20;
