//! Option ROMs for SeaBIOS, which runs the fw_cfg file `pciVVVV,DDDD.rom` for each device with that ID.

use bellwether_broker::firmware::{VGA_BIOS_PATHS, installed, network_rom_paths};
use bellwether_types::vm::{BootDevice, Display, Firmware, Hardware, NicModel};

use super::BootError;
use super::source::Source;

const SIGNATURE: [u8; 2] = [0x55, 0xaa];
/// The size limit of an option ROM, whose header can count at most 255 sectors.
const ROM_BYTES_MAX: u64 = 128 << 10;

/// The name and content of each ROM that a machine with these NICs needs. OVMF has drivers of its own.
pub fn needed(
    hardware: &Hardware,
    nics: &[(NicModel, usize)],
) -> Result<Vec<(&'static str, Vec<u8>)>, BootError> {
    let mut roms = Vec::new();
    if hardware.firmware == Firmware::Uefi {
        return Ok(roms);
    }
    if hardware.display == Display::Vga {
        roms.push(("pci1234,1111.rom", read("a display", VGA_BIOS_PATHS, "seabios")?));
    }
    let names = [(NicModel::Virtio, "pci1af4,1041.rom"), (NicModel::E1000, "pci8086,100e.rom")];
    for (model, name) in names {
        if hardware.boot_devices().contains(&BootDevice::Network)
            && nics.iter().any(|nic| nic.0 == model)
        {
            roms.push((name, read("network boot", network_rom_paths(model), "ipxe-qemu")?));
        }
    }
    Ok(roms)
}

fn read(
    what: &'static str,
    paths: [&'static str; 2],
    package: &'static str,
) -> Result<Vec<u8>, BootError> {
    let missing = BootError::NotInstalled { what, path: paths[0], package };
    let source = Source::open("option ROM", installed(&paths).ok_or(missing)?)?;
    let mut rom = vec![0; source.bytes().min(ROM_BYTES_MAX) as usize];
    source.read(&mut rom, 0)?;
    if rom.starts_with(&SIGNATURE) && source.bytes() <= ROM_BYTES_MAX {
        Ok(rom)
    } else {
        Err(BootError::BadPackage { path: source.path(), package })
    }
}
