//! Fuzzes the PCI bus and the virtio transport, with arbitrary accesses to the configuration ports, the memory-mapped
//! configuration space and the BARs.
//!
//! Each device must keep its identity, must survive a save and restore in any state, and must work after a reset.

use std::sync::Arc;

use bellwether_types::vm::MachineType;
use bellwether_vmm::base::gate::Gate;
use bellwether_vmm::base::layout::{
    PCI_CONFIG_START, PCI_SLOT_BYTES, PCI_WINDOW_START, SLOT_WATCHDOG,
};
use bellwether_vmm::devices::PortDevice;
use bellwether_vmm::devices::balloon::Balloon;
use bellwether_vmm::devices::block::Block;
use bellwether_vmm::devices::pci::{ConfigPorts, HostBridgeV1, PciBus, PciDevice, PciHostV1};
use bellwether_vmm::devices::rng::Rng;
use bellwether_vmm::devices::virtio::{VirtioPci, VirtioPciV1};
use bellwether_vmm::devices::watchdog::{Watchdog, WatchdogV1};
use bellwether_vmm::machine::slots::{Host, Unit};
use tempfile::TempDir;

use crate::Target;
use crate::driver::{self, Driver, RINGS, Request};
use crate::input::{Input, Seed};
use crate::queues::block::disk;

const BAR: u64 = 0;
const WINDOW: u64 = 1;
const PORT: u64 = 2;
const ANYWHERE: u64 = 3;
const RUN: u64 = 4;
const STEPS_MAX: usize = 64;

pub struct Pci {
    rng: Unit<Rng>,
    disk: Unit<Block>,
    balloon: Unit<Balloon>,
    watchdog: (Arc<Watchdog>, WatchdogV1),
    bridge: HostBridgeV1,
    /// Each transport with its state after power-on.
    transports: Vec<(Arc<VirtioPci>, VirtioPciV1)>,
    bus: Arc<PciBus>,
    ports: ConfigPorts,
    host: Host,
    _directory: TempDir,
}

impl Pci {
    pub fn new() -> Self {
        // On this machine type the devices also have an interrupt pin.
        let host = Host { machine: MachineType::Pc1, ..driver::host() };
        let directory = crate::scratch();
        let (rng, balloon) = (host.rng().unwrap(), host.balloon().unwrap());
        let disk = disk(&host, directory.path(), 0, "cache=host");
        // The watchdog gets a vCPU gate that stays closed, so it never expires.
        let watchdog =
            Watchdog::start(Arc::new(Gate::new()), Arc::clone(&host.ram), Arc::new(|_| ()));
        let watchdog = watchdog.unwrap();
        let mut devices =
            Vec::from([rng.on_bus(), disk.on_bus(), balloon.on_bus()].map(Result::unwrap));
        devices.push((SLOT_WATCHDOG, Arc::clone(&watchdog) as _));
        let bus = Arc::new(PciBus::new(devices));
        let transports = [&rng.transport, &disk.transport, &balloon.transport];
        Self {
            transports: transports.map(|it| (Arc::clone(it), it.save())).into(),
            watchdog: (Arc::clone(&watchdog), watchdog.save()),
            bridge: bus.bridge.save(),
            ports: ConfigPorts::new(Arc::clone(&bus)),
            rng,
            disk,
            balloon,
            bus,
            host,
            _directory: directory,
        }
    }

    /// Performs one access from the input: a write followed by a read, or only a read.
    fn access(&self, kind: u64, input: &mut Input<'_>) {
        let slot =
            input.pick(&[self.rng.slot, self.disk.slot, self.balloon.slot, SLOT_WATCHDOG, 0, 31])
                as u64;
        let (offset, width) = (input.number(), input.pick(&[4, 2, 1, 8, 3]));
        let value = (input.below(4) < 3).then(|| input.number().to_le_bytes());
        let address = match kind {
            BAR => PCI_WINDOW_START + slot * PCI_SLOT_BYTES + offset % PCI_SLOT_BYTES,
            WINDOW => PCI_CONFIG_START + (slot << 15) + offset % 0x2000,
            ANYWHERE => offset,
            _ => {
                let select = 1 << 31 | (slot << 11) as u32 | offset as u32 & 0xfc;
                self.ports.write(0, &select.to_le_bytes());
                let port = input.below(8) as u16 ^ 4;
                let width = if matches!(width, 1 | 2) { width } else { 4 };
                value.and_then(|value| self.ports.write(port, &value[..width]));
                return self.ports.read(port, &mut [0; 4][..width]);
            }
        };
        if let Some(value) = value {
            self.bus.memory_write(address, &value[..width]);
        }
        self.bus.memory_read(address, &mut [0; 8][..width]);
    }

