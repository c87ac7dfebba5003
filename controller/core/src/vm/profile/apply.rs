//! Commands that change a VM's profile, or create a VM together with its volumes. See [`crate::vm::profile`].

use std::path::Path;

use bellwether_types::network::FirewallRule;
use bellwether_types::vm::{DiskBus, DiskSpec, Spec};
use bellwether_types::{Epoch, Mac, VmId};

use super::{DiskCheckpoint, Profile, ProfileChange};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::network::apply::{all_nics, check_rule_count};
use crate::recovery::reverts::UNFINISHED_REVERT;
use crate::state::{Desired, Level, Place, State, Vm};
use crate::storage::catalog::{CopiedAt, Finished, VolumeKind};
use crate::tasks::actor::Actor;
use crate::tasks::task::{TaskKind, TaskRequest};
use crate::version;
use crate::vm::checkpoint::{CHECKPOINTS_MAX, refuse_name};
use crate::vm::hardware::drives::is_hard_disk;
use crate::vm::hardware::no_such_nic;

impl State {
    /// Creates the VM and marks its volumes as complete, atomically.
    pub(crate) fn provision(
        &mut self,
        at: u64,
        mut vm: Vm,
        volumes: &Finished,
        copied: Option<CopiedAt>,
    ) -> Applied {
        if let Some(copied) = copied {
            self.check_unchanged(copied)?;
        }
        if self.version >= version::BY_ID {
            // Another VM may have been given one of the requested addresses while this VM's disks were being copied.
            vm.profile.attachments = self.available_attachments(vm.id, vm.profile.attachments);
        }
        self.with_finished(volumes, |state| state.create_vm(at, vm))
    }

    /// Marks the volumes as complete and makes a change that uses them, atomically.
    pub(crate) fn with_finished(
        &mut self,
        volumes: &Finished,
        change: impl FnOnce(&mut Self) -> Applied,
    ) -> Applied {
        self.check_unfinished(volumes)?;
        let entry = |path: &String| Some((path.clone(), self.catalog.volumes.get(path)?.clone()));
        let before: Vec<_> = volumes.keys().filter_map(entry).collect();
        self.finish_volumes(volumes);
        let outcome = change(self);
        if outcome.is_err() {
            for (path, volume) in before {
                self.put_volume(path, volume);
            }
        }
        outcome
    }

    /// Checks that a copy of a stopped VM's disks is consistent: the VM still has the epoch that it had when the copy
    /// began, so it cannot have run meanwhile.
    pub fn check_unchanged(&self, CopiedAt { vm, epoch }: CopiedAt) -> Result<(), Rejection> {
        self.check_owned(vm, "copy the disks of")?;
        if self.vms.get(&vm).is_some_and(|vm| vm.epoch == epoch) {
            Ok(())
        } else {
            Err(Rejection::conflict(format!(
                "VM {} was started, changed or deleted while its disks were being copied; try again",
                self.vm_name(vm)
            )))
        }
    }

    /// Checks that a VM is stopped, that the cluster is not about to start it, and that its disks are not a replica.
    pub fn check_stopped(&self, vm: &Vm) -> Result<(), Rejection> {
        self.check_owned(vm.id, "change or copy the disks of")?;
        if self.is_off(vm) && vm.task.is_none() && vm.desired == Desired::Stopped {
            Ok(())
        } else {
            Err(Rejection::conflict(vm.not_stopped_text()))
        }
    }

