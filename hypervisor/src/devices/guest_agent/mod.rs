//! Integration services through the stock qemu-guest-agent.
//!
//! ```text
//! API --settings--> GuestServices <--facts-- poller ----> GuestAgent <--> Pipe <--> virtio port
//!     <--report----      |                                  ^    |
//!                        +------ shutdown, info ------------+    | answers
//!                        +------ heartbeat <---------------------+
//! ```
//!
//! Everything that comes from the guest is untrusted. There are limits on a reply's size, on how long it may take, and
//! on the characters that it may contain.
#![forbid(unsafe_code)]

mod client;
mod facts;
mod files;
mod freeze;
mod heartbeat;
mod monitor;
mod pipe;
mod poller;
mod services;
mod values;
mod wire;

pub use client::AgentInfo;
pub use facts::Facts;
pub use freeze::Frozen;
pub use heartbeat::Health;
pub use monitor::Monitor;
pub use pipe::Pipe;
pub use services::{GuestServices, Report, Settings, Vm};
pub use values::{GUEST_FILE, HOST_FILE, InvalidValue, Values};
pub use wire::AgentError;