    fn check_and_reset(&self) {
        for (transport, pristine) in &self.transports {
            let saved = transport.save();
            assert_eq!(
                saved.config[..4],
                pristine.config[..4],
                "the guest has changed a device's IDs"
            );
            assert_eq!(
                transport.restore(&saved).map_err(|error| error.to_string()),
                Ok(()),
                "the guest can prevent its migration"
            );
            assert_eq!(transport.save(), saved);
            transport.bar_write(0x14, &[0]);
            transport.make_way(pristine).unwrap();
        }
        for (transport, pristine) in &self.transports {
            transport.restore(pristine).unwrap();
        }
        let (watchdog, pristine) = &self.watchdog;
        watchdog.restore(&watchdog.save()).unwrap();
        watchdog.restore(pristine).unwrap();
        self.bus.bridge.restore(&self.bus.bridge.save()).unwrap();
        self.bus.bridge.restore(&self.bridge).unwrap();
        self.ports.restore(PciHostV1::default());
    }

    /// Starts a driver for the entropy device, and submits one request.
    fn ask(&self) -> Driver<'_> {
        let mut driver = Driver::start(&self.host, &self.rng, u64::MAX, 16);
        driver.offer(&Request { room: 64, ..Request::default() });
        driver
    }
}

impl Target for Pci {
    fn seeds(&self) -> Vec<Vec<u8>> {
        // The kind of access, the offset, the index of its width, and the value.
        let start = [
            (BAR, 0x14, 2, 0),
            (BAR, 0x08, 0, 1),
            (BAR, 0x0c, 0, 1),
            (BAR, 0x14, 2, 11),
            (BAR, 0x18, 1, 16),
            (BAR, 0x1a, 1, 1),
            (BAR, 0x20, 3, RINGS),
            (BAR, 0x28, 3, RINGS + 0x1000),
            (BAR, 0x30, 3, RINGS + 0x1400),
            (BAR, 0x1c, 1, 1),
            (BAR, 0x14, 2, 15),
            (BAR, 0x3000, 1, 0),
        ];
        let interrupts = [
            (WINDOW, 0x9a, 1, 0x8000),
            (BAR, 0x1a, 1, 1),
            (BAR, 0x4010, 3, 0xfee0_0000),
            (BAR, 0x401c, 0, 0),
        ];
        let through_window = [(WINDOW, 0x8c, 0, 0x14), (WINDOW, 0x90, 0, 1), (WINDOW, 0x94, 0, 3)];
        let moved =
            [(WINDOW, 4, 1, 6), (WINDOW, 0x10, 0, 0xe000_0000), (ANYWHERE, 0xe000_2000, 0, 1)];
        let mut seeds = vec![Seed::of(&[PORT, 3, 0x60, 1, 0, 3, 0, BAR, 3, 0xc, 1, 0, 0x80]).0];
        for steps in [&start[..], &interrupts, &through_window, &moved] {
            for device in 0..3 {
                let add = |seed: Seed, &(kind, offset, width, value): &(u64, u64, u64, u64)| {
                    seed.numbers(&[kind, device, offset, width, 0, value])
                };
                seeds.push(steps.iter().fold(Seed::default(), add).numbers(&[RUN]).0);
            }
        }
        seeds
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let (input, driver) = (&mut Input(input), self.ask());
        for _ in 0..STEPS_MAX {
            match input.step(RUN + 1) {
                None => break,
                Some(RUN) => driver.run(&[0], || ()),
                Some(kind) => self.access(kind, input),
            }
        }
        self.check_and_reset();
        let mut driver = self.ask();
        driver.run(&[0], || ());
        assert_eq!(driver.answers(0).len(), 1, "the device does not work after a reset");
        true
    }
}
