//! The guest's physical address space.
//!
//! ```text
//! 0            RAM: the boot protocol's data (below 64 KiB)
//! 0xa_0000     nothing (legacy video, option ROMs)
//! 0xe_0000     RAM, reserved: ACPI tables and SMBIOS, or the firmware that writes its own
//! 0x10_0000    RAM: the kernel and general-purpose memory, up to at most 3 GiB
//! 0xc000_0000  PCI BARs, 64 KiB for each slot
//! 0xfec0_0000  IOAPIC; 0xfee0_0000 local APIC
//! 0xff00_0000  configuration spaces of the PCI bus
//! 0xfffb_c000  KVM's own pages
//! 0xfffc_0000  firmware: a part of guest memory like any other, empty when a kernel is booted directly
//! 1 << 32      RAM beyond 3 GiB, then the RAM that is added while the VM runs
//! ```
//!
//! `pc-1` differs in these ranges:
//!
//! ```text
//! 0xa_0000     with a display: the VGA window, 128 KiB
//! 0xfd00_0000  with a display: video RAM as the VMM addresses it; the guest sees it at its BAR
//! 0xfeff_c000  KVM's own pages
//! 0xffc0_0000  flash, read-only: the UEFI variables, then the firmware's code, which ends at 4 GiB
//! ```

use bellwether_memory::{RAM_ABOVE_4G_START, RamError, ram_regions};
use bellwether_statefile::MemoryRegion;
use bellwether_types::vm::{Display, Hardware, Spec};
use vm_memory::{GuestAddress, GuestMemoryBackend};

use crate::GuestMemory;
use bellwether_types::DISKS_MAX;
use bellwether_types::vm::MachineType;

/// The start of the hole between low and high memory.
pub const HOLE_START: u64 = bellwether_memory::RAM_BELOW_4G_MAX;

/// The data structures of Linux's 64-bit boot protocol, apart from the command line.
pub const GDT: u64 = 0x5000;
pub const BOOT_PARAMS: u64 = 0x9000;
pub const PAGE_TABLES: u64 = 0xa000;
/// PVH's `hvm_start_info`, its list of modules and its memory map.
pub const START_INFO: u64 = 0x6000;
pub const MODULES: u64 = 0x6800;
pub const MEMORY_MAP: u64 = 0x7000;
/// The kernel's command line, for both PVH and Linux's 64-bit boot protocol.
pub const CMDLINE: u64 = 0x8000;

/// The end of conventional memory. On a physical PC, legacy BIOS data and devices lie above it.
pub const LOW_END: u64 = 0x9_fc00;
/// The BIOS area, which guests also scan for the RSDP.
pub const ACPI_START: u64 = 0xe_0000;
pub const ACPI_END: u64 = 0xf_0000;
/// Guests scan only the second half of the BIOS area for SMBIOS.
pub const SMBIOS_START: u64 = 0xf_0000;
pub const BIOS_AREA_END: u64 = 0x10_0000;
/// A kernel's segments start here or above.
pub const HIGH_START: u64 = 0x10_0000;

/// The address range for PCI BARs. Each PCI slot gets `PCI_SLOT_BYTES` of it.
pub const PCI_WINDOW_START: u64 = HOLE_START;
pub const PCI_WINDOW_END: u64 = 0xfec0_0000;
pub const PCI_SLOT_BYTES: u64 = 0x1_0000;

/// The ECAM (MMCONFIG) window: 4 KiB for each function of bus 0. It lies above the IOAPIC, because firmware and guests
/// may place BARs anywhere up to the IOAPIC's address.
pub const PCI_CONFIG_START: u64 = 0xff00_0000;
pub const PCI_CONFIG_BYTES: u64 = 0x10_0000;

/// Four pages that KVM uses itself on some hosts.
const KVM_PAGES: u64 = 0xfffb_c000;
const KVM_PAGES_OF_PC: u64 = 0xfeff_c000;
pub const KVM_PAGES_BYTES: u64 = 0x4000;
/// The firmware ends at 4 GiB, so that it contains the CPU's reset vector.
pub const ROM_START: u64 = 0xfffc_0000;
pub const ROM_BYTES: u64 = 0x4_0000;
/// The firmware of `pc-1`. OVMF's 4 MiB build starts with its variable store.
pub const FLASH: u64 = 0xffc0_0000;
pub const FLASH_BYTES: u64 = 0x40_0000;
pub const VARIABLES_BYTES: u64 = 0x8_4000;
pub const CODE_BYTES: u64 = FLASH_BYTES - VARIABLES_BYTES;

/// Accesses to the legacy VGA window exit to the VMM if the machine has a display.
pub const VGA_WINDOW: std::ops::Range<u64> = 0xa_0000..0xc_0000;
/// The address of video RAM in `GuestMemory` and in state files, wherever its BAR is.
pub const VIDEO_RAM: u64 = 0xfd00_0000;
pub const VIDEO_RAM_BYTES: u64 = 0x100_0000;

/// The devices' PCI slots are fixed, so that adding a device moves none of the others.
pub const SLOT_NICS: usize = 18;
pub const SLOT_PORTS: usize = 26;
pub const SLOT_BALLOON: usize = 27;
pub const SLOT_VSOCK: usize = 28;
pub const SLOT_WATCHDOG: usize = 29;
/// On `pc-1` only: the PIIX3 with its functions, and the graphics adapter.
pub const SLOT_PIIX: usize = 1;
pub const SLOT_VGA: usize = 31;

/// The PCI slot of the disk in disk slot 0.
pub const fn first_disk_slot(machine: MachineType) -> usize {
    match machine {
        MachineType::Virt1 => 1,
        MachineType::Pc1 => 2,
    }
}

