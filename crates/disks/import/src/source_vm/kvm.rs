//! Code that the readers of Proxmox VE and libvirt share, because both run their VMs in QEMU.

use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::vm::{DiskBus, NicModel};

use super::common::listed;
use crate::guest::{Controller, Guest};

/// Parts of the differences that [`restate_bus`] and [`restate_model`] look for.
const BUS_OF: &str = "the bus of ";
const MODEL_OF: &str = "the model of ";
const BECOMES_SATA: &str = " becomes SATA";
const BECOMES_VIRTIO: &str = " becomes virtio-blk";

/// The controller of a disk in QEMU.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Attachment {
    VirtioBlk,
    VirtioScsi,
    EmulatedScsi,
    Other,
}

impl Attachment {
    /// The bus that the guest needs here. An initramfs that is built in QEMU has all virtio drivers, but Windows has
    /// separate boot drivers for virtio-scsi and virtio-blk.
    pub(super) fn bus(self, guest: Guest) -> DiskBus {
        guest.disk_bus(match self {
            Self::VirtioBlk => Controller::Virtio,
            Self::VirtioScsi if guest.is_linux() => Controller::Virtio,
            Self::VirtioScsi | Self::EmulatedScsi => Controller::Scsi,
            Self::Other => Controller::Other,
        })
    }
}

/// Notes that the disks with these labels, which were on neither virtio-blk nor SATA, are now on one of them.
pub(super) fn note_new_buses(vm: &mut v1::SourceVm, labels: &[String]) {
    let mut on_virtio = Vec::new();
    let mut on_sata = Vec::new();
    for disk in vm.disks.iter().filter(|disk| labels.contains(&disk.label)) {
        if disk.bus == DiskBus::Virtio.as_str() {
            on_virtio.push(disk.label.clone());
        } else {
            on_sata.push(disk.label.clone());
        }
    }
    if !on_virtio.is_empty() {
        vm.differences.push(format!(
            "{BUS_OF}{}{BECOMES_VIRTIO}, so /dev/sda becomes /dev/vda and names in /dev/disk/by-id change; \
             mount by UUID or label",
            listed(&on_virtio)
        ));
    }
    if !on_sata.is_empty() {
        vm.differences.push(format!("{BUS_OF}{}{BECOMES_SATA}", listed(&on_sata)));
    }
}

/// Notes a NIC whose guest needs another driver here. `old_model` is QEMU's name.
pub(super) fn note_new_model(vm: &mut v1::SourceVm, nic: &v1::SourceNic, old_model: &str) {
    if old_model != nic.model && !old_model.starts_with("virtio") {
        let (label, old_model) = (excerpt(&nic.label), excerpt(old_model));
        vm.differences
            .push(format!("{MODEL_OF}{label} changes from `{old_model}` to `{}`", nic.model));
    }
}

/// Corrects a reader's differences for a VM whose disks all get `bus`, whichever the reader has chosen.
pub fn restate_bus(differences: &mut [String], bus: DiskBus) {
    let (wrong, right) = match bus {
        DiskBus::Sata => (BECOMES_VIRTIO, BECOMES_SATA),
        _ => (BECOMES_SATA, BECOMES_VIRTIO),
    };
    for difference in differences {
        if difference.starts_with(BUS_OF)
            && let Some(at) = difference.rfind(wrong)
        {
            difference.replace_range(at.., right);
        }
    }
}

/// Corrects a reader's differences for a VM whose NICs all get `model`, whichever the reader has chosen.
pub fn restate_model(differences: &mut Vec<String>, model: NicModel) {
    for difference in differences.iter_mut() {
        if difference.starts_with(MODEL_OF)
            && let Some(at) = difference.rfind(" to `")
        {
            difference.replace_range(at.., &format!(" to `{model}`"));
        }
    }
    let unchanged = format!(" from `{model}` to `{model}`");
    differences.retain(|it| !it.ends_with(&unchanged));
}

/// `SourceDisk.format` for QEMU's name of a format. One that cannot be imported is a blocker.
pub(super) fn format(vm: &mut v1::SourceVm, label: &str, driver: &str) -> String {
    match driver {
        "raw" | "qcow2" | "vmdk" | "vdi" | "vhd" | "vhdx" => driver.into(),
        "vpc" => "vhd".into(),
        _ => {
            vm.blockers.push(format!(
                "{} has the format `{}`, which is not supported; convert it to raw or qcow2 at the source",
                excerpt(label),
                excerpt(driver)
            ));
            String::new()
        }
    }
}

/// A limit on a rate, in the unit that it has here. 0 means no limit.
#[derive(Default)]
pub(super) struct Limit {
    pub total: u32,
    /// For reads and writes, or for received and sent frames.
    pub each_direction: [u32; 2],
}

impl Limit {
    /// The one limit that applies to both directions here. `subject` is like "the IOPS of scsi0".
    pub(super) fn merge(&self, vm: &mut v1::SourceVm, subject: &str) -> u32 {
        let [first, second] = self.each_direction;
        if first == 0 && second == 0 {
            return self.total;
        }
        if self.total != 0 || first == 0 || second == 0 {
            vm.differences.push(format!("the limit on {subject} in one direction is not kept"));
            return self.total;
        }
        vm.differences
            .push(format!("{subject} has one limit for both directions, the higher of its two"));
        first.max(second)
    }
}

/// Parses a number that is not negative, divides it by `unit`, and rounds it up, so that no limit becomes 0.
pub(super) fn rate(text: &str, unit: f64) -> Option<u32> {
    let number: f64 = text.trim().parse().ok()?;
    if !number.is_finite() || number < 0.0 {
        return None;
    }
    // The cast saturates.
    Some((number / unit).ceil() as u32)
}

/// Adds a blocker unless the architecture is that of a PC.
pub(super) fn check_architecture(vm: &mut v1::SourceVm, architecture: &str) {
    if !matches!(architecture, "x86_64" | "i686") {
        vm.blockers.push(format!(
            "the VM has the architecture `{}`, and only x86 is supported; install the guest again in a new VM",
            excerpt(architecture)
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source_vm::read_description;

    fn differences(os: &str) -> Vec<String> {
        let config = format!(
            "name: web\nmemory: 64\nostype: {os}\nscsihw: virtio-scsi-pci\nscsi0: local:100/vm-100-disk-0.raw\n\
             net0: e1000e=BC:24:11:00:00:01,bridge=vmbr0\nnet1: e1000=BC:24:11:00:00:02,bridge=vmbr0\n"
        );
        read_description("100.conf", config.as_bytes()).unwrap().differences
    }

    #[test]
    fn the_differences_name_the_bus_and_the_model_that_the_caller_has_chosen() {
        let mut windows = differences("win10");
        restate_bus(&mut windows, DiskBus::Virtio);
        restate_model(&mut windows, NicModel::Virtio);
        let text = windows.join("\n");
        assert!(text.contains("the bus of `scsi0` becomes virtio-blk"), "{text}");
        assert!(text.contains("from `e1000e` to `virtio`") && !text.contains("SATA"), "{text}");

        let mut linux = differences("l26");
        restate_bus(&mut linux, DiskBus::Sata);
        restate_model(&mut linux, NicModel::E1000);
        let text = linux.join("\n");
        assert!(
            text.contains("the bus of `scsi0` becomes SATA") && !text.contains("vda"),
            "{text}"
        );
        assert!(text.contains("from `e1000e` to `e1000`"), "{text}");
        assert!(!text.contains("from `e1000` to"), "{text}");
    }
}
