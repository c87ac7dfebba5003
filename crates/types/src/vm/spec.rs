//! The specification of a VM, and the checks of it that need no host.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::Hardware;
use super::disk::{DiskSpec, SERIAL_LEN_MAX, is_serial};
use super::nic::{Mac, NicSpec};
use crate::cpu::CpuModel;
use crate::ids::NodeId;

/// The maximum number of vCPUs of a VM.
pub const VCPUS_MAX: u32 = 64;
/// Guest memory is a multiple of the huge page size.
pub const MEMORY_STEP_MIB: u64 = 2;
/// The longest VM name, so that it fits host names, file names and unit names.
pub const NAME_LEN_MAX: usize = 63;
/// The longest kernel command line (`COMMAND_LINE_SIZE` of x86 Linux).
pub const CMDLINE_LEN_MAX: usize = 2048;
/// The maximum number of disks of a VM: PCI slots 1 to 16 behind the host bridge.
pub const DISKS_MAX: usize = 16;
/// The maximum number of OEM strings of a VM.
pub const OEM_STRINGS_MAX: usize = 16;
/// The maximum length of an OEM string, in bytes.
pub const OEM_STRING_LEN_MAX: usize = 1024;
/// The maximum number of NICs of a VM: PCI slots 18 and up.
pub const NICS_MAX: usize = 8;

/// Where distributions install SeaBIOS, the firmware of a VM without a kernel. The first that exists is used.
pub const BIOS_PATHS: [&str; 2] =
    ["/usr/share/seabios/bios-256k.bin", "/usr/share/qemu/bios-256k.bin"];

/// The cluster's reaction when the VM's node or VMM fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RestartPolicy {
    /// Restarts the VM: on another node if the node failed, or on the same node if only the VMM died.
    #[default]
    Restart,
    /// Leaves the VM stopped, and logs an event.
    Never,
}

/// The optional settings of a VM.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VmOptions {
    pub cpu: CpuModel,
    /// SMBIOS OEM strings (type 11), which pass settings to the guest's first boot.
    pub oem_strings: Vec<String>,
    /// The balloon target: how much memory the guest is asked to keep. `None` means all of its memory.
    pub memory_target_mib: Option<u64>,
    pub hardware: Hardware,
}

/// The specification of a VM.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "VmRecord", into = "VmRecord")]
pub struct VmSpec {
    /// Unique in the cluster: letters, digits and hyphens.
    pub name: String,
    pub vcpus: u32,
    pub memory_mib: u64,
    /// Absolute path of a bzImage, or of an ELF image with a PVH entry point. If `None`, the firmware boots from
    /// the disks.
    pub kernel: Option<PathBuf>,
    /// Absolute path of the kernel's initial RAM disk.
    pub initrd: Option<PathBuf>,
    pub cmdline: String,
    pub disks: Vec<DiskSpec>,
    pub nics: Vec<NicSpec>,
    /// The nodes that may run the VM; empty means every node.
    pub possible_owners: BTreeSet<NodeId>,
    /// VMs with higher values are restarted first.
    pub priority: u32,
    pub restart: RestartPolicy,
    pub options: VmOptions,
}

/// The serde form that the first release published. Replicated data no longer uses it.
#[derive(Clone, Serialize, Deserialize)]
struct VmRecord {
    name: String,
    vcpus: u32,
    memory_mib: u64,
    #[serde(with = "path_or_empty")]
    kernel: Option<PathBuf>,
    initrd: Option<PathBuf>,
    cmdline: String,
    disks: Vec<DiskSpec>,
    nics: Vec<NicSpec>,
    possible_owners: BTreeSet<NodeId>,
    priority: u32,
    rest: Rest,
}

/// The last field of a `VmRecord`: the restart policy and the VM's options. That field was originally `restart:
/// RestartPolicy`. Old data still decodes, because the first two variants have the same encoding as those of
/// `RestartPolicy`. Options that are added later need a new variant.
#[derive(Clone, Serialize, Deserialize)]
enum Rest {
    Restart,
    Never,
    Special { restart: RestartPolicy, cpu: CpuModel, oem_strings: Vec<String> },
    Ballooned { restart: RestartPolicy, options: crate::VmOptions },
    Equipped { restart: RestartPolicy, options: crate::VmOptions, hardware: Hardware },
}

