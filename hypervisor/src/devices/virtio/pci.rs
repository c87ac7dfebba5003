//! The PCI transport of a modern virtio device (virtio 1.2, 4.1).
//!
//! ```text
//! BAR 0, 32 KiB
//! 0x0000 common configuration   0x3000 notify, 4 bytes a queue (ioeventfd)
//! 0x1000 ISR status             0x4000 MSI-X table
//! 0x2000 device configuration   0x5000 MSI-X pending bits
//! ```
//!
//! Disabling bus mastering resets the device. That may be all that a kernel does before a kexec, and the next kernel
//! reuses the queues' memory. Some guests never enable bus mastering, so a device also works without it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use vmm_sys_util::eventfd::EventFd;

use super::common::{Effect, STATUS_FEATURES_OK};
use super::msix::CONTROL_ENABLE;
use super::{COMMON_BYTES, Common, Link, VirtioDevice, VirtioPciV1, read_image};
use crate::GuestMemory;
use crate::base::layout;
use crate::devices::StateError;
use crate::devices::pci::{ConfigSpace, PciDevice};
use crate::devices::to_number;
use crate::kvm::{KvmError, Vm};

const VENDOR_VIRTIO: u16 = 0x1af4;
const DEVICE_MODERN: u16 = 0x1040;
const CAPABILITY_VENDOR: u8 = 0x09;
const CAPABILITY_MSIX: u8 = 0x11;

const BAR_BYTES: u32 = 0x8000;
const COMMON: u64 = 0;
const ISR: u64 = 0x1000;
const DEVICE: u64 = 0x2000;
const NOTIFY: u64 = 0x3000;
const MSIX_TABLE: u64 = 0x4000;
const MSIX_PENDING: u64 = 0x5000;
const REGION_MASK: u64 = 0xf000;
const NOTIFY_MULTIPLIER: u32 = 4;
const DEVICE_CONFIG_BYTES: u32 = 0x100;

/// One virtio device on the PCI bus.
pub struct VirtioPci {
    device: Arc<dyn VirtioDevice>,
    link: Arc<Link>,
    vm: Arc<Vm>,
    memory: GuestMemory,
    config: Mutex<Config>,
    common: Mutex<Common>,
    /// Set once the device is unplugged. A vCPU that found the device on the bus just before may still write to it.
    is_retired: AtomicBool,
}

struct Config {
    space: ConfigSpace,
    msix_at: u8,
    window_at: u8,
    /// Where the ioeventfd of each queue is registered now.
    doorbells: Vec<Option<u64>>,
}

impl VirtioPci {
    /// Creates the transport with its BAR mapped for `slot`, as firmware would leave it.
    pub fn new(
        device: Arc<dyn VirtioDevice>,
        link: Arc<Link>,
        vm: Arc<Vm>,
        memory: GuestMemory,
        slot: usize,
    ) -> Result<Self, KvmError> {
        let transport = Self::plugged(device, link, vm, memory);
        transport.map(slot)?;
        Ok(transport)
    }

    /// Creates the transport in its power-on state, with its BAR unassigned.
    pub fn plugged(
        device: Arc<dyn VirtioDevice>,
        link: Arc<Link>,
        vm: Arc<Vm>,
        memory: GuestMemory,
    ) -> Self {
        let config = Mutex::new(Config::new(device.as_ref(), &link));
        let common = Mutex::new(Common::of(device.as_ref()));
        Self { device, link, vm, memory, config, common, is_retired: AtomicBool::new(false) }
    }

    /// Assigns the BAR and registers the doorbells, as firmware would.
    pub fn map(&self, slot: usize) -> Result<(), KvmError> {
        let bar = layout::PCI_WINDOW_START + slot as u64 * layout::PCI_SLOT_BYTES;
        let mut config = self.config.lock();
        config.space.set_bar0(bar as u32, BAR_BYTES);
        self.sync_doorbells(&mut config)
    }

    /// Unassigns the BAR, as after power-on, so that firmware can place it.
    pub fn unmap(&self) -> Result<(), KvmError> {
        let mut config = self.config.lock();
        config.space.clear_bar0();
        self.sync_doorbells(&mut config)
    }

