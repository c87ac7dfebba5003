//! Creates, configures and removes replications.

use std::collections::BTreeMap;

use bellwether_types::size::describe;
use bellwether_types::{Arbiter, VmId};

use super::limits::{check_count, check_id, check_vms, reason};
use super::{Update, Updated, about, info, warn};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection, RejectionKind};
use crate::dr::{Automatic, ReplicaVm, Replication, Role, Settings};
use crate::state::{Level, State, Vm};
use crate::storage::catalog::check_name;
use crate::tasks::task::TaskKind;
use crate::vm::hardware;

/// The most replications per paired site. The limit is per site, so that one site cannot exhaust it for the others.
const REPLICATIONS_MAX: usize = 4_096;

impl State {
    pub(super) fn create_replication(&mut self, at: u64, mut new: Replication) -> Applied {
        check_id(&new.id)?;
        if let Some(old) = self.dr.replications.get(&new.id) {
            let is_repeated = (old.peer, old.is_home) == (new.peer, new.is_home)
                && old.vms.keys().eq(new.vms.keys())
                && !matches!(old.role, Role::Removing { .. });
            let text = format!("a replication with the ID {} already exists", new.id);
            return if is_repeated {
                Ok(Outcome::Unchanged)
            } else {
                Err(Rejection::new(RejectionKind::AlreadyExists, text))
            };
        }
        if new.is_home {
            new.vms.values_mut().for_each(|vm| vm.files.clear());
        }
        self.check_new_replication(&new)?;
        let (name, site) = (&new.name, self.site_name(new.peer));
        let text = if new.is_home {
            format!("replication of {name} to site {site} was enabled")
        } else {
            format!("site {site} has begun to replicate {name} to this site")
        };
        self.event(at, Level::Info, about(&new), text);
        self.index.add_replication(&new);
        self.dr.replications.insert(new.id.clone(), new);
        Ok(Outcome::Done)
    }

    fn check_new_replication(&self, new: &Replication) -> Result<(), Rejection> {
        let site = &self.paired(new.peer)?.name;
        check_settings(&new.name, &new.settings)?;
        check_vms(&new.vms)?;
        let with_site = || self.dr.replications.values().filter(|it| it.peer == new.peer);
        check_count("replications with one site", with_site().count() + 1, REPLICATIONS_MAX)?;
        for (id, vm) in &new.vms {
            if new.is_home {
                self.check_replicable(*id)?
            } else {
                self.check_foreign(*id, &vm.name)?
            }
        }
        if with_site().any(|it| it.name == new.name) {
            let text = format!(
                "a replication named {} with site {site} already exists; give a group with another name",
                new.name
            );
            return Err(Rejection::new(RejectionKind::AlreadyExists, text));
        }
        match new.seed_repository.as_str() {
            "" => {}
            name if new.is_home => check_name("repository", name)?,
            name => {
                check_name("repository", name)?;
                self.repository(name)?;
            }
        }
        self.check_files(new)?;
        self.check_site_quota(new)
    }

    pub(super) fn check_replicable(&self, id: VmId) -> Result<(), Rejection> {
        let no_vm = || Rejection::not_found(format!("there is no VM {id}"));
        let vm = self.vms.get(&id).ok_or_else(no_vm)?;
        let name = &vm.spec.name;
        if let Some(other) = self.replication_of(id) {
            let text = format!(
                "VM {name} is already in replication {0}; see `bell replication status {0}`",
                other.name
            );
            return Err(Rejection::new(RejectionKind::AlreadyExists, text));
        }
        let task = vm.task.and_then(|id| self.tasks.get(&id));
        if task.is_some_and(|task| task.kind == TaskKind::Delete) {
            return Err(Rejection::conflict(format!("VM {name} is being deleted")));
        }
        vm.check_not_restoring("replicate")
    }

    /// Refuses a VM ID that another site has sent if the ID is already in use here. Otherwise that site could take over
    /// a local VM by naming its ID. The error reveals nothing about the local VM.
    pub(super) fn check_foreign(&self, id: VmId, name: &str) -> Result<(), Rejection> {
        if self.vms.contains_key(&id) || self.replication_of(id).is_some() {
            let text = format!(
                "the receiving site already has a VM or replica with the ID of VM {name}; delete that first"
            );
            return Err(Rejection::new(RejectionKind::AlreadyExists, text));
        }
        Ok(())
    }