    pub(crate) fn change_profile(&mut self, at: u64, id: VmId, change: ProfileChange) -> Applied {
        let vm = self.vms.get(&id).ok_or_else(|| no_vm(id))?;
        let mut ext = vm.spec.ext.clone();
        let mut unprotected = vm.unprotected.clone();
        let mut profile = vm.profile.clone();
        let mut epoch = vm.epoch;
        let name = vm.spec.name.clone();
        let mut finished = Finished::new();
        let mut level = Level::Info;
        let mut outcome = Outcome::Done;
        let text = match change {
            ProfileChange::Edit(edit) => {
                let tries_again = edit.fault_tolerance.is_some();
                profile = profile.edited(edit)?;
                if tries_again {
                    self.check_vm_quota(&Vm { profile: profile.clone(), ..vm.clone() })?;
                    unprotected = None;
                }
                match profile.fault_tolerance {
                    new if new == vm.profile.fault_tolerance => {
                        format!("the settings of VM {name} were changed")
                    }
                    new => format!("the fault tolerance of VM {name} was set to {}", new.as_str()),
                }
            }
            ProfileChange::NoteNoStandby { lost, why, is_planned } => {
                return Ok(self.note_no_standby(at, id, lost, why, is_planned));
            }
            ProfileChange::NoteApplication { verdict, detail } => {
                return self.note_application(at, id, verdict, &detail);
            }
            ProfileChange::NoteMachine { epoch, keeps_firmware, clock_offset_minutes } => {
                return Ok(self.note_machine(id, epoch, keeps_firmware, clock_offset_minutes));
            }
            ProfileChange::NoteInvalidCopies { reasons } => {
                return Ok(self.note_invalid_copies(at, id, reasons));
            }
            ProfileChange::NoteHeartbeat { lost } => {
                profile.heartbeat_lost = lost;
                level = if lost { Level::Warn } else { Level::Info };
                let status = if lost { "has stopped answering" } else { "answers again" };
                format!("the guest agent of VM {name} {status}")
            }
            ProfileChange::NoteThaw { overdue } => {
                profile.thaw_overdue = overdue;
                level = if overdue { Level::Warn } else { Level::Info };
                thaw_message(&name, overdue)
            }
            ProfileChange::SetFirewall { mac, rules } => {
                set_firewall(vm, &mut profile, mac, &rules)?;
                format!("the firewall rules of VM {name} were changed")
            }
            ProfileChange::SetQuarantine { quarantine, by } => {
                quarantine.iter().try_for_each(|it| check_quarantine(vm, it.allow.len()))?;
                let done =
                    if quarantine.is_some() { "quarantined" } else { "released from quarantine" };
                profile.quarantine = quarantine;
                format!("VM {name} was {done} by {by}")
            }
            ProfileChange::AddCheckpoint { checkpoint, epoch, volumes } => {
                self.check_disk_checkpoint(vm, &checkpoint.name, epoch)?;
                self.check_unfinished(&volumes)?;
                self.check_joining_quota(&vm.profile.pool, &volumes)?;
                let text = format!("checkpoint {} of VM {name} was created", checkpoint.name);
                let secure_firmware = if ext.keeps_firmware { Some(ext.secure_boot) } else { None };
                profile.checkpoints.push(DiskCheckpoint { at, secure_firmware, ..checkpoint });
                finished = volumes;
                text
            }
            ProfileChange::BeginRevert { name: checkpoint } => {
                self.check_revertible(vm, &checkpoint)?;
                let text = format!("VM {name} is being reverted to checkpoint {checkpoint}");
                // The revert changes the VM's disks. Raise the epoch, so that a copy of them that is in progress fails
                // `check_unchanged`.
                profile.reverting = Some(checkpoint);
                epoch = epoch.next();
                profile.begin_generation(self.version, at);
                text
            }
            ProfileChange::EndRevert { name: checkpoint } => {
                finished = self.reverted_sizes(vm, &checkpoint)?;
                profile.reverting = None;
                ext.keeps_firmware &=
                    disk_checkpoint(vm, &checkpoint)?.secure_firmware == Some(ext.secure_boot);
                let warning = self.nvram_warning(vm, disk_checkpoint(vm, &checkpoint)?);
                if !warning.is_empty() {
                    level = Level::Warn;
                }
                format!("VM {name} was reverted to checkpoint {checkpoint}{warning}")
            }
            ProfileChange::DeleteCheckpoint { name: checkpoint }
                if vm.is_reverting_to_lost(&checkpoint) =>
            {
                profile.reverting = None;
                level = Level::Warn;
                profile.checkpoints.retain(|it| it.name != checkpoint);
                format!(
                    "checkpoint {checkpoint} of VM {name} was deleted; the disks may be partly reverted, so check them"
                )
            }
            ProfileChange::DeleteCheckpoint { name: checkpoint } => {
                disk_checkpoint(vm, &checkpoint)?;
                // A revert in place may need the space of the other checkpoints.
                if profile.reverting.as_ref() == Some(&checkpoint) || !vm.has_thin_checkpoint() {
                    vm.check_not_reverting()?;
                }
                profile.checkpoints.retain(|it| it.name != checkpoint);
                // An adopted checkpoint may have a directory with the guest's memory, which only a task can remove.
                let remaining = Vm { profile: profile.clone(), ..vm.clone() };
                if remaining.adopted_checkpoints().count() < vm.adopted_checkpoints().count() {
                    let kind = TaskKind::DeleteCheckpoint;
                    let request =
                        TaskRequest { vm: id, kind, node: None, by: Actor::Cluster.into() };
                    let because = format!("the files of {checkpoint} are removed");
                    outcome = self.begin_task(at, request, Some(because))?;
                }
                format!("checkpoint {checkpoint} of VM {name} was deleted")
            }
        };
        let is_same = self.vms.get(&id).is_some_and(|vm| vm.profile == profile);
        self.vms.entry(id).and_modify(|vm| vm.unprotected = unprotected);
        if is_same {
            return Ok(Outcome::Unchanged);
        }
        self.finish_volumes(&finished);
        self.vms
            .entry(id)
            .and_modify(|vm| (vm.profile, vm.epoch, vm.spec.ext) = (profile, epoch, ext));
        self.event(at, level, EventSubject::vm(id), text);
        Ok(outcome)
    }

