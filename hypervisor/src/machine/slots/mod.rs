//! Builds the machine's virtio devices, and tracks those that can be hotplugged (ADR 0020).

mod disks;
mod nics;

pub use disks::DiskUnit;
pub use nics::{Nic, NicUnit};

use std::io;
use std::path::Path;
use std::sync::Arc;

use bellwether_memory::GuestRam;
use bellwether_types::vm::{DiskBus, DiskSpec, MachineType, NicSpec, Spec};
use bellwether_types::{Mac, VmId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::GuestMemory;
use crate::base::gate::Gate;
use crate::base::layout;
use crate::devices::balloon::{self, Balloon};
use crate::devices::block::{
    self, Backend, Block, Caching, Disk, DiskController, DiskError, DiskFaults,
};
use crate::devices::line::Interrupts;
use crate::devices::net::{self, Net, Tap};
use crate::devices::nvram::Nvram;
use crate::devices::pci::{PciBus, PciDevice, PlugPorts};
use crate::devices::ports::Ports;
use crate::devices::rng::Rng;
use crate::devices::virtio::{Link, Msix, VirtioDevice, VirtioPci};
use crate::devices::vsock::{self, Listener, Vsock};
use crate::kvm::{KvmError, Vm};
use crate::machine::{MachineError, host};

/// A virtio device and its transport.
pub struct Unit<D> {
    pub device: Arc<D>,
    pub transport: Arc<VirtioPci>,
    pub slot: usize,
}

pub type OnBus = (usize, Arc<dyn PciDevice>);

impl<D> Unit<D> {
    /// The instance number of the state file section that holds this device's virtio PCI transport.
    pub fn instance(&self) -> usize {
        self.slot - 1
    }

    /// Maps the device's BAR as firmware would, and returns the device with its PCI slot.
    pub fn on_bus(&self) -> Result<OnBus, KvmError> {
        self.transport.map(self.slot)?;
        Ok((self.slot, Arc::clone(&self.transport) as _))
    }
}

/// The shared resources from which the devices are built.
pub struct Host {
    pub vm: Arc<Vm>,
    pub ram: Arc<GuestRam>,
    pub gate: Arc<Gate>,
    pub disk_faults: Arc<DiskFaults>,
    pub caching: Caching,
    pub vcpus: usize,
    pub machine: MachineType,
    pub is_revised: bool,
    pub interrupts: Arc<Interrupts>,
}

impl Host {
    /// The PCI slot of the disk in disk slot 0.
    fn first_disk_slot(&self) -> usize {
        layout::first_disk_slot(self.machine)
    }

    fn link(&self, queues: usize) -> Result<Arc<Link>, KvmError> {
        let link = Link::new(Msix::new(Arc::clone(&self.vm.irq), queues + 1)?, queues);
        if self.is_revised {
            link.revise();
        }
        Ok(link)
    }

    fn transport(
        &self,
        slot: usize,
        device: Arc<dyn VirtioDevice>,
        link: Arc<Link>,
    ) -> Arc<VirtioPci> {
        let memory = self.ram.memory().clone();
        if self.machine == MachineType::Pc1 {
            link.connect_pin(self.interrupts.intx(slot, Link::PIN), memory.clone());
        }
        Arc::new(VirtioPci::plugged(device, link, Arc::clone(&self.vm), memory))
    }

    pub fn disk(&self, disk: Disk, spec: &DiskSpec) -> Result<Unit<Block>, MachineError> {
        self.block(Backend::new(disk, spec.options.cache), spec)
    }

    fn block(&self, backend: Backend, spec: &DiskSpec) -> Result<Unit<Block>, MachineError> {
        let link = self.link(self.vcpus.min(block::QUEUES_MAX))?;
        let slot = self.first_disk_slot() + backend.disk().index();
        let (memory, faults) = (self.ram.memory().clone(), Arc::clone(&self.disk_faults));
        let block = Block::on(backend, &spec.options, memory, faults, Arc::clone(&link));
        let device = Arc::new(block.map_err(host("start a disk's worker"))?);
        let transport = self.transport(slot, Arc::clone(&device) as _, link);
        Ok(Unit { device, transport, slot })
    }

    /// Creates a virtio device by calling `make`, and gives it a PCI transport in `slot`.
    fn unit<D: VirtioDevice + 'static>(
        &self,
        slot: usize,
        queues: usize,
        make: impl FnOnce(GuestMemory, Arc<Gate>, Arc<Link>) -> io::Result<D>,
    ) -> Result<Unit<D>, MachineError> {
        let link = self.link(queues)?;
        let (memory, gate) = (self.ram.memory().clone(), Arc::clone(&self.gate));
        let device = make(memory, gate, Arc::clone(&link));
        let device = Arc::new(device.map_err(host("start a device's thread"))?);
        let transport = self.transport(slot, Arc::clone(&device) as _, link);
        Ok(Unit { device, transport, slot })
    }

    pub fn rng(&self) -> Result<Unit<Rng>, MachineError> {
        self.unit(layout::rng_slot(self.machine), 1, Rng::new)
    }

    pub fn ports(&self) -> Result<Unit<Ports>, MachineError> {
        self.unit(layout::SLOT_PORTS, 6, Ports::new)
    }

    pub fn balloon(&self) -> Result<Unit<Balloon>, MachineError> {
        let make = |_, gate, link| Balloon::new(Arc::clone(&self.ram), gate, link);
        self.unit(layout::SLOT_BALLOON, balloon::QUEUES, make)
    }

    pub fn vsock(&self, vsock_listener: Option<Listener>) -> Result<Unit<Vsock>, MachineError> {
        let make = |memory, gate, link| Vsock::new(vsock_listener, memory, gate, link);
        self.unit(layout::SLOT_VSOCK, vsock::QUEUES, make)
    }

    pub fn nic(&self, slot: usize, spec: &NicSpec) -> Result<Unit<Net>, MachineError> {
        let mac = spec.mac.ok_or(MachineError::NoMac)?;
        let taps = Tap::of(spec, self.vcpus.min(net::PAIRS_MAX))?;
        let queues = net::queues_of(taps.len());
        let make = |memory, gate, link| Net::new(taps, mac, &spec.options, memory, gate, link);
        let unit = self.unit(layout::SLOT_NICS + slot, queues, make)?;
        if self.is_revised {
            unit.device.set_mtu(bellwether_tap::mtu(spec).map_err(host("read the MTU of a NIC"))?);
        }
        Ok(unit)
    }
}

