//! The serial port COM1, a 16550 (from vm-superio), with a console that can be attached.

mod saved;

pub use saved::SerialV1;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use vm_superio::serial::NoEvents;
use vm_superio::{Serial as Uart, Trigger};
use vmm_sys_util::eventfd::EventFd;

use super::PortDevice;
use super::console::{Console, Output};
use super::saved::SavedError;
use crate::base::layout::SERIAL_PORT;
use crate::devices::StateError;
use crate::kvm::GuestEnd;

/// The limit for input that waits for the guest. Excess input is refused, not dropped.
const INPUT_BYTES_MAX: usize = 4096;

/// Raises COM1's interrupt through an irqfd.
#[derive(Clone)]
pub struct Line(Arc<EventFd>);

impl Trigger for Line {
    type E = io::Error;

    fn trigger(&self) -> io::Result<()> {
        self.0.write(1)
    }
}

struct Port {
    uart: Uart<Line, NoEvents, Output>,
    /// Input that does not fit into the UART's 64-byte FIFO yet.
    waiting: VecDeque<u8>,
}

pub struct Serial {
    port: Mutex<Port>,
    line: Line,
    console: Arc<Console>,
}

impl Serial {
    pub const PORTS: std::ops::Range<u16> = SERIAL_PORT..SERIAL_PORT + 8;

    pub fn new(interrupt: EventFd, console: Arc<Console>) -> Self {
        let line = Line(Arc::new(interrupt));
        let uart = Uart::new(line.clone(), Output(Arc::clone(&console)));
        let port = Port { uart, waiting: VecDeque::new() };
        Self { port: Mutex::new(port), line, console }
    }

    /// The ring buffer of the guest's output.
    pub fn console(&self) -> &Arc<Console> {
        &self.console
    }

    /// Queues input for the guest, and returns how many bytes were accepted.
    pub fn input(&self, bytes: &[u8]) -> usize {
        let mut port = self.port.lock();
        let room = INPUT_BYTES_MAX.saturating_sub(port.waiting.len());
        let taken = bytes.len().min(room);
        port.waiting.extend(&bytes[..taken]);
        port.refill();
        taken
    }

    /// Raises the interrupt again if it is pending. The kernel delivers an irqfd asynchronously, so the interrupt
    /// can be lost in a migration. The UART would not raise it again, and the driver would wait forever. An extra
    /// interrupt is harmless.
    pub fn kick(&self) {
        const NONE_PENDING: u8 = 1;
        let is_pending = self.port.lock().uart.state().interrupt_identification & NONE_PENDING == 0;
        if is_pending && let Err(error) = self.line.trigger() {
            tracing::warn!(%error, "the interrupt of the serial port cannot be raised");
        }
    }

    pub fn save(&self) -> SerialV1 {
        let port = self.port.lock();
        SerialV1::new(&port.uart.state(), port.waiting.iter().copied().collect())
    }

    pub fn restore(&self, state: SerialV1) -> Result<(), SavedError> {
        let (registers, waiting) = state.into_parts()?;
        let output = Output(Arc::clone(&self.console));
        let uart =
            Uart::from_state(&registers, self.line.clone(), NoEvents, output).map_err(|error| {
                SavedError::Mismatch { kind: "serial".into(), why: StateError::Uart(error) }
            })?;
        *self.port.lock() = Port { uart, waiting };
        Ok(())
    }
}

impl Port {
    /// Moves waiting input into the chip's FIFO, as much as fits.
    fn refill(&mut self) {
        let count = self.uart.fifo_capacity().min(self.waiting.len());
        if count == 0 {
            return;
        }
        let bytes: Vec<u8> = self.waiting.iter().take(count).copied().collect();
        // In loopback mode the chip takes nothing; the bytes wait.
        match self.uart.enqueue_raw_bytes(&bytes) {
            Ok(taken) => drop(self.waiting.drain(..taken)),
            Err(error) => tracing::debug!(?error, "cannot queue serial input"),
        }
    }
}

impl PortDevice for Serial {
    fn read(&self, offset: u16, data: &mut [u8]) {
        data.fill(0xff);
        let (Some(first), Ok(register)) = (data.first_mut(), u8::try_from(offset)) else { return };
        let mut port = self.port.lock();
        *first = port.uart.read(register);
        if register == 0 && !port.waiting.is_empty() {
            port.refill();
        }
    }

    fn write(&self, offset: u16, data: &[u8]) -> Option<GuestEnd> {
        if let (Some(&byte), Ok(register)) = (data.first(), u8::try_from(offset))
            && let Err(error) = self.port.lock().uart.write(register, byte)
        {
            tracing::debug!(?error, "serial output was lost");
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use vmm_sys_util::eventfd::EFD_NONBLOCK;

    const DATA: u16 = 0;
    const INTERRUPT_ENABLE: u16 = 1;
    const INTERRUPT_IDENTIFICATION: u16 = 2;
    const TRANSMITTER_EMPTY: u8 = 2;

    fn port() -> (Serial, EventFd) {
        let interrupt = EventFd::new(EFD_NONBLOCK).unwrap();
        let seen = interrupt.try_clone().unwrap();
        (Serial::new(interrupt, Arc::new(Console::new(None))), seen)
    }

    #[test]
    fn interrupt_lost_in_a_migration_is_raised_again() {
        let (source, raised) = port();
        source.write(INTERRUPT_ENABLE, &[TRANSMITTER_EMPTY]);
        source.write(DATA, b"x");
        raised.read().unwrap();
        let (target, raised) = port();
        target.restore(source.save()).unwrap();
        // Discard the interrupt that `restore` has raised. In a real restore it is lost too, because the interrupt
        // controllers are restored afterwards.
        let _raised_too_early = raised.read();
        target.kick();
        assert!(raised.read().is_ok(), "the interrupt was not raised again");
        // Reading the identification register acknowledges the interrupt.
        target.read(INTERRUPT_IDENTIFICATION, &mut [0]);
        target.kick();
        assert!(raised.read().is_err());
    }
}
