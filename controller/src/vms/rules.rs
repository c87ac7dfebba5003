//! RPCs that change VM rules and cluster settings, and lift a node's quarantine.

use bellwether_core::command::Change;
use bellwether_core::placement::affinity::Groups;
use bellwether_core::placement::planner;
use bellwether_core::placement::returns::PlacementChange;
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::vm::hardware::changed;
use bellwether_core::vm::hardware::drives::{cd_in, disk_on, has_drive_for, lacks_nvram};
use bellwether_core::{HardwareChange, Outcome, TaskKind, Vm, ruled};
use bellwether_proto::{restart_policy, rules, v1};
use bellwether_types::vm::{DiskBus, Revision, Spec};
use bellwether_types::{NodeId, VmId, VmPatch, VmRules};
use tonic::Status;

use crate::base::commit::{commit, refusal};
use crate::scope::handler::AdminApi;
use crate::storage::new_volumes::NewVolumes;
use crate::tasks::Running;

/// The warning for a running VM that has gained vCPUs which its guest is unlikely to use.
fn unused_vcpus_warning(before: &Spec, now: &Spec) -> Option<String> {
    let is_ignored = now.options.hardware.hyperv && now.ext.revision < Revision::Third;
    if now.vcpus <= before.vcpus || !is_ignored {
        return None;
    }
    let name = &now.name;
    Some(format!(
        "Windows ignores the vCPUs added to VM {name}, because its machine revision is below 3; run \
         `bell vm set {name} --machine pc-1.3`, then shut the VM down and start it"
    ))
}

impl AdminApi {
    /// Changes a VM's settings. For a running VM, a task hotplugs disks and NICs immediately.
    pub async fn set_vm(
        &self,
        request: v1::SetVmRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        let mut new = NewVolumes::new(&self.controller);
        let changed = self.change_vm(request, by, &mut new).await;
        new.settle(changed).await
    }

    /// Applies the requested changes to a VM. If they make an NVRAM disk necessary, its volume is added to `new`.
    async fn change_vm(
        &self,
        request: v1::SetVmRequest,
        by: String,
        new: &mut NewVolumes,
    ) -> Result<v1::VmReply, Status> {
        let vm = self.find_vm(&request.vm)?;
        let mut changes = request.changes.unwrap_or_default();
        let affinity = self.affinity(&mut changes)?;
        let target = changes.memory_target_mib;
        let patch = self.patch(changes)?;
        let mut hardware = self.hardware_changes(&vm, request.hardware.unwrap_or_default())?;
        self.check_allowed(&vm, patch.clone(), affinity.as_ref(), &hardware)?;
        let name = Some(request.name).filter(|name| !name.is_empty());
        let _name = match &name {
            Some(name) => Some(Running::reserve_name(&self.controller, name).await?),
            None => None,
        };
        let mut _requested = None;
        if !hardware.is_empty() {
            let spec = vm.spec_with(&hardware).map_err(refusal)?;
            self.inspect(&spec, Some(&vm.spec)).await?;
            _requested = Some(self.check_unshared(vm.id, &spec).await?);
            // Add an NVRAM disk only if the VM had none. If a request removes the existing NVRAM disk, it is refused,
            // rather than the VM getting an empty replacement.
            let had_nvram = changed(&vm, &vm.changes).spec.disk_on(DiskBus::Nvram).is_some();
            if lacks_nvram(&spec) && !had_nvram {
                let path = self.write_nvram(new, &vm).await?;
                hardware.push(HardwareChange::AddDisk(disk_on(DiskBus::Nvram, path)));
            }
        }
        let target = target.map(|mib| Some(mib).filter(|mib| *mib > 0));
        hardware.extend(target.map(HardwareChange::MemoryTarget));
        let id = vm.id;
        let runs = vm.place.runner().is_some();
        let plugs = runs && hardware.iter().any(|change| change.is_pluggable(&vm));
        let plug = plugs.then_some(TaskRequest { vm: id, kind: TaskKind::Plug, node: None, by });
        let change = match (affinity.filter(|groups| *groups != vm.profile.affinity), plug) {
            (Some(affinity), plug) => Change::Placement(PlacementChange::Reconfigure {
                vm: id,
                affinity,
                name,
                patch,
                hardware,
                plug,
            }),
            (None, Some(request)) => Change::ReconfigureNow { request, name, patch, hardware },
            // Use `SetVm` where it is enough, because controllers of the previous release also know that command.
            _ if name.is_none() && hardware.is_empty() => Change::SetVm { vm: id, patch },
            _ => Change::Reconfigure { vm: id, name, patch, hardware },
        };
        let task = match commit(&self.controller, change).await? {
            Outcome::Task(task) => task.0,
            _ => 0,
        };
        let size = |vm: &Vm| (vm.spec.vcpus, vm.spec.memory_mib);
        if runs && self.controller.state().vms.get(&id).map(size) != Some(size(&vm)) {
            super::guests::sync_now(&self.controller, id).await;
        }
        let mut reply = self.settings_reply(&vm, task)?;
        if runs && let Some(now) = self.controller.state().vms.get(&id) {
            reply.notes.extend(unused_vcpus_warning(&vm.spec, &now.spec));
        }
        Ok(reply)
    }

