//! Creates VMs from a replica, at the site that has become their owner.

use std::collections::BTreeMap;

use bellwether_types::VmId;

use super::limits::{check_counter, check_encoded, valid_tokens};
use super::{Update, Updated, info};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection, RejectionKind};
use crate::dr::{Encoded, Install, Memory, Replication, Role};
use crate::state::{Desired, Level, Place, State, Vm};
use crate::storage::catalog::{Volume, VolumeState, check_name};
use crate::tasks::actor::Actor;
use crate::tasks::task::{TaskKind, TaskRequest};
use crate::version;
use crate::vm::checkpoint::Checkpoint;
use crate::vm::hardware::{HardwareChange, drives};
use crate::vm::profile::Profile;

impl Update<'_> {
    pub(super) fn set_arrival_plan(&mut self, plan: Encoded) -> Updated {
        check_encoded("recovery plan", &plan)?;
        let may_arrive = matches!(
            self.replication.role,
            Role::Leaving { .. } | Role::Replica | Role::Arriving { .. }
        );
        if may_arrive {
            self.replication.arrival_plan = plan;
        }
        Ok(None)
    }

    pub(super) fn promoted(
        &mut self,
        generation: u64,
        restored: Encoded,
        base_tokens: BTreeMap<String, String>,
    ) -> Updated {
        self.check_generation(generation)?;
        check_encoded("recovery point", &restored)?;
        if !self.replication.owns() {
            return Err(self.wrong_role("promote"));
        }
        if let Role::Arriving { point, .. } = &mut self.replication.role
            && point.is_none()
        {
            *point = Some(restored);
            self.replication.base_tokens = valid_tokens(base_tokens);
        }
        Ok(None)
    }

    pub(super) fn arrived(&mut self, generation: u64) -> Updated {
        self.check_generation(generation)?;
        let it = &self.replication;
        match &it.role {
            Role::Arriving { installed, .. } if installed.len() == it.vms.len() => {}
            Role::Owner | Role::Switching { .. } | Role::Disabling => return Ok(None),
            _ => return Err(self.wrong_role("complete the arrival of")),
        }
        self.replication.role = Role::Owner;
        self.replication.arrival_plan.clear();
        info(format!("this site now owns {}, and replicates it to site {}", self.name, self.site))
    }
}

impl State {
    /// Creates a VM from its replica. If no node has capacity for it, it is still created, and waits like any other VM.
    pub(super) fn install(
        &mut self,
        at: u64,
        id: &str,
        generation: u64,
        mut new: Install,
    ) -> Applied {
        let mut replication = self.replication(id)?.clone();
        let (vm_id, site) = (new.id, self.site_name(replication.peer));
        let is_its = replication.generation == generation && replication.vms.contains_key(&vm_id);
        if is_its && replication.may_run(vm_id) {
            return Ok(Outcome::Unchanged);
        }
        let (Role::Arriving { point: Some(_), start, installed, .. }, true) =
            (&mut replication.role, is_its)
        else {
            let text = format!("VM {vm_id} is not arriving with generation {generation}");
            return Err(Rejection::conflict(text));
        };
        installed.insert(vm_id);
        new.start &= *start;
        let volumes = std::mem::take(&mut new.volumes);
        self.check_arriving_volumes(&volumes)?;
        let vm = self.arriving_vm(at, &replication, new)?;

        self.adopt_volumes(at, volumes);
        replication.vms.entry(vm_id).and_modify(|it| {
            it.files.clear();
            it.first_disks.clone_from(&vm.spec.disks);
        });
        let kind = if vm.place == Place::Stopped { TaskKind::Start } else { TaskKind::Restore };
        let (starts, name) = (vm.desired == Desired::Running, vm.spec.name.clone());
        self.dr.replications.insert(id.to_owned(), replication);
        self.vms.insert(vm_id, vm);
        self.event(
            at,
            Level::Info,
            EventSubject::vm(vm_id),
            format!("VM {name} has arrived from site {site}"),
        );
        if !starts {
            return Ok(Outcome::Done);
        }
        // In a switchover, the guest is paused until its task has run. So begin the task now instead of waiting for the
        // reconciler.
        let request = TaskRequest { vm: vm_id, kind, node: None, by: Actor::Cluster.into() };
        let because = format!("it has arrived from site {site}");
        Ok(self.begin_task(at, request, Some(because)).unwrap_or(Outcome::Done))
    }

