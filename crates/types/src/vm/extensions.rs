//! Revisions of the machine types, and the settings that need revision 2 (ADR 0057).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::str::FromStr;

use super::settings::{Assignment, Holder, Setting, SettingError, Value, Values};
use super::spec::{MEMORY_STEP_MIB, SpecError, VCPUS_MAX};
use super::{DiskBus, DiskSpec, Firmware, MachineType, VmSpec};
use crate::text::excerpt;

/// The sector size of a disk in [`Extensions::large_sectors`].
pub const LARGE_SECTOR_BYTES: u64 = 4096;
/// The serial number that puts a CD into the second drive.
pub const SECOND_CD_SERIAL: &str = "bellwether-cd2";
/// The largest difference between a time zone and UTC.
pub const CLOCK_OFFSET_MINUTES_MAX: u32 = 14 * 60;
const MEMORY_MIB_MAX: u64 = 1 << 20;
/// The most memory that lies below the PCI hole.
const LOW_MEMORY_MIB: u64 = 3 << 10;
/// The smallest unit in which Linux adds memory.
const SECTION_MIB: u64 = 128;

/// A revision of the machine types. A released revision never changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
#[non_exhaustive]
pub enum Revision {
    #[default]
    First = 1,
    Second = 2,
    /// Differs only in the Hyper-V enlightenments, which let Windows use added vCPUs.
    Third = 3,
}

impl Revision {
    pub const NEWEST: Self = Self::Third;

    pub fn from_number(number: u32) -> Option<Self> {
        [Self::First, Self::Second, Self::Third].into_iter().find(|it| it.number() == number)
    }

    pub const fn number(self) -> u32 {
        self as u32
    }
}

/// A machine type as users write it: `pc-1`, or with a revision, `pc-1.2`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct MachineName {
    pub machine: MachineType,
    pub revision: Option<Revision>,
}

impl FromStr for MachineName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (machine, revision) = match text.split_once('.') {
                Some((name, number)) => (name, Some(Revision::from_number(number.parse().ok()?)?)),
                None => (text, None),
            };
            Some(Self { machine: MachineType::from_word(machine)?, revision })
        };
        parse().ok_or_else(|| {
            format!(
                "`{}` is not a machine type; give virt-1 or pc-1, optionally with revision 1, 2 or 3, as in pc-1.2",
                excerpt(text)
            )
        })
    }
}

impl fmt::Display for MachineName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.machine)?;
        self.revision.map_or(Ok(()), |revision| write!(f, ".{}", revision.number()))
    }
}

/// The parts of a specification that [`VmSpec`] lacks. Apart from `settings`, all but the defaults need revision 2.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Extensions {
    pub revision: Revision,
    pub secure_boot: bool,
    /// Whether the VM boots the UEFI firmware on its NVRAM disk. Otherwise its next boot stores the host's there.
    pub keeps_firmware: bool,
    /// The size to which the running VM can grow; 0 if it cannot.
    pub max_vcpus: u32,
    pub max_memory_mib: u64,
    /// How much of the memory was added while the VM ran. That part lies above 4 GiB, however small the VM is.
    pub added_memory_mib: u64,
    /// The slots of the disks with sectors of [`LARGE_SECTOR_BYTES`].
    pub large_sectors: BTreeSet<u8>,
    /// How far the real-time clock is ahead of UTC at a boot.
    pub clock_offset_minutes: i32,
    /// The named settings that differ from their defaults.
    pub settings: Values,
}

impl Extensions {
    /// Takes what goes with the disks of a backup. The size and the named settings stay, and the revision is never
    /// lowered.
    pub fn restore(&mut self, backup: Self) {
        let Self { max_vcpus, max_memory_mib, added_memory_mib, .. } = *self;
        let revision = self.revision.max(backup.revision);
        let settings = std::mem::take(&mut self.settings);
        *self = Self { revision, max_vcpus, max_memory_mib, added_memory_mib, settings, ..backup };
    }

    /// Sets named settings from the form in which they are stored and sent.
    pub fn read_named(&mut self, texts: &BTreeMap<String, String>) -> Result<(), SettingError> {
        for (name, text) in texts {
            let Assignment { setting, value } = Assignment::named(name, text)?;
            self.set_named(setting, value);
        }
        Ok(())
    }

    pub(super) fn set_named(&mut self, setting: &Setting, value: Value) {
        if value == setting.default_value() {
            self.settings.remove(setting);
        } else {
            self.settings.insert(setting, value);
        }
    }
}

/// The complete specification of a VM.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Spec {
    pub base: VmSpec,
    pub ext: Extensions,
}

impl From<VmSpec> for Spec {
    fn from(base: VmSpec) -> Self {
        Self::new(base, Extensions::default())
    }
}

impl Deref for Spec {
    type Target = VmSpec;

    fn deref(&self) -> &VmSpec {
        &self.base
    }
}

impl DerefMut for Spec {
    fn deref_mut(&mut self) -> &mut VmSpec {
        &mut self.base
    }
}

impl DiskSpec {
    /// Whether this is the medium in the second CD drive.
    pub fn is_second_cd(&self) -> bool {
        self.options.bus == DiskBus::Cdrom && self.options.serial == SECOND_CD_SERIAL
    }
}

impl Spec {
    pub fn new(base: VmSpec, ext: Extensions) -> Self {
        Self { base, ext }
    }

    /// Replaces the base, and keeps the extensions.
    pub fn map(self, change: impl FnOnce(VmSpec) -> VmSpec) -> Self {
        Self::new(change(self.base), self.ext)
    }

    /// Whether the machine has revision 2 or a later one.
    pub fn is_revised(&self) -> bool {
        self.ext.revision > Revision::First
    }