/// A set of disks and NICs: either the desired ones or the attached ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Devices {
    pub disks: Vec<DiskSpec>,
    pub nics: Vec<NicSpec>,
}

impl Devices {
    /// Fills in each device's slot, and the name by which the guest knows it. Their defaults depend on the device's
    /// position in the list, so they would otherwise change when other devices are added or removed.
    pub fn named(self, vm: VmId) -> Self {
        let disks = self.disks.into_iter().enumerate().map(|(index, disk)| disk.named_at(index));
        let nics = (0..).zip(self.nics).map(|(index, nic)| nic.named_at(vm, index));
        Self { disks: disks.collect(), nics: nics.collect() }
    }

    pub fn has_disk(&self, path: &Path) -> bool {
        self.disks.iter().any(|disk| disk.path == path)
    }

    pub fn has_nic(&self, mac: Option<Mac>) -> bool {
        self.nics.iter().any(|nic| nic.mac == mac)
    }

    pub fn disk(&self, unit: &DiskUnit) -> Option<&DiskSpec> {
        self.disks.iter().find(|disk| disk.path == unit.device.disk().path())
    }

    pub fn nic(&self, unit: &NicUnit) -> Option<&NicSpec> {
        self.nics.iter().find(|nic| nic.mac == Some(unit.device.mac()))
    }
}

/// The attached devices. `disks` and `nics` are in the same order as their specifications in `devices`.
#[derive(Default)]
struct Plugged {
    devices: Devices,
    disks: Vec<Arc<DiskUnit>>,
    controllers: Vec<(DiskBus, Arc<dyn DiskController>)>,
    nics: Vec<Arc<NicUnit>>,
}

/// The slots for disks and NICs, and the devices in them. Only the VMM's driver thread changes them. Other threads get
/// snapshots.
pub struct Plugs {
    host: Host,
    pci: Arc<PciBus>,
    /// The hotplug registers, through which the guest is notified.
    pub ports: Arc<PlugPorts>,
    plugged: Arc<Mutex<Plugged>>,
}

impl Plugs {
    pub fn new(host: Host, pci: Arc<PciBus>, ports: PlugPorts) -> Self {
        Self { host, pci, ports: Arc::new(ports), plugged: Arc::default() }
    }

    /// Attaches the machine's initial disks and NICs, and maps their BARs as firmware would.
    pub fn fill(&self, disks: Vec<Disk>, spec: &Spec) -> Result<(), MachineError> {
        for (disk, spec) in disks.into_iter().zip(&spec.disks) {
            if let Some(unit) = &self.add_disk(disk, spec.clone())?.virtio {
                unit.transport.map(unit.slot)?;
            }
        }
        for nic in &spec.nics {
            if let Nic::Virtio(unit) = &self.add_nic(nic.clone())?.device {
                unit.transport.map(unit.slot)?;
            }
        }
        Ok(())
    }

