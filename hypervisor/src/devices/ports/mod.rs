//! The virtio console device (virtio 1.2, 5.3) with two ports: a console for the guest's kernel, and a channel to
//! the guest agent.
//!
//! | queue | |
//! |---|---|
//! | 0, 1 | port 0, the console: `hvc0` of Linux |
//! | 2, 3 | control messages |
//! | 4, 5 | port 1, `org.qemu.guest_agent.0` |

mod control;
mod pipe;
mod saved;
mod terminal;

pub use control::ControlV1;
pub use saved::{PortsV1, TerminalV1};
pub use terminal::Terminal;

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::devices::StateError;
use crate::devices::guest_agent::Pipe;
use virtio_queue::Queue;
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::saved::SavedDevice;
use super::virtio::engine::{Backend, Broken, Engine, Queues};
use super::virtio::{FEATURE_INDIRECT, FEATURE_VERSION_1, Link, VirtioDevice, read_image};
use crate::GuestMemory;
use crate::base::gate::Gate;
use crate::kvm::kick::borrow_event;
use control::{AGENT_PORT, CONSOLE_PORT, Controls, MESSAGE_BYTES, PORTS};

const CONTROL_TO_DRIVER: usize = 2;
const CONTROL_TO_DEVICE: usize = 3;
/// The two queues of each port: one to the guest, and one from the guest.
const QUEUES: [[usize; 2]; PORTS] = [[0, 1], [4, 5]];
const QUEUE_SIZES: [u16; 6] = [64; 6];
const DEVICE_TYPE: u16 = 3;
/// A communication controller that fits no other class.
const PCI_CLASS: u32 = 0x07_8000;
const FEATURE_MULTIPORT: u64 = 1 << 1;
/// The maximum number of bytes transferred per buffer. The buffers of real drivers are smaller.
const PIECE_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of messages or buffers per batch.
const BURST: usize = 64;

/// The host's end of a port.
pub(crate) trait End {
    /// The number of bytes that this end can still accept from the guest.
    fn room(&self) -> usize;
    /// Accepts bytes from the guest. The device has checked `room` first.
    fn receive(&self, bytes: &[u8]);
    fn has_output(&self) -> bool;
    /// Takes up to `bytes_max` of the bytes that are waiting for the guest.
    fn take(&self, bytes_max: usize) -> Vec<u8>;
}

/// The console device of a VM.
pub struct Ports {
    engine: Arc<Engine>,
    terminal: Arc<Terminal>,
    agent: Arc<Pipe>,
    controls: Arc<Mutex<Controls>>,
}

impl Ports {
    pub fn new(memory: GuestMemory, gate: Arc<Gate>, link: Arc<Link>) -> io::Result<Self> {
        let work = Arc::new(EventFd::new(EFD_NONBLOCK)?);
        let terminal = Arc::new(Terminal::new(Arc::clone(&work)));
        let agent = Arc::new(pipe::new(Arc::clone(&work)));
        let controls = Arc::new(Mutex::default());
        let carrier = Carrier {
            work,
            terminal: Arc::clone(&terminal),
            agent: Arc::clone(&agent),
            controls: Arc::clone(&controls),
            buffer: vec![0; PIECE_BYTES_MAX].into_boxed_slice(),
        };
        let engine = Engine::start("ports", QUEUE_SIZES.len(), memory, gate, link, carrier)?;
        Ok(Self { engine, terminal, agent, controls })
    }

    /// The host's end of the guest's console.
    pub fn terminal(&self) -> &Arc<Terminal> {
        &self.terminal
    }

    /// The host's end of the port on which the guest's agent listens.
    pub fn agent(&self) -> &Arc<Pipe> {
        &self.agent
    }

    pub fn save_terminal(&self) -> TerminalV1 {
        let control = self.controls.lock()[CONSOLE_PORT];
        TerminalV1 { control, waiting: self.terminal.save() }
    }

    pub fn restore_terminal(&self, state: &TerminalV1) {
        self.controls.lock()[CONSOLE_PORT] = state.control;
        self.terminal.restore(&state.waiting);
    }
}

impl SavedDevice for Ports {
    type Form = PortsV1;

    fn save(&self) -> PortsV1 {
        PortsV1 { engine: self.engine.save(), agent: self.controls.lock()[AGENT_PORT] }
    }

    fn restore(&self, state: &PortsV1) -> Result<(), StateError> {
        self.engine.restore(&state.engine)?;
        self.controls.lock()[AGENT_PORT] = state.agent;
        self.agent.set_open(state.agent.is_open);
        Ok(())
    }
}

