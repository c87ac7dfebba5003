//! The ACPI tables (ACPI 6.5, chapter 5). They describe the CPUs, the interrupt controllers, the PCI bus and its
//! slots, the serial port, the power button and how to power off, and on `pc-1` the legacy devices.

use acpi_tables::rsdp::Rsdp;
use acpi_tables::sdt::Sdt;
use bellwether_types::vm::Firmware;
use vm_memory::{Bytes, GuestAddress};

use super::dsdt::{self, Code};
use super::platform::Platform;
use super::{BootError, tpm};
use crate::GuestMemory;
use crate::base::layout;

const LOCAL_APIC: u32 = 0xfee0_0000;
const IOAPIC: u32 = 0xfec0_0000;
const RESET_PORT: u64 = 0xcf9;
const RESET_VALUE: u8 = 0x06;
const HEADER_BYTES: usize = 36;
const OEM: [u8; 6] = *b"BELLWE";

/// Writes all tables; returns the RSDP's address.
pub(super) fn write(memory: &GuestMemory, platform: &Platform) -> Result<u64, BootError> {
    let tables = build(platform, layout::ACPI_START);
    memory
        .write_slice(&tables, GuestAddress(layout::ACPI_START))
        .map_err(|source| BootError::Memory { what: "the ACPI tables", source })?;
    Ok(layout::ACPI_START)
}

pub(super) const RSDP_BYTES: usize = 36;
pub(super) const RSDT_IN_RSDP: usize = 16;

/// All tables as one block to be placed at `base`, the RSDP first.
pub(super) fn build(platform: &Platform, base: u64) -> Vec<u8> {
    let is_pc = platform.hardware.is_pc();
    let mut block = vec![0; RSDP_BYTES];
    let mut place = |table: Vec<u8>| {
        block.resize(block.len().next_multiple_of(64), 0);
        let address = base + block.len() as u64;
        block.extend(table);
        address
    };
    let facs = place(facs());
    let dsdt = place(dsdt(platform));
    let tables = [fadt(is_pc, dsdt, facs), madt(platform), mcfg()];
    let listed: Vec<u64> =
        tables.into_iter().chain(optional_tables(platform, base)).map(&mut place).collect();
    let entries = |bytes: usize| -> Vec<u8> {
        listed.iter().flat_map(|address| address.to_le_bytes().into_iter().take(bytes)).collect()
    };
    let xsdt = place(table(b"XSDT", 1, &entries(8)));
    // Guests that know only ACPI 1.0 need the RSDT, which lists the tables by 32-bit addresses.
    let rsdt = if is_pc { place(table(b"RSDT", 1, &entries(4))) } else { 0 };
    block[..RSDP_BYTES].copy_from_slice(&rsdp(rsdt as u32, xsdt));
    block
}

/// The tables that depend on the VM's settings.
fn optional_tables(platform: &Platform, base: u64) -> Vec<Vec<u8>> {
    let mut tables = Vec::new();
    if platform.hardware.is_pc() {
        tables.push(waet());
    }
    if platform.room.bytes > 0 {
        tables.push(table(b"SRAT", 1, &super::growth::affinities(platform)));
    }
    if platform.hardware.tpm {
        // `base` is 0 only if firmware will place the tables.
        let is_for_seabios = base == 0 && platform.hardware.firmware == Firmware::Bios;
        tables.push(table(tpm::SIGNATURE, tpm::REVISION, &tpm::table_body(is_for_seabios)));
    }
    tables
}

fn rsdp(rsdt: u32, xsdt: u64) -> Vec<u8> {
    let mut raw = Code::of(&Rsdp::new(OEM, xsdt)).0;
    let rsdt = rsdt.to_le_bytes();
    raw[RSDT_IN_RSDP..][..4].copy_from_slice(&rsdt);
    // Correct the ACPI 1.0 checksum (byte 8) for the added RSDT address. The extended checksum covers both fields, and
    // their changes cancel out, so it stays valid.
    raw[8] = raw[8].wrapping_add(checksum(&rsdt));
    raw
}

