//! Long work.

pub mod cancel;
pub mod copy_task;
pub mod progress;
pub mod service;
pub mod supervisor;