    pub fn machine_name(&self) -> MachineName {
        MachineName { machine: self.options.hardware.machine, revision: Some(self.ext.revision) }
    }

    /// The number of vCPUs including those that can be added.
    pub fn possible_vcpus(&self) -> u32 {
        self.vcpus.max(self.ext.max_vcpus)
    }

    /// The memory including what can be added.
    pub fn possible_memory_mib(&self) -> u64 {
        self.memory_mib.max(self.ext.max_memory_mib)
    }

    /// The unit in which memory is added. A machine has at most 256 memory slots, and Linux uses blocks of 2 GiB on a
    /// large one.
    pub fn memory_step_mib(&self) -> u64 {
        let mut steps = [SECTION_MIB, 2 << 10].into_iter();
        steps.find(|step| self.ext.max_memory_mib <= 256 * step).unwrap_or(4 << 10)
    }

    fn slot_of(&self, path: &Path) -> Option<u8> {
        let index = self.disks.iter().position(|disk| disk.path == path)?;
        u8::try_from(self.disks[index].slot_at(index)).ok()
    }

    pub fn has_large_sectors(&self, disk: &Path) -> bool {
        self.slot_of(disk).is_some_and(|slot| self.ext.large_sectors.contains(&slot))
    }

    /// Sets the sector size of a disk, if the VM has it.
    pub fn set_large_sectors(&mut self, disk: &Path, are_large: bool) {
        match self.slot_of(disk) {
            Some(slot) if are_large => self.ext.large_sectors.insert(slot),
            Some(slot) => self.ext.large_sectors.remove(&slot),
            None => false,
        };
    }

    /// The first of the VM's settings that needs revision 2.
    pub fn revised_feature(&self) -> Option<&'static str> {
        let ext = &self.ext;
        let features = [
            (ext.secure_boot, "Secure Boot"),
            (ext.max_vcpus > 0, "a maximum of vCPUs"),
            (ext.max_memory_mib > 0, "a maximum of memory"),
            (!ext.large_sectors.is_empty(), "a sector size of 4096"),
            (self.disks.iter().any(DiskSpec::is_second_cd), "a second CD"),
            (ext.keeps_firmware, "a kept firmware"),
            (ext.clock_offset_minutes != 0, "a clock offset"),
        ];
        features.into_iter().find_map(|(is_used, name)| is_used.then_some(name))
    }

    /// Runs all checks that need no host.
    pub fn validate(&self) -> Result<(), SpecError> {
        self.base.validate()?;
        let checked = self.check_devices().and_then(|()| self.check_growth());
        checked.map_err(|what| SpecError::Nic { name: self.name.clone(), what })
    }

    fn check_devices(&self) -> Result<(), String> {
        let hardware = &self.options.hardware;
        if let Some(feature) = self.revised_feature().filter(|_| !self.is_revised()) {
            return Err(format!(
                "{feature} needs revision 2 of the machine type; give `--machine {}.2`, or remove that first",
                hardware.machine
            ));
        }
        if self.ext.secure_boot && hardware.firmware != Firmware::Uefi {
            return Err("Secure Boot needs UEFI; give `--firmware uefi`, or turn it off".into());
        }
        self.ext.setting_values().check().map_err(|error| error.to_string())?;
        self.ext.settings.check().map_err(|error| error.to_string())?;
        let mut hard = self.disks.iter().filter(|it| it.options.bus.is_hard_disk()).peekable();
        let has_only_large =
            hard.peek().is_some() && hard.all(|it| self.has_large_sectors(&it.path));
        if has_only_large && self.kernel.is_none() && hardware.firmware == Firmware::Bios {
            return Err(
                "a BIOS cannot boot from sectors of 4096 bytes; the VM needs another disk, or `--firmware uefi`".into()
            );
        }
        let mut large = self.disks.iter().filter(|disk| self.has_large_sectors(&disk.path));
        if large.any(|disk| disk.options.bus != DiskBus::Virtio) {
            return Err(
                "a disk has sectors of 4096 bytes, which SATA lacks; give it bus=virtio".into()
            );
        }
        Ok(())
    }

    fn check_growth(&self) -> Result<(), String> {
        let Extensions { max_vcpus, max_memory_mib: max_mib, added_memory_mib, .. } = self.ext;
        let (vcpus, mib) = (self.vcpus, self.memory_mib);
        if max_vcpus > 0 && !(vcpus..=VCPUS_MAX).contains(&max_vcpus) {
            return Err(format!(
                "{vcpus} vCPUs with a maximum of {max_vcpus}; give `--max-vcpus` from {vcpus} to {VCPUS_MAX}"
            ));
        }
        let fits = (mib..=MEMORY_MIB_MAX).contains(&max_mib);
        if max_mib > 0 && !(fits && max_mib.is_multiple_of(MEMORY_STEP_MIB)) {
            return Err(format!(
                "{mib} MiB of memory with a maximum of {max_mib} MiB; give `--max-memory` from {mib} MiB to 1 TiB, \
                 as a multiple of {MEMORY_STEP_MIB} MiB"
            ));
        }
        if added_memory_mib >= mib.min(max_mib.max(1))
            || !added_memory_mib.is_multiple_of(self.memory_step_mib())
        {
            return Err("`added_memory_mib` does not fit the VM's memory; omit it".into());
        }
        let first_mib = mib - added_memory_mib;
        if max_mib > 0 && first_mib > LOW_MEMORY_MIB && !first_mib.is_multiple_of(SECTION_MIB) {
            return Err(format!(
                "a guest cannot use memory that is added to {mib} MiB; give a multiple of {SECTION_MIB} MiB"
            ));
        }
        Ok(())
    }
}
