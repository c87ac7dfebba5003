//! The integration tests, in one program so that they are linked only once.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod common;
mod encrypted;
mod packed;
mod rounds;
mod state_file;
