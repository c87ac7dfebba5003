//! A VM's hardware, profile, checkpoints and portable form.

pub(crate) mod apply;
pub mod checkpoint;
pub mod hardware;
pub mod monitor;
pub mod portable;
mod precheck;
pub mod profile;
pub mod state_file;
