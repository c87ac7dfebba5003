//! All integration tests of the controller, in one binary to save link time.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "these are tests; the lint only knows test functions")]

mod certificates;
mod cluster;
mod leaders;
mod strangers;
mod upgrade;
