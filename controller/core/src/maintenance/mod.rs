//! Rolling maintenance and planned shutdowns.

pub mod rolling;
pub mod shutdown;
