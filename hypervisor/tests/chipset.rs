//! The chipset of `pc-1`: its golden states, INTx for virtio, and a guest that is saved and restored on it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};

use bellwether_memory::GuestRam;
use bellwether_proto::v1;
use bellwether_statefile::Section;
use bellwether_types::vm::{Display, Firmware, Hardware, MachineType};
use bellwether_vmm::base::gate::Gate;
use bellwether_vmm::devices::MovablePortDevice;
use bellwether_vmm::devices::line::{Interrupts, Line};
use bellwether_vmm::devices::pci::PciDevice;
use bellwether_vmm::devices::piix::{IsaBridge, PowerManagement, PowerManagementV1};
use bellwether_vmm::devices::power::AcpiPm;
use bellwether_vmm::devices::rng::Rng;
use bellwether_vmm::devices::rtc::{DateV1, Rtc};
use bellwether_vmm::devices::saved::{SavedDevice, SavedForm, decode};
use bellwether_vmm::devices::virtio::{Link, Msix, VirtioPci};
use bellwether_vmm::kvm::Vm;
use bellwether_vmm::migration::snapshot::HardwareV1;
use tonic::Code;
use vm_memory::{Bytes, GuestAddress};

use crate::common::{Config, Vmm, assert_refused, disk};

fn golden<T: SavedForm>() -> T {
    let path = format!("{}/tests/golden/devices/{}.v1", env!("CARGO_MANIFEST_DIR"), T::KIND);
    let bytes = std::fs::read(path).unwrap();
    decode(&Section { kind: T::KIND.into(), version: 1, bytes }).unwrap()
}

#[test]
fn the_golden_states_are_restored() {
    let (machine, firmware, display) = (MachineType::Pc1, Firmware::Uefi, Display::Vga);
    let hardware = Hardware { machine, firmware, display, hyperv: true, ..Default::default() };
    assert_eq!(golden::<HardwareV1>(), HardwareV1::of(&hardware));

    let (sender, changes) = mpsc::channel();
    let interrupts = Interrupts::new(move |irq, level| sender.send((irq, level)).unwrap());
    IsaBridge::new(Arc::clone(&interrupts)).restore(&golden()).unwrap();
    interrupts.intx(2, 1).set(true);
    assert_eq!(changes.try_iter().collect::<Vec<_>>(), [(5, true), (5, false)]);

    let pm = PowerManagement::new(Arc::new(AcpiPm::new(Line::unconnected())));
    let saved: PowerManagementV1 = golden();
    pm.restore(&saved).unwrap();
    assert_eq!((saved.ticks, saved.has_overflowed, saved.smbus_status), (0x12_3456, true, 4));
    assert_eq!(pm.offset_of(0xb008), Some(8));

    let rtc = Rtc::new(Arc::default(), interrupts.isa(8));
    rtc.restore(&golden()).unwrap();
    assert_eq!(changes.try_recv(), Ok((8, true)));
    let saved = rtc.save();
    let date = DateV1 { century: 20, year: 41, month: 2, day: 3, hour: 4, minute: 5, second: 6 };
    assert_eq!((saved.date, saved.seen_ns - saved.date_ns), (date, 250_000_000));
    assert_eq!((saved.alarm, saved.rate), ([0x30, 0x10, 0xc0], 0x2a));
}

const AVAILABLE_RING: u64 = 0x2000;
const COMMAND: u8 = 4;
const MSIX_CONTROL: u8 = 0x9a;

/// An entropy device with an interrupt pin. The vCPU gate stays closed, so the device does no work, and only the test
/// raises interrupts.
struct Pinned {
    transport: VirtioPci,
    link: Arc<Link>,
    ram: Arc<GuestRam>,
    level: Arc<AtomicBool>,
}

