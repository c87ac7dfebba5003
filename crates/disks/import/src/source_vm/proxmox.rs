//! Reads a VM of Proxmox VE from `/etc/pve/qemu-server/ID.conf`, whose format qm.conf(5) describes.

mod config;
mod disks;
mod nics;
#[cfg(test)]
mod tests;

use std::path::Path;

use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::vm::BootDevice;

use self::config::{Config, Properties, unrelated, words};
use super::common::{self, Platform, listed};
use super::kvm;
use crate::Error;
use crate::guest::Guest;

const MEMORY_MIB_DEFAULT: u64 = 512;

/// A file with none of these is not a VM's.
const TYPICAL_KEYS: [&str; 9] =
    ["boot", "cores", "ide0", "memory", "ostype", "sata0", "scsi0", "smbios1", "virtio0"];
const CLOUD_INIT_KEYS: [&str; 8] = [
    "cicustom",
    "cipassword",
    "citype",
    "ciupgrade",
    "ciuser",
    "nameserver",
    "searchdomain",
    "sshkeys",
];
/// Bookkeeping, and values that ask for nothing or for what every VM has here.
const HARMLESS: [&str; 20] = [
    "agent",
    "digest",
    "meta",
    "parent",
    "snaptime",
    "vmgenid",
    "vmstatestorage",
    "acpi=1",
    "autostart=0",
    "balloon=0",
    "cpulimit=0",
    "hotplug=0",
    "kvm=1",
    "numa=0",
    "protection=0",
    "reboot=1",
    "serial0=socket",
    "tablet=0",
    "tablet=1",
    "template=0",
];

/// A configuration that is being read.
struct Reader<'a> {
    settings: Properties<'a>,
    guest: Guest,
    vm: v1::SourceVm,
    /// Options of disks and NICs that are not kept.
    unknown: Vec<String>,
}

pub(super) fn resembles(text: &str) -> bool {
    let mut settings = text.lines().filter_map(|line| line.split_once(':'));
    settings.any(|(key, _)| TYPICAL_KEYS.contains(&key))
}

pub(super) fn read(file_name: &str, text: &str) -> Result<v1::SourceVm, Error> {
    let Config { mut settings, description, snapshots, pending } = Config::parse(file_name, text)?;
    if settings.get("rootfs").is_some() {
        let reason = "describes a container, and only VMs can be imported; give a file from /etc/pve/qemu-server";
        return Err(Error::NotAVm { file: file_name.into(), reason: reason.into() });
    }
    if TYPICAL_KEYS.iter().all(|key| settings.get(key).is_none()) {
        return Err(unrelated(file_name, "it has none of a VM's usual settings"));
    }
    let mut vm = v1::SourceVm { product: "proxmox".into(), description, ..Default::default() };
    let id = Path::new(file_name).file_stem().unwrap_or_default().to_string_lossy();
    vm.name = settings.take("name").map_or_else(|| format!("vm-{id}"), String::from);
    for tag in words(settings.take("tags").unwrap_or_default()) {
        vm.tags.insert(tag.into(), String::new());
    }
    if !snapshots.is_empty() {
        let names = listed(&snapshots);
        vm.differences.push(format!("only the current state is kept, not the snapshots {names}"));
    }
    if !pending.is_empty() {
        vm.differences.push(format!("pending changes are not kept: {}", listed(&pending)));
    }
    let guest = take_guest(&mut settings);
    Reader { settings, guest, vm, unknown: Vec::new() }.read()
}

fn take_guest(settings: &mut Properties<'_>) -> Guest {
    match settings.take("ostype") {
        Some(name) if name.starts_with('w') => Guest::Windows,
        // The distribution is unknown, so assume the fewest drivers.
        Some("l26") => Guest::HostOnlyLinux,
        // Scripts that create VMs from cloud images often set no type.
        None if !settings.numbered("ipconfig").is_empty() => Guest::HostOnlyLinux,
        _ => Guest::Other,
    }
}

