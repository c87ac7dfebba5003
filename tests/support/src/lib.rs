//! Helpers that the tests of several crates share.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a failure here fails the test")]

pub mod built;
pub mod guests;
pub mod loader;
pub mod minio;
pub mod own_network;
pub mod port;
pub mod qemu;
pub mod vhdx;
pub mod wait;
