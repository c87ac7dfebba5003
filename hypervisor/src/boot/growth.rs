//! The ACPI description of the vCPUs and memory that can be added (ACPI 6.5, 8.4 and 9.11). It uses the registers in
//! `machine/growth.rs`.
//!
//! ```text
//! \_SB         GROW {CPUS, MIBS}   Processor (Cnnn), Device (Mnnn): present once the register exceeds their start
//! \_GPE._E03   notifies those that have become present since its last run
//! ```

use acpi_tables::aml::{
    AddressSpace, AddressSpaceCacheable, BufferData, EISAName, Field, FieldAccessType, FieldEntry,
    FieldLockRule, FieldUpdateRule, GreaterEqual, If, LessThan, Local, Method, Notify, ONE,
    OpRegion, OpRegionSpace, Path, Return, Scope, Store, ZERO,
};
use bellwether_memory::RAM_ABOVE_4G_START;

use super::acpi::local_apic;
use super::dsdt::{Code, device, name, processor, resources};
use super::platform::Platform;
use crate::base::layout::{GROWTH_EVENT, GROWTH_PORT};

/// A vCPU or a memory slot: its name, and the value of its register just before it is added.
struct Slot {
    path: String,
    before: u32,
}

pub(super) fn code(platform: &Platform) -> Code {
    let Platform { vcpus, room, .. } = *platform;
    if room.vcpus == 0 && room.bytes == 0 {
        return Code(Vec::new());
    }
    // The DSDT of `pc-1` has the processors that are present at boot already.
    let mut objects = Vec::new();
    if !platform.hardware.is_pc() {
        objects.extend((0..vcpus).map(|id| processor(id, &Code(Vec::new()))));
    }
    let (mut cpus, mut modules) = (Vec::new(), Vec::new());
    for id in vcpus..vcpus + room.vcpus {
        let entry = Code::of(&name("_MAT", &BufferData::new(local_apic(id, true).into())));
        objects.push(processor(id, &Code::from_iter([status("CPUS", id.into()), entry])));
        cpus.push(Slot { path: format!("C{id:03X}"), before: id.into() });
    }
    let present: u64 = platform.ram.iter().map(|(_, bytes)| bytes).sum();
    for index in 0..room.bytes / room.step_bytes {
        let offset = index * room.step_bytes;
        let slot =
            Slot { path: format!("M{index:03X}"), before: ((present + offset) >> 20) as u32 };
        objects.push(module(&slot, room_start(platform) + offset, room.step_bytes));
        modules.push(slot);
    }
    let (cpus, modules) = (notify("CPUS", "OCPU", &cpus), notify("MIBS", "OMIB", &modules));
    let scan = Code::of(&Method::new("GSCN".into(), 0, true, vec![&cpus, &modules]));
    let body = Code::from_iter([registers()].into_iter().chain(objects).chain([scan]));
    let (event, call) = (format!("_E{GROWTH_EVENT:02X}"), Path::new("\\_SB_.GSCN"));
    let handler = Method::new(event.as_str().into(), 0, true, vec![&call]);
    let scopes =
        [Scope::new("\\_SB_".into(), vec![&body]), Scope::new("\\_GPE".into(), vec![&handler])];
    scopes.iter().map(|scope| Code::of(scope)).collect()
}

/// The two registers, and for each the value that was last announced.
fn registers() -> Code {
    let region = OpRegion::new("GROW".into(), OpRegionSpace::SystemIO, &GROWTH_PORT, &8u8);
    let entries = [*b"CPUS", *b"MIBS"].map(|name| FieldEntry::Named(name, 32)).into();
    let fields = Field::new(
        "GROW".into(),
        FieldAccessType::DWord,
        FieldLockRule::NoLock,
        FieldUpdateRule::Preserve,
        entries,
    );
    let announced = ["OCPU", "OMIB"].map(|it| Code::of(&name(it, &ZERO)));
    [Code::of(&region), Code::of(&fields)].into_iter().chain(announced).collect()
}

fn status(register: &str, before: u32) -> Code {
    const WORKING: u8 = 0xf;
    let present = Code::of(&If::new(
        &LessThan::new(&before, &Path::new(register)),
        vec![&Return::new(&WORKING)],
    ));
    Code::of(&Method::new("_STA".into(), 0, false, vec![&present, &Return::new(&ZERO)]))
}

fn module(slot: &Slot, start: u64, bytes: u64) -> Code {
    let Slot { path, before } = slot;
    let range = AddressSpace::new_memory(
        AddressSpaceCacheable::Cacheable,
        true,
        start,
        start + bytes - 1,
        None,
    );
    let (id, unit) = (name("_HID", &EISAName::new("PNP0C80")), name("_UID", before));
    device(
        path,
        &[&id, &unit, &name("_PXM", &ZERO), &resources(&[&range]), &status("MIBS", *before)],
    )
}

/// Sends a device check to each slot that `register` includes, and `announced` does not.
fn notify(register: &str, announced: &str, slots: &[Slot]) -> Code {
    let announced = Path::new(announced);
    let check = |Slot { path, before }: &Slot| {
        let send = Code::of(&Notify::new(&Path::new(path), &ONE));
        let if_new = Code::of(&If::new(&GreaterEqual::new(before, &announced), vec![&send]));
        Code::of(&If::new(&LessThan::new(before, &Local(0)), vec![&if_new]))
    };
    let read = Code::of(&Store::new(&Local(0), &Path::new(register)));
    let remember = Code::of(&Store::new(&announced, &Local(0)));
    [read].into_iter().chain(slots.iter().map(check)).chain([remember]).collect()
}

fn room_start(platform: &Platform) -> u64 {
    platform.ram.iter().map(|(start, bytes)| start + bytes).fold(RAM_ABOVE_4G_START, u64::max)
}

/// The body of the SRAT, with one NUMA node (ACPI 6.5, 5.2.16). Windows adds memory only in a range that this table
/// marks for it, and Linux learns from it that a small VM may get memory above 4 GiB.
pub(super) fn affinities(platform: &Platform) -> Vec<u8> {
    const ENABLED: u8 = 1;
    const PLUGGABLE: u8 = 3;
    let mut body = [&[1][..], &[0; 11]].concat();
    for id in 0..platform.vcpus + platform.room.vcpus {
        body.extend([&[0, 16, 0, id, ENABLED][..], &[0; 11]].concat());
    }
    let present = platform.ram.iter().map(|&(start, bytes)| (start, bytes, ENABLED));
    for (start, bytes, flags) in
        present.chain([(room_start(platform), platform.room.bytes, PLUGGABLE)])
    {
        let (start, bytes) = (start.to_le_bytes(), bytes.to_le_bytes());
        body.extend([&[1, 40][..], &[0; 6], &start, &bytes, &[0; 4], &[flags], &[0; 11]].concat());
    }
    body
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::layout::{ACPI_END, ACPI_START, Room};
    use crate::boot::{acpi, platform};

    #[test]
    fn the_tables_of_the_most_slots_fit_the_bios_area() {
        let (hardware, room) =
            (platform::pc(), Room { vcpus: 63, bytes: 1 << 40, step_bytes: 4 << 30 });
        let tables = acpi::build(&Platform { room, ..Platform::example(1, &hardware) }, ACPI_START);
        assert!(
            (30_000..ACPI_END - ACPI_START).contains(&(tables.len() as u64)),
            "{}",
            tables.len()
        );
    }
}
