//! The specifications of VMs, disks and NICs.
//!
//! Postcard cannot add a field compatibly. So each specification was extended by turning its last field into an enum,
//! whose first variants encode to the same bytes as the old field. The encoder writes the shortest variant that can
//! hold the value.

use serde::{Deserialize, Serialize};

use super::values::{CpuModel, LinkState, RestartPolicy};
use crate::{Convert, DecodeError, pb};

frozen_enum!(DiskFormat { Raw, Qcow2 });
frozen_enum!(DiskErrorPolicy { Stop, Report });
frozen_enum!(Discard { Unmap, Ignore });
frozen_enum!(DiskCache { None, Host });
frozen_struct!(DiskLimits { mib_s: u32, iops: u32, burst_ms: u32 });
frozen_struct!(DiskOptions {
    serial: String,
    on_error: DiskErrorPolicy,
    discard: Discard,
    limits: DiskLimits
});

#[derive(Serialize, Deserialize)]
pub(super) struct DiskSpec {
    path: String,
    format: DiskFormat,
    access: DiskAccess,
}

#[derive(Serialize, Deserialize)]
enum DiskAccess {
    ReadWrite,
    ReadOnly,
    Special { read_only: bool, options: DiskOptions },
    More { read_only: bool, options: DiskOptions, slot: Option<u8>, cache: DiskCache },
}

fn no_disk_options() -> pb::DiskOptions {
    pb::DiskOptions { limits: Some(pb::DiskLimits::default()), ..Default::default() }
}

impl Convert<pb::DiskSpec> for DiskSpec {
    fn to_wire(&self) -> pb::DiskSpec {
        let (read_only, options) = match &self.access {
            DiskAccess::ReadWrite => (false, no_disk_options()),
            DiskAccess::ReadOnly => (true, no_disk_options()),
            DiskAccess::Special { read_only, options } => (*read_only, options.to_wire()),
            DiskAccess::More { read_only, options, slot, cache } => {
                let (slot, cache) = (slot.to_wire(), cache.to_wire());
                (*read_only, pb::DiskOptions { slot, cache, ..options.to_wire() })
            }
        };
        let (path, format) = (self.path.clone(), self.format.to_wire());
        pb::DiskSpec { path, format, read_only, options: Some(options), ..Default::default() }
    }

    fn from_wire(wire: pb::DiskSpec) -> Result<Self, DecodeError> {
        let (read_only, all) = (wire.read_only, wire.options.unwrap_or_default());
        let is_plain = all == no_disk_options();
        let (slot, cache) = (Convert::from_wire(all.slot)?, DiskCache::from_wire(all.cache)?);
        let options = DiskOptions::from_wire(all)?;
        let access = match (slot, cache) {
            _ if is_plain && read_only => DiskAccess::ReadOnly,
            _ if is_plain => DiskAccess::ReadWrite,
            (None, DiskCache::None) => DiskAccess::Special { read_only, options },
            _ => DiskAccess::More { read_only, options, slot, cache },
        };
        Ok(Self { path: wire.path, format: DiskFormat::from_wire(wire.format)?, access })
    }
}

frozen_enum!(Spoofing { Deny, Allow });
frozen_struct!(NicOptions { tap: String, vlan: u16, mbit_s: u32, spoofing: Spoofing });

#[derive(Serialize, Deserialize)]
pub(super) struct NicSpec {
    bridge: String,
    rest: NicRest,
}

#[derive(Serialize, Deserialize)]
enum NicRest {
    None,
    Mac([u8; 6]),
    Special { mac: Option<[u8; 6]>, options: NicOptions },
    Unplugged { mac: Option<[u8; 6]>, options: NicOptions },
    Slotted { mac: Option<[u8; 6]>, options: NicOptions, link: LinkState, slot: u8 },
    Isolated { mac: Option<[u8; 6]>, options: NicOptions, link: LinkState, slot: Option<u8> },
}

impl Convert<pb::NicSpec> for NicSpec {
    fn to_wire(&self) -> pb::NicSpec {
        let (mac, options, link, slot) = match &self.rest {
            NicRest::None => (None, None, LinkState::Up, None),
            NicRest::Mac(mac) => (Some(*mac), None, LinkState::Up, None),
            NicRest::Special { mac, options } => (*mac, Some(options), LinkState::Up, None),
            NicRest::Unplugged { mac, options } => (*mac, Some(options), LinkState::Down, None),
            NicRest::Slotted { mac, options, link, slot } => {
                (*mac, Some(options), *link, Some(*slot))
            }
            NicRest::Isolated { mac, options, link, slot } => (*mac, Some(options), *link, *slot),
        };
        let options = Some(pb::NicOptions {
            isolated: matches!(self.rest, NicRest::Isolated { .. }),
            link: link.to_wire(),
            slot: slot.to_wire(),
            ..options.map(Convert::to_wire).unwrap_or_default()
        });
        pb::NicSpec {
            bridge: self.bridge.clone(),
            mac: mac.to_wire(),
            options,
            ..Default::default()
        }
    }

