//! The records of long work, and their cancellation.

pub mod actor;
pub mod cancel;
pub mod cluster_task;
pub mod exclusion;
pub mod task;
pub mod work;
