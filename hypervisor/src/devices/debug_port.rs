//! The firmware debug port (Bochs, QEMU). Its output goes to the VMM's log at debug level.

use parking_lot::Mutex;
use tracing::Level;

use super::PortDevice;
use crate::kvm::GuestEnd;

/// The value that reads return, to show that the port exists. Firmware skips its debug output otherwise.
const PRESENT_MAGIC: u8 = 0xe9;
const LINE_BYTES_MAX: usize = 256;

/// The debug port, with a buffer for the unfinished line. The buffer is not saved with the VM.
#[derive(Default)]
pub struct DebugPort(Mutex<Vec<u8>>);

impl DebugPort {
    pub const PORTS: std::ops::Range<u16> = 0x402..0x403;
}

impl PortDevice for DebugPort {
    fn read(&self, _offset: u16, data: &mut [u8]) {
        let is_logged = tracing::enabled!(Level::DEBUG);
        data.fill(if is_logged { PRESENT_MAGIC } else { 0xff });
    }

    fn write(&self, _offset: u16, data: &[u8]) -> Option<GuestEnd> {
        let mut line = self.0.lock();
        for &byte in data {
            if byte != b'\n' {
                line.push(byte);
            }
            if byte == b'\n' || line.len() >= LINE_BYTES_MAX {
                tracing::debug!("firmware: {}", line.escape_ascii());
                line.clear();
            }
        }
        None
    }
}