impl From<VmSpec> for VmRecord {
    fn from(spec: VmSpec) -> Self {
        let (restart, options) = (spec.restart, spec.options);
        let rest = match (restart, options == VmOptions::default()) {
            (RestartPolicy::Restart, true) => Rest::Restart,
            (RestartPolicy::Never, true) => Rest::Never,
            _ if options.hardware != Hardware::default() => {
                let hardware = options.hardware.clone();
                Rest::Equipped { restart, options: options.into(), hardware }
            }
            _ if options.memory_target_mib.is_some() => {
                Rest::Ballooned { restart, options: options.into() }
            }
            _ => Rest::Special { restart, cpu: options.cpu, oem_strings: options.oem_strings },
        };
        Self {
            name: spec.name,
            vcpus: spec.vcpus,
            memory_mib: spec.memory_mib,
            kernel: spec.kernel,
            initrd: spec.initrd,
            cmdline: spec.cmdline,
            disks: spec.disks,
            nics: spec.nics,
            possible_owners: spec.possible_owners,
            priority: spec.priority,
            rest,
        }
    }
}

impl From<VmRecord> for VmSpec {
    fn from(record: VmRecord) -> Self {
        let (restart, options) = match record.rest {
            Rest::Restart => (RestartPolicy::Restart, VmOptions::default()),
            Rest::Never => (RestartPolicy::Never, VmOptions::default()),
            Rest::Special { restart, cpu, oem_strings } => {
                (restart, VmOptions { cpu, oem_strings, ..Default::default() })
            }
            Rest::Ballooned { restart, options } => (restart, options.into()),
            Rest::Equipped { restart, options, hardware } => {
                (restart, VmOptions { hardware, ..options.into() })
            }
        };
        Self {
            name: record.name,
            vcpus: record.vcpus,
            memory_mib: record.memory_mib,
            kernel: record.kernel,
            initrd: record.initrd,
            cmdline: record.cmdline,
            disks: record.disks,
            nics: record.nics,
            possible_owners: record.possible_owners,
            priority: record.priority,
            restart,
            options,
        }
    }
}

/// Why a specification is invalid. The messages are shown to operators.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SpecError {
    #[error(
        "VM name `{0}`: use 1 to {NAME_LEN_MAX} letters, digits and hyphens, starting with a letter or digit"
    )]
    Name(String),
    #[error("VM {name}: {vcpus} vCPUs; give 1 to {VCPUS_MAX}")]
    Vcpus { name: String, vcpus: u32 },
    #[error(
        "VM {name}: {memory_mib} MiB of memory; give a multiple of {MEMORY_STEP_MIB} MiB, at least {MEMORY_STEP_MIB}"
    )]
    Memory { name: String, memory_mib: u64 },
    #[error(
        "VM {name}: the memory target of {target_mib} MiB is out of range; give 1 to {memory_mib} MiB"
    )]
    MemoryTarget { name: String, target_mib: u64, memory_mib: u64 },
    #[error("VM {name}: {what} `{path}` is not an absolute path")]
    RelativePath { name: String, what: &'static str, path: String },
    #[error("VM {name}: the disk `{path}` is given twice")]
    DiskTwice { name: String, path: String },
    #[error(
        "VM {name}: `{serial}` is not a valid disk serial number; give at most {SERIAL_LEN_MAX} characters, without commas and spaces"
    )]
    Serial { name: String, serial: String },
    #[error("VM {name}: the serial number `{serial}` is given to two disks")]
    SerialTwice { name: String, serial: String },
    #[error("VM {name}: {count} disks; the maximum is {DISKS_MAX}")]
    TooManyDisks { name: String, count: usize },
    #[error("VM {name}: {count} NICs; the maximum is {NICS_MAX}")]
    TooManyNics { name: String, count: usize },
    #[error(
        "VM {name}: {what} slot {slot} is used twice, or is outside the range 0 to {}",
        slots - 1
    )]
    Slot { name: String, what: &'static str, slot: usize, slots: usize },
    /// A NIC or the combination of hardware is invalid.
    #[error("VM {name}: {what}")]
    Nic { name: String, what: String },
    #[error("VM {name}: the tap device `{tap}` is used by two NICs")]
    TapTwice { name: String, tap: String },
    #[error("VM {name}: the MAC address {mac} is used by two NICs")]
    MacTwice { name: String, mac: Mac },
    #[error("VM {name}: the command line has {len} bytes; the maximum is {CMDLINE_LEN_MAX}")]
    CmdlineTooLong { name: String, len: usize },
    #[error(
        "VM {name}: an OEM string is empty, has a NUL byte or more than {OEM_STRING_LEN_MAX} bytes, or there are more than {OEM_STRINGS_MAX}"
    )]
    OemStrings { name: String },
    #[error("VM {name}: the command line contains a NUL byte")]
    CmdlineNul { name: String },
    #[error("VM {name}: {what} requires a kernel; give one, or omit both to boot from disk")]
    WithoutKernel { name: String, what: &'static str },
    #[error(
        "VM {name}: there is nothing to boot from; give a disk with a boot loader, or a kernel"
    )]
    NothingToBoot { name: String },
}

