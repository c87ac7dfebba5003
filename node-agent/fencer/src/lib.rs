//! The fencer: a small, separate process that fences its node when the agent, the controllers or the network fail.
//!
//! ```text
//!   agent --- grant page ---> fencer ---> /dev/watchdog      pets under a fresh grant only
//!   agent --- vms/*/ -------> fencer ---> VMMs               SIGKILL to those that do not stop
//!   fencer --- facts.json --> agent ----> controller         the time bound that this node guarantees
//! ```
//!
//! A *grant* is the leader's time-limited permission to pet the watchdog. The agent passes it on in a shared file, the
//! *grant page*.
//!
//! The fencer has no async runtime, is locked into memory and scheduled in real time, and does not allocate after
//! startup. It handles no signals: however it exits, an armed watchdog stays armed. Only `bellwether-fencer stop` can
//! disarm it, and only while no VM depends on it.
//!
//! | module | what |
//! |---|---|
//! | [`decide`] | **pure**, from the agent's core: when to pet, which VMMs to kill |
//! | [`record`] | **pure**: parses the agent's record of a VMM |
//! | [`roster`] | reads the VMMs of this node |
//! | [`victim`] | one VMM's process: identity first, then SIGKILL |
//! | [`device`] | the watchdog |
//! | [`driver`] | what the watchdog's driver does, where that differs from what it reports |
//! | [`drill`] | whether the watchdog has been seen to reset this host |
//! | [`facts`] | the status reported to the agent |
//! | [`fencer`] | the main loop |
#![forbid(unsafe_code)]

pub mod cli;
pub mod config;
pub mod control;
pub mod device;
pub mod drill;
pub mod driver;
pub mod facts;
pub mod fencer;
pub mod journal;
pub mod record;
pub mod roster;
pub mod text;
pub mod victim;

pub use bellwether_agent_core::fencing as decide;
