//! Describes what restoring a checkpoint would change in a VM's specification.

use std::fmt::Display;
use std::path::PathBuf;

use bellwether_types::Mac;
use bellwether_types::vm::settings::Setting;
use bellwether_types::vm::{DiskBus, DiskSpec, Spec};

use super::text::{on_off, order_in_words};
use super::{addresses, changed, named_disks, named_nics};
use crate::state::{State, Vm};
use crate::vm::checkpoint::Taken;

impl State {
    /// Describes what a revert would change, one line for each change. Pending changes count as applied, because the
    /// stop before the revert applies them.
    pub fn revert_changes(&self, vm: &Vm, checkpoint: &Taken) -> Vec<String> {
        let now = changed(vm, &vm.changes);
        let then = Vm { spec: vm.spec_of(&checkpoint.spec), ..now.clone() };
        [settings(&now.spec, &then.spec), disks(&now.spec, &then.spec), nics(&now, &then)].concat()
    }

    /// Like [`Self::revert_changes`], without the OEM strings, which can hold secrets.
    pub fn public_revert_changes(&self, vm: &Vm, checkpoint: &Taken) -> Vec<String> {
        let mut checkpoint = checkpoint.clone();
        checkpoint.spec.options.oem_strings =
            changed(vm, &vm.changes).spec.base.options.oem_strings;
        self.revert_changes(vm, &checkpoint)
    }
}

fn settings(now: &Spec, then: &Spec) -> Vec<String> {
    fn or_none(value: Option<impl Display>) -> String {
        value.map_or_else(|| "none".to_owned(), |value| value.to_string())
    }
    let describe = |spec: &Spec| {
        let file = |path: &Option<PathBuf>| or_none(path.as_ref().map(|path| path.display()));
        let options = &spec.options;
        [
            ("memory", format!("{} MiB", spec.memory_mib)),
            ("balloon target", or_none(options.memory_target_mib.map(|mib| format!("{mib} MiB")))),
            ("vCPUs", spec.vcpus.to_string()),
            ("CPU model", options.cpu.to_string()),
            ("kernel", file(&spec.kernel)),
            ("initrd", file(&spec.initrd)),
            ("command line", format!("`{}`", spec.cmdline)),
            ("OEM strings", format!("{:?}", options.oem_strings)),
            ("maximum of vCPUs", or_none(Some(spec.ext.max_vcpus).filter(|it| *it > 0))),
            (
                "maximum of memory in MiB",
                or_none(Some(spec.ext.max_memory_mib).filter(|it| *it > 0)),
            ),
            ("machine type", spec.machine_name().to_string()),
            ("Secure Boot", on_off(spec.ext.secure_boot).into()),
            ("firmware", options.hardware.firmware.to_string()),
            ("display", options.hardware.display.to_string()),
            ("TPM", on_off(options.hardware.tpm).into()),
            ("Hyper-V enlightenments", on_off(options.hardware.hyperv).into()),
            ("boot order", order_in_words(&options.hardware.boot_order)),
        ]
    };
    let pairs = describe(now).into_iter().zip(describe(then)).filter(|(now, then)| now != then);
    let mut lines = Vec::from_iter(
        pairs.map(|((what, now), (_, then))| format!("{what}: from {now} to {then}")),
    );
    for setting in Setting::named() {
        let [now, then] =
            [now, then].map(|spec| setting.format(&spec.ext.settings.get_or_default(setting)));
        if now != then {
            lines.push(format!("{}: from {now} to {then}", setting.label));
        }
    }
    lines
}

fn disks(now: &Spec, then: &Spec) -> Vec<String> {
    let named = |spec: &Spec, is_nvram: bool| {
        let is_wanted = |disk: &DiskSpec| (disk.options.bus == DiskBus::Nvram) == is_nvram;
        let disks = named_disks(&spec.disks).into_iter().filter(is_wanted);
        disks.map(|disk| (format!("disk {}", disk.path.display()), disk)).collect::<Vec<_>>()
    };
    let verbs =
        ["is detached; its file is kept", "is attached again, and reverted unless it is read-only"];
    let of_nvram = ["is detached; its UEFI variables and TPM state are discarded", verbs[1]];
    let mut lines = devices(&named(now, false), &named(then, false), verbs);
    lines.extend(devices(&named(now, true), &named(then, true), of_nvram));
    lines
}