pub(super) fn checksum(bytes: &[u8]) -> u8 {
    bytes.iter().fold(0u8, |sum, byte| sum.wrapping_sub(*byte))
}

/// A table with its standard header.
fn table(signature: &[u8; 4], revision: u8, body: &[u8]) -> Vec<u8> {
    let mut table = Sdt::new(*signature, HEADER_BYTES as u32, revision, OEM, *b"BELLWTHR", 1);
    table.append_slice(body);
    table.as_slice().to_vec()
}

fn facs() -> Vec<u8> {
    let mut raw = vec![0; 64];
    raw[..4].copy_from_slice(b"FACS");
    raw[4] = 64;
    raw
}

/// A register in port space: (space, bits, offset, access size, address).
fn port_register(bits: u8, access: u8, port: u64) -> [u8; 12] {
    let mut raw = [1, bits, 0, access, 0, 0, 0, 0, 0, 0, 0, 0];
    raw[4..].copy_from_slice(&port.to_le_bytes());
    raw
}

/// The fixed hardware: a power button, sleep control, general events and the reset register.
fn fadt(is_pc: bool, dsdt: u64, facs: u64) -> Vec<u8> {
    /// FADT flags: WBINVD and C1 work, there is no fixed sleep button, and there is a reset register.
    const FLAGS: u32 = 1 | 1 << 2 | 1 << 5 | 1 << 10;
    /// Boot architecture flags: there is no VGA, no CMOS clock and no 8042.
    const BOOT_ARCHITECTURE: u16 = 1 << 2 | 1 << 5;
    /// Boot architecture flags of `pc-1`: it has legacy devices and an 8042. VGA and the CMOS clock may be probed.
    const PC_BOOT_ARCHITECTURE: u16 = 1 | 1 << 1;
    /// The FADT flags of `pc-1`. Bit 6 (FIX_RTC) says that the fixed event registers have no RTC wake status bit.
    const PC_FLAGS: u32 = FLAGS | 1 << 6;
    const CENTURY_IN_CMOS: u8 = 0x32;
    let (flags, boot_architecture, general) = if is_pc {
        (PC_FLAGS, PC_BOOT_ARCHITECTURE, layout::PC_GENERAL_EVENT_PORT)
    } else {
        (FLAGS, BOOT_ARCHITECTURE, layout::GENERAL_EVENT_PORT)
    };
    let event = layout::PM1_EVENT_PORT;
    let control = layout::PM1_CONTROL_PORT;
    let mut raw = table(b"FACP", 5, &[0; 268 - HEADER_BYTES]);
    let mut put = |at: usize, bytes: &[u8]| raw[at..at + bytes.len()].copy_from_slice(bytes);
    put(36, &(facs as u32).to_le_bytes());
    put(40, &(dsdt as u32).to_le_bytes());
    put(46, &(layout::SCI_IRQ as u16).to_le_bytes());
    put(56, &u32::from(event).to_le_bytes());
    put(64, &u32::from(control).to_le_bytes());
    put(80, &u32::from(general).to_le_bytes());
    put(88, &[4, 2]);
    put(92, &[4]);
    put(96, &101u16.to_le_bytes());
    put(98, &1001u16.to_le_bytes());
    put(109, &boot_architecture.to_le_bytes());
    put(112, &flags.to_le_bytes());
    put(116, &port_register(8, 1, RESET_PORT));
    put(128, &[RESET_VALUE]);
    put(140, &dsdt.to_le_bytes());
    put(148, &port_register(32, 2, u64::from(event)));
    put(172, &port_register(16, 2, u64::from(control)));
    put(220, &port_register(32, 1, u64::from(general)));
    if is_pc {
        put(76, &u32::from(layout::PM_TIMER_PORT).to_le_bytes());
        put(91, &[4]);
        put(108, &[CENTURY_IN_CMOS]);
        put(208, &port_register(32, 3, u64::from(layout::PM_TIMER_PORT)));
    }
    raw[9] = 0;
    raw[9] = checksum(&raw);
    raw
}

