//! The NICs of a libvirt domain.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bellwether_proto::v1;
use bellwether_types::text::excerpt;

use super::Reader;
use super::xml::{Element, all, attribute, find};
use crate::Error;
use crate::source_vm::kvm::{self, Limit};
use crate::source_vm::{common, vlans};

/// One Mbit/s in the unit of `bandwidth`, which is kB/s.
const MBIT: f64 = 125.0;
/// Children of `interface` that are read, or are bookkeeping.
const KNOWN: [&str; 12] = [
    "acpi",
    "address",
    "alias",
    "bandwidth",
    "boot",
    "filterref",
    "link",
    "mac",
    "model",
    "source",
    "target",
    "vlan",
];

impl Reader<'_> {
    pub(super) fn read_nics(&mut self) -> Result<(), Error> {
        let mut interfaces = all(self.domain, "devices/interface");
        interfaces.sort_by_key(|interface| pci_address(*interface).unwrap_or(PciAddress::LAST));
        for (index, interface) in interfaces.into_iter().enumerate() {
            let mut nic = self.read_nic(interface, format!("net{index}"))?;
            nic.linux_names = linux_names(self.domain, interface);
            nic.linux_names.push(format!("eth{index}"));
            self.note_children(Some(interface), &nic.label, &KNOWN);
            for direction in ["bandwidth/inbound", "bandwidth/outbound"] {
                self.note_attributes(find(interface, direction), &nic.label, &["average"]);
            }
            self.vm.nics.push(nic);
        }
        Ok(())
    }

    fn read_nic(&mut self, interface: Element<'_>, label: String) -> Result<v1::SourceNic, Error> {
        let mac = attribute(interface, "mac", "address").unwrap_or_default();
        let model = attribute(interface, "model", "type").unwrap_or("rtl8139");
        let filter = attribute(interface, "filterref", "filter");
        if let Some(filter) = filter {
            let filter = excerpt(filter);
            self.vm
                .differences
                .push(format!("the network filter `{filter}` of {label} is not kept"));
        }
        let mut nic = v1::SourceNic {
            mac: common::mac(&mut self.vm, &label, mac),
            network: self.read_network(interface, &label).into(),
            model: self.guest.nic_model(model.starts_with("virtio")).as_str().into(),
            is_down: attribute(interface, "link", "state") == Some("down"),
            // A bridge forwards any source address unless a filter forbids it.
            may_spoof: filter.is_none()
                && matches!(interface.attribute("type"), Some("bridge" | "network")),
            mbit_s: self.read_bandwidth(interface, &label)?,
            label,
            ..Default::default()
        };
        self.read_vlans(interface, &mut nic)?;
        kvm::note_new_model(&mut self.vm, &nic, model);
        Ok(nic)
    }

    fn read_network<'a>(&mut self, interface: Element<'a>, label: &str) -> &'a str {
        if let Some(group) = attribute(interface, "source", "portgroup") {
            self.vm.differences.push(format!(
                "the VLANs and limits that {label} has from the port group `{}` are not in the file, and not kept",
                excerpt(group)
            ));
        }
        let name = match interface.attribute("type").unwrap_or_default() {
            // While a domain runs, an interface on a network can have the type of its connection.
            "bridge" | "network" | "direct" => ["network", "bridge", "dev"]
                .iter()
                .find_map(|name| attribute(interface, "source", name)),
            other => {
                let other = excerpt(other);
                self.vm
                    .differences
                    .push(format!("the connection of {label}, of the type `{other}`, is not kept"));
                None
            }
        };
        name.unwrap_or_default()
    }

    fn read_bandwidth(&mut self, interface: Element<'_>, label: &str) -> Result<u32, Error> {
        let rate = |path| self.rate(path, attribute(interface, path, "average"), MBIT);
        let (inbound, outbound) = (rate("bandwidth/inbound")?, rate("bandwidth/outbound")?);
        if inbound == outbound {
            return Ok(inbound);
        }
        let limit = Limit { total: 0, each_direction: [inbound, outbound] };
        Ok(limit.merge(&mut self.vm, &format!("the bandwidth of {label}")))
    }

    fn read_vlans(&mut self, interface: Element<'_>, nic: &mut v1::SourceNic) -> Result<(), Error> {
        let tags = all(interface, "vlan/tag");
        let is_trunk = tags.len() > 1 || attribute(interface, "vlan", "trunk") == Some("yes");
        let mut untagged = 0;
        let mut ids = Vec::new();
        for tag in tags {
            let text = tag.attribute("id").unwrap_or_default();
            if text == "0" && !is_trunk {
                continue;
            }
            let id = vlans::vlan(text).ok_or_else(|| self.invalid_value("vlan/tag", text))?;
            match tag.attribute("nativeMode") {
                Some("untagged") => untagged = id,
                Some("tagged") => self.vm.differences.push(format!(
                    "untagged frames of {} no longer belong to VLAN {id}, whose frames stay tagged",
                    nic.label
                )),
                _ if !is_trunk => untagged = id,
                _ => {}
            }
            ids.push(text);
        }
        nic.vlan = untagged.into();
        nic.trunk = vlans::trunk(&mut self.vm, &nic.label, ids.into_iter(), untagged);
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PciAddress {
    /// The index of its controller, which is not always the number that the guest sees.
    bus: u8,
    slot: u8,
    function: u8,
}

impl PciAddress {
    const LAST: Self = Self { bus: u8::MAX, slot: u8::MAX, function: u8::MAX };
}

fn pci_address(device: Element<'_>) -> Option<PciAddress> {
    let number = |name| {
        let text = attribute(device, "address", name)?;
        match text.strip_prefix("0x") {
            Some(digits) => u8::from_str_radix(digits, 16).ok(),
            None => text.parse().ok(),
        }
    };
    let function = number("function").unwrap_or(0);
    Some(PciAddress { bus: number("bus")?, slot: number("slot")?, function })
}

/// The names that systemd derives from the NIC's ACPI index, slot and PCI path (`systemd.net-naming-scheme(7)`).
fn linux_names(domain: Element<'_>, interface: Element<'_>) -> Vec<String> {
    let mut names = Vec::new();
    if let Some(Ok(index)) = attribute(interface, "acpi", "index").map(str::parse::<u16>) {
        names.push(format!("eno{index}"));
    }
    let Some(PciAddress { bus, slot, function }) = pci_address(interface) else { return names };
    let is_multifunction =
        function > 0 || attribute(interface, "address", "multifunction") == Some("on");
    let place = if is_multifunction { format!("s{slot}f{function}") } else { format!("s{slot}") };
    let mut by_address = vec![format!("enp{}{place}", bus_number(domain, bus))];
    // Behind a PCI Express port the slot is 0, which systemd ignores. The root bus of Q35 has no hotplug slots.
    if slot > 0 {
        let is_q35 = attribute(domain, "os/type", "machine").is_some_and(|it| it.contains("q35"));
        by_address.insert(usize::from(is_q35 && bus == 0), format!("en{place}"));
    }
    names.extend(by_address);
    names
}

/// The number that the firmware gives the bus of this controller. It counts the bridges depth first.
fn bus_number(domain: Element<'_>, index: u8) -> usize {
    let mut bridges = BTreeMap::new();
    for controller in all(domain, "devices/controller") {
        if controller.attribute("type") == Some("pci")
            && let Some(Ok(own @ 1..)) = controller.attribute("index").map(str::parse::<u8>)
            && let Some(address) = pci_address(controller)
        {
            bridges.insert(own, address);
        }
    }
    let mut bridges = Vec::from_iter(bridges);
    bridges.sort_by_key(|(_, address)| Reverse(*address));
    let mut pending = vec![0];
    let mut number = 0;
    while let Some(bus) = pending.pop() {
        if bus == index {
            return number;
        }
        number += 1;
        for (own, address) in &bridges {
            if address.bus == bus {
                pending.push(*own);
            }
        }
    }
    index.into()
}
