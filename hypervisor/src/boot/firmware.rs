//! Firmware boot: loads SeaBIOS into guest memory and describes the machine to it (ADR 0015).
//!
//! The CPU starts in its reset state at the top of the 32-bit address space, and jumps to a copy of the same code
//! below 1 MiB.

use std::path::Path;

use bellwether_broker::firmware::installed;
use bellwether_types::vm::{Display, Firmware, Hardware};
use bellwether_types::{BIOS_PATHS, VmId};
use vm_memory::{Bytes, GuestAddress};

use super::platform::Platform;
use super::source::Source;
use super::{BootError, acpi, e820, smbios, tpm};
use crate::GuestMemory;
use crate::base::bytes;
use crate::base::layout;
use crate::devices::fw_cfg::Items;

/// The number of bytes at the end of the BIOS image that are also copied to just below 1 MiB.
const ALIAS_BYTES: usize = 0x2_0000;
/// The opcode of a far jump. Every PC firmware begins with that instruction.
const FAR_JUMP: u8 = 0xea;
const RESET_VECTOR_FROM_END: usize = 16;

/// The selectors of fw_cfg items that have no file name.
const FW_CFG_NB_CPUS: u16 = 0x05;
const FW_CFG_MAX_CPUS: u16 = 0x0f;

/// The machine's properties that firmware cannot discover by itself.
#[derive(Clone, Debug)]
pub struct Described {
    pub vm_id: VmId,
    pub vcpus: u8,
    pub room: layout::Room,
    pub hardware: Hardware,
    /// The content of the `bootorder` file. If it is `None`, OVMF follows the boot order in its UEFI variables.
    pub boot_order: Option<Vec<u8>>,
    pub oem_strings: Vec<String>,
}

/// Loads the BIOS image at the top of the 32-bit address space, and its alias below 1 MiB.
pub fn load(memory: &GuestMemory, given: Option<&Path>) -> Result<(), BootError> {
    let image = read(given.or_else(|| installed(&BIOS_PATHS)).ok_or(BootError::NoFirmware)?)?;
    let alias = &image[image.len().saturating_sub(ALIAS_BYTES)..];
    for (part, end) in
        [(&image[..], layout::ROM_START + layout::ROM_BYTES), (alias, layout::BIOS_AREA_END)]
    {
        memory
            .write_slice(part, GuestAddress(end - part.len() as u64))
            .map_err(|source| BootError::Memory { what: "the firmware", source })?;
    }
    Ok(())
}

fn read(path: &Path) -> Result<Vec<u8>, BootError> {
    let source = Source::open("firmware", path)?;
    let refuse = |why| Err(BootError::BadFirmware { path: source.path(), why });
    let bytes = source.bytes();
    if bytes > layout::ROM_BYTES || bytes < ALIAS_BYTES as u64 || !bytes.is_multiple_of(4096) {
        return refuse("its size must be 128 to 256 KiB, in whole pages");
    }
    let mut image = vec![0; bytes as usize];
    source.read(&mut image, 0)?;
    if image[image.len() - RESET_VECTOR_FROM_END] != FAR_JUMP {
        return refuse("there is no jump at its reset vector");
    }
    Ok(image)
}

/// The items that the firmware reads through fw_cfg.
pub fn items(memory: &GuestMemory, machine: &Described) -> Items {
    const SERIAL_CONSOLE: u64 = layout::SERIAL_PORT as u64;
    /// Without a bootable disk, SeaBIOS prints a message and waits. By default it would reset after a minute.
    const NO_BOOT_RETRY: u32 = u32::MAX;
    let vcpus = u16::from(machine.vcpus).to_le_bytes();
    let Described { vm_id, hardware, oem_strings, .. } = machine;
    let (ram, room) = (e820::ram(memory, machine.room), machine.room);
    let platform =
        Platform { vm_id: *vm_id, vcpus: machine.vcpus, oem_strings, hardware, ram, room };
    let mut acpi = tables(&platform);
    let is_uefi = machine.hardware.firmware == Firmware::Uefi;
    // Enable SeaBIOS's serial console only on VMs without a display. It hooks the VGA BIOS's entry point, which breaks
    // guests that run the VGA BIOS in an emulator.
    let has_serial_console = machine.hardware.display == Display::None;
    let smbios = smbios::for_firmware(&platform);
    if is_uefi {
        acpi.clear_checksums();
    }
    Items::default()
        .item(FW_CFG_NB_CPUS, &vcpus)
        .item(FW_CFG_MAX_CPUS, &vcpus)
        .file("etc/e820", encode_map(&e820::map_for_firmware(memory, &platform.ram)))
        .optional("bootorder", machine.boot_order.clone())
        .optional(
            "etc/sercon-port",
            if has_serial_console { Some(SERIAL_CONSOLE.to_le_bytes().into()) } else { None },
        )
        // Turn off OVMF's window for 64-bit BARs, which may lie beyond the CPU's address width. No device has such a
        // BAR.
        .optional("opt/ovmf/X-PciMmio64Mb", if is_uefi { Some(b"0".into()) } else { None })
        .file("etc/boot-fail-wait", NO_BOOT_RETRY.to_le_bytes().to_vec())
        .file("etc/smbios/smbios-anchor", smbios.entry)
        .file("etc/smbios/smbios-tables", smbios.structures)
        .file(RSDP_FILE, acpi.rsdp)
        .file(TABLES_FILE, acpi.tables)
        .file("etc/table-loader", acpi.loader)
}

