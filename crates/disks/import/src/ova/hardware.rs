//! Chooses the virtual hardware for an imported appliance, based on the hardware that its OVF descriptor lists.

use bellwether_types::vm::{
    BootDevice, DiskBus, Display, Firmware, Hardware, MachineType, NicModel,
};
use roxmltree::Node;

use super::boot;
use super::items::Item;
use super::ovf::{NIC, all, attribute, disk_drives, field, of_types};
use crate::guest::{Controller, Guest};

/// Values of `ResourceType`.
const SCSI_CONTROLLER: u64 = 6;
const GRAPHICS_CONTROLLER: u64 = 24;
/// The namespace of the element in which an export records the VM's virtual hardware.
pub(super) const NAMESPACE: &str = "urn:bellwether:ovf:1";

/// The hardware of a VM besides its vCPUs and memory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Devices {
    pub hardware: Hardware,
    pub disk_bus: DiskBus,
    pub nic_model: NicModel,
}

impl Devices {
    /// Selects the machine type `pc-1` if any setting differs from its default.
    pub fn with_machine_type(mut self) -> Self {
        if self != Self::default() {
            self.hardware.machine = MachineType::Pc1;
        }
        self
    }

    /// Chooses the devices for a guest. The guest gets emulated devices unless it is known to have virtio drivers.
    pub(super) fn needed_by(system: Node<'_, '_>, items: &[Item<'_>]) -> Self {
        if let Some(recorded) = Self::recorded(system) {
            return recorded;
        }
        let guest = Guest::named(&operating_system(system));
        let fits_virtio = |it: &Item<'_>| {
            let controller = if it.has_subtype("virtio") {
                Controller::Virtio
            } else if it.resource_type() == Some(SCSI_CONTROLLER) {
                Controller::Scsi
            } else {
                Controller::Other
            };
            guest.disk_bus(controller) == DiskBus::Virtio
        };
        let needs_sata = disk_drives(system.document().root(), items).into_iter().any(|drive| {
            !drive.parent(items).is_some_and(|place| fits_virtio(&items[place]))
                && !is_on_ovirt_virtio(system, drive)
        });
        let needs_e1000 = of_types(items, &[NIC])
            .any(|nic| guest.nic_model(nic.has_subtype("virtio")) == NicModel::E1000);
        let hardware = Hardware {
            firmware: if boot::has_uefi(system) { Firmware::Uefi } else { Firmware::Bios },
            tpm: boot::has_tpm(system, items),
            hyperv: guest == Guest::Windows,
            ..Hardware::default()
        };
        let mut devices = Self {
            hardware,
            disk_bus: if needs_sata { DiskBus::Sata } else { DiskBus::Virtio },
            nic_model: if needs_e1000 { NicModel::E1000 } else { NicModel::Virtio },
        };
        let had_screen = of_types(items, &[GRAPHICS_CONTROLLER]).next().is_some()
            || items.iter().any(|it| it.field("Type") == Some("video"))
            || all(system, "Display").next().is_some();
        if had_screen || devices != Self::default() {
            devices.hardware.display = Display::Vga;
        }
        devices.with_machine_type()
    }

    /// Reads the settings that [`Self::elements`] has written.
    fn recorded(system: Node<'_, '_>) -> Option<Self> {
        let element = system.descendants().find(|it| it.has_tag_name((NAMESPACE, "Machine")))?;
        let word = |name| attribute(element, name).unwrap_or_default();
        let boot_order = word("bootOrder").split_whitespace().map(BootDevice::from_word);
        let hardware = Hardware {
            machine: MachineType::from_word(word("type"))?,
            firmware: Firmware::from_word(word("firmware"))?,
            display: Display::from_word(word("display"))?,
            tpm: word("tpm") == "true",
            hyperv: word("hyperv") == "true",
            boot_order: boot_order.collect::<Option<_>>()?,
        };
        let disk_bus = if word("diskBus") == "sata" { DiskBus::Sata } else { DiskBus::Virtio };
        Some(Self { hardware, disk_bus, nic_model: NicModel::from_word(word("nicModel"))? })
    }