    /// Checks each file that is new to a replica: it must be on a known storage, and must not belong to another VM.
    pub(super) fn check_files(&self, new: &Replication) -> Result<(), Rejection> {
        let old = self.dr.replications.get(&new.id);
        let is_known = |path: &str| old.is_some_and(|old| old.files().any(|it| it.path == path));
        for (id, vm) in &new.vms {
            for (name, file) in vm.files.iter().filter(|(_, file)| !is_known(&file.path)) {
                if !file.storage.is_empty() {
                    self.storage(&file.storage)?;
                }
                if self.users_of(&file.path).any(|user| user.id != *id) {
                    return Err(Rejection::conflict(format!(
                        "another VM at the receiving site uses the replica's file for {name} of VM {}; remove that \
                         disk from it",
                        vm.name
                    )));
                }
            }
        }
        Ok(())
    }

    /// Checks a replica against its site's quota. A replica that does not grow is accepted even if the quota was
    /// lowered below the current usage.
    pub(super) fn check_site_quota(&self, new: &Replication) -> Result<(), Rejection> {
        let site = self.paired(new.peer)?;
        let before = self.dr.replications.get(&new.id).map_or(0, |old| self.used_bytes(old));
        let after = self.used_bytes(new);
        if site.quota_bytes == 0 || after <= before {
            return Ok(());
        }
        let total = self.site_used_bytes(new.peer).saturating_add(after - before);
        if total <= site.quota_bytes {
            Ok(())
        } else {
            Err(Rejection::conflict(format!(
                "with {}, the disks and journals of site {} would take {}, which exceeds its quota of {}; raise the \
                 quota at the receiving site, or make the journal smaller",
                new.name,
                site.name,
                describe(total),
                describe(site.quota_bytes)
            )))
        }
    }

    pub(super) fn forget_replication(&mut self, at: u64, id: &str) -> Applied {
        let old = self.replication(id)?.clone();
        let kept = || old.vms.keys().filter_map(|vm| self.vms.get(vm));
        let notices: Vec<_> = match old.role {
            Role::Removing { keeps_vms: true } => Vec::new(),
            Role::Removing { .. } if kept().all(|vm| self.outlives_replica(vm)) => {
                kept().map(|vm| (vm.id, kept_for_checkpoints(vm))).collect()
            }
            _ => {
                let text = format!("the removal of replication {} is not complete", old.name);
                return Err(Rejection::conflict(text));
            }
        };
        for (vm, text) in notices {
            self.event(at, Level::Warn, EventSubject::vm(vm), text);
        }
        self.dr.replications.remove(id);
        self.index.remove_replication(&old);
        let site = self.site_name(old.peer);
        let text = format!("replication {} with site {site} was removed", old.name);
        self.event(at, Level::Info, about(&old), text);
        Ok(Outcome::Done)
    }
}

