//! Encodes and decodes a VM's pending hardware changes, in the form that backups and replicas store.

use bellwether_core::HardwareChange;
use bellwether_proto::v1;

use crate::base::error::Error;
use crate::vms::hardware;

/// Splits a VM's pending hardware changes in two. Returns the changes that another site can apply (`None` if there are
/// none), and a description of each other change.
pub fn encode(changes: Vec<HardwareChange>) -> (Option<v1::HardwareChanges>, Vec<String>) {
    use HardwareChange as To;
    let (mut it, mut others) = (v1::HardwareChanges::default(), Vec::new());
    for change in changes {
        match change {
            To::MemoryMib(mib) => it.memory_mib = Some(mib),
            To::Vcpus(vcpus) => it.vcpus = Some(vcpus),
            To::MaxVcpus(vcpus) => it.max_vcpus = Some(vcpus),
            To::MaxMemoryMib(mib) => it.max_memory_mib = Some(mib),
            To::Machine(machine) => it.machine = machine.to_string(),
            To::Revision(revision) => it.machine_revision = revision.number(),
            To::Cmdline(cmdline) => it.cmdline = Some(cmdline),
            To::Cpu(model) => it.cpu = model.to_string(),
            To::Arbiter(arbiter) => it.arbiter = arbiter.to_string(),
            To::OemStrings(strings) => it.oem_strings = Some(v1::OemStrings { strings }),
            To::RemoveNic(mac) => it.remove_nics.push(mac.to_string()),
            To::Display(display) => it.display = display.to_string(),
            To::Setting(new) => _ = it.settings.insert(new.setting.name.into(), new.text()),
            To::Hyperv(has) => it.hyperv = Some(has),
            To::BootOrder(order) => {
                let devices = order.iter().map(|device| device.as_str().to_owned()).collect();
                it.boot_order = Some(v1::BootOrder { devices });
            }
            other => {
                debug_assert!(!other.is_portable(), "{other} has no encoding");
                others.push(other.to_string());
            }
        }
    }
    let changes = if it == v1::HardwareChanges::default() { None } else { Some(it) };
    (changes, others)
}

/// Decodes and validates pending changes. The record may come from another site, which must not be able to name files
/// or bridges of this site.
pub fn decode(pending: v1::HardwareChanges) -> Result<Vec<HardwareChange>, Error> {
    let changes = hardware::changes(pending).ok();
    let portable = changes.filter(|changes| changes.iter().all(HardwareChange::is_portable));
    portable.ok_or_else(|| Error::damaged("a pending change is invalid"))
}
