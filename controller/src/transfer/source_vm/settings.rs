//! Translates a source VM's hardware, description and tags, and says what is kept and what is not.

use bellwether_core::State;
use bellwether_core::vm::profile::{KEY_LEN_MAX, PAIRS_MAX, is_key_character};
use bellwether_import::Devices;
use bellwether_import::source_vm::{restate_bus, restate_model};
use bellwether_proto::v1;
use bellwether_types::disk::{SERIAL_LEN_MAX, is_serial};
use bellwether_types::spec::MEMORY_STEP_MIB;
use bellwether_types::text::excerpt;
use bellwether_types::vm::settings::LINE_BYTES_MAX;
use bellwether_types::vm::settings::table::SMBIOS_UUID;
use bellwether_types::vm::{DiskBus, Firmware, MachineType, NicModel};
use uuid::Uuid;

use super::Request;
use super::examine::Findings;
use crate::base::error::Error;
use crate::transfer::appliance::choose;

/// The specification, with disks that have no paths yet.
pub fn spec(
    state: &State,
    request: &Request,
    findings: &Findings,
    mut nics: Vec<v1::Nic>,
    reply: &mut v1::VmImportPlan,
) -> Result<v1::VmSpec, Error> {
    let source = &findings.vm;
    let options = &options(request);
    let devices = choose(state, &needed_devices(source)?, options)?;
    let is_plain = options.machine == MachineType::Virt1.as_str();
    let vcpus = options.vcpus.unwrap_or(source.vcpus);
    let rounded_mib = source.memory_mib.div_ceil(MEMORY_STEP_MIB).saturating_mul(MEMORY_STEP_MIB);
    let memory_mib = options.memory_mib.unwrap_or(rounded_mib);
    if (vcpus, memory_mib) == (source.vcpus, source.memory_mib) {
        reply.kept.push(format!("vCPUs: {vcpus}; memory: {memory_mib} MiB"));
    } else {
        reply.differences.push(format!(
            "It gets {vcpus} vCPUs and {memory_mib} MiB, and had {} and {} MiB",
            source.vcpus, source.memory_mib
        ));
    }
    let hardware = hardware(source, &devices, reply);
    let is_overridden = is_plain || !options.disk_bus.is_empty();
    if is_overridden {
        restate_bus(&mut reply.differences, devices.disk_bus);
    }
    let mut disks = Vec::new();
    for (index, disk) in source.disks.iter().enumerate() {
        let bus = if is_overridden { devices.disk_bus.to_string() } else { disk.bus.clone() };
        let sector_bytes = sector_bytes(request, findings, index);
        disks.push(v1::Disk { sector_bytes, ..self::disk(disk, bus, reply) });
    }
    if is_plain || !options.nic_model.is_empty() {
        restate_model(&mut reply.differences, devices.nic_model);
        for nic in &mut nics {
            nic.model = devices.nic_model.to_string();
        }
    }
    if !nics.is_empty() {
        let models = Vec::from_iter(nics.iter().map(|nic| nic.model.as_str()));
        reply.kept.push(format!("order of the NICs, as {}", models.join(", ")));
    }
    let mut spec = v1::VmSpec {
        name: reply.name.clone(),
        vcpus,
        memory_mib,
        disks,
        nics,
        hardware: Some(hardware),
        ..Default::default()
    };
    if let Ok(uuid) = Uuid::try_parse(&source.smbios_uuid)
        && !uuid.is_nil()
        && !uuid.is_max()
    {
        spec.settings.insert(SMBIOS_UUID.name.into(), uuid.to_string());
        reply.kept.push(format!("SMBIOS UUID: {uuid}"));
    }
    if source.has_local_clock && devices.hardware.is_pc() {
        spec.clock_offset_minutes = jiff::ZonedDateTime::now().offset().seconds() / 60;
        reply.kept.push("clock: local time, in the time zone of the cluster's leader".into());
    } else if source.has_local_clock {
        reply.differences.push("Its clock shows UTC, and showed local time".into());
    }
    Ok(spec)
}

/// A converted guest gets virtio devices, unless the caller has chosen others.
fn options(request: &Request) -> v1::ApplianceOptions {
    let mut options = request.options.clone();
    if request.source.convert && options.disk_bus.is_empty() {
        options.disk_bus = DiskBus::Virtio.to_string();
    }
    if request.source.convert && options.nic_model.is_empty() {
        options.nic_model = NicModel::Virtio.to_string();
    }
    options
}

/// The sector size of a disk, by its description or by its files; 0 for the default.
pub fn sector_bytes(request: &Request, findings: &Findings, index: usize) -> u32 {
    let described = findings.vm.disks.get(index).map(|it| it.sector_bytes);
    let found = findings.report.disks.get(index).map(|it| it.sector_bytes);
    let uploaded = request.source.uploaded_sector_bytes.get(index).copied();
    described.max(found).max(uploaded).unwrap_or(0)
}

