//! The I/O of the tasks of VMs, whose steps are in `bellwether-controller-steps`.

pub mod answers;
pub mod commands;
pub mod leadership;