    fn note_machine(
        &mut self,
        id: VmId,
        epoch: Epoch,
        keeps_firmware: bool,
        offset: i32,
    ) -> Outcome {
        let Some(vm) = self.vms.get_mut(&id).filter(|vm| vm.runs_under(epoch)) else {
            return Outcome::Unchanged;
        };
        let mut spec = vm.spec.clone();
        spec.ext.keeps_firmware |= keeps_firmware;
        spec.ext.clock_offset_minutes = offset;
        if spec == vm.spec || spec.validate().is_err() {
            return Outcome::Unchanged;
        }
        vm.spec = spec;
        Outcome::Done
    }

    /// Checks that this checkpoint can be added to a stopped VM. `epoch` is the epoch that the VM had before its disks
    /// were copied.
    pub fn check_disk_checkpoint(
        &self,
        vm: &Vm,
        name: &str,
        epoch: Epoch,
    ) -> Result<(), Rejection> {
        self.check_unchanged(CopiedAt { vm: vm.id, epoch })?;
        self.check_stopped(vm)?;
        vm.check_not_reverting()?;
        vm.check_not_restoring("take a checkpoint of")?;
        if let Some(why) = refuse_name(name) {
            return Err(Rejection::invalid(why).with_field("name"));
        }
        let vm_name = &vm.spec.name;
        if vm.profile.checkpoint(name).is_some() || vm.checkpoints.iter().any(|it| it.name == name)
        {
            let text =
                format!("VM {vm_name} already has a checkpoint named {name}; choose another name");
            return Err(Rejection::name_taken(text));
        }
        if vm.profile.checkpoints.len() < CHECKPOINTS_MAX {
            Ok(())
        } else {
            Err(Rejection::conflict(format!(
                "VM {vm_name} has {CHECKPOINTS_MAX} checkpoints, which is the limit; delete one first"
            )))
        }
    }