fn madt(platform: &Platform) -> Vec<u8> {
    const PCAT_COMPATIBLE: u32 = 1;
    const LEVEL_ACTIVE_HIGH: u16 = 0b1101;
    let mut body = [LOCAL_APIC.to_le_bytes(), PCAT_COMPATIBLE.to_le_bytes()].concat();
    let is_pc = platform.hardware.is_pc();
    for id in 0..platform.vcpus + platform.room.vcpus {
        body.extend(local_apic(id, id < platform.vcpus));
    }
    body.extend([1, 12, 0, 0]);
    body.extend(IOAPIC.to_le_bytes());
    body.extend([0; 4]);
    let pci_irqs: &[_] = if is_pc { &layout::PCI_IRQS } else { &[] };
    for irq in pci_irqs.iter().copied().chain([layout::SCI_IRQ]) {
        body.extend([2, 10, 0, irq as u8]);
        body.extend(irq.to_le_bytes());
        body.extend(LEVEL_ACTIVE_HIGH.to_le_bytes());
    }
    // LINT1 of every processor is the NMI.
    body.extend([4, 6, 0xff, 0, 0, 1]);
    table(b"APIC", 4, &body)
}

/// A processor's entry in the MADT.
pub(super) fn local_apic(id: u8, is_enabled: bool) -> [u8; 8] {
    [0, 8, id, id, is_enabled.into(), 0, 0, 0]
}

/// The MCFG table, which gives the address of the memory-mapped configuration space of PCI bus 0 (PCI Firmware
/// Specification 3.3, 4.1.2).
fn mcfg() -> Vec<u8> {
    const SEGMENT: [u8; 2] = [0; 2];
    const FIRST_AND_LAST_BUS: [u8; 2] = [0; 2];
    let window = layout::PCI_CONFIG_START.to_le_bytes();
    table(b"MCFG", 1, &[&[0; 8][..], &window, &SEGMENT, &FIRST_AND_LAST_BUS, &[0; 4]].concat())
}

/// Tells Windows that one read of the PM timer is enough (Microsoft, "Windows ACPI Emulated Devices Table").
fn waet() -> Vec<u8> {
    const PM_TIMER_IS_GOOD: u32 = 1 << 1;
    table(b"WAET", 1, &PM_TIMER_IS_GOOD.to_le_bytes())
}

/// Builds the DSDT. `pc-1` uses revision 1, which has the 32-bit integers of ACPI 1.0.
fn dsdt(platform: &Platform) -> Vec<u8> {
    table(b"DSDT", if platform.hardware.is_pc() { 1 } else { 2 }, &dsdt::code(platform))
}

#[cfg(test)]
mod tests {
    use bellwether_types::vm::Hardware;

    use super::*;
    use crate::boot::platform::pc;

    fn sum(bytes: &[u8]) -> u8 {
        bytes.iter().fold(0, |sum: u8, byte| sum.wrapping_add(*byte))
    }

    fn u64_at(raw: &[u8], at: usize) -> u64 {
        u64::from_le_bytes(raw[at..at + 8].try_into().unwrap())
    }

    /// Clears the fields that depend on the compiler: the table's checksum, and the compiler's name and version.
    fn without_compiler(mut raw: Vec<u8>) -> Vec<u8> {
        raw[9] = 0;
        raw[28..36].fill(0);
        raw
    }

    /// Disassembles and recompiles a table with `iasl`, the reference compiler.
    fn recompiled(name: &str, table: &[u8]) -> Vec<u8> {
        let directory = tempfile::tempdir().unwrap();
        let path = |kind: &str| directory.path().join(format!("{name}.{kind}"));
        std::fs::write(path("dat"), table).unwrap();
        let iasl = |options: &[&str], file: &std::path::Path| {
            let output = std::process::Command::new("iasl").args(options).arg(file).output();
            let output =
                output.expect("iasl is missing: run `cargo xtask setup`, or install acpica-tools");
            let text = [output.stdout, output.stderr].concat();
            let text = String::from_utf8_lossy(&text).into_owned();
            assert!(output.status.success(), "{name}: {text}");
            text
        };
        iasl(&["-d"], &path("dat"));
        // Suppress warning 3168, about the deprecated `Processor` keyword. Old guests need that keyword.
        let text = iasl(&["-oa", "-vw", "3168"], &path("dsl"));
        assert!(text.contains("0 Errors, 0 Warnings"), "{name}: {text}");
        std::fs::read(path("aml")).unwrap()
    }