    /// Prepares the device for restoring `state`.
    ///
    /// If `state` has the BAR at another address, the device is unmapped first. Two devices may have swapped addresses,
    /// and only one ioeventfd can be registered at an address. If `state` has fewer queues, because an older VMM
    /// version offered fewer, the device is reduced to that number.
    pub fn make_way(&self, state: &VirtioPciV1) -> Result<(), KvmError> {
        let queues = state.queues.len();
        if queues < self.device.queue_sizes().len() {
            self.unmap()?;
            self.device.limit_queues(queues);
            self.link.msix.truncate(queues + 1);
            *self.config.lock() = Config::new(self.device.as_ref(), &self.link);
            *self.common.lock() = Common::of(self.device.as_ref());
        }
        let stays = self.config.lock().space.has_bar0_of(&state.config);
        if stays { Ok(()) } else { self.unmap() }
    }

    /// Unplugs the device permanently. Later writes by the guest cannot make it access guest memory or its backend.
    pub fn retire(&self) -> Result<(), KvmError> {
        {
            let mut common = self.common.lock();
            self.is_retired.store(true, Ordering::SeqCst);
            self.reset(&mut common);
        }
        self.unmap()
    }

    fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::SeqCst)
    }

    /// Whether a driver uses the device.
    pub fn is_active(&self) -> bool {
        self.common.lock().is_active()
    }

    pub fn save(&self) -> VirtioPciV1 {
        let common = self.common.lock();
        let (msix_control, msix, msix_pending) = self.link.msix.save();
        VirtioPciV1 {
            config: self.config.lock().space.save(),
            msix_control,
            msix,
            msix_pending,
            isr: self.link.isr.load(Ordering::SeqCst),
            status: common.status,
            needs_reset: self.link.needs_reset(),
            device_feature_select: common.device_feature_select,
            driver_feature_select: common.driver_feature_select,
            driver_features: common.driver_features,
            queue_select: common.queue_select,
            config_vector: common.config_vector,
            queues: common.queues.clone(),
        }
    }

    /// Restores the state. The interrupt routes are only staged; they take effect at the `IrqRouter`'s next commit.
    pub fn restore(&self, state: &VirtioPciV1) -> Result<(), StateError> {
        let mut common = self.common.lock();
        if state.queues.len() != common.queues.len() {
            return Err(StateError::QueueCount {
                saved: state.queues.len(),
                actual: common.queues.len(),
            });
        }
        // Unknown features matter only if the device had accepted them with FEATURES_OK.
        let unknown = state.driver_features & !common.device_features;
        if unknown != 0 && state.status & STATUS_FEATURES_OK != 0 {
            return Err(StateError::UnknownFeatures { features: unknown });
        }
        let mut config = self.config.lock();
        config.space.restore(&state.config)?;
        self.place_doorbells(&mut config);
        self.link.msix.restore(state.msix_control, &state.msix, state.msix_pending)?;
        self.link.isr.store(state.isr, Ordering::SeqCst);
        self.link.needs_reset.store(state.needs_reset, Ordering::SeqCst);
        self.link.config_vector.store(state.config_vector, Ordering::SeqCst);
        for (vector, queue) in self.link.queue_vectors.iter().zip(&state.queues) {
            vector.store(queue.vector, Ordering::SeqCst);
        }
        common.device_feature_select = state.device_feature_select;
        common.driver_feature_select = state.driver_feature_select;
        common.driver_features = state.driver_features;
        self.device.restore_features(state.driver_features);
        common.status = state.status;
        common.queue_select = state.queue_select;
        common.config_vector = state.config_vector;
        common.queues.clone_from(&state.queues);
        self.configure_pin(&config);
        self.link.update_pin(|intx| intx.set_driver(&common));
        Ok(())
    }

    /// Signals both the device and the driver, because a notification may have been lost in a migration. An extra
    /// one is harmless.
    pub fn kick(&self) {
        if !self.common.lock().is_active() {
            return;
        }
        for (queue, event) in self.device.queue_events().iter().enumerate() {
            signal(event);
            self.link.notify_queue(queue);
        }
    }

    fn configure_pin(&self, config: &Config) {
        let has_msix = config.msix_control() & CONTROL_ENABLE != 0;
        self.link.update_pin(|intx| intx.configure(has_msix, config.space.is_intx_disabled()));
    }

    /// Like `sync_doorbells`, but only logs a failure, because a guest can put two devices at one address.
    fn place_doorbells(&self, config: &mut Config) {
        if let Err(error) = self.sync_doorbells(config) {
            tracing::debug!(%error, "cannot register a virtio queue's ioeventfd");
        }
    }

    /// Moves the ioeventfds to the BAR's current address. If one cannot be registered, the others still are. The
    /// guest's writes for that queue then reach [`Self::notify`] instead.
    fn sync_doorbells(&self, config: &mut Config) -> Result<(), KvmError> {
        let Config { space, doorbells, .. } = config;
        let first = space.bar0().map(|bar| bar + NOTIFY);
        let mut outcome = Ok(());
        for (queue, (event, place)) in self.device.queue_events().iter().zip(doorbells).enumerate()
        {
            let wanted = first.map(|first| first + queue as u64 * u64::from(NOTIFY_MULTIPLIER));
            outcome = outcome.and(self.move_doorbell(event, place, wanted));
        }
        outcome
    }

    fn move_doorbell(
        &self,
        event: &EventFd,
        place: &mut Option<u64>,
        wanted: Option<u64>,
    ) -> Result<(), KvmError> {
        if *place == wanted {
            return Ok(());
        }
        if let Some(left) = place.take() {
            self.vm.remove_ioevent(event, left)?;
        }
        if let Some(address) = wanted {
            self.vm.add_ioevent(event, address)?;
        }
        *place = wanted;
        Ok(())
    }

    fn write_common(&self, offset: u64, data: &[u8]) {
        // A quadword is two dwords; the fields are naturally aligned.
        let (first, second) = data.split_at(data.len().min(4));
        self.write_common_word(offset, first);
        if second.len() == 4 {
            self.write_common_word(offset + 4, second);
        }
    }

    fn write_common_word(&self, offset: u64, data: &[u8]) {
        let mut common = self.common.lock();
        if self.is_retired() {
            return;
        }
        match common.write(offset, to_number(data) as u32, data.len()) {
            Effect::None => {}
            Effect::Reset => self.reset(&mut common),
            Effect::Activate => self.activate(&common),
            Effect::ConfigVector(vector) => self.link.config_vector.store(vector, Ordering::SeqCst),
            Effect::QueueVector { queue, vector } => {
                self.link.queue_vectors[queue].store(vector, Ordering::SeqCst);
            }
        }
    }

    /// Resets the device. It no longer accesses guest memory when this returns.
    fn reset(&self, common: &mut Common) {
        self.device.reset();
        self.link.reset();
        common.reset();
        self.link.update_pin(|intx| intx.set_driver(common));
    }

    fn activate(&self, common: &Common) {
        self.link.update_pin(|intx| intx.set_driver(common));
        match common.build_queues(&self.memory) {
            Some(queues) => self.device.activate(common.driver_features, queues),
            None => self.link.set_needs_reset(),
        }
    }

    fn notify(&self, offset: u64) {
        let queue = (offset / u64::from(NOTIFY_MULTIPLIER)) as usize;
        if let Some(event) = self.device.queue_events().get(queue) {
            signal(event);
        }
    }
}