impl Update<'_> {
    pub(super) fn announced(&mut self) -> Updated {
        // The other site makes the first copy from the backup repository by itself. So once that site has been told
        // about the replication, this site no longer needs the repository's name.
        if !std::mem::replace(&mut self.replication.is_announced, true) {
            self.replication.seed_repository.clear();
        }
        Ok(None)
    }

    pub(super) fn seeded(&mut self) -> Updated {
        self.replication.seed_repository.clear();
        info(format!("the seeding of the replica of {} has ended", self.name))
    }

    pub(super) fn configure(
        &mut self,
        generation: u64,
        name: String,
        settings: Settings,
        is_paused: bool,
    ) -> Updated {
        self.check_generation(generation)?;
        check_settings(&name, &settings)?;
        let replication = &mut self.replication;
        let text = match (replication.is_paused, is_paused) {
            (false, true) => format!("replication {name} was paused"),
            (true, false) => format!("replication {name} was resumed"),
            _ => format!("the settings of replication {name} were changed"),
        };
        (replication.name, replication.settings, replication.is_paused) =
            (name, settings, is_paused);
        self.state.check_site_quota(replication)?;
        info(text)
    }

    pub(super) fn set_automatic(
        &mut self,
        generation: u64,
        automatic: Option<Automatic>,
    ) -> Updated {
        self.check_generation(generation)?;
        self.replication.automatic = automatic;
        let Self { state, replication, name, .. } = &*self;
        let Some(Automatic { witness, .. }) = automatic else {
            return info(format!("the failover of {name} is now manual"));
        };
        if witness == replication.peer {
            return Err(Rejection::invalid(format!("the witness of {name} must be a third site")));
        }
        if replication.owns() && !replication.joining.is_empty() {
            let text = format!("cannot set a witness for {name}: {}", self.still_joining());
            return Err(Rejection::conflict(text));
        }
        let witness = &state.paired(witness)?.name;
        let owned = replication.vms.keys().filter(|vm| replication.may_run(**vm));
        let is_unfenced = |vm: &&Vm| {
            vm.arbiter != Arbiter::Lease
                || hardware::changed(vm, &vm.changes).arbiter != Arbiter::Lease
        };
        if let Some(vm) = owned.filter_map(|id| state.vms.get(id)).find(is_unfenced) {
            return Err(Rejection::conflict(format!(
                "automatic failover needs the lease arbiter, so that a site that is cut off stops its VMs; run \
                 `bell vm set {} --arbiter lease`, and stop and start the VM",
                vm.spec.name
            )));
        }
        info(format!("the failover of {name} is now automatic, with site {witness} as its witness"))
    }

    pub(super) fn set_files(&mut self, generation: u64, vms: BTreeMap<VmId, ReplicaVm>) -> Updated {
        self.check_generation(generation)?;
        if self.replication.role != Role::Replica {
            return Err(self.wrong_role("receive"));
        }
        self.replace_files(vms)?;
        self.state.check_files(&self.replication)?;
        self.state.check_site_quota(&self.replication)?;
        Ok(None)
    }

    pub(super) fn replace_files(
        &mut self,
        vms: BTreeMap<VmId, ReplicaVm>,
    ) -> Result<(), Rejection> {
        check_vms(&vms)?;
        if !vms.keys().eq(self.replication.vms.keys()) {
            let text = format!("the VMs of replication {} cannot change", self.name);
            return Err(Rejection::invalid(text));
        }
        self.replication.vms = vms;
        Ok(())
    }

    pub(super) fn note_rpo(&mut self, is_missed: bool, why: &str) -> Updated {
        self.replication.is_rpo_missed = is_missed && self.replication.owns();
        let Self { name, site, .. } = &*self;
        if self.replication.is_rpo_missed {
            warn(format!("replication {name} to site {site} misses its RPO: {}", reason(why)))
        } else {
            info(format!("replication {name} to site {site} meets its RPO again"))
        }
    }

    pub(super) fn disable(&mut self) -> Updated {
        match self.replication.role {
            Role::Owner => self.replication.role = Role::Disabling,
            Role::Disabling | Role::Removing { .. } => {}
            _ => return Err(self.wrong_role("disable the replication of")),
        }
        info(format!("replication {} is being disabled", self.name))
    }

    pub(super) fn remove(&mut self, generation: u64) -> Updated {
        self.check_generation(generation)?;
        let keeps_vms = match self.replication.role.clone() {
            Role::Removing { .. } => return Ok(None),
            // The other site may have taken the VMs over. Only a failover by an operator can decide that they stay
            // here.
            Role::Surrendered { .. } => return Err(self.wrong_role("disable the replication of")),
            Role::Switching { ran } => {
                self.replication.to_resume = ran;
                true
            }
            Role::Owner | Role::Disabling => true,
            // The replica's files are the only current copy of the disks, and are not attached to a VM yet.
            Role::Arriving { .. } => return Err(self.wrong_role("disable the replication of")),
            Role::Leaving { .. } | Role::Replica => false,
        };
        let (state, replication) = (self.state, &mut self.replication);
        replication.role = Role::Removing { keeps_vms };
        (replication.is_unconfirmed, replication.automatic, replication.prepared) =
            (false, None, None);
        // Removing the replication deletes every file in `files`. So drop from `files` each one that is a managed
        // volume or is used by a VM at this site.
        let is_disk = |path: &str| {
            state.catalog.volumes.contains_key(path) || state.users_of(path).next().is_some()
        };
        for vm in replication.vms.values_mut() {
            vm.files.retain(|_, file| !is_disk(&file.path));
        }
        Ok(None)
    }
}

fn kept_for_checkpoints(vm: &Vm) -> String {
    format!(
        "VM {} is no longer replicated, and stays here, stopped, because its checkpoints ({}) exist nowhere else. It \
         has the addresses of the VM at the other site; delete it once you no longer need them",
        vm.spec.name,
        Vec::from_iter(vm.checkpoint_names()).join(", ")
    )
}

fn check_settings(name: &str, settings: &Settings) -> Result<(), Rejection> {
    check_name("replication", name)?;
    settings.problem().map_or(Ok(()), |problem| Err(Rejection::invalid(problem)))
}
