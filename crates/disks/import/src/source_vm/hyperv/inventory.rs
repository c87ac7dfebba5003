//! The JSON file that `deploy/hyperv/Export-BellwetherVm.ps1` writes. Words are the names of Hyper-V's own values.

use bellwether_types::text::excerpt;
use bellwether_types::vm::BootDevice;
use serde::Deserialize;

use crate::Error;

pub(super) const FORMAT: &str = "bellwether-hyperv";
/// It changes only if an older reader would misread the file.
const VERSION: u32 = 1;

#[derive(Deserialize)]
struct Header {
    #[serde(default)]
    format: String,
    #[serde(default)]
    version: u32,
}

#[derive(Deserialize)]
pub(super) struct Inventory {
    pub name: String,
    pub notes: String,
    pub state: String,
    pub generation: u8,
    /// The guest's operating system as the script's user named it; empty if unknown.
    pub guest_os: String,
    pub bios_guid: String,
    pub processor_count: u32,
    pub memory_startup_bytes: u64,
    pub dynamic_memory: bool,
    pub secure_boot: bool,
    pub secure_boot_template: String,
    pub tpm: bool,
    pub shielded: bool,
    pub automatic_start_action: String,
    pub clustered: bool,
    pub replication_mode: String,
    pub fibre_channel_adapters: u32,
    /// `disk`, `cdrom` and `network`.
    pub boot_order: Vec<String>,
    /// The label of the first disk in the boot order; empty if the order names none.
    pub boot_disk: String,
    pub disks: Vec<Disk>,
    pub nics: Vec<Nic>,
    /// The paths of the inserted CDs.
    pub cds: Vec<String>,
    /// Hyper-V's names for the other features that the VM uses.
    pub other_settings: Vec<String>,
}

#[derive(Deserialize)]
pub(super) struct Disk {
    /// Such as `SCSI0:1`.
    pub label: String,
    pub path: String,
    /// The parent of `path`, if the script has taken a checkpoint of the running VM.
    #[serde(default)]
    pub frozen_path: String,
    pub pass_through: bool,
    pub shared: bool,
    pub maximum_iops: u32,
}

#[derive(Deserialize)]
pub(super) struct Nic {
    pub mac: String,
    pub switch: String,
    pub mac_spoofing: bool,
    pub maximum_bits_per_second: u64,
    /// `Untagged`, `Access`, `Trunk` or `Private`.
    pub vlan_mode: String,
    pub access_vlan: u16,
    pub native_vlan: u16,
    /// Such as `10,20-29`.
    pub allowed_vlans: String,
}

impl Inventory {
    pub fn parse(file_name: &str, text: &str) -> Result<Self, Error> {
        let invalid = |cause: String| {
            Error::invalid(file_name, format!("{cause}; write it with Export-BellwetherVm.ps1"))
        };
        let malformed = |error| invalid(format!("does not describe a Hyper-V VM: {error}"));
        let header: Header = bellwether_input::from_json(text).map_err(malformed)?;
        if header.format != FORMAT {
            return Err(invalid("does not describe a Hyper-V VM".into()));
        }
        if header.version != VERSION {
            let reason = format!(
                "has version {}, and only {VERSION} is supported; write it with the Export-BellwetherVm.ps1 of \
                 this release",
                header.version
            );
            return Err(Error::invalid(file_name, reason));
        }
        let inventory: Self = bellwether_input::from_json(text).map_err(malformed)?;
        if !matches!(inventory.generation, 1 | 2) {
            return Err(invalid(format!("has the unknown generation {}", inventory.generation)));
        }
        if inventory.processor_count == 0 || inventory.memory_startup_bytes < 1 << 20 {
            return Err(invalid("has no vCPUs or no memory".into()));
        }
        for device in &inventory.boot_order {
            if BootDevice::from_word(device).is_none() {
                return Err(invalid(format!("has the unknown boot device `{}`", excerpt(device))));
            }
        }
        Ok(inventory)
    }
}
