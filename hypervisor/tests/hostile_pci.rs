//! A hostile driver that accesses the registers of a virtio device with any offset, width and value. It covers the PCI
//! configuration space, all BAR regions, and the window from the configuration space into the BAR. It also accesses the
//! configuration space through its memory mapping, including that of absent functions.
//!
//! No access ends the VMM or its threads, and after a reset a well-behaved driver finds a working device.

use std::sync::Arc;

use crate::attack::{AVAILABLE, DATA, RAM, TABLE, USED, WRITE, at, used, write_queue};
use bellwether_memory::GuestRam;
use bellwether_test_support::wait::eventually;
use bellwether_vmm::base::gate::{Gate, Hold};
use bellwether_vmm::base::layout::{PCI_CONFIG_BYTES, PCI_CONFIG_START};
use bellwether_vmm::devices::pci::{PciBus, PciDevice};
use bellwether_vmm::devices::rng::Rng;
use bellwether_vmm::devices::virtio::{Link, Msix, VirtioPci};
use bellwether_vmm::kvm::Vm;
use proptest::prelude::*;
use vmm_sys_util::eventfd::EventFd;

const SLOT: usize = 17;
/// Registers of the configuration space.
const COMMAND: u8 = 0x04;
const BAR: u8 = 0x10;
/// Regions of the BAR.
const STATUS: u64 = 0x14;
const NOTIFY: u64 = 0x3000;

#[derive(Clone, Debug)]
enum Access {
    ConfigRead { register: u8, len: usize },
    ConfigWrite { register: u8, bytes: Vec<u8> },
    MemoryRead { address: u64, len: usize },
    MemoryWrite { address: u64, bytes: Vec<u8> },
    BarRead { offset: u64, len: usize },
    BarWrite { offset: u64, bytes: Vec<u8> },
}

fn width() -> impl Strategy<Value = usize> {
    prop_oneof![2 => Just(1usize), 3 => Just(2), 6 => Just(4), 2 => Just(8), 1 => 1usize..9]
}

/// Generates values that are likely to be meaningful as an address, a size, a status, a vector or a bit mask.
fn bytes() -> impl Strategy<Value = Vec<u8>> {
    let value = prop_oneof![
        4 => 0u64..20, 2 => Just(u64::MAX), 2 => Just(TABLE), 1 => Just(AVAILABLE), 1 => Just(USED),
        1 => Just(RAM - 16), 2 => any::<u64>(),
    ];
    (value, width()).prop_map(|(value, len)| value.to_le_bytes()[..len].to_vec())
}

fn register() -> impl Strategy<Value = u8> {
    prop_oneof![2 => 0u8..0x40, 6 => (16u8..48).prop_map(|dword| dword * 4), 1 => any::<u8>()]
}

/// Generates addresses in and around the memory-mapped configuration space. Most are in the tested device's part.
fn address() -> impl Strategy<Value = u64> {
    let own = PCI_CONFIG_START + ((SLOT as u64) << 15);
    prop_oneof![
        6 => register().prop_map(move |register| own + u64::from(register)),
        2 => (0xf0u64..0x110).prop_map(move |register| own + register),
        1 => (0xff0u64..0x1010).prop_map(move |register| own + register),
        2 => (0..PCI_CONFIG_BYTES).prop_map(|offset| PCI_CONFIG_START + offset),
        1 => (0u64..16).prop_map(|offset| PCI_CONFIG_START + PCI_CONFIG_BYTES - 8 + offset),
    ]
}

fn offset() -> impl Strategy<Value = u64> {
    prop_oneof![
        8 => (0u64..15).prop_map(|dword| dword * 4), 2 => (0u64..28).prop_map(|word| word * 2),
        2 => Just(STATUS), 1 => 0x1000u64..0x1010, 1 => 0x2000u64..0x2200, 2 => NOTIFY..NOTIFY + 16,
        2 => (0u64..12).prop_map(|dword| 0x4000 + dword * 4), 1 => 0x5000u64..0x5010,
        1 => 0u64..0x8000,
    ]
}