    pub fn devices(&self) -> Devices {
        self.plugged.lock().devices.clone()
    }

    pub fn disks(&self) -> Vec<Arc<DiskUnit>> {
        self.plugged.lock().disks.clone()
    }

    /// The disk with this path, and its specification.
    pub fn disk_at(&self, path: &Path) -> Result<(Arc<DiskUnit>, DiskSpec), DiskError> {
        let plugged = self.plugged.lock();
        let mut disks = plugged.disks.iter().zip(&plugged.devices.disks);
        let found = disks.find(|(_, spec)| spec.path == path);
        let (unit, spec) = found.ok_or_else(|| DiskError::Absent { path: path.to_owned() })?;
        Ok((Arc::clone(unit), spec.clone()))
    }

    /// Returns a closure that finds the current disk on this bus, even after the disk has been replaced.
    pub fn finder(
        &self,
        bus: bellwether_types::vm::DiskBus,
    ) -> impl Fn() -> Option<Arc<Block>> + Send + Sync + use<> {
        let plugged = Arc::downgrade(&self.plugged);
        move || {
            let plugged = plugged.upgrade()?;
            let plugged = plugged.lock();
            let at = plugged.devices.disks.iter().position(|disk| disk.options.bus == bus)?;
            Some(Arc::clone(&plugged.disks[at].device))
        }
    }

    /// `None` if the machine has no NVRAM disk.
    pub fn nvram(&self) -> Option<Nvram> {
        let find = self.finder(DiskBus::Nvram);
        find()?;
        Some(Nvram::new(find, Arc::clone(self.disk_faults())))
    }

    pub fn disk_faults(&self) -> &Arc<DiskFaults> {
        &self.host.disk_faults
    }

    pub fn transports(&self) -> Vec<Arc<VirtioPci>> {
        let plugged = self.plugged.lock();
        let disks =
            plugged.disks.iter().filter_map(|it| Some(Arc::clone(&it.virtio.as_ref()?.transport)));
        disks
            .chain(plugged.nics.iter().filter_map(|unit| unit.device.transport().cloned()))
            .collect()
    }

    pub fn caching(&self) -> Caching {
        self.host.caching
    }

    /// Opens a disk for the slot in its specification, without attaching it.
    pub fn open(&self, spec: &DiskSpec) -> Result<Disk, DiskError> {
        Disk::open(spec.slot_at(0), spec, self.host.caching)
    }

    fn check_free(&self, first: usize, slot: usize, slots: usize) -> Result<(), MachineError> {
        let plugged = self.plugged.lock();
        let mut taken =
            plugged.disks.iter().map(|it| it.slot).chain(plugged.nics.iter().map(|it| it.slot));
        if slot < slots && !taken.any(|taken| taken == first + slot) {
            Ok(())
        } else {
            Err(MachineError::SlotTaken { slot: first + slot })
        }
    }

    /// Removes a device from the bus. Afterwards the device accesses neither guest memory nor its disk.
    pub fn detach<D: VirtioDevice>(&self, unit: &Unit<D>) -> Result<(), KvmError> {
        self.pci.set(unit.slot, None);
        unit.transport.retire()
    }

    /// Forgets a detached device. It is destroyed when its last reference is dropped.
    pub fn remove(&self, slot: usize) {
        self.ports.clear(slot);
        let mut plugged = self.plugged.lock();
        let Plugged { devices, disks, nics, .. } = &mut *plugged;
        if let Some(index) = disks.iter().position(|unit| unit.slot == slot) {
            devices.disks.remove(index);
            disks.remove(index);
        }
        if let Some(index) = nics.iter().position(|unit| unit.slot == slot) {
            devices.nics.remove(index);
            nics.remove(index);
        }
    }

    /// Adds and removes devices to match `known`, the set that a saved guest expects, before that guest resumes.
    /// Returns true if anything changed.
    pub fn fit(
        &self,
        known: &Devices,
        has_large_sectors: impl Fn(u8) -> bool,
    ) -> Result<bool, MachineError> {
        let mut has_changed = self.clear_out_disks(known)? | self.clear_out_nics(known)?;
        let has = self.devices();
        for disk in known.disks.iter().filter(|disk| !has.has_disk(&disk.path)) {
            let is_large = has_large_sectors(disk.slot_at(0) as u8);
            self.add_disk(self.open(disk)?.with_large_sectors(is_large)?, disk.clone())?;
            has_changed = true;
        }
        for nic in known.nics.iter().filter(|nic| !has.has_nic(nic.mac)) {
            self.add_nic(nic.clone())?;
            has_changed = true;
        }
        Ok(has_changed)
    }
}