impl VmSpec {
    /// Runs all checks that need no host.
    pub fn validate(&self) -> Result<(), SpecError> {
        let name = || self.name.clone();
        if !is_name(&self.name) {
            return Err(SpecError::Name(name()));
        }
        if !(1..=VCPUS_MAX).contains(&self.vcpus) {
            return Err(SpecError::Vcpus { name: name(), vcpus: self.vcpus });
        }
        self.validate_memory()?;
        if self.cmdline.len() > CMDLINE_LEN_MAX {
            return Err(SpecError::CmdlineTooLong { name: name(), len: self.cmdline.len() });
        }
        if self.cmdline.contains('\0') {
            return Err(SpecError::CmdlineNul { name: name() });
        }
        let strings = &self.options.oem_strings;
        let fits =
            |text: &String| (1..=OEM_STRING_LEN_MAX).contains(&text.len()) && !text.contains('\0');
        if strings.len() > OEM_STRINGS_MAX || !strings.iter().all(fits) {
            return Err(SpecError::OemStrings { name: name() });
        }
        self.validate_nics()?;
        self.check_hardware().map_err(|what| SpecError::Nic { name: name(), what })?;
        self.validate_boot()?;
        self.validate_paths()
    }

    fn validate_memory(&self) -> Result<(), SpecError> {
        let (name, memory_mib) = (self.name.clone(), self.memory_mib);
        if memory_mib == 0 || !memory_mib.is_multiple_of(MEMORY_STEP_MIB) {
            return Err(SpecError::Memory { name, memory_mib });
        }
        match self.options.memory_target_mib {
            Some(target_mib) if !(1..=memory_mib).contains(&target_mib) => {
                Err(SpecError::MemoryTarget { name, target_mib, memory_mib })
            }
            _ => Ok(()),
        }
    }

    /// Whether a NIC has a trunk.
    pub fn has_trunk(&self) -> bool {
        self.nics.iter().any(NicSpec::has_trunk)
    }

    /// Whether a NIC uses an existing tap device.
    pub fn has_existing_tap(&self) -> bool {
        self.nics.iter().any(|nic| nic.existing_tap().is_some())
    }

    /// Whether a node is among the possible owners.
    pub fn may_run_on(&self, node: NodeId) -> bool {
        self.possible_owners.is_empty() || self.possible_owners.contains(&node)
    }

    /// How much memory the balloon target asks the guest to return, in MiB.
    pub fn asked_back_mib(&self) -> u64 {
        self.memory_mib.saturating_sub(self.options.memory_target_mib.unwrap_or(self.memory_mib))
    }

    fn validate_boot(&self) -> Result<(), SpecError> {
        let without = |what| Err(SpecError::WithoutKernel { name: self.name.clone(), what });
        match (&self.kernel, &self.initrd) {
            (Some(_), _) => Ok(()),
            (None, Some(_)) => without("an initrd"),
            (None, None) if !self.cmdline.is_empty() => without("a command line"),
            // Only a `pc-1` machine may have neither a kernel nor a disk: it can boot from the network, or wait for a
            // CD.
            (None, None) if self.disks.is_empty() && !self.options.hardware.is_pc() => {
                Err(SpecError::NothingToBoot { name: self.name.clone() })
            }
            (None, None) => Ok(()),
        }
    }

    fn validate_nics(&self) -> Result<(), SpecError> {
        let name = || self.name.clone();
        if self.nics.len() > NICS_MAX {
            return Err(SpecError::TooManyNics { name: name(), count: self.nics.len() });
        }
        let (mut seen, mut taps) = (BTreeSet::new(), BTreeSet::new());
        for nic in &self.nics {
            nic.check().map_err(|what| SpecError::Nic { name: name(), what })?;
            if let Some(tap) = nic.existing_tap()
                && !taps.insert(tap)
            {
                return Err(SpecError::TapTwice { name: name(), tap: tap.to_owned() });
            }
            if let Some(mac) = nic.mac.filter(|mac| !seen.insert(*mac)) {
                return Err(SpecError::MacTwice { name: name(), mac });
            }
        }
        let slots = self.nics.iter().enumerate().map(|(index, nic)| nic.slot_at(index));
        self.validate_slots("NIC", slots, NICS_MAX)
    }

