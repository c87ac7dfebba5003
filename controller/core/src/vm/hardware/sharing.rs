//! Finds MAC addresses and disks that two VMs share.
//!
//! The leader runs these checks before it proposes a change. `apply` does not, because it also replays
//! logs in which such VMs were accepted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use bellwether_types::vm::{DiskSpec, Spec};
use bellwether_types::{Mac, VmId};

use super::{addresses, changed};
use crate::command::Rejection;
use crate::state::{State, Vm};

/// One VM's use of a disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskUse {
    pub vm: VmId,
    pub vm_name: String,
    pub path: PathBuf,
    pub read_only: bool,
}

impl DiskUse {
    /// The disks of a specification.
    pub fn of(vm: VmId, spec: &Spec) -> impl Iterator<Item = Self> {
        spec.disks.iter().map(move |disk| Self::new(vm, &spec.name, disk))
    }

    fn new(vm: VmId, vm_name: &str, disk: &DiskSpec) -> Self {
        Self { vm, vm_name: vm_name.to_owned(), path: disk.path.clone(), read_only: disk.read_only }
    }
}

impl State {
    /// The disks that a VM has, or gets with a pending change.
    pub fn disk_uses<'a>(&'a self, vm: &'a Vm) -> impl Iterator<Item = DiskUse> {
        vm.all_disks().map(|disk| DiskUse::new(vm.id, &vm.spec.name, disk))
    }

    /// The MAC addresses that a VM has, or gets with a pending change.
    fn macs_of(&self, vm: &Vm) -> BTreeSet<Mac> {
        let mut macs = BTreeSet::from_iter(addresses(vm));
        if !vm.changes.is_empty() {
            macs.extend(addresses(&changed(vm, &vm.changes)));
        }
        macs
    }

    /// Refuses to give VM `id` a MAC address that another VM has, or that is listed in `requested` for another VM. VM
    /// `id` may keep an address that it already has.
    pub fn check_macs_free(
        &self,
        id: VmId,
        spec: &Spec,
        requested: &[&Spec],
    ) -> Result<(), Rejection> {
        let given =
            |spec: &Spec| spec.nics.iter().filter_map(|nic| nic.mac).collect::<BTreeSet<_>>();
        let own = self.vms.get(&id).map(|vm| self.macs_of(vm)).unwrap_or_default();
        let new = &given(spec) - &own;
        if new.is_empty() {
            return Ok(());
        }
        let existing = self.vms.values().map(|vm| (self.macs_of(vm), &vm.spec.name));
        let mut all = existing.chain(requested.iter().map(|spec| (given(spec), &spec.name)));
        match all.find_map(|(macs, vm)| Some((*macs.intersection(&new).next()?, vm))) {
            None => Ok(()),
            Some((mac, other)) => Err(Rejection::conflict(format!(
                "VM {}: the MAC address {mac} belongs to VM {other}; give another one, or leave out `mac=` to \
                 have one generated",
                spec.name
            ))),
        }
    }

    /// Each MAC address that several VMs have, with their names.
    pub fn shared_macs(&self) -> BTreeMap<Mac, Vec<String>> {
        let mut users: BTreeMap<Mac, Vec<String>> = BTreeMap::new();
        for vm in self.vms.values() {
            for mac in self.macs_of(vm) {
                users.entry(mac).or_default().push(vm.spec.name.clone());
            }
        }
        users.retain(|_, names| names.len() > 1);
        users
    }
}

