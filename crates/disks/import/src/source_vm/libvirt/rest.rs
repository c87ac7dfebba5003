//! Reports the parts of a libvirt domain that no other module reads.

use std::collections::HashSet;

use super::Reader;
use super::xml::{self, Element, attribute, elements, find};
use crate::guest::Guest;
use crate::source_vm::common::{self, listed};

/// Children of `domain` that are read, or are bookkeeping.
const KNOWN: [&str; 18] = [
    "clock",
    "cpu",
    "currentMemory",
    "description",
    "devices",
    "features",
    "genid",
    "hwuuid",
    "memory",
    "metadata",
    "name",
    "os",
    "resource",
    "seclabel",
    "sysinfo",
    "title",
    "uuid",
    "vcpu",
];
const KNOWN_IN_OS: [&str; 9] =
    ["boot", "cmdline", "firmware", "initrd", "kernel", "loader", "nvram", "smbios", "type"];
/// The elements that every VM has here, and those that only configure QEMU's own devices.
const KNOWN_FEATURES: [&str; 5] = ["acpi", "apic", "pae", "smm", "vmport"];

impl Reader<'_> {
    pub(super) fn note_rest(&mut self) {
        let domain = self.domain;
        let mut names = Vec::new();
        for element in elements(domain) {
            if !KNOWN.contains(&xml::name(element)) && !has_default_value(element) {
                names.push(xml::name(element).to_owned());
            }
        }
        let mut host_devices = Vec::new();
        for device in find(domain, "devices").into_iter().flat_map(elements) {
            let name = xml::name(device).to_owned();
            if matches!(name.as_str(), "hostdev" | "filesystem") {
                host_devices.push(name);
            } else if !is_kept(device) {
                names.push(name);
            }
        }
        if !host_devices.is_empty() {
            let devices = listed(&host_devices);
            self.vm.differences.push(format!(
                "devices and directories of the host are not passed through: {devices}"
            ));
        }
        self.note_children(find(domain, "os"), "os", &KNOWN_IN_OS);
        self.note_children(find(domain, "cpu"), "cpu", &["model", "vendor"]);
        self.note_attributes(find(domain, "vcpu"), "vcpu", &["current", "placement=static"]);
        let mut features = KNOWN_FEATURES.to_vec();
        if self.guest == Guest::Windows {
            features.push("hyperv");
        }
        self.note_children(find(domain, "features"), "features", &features);
        names.append(&mut self.unknown);
        let mut seen = HashSet::new();
        names.retain(|name| seen.insert(name.clone()));
        common::note_unknown(&mut self.vm, &names);
    }

    /// Records the children of `parent` that are not `known`, as `label.child`.
    pub(super) fn note_children(
        &mut self,
        parent: Option<Element<'_>>,
        label: &str,
        known: &[&str],
    ) {
        for child in parent.into_iter().flat_map(elements) {
            if !known.contains(&xml::name(child)) && !has_default_value(child) {
                self.unknown.push(format!("{label}.{}", xml::name(child)));
            }
        }
    }

    /// Like `note_children`. `known` has names, or `name=value`.
    pub(super) fn note_attributes(
        &mut self,
        element: Option<Element<'_>>,
        label: &str,
        known: &[&str],
    ) {
        let Some(element) = element else { return };
        for attribute in element.attributes() {
            let with_value = format!("{}={}", attribute.name(), attribute.value());
            if !known.contains(&attribute.name()) && !known.contains(&with_value.as_str()) {
                self.unknown.push(format!("{label}.{}", attribute.name()));
            }
        }
    }
}

fn has_default_value(element: Element<'_>) -> bool {
    let value = element.text().unwrap_or_default().trim();
    match xml::name(element) {
        "on_poweroff" | "on_crash" => value == "destroy",
        "on_reboot" => value == "restart",
        "bootmenu" => element.attribute("enable") == Some("no"),
        "pm" => elements(element).all(|state| state.attribute("enabled") == Some("no")),
        _ => false,
    }
}

/// Whether the device is read elsewhere, does nothing by itself, or has an equivalent here.
fn is_kept(device: Element<'_>) -> bool {
    let kind = device.attribute("type").unwrap_or_default();
    match xml::name(device) {
        "controller" | "disk" | "emulator" | "interface" | "memballoon" | "rng" | "tpm" => true,
        "audio" => kind == "none",
        "channel" => attribute(device, "target", "name") == Some("org.qemu.guest_agent.0"),
        "console" | "serial" => kind == "pty",
        "graphics" => kind == "vnc",
        "input" => matches!(kind, "keyboard" | "mouse" | "tablet"),
        "video" => matches!(attribute(device, "model", "type"), None | Some("none" | "vga")),
        // libvirt adds this one to every Q35 machine.
        "watchdog" => device.attribute("model") == Some("itco"),
        _ => false,
    }
}