/// The devices that the guest needs, before the caller's options apply.
fn needed_devices(source: &v1::SourceVm) -> Result<Devices, Error> {
    let has_sata = source.disks.iter().any(|disk| disk.bus == DiskBus::Sata.as_str());
    let has_e1000 = source.nics.iter().any(|nic| nic.model == NicModel::E1000.as_str());
    Ok(Devices {
        hardware: source.hardware.clone().unwrap_or_default().try_into()?,
        disk_bus: if has_sata { DiskBus::Sata } else { DiskBus::Virtio },
        nic_model: if has_e1000 { NicModel::E1000 } else { NicModel::Virtio },
    })
}

fn hardware(
    source: &v1::SourceVm,
    devices: &Devices,
    reply: &mut v1::VmImportPlan,
) -> v1::Hardware {
    let old = source.hardware.clone().unwrap_or_default();
    let firmware = devices.hardware.firmware;
    let secure_boot = old.secure_boot && firmware == Firmware::Uefi;
    if (old.firmware == Firmware::Uefi.as_str()) == (firmware == Firmware::Uefi) {
        let with = if secure_boot { ", with Secure Boot" } else { "" };
        reply.kept.push(format!("firmware: {firmware}{with}"));
    } else {
        reply
            .differences
            .push(format!("Its firmware becomes {firmware}, so its guest may not boot"));
    }
    if old.tpm && !devices.hardware.tpm {
        reply.differences.push("It loses its TPM".into());
    }
    if old.hyperv && !devices.hardware.hyperv {
        reply.differences.push("It gets no Hyper-V enlightenments".into());
    }
    v1::Hardware { secure_boot, ..(&devices.hardware).into() }
}

fn disk(source: &v1::SourceDisk, bus: String, reply: &mut v1::VmImportPlan) -> v1::Disk {
    let label = excerpt(&source.label);
    let mut serial = source.serial.clone();
    if !is_serial(&serial) {
        reply.differences.push(format!(
            "Disk {label} loses its serial number `{}`: one has up to {SERIAL_LEN_MAX} ASCII characters, without spaces or commas",
            excerpt(&serial)
        ));
        serial.clear();
    }
    let with = if serial.is_empty() { String::new() } else { format!(", serial number {serial}") };
    reply.kept.push(format!("disk {label}: on {bus}{with}"));
    v1::Disk {
        bus,
        serial,
        read_only: source.read_only,
        mib_s: source.mib_s,
        iops: source.iops,
        ..Default::default()
    }
}

/// The description and the tags, in the form that a VM can have here.
pub fn labels(source: &v1::SourceVm, reply: &mut v1::VmImportPlan) -> v1::EditVmRequest {
    let mut edit = v1::EditVmRequest::default();
    let description = one_line(&source.description);
    if !description.is_empty() {
        if description.len() < words(&source.description).len() {
            reply.differences.push(format!("Its description is cut to {LINE_BYTES_MAX} bytes"));
        } else {
            reply.kept.push("description".into());
        }
        edit.description = Some(description);
    }
    let mut tags = Vec::from_iter(&source.tags);
    tags.sort();
    let mut kept = Vec::new();
    for (old, value) in tags {
        let plain = old.chars().map(|it| if is_key_character(it) { it } else { '-' });
        let key: String = plain.take(KEY_LEN_MAX).collect();
        if key.is_empty() || edit.set_tags.len() == PAIRS_MAX || edit.set_tags.contains_key(&key) {
            reply.differences.push(format!("The tag `{}` is left out", excerpt(old)));
            continue;
        }
        if words(value).len() > LINE_BYTES_MAX {
            reply.differences.push(format!("The tag `{key}` is cut to {LINE_BYTES_MAX} bytes"));
        }
        if key == *old {
            kept.push(key.clone());
        } else {
            reply.differences.push(format!("The tag `{}` becomes `{key}`", excerpt(old)));
        }
        edit.set_tags.insert(key, one_line(value));
    }
    if !kept.is_empty() {
        reply.kept.push(format!("tags: {}", kept.join(", ")));
    }
    edit
}

fn words(text: &str) -> String {
    let words = text.split(|it: char| it.is_whitespace() || it.is_control());
    Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ")
}

fn one_line(text: &str) -> String {
    let mut line = words(text);
    while line.len() > LINE_BYTES_MAX {
        line.pop();
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_and_tags_that_do_not_fit_are_changed_and_reported() {
        let tags = ["prod", "a b", "a+b"].map(|it| (it.to_owned(), String::new()));
        let description = format!("first\r\nsecond {}", "ä".repeat(600));
        let source = v1::SourceVm { description, tags: tags.into(), ..Default::default() };
        let mut reply = v1::VmImportPlan::default();
        let edit = labels(&source, &mut reply);
        let description = edit.description.unwrap();
        assert!(description.starts_with("first second ä") && description.len() == 1023);
        assert_eq!(edit.set_tags.len(), 2);
        assert_eq!(reply.kept, ["tags: prod"]);
        assert_eq!(
            reply.differences,
            [
                "Its description is cut to 1024 bytes",
                "The tag `a b` becomes `a-b`",
                "The tag `a+b` is left out"
            ]
        );
    }
}