impl Pinned {
    fn new() -> Self {
        let ram = Arc::new(GuestRam::new(2 << 20).unwrap());
        let (vm, memory) = (Arc::new(Vm::new(&ram).unwrap()), ram.memory());
        let level = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&level);
        let interrupts = Interrupts::new(move |_, level| seen.store(level, Ordering::SeqCst));
        let link = Link::new(Msix::new(Arc::clone(&vm.irq), 2).unwrap(), 1);
        link.connect_pin(interrupts.isa(10), memory.clone());
        let rng = Rng::new(memory.clone(), Arc::new(Gate::new()), Arc::clone(&link)).unwrap();
        let transport = VirtioPci::plugged(Arc::new(rng), Arc::clone(&link), vm, memory.clone());
        Self { transport, link, ram, level }
    }

    fn with_driver() -> Self {
        let device = Self::new();
        let features = [(0x08, 1, 4), (0x0c, 1, 4), (0x14, 11, 1)];
        let queue = [(0x20, 0x1000, 8), (0x28, AVAILABLE_RING, 8), (0x30, 0x3000, 8), (0x1c, 1, 2)];
        for (offset, value, bytes) in features.into_iter().chain(queue).chain([(0x14, 15u64, 1)]) {
            device.transport.bar_write(offset, &value.to_le_bytes()[..bytes]);
        }
        assert!(device.transport.is_active() && !device.link.needs_reset());
        device
    }

    /// The level of the pin, and the interrupt bit of the PCI status register.
    fn signals(&self) -> (bool, bool) {
        let mut status = [0];
        self.transport.config_read(6, &mut status);
        (self.level.load(Ordering::SeqCst), status[0] & 8 != 0)
    }

    fn read_isr(&self) -> u8 {
        let mut isr = [0];
        self.transport.bar_read(0x1000, &mut isr);
        isr[0]
    }
}

#[test]
fn intx_pin_stays_asserted_across_a_restore_until_the_isr_is_read() {
    let (source, target) = (Pinned::with_driver(), Pinned::new());
    source.link.notify_queue(0);
    source.transport.config_write(COMMAND, &[0, 4]);
    assert_eq!(source.signals(), (false, true), "the pin is disabled");
    source.transport.config_write(COMMAND, &[0, 0]);
    assert_eq!(source.signals(), (true, true));
    target.transport.restore(&source.transport.save()).unwrap();
    assert_eq!((target.signals(), target.read_isr()), ((true, true), 1));
    assert_eq!(target.signals(), (false, false));
    source.transport.retire().unwrap();
    assert_eq!(source.signals(), (false, false));
}

#[test]
fn the_pin_stays_low_if_no_driver_would_acknowledge_it() {
    let unused = Pinned::new();
    unused.link.notify_config();
    assert_eq!(unused.signals(), (false, false));

    let polled = Pinned::with_driver();
    polled.ram.memory().write_obj(1u16, GuestAddress(AVAILABLE_RING)).unwrap();
    polled.transport.kick();
    assert_eq!(polled.signals(), (false, false));

    let modern = Pinned::with_driver();
    modern.transport.config_write(MSIX_CONTROL, &[0, 0x80]);
    modern.link.notify_queue(0);
    modern.link.notify_config();
    assert_eq!((modern.signals(), modern.read_isr()), ((false, false), 2));
}

#[tokio::test]
async fn a_guest_migrates_on_the_pc_and_only_to_the_same_hardware() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let virt = Config::new().with_disk(&disk(directory, "disk.raw", 8 << 20));
    let mut pc = virt.clone();
    pc.spec().hardware = Some(v1::Hardware { machine: "pc-1".into(), ..Default::default() });
    let mut source = Vmm::running(directory, &pc, 1).await;
    let before = source.console().await.number("journal").await;
    let mut target = source.moved(directory, &pc).await;
    assert!(target.console().await.number("journal").await > before);

    let file = target.save(directory, 1).await.unwrap().file.unwrap();
    let refusal = Vmm::created(directory, &virt).await.load(&file).await;
    assert_refused(refusal, Code::FailedPrecondition, &["type pc-1, but this VM has", "virt-1"]);
}
