//! The lowest layer: the clock, the guest's address space, the exit record, and the three mechanisms that hold
//! a guest back. The [`gate`] stops it, the [`barrier`] delays its output, and the [`throttle`] slows its vCPUs.

pub mod barrier;
pub mod bytes;
pub mod clock;
pub mod exit;
pub mod gate;
pub mod layout;
pub mod nonce;
pub mod periodic;
pub mod throttle;