    /// Checks that a VM is stopped, and still has the disks of this checkpoint.
    pub fn check_revertible(&self, vm: &Vm, name: &str) -> Result<(), Rejection> {
        let checkpoint = disk_checkpoint(vm, name)?;
        self.check_stopped(vm)?;
        vm.check_not_restoring("revert")?;
        self.check_valid(vm, name)?;
        if vm.profile.reverting.as_deref() != Some(name) {
            self.check_no_revert_to_finish(vm)?;
        }
        let has =
            |path: &str| vm.spec.disks.iter().any(|it| it.path == Path::new(path) && !it.read_only);
        let is_new = |disk: &&DiskSpec| {
            let is_copied = checkpoint.copies.keys().any(|it| disk.path == Path::new(it));
            is_hard_disk(disk) && !disk.read_only && !is_copied
        };
        let new_disk = vm.spec.disks.iter().find(is_new);
        let Some((path, _)) = self.revert_copies(vm, name).into_iter().find(|(it, _)| !has(it))
        else {
            // An interrupted checkpoint has copies of only some disks, and a revert to it would mix two moments.
            if checkpoint.is_adopted
                && let Some(new) = new_disk
            {
                return Err(Rejection::conflict(format!(
                    "checkpoint {name} was found by a recovery, has no copy of {0}, and may be unfinished; only if that \
                     disk was added later, remove it for the revert with `bell vm disk remove {1} {0}`",
                    new.path.display(),
                    vm.spec.name
                )));
            }
            return Ok(());
        };
        let vm_name = &vm.spec.name;
        let volume = self.volume_at(Path::new(&path));
        let disk =
            volume.map_or(format!("path={path},format=raw"), |it| format!("name={}", it.name));
        let removal = new_disk.map(|new| {
            let path = new.path.display();
            format!(", and if {path} has replaced it, remove that with `bell vm disk remove {vm_name} {path}`")
        });
        Err(Rejection::conflict(format!(
            "checkpoint {name} has the disk {path}, which VM {vm_name} no longer has; add it again with `bell vm \
             disk add {vm_name} {disk}`{}",
            removal.unwrap_or_default()
        )))
    }

    /// The files that a revert to a disk-only checkpoint overwrites, each paired with its copy in the checkpoint.
    ///
    /// The VM's NVRAM disk may have been replaced since the checkpoint, and an operator cannot attach the old one
    /// again. So the checkpoint's NVRAM copy overwrites the VM's current NVRAM disk, if there is one.
    pub fn revert_copies(&self, vm: &Vm, name: &str) -> Vec<(String, String)> {
        let copies = vm.profile.checkpoint(name).into_iter().flat_map(|it| it.copies.clone());
        let target = |(disk, copy): (String, String)| {
            let kind = self.volume_at(Path::new(&disk)).map(|volume| volume.kind);
            if kind == Some(VolumeKind::Nvram) && self.version >= version::BY_ID {
                Some((vm.spec.disk_on(DiskBus::Nvram)?.path.display().to_string(), copy))
            } else {
                Some((disk, copy))
            }
        };
        copies.filter_map(target).collect()
    }

    /// The sizes of the disks after a revert: each gets the size of its copy in the checkpoint.
    fn reverted_sizes(&self, vm: &Vm, name: &str) -> Result<Finished, Rejection> {
        if vm.profile.reverting.as_deref() != Some(name) {
            return Err(Rejection::conflict(format!(
                "no revert to checkpoint {name} is under way"
            )));
        }
        let size = |(disk, copy): (&String, &String)| {
            Some((disk.clone(), self.catalog.volumes.get(copy)?.bytes))
        };
        Ok(disk_checkpoint(vm, name)?.copies.iter().filter_map(size).collect())
    }
}

impl Vm {
    /// Refuses a specification with a NIC that would escape the VM's quarantine.
    pub(crate) fn check_stays_quarantined(&self, spec: &Spec) -> Result<(), Rejection> {
        if self.profile.quarantine.is_some() && spec.has_existing_tap() {
            Err(Rejection::conflict(format!(
                "VM {} is quarantined, and cannot get a NIC on an existing tap device; release it first",
                spec.name
            )))
        } else {
            Ok(())
        }
    }

    /// Says that the VM is not stopped, with a remedy that works in its present state.
    pub fn not_stopped_text(&self) -> String {
        let name = &self.spec.name;
        let remedy = match (&self.place, self.task) {
            (place, Some(task))
                if self.desired != Desired::Running || matches!(place, Place::Sealed { .. }) =>
            {
                format!("wait for its task with `bell task wait {task}`")
            }
            (Place::Sealed { .. }, _) if self.coming_back().is_some() => {
                format!("finish its revert with `bell vm restore {name}`, and shut it down")
            }
            (Place::Sealed { .. }, _) => format!(
                "resume it with `bell vm restore {name}` and shut it down, or discard its saved memory with `bell vm \
                 discard {name}`"
            ),
            (Place::Runner(_), _) if self.paused => {
                format!(
                    "resume it with `bell vm resume {name}`, and then run `bell vm shutdown {name}`"
                )
            }
            (Place::Runner(_), _) => format!("stop it first with `bell vm shutdown {name}`"),
            (Place::Stopped | Place::Revoked(_), _) => {
                format!("stop it first with `bell vm stop {name}`")
            }
        };
        format!("VM {name} is not stopped; {remedy}")
    }

