//! The virtio socket device, vsock (virtio 1.2, 5.10): streams between the guest and unix sockets on its host,
//! without a network. `listener.rs` describes the sockets.
//!
//! The guest's CID is always 3. CIDs distinguish guests when the host kernel routes between them, but here each VMM
//! serves only one guest. A save or a migration closes all connections, and the guest is notified when it resumes
//! in another VMM.

mod connection;
mod flow;
mod listener;
mod packet;
mod saved;
mod switch;

pub use listener::Listener;
pub use packet::{GUEST_CID, HEADER_BYTES, HOST_CID, Header, op};
pub use saved::VsockV1;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use virtio_queue::Queue;
use vmm_sys_util::eventfd::EventFd;

use super::saved::SavedDevice;
use super::virtio::engine::Engine;
use super::virtio::{FEATURE_INDIRECT, FEATURE_VERSION_1, Link, VirtioDevice, read_image};
use crate::GuestMemory;
use crate::base::gate::Gate;
use crate::devices::StateError;
use switch::Switch;

const RECEIVE: usize = 0;
const TRANSMIT: usize = 1;
const EVENT: usize = 2;
pub const QUEUES: usize = 3;
const QUEUE_SIZES: [u16; QUEUES] = [128, 128, 16];
const DEVICE_TYPE: u16 = 19;
/// A communication device that fits no other class.
const PCI_CLASS: u32 = 0x07_8000;

/// Flags with which the device signals its thread.
#[derive(Default)]
struct Shared {
    /// The guest's driver has activated the device again, so all existing connections must be dropped.
    is_new: AtomicBool,
    /// The guest must be sent a transport reset, because the peers of its connections stayed on another host.
    owes_reset: AtomicBool,
}

pub struct Vsock {
    engine: Arc<Engine>,
    shared: Arc<Shared>,
}

impl Vsock {
    /// Without a listener, no vsock connection can be made in either direction.
    pub fn new(
        listener: Option<Listener>,
        memory: GuestMemory,
        gate: Arc<Gate>,
        link: Arc<Link>,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let switch = Switch::new(listener, Arc::clone(&shared))?;
        let engine = Engine::start("vsock", QUEUES, memory, gate, link, switch)?;
        Ok(Self { engine, shared })
    }
}

impl SavedDevice for Vsock {
    type Form = VsockV1;

    fn save(&self) -> VsockV1 {
        VsockV1 { engine: self.engine.save() }
    }

    fn restore(&self, state: &VsockV1) -> Result<(), StateError> {
        self.shared.owes_reset.store(state.engine.queues.is_some(), Ordering::SeqCst);
        self.engine.restore(&state.engine)
    }
}

impl VirtioDevice for Vsock {
    fn device_type(&self) -> u16 {
        DEVICE_TYPE
    }

    fn pci_class(&self) -> u32 {
        PCI_CLASS
    }

    /// Stream sockets need no feature bit.
    fn features(&self) -> u64 {
        FEATURE_VERSION_1 | FEATURE_INDIRECT
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES
    }

    /// The configuration space has only the guest's CID (8 bytes).
    fn read_config(&self, offset: u64, data: &mut [u8]) {
        let image = GUEST_CID.to_le_bytes();
        read_image(&image, offset, data);
    }

    fn queue_events(&self) -> &[EventFd] {
        self.engine.doorbells()
    }

    fn activate(&self, features: u64, queues: Vec<Option<Queue>>) {
        self.shared.is_new.store(true, Ordering::SeqCst);
        self.shared.owes_reset.store(false, Ordering::SeqCst);
        self.engine.activate(features, queues);
    }

    fn reset(&self) {
        self.engine.reset();
    }
}