    /// Builds and validates the record of a VM that arrives from the other site.
    fn arriving_vm(
        &self,
        at: u64,
        replication: &Replication,
        new: Install,
    ) -> Result<Vm, Rejection> {
        let Install {
            id,
            mut spec,
            mut changes,
            mut rules,
            arbiter,
            profile,
            epoch,
            memory,
            start,
            ..
        } = new;
        let kept = self.vms.get(&id);
        if kept.is_some_and(|vm| vm.place != Place::Stopped || !self.is_free(vm)) {
            return Err(Rejection::conflict(format!("VM {} is not stopped", self.vm_name(id))));
        }
        spec.possible_owners.retain(|node| self.nodes.contains_key(node));
        rules.preferred_owners.retain(|node| self.nodes.contains_key(node));
        rules
            .start_after
            .retain(|vm| self.vms.contains_key(vm) || replication.vms.contains_key(vm));
        // Automatic failover needs the lease arbiter. Enforce that here, because the recovery point may date from
        // before the witness site was configured.
        let arbiter = replication.automatic.map_or(arbiter, |_| bellwether_types::Arbiter::Lease);
        if replication.automatic.is_some() {
            changes.retain(|change| !matches!(change, HardwareChange::Arbiter(_)));
        }
        let mut vm = Vm { arbiter, epoch, changes, ..Vm::new(id, spec, rules, at) };
        vm.profile = self.arriving_profile(id, profile);
        // Only a switchover brings everything that the guest has written.
        if replication.by_attempt == 0 || self.version < version::GUESTS {
            vm.profile.begin_generation(self.version, at);
        }
        if let Some(kept) = kept {
            // Raise the epoch, so that any unfinished copy of the old disks is refused when it is committed.
            vm.epoch = vm.epoch.max(kept.epoch.next());
            (vm.task, vm.placed, vm.dirtying) = (kept.task, kept.placed.clone(), kept.dirtying);
            // Before cluster version 3, drop a checkpoint if the VM has arrived without one of the checkpoint's disks.
            let keeps_all = self.version >= version::BY_ID;
            let stays = |it: &&Checkpoint| (keeps_all && it.taken.is_some()) || still_fits(it, &vm);
            vm.checkpoints = kept.checkpoints.iter().filter(stays).cloned().collect();
        }
        if let Some(Memory { file, shown, needs }) = memory {
            vm.epoch = vm.epoch.max(file.epoch);
            (vm.place, vm.desired) = (Place::Sealed { file, sealer: None }, Desired::Saved);
            (vm.shown, vm.needs) = (shown, needs);
        }
        if start {
            vm.desired = Desired::Running;
        }
        self.check_arriving_vm(&vm)?;
        Ok(vm)
    }

    fn check_arriving_vm(&self, vm: &Vm) -> Result<(), Rejection> {
        let name = &vm.spec.name;
        vm.spec.validate()?;
        check_counter("epoch", vm.epoch.0.max(1))?;
        if self.check_name_free(name).is_err() {
            let text = format!(
                "VM {name} cannot arrive, because another VM at this site has its name; rename that VM"
            );
            return Err(Rejection::new(RejectionKind::AlreadyExists, text));
        }
        self.check_disks_free(&vm.spec)?;
        self.check_networks(vm)?;
        // Do not check start dependencies on VMs that do not exist here. They may be members of the consistency group
        // that have not been created yet.
        let mut rules = vm.rules.clone();
        rules.start_after.retain(|other| *other == vm.id || self.vms.contains_key(other));
        self.check_rules(vm.id, name, &rules)
    }

    /// Builds the profile of a VM that arrives from the other site. The VM keeps the backups, checkpoints and pool that
    /// this site has recorded for it. Each NIC gets its address from `given`, or else the address that it last had at
    /// this site. If that address is taken, the NIC gets a free one.
    fn arriving_profile(&self, id: VmId, given: Profile) -> Profile {
        let kept = self.vms.get(&id).map(|vm| vm.profile.clone()).unwrap_or_default();
        let wanted = given.attachments.into_iter().chain(kept.attachments);
        Profile {
            attachments: self.available_attachments(id, wanted),
            checkpoints: kept.checkpoints,
            invalid_copies: kept.invalid_copies,
            last_backups: kept.last_backups,
            backup_error: kept.backup_error,
            restore_test: kept.restore_test,
            reverting: None,
            disk_move: None,
            restoring: None,
            heartbeat_lost: false,
            thaw_overdue: false,
            pool: kept.pool,
            ..given
        }
    }

    fn check_arriving_volumes(&self, volumes: &BTreeMap<String, Volume>) -> Result<(), Rejection> {
        for (path, volume) in volumes {
            match self.catalog.volumes.get(path) {
                Some(known) if known.state == VolumeState::Ready => {}
                Some(_) => {
                    return Err(Rejection::conflict(format!("{path} is being deleted or created")));
                }
                None => {
                    check_name(volume.kind.as_str(), &volume.name)?;
                    self.storage(&volume.storage)?;
                }
            }
        }
        Ok(())
    }

    /// Records a replica's files as managed volumes. For a volume that is already recorded, only the size is updated.
    /// If a name is taken, a number is appended, so that the conflict does not block a recovery.
    fn adopt_volumes(&mut self, at: u64, volumes: BTreeMap<String, Volume>) {
        for (path, volume) in volumes {
            let mut name = volume.name.clone();
            for number in 2.. {
                if !volume.kind.is_named() || self.find_volume(volume.kind, &name).is_none() {
                    break;
                }
                name = format!("{}-{number}", volume.name);
            }
            let bytes = volume.bytes;
            let new = Volume { name, state: VolumeState::Ready, created_at: at, ..volume };
            let known = self.catalog.volumes.get(&path).cloned();
            let volume = known.unwrap_or(Volume { pool: String::new(), ..new });
            self.put_volume(path, Volume { bytes, ..volume });
        }
    }
}

/// Whether the VM still has every disk that this checkpoint contains. CDs are ignored.
fn still_fits(checkpoint: &Checkpoint, vm: &Vm) -> bool {
    checkpoint.taken.as_ref().is_some_and(|taken| {
        let mut disks = taken.spec.disks.iter().filter(|disk| !drives::is_cd(disk));
        disks.all(|then| vm.spec.disks.iter().any(|now| now.path == then.path))
    })
}