fn encode_map(map: &[e820::Range]) -> Vec<u8> {
    let entry = |range: &e820::Range| {
        [
            &range.address.to_le_bytes()[..],
            &range.bytes.to_le_bytes(),
            &(range.kind as u32).to_le_bytes(),
        ]
        .concat()
    };
    map.iter().flat_map(entry).collect()
}

const RSDP_FILE: &str = "etc/acpi/rsdp";
const TABLES_FILE: &str = "etc/acpi/tables";

/// The ACPI tables, and the commands that tell firmware how to load them and fix up the pointers between them.
struct Tables {
    rsdp: Vec<u8>,
    tables: Vec<u8>,
    loader: Vec<u8>,
}

impl Tables {
    /// Zeroes the checksum fields for OVMF. OVMF computes each checksum over the whole table, including the field's old
    /// value, so that value must be zero. SeaBIOS instead corrects an existing checksum.
    fn clear_checksums(&mut self) {
        for command in self.loader.chunks(COMMAND_BYTES).filter(|it| it[0] == ADD_CHECKSUM as u8) {
            let is_rsdp = command[4..60] == name(RSDP_FILE);
            let file = if is_rsdp { &mut self.rsdp } else { &mut self.tables };
            file[bytes::u32_at(command, 60) as usize] = 0;
        }
    }
}

/// Builds the tables for firmware. Their addresses are file offsets, to which firmware adds the load address.
fn tables(platform: &Platform) -> Tables {
    const XSDT_IN_RSDP: usize = 24;
    const HEADER_BYTES: usize = 36;
    const FACS: usize = 36;
    const DSDT: usize = 40;
    const DSDT_64: usize = 140;
    let mut tables = acpi::build(platform, 0);
    let rsdp = tables[..acpi::RSDP_BYTES].to_vec();
    let xsdt = bytes::u64_at(&rsdp, XSDT_IN_RSDP) as usize;
    let length = |at: usize| bytes::u32_at(&tables, at + 4) as usize;
    let entries = (xsdt + HEADER_BYTES..xsdt + length(xsdt)).step_by(8);
    // The first entry is the FADT.
    let fadt = bytes::u64_at(&tables, xsdt + HEADER_BYTES) as usize;
    let mut loader = Loader::default();
    loader.allocate(TABLES_FILE, 64, ZONE_HIGH);
    loader.allocate(RSDP_FILE, 16, ZONE_BIOS_AREA);
    entries.clone().for_each(|at| loader.add_pointer(TABLES_FILE, at, 8));
    [(FACS, 4), (DSDT, 4), (DSDT_64, 8)]
        .into_iter()
        .for_each(|(at, size)| loader.add_pointer(TABLES_FILE, fadt + at, size));
    loader.add_pointer(RSDP_FILE, XSDT_IN_RSDP, 8);
    let rsdt = Some(bytes::u32_at(&rsdp, acpi::RSDT_IN_RSDP) as usize).filter(|at| *at != 0);
    if let Some(rsdt) = rsdt {
        let entries = (rsdt + HEADER_BYTES..rsdt + length(rsdt)).step_by(4);
        entries.for_each(|at| loader.add_pointer(TABLES_FILE, at, 4));
        loader.add_pointer(RSDP_FILE, acpi::RSDT_IN_RSDP, 4);
    }
    for table in [xsdt, fadt].into_iter().chain(rsdt) {
        loader.add_checksum(TABLES_FILE, table + 9, table, length(table));
    }
    for entry in entries {
        let table = bytes::u64_at(&tables, entry) as usize;
        if tpm::append_log(&mut tables, table) {
            loader.add_pointer(TABLES_FILE, table + tpm::LOG_ADDRESS, 8);
            loader.add_checksum(TABLES_FILE, table + 9, table, tpm::LOG_ADDRESS + 8);
        }
    }
    loader.add_checksum(RSDP_FILE, 8, 0, 20);
    loader.add_checksum(RSDP_FILE, 32, 0, acpi::RSDP_BYTES);
    Tables { rsdp, tables, loader: loader.0 }
}

