//! Takes a machine's state out of one VMM and into another.
//!
//! [`precopy`] copies memory while the guest runs. [`snapshot`] saves the rest once it is paused, and loads it again.
//! Both write to a state file, or through [`network`] to the destination's VMM.

pub mod network;
pub mod precopy;
pub mod snapshot;
