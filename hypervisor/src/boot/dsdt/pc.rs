//! The DSDT of `pc-1`. It uses only the AML of ACPI 1.0, which old systems can run.
//!
//! ```text
//! \_SB   PCI0 { _PRT, hotplug slots, ISA { KBD, MOU, RTC, COM1, PIC, TIMR } }
//!        LNKA..LNKD, processors, MBRD, VGEN, VCLK, PNIC
//! \_GPE  _E01 hotplug, _E02 restore
//! ```

use acpi_tables::Aml;
use acpi_tables::aml::{
    AddressSpace, AddressSpaceCacheable, Arg, CreateDWordField, EISAName, Field, FieldAccessType,
    FieldEntry, FieldLockRule, FieldUpdateRule, If, Interrupt, LessThan, Method, Notify, OpRegion,
    OpRegionSpace, Or, Package, PackageBuilder, Path, ResourceTemplate, Return, Scope, Store, ZERO,
};
use bellwether_types::vm::MachineType;

use super::{CHANGED, Code, device, irq, name, ports, resources};
use crate::base::layout;
use crate::boot::platform::Platform;
use crate::boot::plug;
use crate::devices::line::{PIRQS, pirq_of};
use crate::devices::pci::SLOTS;
use crate::devices::piix::{PIRQ_DISABLED, PIRQ_ROUTES};

/// Values of `_STA`.
const PRESENT_BUT_DISABLED: u8 = 0x09;
const ENABLED_BUT_HIDDEN: u8 = 0x0b;

pub(super) fn code(platform: &Platform) -> Code {
    let hidden = name("_STA", &ENABLED_BUT_HIDDEN);
    let devices = Code::from_iter([
        pci_bridge(platform),
        links(),
        (0..platform.vcpus).map(|id| super::processor(id, &Code(Vec::new()))).collect(),
        motherboard(),
        super::generation_id(),
        super::vm_clock(&hidden),
        super::panic_port(&hidden),
        optional_devices(platform),
    ]);
    let system_bus = Code::of(&Scope::new("\\_SB_".into(), vec![&devices]));
    // Writing sleep type 0 to the PM1 control port powers the machine off.
    let off = Code::of(&name("_S5_", &Package::new(vec![&ZERO; 4])));
    Code::from_iter([system_bus, off, plug::event(MachineType::Pc1), restore_event()])
}

/// The devices under `\_SB` that depend on the VM's settings.
fn optional_devices(platform: &Platform) -> Code {
    if platform.hardware.tpm { crate::boot::tpm::dsdt_device() } else { Code(Vec::new()) }
}

fn pci_bridge(platform: &Platform) -> Code {
    // If RAM ends at or below 2 GiB, both SeaBIOS and OVMF place BARs from 2 GiB up.
    const LOW_WINDOW: u64 = 0x8000_0000;
    let is_small = platform.ram.first().is_some_and(|(_, bytes)| *bytes <= LOW_WINDOW);
    let start = if is_small { LOW_WINDOW } else { layout::PCI_WINDOW_START };
    let memory = |first: u32, last: u32| {
        AddressSpace::new_memory(AddressSpaceCacheable::NotCacheable, true, first, last, None)
    };
    let windows = resources(&[
        &AddressSpace::new_bus_number(0u16, 0),
        &ports(0xcf8, 8),
        &AddressSpace::new_io(0u16, 0xcf7, None),
        &AddressSpace::new_io(0xd00u16, 0xffff, None),
        // VGA memory.
        &memory(0xa_0000, 0xb_ffff),
        &memory(start as u32, layout::PCI_WINDOW_END as u32 - 1),
    ]);
    let slots = plug::slots(MachineType::Pc1);
    let body: [&dyn Aml; 6] =
        [&hardware_id("PNP0A03"), &name("_UID", &ZERO), &windows, &routing(), &isa(), &slots];
    device("PCI0", &body)
}

fn hardware_id(id: &str) -> Code {
    Code::of(&name("_HID", &EISAName::new(id)))
}

/// The PCI routing table, which maps each slot's interrupt pins to link devices (ACPI 6.5, 6.2.13).
fn routing() -> Code {
    let mut table = PackageBuilder::new();
    for slot in 1..SLOTS {
        for pin in 0..4u8 {
            let link = Path::new(&link_name(pirq_of(slot, pin + 1)));
            table.add_element(&Package::new(vec![&(slot << 16 | 0xffff), &pin, &link, &ZERO]));
        }
    }
    Code::of(&name("_PRT", &table))
}