    /// The XML elements that end the hardware section of an export. One gives the firmware in VMware's notation.
    /// Another records all device settings, for a later import into Bellwether.
    pub(super) fn elements(&self) -> String {
        let Self { hardware, disk_bus, nic_model } = self;
        let Hardware { machine, firmware, display, tpm, hyperv, boot_order } = hardware;
        let order = Vec::from_iter(boot_order.iter().map(|device| device.as_str())).join(" ");
        let efi = match firmware {
            Firmware::Bios => "",
            Firmware::Uefi => {
                "      <vmw:Config ovf:required=\"false\" vmw:key=\"firmware\" vmw:value=\"efi\"/>\n"
            }
        };
        format!(
            "{efi}      <bw:Machine xmlns:bw=\"{NAMESPACE}\" ovf:required=\"false\" type=\"{machine}\" \
             firmware=\"{firmware}\" display=\"{display}\" tpm=\"{tpm}\" hyperv=\"{hyperv}\" \
             bootOrder=\"{order}\" diskBus=\"{disk_bus}\" nicModel=\"{nic_model}\"/>\n"
        )
    }
}

/// Every name that the descriptor gives the operating system.
fn operating_system(system: Node<'_, '_>) -> String {
    let names = all(system, "OperatingSystemSection").flat_map(|section| {
        [attribute(section, "osType"), field(section, "OSType"), field(section, "Description")]
    });
    Vec::from_iter(names.flatten()).join(" ")
}

/// Whether oVirt attached this disk by virtio. oVirt gives a disk's bus as an attribute, and lists no controller for
/// it.
fn is_on_ovirt_virtio(system: Node<'_, '_>, drive: &Item<'_>) -> bool {
    let disk = drive.medium(system.document().root());
    disk.and_then(|it| attribute(it, "disk-interface")).is_some_and(|it| it.starts_with("VirtIO"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The devices for a guest with one disk on this controller and one NIC.
    fn needed(os: &str, kind: u64, controller: &str, nic: &str, more: &str) -> Devices {
        let xml = format!(
            "<VirtualSystem><OperatingSystemSection osType='{os}'/><VirtualHardwareSection>
             <Item><InstanceID>3</InstanceID><ResourceType>{kind}</ResourceType>
               <ResourceSubType>{controller}</ResourceSubType></Item>
             <Item><Parent>3</Parent><ResourceType>17</ResourceType></Item>
             <Item><ResourceType>10</ResourceType><ResourceSubType>{nic}</ResourceSubType></Item>
             {more}</VirtualHardwareSection></VirtualSystem>"
        );
        let document = roxmltree::Document::parse(&xml).unwrap();
        let system = document.root_element();
        Devices::needed_by(system, &crate::Configurations::default().items(system))
    }

    #[test]
    fn only_a_guest_that_has_virtio_drivers_gets_virtio() {
        assert_eq!(needed("ubuntu64Guest", 6, "lsilogic", "VmxNet3", ""), Devices::default());
        assert_eq!(
            needed("freebsd64Guest", 20, "VirtioSCSI", "virtio-net", ""),
            Devices::default()
        );
        let on_ahci = needed("debian12Guest", 20, "AHCI", "E1000", "");
        assert_eq!((on_ahci.disk_bus, on_ahci.nic_model), (DiskBus::Sata, NicModel::Virtio));
        let unknown = needed("darwin64Guest", 6, "lsilogic", "E1000", "");
        assert_eq!((unknown.disk_bus, unknown.nic_model), (DiskBus::Sata, NicModel::E1000));
        assert!(unknown.hardware.is_pc() && !unknown.hardware.hyperv);
    }

    #[test]
    fn linux_with_a_host_only_initramfs_gets_sata_unless_it_had_virtio() {
        for os in ["rhel9_64Guest", "rockylinux_64Guest", "sles15_64Guest", "Oracle_64"] {
            let on_scsi = needed(os, 6, "VirtualSCSI", "VmxNet3", "");
            assert_eq!((on_scsi.disk_bus, on_scsi.nic_model), (DiskBus::Sata, NicModel::Virtio));
            assert_eq!(needed(os, 20, "VirtioSCSI", "E1000", ""), Devices::default());
        }
    }

    #[test]
    fn windows_gets_its_firmware_its_tpm_and_a_screen() {
        let more = "<Config key='firmware' value='efi'/>
            <Item><ResourceType>1</ResourceType><ResourceSubType>vmware.vtpm</ResourceSubType></Item>";
        let expected = Hardware {
            machine: MachineType::Pc1,
            firmware: Firmware::Uefi,
            display: Display::Vga,
            tpm: true,
            hyperv: true,
            boot_order: Vec::new(),
        };
        assert_eq!(
            needed("windows11_64Guest", 6, "lsilogicsas", "E1000e", more).hardware,
            expected
        );
    }
}
