//! Tests a VM's integration services (`GuestServices`). The tests use either a scripted guest agent and tokio's paused
//! clock, or the real qemu-ga.

mod client;
mod freeze;
mod heartbeat;
mod monitor;
mod polling;
mod real_agent;
mod rig;
mod scripted;