const COMMAND_BYTES: usize = 128;
const ADD_CHECKSUM: u32 = 3;
const ZONE_HIGH: u8 = 1;
const ZONE_BIOS_AREA: u8 = 2;

/// The commands for the firmware's ACPI table loader, 128 bytes each (QEMU: hw/acpi/bios-linker-loader.c).
#[derive(Default)]
struct Loader(Vec<u8>);

impl Loader {
    fn allocate(&mut self, file: &str, align: u32, zone: u8) {
        self.command(1, &[&name(file), &align.to_le_bytes(), &[zone]]);
    }

    /// Adds a command that relocates the pointer at `offset` by the tables' load address.
    fn add_pointer(&mut self, file: &str, offset: usize, size: u8) {
        let offset = (offset as u32).to_le_bytes();
        self.command(2, &[&name(file), &name(TABLES_FILE), &offset, &[size]]);
    }

    fn add_checksum(&mut self, file: &str, offset: usize, start: usize, length: usize) {
        let numbers = [offset, start, length].map(|number| (number as u32).to_le_bytes());
        self.command(ADD_CHECKSUM, &[&name(file), &numbers.concat()]);
    }

    fn command(&mut self, number: u32, fields: &[&[u8]]) {
        let end = self.0.len() + COMMAND_BYTES;
        self.0.extend(number.to_le_bytes());
        fields.iter().for_each(|field| self.0.extend(*field));
        self.0.resize(end, 0);
    }
}

fn name(file: &str) -> [u8; 56] {
    let mut raw = [0; 56];
    raw[..file.len()].copy_from_slice(file.as_bytes());
    raw
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bios_image_needs_a_valid_size_and_reset_vector() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let refused = |bytes: &[u8]| {
            std::fs::write(file.path(), bytes).unwrap();
            read(file.path()).unwrap_err().to_string()
        };
        assert!(refused(&[0; 4096]).contains("128 to 256 KiB"));
        assert!(refused(&[0; 0x5_0000]).contains("128 to 256 KiB"));
        assert!(refused(&[0; 0x4_0000]).contains("no jump"));
        let mut image = vec![0; 0x4_0000];
        image[0x3_fff0] = FAR_JUMP;
        std::fs::write(file.path(), &image).unwrap();
        assert_eq!(read(file.path()).unwrap(), image);
    }

    /// Executes the commands of the ACPI table loader as SeaBIOS would, with the tables placed at an arbitrary address.
    #[test]
    fn acpi_tables_are_valid_after_relocation() {
        for hardware in [Hardware::default(), crate::boot::platform::pc()] {
            place_tables(&Platform::example(4, &hardware));
        }
    }

    fn place_tables(platform: &Platform) {
        let Tables { mut rsdp, mut tables, loader } = tables(platform);
        let base = 0x1ff_e000u64;
        for command in loader.chunks(128) {
            let is_rsdp = command[4..60].starts_with(b"etc/acpi/rsdp\0");
            let file = if is_rsdp { &mut rsdp } else { &mut tables };
            let number = |at| bytes::u32_at(command, at) as usize;
            match command[0] {
                2 => {
                    let place = &mut file[number(116)..][..usize::from(command[120])];
                    let mut raw = [0; 8];
                    raw[..place.len()].copy_from_slice(place);
                    let sum = (u64::from_le_bytes(raw) + base).to_le_bytes();
                    place.copy_from_slice(&sum[..place.len()]);
                }
                3 => {
                    let sum = acpi::checksum(&file[number(64)..][..number(68)]);
                    file[number(60)] = file[number(60)].wrapping_add(sum);
                }
                _ => {}
            }
        }
        let placed = acpi::build(platform, base);
        assert_eq!(rsdp, placed[..36]);
        assert_eq!(tables[36..], placed[36..]);
    }
}