fn access() -> impl Strategy<Value = Access> {
    prop_oneof![
        1 => (register(), width()).prop_map(|(register, len)| Access::ConfigRead { register, len }),
        2 => (register(), bytes())
            .prop_map(|(register, bytes)| Access::ConfigWrite { register, bytes }),
        1 => (address(), width()).prop_map(|(address, len)| Access::MemoryRead { address, len }),
        2 => (address(), bytes())
            .prop_map(|(address, bytes)| Access::MemoryWrite { address, bytes }),
        1 => (offset(), width()).prop_map(|(offset, len)| Access::BarRead { offset, len }),
        6 => (offset(), bytes()).prop_map(|(offset, bytes)| Access::BarWrite { offset, bytes }),
    ]
}

struct Device {
    vm: Arc<Vm>,
    transport: Arc<VirtioPci>,
    bus: PciBus,
    ram: Arc<GuestRam>,
}

impl Device {
    fn new() -> Self {
        let ram = Arc::new(GuestRam::new(RAM).unwrap());
        let vm = Arc::new(Vm::new(&ram).unwrap());
        let link = Link::new(Msix::new(Arc::clone(&vm.irq), 2).unwrap(), 1);
        let gate = Arc::new(Gate::new());
        gate.release(Hold::NotStarted);
        let memory = ram.memory().clone();
        let rng = Arc::new(Rng::new(memory.clone(), gate, Arc::clone(&link)).unwrap());
        let transport = VirtioPci::new(rng, link, Arc::clone(&vm), memory, SLOT);
        let transport = Arc::new(transport.unwrap());
        let bus = PciBus::new(vec![(SLOT, Arc::clone(&transport) as _)]);
        Self { vm, transport, bus, ram }
    }

    fn apply(&self, access: &Access) {
        match access {
            Access::ConfigRead { register, len } => {
                self.transport.config_read(*register, &mut vec![0; *len]);
            }
            Access::ConfigWrite { register, bytes } => {
                self.transport.config_write(*register, bytes);
            }
            Access::MemoryRead { address, len } => {
                self.bus.memory_read(*address, &mut vec![0; *len]);
            }
            Access::MemoryWrite { address, bytes } => self.bus.memory_write(*address, bytes),
            Access::BarRead { offset, len } => {
                self.transport.bar_read(*offset, &mut vec![0; *len]);
            }
            Access::BarWrite { offset, bytes } => self.transport.bar_write(*offset, bytes),
        }
    }

    fn put(&self, offset: u64, value: u64, len: usize) {
        self.transport.bar_write(offset, &value.to_le_bytes()[..len]);
    }

    fn status(&self) -> u8 {
        let mut status = [0];
        self.transport.bar_read(STATUS, &mut status);
        status[0]
    }

    /// Does what a well-behaved driver does before it sets `DRIVER_OK`: reset, feature negotiation, queue setup.
    fn prepare(&self) {
        self.put(STATUS, 0, 1);
        assert_eq!(self.status(), 0);
        write_queue(&self.ram, &[at(DATA, 64, WRITE, 0)], &[0], 1);
        self.put(STATUS, 3, 1);
        for (half, features) in [(0, 0), (1, 1)] {
            self.put(0x08, half, 4);
            self.put(0x0c, features, 4);
        }
        self.put(STATUS, 11, 1);
        self.put(0x16, 0, 2);
        self.put(0x18, 16, 2);
        for (register, address) in [(0x20, TABLE), (0x28, AVAILABLE), (0x30, USED)] {
            self.put(register, address, 8);
        }
        self.put(0x1c, 1, 2);
    }

    /// Initialises the device, and asserts that it serves a request.
    fn assert_works(&self) {
        self.prepare();
        self.put(STATUS, 15, 1);
        assert_eq!(self.status(), 15);
        self.put(NOTIFY, 0, 2);
        eventually("an honest driver gets no answer", || used(&self.ram) != 0);
    }
}

