//! A replica on a real file system, fed by a source in memory.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cases;
mod random;
mod site;
