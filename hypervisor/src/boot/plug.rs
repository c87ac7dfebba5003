//! The ACPI description of the PCI hotplug slots (ACPI 6.5, 6.3). It uses the registers in `devices/pci/plug.rs`.
//!
//! ```text
//! \_SB.PCI0      PLUG {COME, GOES, EJCT}   Device (Snn) { _ADR, _SUN, _EJ0: EJCT = the slot's bit }
//! \_GPE._E01     for each bit of COME: Notify (Snn, device check)
//!                 for each bit of GOES: Notify (Snn, eject request)
//! ```

use acpi_tables::aml::{
    And, Field, FieldAccessType, FieldEntry, FieldLockRule, FieldUpdateRule, If, Local, Method,
    Notify, OpRegion, OpRegionSpace, Path, Scope, Store, ZERO,
};
use bellwether_types::vm::MachineType;

use super::dsdt::{Code, device, name};
use crate::base::layout::{PLUG_PORT, is_pluggable};
use crate::devices::pci::SLOTS;

const DEVICE_CHECK: u8 = 1;
const EJECT_REQUEST: u8 = 3;

/// The hotplug registers and slot devices in the scope of the PCI bus.
pub(super) fn slots(machine: MachineType) -> Code {
    let registers = [*b"COME", *b"GOES", *b"EJCT"].map(|name| FieldEntry::Named(name, 32));
    let bytes = 4 * registers.len();
    let region = OpRegion::new("PLUG".into(), OpRegionSpace::SystemIO, &PLUG_PORT, &bytes);
    let fields = Field::new(
        "PLUG".into(),
        FieldAccessType::DWord,
        FieldLockRule::NoLock,
        FieldUpdateRule::WriteAsZeroes,
        registers.into(),
    );
    let slots = pluggable(machine).map(slot);
    [Code::of(&region), Code::of(&fields)].into_iter().chain(slots).collect()
}

fn slot(slot: usize) -> Code {
    let eject = Code::of(&Store::new(&Path::new("EJCT"), &(1u32 << slot)));
    device(
        &slot_name(slot),
        &[
            &name("_ADR", &(slot << 16)),
            &name("_SUN", &slot),
            &Method::new("_EJ0".into(), 1, true, vec![&eject]),
        ],
    )
}

/// The handler of the hotplug GPE, whose number is part of the method's name.
pub(super) fn event(machine: MachineType) -> Code {
    let come = notify_slots(machine, "COME", DEVICE_CHECK);
    let goes = notify_slots(machine, "GOES", EJECT_REQUEST);
    let method = Method::new("_E01".into(), 0, true, vec![&come, &goes]);
    Code::of(&Scope::new("\\_GPE".into(), vec![&method]))
}

/// Notifies each slot whose bit is set in the register.
fn notify_slots(machine: MachineType, register: &str, value: u8) -> Code {
    let on_bus = |name: &str| Path::new(&format!("\\_SB_.PCI0.{name}"));
    let notify = |slot: usize| {
        let is_set = Code::of(&And::new(&ZERO, &Local(0), &(1u32 << slot)));
        Code::of(&If::new(&is_set, vec![&Notify::new(&on_bus(&slot_name(slot)), &value)]))
    };
    let read = Code::of(&Store::new(&Local(0), &on_bus(register)));
    std::iter::once(read).chain(pluggable(machine).map(notify)).collect()
}

fn pluggable(machine: MachineType) -> impl Iterator<Item = usize> {
    (0..SLOTS).filter(move |slot| is_pluggable(machine, *slot))
}

fn slot_name(slot: usize) -> String {
    format!("S{slot:02X}_")
}