/// Signals an eventfd. The write fails only if the counter is full, and then the signal is already pending.
fn signal(event: &EventFd) {
    let _signalled = event.write(1);
}

impl PciDevice for VirtioPci {
    fn config_read(&self, register: u8, data: &mut [u8]) {
        let mut config = self.config.lock();
        if config.is_window_data(register)
            && let Some((offset, length)) = config.window()
        {
            let mut window = [0; 4];
            self.bar_read(offset, &mut window[..length]);
            let at = config.window_at + WINDOW_DATA;
            config.space.set(at, &window);
        }
        // Set the interrupt status bit only for this read, because it is derived from the ISR status and is not saved.
        config.space.set_interrupt_status(self.link.update_pin(|_| ()));
        config.space.read(register, data);
        config.space.set_interrupt_status(false);
    }

    fn config_write(&self, register: u8, data: &[u8]) {
        let mut config = self.config.lock();
        if self.is_retired() {
            return;
        }
        let was_master = config.space.is_bus_master();
        config.space.write(register, data);
        let is_cut_off = was_master && !config.space.is_bus_master();
        self.place_doorbells(&mut config);
        self.configure_pin(&config);
        let control = config.msix_control();
        let window = if config.is_window_data(register) { config.window() } else { None };
        let word = config.space.dword(config.window_at + WINDOW_DATA).to_le_bytes();
        drop(config);
        if is_cut_off {
            self.reset(&mut self.common.lock());
        }
        self.link.msix.set_control(control);
        if let Some((offset, length)) = window {
            self.bar_write(offset, &word[..length]);
        }
    }

    fn bar_offset(&self, address: u64) -> Option<u64> {
        let offset = address.checked_sub(self.config.lock().space.bar0()?)?;
        (offset < u64::from(BAR_BYTES)).then_some(offset)
    }

