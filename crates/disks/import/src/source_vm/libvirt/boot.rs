//! The settings that decide how a libvirt domain boots.

use bellwether_types::vm::BootDevice;

use super::Reader;
use super::disks::is_hard_disk;
use super::xml::{self, Element, all, attribute, find, text};
use crate::source_vm::common::Platform;

/// Parts of the names that distributions give to UEFI variables with Microsoft's keys.
const ENROLLED_TEMPLATES: [&str; 3] = [".ms.", "-ms-", "secboot"];

impl Reader<'_> {
    pub(super) fn read_platform(&mut self) -> Platform {
        let domain = self.domain;
        if !matches!(text(domain, "os/type"), None | Some("hvm")) {
            self.vm.blockers.push(
                "the VM is a paravirtual Xen guest; give it a boot loader and a kernel for PCs, and run it as `hvm`"
                    .into(),
            );
        } else if text(domain, "os/kernel").is_some() {
            self.vm.differences.push(
                "the kernel that the host loaded is not kept; unless the first disk has a boot loader, give the VM \
                 a kernel with `bell vm set` before you start it"
                    .into(),
            );
        }
        if attribute(domain, "devices/tpm/backend", "version") == Some("1.2") {
            self.vm.differences.push("the TPM 1.2 becomes a TPM 2.0".into());
        }
        let video = attribute(domain, "devices/video/model", "type");
        Platform {
            is_uefi: is_uefi(domain),
            has_secure_boot: has_secure_boot(domain),
            has_tpm: find(domain, "devices/tpm").is_some(),
            has_screen: match video {
                Some(model) => model != "none",
                None => find(domain, "devices/graphics").is_some(),
            },
            boot_order: self.boot_order(),
        }
    }

    /// Leaves out CDs and floppies, which are not kept.
    fn boot_order(&self) -> Vec<BootDevice> {
        let mut devices = all(self.domain, "devices/disk");
        devices.retain(|disk| is_hard_disk(*disk));
        devices.extend(all(self.domain, "devices/interface"));
        devices.retain(|device| xml::boot_order(*device).is_some());
        devices.sort_by_key(|device| xml::boot_order(*device));
        let mut order = Vec::new();
        for device in devices {
            let is_disk = xml::name(device) == "disk";
            order.push(if is_disk { BootDevice::Disk } else { BootDevice::Network });
        }
        for boot in all(self.domain, "os/boot") {
            match boot.attribute("dev") {
                Some("hd") if !self.vm.disks.is_empty() => order.push(BootDevice::Disk),
                Some("network") if !self.vm.nics.is_empty() => order.push(BootDevice::Network),
                _ => {}
            }
        }
        order
    }
}

fn is_uefi(domain: Element<'_>) -> bool {
    let loader = text(domain, "os/loader").unwrap_or_default().to_ascii_lowercase();
    attribute(domain, "os", "firmware") == Some("efi")
        || attribute(domain, "os/loader", "type") == Some("pflash")
        || loader.contains("ovmf")
}

/// Whether the firmware checks signatures. One that is capable of it does so only with enrolled keys.
fn has_secure_boot(domain: Element<'_>) -> bool {
    if firmware_feature(domain, "secure-boot") == Some(false) {
        return false;
    }
    if let Some(has_keys) = firmware_feature(domain, "enrolled-keys") {
        return has_keys;
    }
    if let Some(template) = attribute(domain, "os/nvram", "template") {
        return ENROLLED_TEMPLATES.iter().any(|part| template.contains(part));
    }
    // Among the capable firmwares, distributions prefer the one with keys.
    firmware_feature(domain, "secure-boot") == Some(true)
        || attribute(domain, "os/loader", "secure") == Some("yes")
}

fn firmware_feature(domain: Element<'_>, name: &str) -> Option<bool> {
    let features = all(domain, "os/firmware/feature");
    let feature = features.iter().find(|feature| feature.attribute("name") == Some(name))?;
    Some(feature.attribute("enabled") == Some("yes"))
}
