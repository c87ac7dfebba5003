//! The boot order, as the Open Firmware paths of the fw_cfg file `bootorder`.
//!
//! SeaBIOS ignores the name of a PCI node (src/boot.c). OVMF derives the kind of device from that name
//! (OvmfPkg/Library/QemuBootOrderLib), so `pc-1` uses the names that OVMF knows.

use bellwether_types::vm::{BootDevice, DiskBus, Firmware, Hardware, NicModel, NicSpec};

use crate::base::{bytes, layout};
use crate::devices::block::{Disk, DiskError, SECTOR_BYTES};

const ROOT: &str = "/pci@i0cf8";
const SYSTEM_PARTITION: [u8; 16] =
    uuid::uuid!("c12a7328-f81f-11d2-ba4b-00a0c93ec93b").to_bytes_le();

/// The devices that firmware can boot from.
#[derive(Clone, Debug, Default)]
pub struct Candidates {
    /// The bus and disk slot of each disk, in the order in which they are to be tried.
    pub disks: Vec<(DiskBus, usize)>,
    /// The model and NIC slot of each NIC.
    pub nics: Vec<(NicModel, usize)>,
}

impl Candidates {
    /// Lists the machine's disks and NICs. SeaBIOS tries only the first disk, so bootable disks are sorted first.
    pub fn of(disks: &[&Disk], nics: &[NicSpec], firmware: Firmware) -> Result<Self, DiskError> {
        let (mut bootable, mut others) = (Vec::new(), Vec::new());
        for disk in disks {
            if matches!(disk.bus(), DiskBus::Virtio | DiskBus::Sata) {
                let list = if is_bootable(disk, firmware)? { &mut bootable } else { &mut others };
                list.push((disk.bus(), disk.index()));
            }
        }
        let nics = nics.iter().map(|nic| (nic.options.model, nic.slot_at(0)));
        Ok(Self { disks: [bootable, others].concat(), nics: nics.collect() })
    }
}

/// Encodes the boot order as the fw_cfg file `bootorder`, which the firmware reads.
pub fn encode(hardware: &Hardware, candidates: &Candidates) -> Vec<u8> {
    let (order, is_uefi) = (hardware.boot_devices(), hardware.firmware == Firmware::Uefi);
    let paths_of = |device: &BootDevice| paths(hardware, candidates, *device);
    let mut lines: Vec<_> = order.iter().flat_map(paths_of).collect();
    if !hardware.boot_order.is_empty() && !is_uefi {
        // `HALT` stops SeaBIOS from trying other devices. With `HALT`, SeaBIOS also initialises only the listed disks,
        // so list the disks after it if the boot order leaves them out.
        lines.push("HALT".into());
        if !order.contains(&BootDevice::Disk) {
            lines.extend(paths_of(&BootDevice::Disk));
        }
    }
    (lines.join("\n") + "\0").into_bytes()
}

fn paths(hardware: &Hardware, candidates: &Candidates, device: BootDevice) -> Vec<String> {
    let sata =
        |port| format!("{ROOT}/pci8086,2922@{:x},1/drive@{port:x}/disk@0", layout::SLOT_PIIX);
    let first_slot = layout::first_disk_slot(hardware.machine);
    let disk = |&(bus, slot): &(DiskBus, usize)| match bus {
        DiskBus::Sata => sata(1 + slot),
        _ if hardware.is_pc() => format!("{ROOT}/scsi@{:x}/disk@0,0", first_slot + slot),
        _ => format!("{ROOT}/disk@{:x}", first_slot + slot),
    };
    let nic =
        |(_, slot): &(NicModel, usize)| format!("{ROOT}/ethernet@{:x}", layout::SLOT_NICS + slot);
    match device {
        BootDevice::Disk => candidates.disks.iter().map(disk).collect(),
        BootDevice::Cdrom if hardware.is_pc() => vec![sata(0)],
        BootDevice::Cdrom => Vec::new(),
        BootDevice::Network => candidates.nics.iter().map(nic).collect(),
    }
}

/// Whether a disk is bootable with this firmware.
pub fn is_bootable(disk: &Disk, firmware: Firmware) -> Result<bool, DiskError> {
    match firmware {
        Firmware::Bios => disk.has_boot_loader(),
        Firmware::Uefi => has_system_partition(disk),
    }
}

