//! Connects the guest agent's pipe to the device.

use std::sync::Arc;

use crate::devices::guest_agent::Pipe;
use vmm_sys_util::eventfd::EventFd;

use super::End;

/// A pipe that wakes the device through `work`.
pub fn new(work: Arc<EventFd>) -> Pipe {
    Pipe::new(move || {
        // The write fails only if the counter is full, and then a wake-up is already pending.
        let _woken = work.write(1);
    })
}

impl End for Pipe {
    fn room(&self) -> usize {
        Pipe::room(self)
    }

    fn receive(&self, bytes: &[u8]) {
        Pipe::receive(self, bytes);
    }

    fn has_output(&self) -> bool {
        Pipe::has_output(self)
    }

    fn take(&self, bytes_max: usize) -> Vec<u8> {
        Pipe::take(self, bytes_max)
    }
}
