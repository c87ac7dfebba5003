//! The screen and keyboard types that the VMM, the controller and their clients share. There is no I/O here.

#![forbid(unsafe_code)]

mod framebuffer;
pub mod keys;
pub mod rfb;

pub use framebuffer::{FrameError, Framebuffer, PART_BYTES_MAX, PIXEL_BYTES, PIXELS_MAX, SIDE_MAX};