    #[test]
    fn acpi_tables_round_trip_through_iasl() {
        let facs = facs();
        let pc = Hardware { tpm: true, ..pc() };
        for (vcpus, hardware) in [(1, Hardware::default()), (8, Hardware::default()), (2, pc)] {
            for (name, table) in [
                ("facs", facs.clone()),
                ("dsdt", dsdt(&Platform::example(vcpus, &hardware))),
                ("facp", fadt(hardware.is_pc(), 0xe_0100, 0xe_0040)),
                ("apic", madt(&Platform::example(vcpus, &hardware))),
                ("waet", waet()),
                ("tpm2", table(tpm::SIGNATURE, tpm::REVISION, &tpm::table_body(true))),
                ("mcfg", mcfg()),
                ("xsdt", table(b"XSDT", 1, &[0xe_0400u64.to_le_bytes(); 2].concat())),
            ] {
                let again = recompiled(name, &table);
                match name {
                    "facs" => assert_eq!(again, table, "{name}"),
                    _ => assert_eq!(without_compiler(again), without_compiler(table), "{name}"),
                }
            }
        }
    }

    #[test]
    fn the_rsdt_and_the_xsdt_of_pc_1_list_the_same_tables() {
        let block = build(&Platform::example(64, &pc()), 0);
        assert!(block.len() as u64 <= layout::ACPI_END - layout::ACPI_START);
        assert_eq!((sum(&block[..20]), sum(&block[..36])), (0, 0));
        let u32_at = |at: usize| crate::base::bytes::u32_at(&block, at) as usize;
        let listed = |list: usize, step: usize| -> Vec<&[u8]> {
            let entries = (list + HEADER_BYTES..list + u32_at(list + 4)).step_by(step);
            entries.map(|entry| &block[u32_at(entry)..][..4]).collect()
        };
        assert_eq!(listed(u32_at(RSDT_IN_RSDP), 4), [b"FACP", b"APIC", b"MCFG", b"WAET"]);
        assert_eq!(listed(u32_at(24), 8), listed(u32_at(RSDT_IN_RSDP), 4));
    }

    #[test]
    fn every_table_is_reachable_and_has_a_valid_checksum() {
        let base = layout::ACPI_START;
        let block = build(&Platform::example(8, &Hardware::default()), base);
        assert!(block.len() as u64 <= layout::ACPI_END - base);
        assert_eq!((sum(&block[..20]), sum(&block[..36])), (0, 0));
        let table_at = |address: u64| {
            let at = (address - base) as usize;
            let length = u32::from_le_bytes(block[at + 4..at + 8].try_into().unwrap()) as usize;
            let raw = &block[at..at + length];
            assert_eq!(sum(raw), 0, "checksum of {:?}", std::str::from_utf8(&raw[..4]));
            raw
        };
        let xsdt = table_at(u64_at(&block, 24));
        assert_eq!(&xsdt[..4], b"XSDT");
        let fadt = table_at(u64_at(xsdt, 36));
        let madt = table_at(u64_at(xsdt, 44));
        assert_eq!((&fadt[..4], fadt.len()), (&b"FACP"[..], 268));
        assert_eq!(&madt[..4], b"APIC");
        let mcfg = table_at(u64_at(xsdt, 52));
        assert_eq!((&mcfg[..4], mcfg.len()), (&b"MCFG"[..], 60));
        assert_eq!((u64_at(mcfg, 44), &mcfg[52..]), (layout::PCI_CONFIG_START, &[0; 8][..]));
        assert_eq!(&table_at(u64_at(fadt, 140))[..4], b"DSDT");
        assert_eq!(madt.len(), 44 + 8 * 8 + 12 + 10 + 6);
    }
}
