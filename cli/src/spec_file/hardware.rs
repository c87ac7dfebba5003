//! The machine type, firmware and CDs of a new VM.

use bellwether_proto::{machine_revision, v1};
use bellwether_types::DISKS_MAX;
use bellwether_types::vm::settings::{Holder, Value, Values, table};
use bellwether_types::vm::{
    DiskBus, DiskSpec, Firmware, Hardware, MachineName, MachineType, Os, Revision, SECOND_CD_SERIAL,
};
use serde::Deserialize;

use super::file::SpecKeys;
use super::settings::Section;
use super::{Draft, invalid, word};
use crate::args::CreateArgs;
use crate::exit::Failure;
use crate::parse;

/// The table `hardware`, with the fields and values of the API message `Hardware`.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct HardwareEntry {
    machine: Option<String>,
    boot_order: Vec<String>,
}

impl Section for HardwareEntry {
    const IS_PC: bool = true;
}

impl Draft {
    /// Sets the hardware from the options, then the file, then the operating system, and moves the specification's
    /// settings out of `given`. The devices must be there already.
    pub(super) fn equip(
        &mut self,
        args: &CreateArgs,
        file: &mut SpecKeys,
        given: &mut Values,
    ) -> Result<(), Failure> {
        let pc = &args.pc;
        let entry = file.hardware.take().unwrap_or_default().rest;
        let named = pc.machine.or(word(entry.machine.as_deref(), str::parse::<MachineName>)?);
        self.machine = named.map(|it| it.machine);
        let numbered = machine_revision(file.machine_revision).map_err(invalid)?;
        self.revision = named.and_then(|it| it.revision).or(numbered);
        if pc.machine.is_none() && numbered.is_some() && numbered != self.revision {
            return Err(invalid(
                "`machine_revision` and `hardware.machine` name different revisions",
            ));
        }
        let preset = self.os.map(Os::hardware).unwrap_or_default();
        let order =
            pc.boot_order.clone().or(word(Some(&entry.boot_order.join(",")), parse::boot_order)?);
        let secure_boot = given.get(&table::SECURE_BOOT).cloned();
        let is_secure = secure_boot == Some(Value::Switch(true));
        self.spec.options.hardware = Hardware {
            machine: self.machine.unwrap_or(preset.machine),
            firmware: if is_secure { Firmware::Uefi } else { preset.firmware },
            boot_order: order.map(|it| it.0).unwrap_or_default(),
            ..preset
        };
        self.spec.take_settings(given);
        if secure_boot.is_none() && self.spec.options.hardware.firmware == Firmware::Uefi {
            self.spec.ext.secure_boot = self.os.is_some_and(Os::has_secure_boot);
        }
        if let Some((bus, model)) = self.os.map(Os::devices) {
            for disk in &mut self.disks {
                if !disk.has_bus {
                    disk.spec.options.bus = bus;
                }
            }
            for nic in &mut self.nics {
                if !nic.has_model {
                    nic.spec.options.model = model;
                }
            }
        }
        let whole = self.with_stand_ins();
        if self.machine.is_none() && whole.pc_feature().is_some() {
            self.spec.options.hardware.machine = MachineType::Pc1;
        }
        self.spec.ext.revision = match self.revision {
            Some(revision) => revision,
            None if whole.revised_feature().is_some() => Revision::Second,
            None => Revision::default(),
        };
        Ok(())
    }

    /// Each CD, and its disk specification for a place after the VM's other disks. The path is empty for an image.
    pub fn cds(&self) -> Vec<(&v1::Cdrom, DiskSpec)> {
        let mut taken = Vec::new();
        for (index, disk) in self.disks.iter().enumerate() {
            taken.push(disk.spec.slot_at(index));
        }
        let mut cds = Vec::new();
        for (cdrom, serial) in self.cdroms.iter().zip(["", SECOND_CD_SERIAL]) {
            let Some(cdrom) = cdrom else { continue };
            let mut cd = DiskSpec { read_only: true, ..DiskSpec::raw(&cdrom.path) };
            cd.options.bus = DiskBus::Cdrom;
            cd.options.serial = serial.into();
            if taken.contains(&taken.len()) {
                let free = (0..DISKS_MAX).find(|slot| !taken.contains(slot));
                cd.options.slot = free.and_then(|slot| u8::try_from(slot).ok());
            }
            taken.push(cd.slot_at(taken.len()));
            cds.push((cdrom, cd));
        }
        cds
    }
}
