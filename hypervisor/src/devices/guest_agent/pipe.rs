//! The host side of the guest agent's port, with a bounded buffer in each direction.
//!
//! A guest that sends faster than the host reads is blocked. A guest that does not read is sent nothing more.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// The buffer size in each direction.
const BYTES_MAX: usize = 128 * 1024;

#[derive(Default)]
struct Inside {
    to_guest: VecDeque<u8>,
    from_guest: VecDeque<u8>,
}

#[derive(Clone, Copy, Default)]
struct Port {
    /// Whether a process in the guest has the port open.
    is_open: bool,
    openings: u64,
}

pub struct Pipe {
    inside: Mutex<Inside>,
    port: watch::Sender<Port>,
    /// Wakes the device when there is data to send, or buffer space is free again.
    wake_device: Box<dyn Fn() + Send + Sync>,
    /// Wakes the reader.
    data_arrived: Notify,
}

/// A line exceeded the length limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TooLong;

impl Pipe {
    pub fn new(wake_device: impl Fn() + Send + Sync + 'static) -> Self {
        Self {
            inside: Mutex::default(),
            port: watch::Sender::new(Port::default()),
            wake_device: Box::new(wake_device),
            data_arrived: Notify::new(),
        }
    }

    pub fn is_open(&self) -> bool {
        self.port.borrow().is_open
    }

    /// How many times the port has been opened. A higher number means that the agent has restarted.
    pub(crate) fn openings(&self) -> u64 {
        self.port.borrow().openings
    }

    /// Waits until the port is open.
    pub(crate) async fn opened(&self) {
        // This fails only if the watch channel's sender is dropped, which cannot happen while `self` is borrowed.
        let _is_open = self.port.subscribe().wait_for(|port| port.is_open).await.is_ok();
    }

    /// Queues bytes for the guest. Returns false if they do not fit, because the guest has not read earlier data.
    pub fn send(&self, bytes: &[u8]) -> bool {
        let mut inside = self.inside.lock();
        let has_room = inside.to_guest.len() + bytes.len() <= BYTES_MAX;
        if has_room {
            inside.to_guest.extend(bytes);
        }
        drop(inside);
        (self.wake_device)();
        has_room
    }

    /// Discards the data that the guest has sent.
    pub fn discard(&self) {
        self.inside.lock().from_guest.clear();
        (self.wake_device)();
    }

    /// The next line from the guest, without its line terminator.
    pub(crate) async fn line(&self, bytes_max: usize) -> Result<Vec<u8>, TooLong> {
        loop {
            let data_arrived = self.data_arrived.notified();
            if let Some(line) = self.take_line(bytes_max) {
                (self.wake_device)();
                return line;
            }
            data_arrived.await;
        }
    }

    fn take_line(&self, bytes_max: usize) -> Option<Result<Vec<u8>, TooLong>> {
        let mut inside = self.inside.lock();
        match inside.from_guest.iter().position(|byte| *byte == b'\n') {
            Some(end) => {
                let line = inside.from_guest.drain(..=end).take(end).collect();
                Some(if end > bytes_max { Err(TooLong) } else { Ok(line) })
            }
            None if inside.from_guest.len() > bytes_max => Some(Err(TooLong)),
            None => None,
        }
    }
}

/// The methods that the virtio device calls.
impl Pipe {
    pub fn set_open(&self, is_open: bool) {
        self.port.send_if_modified(|port| {
            let is_opening = is_open && !port.is_open;
            *port = Port { is_open, openings: port.openings + u64::from(is_opening) };
            is_opening
        });
    }

    /// How many more bytes from the guest fit into the buffer.
    pub fn room(&self) -> usize {
        BYTES_MAX.saturating_sub(self.inside.lock().from_guest.len())
    }

    /// Buffers data from the guest. The device has checked the free space before.
    pub fn receive(&self, bytes: &[u8]) {
        self.inside.lock().from_guest.extend(bytes);
        self.data_arrived.notify_one();
    }

    pub fn has_output(&self) -> bool {
        !self.inside.lock().to_guest.is_empty()
    }

    /// Removes and returns up to `bytes_max` of the data queued for the guest.
    pub fn take(&self, bytes_max: usize) -> Vec<u8> {
        let mut inside = self.inside.lock();
        let count = inside.to_guest.len().min(bytes_max);
        inside.to_guest.drain(..count).collect()
    }
}