fn nics(now: &Vm, then: &Vm) -> Vec<String> {
    let named = |vm: &Vm| {
        let nics = named_nics(vm.id, &vm.spec.nics).into_iter();
        nics.filter_map(|nic| Some((format!("NIC {}", nic.mac?), nic))).collect::<Vec<_>>()
    };
    let mut lines = devices(&named(now), &named(then), ["is removed", "is added again"]);
    // Firewall rules are tied to a MAC address, so a NIC that replaces another does not inherit that NIC's rules.
    let (present, reverted) = (addresses(now), addresses(then));
    let has_rules = |mac: &&Mac| !now.profile.firewall(**mac).is_empty();
    for mac in present.iter().filter(|mac| !reverted.contains(mac)).filter(has_rules) {
        lines.push(format!("the firewall rules of NIC {mac} are removed with it"));
    }
    if present.iter().any(|mac| has_rules(&mac)) {
        let back = reverted.iter().filter(|mac| !present.contains(mac) && !has_rules(mac));
        lines.extend(back.map(|mac| {
            let vm = &now.spec.name;
            format!("NIC {mac} has no firewall rules; set them with `bell vm firewall {vm}`")
        }));
    }
    lines
}

/// Compares two lists of devices by their names.
fn devices<T: PartialEq>(
    now: &[(String, T)],
    then: &[(String, T)],
    [removed, added]: [&str; 2],
) -> Vec<String> {
    let find = |all: &[(String, T)], name: &str| all.iter().position(|(known, _)| known == name);
    let mut lines = Vec::new();
    for (name, device) in now {
        match find(then, name) {
            None => lines.push(format!("{name} {removed}")),
            Some(index) if then[index].1 != *device => {
                lines.push(format!("{name} gets the options that it had at the checkpoint"));
            }
            Some(_) => {}
        }
    }
    let back = then.iter().filter(|(name, _)| find(now, name).is_none());
    lines.extend(back.map(|(name, _)| format!("{name} {added}")));
    lines
}

#[cfg(test)]
mod tests {
    use bellwether_types::vm::DiskSpec;
    use bellwether_types::{Epoch, StateFileRef, VmPatch};

    use super::*;
    use crate::command::Change;
    use crate::tests::model::Model;
    use crate::{HardwareChange, Outcome, TaskKind};

    #[test]
    fn every_later_change_is_listed_even_a_pending_one() {
        let mut model = Model::new(1);
        let id = model.create("web");
        let change = |model: &mut Model, hardware| {
            let patch = VmPatch::default();
            assert_eq!(
                model.apply(Change::Reconfigure { vm: id, name: None, patch, hardware }),
                Outcome::Done
            );
        };
        let disk = |path: &str| format!("path={path},format=raw").parse::<DiskSpec>().unwrap();
        change(&mut model, vec![HardwareChange::AddDisk(disk("/s/old.raw"))]);
        let file =
            StateFileRef { path: "/s/state".into(), hash: [0; 32], epoch: Epoch(1), bytes: 1 };
        let spec = model.state.vms[&id].spec.clone();
        let (needs, disk_bytes) = Default::default();
        let taken = Taken { needs, at: 0, file, bytes: 1, spec, shown: None, disk_bytes };
        assert_eq!(model.state.revert_changes(&model.state.vms[&id], &taken), [""; 0]);

        let nic = "bridge=br0,mac=02:00:5e:10:00:01".parse().unwrap();
        let hardware = vec![
            HardwareChange::RemoveDisk("/s/old.raw".into()),
            HardwareChange::AddDisk(disk("/s/new.raw")),
            HardwareChange::AddNic(nic),
        ];
        change(&mut model, hardware);
        model.begin(id, TaskKind::Start);
        model.settle(3);
        change(&mut model, vec![HardwareChange::MemoryMib(512)]);
        let expected = [
            "memory: from 512 MiB to 256 MiB",
            "disk /s/new.raw is detached; its file is kept",
            "disk /s/old.raw is attached again, and reverted unless it is read-only",
            "NIC 02:00:5e:10:00:01 is removed",
        ];
        assert_eq!(model.state.revert_changes(&model.state.vms[&id], &taken), expected);

        change(&mut model, vec![HardwareChange::OemStrings(vec!["secret".into()])]);
        let vm = &model.state.vms[&id];
        assert!(model.state.revert_changes(vm, &taken).concat().contains("secret"));
        assert_eq!(model.state.public_revert_changes(vm, &taken), expected);
    }
}