    /// Whether the VM has an unfinished revert to this checkpoint, whose files are gone.
    pub(crate) fn is_reverting_to_lost(&self, checkpoint: &str) -> bool {
        self.profile.reverting.as_deref() == Some(checkpoint)
            && self.profile.checkpoint(checkpoint).is_some_and(DiskCheckpoint::is_lost)
    }

    pub(crate) fn has_lost_revert(&self) -> bool {
        self.profile.reverting.as_ref().is_some_and(|name| self.is_reverting_to_lost(name))
    }

    /// Refuses to use disks that may be only partly reverted.
    pub fn check_not_reverting(&self) -> Result<(), Rejection> {
        let name = &self.spec.name;
        let Some(checkpoint) = &self.profile.reverting else { return Ok(()) };
        if self.is_reverting_to_lost(checkpoint) {
            let cause = if checkpoint == UNFINISHED_REVERT {
                "by a revert that the recovered configuration lacks".to_owned()
            } else {
                format!("to checkpoint {checkpoint}, whose files are gone")
            };
            return Err(Rejection::conflict(format!(
                "the disks of VM {name} may be partly reverted {cause}; restore another checkpoint or a backup, \
                 or accept the disks as they are with `bell vm checkpoint delete {name} {checkpoint}`"
            )));
        }
        Err(Rejection::conflict(format!(
            "the disks of VM {name} are not fully reverted to checkpoint {checkpoint}; finish the revert \
             with `bell vm checkpoint restore {name} {checkpoint}`"
        )))
    }
}

pub(crate) fn no_vm(id: VmId) -> Rejection {
    Rejection::not_found(format!("there is no VM {id}"))
}

fn thaw_message(vm: &str, overdue: bool) -> String {
    if overdue {
        format!(
            "the file systems of VM {vm} may still be frozen after a backup, because its guest agent does not \
             answer; the thaw is retried until it does"
        )
    } else {
        format!("the file systems of VM {vm} are thawed again")
    }
}

fn disk_checkpoint<'a>(vm: &'a Vm, name: &str) -> Result<&'a DiskCheckpoint, Rejection> {
    vm.profile.checkpoint(name).ok_or_else(|| {
        Rejection::not_found(format!(
            "VM {0} has no checkpoint {name}; see `bell vm checkpoint list {0}`",
            vm.spec.name
        ))
    })
}

fn set_firewall(
    vm: &Vm,
    profile: &mut Profile,
    mac: Option<Mac>,
    rules: &[FirewallRule],
) -> Result<(), Rejection> {
    check_rule_count(rules.len())?;
    let name = &vm.spec.name;
    let mut nics = all_nics(vm);
    nics.retain(|(known, _)| mac.is_none_or(|mac| mac == *known));
    if nics.is_empty() {
        let none = || Rejection::conflict(format!("VM {name} has no NIC"));
        return Err(mac.map_or_else(none, |mac| no_such_nic(name, mac)));
    }
    for (mac, nic) in nics {
        if !rules.is_empty() && nic.existing_tap().is_some() {
            return Err(own_tap(name, mac));
        }
        profile.firewalls.retain(|(known, _)| *known != mac);
        if !rules.is_empty() {
            profile.firewalls.push((mac, rules.to_vec()));
        }
    }
    profile.firewalls.sort_by_key(|(mac, _)| *mac);
    Ok(())
}

fn check_quarantine(vm: &Vm, allowed: usize) -> Result<(), Rejection> {
    check_rule_count(allowed)?;
    let unfiltered = all_nics(vm).into_iter().find(|(_, nic)| nic.existing_tap().is_some());
    match unfiltered {
        Some((mac, _)) => Err(own_tap(&vm.spec.name, mac)),
        None => Ok(()),
    }
}

fn own_tap(vm: &str, mac: Mac) -> Rejection {
    Rejection::conflict(format!(
        "NIC {mac} of VM {vm} uses an existing tap device, which the cluster does not filter; remove the NIC, or \
         filter it on the host"
    ))
}
