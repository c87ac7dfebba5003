//! Performs the I/O for VM tasks (sagas). The logic of their steps is in `bellwether-controller-steps`.

mod admission;
pub mod answers;
pub mod commands;
pub mod leadership;