/// Whether the MBR or the GPT has an EFI system partition (UEFI 2.10, 5.2 and 5.3).
fn has_system_partition(disk: &Disk) -> Result<bool, DiskError> {
    /// The size of the usual GPT entry array: 128 entries of 128 bytes.
    const TABLE_BYTES: u64 = 128 * 128;
    let sector = |number: u64| {
        if number < disk.bytes() / disk.sector_bytes() {
            disk.sector(number)
        } else {
            Ok(vec![0; SECTOR_BYTES as usize])
        }
    };
    let (mbr, header) = (sector(0)?, sector(1)?);
    if !header.starts_with(b"EFI PART") {
        let mut entries = mbr[446..510].chunks(16);
        return Ok(mbr[510..512] == [0x55, 0xaa] && entries.any(|entry| entry[4] == 0xef));
    }
    let table = bytes::u64_at(&header, 72);
    for number in table..table.saturating_add(TABLE_BYTES / disk.sector_bytes()) {
        if sector(number)?.chunks(128).any(|entry| entry.starts_with(&SYSTEM_PARTITION)) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use bellwether_types::vm::MachineType;

    use super::*;
    use crate::devices::block::Caching;

    fn pc(firmware: Firmware, order: &[BootDevice]) -> Hardware {
        let (machine, boot_order) = (MachineType::Pc1, order.to_vec());
        Hardware { machine, firmware, boot_order, ..Default::default() }
    }

    fn lines(hardware: &Hardware) -> Vec<String> {
        let disks = vec![(DiskBus::Sata, 15), (DiskBus::Virtio, 8)];
        let file = encode(hardware, &Candidates { disks, nics: vec![(NicModel::Virtio, 1)] });
        let text = String::from_utf8(file).unwrap().replace(ROOT, "");
        text.strip_suffix('\0').unwrap().lines().map(String::from).collect()
    }

    #[test]
    fn the_boot_order_of_virt_1_lists_the_pci_slots_of_its_disks() {
        let disks = vec![(DiskBus::Virtio, 15), (DiskBus::Virtio, 0)];
        let file = encode(&Hardware::default(), &Candidates { disks, nics: vec![] });
        assert_eq!(file, b"/pci@i0cf8/disk@10\n/pci@i0cf8/disk@1\0");
    }

    #[test]
    fn pc_1_boots_only_from_the_devices_in_its_boot_order() {
        let (sata, virtio) = ("/pci8086,2922@1,1/drive@10/disk@0", "/scsi@a/disk@0,0");
        let (cd, nic) = ("/pci8086,2922@1,1/drive@0/disk@0", "/ethernet@13");
        let order = [BootDevice::Network, BootDevice::Cdrom];
        let of = |firmware, order| lines(&pc(firmware, order));
        assert_eq!(of(Firmware::Bios, &[]), [sata, virtio, cd]);
        assert_eq!(of(Firmware::Bios, &order), [nic, cd, "HALT", sata, virtio]);
        assert_eq!(of(Firmware::Uefi, &order), [nic, cd]);
    }

    #[test]
    fn uefi_boots_from_a_disk_with_a_system_partition() {
        let boots = |pieces: &[(usize, &[u8])]| {
            let (file, mut image) = (tempfile::NamedTempFile::new().unwrap(), vec![0; 4096]);
            pieces.iter().for_each(|(at, it)| image[*at..][..it.len()].copy_from_slice(it));
            std::fs::write(file.path(), image).unwrap();
            let spec = format!("path={},format=raw", file.path().display()).parse().unwrap();
            is_bootable(&Disk::open(0, &spec, Caching::UntilFlush).unwrap(), Firmware::Uefi)
                .unwrap()
        };
        let (signed, gpt) = ((510, &[0x55, 0xaa][..]), (512, &b"EFI PART"[..]));
        assert!(boots(&[signed, (446 + 16 + 4, &[0xef])]));
        assert!(!boots(&[signed, (0, &[0xeb]), (446 + 4, &[0x83])]));
        assert!(boots(&[signed, gpt, (512 + 72, &[2]), (1024 + 5 * 128, &SYSTEM_PARTITION)]));
        assert!(!boots(&[signed, gpt, (512 + 72, &[2]), (1024, &[1; 16])]));
        assert!(!boots(&[signed, gpt, (512 + 72, &[0xff; 8])]));
    }
}