fn isa() -> Code {
    let legacy = |path, id, uses: &[&dyn Aml]| device(path, &[&hardware_id(id), &resources(uses)]);
    device(
        "ISA_",
        &[
            &name("_ADR", &(layout::SLOT_PIIX << 16)),
            &OpRegion::new("PIRQ".into(), OpRegionSpace::PCIConfig, &PIRQ_ROUTES, &PIRQS),
            &legacy("PIC_", "PNP0000", &[&ports(0x20, 2), &ports(0xa0, 2), &irq(2)]),
            &legacy("TIMR", "PNP0100", &[&ports(0x40, 4), &irq(0)]),
            &legacy("KBD_", "PNP0303", &[&ports(0x60, 1), &ports(0x64, 1), &irq(1)]),
            &legacy("MOU_", "PNP0F13", &[&irq(12)]),
            &legacy("RTC_", "PNP0B00", &[&ports(0x70, 2), &irq(layout::RTC_IRQ)]),
            &super::serial_port(),
        ],
    )
}

/// The link devices, through which a guest routes each PIRQ to an IRQ. They serve the PIC and the I/O APIC alike.
fn links() -> Code {
    let routes = Field::new(
        "PCI0.ISA_.PIRQ".into(),
        FieldAccessType::Byte,
        FieldLockRule::NoLock,
        FieldUpdateRule::Preserve,
        (0..PIRQS)
            .map(|pirq| FieldEntry::Named([b'P', b'R', b'Q', b'0' + pirq as u8], 8))
            .collect(),
    );
    std::iter::once(Code::of(&routes)).chain((0..PIRQS).map(link)).collect()
}

fn link_name(pirq: usize) -> String {
    format!("LNK{}", char::from(b'A' + pirq as u8))
}

fn link(pirq: usize) -> Code {
    /// The offset of the IRQ number in an extended interrupt descriptor.
    const NUMBER: u8 = 5;
    let route = Path::new(&format!("PRQ{pirq}"));
    let (buffer, number) = (Path::new("BUFF"), Path::new("NUMB"));
    let method = |path: &str, arguments, body: &[&dyn Aml]| {
        Code::of(&Method::new(path.into(), arguments, true, body.to_vec()))
    };
    let if_enabled =
        |then: &dyn Aml| Code::of(&If::new(&LessThan::new(&route, &PIRQ_DISABLED), vec![then]));
    let status = method(
        "_STA",
        0,
        &[&if_enabled(&Return::new(&ENABLED_BUT_HIDDEN)), &Return::new(&PRESENT_BUT_DISABLED)],
    );
    let current = method(
        "_CRS",
        0,
        &[
            &name(
                "BUFF",
                &ResourceTemplate::new(vec![&Interrupt::new(true, false, false, true, 0)]),
            ),
            &CreateDWordField::new(&number, &buffer, &NUMBER),
            &if_enabled(&Store::new(&number, &route)),
            &Return::new(&buffer),
        ],
    );
    let set = method(
        "_SRS",
        1,
        &[&CreateDWordField::new(&number, &Arg(0), &NUMBER), &Store::new(&route, &number)],
    );
    let disable = method("_DIS", 0, &[&Or::new(&route, &route, &PIRQ_DISABLED)]);
    let possible = name("_PRS", &ResourceTemplate::new(vec![&any_pci_irq()]));
    let id = name("_UID", &pirq);
    device(
        &link_name(pirq),
        &[&hardware_id("PNP0C0F"), &id, &possible, &status, &current, &set, &disable],
    )
}

/// Encodes an extended interrupt descriptor that lists several IRQs (ACPI 6.5, 6.4.3.6). The `acpi_tables` crate cannot
/// do that.
fn any_pci_irq() -> Code {
    const CONSUMED_LEVEL_HIGH_SHARED: u8 = 0b1001;
    let count = layout::PCI_IRQS.len() as u8;
    let header = [0x89, 2 + 4 * count, 0, CONSUMED_LEVEL_HIGH_SHARED, count];
    Code(
        header.into_iter().chain(layout::PCI_IRQS.into_iter().flat_map(u32::to_le_bytes)).collect(),
    )
}

/// The ranges in which a guest must not place BARs.
fn motherboard() -> Code {
    let uses = resources(&[
        &ports(layout::PM1_EVENT_PORT, 0x40),
        &ports(layout::SMBUS_PORT, 0x10),
        &ports(layout::OVMF_PM_PORT, 0x40),
        &super::config_window(),
    ]);
    device("MBRD", &[&hardware_id("PNP0C02"), &uses])
}

/// The handler that notifies the guest of a restore. It uses a general-purpose event (GPE), because old guests do not
/// support ACPI's generic event device.
fn restore_event() -> Code {
    let notify = |target| Code::of(&Notify::new(&Path::new(target), &CHANGED));
    let (generation, clock) = (notify("\\_SB_.VGEN"), notify("\\_SB_.VCLK"));
    let path = format!("_E{:02X}", layout::RESTORE_EVENT);
    let method = Method::new(path.as_str().into(), 0, true, vec![&generation, &clock]);
    Code::of(&Scope::new("\\_GPE".into(), vec![&method]))
}