    fn validate_slots(
        &self,
        what: &'static str,
        mut taken: impl Iterator<Item = usize>,
        slots: usize,
    ) -> Result<(), SpecError> {
        let mut seen = BTreeSet::new();
        match taken.find(|slot| *slot >= slots || !seen.insert(*slot)) {
            None => Ok(()),
            Some(slot) => Err(SpecError::Slot { name: self.name.clone(), what, slot, slots }),
        }
    }

    fn validate_paths(&self) -> Result<(), SpecError> {
        let absolute = |what, path: &PathBuf| {
            if path.is_absolute() {
                Ok(())
            } else {
                Err(SpecError::RelativePath {
                    name: self.name.clone(),
                    what,
                    path: path.display().to_string(),
                })
            }
        };
        self.kernel.iter().try_for_each(|kernel| absolute("kernel", kernel))?;
        self.initrd.iter().try_for_each(|initrd| absolute("initrd", initrd))?;
        if self.disks.len() > DISKS_MAX {
            return Err(SpecError::TooManyDisks {
                name: self.name.clone(),
                count: self.disks.len(),
            });
        }
        let mut seen = BTreeSet::new();
        for disk in &self.disks {
            absolute("disk", &disk.path)?;
            if !seen.insert(&disk.path) {
                return Err(SpecError::DiskTwice {
                    name: self.name.clone(),
                    path: disk.path.display().to_string(),
                });
            }
        }
        let slots = self.disks.iter().enumerate().map(|(index, disk)| disk.slot_at(index));
        self.validate_slots("disk", slots, DISKS_MAX)?;
        self.validate_serials()
    }

    /// Checks that the disks' serial numbers are distinct, because a guest finds its disks by them.
    fn validate_serials(&self) -> Result<(), SpecError> {
        let mut seen = BTreeSet::new();
        for serial in self.disks.iter().map(|disk| &disk.options.serial) {
            let (name, serial) = (self.name.clone(), serial.clone());
            if !is_serial(&serial) {
                return Err(SpecError::Serial { name, serial });
            }
            if !serial.is_empty() && !seen.insert(serial.clone()) {
                return Err(SpecError::SerialTwice { name, serial });
            }
        }
        Ok(())
    }
}

