//! The two ports of a virtio console device: a console that echoes its input, and the guest agent's port. Each port has
//! one buffer in each direction. Control messages set up the ports. All queues are polled.

use super::lane::{Lane, Place};
use super::transport::{DRIVER_OK, FEATURE_VERSION_1, Reason, Transport};
use crate::pci;

pub use super::lane::BUFFER_BYTES;

const VENDOR_DEVICE: u32 = 0x1043_1af4;
const FEATURE_MULTIPORT: u64 = 1 << 1;

const CONSOLE: u32 = 0;
const AGENT: u32 = 1;
const GREETING: &[u8] = b"hvc0 open\n";
const DEVICE_READY: u16 = 0;
const DEVICE_ADD: u16 = 1;
const PORT_READY: u16 = 3;
const PORT_IS_CONSOLE: u16 = 4;
const PORT_OPEN: u16 = 6;

static PLACES: [Place; 6] = [const { Place::new() }; 6];

pub struct Port {
    control_in: Lane,
    control_out: Lane,
    typed: Lane,
    shown: Lane,
    input: Lane,
    output: Lane,
    pub is_open: bool,
}

impl Port {
    /// Finds and starts the console device. Returns `None` if there is none. Call it only once.
    pub fn find() -> Option<Result<Self, Reason>> {
        let function = pci::functions().find(|f| f.vendor_device() == VENDOR_DEVICE)?;
        let features = FEATURE_VERSION_1 | FEATURE_MULTIPORT;
        Some(Transport::begin(function, features).and_then(|transport| Self::start(&transport)))
    }

    fn start(transport: &Transport) -> Result<Self, Reason> {
        let [first, second, third, fourth, fifth, sixth] = &PLACES;
        let mut port = Self {
            control_in: Lane::new(transport, 2, first)?,
            control_out: Lane::new(transport, 3, second)?,
            typed: Lane::new(transport, 0, fifth)?,
            shown: Lane::new(transport, 1, sixth)?,
            input: Lane::new(transport, 4, third)?,
            output: Lane::new(transport, 5, fourth)?,
            is_open: false,
        };
        transport.add_status(DRIVER_OK);
        port.control_in.listen();
        port.typed.listen();
        port.input.listen();
        port.control_out.send(&message(u32::MAX, DEVICE_READY));
        Ok(port)
    }

    /// Passes received data to `take`, and answers the device's control messages.
    pub fn drive(&mut self, take: impl FnOnce(&[u8])) {
        if self.control_out.is_free() {
            let (mut answer, mut is_console) = (None, false);
            self.control_in.receive(|received| {
                answer = reply(received);
                is_console = received == message(CONSOLE, PORT_IS_CONSOLE);
            });
            if is_console && self.shown.is_free() {
                self.shown.send(GREETING);
            }
            if let Some(answer) = answer {
                self.is_open |= answer == message(AGENT, PORT_OPEN);
                self.control_out.send(&answer);
            }
        }
        if self.shown.is_free() {
            let shown = &mut self.shown;
            self.typed.receive(|typed| shown.send(typed));
        }
        self.input.receive(take);
    }

    /// Sends `bytes`. Returns false if the host has not consumed the previous data yet.
    pub fn send(&mut self, bytes: &[u8]) -> bool {
        let is_free = self.output.is_free();
        if is_free {
            self.output.send(bytes);
        }
        is_free
    }
}

fn message(port: u32, event: u16) -> [u8; 8] {
    let ([a, b, c, d], [e, f]) = (port.to_le_bytes(), event.to_le_bytes());
    [a, b, c, d, e, f, 1, 0]
}

fn reply(received: &[u8]) -> Option<[u8; 8]> {
    let received = received.first_chunk::<8>()?;
    let added = |port: &u32| *received == message(*port, DEVICE_ADD);
    if let Some(port) = [CONSOLE, AGENT].into_iter().find(added) {
        return Some(message(port, PORT_READY));
    }
    (*received == message(AGENT, PORT_OPEN)).then(|| message(AGENT, PORT_OPEN))
}
