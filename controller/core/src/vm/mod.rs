//! A VM's hardware, profile, checkpoints and portable definition.

pub(crate) mod apply;
pub mod checkpoint;
pub mod definition;
pub mod hardware;
pub mod monitor;
mod precheck;
pub mod profile;
pub mod state_file;