/// Serialises a missing path as an empty one, as the wire messages do.
mod path_or_empty {
    use std::path::{Path, PathBuf};

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(path: &Option<PathBuf>, to: S) -> Result<S::Ok, S::Error> {
        path.as_deref().unwrap_or(Path::new("")).serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<PathBuf>, D::Error> {
        let path = PathBuf::deserialize(from)?;
        Ok(Some(path).filter(|path| !path.as_os_str().is_empty()))
    }
}

fn is_name(text: &str) -> bool {
    let mut chars = text.chars();
    text.len() <= NAME_LEN_MAX
        && chars.next().is_some_and(|c| c.is_ascii_alphanumeric())
        && chars.all(|c| c.is_ascii_alphanumeric() || c == '-')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec() -> VmSpec {
        VmSpec {
            name: "web-1".into(),
            vcpus: 1,
            memory_mib: 256,
            kernel: Some("/guests/kernel".into()),
            initrd: None,
            cmdline: String::new(),
            disks: vec![],
            nics: vec![],
            possible_owners: BTreeSet::new(),
            priority: 0,
            restart: RestartPolicy::Restart,
            options: VmOptions::default(),
        }
    }

    #[test]
    fn bounds_are_checked() {
        assert_eq!(spec().validate(), Ok(()));
        for bad in ["", "-a", "a b", "ä"] {
            assert!(matches!(
                VmSpec { name: bad.into(), ..spec() }.validate(),
                Err(SpecError::Name(_))
            ));
        }
        for memory_mib in [0, 3] {
            let refused = VmSpec { memory_mib, ..spec() }.validate();
            assert!(matches!(refused, Err(SpecError::Memory { .. })));
        }
        for vcpus in [0, 65] {
            let refused = VmSpec { vcpus, ..spec() }.validate();
            assert!(matches!(refused, Err(SpecError::Vcpus { .. })));
        }
    }

    #[test]
    fn the_balloon_target_must_be_within_the_guests_memory() {
        let asked = |memory_target_mib| {
            let options = VmOptions { memory_target_mib, ..VmOptions::default() };
            VmSpec { options, ..spec() }
        };
        for (target, back) in [(None, 0), (Some(1), 255), (Some(256), 0)] {
            assert_eq!(asked(target).validate(), Ok(()), "{target:?}");
            assert_eq!(asked(target).asked_back_mib(), back, "{target:?}");
        }
        for target in [0, 257] {
            let refused = asked(Some(target)).validate();
            assert!(matches!(refused, Err(SpecError::MemoryTarget { .. })), "{target}");
        }
    }

    #[test]
    fn nics_need_a_bridge_and_distinct_mac_addresses() {
        let mac: Mac = "02:00:5e:10:00:01".parse().unwrap();
        let nic = NicSpec { mac: Some(mac), ..NicSpec::on("br0") };
        let with = |nics: Vec<NicSpec>| VmSpec { nics, ..spec() }.validate();
        assert_eq!(with(vec![nic.clone(), NicSpec { mac: None, ..nic.clone() }]), Ok(()));
        assert!(matches!(with(vec![nic.clone(), nic.clone()]), Err(SpecError::MacTwice { .. })));
        assert!(matches!(
            with(vec![NicSpec { mac: None, ..nic.clone() }; 9]),
            Err(SpecError::TooManyNics { .. })
        ));
        let nameless = NicSpec { bridge: String::new(), ..nic };
        assert!(matches!(with(vec![nameless]), Err(SpecError::Nic { .. })));
        let tap: NicSpec = "tap=tap7".parse().unwrap();
        assert!(matches!(with(vec![tap.clone(), tap]), Err(SpecError::TapTwice { .. })));
    }

    #[test]
    fn an_initrd_or_a_command_line_needs_a_kernel() {
        let nothing = VmSpec { kernel: None, ..spec() };
        assert!(matches!(nothing.validate(), Err(SpecError::NothingToBoot { .. })));
        let disk = DiskSpec::raw("/d.raw");
        let disk = VmSpec { disks: vec![disk], ..nothing };
        assert_eq!(disk.validate(), Ok(()));
        let refused = VmSpec { cmdline: "quiet".into(), ..disk.clone() }.validate().unwrap_err();
        assert!(refused.to_string().contains("a command line requires a kernel"));
        let refused = VmSpec { initrd: Some("/initrd".into()), ..disk }.validate();
        assert!(matches!(refused, Err(SpecError::WithoutKernel { what: "an initrd", .. })));
    }

    #[test]
    fn paths_are_absolute_and_disks_distinct() {
        let relative = VmSpec { kernel: Some("kernel".into()), ..spec() };
        assert!(matches!(relative.validate(), Err(SpecError::RelativePath { what: "kernel", .. })));
        let relative = VmSpec { initrd: Some("initrd".into()), ..spec() };
        assert!(matches!(relative.validate(), Err(SpecError::RelativePath { what: "initrd", .. })));
        let disk = DiskSpec::raw("/d.raw");
        let twice = VmSpec { disks: vec![disk.clone(), disk], ..spec() };
        assert!(matches!(twice.validate(), Err(SpecError::DiskTwice { .. })));
        let with_serials = |serials: [&str; 2]| {
            let mut disks = vec![DiskSpec::raw("/a"), DiskSpec::raw("/b")];
            for (disk, serial) in disks.iter_mut().zip(serials) {
                disk.options.serial = serial.into();
            }
            VmSpec { disks, ..spec() }.validate()
        };
        assert_eq!(with_serials(["", ""]), Ok(()));
        assert!(matches!(with_serials(["a", "a"]), Err(SpecError::SerialTwice { .. })));
        assert!(matches!(with_serials(["a b", ""]), Err(SpecError::Serial { .. })));
        let with_slots = |slots: [Option<u8>; 2]| {
            let mut disks = vec![DiskSpec::raw("/a"), DiskSpec::raw("/b")];
            for (disk, slot) in disks.iter_mut().zip(slots) {
                disk.options.slot = slot;
            }
            VmSpec { disks, ..spec() }.validate()
        };
        assert_eq!(with_slots([Some(1), Some(0)]), Ok(()));
        for bad in [[Some(1), None], [Some(16), None]] {
            assert!(matches!(with_slots(bad), Err(SpecError::Slot { .. })));
        }
    }
}