/// The backend that the device's thread runs.
struct Carrier {
    /// Signalled when there is data for the guest, or space for more of its data.
    work: Arc<EventFd>,
    terminal: Arc<Terminal>,
    agent: Arc<Pipe>,
    controls: Arc<Mutex<Controls>>,
    buffer: Box<[u8]>,
}

impl Backend for Carrier {
    fn host(&self) -> Option<BorrowedFd<'_>> {
        Some(borrow_event(&self.work))
    }

    fn serve(&mut self, queues: &mut Queues<'_>) -> Result<bool, Broken> {
        // Reset the eventfd first, so that any later signal wakes the thread again.
        let _woken = self.work.read();
        let processed = self.process_control(queues)?;
        self.say(queues)?;
        let ends: [&dyn End; PORTS] = [&*self.terminal, &*self.agent];
        let mut has_more = processed == BURST;
        for (end, [to_guest, from_guest]) in ends.into_iter().zip(QUEUES) {
            has_more |= receive(queues, from_guest, end, &mut self.buffer)? == BURST;
            has_more |= send(queues, to_guest, end)? == BURST;
        }
        Ok(has_more)
    }
}

impl Carrier {
    fn process_control(&self, queues: &mut Queues<'_>) -> Result<usize, Broken> {
        for count in 0..BURST {
            let Some(chain) = queues.pop(CONTROL_TO_DEVICE)? else { return Ok(count) };
            let mut message = [0; MESSAGE_BYTES];
            if chain.gather(queues.memory, &mut message)? == MESSAGE_BYTES {
                let mut controls = self.controls.lock();
                control::process_control(&mut controls, message);
                self.agent.set_open(controls[AGENT_PORT].is_open);
            }
            queues.push(CONTROL_TO_DEVICE, chain.head, 0)?;
        }
        Ok(BURST)
    }

    fn say(&self, queues: &mut Queues<'_>) -> Result<(), Broken> {
        while control::owes(&self.controls.lock()) {
            let Some(chain) = queues.pop(CONTROL_TO_DRIVER)? else { return Ok(()) };
            let message = control::say(&mut self.controls.lock()).unwrap_or_default();
            let written = chain.scatter(queues.memory, &message)?;
            queues.push(CONTROL_TO_DRIVER, chain.head, written)?;
        }
        Ok(())
    }
}

fn receive(
    queues: &mut Queues<'_>,
    queue: usize,
    end: &dyn End,
    buffer: &mut [u8],
) -> Result<usize, Broken> {
    for count in 0..BURST {
        if end.room() < PIECE_BYTES_MAX {
            return Ok(count);
        }
        let Some(chain) = queues.pop_output(queue)? else { return Ok(count) };
        let len = chain.gather(queues.memory, buffer)?;
        end.receive(&buffer[..len]);
        queues.push(queue, chain.head, 0)?;
    }
    Ok(BURST)
}

fn send(queues: &mut Queues<'_>, queue: usize, end: &dyn End) -> Result<usize, Broken> {
    for count in 0..BURST {
        if !end.has_output() {
            return Ok(count);
        }
        let Some(chain) = queues.pop(queue)? else { return Ok(count) };
        let room: usize = chain.writable.iter().map(|piece| piece.len as usize).sum();
        let bytes = end.take(room.min(PIECE_BYTES_MAX));
        let written = chain.scatter(queues.memory, &bytes)?;
        queues.push(queue, chain.head, written)?;
    }
    Ok(BURST)
}

impl VirtioDevice for Ports {
    fn device_type(&self) -> u16 {
        DEVICE_TYPE
    }

    fn pci_class(&self) -> u32 {
        PCI_CLASS
    }

    fn features(&self) -> u64 {
        FEATURE_VERSION_1 | FEATURE_INDIRECT | FEATURE_MULTIPORT
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES
    }

    /// The configuration space: cols and rows (2 bytes each), which are not offered, and the number of ports (4).
    fn read_config(&self, offset: u64, data: &mut [u8]) {
        let image = [[0; 4], (PORTS as u32).to_le_bytes()].concat();
        read_image(&image, offset, data);
    }

    fn queue_events(&self) -> &[EventFd] {
        self.engine.doorbells()
    }

    fn activate(&self, features: u64, queues: Vec<Option<Queue>>) {
        self.engine.activate(features, queues);
    }

    fn reset(&self) {
        self.engine.reset();
        *self.controls.lock() = Controls::default();
        self.agent.set_open(false);
    }
}
