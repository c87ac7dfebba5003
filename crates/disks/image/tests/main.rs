//! The integration tests, in one program so that they are linked only once.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod common;
mod import;
mod qcow2;
