//! Reads a VM of libvirt from its domain XML, whose format <https://libvirt.org/formatdomain.html> describes.

mod boot;
mod disks;
mod nics;
mod rest;
#[cfg(test)]
mod tests;
mod xml;

use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use roxmltree::{Document, ParsingOptions};

use self::xml::{Element, all, attribute, find, text};
use super::{common, kvm};
use crate::Error;
use crate::guest::Guest;

/// The most elements, texts and comments of a domain.
const NODES_MAX: u32 = 20_000;

/// A domain that is being read.
struct Reader<'a> {
    file_name: &'a str,
    domain: Element<'a>,
    guest: Guest,
    vm: v1::SourceVm,
    /// Elements and attributes that are not kept.
    unknown: Vec<String>,
}

/// Whether the first element is a domain, or the text ends before it.
pub(super) fn resembles(mut text: &str) -> bool {
    while let Some((_, tag)) = text.split_once('<') {
        if tag.starts_with("!--") {
            text = tag.split_once("-->").unwrap_or_default().1;
        } else if tag.starts_with(['?', '!']) {
            text = tag;
        } else {
            return tag.split([' ', '\t', '\r', '\n', '/', '>']).next() == Some("domain");
        }
    }
    true
}

pub(super) fn read(file_name: &str, xml: &str) -> Result<v1::SourceVm, Error> {
    const REMEDY: &str = "give the output of `virsh dumpxml --inactive NAME`";
    let options = ParsingOptions { allow_dtd: false, nodes_limit: NODES_MAX, ..Default::default() };
    let document = Document::parse_with_options(xml.trim_start(), options).map_err(|error| {
        let error = excerpt(&error.to_string());
        Error::invalid(file_name, format!("cannot be read as XML: {error}; {REMEDY}"))
    })?;
    let domain = document.root_element();
    if xml::name(domain) != "domain" {
        let root = excerpt(xml::name(domain));
        let reason = format!("is not a libvirt domain, because its root is `{root}`; {REMEDY}");
        return Err(Error::invalid(file_name, reason));
    }
    if text(domain, "os/type") == Some("exe") {
        let reason = "describes a container, and only VMs can be imported; leave the file out";
        return Err(Error::NotAVm { file: file_name.into(), reason: reason.into() });
    }
    let vm = v1::SourceVm { product: "libvirt".into(), ..Default::default() };
    Reader { file_name, domain, guest: guest_of(domain), vm, unknown: Vec::new() }.read()
}

/// The ID of the operating system in libosinfo, such as `http://microsoft.com/win/11`.
fn os_id(domain: Element<'_>) -> Option<&str> {
    attribute(domain, "metadata/libosinfo/os", "id")
}

fn guest_of(domain: Element<'_>) -> Guest {
    match os_id(domain) {
        Some(id) if id.contains("microsoft.com/win") => Guest::Windows,
        Some(id) => Guest::named(id),
        None if find(domain, "features/hyperv").is_some() => Guest::Windows,
        None => Guest::Other,
    }
}