pub const fn rng_slot(machine: MachineType) -> usize {
    match machine {
        MachineType::Virt1 => 17,
        MachineType::Pc1 => 30,
    }
}

/// The VM generation ID. No other device is near this address.
pub const GENERATION_ID: u64 = 0xfed1_0000;
pub const GENERATION_IRQ: u32 = 5;
/// The vmclock page, from which the guest's user-space programs can learn of a restore.
pub const VMCLOCK: u64 = 0xfed1_1000;

/// Whether this slot supports hotplug, as those of disks and NICs do.
pub fn is_pluggable(machine: MachineType, slot: usize) -> bool {
    let disks = first_disk_slot(machine);
    (disks..disks + DISKS_MAX).contains(&slot) || (SLOT_NICS..SLOT_PORTS).contains(&slot)
}

/// Ports of the ACPI fixed hardware. The control port, to which a guest writes its sleep state, is at the same address
/// as in other VMMs.
pub const PM1_EVENT_PORT: u16 = 0x600;
pub const PM1_CONTROL_PORT: u16 = 0x604;
/// The status and enable registers of ACPI's general-purpose events (GPEs), and the GPE for hotplug.
pub const GENERAL_EVENT_PORT: u16 = 0x608;
pub const PLUG_EVENT: u8 = 1;
/// The hotplug registers, which identify the slots that an event concerns.
pub const PLUG_PORT: u16 = 0x610;
/// The registers with the VM's present size, and the GPE that announces its growth.
pub const GROWTH_PORT: u16 = 0x620;
pub const GROWTH_EVENT: u8 = 3;
pub const SERIAL_PORT: u16 = 0x3f8;
pub const SERIAL_IRQ: u32 = 4;
pub const SCI_IRQ: u32 = 9;

/// On `pc-1` the PM timer's port comes after the PM1 control register, and the GPE registers come after the timer.
pub const PM_TIMER_PORT: u16 = 0x608;
pub const PC_GENERAL_EVENT_PORT: u16 = 0x60c;
/// The general-purpose event that announces a restore on `pc-1`, which does not use [`GENERATION_IRQ`].
pub const RESTORE_EVENT: u8 = 2;
/// Where OVMF maps the power management ports a second time.
pub const OVMF_PM_PORT: u16 = 0xb000;
pub const SMBUS_PORT: u16 = 0x700;
pub const RTC_IRQ: u32 = 8;
/// The IRQs that ACPI offers for PCI interrupts.
pub const PCI_IRQS: [u32; 3] = [5, 10, 11];

/// The guest memory regions of a VM with `bytes` of RAM.
pub fn memory_regions(bytes: u64, hardware: &Hardware) -> Result<Vec<MemoryRegion>, RamError> {
    let mut regions = ram_regions(bytes)?;
    let (start, length) =
        if hardware.is_pc() { (FLASH, FLASH_BYTES) } else { (ROM_START, ROM_BYTES) };
    regions.insert(1, MemoryRegion { start, length });
    if hardware.display == Display::Vga {
        regions.insert(1, MemoryRegion { start: VIDEO_RAM, length: VIDEO_RAM_BYTES });
    }
    Ok(regions)
}

/// The regions of a VM, with the RAM that can still be added. They stay the same while it grows.
pub fn regions_of(spec: &Spec) -> Result<Vec<MemoryRegion>, RamError> {
    let first_mib = spec.memory_mib - spec.ext.added_memory_mib;
    let mut regions = memory_regions(first_mib << 20, &spec.options.hardware)?;
    let length = (spec.possible_memory_mib() - first_mib) << 20;
    match regions.last_mut() {
        Some(high) if high.start == RAM_ABOVE_4G_START => high.length += length,
        _ => regions
            .extend((length > 0).then_some(MemoryRegion { start: RAM_ABOVE_4G_START, length })),
    }
    Ok(regions)
}

/// The vCPUs and memory that can still be added. The memory is the end of its last region.
#[derive(Clone, Copy, Debug, Default)]
pub struct Room {
    pub vcpus: u8,
    pub bytes: u64,
    /// The size of each memory slot.
    pub step_bytes: u64,
}

impl Room {
    pub fn of(spec: &Spec) -> Self {
        Self {
            vcpus: (spec.possible_vcpus() - spec.vcpus) as u8,
            bytes: (spec.possible_memory_mib() - spec.memory_mib) << 20,
            step_bytes: spec.memory_step_mib() << 20,
        }
    }
}

/// Whether the region that starts here is RAM, and not firmware or video RAM.
pub fn is_ram(start: u64) -> bool {
    !(HOLE_START..1 << 32).contains(&start)
}

/// How much RAM these regions have.
pub fn ram_bytes(regions: &[MemoryRegion]) -> u64 {
    regions.iter().filter(|region| is_ram(region.start)).map(|region| region.length).sum()
}

/// The address of the pages that KVM uses itself. They lie below the firmware, whose size depends on the machine type.
pub fn kvm_pages(memory: &GuestMemory) -> u64 {
    if memory.address_in_range(GuestAddress(FLASH)) { KVM_PAGES_OF_PC } else { KVM_PAGES }
}

#[cfg(test)]
mod tests {
    use bellwether_memory::GuestRam;
    use bellwether_types::vm::MachineType;

    use super::*;

    #[test]
    fn firmware_and_video_ram_do_not_count_against_the_memory_limit() {
        let pc = Hardware { machine: MachineType::Pc1, display: Display::Vga, ..<_>::default() };
        for hardware in [Hardware::default(), pc] {
            let ram = GuestRam::with_regions(&memory_regions(1 << 40, &hardware).unwrap()).unwrap();
            assert_eq!(ram_bytes(&ram.regions()), 1 << 40);
        }
    }
}