#[test]
fn a_device_survives_any_accesses_and_works_after_a_reset() {
    let device = Device::new();
    device.assert_works();
    let mut runner = proptest::test_runner::TestRunner::new(ProptestConfig::with_cases(300));
    let outcome = runner.run(&proptest::collection::vec(access(), 1..60), |accesses| {
        accesses.iter().for_each(|access| device.apply(access));
        device.assert_works();
        Ok(())
    });
    outcome.unwrap();
}

/// If a guest could put its device into a state that cannot be restored, it could prevent its host from being drained.
#[test]
fn any_state_that_a_driver_can_cause_can_be_migrated() {
    let device = Device::new();
    let mut runner = proptest::test_runner::TestRunner::new(ProptestConfig::with_cases(100));
    let outcome = runner.run(&proptest::collection::vec(access(), 1..60), |accesses| {
        accesses.iter().for_each(|access| device.apply(access));
        let (saved, there) = (device.transport.save(), Device::new());
        there.transport.make_way(&saved).unwrap();
        prop_assert_eq!(there.transport.restore(&saved).map_err(|error| error.to_string()), Ok(()));
        prop_assert_eq!(there.transport.save(), saved);
        device.put(STATUS, 0, 1);
        Ok(())
    });
    outcome.unwrap();
}

#[test]
fn rejected_features_do_not_prevent_a_migration() {
    let (device, there) = (Device::new(), Device::new());
    device.put(0x0c, u64::MAX, 4);
    device.put(STATUS, 11, 1);
    assert_eq!(device.status(), 3);
    there.transport.restore(&device.transport.save()).unwrap();
    there.assert_works();
}

#[test]
fn two_devices_at_one_address_can_be_migrated() {
    let (device, there) = (Device::new(), Device::new());
    let saved = device.transport.save();
    let bar = there.transport.save();
    let other = EventFd::new(0).unwrap();
    there.transport.unmap().unwrap();
    let place = u64::from(u32::from_le_bytes(bar.config[0x10..0x14].try_into().unwrap()) & !0xf);
    there.vm.add_ioevent(&other, place + NOTIFY).unwrap();
    there.transport.restore(&saved).unwrap();
    there.assert_works();
}

#[test]
fn disabling_bus_mastering_resets_the_device() {
    const MEMORY: u8 = 1 << 1;
    const MASTER: u8 = 1 << 2;
    let device = Device::new();
    let command = |bits| device.transport.config_write(COMMAND, &[bits, 0]);
    device.assert_works();
    // Test three cases: bus mastering was never enabled, is enabled, and is disabled again.
    for (bits, is_active) in [(MEMORY, true), (MEMORY | MASTER, true), (MEMORY, false)] {
        command(bits);
        assert_eq!(device.transport.is_active(), is_active);
    }
    device.assert_works();
}

#[test]
fn an_unplugged_device_cannot_be_activated_again() {
    let device = Device::new();
    device.prepare();
    device.transport.retire().unwrap();
    // A vCPU may still access the device's registers just after the device is unplugged. Those writes must have no
    // effect.
    device.transport.config_write(BAR, &0xe000_0000u32.to_le_bytes());
    device.put(STATUS, 15, 1);
    assert_eq!((device.status(), device.transport.is_active()), (0, false));
    let other = EventFd::new(0).unwrap();
    device.vm.add_ioevent(&other, 0xe000_0000 + NOTIFY).unwrap();
}

#[test]
fn a_doorbell_works_after_its_bar_was_at_an_occupied_address() {
    const TAKEN: u32 = 0xe000_0000;
    const FREE: u32 = 0xe100_0000;
    let device = Device::new();
    let other = EventFd::new(0).unwrap();
    let put_at = |bar: u32| device.vm.add_ioevent(&other, u64::from(bar) + NOTIFY);
    put_at(TAKEN).unwrap();
    for bar in [TAKEN, FREE] {
        device.transport.config_write(BAR, &bar.to_le_bytes());
        device.assert_works();
    }
    assert!(put_at(FREE).is_err(), "the doorbell must be registered here");
}