/// The pairs of disk uses that conflict: both use the same file, and at least one writes to it. Each pair is in the
/// order of `uses`. `identities` holds the file identity that one node reported for each path; an empty identity is
/// unknown.
pub fn conflicts<'a>(
    uses: &'a [DiskUse],
    identities: &[String],
) -> Vec<(&'a DiskUse, &'a DiskUse)> {
    let mut by_file: BTreeMap<&str, Vec<&DiskUse>> = BTreeMap::new();
    for (used, identity) in uses.iter().zip(identities).filter(|(_, it)| !it.is_empty()) {
        by_file.entry(identity).or_default().push(used);
    }
    let mut pairs = Vec::new();
    // Skip files that no VM writes, because thousands of VMs may share a read-only image.
    for users in by_file.values().filter(|users| users.iter().any(|it| !it.read_only)) {
        for (index, first) in users.iter().enumerate() {
            let clashes = |second: &&&DiskUse| {
                let is_same_disk = (first.vm, &first.path) == (second.vm, &second.path);
                !(is_same_disk || first.read_only && second.read_only)
            };
            pairs.extend(users[index + 1..].iter().filter(clashes).map(|second| (*first, *second)));
        }
    }
    pairs
}

#[cfg(test)]
mod tests {
    use bellwether_types::VmPatch;
    use bellwether_types::vm::NicSpec;

    use super::*;
    use crate::command::Change;
    use crate::tests::model::Model;
    use crate::{HardwareChange, Outcome, TaskKind};

    const MAC: &str = "02:00:5e:10:00:01";

    fn nic() -> NicSpec {
        format!("bridge=br0,mac={MAC}").parse().unwrap()
    }

    fn add_nic(model: &mut Model, vm: VmId) {
        let (hardware, patch) = (vec![HardwareChange::AddNic(nic())], VmPatch::default());
        assert_eq!(
            model.apply(Change::Reconfigure { vm, name: None, patch, hardware }),
            Outcome::Done
        );
    }

    #[test]
    fn an_address_is_taken_as_soon_as_a_change_is_pending() {
        let mut model = Model::new(1);
        let (a, b) = (model.create("a"), model.create("b"));
        model.begin(a, TaskKind::Start);
        model.settle(3);
        let spec = model.state.vms[&b]
            .spec
            .clone()
            .map(|it| bellwether_types::vm::VmSpec { nics: vec![nic()], ..it });
        assert_eq!(model.state.check_macs_free(b, &spec, &[]), Ok(()));
        assert!(model.state.check_macs_free(b, &spec, &[&spec]).is_err(), "it is requested");
        add_nic(&mut model, a);
        assert!(model.state.vms[&a].spec.nics.is_empty());
        let refusal = model.state.check_macs_free(b, &spec, &[]).unwrap_err().text;
        assert!(refusal.contains(&format!("{MAC} belongs to VM a")), "{refusal}");
    }

    #[test]
    fn a_log_with_one_address_in_two_vms_still_applies_and_both_stay_editable() {
        let mut model = Model::new(1);
        let (a, b) = (model.create("a"), model.create("b"));
        add_nic(&mut model, a);
        assert!(model.state.shared_macs().is_empty());
        add_nic(&mut model, b);
        let shared = model.state.shared_macs();
        assert_eq!(shared, [(MAC.parse().unwrap(), vec!["a".into(), "b".into()])].into());
        assert_eq!(model.state.check_macs_free(b, &model.state.vms[&b].spec, &[]), Ok(()));
    }

    #[test]
    fn two_paths_of_one_file_conflict_unless_both_only_read() {
        let mut model = Model::new(1);
        let (a, b) = (model.create("a"), model.create("b"));
        let count = |disks: [(VmId, &str, bool, &str); 2]| {
            let uses = disks.map(|(vm, path, read_only, _)| DiskUse {
                vm,
                vm_name: String::new(),
                path: path.into(),
                read_only,
            });
            conflicts(&uses, &disks.map(|disk| disk.3.to_owned())).len()
        };
        assert_eq!(count([(a, "/x", false, "1"), (b, "/link", true, "1")]), 1);
        assert_eq!(count([(a, "/x", false, "1"), (a, "/link", false, "1")]), 1);
        assert_eq!(count([(a, "/x", true, "1"), (b, "/link", true, "1")]), 0);
        assert_eq!(count([(a, "/x", false, "1"), (a, "/x", true, "1")]), 0, "a pending change");
        assert_eq!(count([(a, "/x", false, "1"), (b, "/y", false, "2")]), 0);
        assert_eq!(count([(a, "/x", false, ""), (b, "/y", false, "")]), 0);
    }
}
