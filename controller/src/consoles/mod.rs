//! A VM's serial console and screen.

pub mod screen;
pub mod serial;
pub mod service;