    fn hardware_changes(
        &self,
        vm: &Vm,
        mut wanted: v1::HardwareChanges,
    ) -> Result<Vec<HardwareChange>, Status> {
        let cds = [(wanted.cdrom.take(), false), (wanted.second_cdrom.take(), true)];
        let next = changed(vm, &vm.changes);
        wanted
            .set_disks
            .iter()
            .try_for_each(|it| super::hardware::check_sector_size(&next.spec, it))?;
        let state = self.controller.state();
        if !wanted.machine.is_empty() && wanted.machine_revision == 0 {
            let has_hyperv = wanted.hyperv.unwrap_or(next.spec.options.hardware.hyperv);
            let revision = next.spec.ext.revision.max(state.default_revision(has_hyperv));
            wanted.machine_revision = revision.number();
        }
        self.scope.resolve_networks(&state, &mut wanted.add_nics)?;
        self.scope.resolve_networks(&state, &mut wanted.set_nics)?;
        super::hardware::recall_sector_sizes(&state, &mut wanted.add_disks);
        let mut changes = super::hardware::changes(wanted)?;
        let machine = changed(&next, &changes).spec;
        if changes.contains(&HardwareChange::UpdateFirmware) {
            super::hardware::check_keeps_firmware(&machine)?;
        }
        let mut of_cds = Vec::new();
        for (cd, is_second) in cds {
            let Some(cd) = cd else { continue };
            let path = self.cd_path(cd)?;
            // One request may eject a CD and remove its drive.
            if path.is_some() || !has_drive_for(&next.spec, is_second) {
                super::drives::check_drive(&machine, is_second)?;
            }
            let other = cd_in(&vm.spec, !is_second).filter(|_| vm.place.runner().is_some());
            if other.is_some_and(|cd| Some(cd.path) == path) {
                return Err(Status::failed_precondition(
                    "that CD is in the other drive; eject it first with `bell vm cdrom eject`",
                ));
            }
            of_cds.extend(vm.cd_changes(path.as_deref(), is_second));
        }
        // Eject first, because a CD may move to the other drive.
        of_cds.sort_by_key(|it| !matches!(it, HardwareChange::RemoveDisk(_)));
        changes.extend(of_cds);
        Ok(changes)
    }

    /// Checks that the caller may make these changes, before any node is asked about the files that they name.
    fn check_allowed(
        &self,
        vm: &Vm,
        patch: VmPatch,
        affinity: Option<&Groups>,
        wanted: &[HardwareChange],
    ) -> Result<(), Status> {
        let mut next = ruled(vm, patch);
        next.profile.affinity.clone_from(affinity.unwrap_or(&vm.profile.affinity));
        self.controller.state().check_settings_last(vm, &next).map_err(refusal)?;
        let spec = next.spec_with(wanted).map_err(refusal)?;
        let arbiter = changed(vm, &[vm.changes.as_slice(), wanted].concat()).arbiter;
        let after = Vm { spec, arbiter, changes: Vec::new(), ..next };
        self.scope.check_vm(&self.controller.state(), Some(vm), &after)
    }

    /// The rules of a VM that is to be created.
    pub fn rules(&self, changes: v1::VmChanges) -> Result<VmRules, Status> {
        let mut rules = VmRules::default();
        rules.change(self.patch(changes)?);
        Ok(rules)
    }

    /// Resolves the names in a request to IDs, and parses its keywords.
    fn patch(&self, changes: v1::VmChanges) -> Result<VmPatch, Status> {
        let restart = Some(changes.restart).filter(|word| !word.is_empty()).map(restart_policy);
        let owners = changes.possible_owners.map(|names| self.nodes_named(&names)).transpose()?;
        let preferred = changes.preferred_owners.map(|names| self.nodes_named(&names));
        Ok(VmPatch {
            possible_owners: owners.map(|nodes| nodes.into_iter().collect()),
            priority: changes.priority,
            restart: restart.transpose()?,
            preferred_owners: preferred.transpose()?,
            failback: rules::failback(&changes.failback)?,
            anti_affinity: changes.anti_affinity.map(rules::groups).transpose()?,
            start_after: changes.start_after.map(|names| self.vms_named(&names)).transpose()?,
            restart_limit: changes.restart_limit.map(rules::restart_limit),
            pre_copy: rules::pre_copy(&changes.pre_copy)?,
            downtime_ms: changes.downtime_ms,
        })
    }

    fn nodes_named(&self, names: &v1::NodeNames) -> Result<Vec<NodeId>, Status> {
        if !names.nodes.is_empty() && !self.scope.sees_nodes() {
            self.scope.check_may_place()?;
        }
        names.nodes.iter().map(|name| Ok(self.find_node(name)?.id)).collect()
    }

    fn vms_named<C: FromIterator<VmId>>(&self, names: &v1::VmNames) -> Result<C, Status> {
        names.vms.iter().map(|name| Ok(self.find_vm(name)?.id)).collect()
    }

    /// Before creating a VM that is to start at once, checks that it would be admitted. The start checks again, and
    /// only that check is authoritative.
    pub fn admit(&self, vm: &Vm) -> Result<(), Status> {
        planner::admit(&self.controller.state(), vm).map_err(Status::failed_precondition)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vcpus_that_windows_would_ignore_have_a_warning() {
        let disks = vec![v1::Disk { path: "/a".into(), format: "raw".into(), ..<_>::default() }];
        let message =
            v1::VmSpec { name: "win".into(), vcpus: 1, memory_mib: 4096, disks, ..<_>::default() };
        let before = crate::vms::os::completed(message, "windows", Revision::Second).unwrap();
        let mut now = before.clone();
        assert_eq!(unused_vcpus_warning(&before, &now), None);
        now.vcpus = 2;
        assert!(unused_vcpus_warning(&before, &now).unwrap().contains("win --machine pc-1.3"));
        now.ext.revision = Revision::Third;
        assert_eq!(unused_vcpus_warning(&before, &now), None);
        now.ext.revision = Revision::Second;
        now.options.hardware.hyperv = false;
        assert_eq!(unused_vcpus_warning(&before, &now), None);
    }
}
