//! The integration tests, in one program so that they are linked only once.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod common;
mod files;
mod hostile;
mod join;
mod ports;
mod rotation;
