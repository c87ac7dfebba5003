//! The host side of the virtio console: a ring buffer of guest output, and pending input.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use vmm_sys_util::eventfd::EventFd;

use super::End;
use crate::devices::console::Console;

/// The limit for input that waits for the guest. Excess input is refused, not dropped.
const INPUT_BYTES_MAX: usize = 4096;

pub struct Terminal {
    console: Arc<Console>,
    waiting: Mutex<VecDeque<u8>>,
    /// Wakes the device.
    work: Arc<EventFd>,
}

impl Terminal {
    pub(super) fn new(work: Arc<EventFd>) -> Self {
        Self { console: Arc::new(Console::new(None)), waiting: Mutex::default(), work }
    }

    /// The ring buffer of the guest's output.
    pub fn console(&self) -> &Arc<Console> {
        &self.console
    }

    /// Queues input for the guest, and returns how many bytes were accepted.
    pub fn input(&self, bytes: &[u8]) -> usize {
        let mut waiting = self.waiting.lock();
        let taken = bytes.len().min(INPUT_BYTES_MAX.saturating_sub(waiting.len()));
        waiting.extend(&bytes[..taken]);
        drop(waiting);
        // The write fails only if the counter is full, and then a wake-up is already pending.
        let _woken = self.work.write(1);
        taken
    }

    pub(super) fn save(&self) -> Vec<u8> {
        self.waiting.lock().iter().copied().collect()
    }

    pub(super) fn restore(&self, waiting: &[u8]) {
        *self.waiting.lock() = waiting.iter().copied().take(INPUT_BYTES_MAX).collect();
    }
}

impl End for Terminal {
    /// The console always has space, because its ring buffer drops the oldest output.
    fn room(&self) -> usize {
        usize::MAX
    }

    fn receive(&self, bytes: &[u8]) {
        self.console.push(bytes);
    }

    fn has_output(&self) -> bool {
        !self.waiting.lock().is_empty()
    }

    fn take(&self, bytes_max: usize) -> Vec<u8> {
        let mut waiting = self.waiting.lock();
        let count = waiting.len().min(bytes_max);
        waiting.drain(..count).collect()
    }
}