    fn bar_read(&self, offset: u64, data: &mut [u8]) {
        data.fill(0);
        let at = offset & !REGION_MASK;
        match offset & REGION_MASK {
            COMMON => {
                let image = self.common.lock().image(self.link.needs_reset());
                read_image(&image, at, data);
            }
            ISR if at == 0 => {
                if let Some(first) = data.first_mut() {
                    *first = self.link.take_isr();
                }
            }
            DEVICE => self.device.read_config(at, data),
            MSIX_TABLE => self.link.msix.read_table(at, data),
            MSIX_PENDING => self.link.msix.read_pending(at, data),
            _ => {}
        }
    }

    fn bar_write(&self, offset: u64, data: &[u8]) {
        let at = offset & !REGION_MASK;
        match offset & REGION_MASK {
            COMMON if at < COMMON_BYTES => self.write_common(at, data),
            DEVICE => self.device.write_config(at, data),
            NOTIFY => self.notify(at),
            MSIX_TABLE => self.link.msix.write_table(at, data),
            _ => {}
        }
    }
}

/// The positions of the offset, length and data fields in the configuration access capability.
const WINDOW_OFFSET: u8 = 8;
const WINDOW_LENGTH: u8 = 12;
const WINDOW_DATA: u8 = 16;

impl Config {
    fn new(device: &dyn VirtioDevice, link: &Link) -> Self {
        let kind = device.device_type();
        let queues = device.queue_sizes().len() as u32;
        let mut space = ConfigSpace::new(VENDOR_VIRTIO, DEVICE_MODERN + kind, device.pci_class());
        space.set_subsystem(VENDOR_VIRTIO, DEVICE_MODERN + kind);
        space.set_bar0(0, BAR_BYTES);
        space.clear_bar0();
        if link.intx.get().is_some() {
            space.set_interrupt_pin(Link::PIN);
        }
        space.add_capability(CAPABILITY_VENDOR, &region(1, COMMON, COMMON_BYTES as u32));
        space.add_capability(CAPABILITY_VENDOR, &region(3, ISR, 1));
        space.add_capability(CAPABILITY_VENDOR, &region(4, DEVICE, DEVICE_CONFIG_BYTES));
        let mut notify = region(2, NOTIFY, queues * NOTIFY_MULTIPLIER);
        notify[0] = 20;
        notify.extend(NOTIFY_MULTIPLIER.to_le_bytes());
        space.add_capability(CAPABILITY_VENDOR, &notify);
        let window_at = add_window(&mut space);
        let msix_at = add_msix(&mut space, queues as u16 + 1);
        let doorbells = vec![None; device.queue_events().len()];
        Self { space, msix_at, window_at, doorbells }
    }

    fn msix_control(&self) -> u16 {
        (self.space.dword(self.msix_at) >> 16) as u16
    }

    fn is_window_data(&self, register: u8) -> bool {
        register & 0xfc == self.window_at + WINDOW_DATA
    }

    /// The BAR access that the driver has selected through the configuration access capability, as (offset, length).
    fn window(&self) -> Option<(u64, usize)> {
        let offset = u64::from(self.space.dword(self.window_at + WINDOW_OFFSET));
        let length = self.space.dword(self.window_at + WINDOW_LENGTH) as usize;
        let valid = matches!(length, 1 | 2 | 4) && offset < u64::from(BAR_BYTES);
        (valid && offset.is_multiple_of(length as u64)).then_some((offset, length))
    }
}

/// Builds the body of a vendor capability that describes a region of BAR 0. The fields are the capability's length,
/// `kind`, the BAR's number, and the region's `offset` and `length`. The ID and next pointer are not included.
fn region(kind: u8, offset: u64, length: u32) -> Vec<u8> {
    let mut body = vec![16, kind, 0, 0, 0, 0];
    body.extend((offset as u32).to_le_bytes());
    body.extend(length.to_le_bytes());
    body
}

/// Adds the capability with which firmware accesses the BAR through the configuration space (virtio 1.2, 4.1.4.9).
fn add_window(space: &mut ConfigSpace) -> u8 {
    let mut window = region(5, 0, 0);
    window[0] = 20;
    window.extend([0; 4]);
    let at = space.add_capability(CAPABILITY_VENDOR, &window);
    space.allow(at + WINDOW_OFFSET, &[0xff; 12]);
    at
}

fn add_msix(space: &mut ConfigSpace, vectors: u16) -> u8 {
    let mut body = (vectors - 1).to_le_bytes().to_vec();
    body.extend((MSIX_TABLE as u32).to_le_bytes());
    body.extend((MSIX_PENDING as u32).to_le_bytes());
    let at = space.add_capability(CAPABILITY_MSIX, &body);
    space.allow(at + 2, &[0, 0xc0]);
    at
}
