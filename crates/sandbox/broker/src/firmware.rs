//! The firmware files that a VMM reads from its host, and the capabilities that they give a node.

use std::path::Path;

use bellwether_types::vm::{NicModel, OVMF_PATHS};
use bellwether_types::{BIOS_PATHS, capability};

use crate::fs::stat;

/// Where distributions install the BIOS of the standard VGA adapter.
pub const VGA_BIOS_PATHS: [&str; 2] =
    ["/usr/share/seabios/vgabios-stdvga.bin", "/usr/share/qemu/vgabios-stdvga.bin"];

/// Where to find OVMF for Secure Boot: its code, and a variable store with Microsoft's keys. Each is taken from the
/// first place that has it.
pub const SECURE_OVMF_PATHS: [[&str; 2]; 2] = [
    [
        "/usr/local/share/bellwether/OVMF/OVMF_CODE_4M.fd",
        "/usr/local/share/bellwether/OVMF/OVMF_VARS_4M.ms.fd",
    ],
    ["/usr/share/OVMF/OVMF_CODE_4M.fd", "/usr/share/OVMF/OVMF_VARS_4M.ms.fd"],
];

const NIC_MODELS: [NicModel; 2] = [NicModel::Virtio, NicModel::E1000];

/// Where distributions install iPXE's option ROM for a NIC.
pub fn network_rom_paths(model: NicModel) -> [&'static str; 2] {
    match model {
        NicModel::Virtio => ["/usr/lib/ipxe/qemu/pxe-virtio.rom", "/usr/share/qemu/pxe-virtio.rom"],
        NicModel::E1000 => ["/usr/lib/ipxe/qemu/pxe-e1000.rom", "/usr/share/qemu/pxe-e1000.rom"],
    }
}

/// Every firmware file that a VMM may read.
pub fn paths() -> impl Iterator<Item = &'static Path> {
    let roms = NIC_MODELS.into_iter().flat_map(network_rom_paths);
    let firmware =
        BIOS_PATHS.into_iter().chain(OVMF_PATHS.into_iter().chain(SECURE_OVMF_PATHS).flatten());
    firmware.chain(VGA_BIOS_PATHS).chain(roms).map(Path::new)
}

/// The first of these files that exists.
pub fn installed(paths: &[&'static str]) -> Option<&'static Path> {
    paths.iter().map(|path| Path::new(*path)).find(|path| is_file(path))
}

/// OVMF's code and the template of its variable store.
pub fn installed_ovmf(secure_boot: bool) -> Option<[&'static Path; 2]> {
    if secure_boot {
        let code = installed(&SECURE_OVMF_PATHS.map(|[code, _]| code))?;
        let keys = installed(&SECURE_OVMF_PATHS.map(|[_, keys]| keys))?;
        return Some([code, keys]);
    }
    for pair in OVMF_PATHS {
        let [code, variables] = pair.map(Path::new);
        if is_file(code) && is_file(variables) {
            return Some([code, variables]);
        }
    }
    None
}

/// Which of `uefi`, `vga-bios` and `network-boot` this host has now. It takes a few calls of `stat`.
pub fn capabilities() -> Vec<&'static str> {
    let has_rom = |model| installed(&network_rom_paths(model)).is_some();
    let mut found = Vec::new();
    if installed_ovmf(false).is_some() {
        found.push(capability::UEFI);
    }
    if installed(&VGA_BIOS_PATHS).is_some() {
        found.push(capability::VGA_BIOS);
    }
    if NIC_MODELS.into_iter().all(has_rom) {
        found.push(capability::NETWORK_BOOT);
    }
    found
}

fn is_file(path: &Path) -> bool {
    stat(path).is_ok_and(|it| it.is_file())
}
