//! Checks that refuse operations on replicated VMs, and the invariants of disaster recovery.

use bellwether_types::{Arbiter, VmId};

use crate::command::Rejection;
use crate::dr::{ADDRESS_VALUE, Replication, Role, cannot_run};
use crate::invariants::BrokenInvariant;
use crate::state::{Desired, Place, State, Vm};
use crate::tasks::actor::Actor;
use crate::tasks::task::{TaskKind, TaskRequest};
use crate::vm::hardware::HardwareChange;

impl State {
    /// Refuses an action on a VM whose disks are a replica, or are about to become one.
    pub fn check_owned(&self, vm: VmId, action: &str) -> Result<(), Rejection> {
        if self.is_owned(vm) {
            return Ok(());
        }
        match self.barred(vm) {
            None => Ok(()),
            Some(why) => {
                Err(Rejection::conflict(format!("cannot {action} VM {}: {why}", self.vm_name(vm))))
            }
        }
    }

    /// Refuses new settings that would be replaced when the VM next arrives from the other site. Each site keeps its own
    /// owners, address, and start dependencies on VMs outside the replication.
    pub fn check_settings_last(&self, old: &Vm, new: &Vm) -> Result<(), Rejection> {
        let (Some(why), Some(replication)) = (self.why_away(old.id), self.replication_of(old.id))
        else {
            return Ok(());
        };
        let replicated_part = |vm: &Vm| {
            let mut vm = vm.clone();
            vm.spec.possible_owners.clear();
            vm.rules.preferred_owners.clear();
            vm.rules.start_after.retain(|other| replication.vms.contains_key(other));
            vm.profile.values.remove(ADDRESS_VALUE);
            vm
        };
        if replicated_part(old) == replicated_part(new) {
            return Ok(());
        }
        Err(Rejection::conflict(format!("cannot change VM {}: {why}", old.spec.name)))
    }

    pub(crate) fn check_replicated_task(&self, request: &TaskRequest) -> Result<(), Rejection> {
        let (Some(replication), Some(vm)) =
            (self.replication_of(request.vm), self.vms.get(&request.vm))
        else {
            return Ok(());
        };
        let name = &vm.spec.name;
        match request.kind {
            TaskKind::Start | TaskKind::Restore => {
                // A start that the cluster requested is not refused: it waits until this site may run the VM, and the
                // VM shows the reason meanwhile.
                let may_wait = request.actor() == Actor::Cluster
                    && (vm.desired == Desired::Running || replication.may_run(vm.id));
                if may_wait {
                    return Ok(());
                }
                match self.barred_in(vm, Some(request.kind)) {
                    Some(why) => Err(Rejection::conflict(cannot_run(name, &why))),
                    None => Ok(()),
                }
            }
            TaskKind::Migrate => self.check_owned(vm.id, "migrate"),
            TaskKind::Delete if replication.role == (Role::Removing { keeps_vms: false }) => Ok(()),
            TaskKind::Delete => {
                let site = self.site_name(replication.peer);
                let place = if replication.may_run(vm.id) {
                    "this site".into()
                } else {
                    format!("site {site}")
                };
                Err(Rejection::conflict(format!(
                    "cannot delete VM {name}: it is replicated with site {site}; first run `bell replication \
                     disable {}` at {place}",
                    replication.name
                )))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn check_replicated_hardware(
        &self,
        vm: VmId,
        changes: &[HardwareChange],
    ) -> Result<(), Rejection> {
        if changes.is_empty() {
            return Ok(());
        }
        let Some(replication) = self.replication_of(vm) else {
            return Ok(());
        };
        self.check_owned(vm, "change")?;
        let leaves_lease = changes.contains(&HardwareChange::Arbiter(Arbiter::Storage));
        let why = match replication.role {
            Role::Switching { .. } => "its switchover is under way; wait for that",
            _ if leaves_lease && replication.automatic.is_some() => {
                "its automatic failover needs the lease arbiter; make the failover manual first"
            }
            _ => return Ok(()),
        };
        Err(Rejection::conflict(format!("cannot change VM {}: {why}", self.vm_name(vm))))
    }

    pub(crate) fn check_dr(&self) -> Result<(), BrokenInvariant> {
        for (id, replication) in self.dr.replications.iter() {
            if let Some(rule) = self.broken_rule(id, replication) {
                return Err(BrokenInvariant::Replication { name: replication.name.clone(), rule });
            }
        }
        Ok(())
    }

    fn broken_rule(&self, id: &str, it: &Replication) -> Option<&'static str> {
        let mut sites = it.automatic.iter().map(|it| it.witness).chain([it.peer]);
        if !sites.all(|site| self.dr.sites.contains_key(&site)) {
            return Some("names a site that is not paired");
        }
        let is_own = it.owns() || matches!(it.role, Role::Surrendered { .. });
        let is_removing = matches!(it.role, Role::Removing { .. });
        if !is_removing && is_own != it.is_own_generation(it.generation) {
            return Some("has a generation that does not match its role");
        }
        if it.prepared.is_some() && it.role != Role::Replica {
            return Some("has a final point, but is no replica");
        }
        if !it.joining.iter().all(|vm| it.vms.contains_key(vm)) {
            return Some("waits for the first copy of a VM that it does not have");
        }
        // A VM that this site does not own must not be running. The roles `Removing` and `Leaving` are exceptions,
        // because in them the site is still stopping the VM.
        let is_stopping = is_removing || matches!(it.role, Role::Leaving { .. });
        it.vms.keys().find_map(|vm| {
            let place = self.vms.get(vm).map(|vm| &vm.place);
            let may_be_running = matches!(place, Some(Place::Runner(_) | Place::Revoked(_)));
            if self.replication_of(*vm).is_none_or(|found| found.id != id) {
                Some("shares a VM with another")
            } else if it.may_run(*vm) {
                if place.is_none() && !is_removing {
                    Some("owns a VM that does not exist")
                } else {
                    None
                }
            } else if it.to_resume.contains(vm) || (may_be_running && !is_stopping) {
                Some("could run a VM that this site does not own")
            } else {
                None
            }
        })
    }
}