impl Reader<'_> {
    fn read(mut self) -> Result<v1::SourceVm, Error> {
        self.read_state();
        self.read_cpus()?;
        self.read_memory()?;
        self.read_smbios();
        self.vm.has_local_clock =
            self.settings.take_flag("localtime").unwrap_or(self.guest == Guest::Windows);
        let has_cloud_init_drive = self.read_disks()?;
        self.read_nics()?;
        self.read_cloud_init(has_cloud_init_drive);
        self.read_host_devices();
        let platform = self.read_platform();
        common::set_hardware(&mut self.vm, self.guest, &platform);
        let mut unknown = self.settings.rest(&HARMLESS);
        unknown.append(&mut self.unknown);
        common::note_unknown(&mut self.vm, &unknown);
        Ok(self.vm)
    }

    /// Reads whether the source is at rest, and stays so.
    fn read_state(&mut self) {
        let lock = self.settings.take("lock");
        if self.settings.take("vmstate").is_some() || lock == Some("suspended") {
            self.vm.blockers.push(
                "the VM is hibernated, and its memory cannot be imported; resume it, and shut it down"
                    .into(),
            );
        } else if let Some(lock) = lock {
            self.vm.blockers.push(format!(
                "the VM has the lock `{}`; wait for that task to end, or run `qm unlock` if it has failed",
                excerpt(lock)
            ));
        }
        if self.settings.take_flag("onboot") == Some(true) {
            self.vm.warnings.push(
                "Proxmox VE starts the source when its host boots; turn that off with `qm set ID --onboot 0`"
                    .into(),
            );
        }
        self.vm.warnings.push(
            "the file does not show whether HA would start the source again; check `ha-manager status`"
                .into(),
        );
        // Its build of QEMU has image locking off by default.
        self.vm.takes_no_locks = true;
        if let Some(architecture) = self.settings.take("arch") {
            kvm::check_architecture(&mut self.vm, architecture);
        }
    }

    fn take_count(&mut self, key: &str) -> Result<Option<u32>, Error> {
        self.settings.take_parsed(key, |text| text.parse().ok().filter(|count| *count > 0))
    }

    fn read_cpus(&mut self) -> Result<(), Error> {
        // `smp` is the former name of `sockets`.
        let smp = self.take_count("smp")?;
        let sockets = self.take_count("sockets")?.or(smp).unwrap_or(1);
        let cores = self.take_count("cores")?.unwrap_or(1);
        self.vm.vcpus = match self.settings.take_parsed("vcpus", |text| text.parse().ok())? {
            None | Some(0) => sockets.saturating_mul(cores),
            Some(plugged) => plugged,
        };
        if sockets > 1 {
            self.vm.differences.push(format!("the CPU topology of {sockets} sockets is not kept"));
        }
        if let Some(cpu) = self.settings.take("cpu") {
            self.vm.differences.push(format!("the CPU model `{}` is not kept", excerpt(cpu)));
        }
        Ok(())
    }

    fn read_memory(&mut self) -> Result<(), Error> {
        self.vm.memory_mib = MEMORY_MIB_DEFAULT;
        if let Some(mut memory) = self.settings.take_options("memory", "current") {
            let mib =
                memory.take_parsed("current", |text| text.parse().ok().filter(|mib| *mib > 0))?;
            self.vm.memory_mib = mib.unwrap_or(MEMORY_MIB_DEFAULT);
            self.unknown.extend(memory.rest(&[]));
        }
        Ok(())
    }

    fn read_smbios(&mut self) {
        let Some(mut smbios) = self.settings.take_options("smbios1", "uuid") else { return };
        if let Some(uuid) = common::uuid(&mut self.vm, smbios.take("uuid").unwrap_or_default()) {
            self.vm.smbios_uuid = uuid.to_string();
        }
        let others = smbios.rest(&["base64"]);
        if !others.is_empty() {
            self.vm.differences.push(format!(
                "SMBIOS fields, on which licences may depend, are not kept: {}",
                listed(&others)
            ));
        }
    }

    /// Notes the cloud-init settings. Of their values, it quotes only the addresses.
    fn read_cloud_init(&mut self, has_drive: bool) {
        let mut keys = Vec::new();
        for key in self.settings.numbered("ipconfig") {
            keys.push(format!("{key}: {}", self.settings.take(&key).unwrap_or_default()));
        }
        for key in CLOUD_INIT_KEYS {
            if self.settings.take(key).is_some() {
                keys.push(key.into());
            }
        }
        if has_drive {
            self.vm.differences.push(
                "the cloud-init drive is not kept; if the guest gets its address from it, create \
                 /etc/cloud/cloud-init.disabled in the guest before the shutdown, so that it keeps its network \
                 settings"
                    .into(),
            );
        }
        if !keys.is_empty() {
            let keys = listed(&keys);
            self.vm.differences.push(format!("cloud-init settings are not kept: {keys}"));
        }
    }

    fn read_host_devices(&mut self) {
        let mut keys = Vec::new();
        for prefix in ["hostpci", "usb", "parallel", "virtiofs"] {
            keys.extend(self.settings.numbered(prefix));
        }
        for key in &keys {
            self.settings.take(key);
        }
        if !keys.is_empty() {
            let keys = listed(&keys);
            self.vm.differences.push(format!(
                "devices and directories of the host are not passed through: {keys}"
            ));
        }
    }

    fn read_platform(&mut self) -> Platform {
        let mut platform = Platform {
            is_uefi: self.settings.take("bios") == Some("ovmf"),
            has_screen: true,
            boot_order: self.read_boot_order(),
            ..Platform::default()
        };
        if let Some(mut variables) = self.settings.take_options("efidisk0", "file") {
            // The older, smaller firmware has no Secure Boot.
            platform.has_secure_boot = variables.take_flag("pre-enrolled-keys") == Some(true)
                && variables.get("efitype") == Some("4m");
        }
        if let Some(tpm) = self.settings.take_options("tpmstate0", "file") {
            platform.has_tpm = true;
            if tpm.get("version") != Some("v2.0") {
                self.vm.differences.push("the TPM 1.2 becomes a TPM 2.0".into());
            }
        }
        if let Some(vga) = self.settings.take_options("vga", "type") {
            let kind = vga.get("type").unwrap_or("std");
            platform.has_screen = kind != "none" && !kind.starts_with("serial");
            if platform.has_screen {
                self.unknown.extend(vga.rest(&["type=std"]));
            }
        }
        platform
    }

    /// Moves the boot disk to the front, and returns the boot order. That leaves out CDs, which are not kept.
    fn read_boot_order(&mut self) -> Vec<BootDevice> {
        let boot = self.settings.take_options("boot", "legacy");
        let mut boot_disk = self.settings.take("bootdisk");
        let mut order = Vec::new();
        if let Some(labels) = boot.as_ref().and_then(|boot| boot.get("order")) {
            boot_disk = None;
            for label in words(labels) {
                if self.vm.disks.iter().any(|disk| disk.label == label) {
                    boot_disk = boot_disk.or(Some(label));
                    order.push(BootDevice::Disk);
                } else if self.vm.nics.iter().any(|nic| nic.label == label) {
                    order.push(BootDevice::Network);
                }
            }
        } else {
            for letter in boot.and_then(|boot| boot.get("legacy")).unwrap_or("cdn").chars() {
                match letter {
                    'c' if !self.vm.disks.is_empty() => order.push(BootDevice::Disk),
                    'n' if !self.vm.nics.is_empty() => order.push(BootDevice::Network),
                    _ => {}
                }
            }
        }
        // The sort is stable, so the other disks keep their order.
        self.vm.disks.sort_by_key(|disk| Some(disk.label.as_str()) != boot_disk);
        order
    }
}
