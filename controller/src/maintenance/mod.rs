//! Rolling maintenance, and the shutdown and start of the whole cluster.

pub mod hosts;
pub mod service;
pub mod shutdown;
