//! Compares a VM's machine type, firmware settings and CDs.

use bellwether_proto::v1;
use bellwether_types::vm::{DiskBus, MachineType, SECOND_CD_SERIAL};

use crate::Planner;
use crate::wanted::{Cd, MachineRevision};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Drive {
    First,
    Second,
}

impl Planner<'_> {
    pub(crate) fn compare_machine(&mut self) {
        let (wanted, spec) = (self.wanted, &self.current.spec);
        let (lines, changes) = (&mut self.plan.lines.settings, &mut self.plan.hardware);
        let mut is = spec.hardware.clone().unwrap_or_default();
        if is.machine.is_empty() {
            is.machine = MachineType::default().as_str().into();
        }
        let mut changes_machine = false;
        if let Some(machine) = wanted.machine
            && let Some(word) = lines.of("machine", is.machine.as_str(), machine.as_str())
        {
            changes.machine = word.into();
            changes_machine = true;
        }
        if let Some(revision) = wanted.machine_revision {
            let has = spec.machine_revision.max(1);
            let number = match revision {
                MachineRevision::Exactly(number) => number,
                MachineRevision::AtLeast(number) => number.max(has),
            };
            // The cluster would choose the revision of a new machine type.
            if lines.of("machine_revision", has, number).is_some() || changes_machine {
                changes.machine_revision = number;
            }
        }
        if let Some(order) = &wanted.boot_order {
            let changed = lines.of_lists("boot_order", is.boot_order, order.clone());
            changes.boot_order = changed.map(|devices| v1::BootOrder { devices });
        }
        if let Some(strings) = &wanted.oem_strings {
            // They may hold secrets.
            let count = |all: &Vec<String>| format!("{} strings", all.len());
            let changed =
                lines.shown_as("oem_strings", spec.oem_strings.clone(), strings.clone(), count);
            changes.oem_strings = changed.map(|strings| v1::OemStrings { strings });
        }
    }

    pub(crate) fn compare_cds(&mut self) {
        let wanted = self.wanted;
        if let Some(cd) = &wanted.cdrom {
            self.plan.hardware.cdrom = self.compare_cd("cdrom", Drive::First, cd);
        }
        if let Some(cd) = &wanted.second_cdrom {
            self.plan.hardware.second_cdrom = self.compare_cd("cdrom2", Drive::Second, cd);
        }
    }

    fn compare_cd(&mut self, key: &str, drive: Drive, wanted: &Cd) -> Option<v1::Cdrom> {
        let lines = &mut self.plan.lines.settings;
        match wanted {
            Cd::Path(path) => {
                lines.of(key, cd_path(&self.current.spec, drive), path.as_str())?;
                Some(v1::Cdrom { path: path.clone(), ..Default::default() })
            }
            Cd::Image(image) => {
                let is = match drive {
                    Drive::First => &self.current.vm.cdrom_image,
                    Drive::Second => &self.current.vm.second_cdrom_image,
                };
                lines.of(key, is, image)?;
                Some(v1::Cdrom { image: image.clone(), ..Default::default() })
            }
        }
    }
}

/// Empty if the drive has no CD.
fn cd_path(spec: &v1::VmSpec, drive: Drive) -> &str {
    for disk in &spec.disks {
        let its_drive = if disk.serial == SECOND_CD_SERIAL { Drive::Second } else { Drive::First };
        if disk.bus == DiskBus::Cdrom.as_str() && its_drive == drive {
            return &disk.path;
        }
    }
    ""
}
