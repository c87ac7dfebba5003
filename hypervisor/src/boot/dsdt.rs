//! The AML code of the DSDT (ACPI 6.5, chapter 20), which describes the devices that a guest cannot enumerate.

mod pc;

use acpi_tables::aml::{
    AddressSpace, AddressSpaceCacheable, Device, EISAName, IO, Interrupt, Memory32Fixed, Method,
    Name, Notify, Package, Path, ResourceTemplate, Scope,
};
use acpi_tables::{Aml, AmlSink};
use bellwether_types::vm::MachineType;

use super::platform::Platform;
use super::plug;
use crate::base::layout;
use crate::devices::panic_port::PanicPort;
use crate::devices::vmclock;

/// The ACPI `Notify` value which tells the guest that the generation ID and the VMCLOCK page have changed.
const CHANGED: u8 = 0x80;

/// AML code that is already encoded as bytes, so that it borrows nothing.
pub(super) struct Code(pub Vec<u8>);

impl Code {
    pub fn of(part: &dyn Aml) -> Self {
        let mut bytes = Vec::new();
        part.to_aml_bytes(&mut bytes);
        Self(bytes)
    }
}

impl Aml for Code {
    fn to_aml_bytes(&self, sink: &mut dyn AmlSink) {
        sink.vec(&self.0);
    }
}

impl FromIterator<Self> for Code {
    fn from_iter<I: IntoIterator<Item = Self>>(parts: I) -> Self {
        Self(parts.into_iter().flat_map(|part| part.0).collect())
    }
}

pub(super) fn name(path: &str, value: &dyn Aml) -> Name {
    Name::new(path.into(), value)
}

pub(super) fn device(path: &str, body: &[&dyn Aml]) -> Code {
    Code::of(&Device::new(path.into(), body.to_vec()))
}

pub(super) fn resources(descriptors: &[&dyn Aml]) -> Name {
    name("_CRS", &ResourceTemplate::new(descriptors.to_vec()))
}

fn ports(first: u16, count: u8) -> IO {
    IO::new(first, first, 1, count)
}

/// Encodes an `IRQNoFlags` descriptor, which the `acpi_tables` crate lacks.
fn irq(number: u32) -> Code {
    let [low, high] = (1u16 << number).to_le_bytes();
    Code(vec![0x22, low, high])
}

pub(super) fn code(platform: &Platform) -> Vec<u8> {
    let fixed = match platform.hardware.machine {
        MachineType::Virt1 => virt(),
        MachineType::Pc1 => pc::code(platform),
    };
    Code::from_iter([fixed, super::growth::code(platform)]).0
}

/// A `Processor` object, which the `acpi_tables` crate lacks. It is encoded like a device with six more bytes.
pub(super) fn processor(id: u8, body: &dyn Aml) -> Code {
    const OPCODE: u8 = 0x83;
    let mut code = device(&format!("C{id:03X}"), &[&Code(vec![id, 0, 0, 0, 0, 0]), body]);
    code.0[1] = OPCODE;
    code
}

fn virt() -> Code {
    let panic = panic_port(&Code(Vec::new()));
    let devices = Code::from_iter([pci_bridge(), serial_port(), motherboard(), restores(), panic]);
    let system_bus = Code::of(&Scope::new("\\_SB_".into(), vec![&devices]));
    // Writing sleep type 0 to the PM1 control port powers the machine off.
    let off = Code::of(&name("_S5_", &Package::new(vec![&0u8, &0u8])));
    Code::from_iter([system_bus, off, plug::event(MachineType::Virt1)])
}

fn panic_port(status: &dyn Aml) -> Code {
    let uses = resources(&[&ports(PanicPort::PORT, 1)]);
    device("PNIC", &[&name("_HID", &"QEMU0001"), &uses, status])
}

fn pci_bridge() -> Code {
    let (first, last) = (layout::PCI_WINDOW_START as u32, (layout::PCI_WINDOW_END - 1) as u32);
    let windows = resources(&[
        &AddressSpace::new_bus_number(0u16, 0),
        &ports(0xcf8, 8),
        &AddressSpace::new_io(0u16, 0xcf7, None),
        &AddressSpace::new_io(0xd00u16, 0xffff, None),
        &AddressSpace::new_memory(AddressSpaceCacheable::NotCacheable, true, first, last, None),
    ]);
    let slots = plug::slots(MachineType::Virt1);
    device("PCI0", &[&name("_HID", &EISAName::new("PNP0A03")), &windows, &slots])
}

fn serial_port() -> Code {
    let uses = resources(&[&ports(layout::SERIAL_PORT, 8), &irq(layout::SERIAL_IRQ)]);
    device("COM1", &[&name("_HID", &EISAName::new("PNP0501")), &name("_UID", &1u8), &uses])
}

/// The ECAM window as a resource. Linux uses the window in the MCFG table only if the motherboard device claims it.
fn config_window() -> Memory32Fixed {
    Memory32Fixed::new(true, layout::PCI_CONFIG_START as u32, layout::PCI_CONFIG_BYTES as u32)
}

fn motherboard() -> Code {
    device("MBRD", &[&name("_HID", &EISAName::new("PNP0C02")), &resources(&[&config_window()])])
}

fn generation_id() -> Code {
    device(
        "VGEN",
        &[
            &name("_HID", &"BWLL0001"),
            &name("_CID", &"VM_Gen_Counter"),
            &name("_DDN", &"VM_Gen_Counter"),
            &name("ADDR", &Package::new(vec![&(layout::GENERATION_ID as u32), &0u8])),
        ],
    )
}

fn vm_clock(status: &dyn Aml) -> Code {
    let page =
        Memory32Fixed::new(false, vmclock::REGION.start as u32, vmclock::REGION.length as u32);
    device(
        "VCLK",
        &[
            &name("_HID", &"AMZNC10C"),
            &name("_CID", &"VMCLOCK"),
            &name("_DDN", &"VMCLOCK"),
            &resources(&[&page]),
            status,
        ],
    )
}

/// The devices that notify a guest of a restore: the VM generation ID, the VMCLOCK page, and an event device. The event
/// device's interrupt signals that the ID and the page have changed.
fn restores() -> Code {
    let notify = |target| Code::of(&Notify::new(&Path::new(target), &CHANGED));
    let edge = Interrupt::new(true, true, false, false, layout::GENERATION_IRQ);
    let events = device(
        "GEVT",
        &[
            &name("_HID", &"ACPI0013"),
            &resources(&[&edge]),
            &Method::new("_EVT".into(), 1, true, vec![&notify("VGEN"), &notify("VCLK")]),
        ],
    );
    Code::from_iter([generation_id(), vm_clock(&Code(Vec::new())), events])
}