impl Reader<'_> {
    fn read(mut self) -> Result<v1::SourceVm, Error> {
        self.read_identity()?;
        self.read_cpus()?;
        self.read_memory()?;
        self.read_clock();
        self.read_disks()?;
        self.read_nics()?;
        let platform = self.read_platform();
        common::set_hardware(&mut self.vm, self.guest, &platform);
        if let Some(architecture) = attribute(self.domain, "os/type", "arch") {
            kvm::check_architecture(&mut self.vm, architecture);
        }
        if self.domain.attribute("id").is_some_and(|id| id != "-1") {
            self.vm.warnings.push(
                "the source was running when this file was written; make sure that it is shut down"
                    .into(),
            );
        }
        self.vm.warnings.push(
            "the file does not show autostart; turn it off with `virsh autostart --disable NAME`"
                .into(),
        );
        self.note_rest();
        Ok(self.vm)
    }

    /// `what` completes "the file has …".
    fn invalid(&self, what: &str) -> Error {
        let reason = format!("has {what}; write it again with `virsh dumpxml --inactive NAME`");
        Error::invalid(self.file_name, reason)
    }

    fn invalid_value(&self, place: &str, value: &str) -> Error {
        self.invalid(&format!("`{}` as `{place}`, which is not valid", excerpt(value)))
    }

    /// A limit in multiples of `unit`; 0 if there is none.
    fn rate(&self, place: &str, value: Option<&str>, unit: f64) -> Result<u32, Error> {
        let value = value.unwrap_or("0");
        kvm::rate(value, unit).ok_or_else(|| self.invalid_value(place, value))
    }

    fn read_identity(&mut self) -> Result<(), Error> {
        let domain = self.domain;
        self.vm.name = text(domain, "name").ok_or_else(|| self.invalid("no `name`"))?.into();
        let paragraphs = [text(domain, "title"), text(domain, "description")];
        self.vm.description = Vec::from_iter(paragraphs.into_iter().flatten()).join("\n\n");
        let mut uuid = text(domain, "hwuuid").or(text(domain, "uuid"));
        let mut has_other_fields = attribute(domain, "os/smbios", "mode") == Some("host");
        for table in all(domain, "sysinfo").into_iter().flat_map(xml::elements) {
            for entry in xml::elements(table) {
                if xml::name(table) == "system" && entry.attribute("name") == Some("uuid") {
                    uuid = entry.text().map(str::trim).or(uuid);
                } else {
                    has_other_fields = true;
                }
            }
        }
        if let Some(uuid) = common::uuid(&mut self.vm, uuid.unwrap_or_default()) {
            self.vm.smbios_uuid = uuid.to_string();
        }
        if has_other_fields {
            self.vm.differences.push(
                "SMBIOS fields other than the UUID, on which licences may depend, are not kept"
                    .into(),
            );
        }
        Ok(())
    }

    fn read_cpus(&mut self) -> Result<(), Error> {
        let domain = self.domain;
        let count = attribute(domain, "vcpu", "current").or(text(domain, "vcpu")).unwrap_or("1");
        self.vm.vcpus = match count.parse() {
            Ok(0) | Err(_) => return Err(self.invalid_value("vcpu", count)),
            Ok(count) => count,
        };
        if let Some(model) = text(domain, "cpu/model").or(attribute(domain, "cpu", "mode")) {
            self.vm.differences.push(format!("the CPU model `{}` is not kept", excerpt(model)));
        }
        Ok(())
    }

    fn read_memory(&mut self) -> Result<(), Error> {
        let most_mib = self.size_mib("memory")?;
        let mib = self.size_mib("currentMemory")?.or(most_mib);
        self.vm.memory_mib = mib.ok_or_else(|| self.invalid("no `memory`"))?;
        if let Some(most_mib) = most_mib
            && most_mib > self.vm.memory_mib
        {
            self.vm.differences.push(format!(
                "the VM gets its current memory of {} MiB, not its maximum of {most_mib} MiB",
                self.vm.memory_mib
            ));
        }
        Ok(())
    }

    /// The size in an element, rounded up. 0 counts as none.
    fn size_mib(&self, name: &str) -> Result<Option<u64>, Error> {
        let Some(number) = text(self.domain, name) else { return Ok(None) };
        let unit = attribute(self.domain, name, "unit").unwrap_or("KiB");
        match bytes(number, unit) {
            Some(0) => Ok(None),
            Some(bytes) => Ok(Some(bytes.div_ceil(1 << 20))),
            None => Err(self.invalid_value(name, &format!("{number} {unit}"))),
        }
    }

    fn read_clock(&mut self) {
        let Some(clock) = find(self.domain, "clock") else { return };
        let offset = clock.attribute("offset").unwrap_or("utc");
        self.vm.has_local_clock = matches!(offset, "localtime" | "timezone")
            || clock.attribute("basis") == Some("localtime");
        let is_adjusted = !matches!(clock.attribute("adjustment"), None | Some("0" | "reset"));
        if is_adjusted || matches!(offset, "timezone" | "absolute") {
            self.vm.differences.push("the clock's own time zone or offset is not kept".into());
        }
    }
}

/// `KB` is 1,000 bytes, and both `K` and `KiB` are 1,024, in any letter case.
fn bytes(number: &str, unit: &str) -> Option<u64> {
    let number: u64 = number.parse().ok()?;
    let unit = unit.to_ascii_lowercase();
    if matches!(unit.as_str(), "b" | "byte" | "bytes") {
        return Some(number);
    }
    let (prefix, suffix) = unit.split_at_checked(1)?;
    let exponent = u32::try_from("kmgtpe".find(prefix)?).ok()? + 1;
    let base: u64 = match suffix {
        "" | "ib" => 1024,
        "b" => 1000,
        _ => return None,
    };
    number.checked_mul(base.pow(exponent))
}
