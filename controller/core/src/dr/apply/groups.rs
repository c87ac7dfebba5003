//! Adds VMs to a consistency group.
//!
//! ```text
//!   owner:     AddVms --------------------------------------------------> Joined
//!                 \ ExtendReplica                                        / the point is acknowledged
//!   replica:       AddVms ---- a point with the VMs is durable ---> Joined
//! ```
//!
//! A failover takes over only the VMs for which the replica site has committed `Joined`. That site's `PeerView` lists
//! these VMs. From the list, the old owner site learns which of the newly added VMs to stop, and which to keep.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::VmId;

use super::limits::{check_vms, reason};
use super::{Update, Updated, info, warn};
use crate::command::Rejection;
use crate::dr::{ReplicaVm, Role};

impl Update<'_> {
    pub(super) fn add_vms(
        &mut self,
        generation: u64,
        mut vms: BTreeMap<VmId, ReplicaVm>,
    ) -> Updated {
        self.check_generation(generation)?;
        vms.retain(|id, _| !self.replication.vms.contains_key(id));
        if vms.is_empty() {
            return Ok(None);
        }
        match self.replication.role {
            Role::Owner => {
                self.check_extensible()?;
                vms.keys().try_for_each(|id| self.state.check_replicable(*id))?;
                vms.values_mut().for_each(|vm| vm.files.clear());
            }
            Role::Replica => {
                vms.iter().try_for_each(|(id, vm)| self.state.check_foreign(*id, &vm.name))?;
            }
            _ => return Err(self.wrong_role("add a VM to")),
        }
        let added = BTreeSet::from_iter(vms.keys().copied());
        self.replication.joining.extend(&added);
        self.replication.vms.extend(vms);
        check_vms(&self.replication.vms)?;
        self.state.check_files(&self.replication)?;
        if self.replication.role == Role::Replica {
            self.state.check_site_quota(&self.replication)?;
        }
        info(format!("replication {} is making the first copy of {}", self.name, self.list(&added)))
    }

    fn check_extensible(&self) -> Result<(), Rejection> {
        let Self { replication: it, name, site, .. } = self;
        let why = if !it.is_announced || it.is_unconfirmed {
            format!("site {site} has not answered yet; wait until it has")
        } else if it.is_paused {
            format!("it is paused; run `bell replication resume {name}` first")
        } else if !it.joining.is_empty() {
            self.still_joining()
        } else if it.automatic.is_some() {
            // Refuse, because the witness site would not know which VMs its vote covers.
            format!(
                "its failover is automatic; run `bell replication set {name} --no-witness`, add the VM, and set \
                 the witness again"
            )
        } else {
            return Ok(());
        };
        Err(Rejection::conflict(format!("cannot add a VM to {name}: {why}")))
    }

    pub(super) fn still_joining(&self) -> String {
        let vms = self.list(&self.replication.joining);
        format!("the first copy of {vms} is not complete; wait for that")
    }

    pub(super) fn joined(&mut self, generation: u64, vms: &BTreeSet<VmId>) -> Updated {
        self.check_generation(generation)?;
        let joined = vms & &self.replication.joining;
        self.replication.joining.retain(|vm| !joined.contains(vm));
        info(format!("the recovery points of {} now include {}", self.name, self.list(&joined)))
    }

    pub(super) fn withdraw(&mut self, generation: u64, vms: &BTreeSet<VmId>, why: &str) -> Updated {
        self.check_generation(generation)?;
        let withdrawn = vms & &self.replication.joining;
        let text = format!(
            "replication {} continues without {}: {}",
            self.name,
            self.list(&withdrawn),
            reason(why)
        );
        self.replication.joining.retain(|vm| !withdrawn.contains(vm));
        self.replication.vms.retain(|vm, _| !withdrawn.contains(vm));
        warn(text)
    }

    /// Refuses a failover if `vms`, the VMs in the recovery point, lack a member of the group. That member could never
    /// be created at this site.
    pub(super) fn check_members(&self, vms: &BTreeSet<VmId>) -> Result<(), Rejection> {
        let lacking = BTreeSet::from_iter(self.replication.joined().filter(|vm| !vms.contains(vm)));
        if vms.is_empty() || lacking.is_empty() {
            Ok(())
        } else {
            Err(Rejection::conflict(format!(
                "the recovery point lacks {}; choose a newer one",
                self.list(&lacking)
            )))
        }
    }

    /// Formats the names of these members of the group for a message.
    pub(super) fn list(&self, vms: &BTreeSet<VmId>) -> String {
        let members = vms.iter().filter_map(|id| self.replication.vms.get(id));
        Vec::from_iter(members.map(|vm| format!("VM {}", vm.name))).join(", ")
    }
}
