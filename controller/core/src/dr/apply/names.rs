//! Keeps recovery plans and replications attached to the right VMs when VMs are renamed.

use std::collections::BTreeMap;

use bellwether_types::VmId;

use crate::dr::{Plan, Role};
use crate::state::State;
use crate::version;

impl State {
    /// Resolves each VM name in a plan to its current ID. A name that matches no VM now is looked up again when the
    /// plan runs.
    pub(super) fn bound(&self, plan: Plan) -> Plan {
        let bind = |name: &str| Some((name.to_owned(), self.find_replicated_vm(name).ok()?.1));
        let mut vms = BTreeMap::from_iter(plan.vm_names().filter_map(bind));
        // The plan's addresses are keyed by the VM name without the `SITE/` prefix. VMs of different sites can share
        // such a name, so look it up only among the plan's VMs.
        for name in plan.addressed_names() {
            let is_it = |id: &VmId| self.replicated_name(*id) == Some(name);
            let found = vms.values().copied().find(is_it);
            vms.extend(found.map(|id| (name.to_owned(), id)));
        }
        Plan { vms, ..plan }
    }

    /// For the upgrade to cluster version 3: resolves the VM names in recovery plans to IDs, and updates the VM names
    /// in the replications that this site owns. Below that version, both keep a renamed VM's original name.
    pub(crate) fn bind_replicated_names(&mut self) {
        let plans = std::mem::take(&mut self.dr.plans).into_iter();
        self.dr.plans = plans.map(|(name, plan)| (name, self.bound(plan))).collect();
        for replication in self.dr.replications.values_mut().filter(|it| it.owns()) {
            for (id, member) in &mut replication.vms {
                if let Some(vm) = self.vms.get(id) {
                    member.name.clone_from(&vm.spec.name);
                }
            }
        }
    }

    /// Whether `vm` is this site's stopped copy of a VM that has this name at its owner site. The copy can take no
    /// other name.
    pub fn may_rename_copy(&self, vm: VmId, name: &str) -> bool {
        self.version >= version::COPY_NAMES
            && self.replication_of(vm).is_some_and(|it| it.role == Role::Replica)
            && self.replicated_name(vm) == Some(name)
    }

    /// Renames a VM in its replication. A replication that is named after its only VM is renamed too, unless the new
    /// name is taken. The replica site learns both names from the data that the owner sends.
    pub(crate) fn rename_replicated_vm(&mut self, vm: VmId, name: &str) {
        if self.version < version::BY_ID {
            return;
        }
        let owned = self.replication_of(vm).filter(|it| it.may_run(vm));
        let Some(mut replication) = owned.cloned() else { return };
        let mut with_site = self.dr.replications.values().filter(|it| it.peer == replication.peer);
        let follows = replication.vms.len() == 1 && with_site.all(|it| it.name != name);
        let Some(member) = replication.vms.get_mut(&vm) else { return };
        if follows && replication.name == member.name {
            name.clone_into(&mut replication.name);
        }
        name.clone_into(&mut member.name);
        self.dr.replications.insert(replication.id.clone(), replication);
    }
}
