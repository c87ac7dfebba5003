//! Conversions of a complete specification, with its extensions.

use bellwether_types::SpecError;
use bellwether_types::vm::settings::Holder;
use bellwether_types::vm::{
    Extensions, LARGE_SECTOR_BYTES, Revision, SECOND_CD_SERIAL, Spec, VmSpec,
};

use super::ConvertError;
use crate::v1;

impl v1::Disk {
    pub fn has_large_sectors(&self) -> Result<bool, ConvertError> {
        match u64::from(self.sector_bytes) {
            0 | 512 => Ok(false),
            LARGE_SECTOR_BYTES => Ok(true),
            other => Err(ConvertError::Invalid {
                field: "disk.sector_bytes",
                value: other.to_string(),
                expected: "give 512 or 4096",
            }),
        }
    }
}

/// The cluster version that introduced machine revisions.
const REVISIONS_VERSION: u32 = 3;

fn has_revised_disk(disks: &[v1::Disk]) -> bool {
    disks.iter().any(|it| it.has_large_sectors() == Ok(true) || it.serial == SECOND_CD_SERIAL)
}

impl v1::Nic {
    /// Whether a leader of release 0.3 would silently ignore a part of this.
    pub fn has_trunk(&self) -> bool {
        !matches!(self.trunk.as_str(), "" | "none")
    }
}

impl v1::CreateVmRequest {
    /// Whether a leader of release 0.2 would silently ignore a part of this.
    pub fn needs_revisions(&self) -> bool {
        let is_revised = |it: &v1::VmSpec| {
            it.machine_revision > 1
                || it.given_settings().min_version() >= REVISIONS_VERSION
                || has_revised_disk(&it.disks)
        };
        !self.os.is_empty() || self.spec.as_ref().is_some_and(is_revised)
    }
}

impl v1::HardwareChanges {
    /// Whether a leader of release 0.2 would silently ignore a part of this.
    pub fn needs_revisions(&self) -> bool {
        !self.machine.is_empty()
            || self.machine_revision > 0
            || self.update_firmware
            || self.setting_values().min_version() >= REVISIONS_VERSION
            || self.second_cdrom.is_some()
            || has_revised_disk(&self.add_disks)
    }
}

/// Parses a machine revision; 0 gives `None`.
pub fn machine_revision(number: u32) -> Result<Option<Revision>, ConvertError> {
    let (field, value, expected) = ("machine_revision", number.to_string(), "give 1, 2 or 3");
    let known =
        Revision::from_number(number).ok_or(ConvertError::Invalid { field, value, expected });
    (number > 0).then_some(known).transpose()
}

impl From<&Spec> for v1::VmSpec {
    fn from(spec: &Spec) -> Self {
        let ext = &spec.ext;
        let mut message = Self {
            machine_revision: ext.revision.number(),
            max_vcpus: ext.max_vcpus,
            max_memory_mib: ext.max_memory_mib,
            added_memory_mib: ext.added_memory_mib,
            keeps_firmware: ext.keeps_firmware,
            clock_offset_minutes: ext.clock_offset_minutes,
            settings: ext.settings.to_texts(),
            ..Self::from(&spec.base)
        };
        if ext.secure_boot {
            message.hardware.get_or_insert_default().secure_boot = true;
        }
        for (disk, own) in message.disks.iter_mut().zip(&spec.disks) {
            if spec.has_large_sectors(&own.path) {
                disk.sector_bytes = LARGE_SECTOR_BYTES as u32;
            }
        }
        message
    }
}

impl From<&Spec> for v1::Devices {
    fn from(spec: &Spec) -> Self {
        let v1::VmSpec { disks, nics, .. } = spec.into();
        Self { disks, nics }
    }
}

impl TryFrom<v1::VmSpec> for Spec {
    type Error = ConvertError;

    /// Without a revision, the specification gets the lowest that has its settings.
    fn try_from(message: v1::VmSpec) -> Result<Self, ConvertError> {
        let mut ext = Extensions::default();
        ext.secure_boot = message.hardware.as_ref().is_some_and(|it| it.secure_boot);
        ext.keeps_firmware = message.keeps_firmware;
        ext.max_vcpus = message.max_vcpus;
        ext.max_memory_mib = message.max_memory_mib;
        ext.added_memory_mib = message.added_memory_mib;
        ext.clock_offset_minutes = message.clock_offset_minutes;
        ext.read_named(&message.settings).map_err(|error| SpecError::Nic {
            name: message.name.clone(),
            what: error.to_string(),
        })?;
        let (revision, disks) =
            (machine_revision(message.machine_revision)?, message.disks.clone());
        let mut spec = Self::new(VmSpec::try_from(message)?, ext);
        for disk in disks {
            spec.set_large_sectors(disk.path.as_ref(), disk.has_large_sectors()?);
        }
        let needed = spec.revised_feature().map(|_| Revision::Second);
        spec.ext.revision = revision.or(needed).unwrap_or_default();
        spec.validate()?;
        Ok(spec)
    }
}