    fn from_wire(wire: pb::NicSpec) -> Result<Self, DecodeError> {
        let (mac, all) = (Convert::from_wire(wire.mac)?, wire.options.unwrap_or_default());
        let (is_plain, is_isolated) = (all == pb::NicOptions::default(), all.isolated);
        let (slot, link) = (Convert::from_wire(all.slot)?, LinkState::from_wire(all.link)?);
        let options = NicOptions::from_wire(all)?;
        let rest = match (slot, link) {
            _ if is_plain => Option::map_or(mac, NicRest::None, NicRest::Mac),
            _ if is_isolated => NicRest::Isolated { mac, options, link, slot },
            (Some(slot), _) => NicRest::Slotted { mac, options, link, slot },
            (None, LinkState::Up) => NicRest::Special { mac, options },
            (None, LinkState::Down) => NicRest::Unplugged { mac, options },
        };
        Ok(Self { bridge: wire.bridge, rest })
    }
}

frozen_struct!(VmOptions { cpu: CpuModel, oem_strings: Vec<String>, memory_target_mib: Option<u64> });

#[derive(Serialize, Deserialize)]
pub(super) struct VmSpec {
    name: String,
    vcpus: u32,
    memory_mib: u64,
    /// The kernel's path; empty if the VM has no kernel.
    kernel: String,
    initrd: Option<String>,
    cmdline: String,
    disks: Vec<DiskSpec>,
    nics: Vec<NicSpec>,
    possible_owners: Vec<u64>,
    priority: u32,
    rest: VmRest,
}

#[derive(Serialize, Deserialize)]
enum VmRest {
    Restart,
    Never,
    Special { restart: RestartPolicy, cpu: CpuModel, oem_strings: Vec<String> },
    Ballooned { restart: RestartPolicy, options: VmOptions },
}

impl VmRest {
    fn plain(restart: RestartPolicy) -> Self {
        if restart == RestartPolicy::Never { Self::Never } else { Self::Restart }
    }
}

impl Convert<pb::VmSpec> for VmSpec {
    fn to_wire(&self) -> pb::VmSpec {
        let (restart, options) = match &self.rest {
            VmRest::Restart => (RestartPolicy::Restart, pb::VmOptions::default()),
            VmRest::Never => (RestartPolicy::Never, pb::VmOptions::default()),
            VmRest::Special { restart, cpu, oem_strings } => {
                let (cpu, oem_strings) = (cpu.to_wire(), oem_strings.clone());
                (*restart, pb::VmOptions { cpu, oem_strings, ..Default::default() })
            }
            VmRest::Ballooned { restart, options } => (*restart, options.to_wire()),
        };
        pb::VmSpec {
            name: self.name.clone(),
            vcpus: self.vcpus,
            memory_mib: self.memory_mib,
            kernel: Some(self.kernel.clone()).filter(|path| !path.is_empty()),
            initrd: self.initrd.clone(),
            cmdline: self.cmdline.clone(),
            disks: self.disks.to_wire(),
            nics: self.nics.to_wire(),
            possible_owners: self.possible_owners.clone(),
            priority: self.priority,
            restart: restart.to_wire(),
            options: Some(options),
            ..Default::default()
        }
    }

    fn from_wire(wire: pb::VmSpec) -> Result<Self, DecodeError> {
        let restart = RestartPolicy::from_wire(wire.restart)?;
        let options = VmOptions::from_wire(wire.options)?;
        let rest = match options {
            VmOptions { memory_target_mib: Some(_), .. } => VmRest::Ballooned { restart, options },
            _ if options.cpu == CpuModel::Common && options.oem_strings.is_empty() => {
                VmRest::plain(restart)
            }
            VmOptions { cpu, oem_strings, .. } => VmRest::Special { restart, cpu, oem_strings },
        };
        Ok(Self {
            name: wire.name,
            vcpus: wire.vcpus,
            memory_mib: wire.memory_mib,
            kernel: wire.kernel.unwrap_or_default(),
            initrd: wire.initrd,
            cmdline: wire.cmdline,
            disks: Convert::from_wire(wire.disks)?,
            nics: Convert::from_wire(wire.nics)?,
            possible_owners: wire.possible_owners,
            priority: wire.priority,
            rest,
        })
    }
}

required!(VmSpec => pb::VmSpec);

/// The specification in state format 1, and in the oldest command that creates a VM.
#[derive(Serialize, Deserialize)]
pub(super) struct FirstVmSpec {
    name: String,
    vcpus: u32,
    memory_mib: u64,
    kernel: String,
    cmdline: String,
    disks: Vec<DiskSpec>,
    possible_owners: Vec<u64>,
    priority: u32,
    restart: RestartPolicy,
}

impl FirstVmSpec {
    pub fn to_wire(&self) -> pb::VmSpec {
        pb::VmSpec {
            name: self.name.clone(),
            vcpus: self.vcpus,
            memory_mib: self.memory_mib,
            kernel: Some(self.kernel.clone()),
            cmdline: self.cmdline.clone(),
            disks: self.disks.to_wire(),
            possible_owners: self.possible_owners.clone(),
            priority: self.priority,
            restart: self.restart.to_wire(),
            options: Some(pb::VmOptions::default()),
            ..Default::default()
        }
    }
}
