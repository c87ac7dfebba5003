//! The port control protocol between device and driver (virtio 1.2, 5.3.6.2). No I/O.
//!
//! ```text
//! driver: device ready -> device: port added, for each
//! driver: port ready   -> device: what it is (a console, or its name), and that the host has opened it
//! driver: port open / closed, as often as a process in the guest opens and closes it
//! ```
//!
//! A driver can repeat a message indefinitely, so the device records which replies are pending instead of queueing
//! the requests.

use serde::{Deserialize, Serialize};

/// The number of the port that is the guest kernel's console (hvc0 in Linux).
pub const CONSOLE_PORT: usize = 0;
/// The number of the port on which the guest agent listens.
pub const AGENT_PORT: usize = 1;
pub const PORTS: usize = 2;
/// The name by which the guest agent finds its port.
const AGENT_NAME: &[u8] = b"org.qemu.guest_agent.0";
/// The size of a control message: port, event and value.
pub const MESSAGE_BYTES: usize = 8;

const DEVICE_READY: u16 = 0;
const DEVICE_ADD: u16 = 1;
const PORT_READY: u16 = 3;
const PORT_IS_CONSOLE: u16 = 4;
const PORT_OPEN: u16 = 6;
const PORT_NAME: u16 = 7;

/// The control protocol's state for one port. The `owes_` fields are messages that the device has yet to send.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlV1 {
    pub owes_add: bool,
    /// Whether the device has yet to send `PORT_NAME` or, for a console port, `PORT_IS_CONSOLE`.
    pub owes_name: bool,
    pub owes_open: bool,
    /// Whether a process in the guest has the port open.
    pub is_open: bool,
}

/// The states of all ports, indexed by port number.
pub type Controls = [ControlV1; PORTS];

/// Processes a control message from the driver. Invalid messages are ignored.
pub fn process_control(controls: &mut Controls, message: [u8; MESSAGE_BYTES]) {
    let [p0, p1, p2, p3, e0, e1, v0, v1] = message;
    let port = u32::from_le_bytes([p0, p1, p2, p3]) as usize;
    let value = u16::from_le_bytes([v0, v1]);
    match (u16::from_le_bytes([e0, e1]), controls.get_mut(port), value) {
        (DEVICE_READY, _, 1) => controls.iter_mut().for_each(|control| control.owes_add = true),
        (PORT_READY, Some(control), 1) => (control.owes_name, control.owes_open) = (true, true),
        (PORT_OPEN, Some(control), value) => control.is_open = value == 1,
        _ => {}
    }
}

/// Takes the next pending message for the driver.
pub fn say(controls: &mut Controls) -> Option<Vec<u8>> {
    controls.iter_mut().enumerate().find_map(|(port, control)| control.say(port))
}

pub fn owes(controls: &Controls) -> bool {
    controls.iter().any(|control| control.owes_add || control.owes_name || control.owes_open)
}

impl ControlV1 {
    fn say(&mut self, port: usize) -> Option<Vec<u8>> {
        let message = |event: u16| {
            const YES: u16 = 1;
            let mut bytes = (port as u32).to_le_bytes().to_vec();
            bytes.extend(event.to_le_bytes());
            bytes.extend(YES.to_le_bytes());
            bytes
        };
        if std::mem::take(&mut self.owes_add) {
            return Some(message(DEVICE_ADD));
        }
        if std::mem::take(&mut self.owes_name) {
            return Some(match port {
                CONSOLE_PORT => message(PORT_IS_CONSOLE),
                _ => [&message(PORT_NAME), AGENT_NAME].concat(),
            });
        }
        if std::mem::take(&mut self.owes_open) { Some(message(PORT_OPEN)) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_requests_get_one_reply_each() {
        let mut controls = Controls::default();
        for _ in 0..1000 {
            process_control(&mut controls, [9, 9, 9, 9, 0, 0, 1, 0]);
            process_control(&mut controls, [0, 0, 0, 0, 3, 0, 1, 0]);
            process_control(&mut controls, [1, 0, 0, 0, 3, 0, 1, 0]);
            process_control(&mut controls, [2, 0, 0, 0, 3, 0, 1, 0]);
            process_control(&mut controls, [1, 0, 0, 0, 6, 0, 1, 0]);
        }
        assert_eq!(controls.map(|control| control.is_open), [false, true]);
        for event in [DEVICE_ADD, PORT_IS_CONSOLE, PORT_OPEN] {
            assert_eq!(say(&mut controls).unwrap(), [0, 0, 0, 0, event as u8, 0, 1, 0]);
        }
        assert_eq!(say(&mut controls).unwrap(), [1, 0, 0, 0, 1, 0, 1, 0]);
        assert!(say(&mut controls).unwrap().ends_with(b"\x07\0\x01\0org.qemu.guest_agent.0"));
        assert!(owes(&controls));
        assert_eq!(say(&mut controls).unwrap(), [1, 0, 0, 0, 6, 0, 1, 0]);
        assert_eq!(say(&mut controls), None);
        process_control(&mut controls, [1, 0, 0, 0, 6, 0, 0, 0]);
        assert!(!controls[AGENT_PORT].is_open && !owes(&controls));
    }
}
