//! A VM's settings besides its hardware and placement rules: tags, guest services, CPU weight and
//! limit, network addresses, firewall rules, backups, and checkpoints that were taken while it was stopped.

pub(crate) mod apply;

use core::net::Ipv4Addr;
use std::collections::BTreeMap;

use bellwether_types::network::{Cidr, FirewallRule};
use bellwether_types::text::excerpt;
use bellwether_types::vm::settings::{Holder, check_line};
use bellwether_types::{Epoch, Mac, bind_settings};

use super::monitor::{Monitor, Verdict};
use crate::backup::{LastBackup, Restoring};
use crate::command::{Rejection, in_field};
use crate::standby::FaultTolerance;
use crate::storage::catalog::Finished;
use crate::storage::disk_move::DiskMove;

/// The most tags of one VM. The same limit applies to its key-value pairs for the guest.
pub const PAIRS_MAX: usize = 64;
pub const KEY_LEN_MAX: usize = 63;

/// Whether the key of a tag or a pair may have this character.
pub fn is_key_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_./".contains(character)
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Profile {
    pub tags: BTreeMap<String, String>,
    pub description: String,
    /// Key-value pairs for the guest.
    pub values: BTreeMap<String, String>,
    /// Restart the VM when its guest agent has been silent for this long; 0 for never.
    pub heartbeat_restart_s: u32,
    /// Whether the last event about the guest agent's heartbeat reported it as lost.
    pub heartbeat_lost: bool,
    /// The VM's NICs that are on named networks. This includes NICs that are about to be added, and NICs that only a
    /// checkpoint contains.
    pub attachments: Vec<Attachment>,
    pub firewalls: Vec<(Mac, Vec<FirewallRule>)>,
    pub quarantine: Option<Quarantine>,
    /// The checkpoints that were taken while the VM was stopped, the oldest first.
    pub checkpoints: Vec<DiskCheckpoint>,
    /// Why a thin copy is invalid, by its path.
    pub invalid_copies: BTreeMap<String, String>,
    /// The checkpoint that its disks are being reverted to. The VM cannot start meanwhile.
    pub reverting: Option<String>,
    /// The VM's last good backup in each repository, by the repository's name.
    pub last_backups: BTreeMap<String, LastBackup>,
    /// Why its last backup failed, if it did.
    pub backup_error: Option<String>,
    /// The last test of the newest backup that was tested.
    pub restore_test: Option<crate::backup::RestoreTest>,
    pub restoring: Option<Restoring>,
    pub disk_move: Option<DiskMove>,
    /// Whether the last event about thawing the guest's file systems reported the thaw as overdue.
    pub thaw_overdue: bool,
    /// The name of its pool; empty for none.
    pub pool: String,
    /// The pool quota that is reserved for a checkpoint while it is being taken and its size is still unknown.
    pub checkpoint_reserve_bytes: u64,
    /// Its share of a busy node's CPU time, relative to other VMs; 0 for the default, which is 100.
    pub cpu_weight: u32,
    /// The VM's limit on CPU time, in percent of one host CPU; 0 for no limit.
    pub cpu_limit_percent: u32,
    /// Groups whose members are kept on one node.
    pub affinity: crate::placement::affinity::Groups,
    /// With the VM's ID, this determines its VM generation ID. See [`Self::begin_generation`].
    pub generation_seed: u64,
    /// The seed from before the last revert. The VM gets it back if that revert is undone.
    pub seed_before_revert: u64,
    pub monitor: Option<Monitor>,
    pub application: Option<Verdict>,
    /// For the temporary VM of a restore test or a live validation: the end of that task's key, after which the VM's
    /// disks are named. The VM is deleted once the task has ended.
    pub test_task: Option<String>,
    pub fault_tolerance: FaultTolerance,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Attachment {
    pub mac: Mac,
    pub network: String,
    /// The NIC's IP address; `None` on a `bridge` network.
    pub address: Option<Ipv4Addr>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Quarantine {
    pub allow: Vec<Cidr>,
}

/// A checkpoint of a stopped VM.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DiskCheckpoint {
    pub name: String,
    pub at: u64,
    pub by: String,
    /// Maps the path of each writable disk to the path of this checkpoint's copy of it.
    pub copies: BTreeMap<String, String>,
    /// If the copy of the NVRAM disk holds a kept firmware: whether that one is for Secure Boot.
    pub secure_firmware: Option<bool>,
    /// A recovery found it on the storage, so nothing records which disks it should have.
    pub is_adopted: bool,
    /// Its copies may lack data. It is listed only so that it can be deleted.
    pub may_be_unfinished: bool,
}

impl DiskCheckpoint {
    /// Whether a recovery found its files gone while a revert to it was recorded as unfinished. Another checkpoint or a
    /// backup can replace that revert. Deleting the checkpoint ends it, and leaves the disks as they are.
    pub(crate) fn is_lost(&self) -> bool {
        self.may_be_unfinished && self.copies.is_empty()
    }
}

/// Changes to the parts of a profile that depend on nothing else in the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Edit {
    pub set_tags: BTreeMap<String, String>,
    pub remove_tags: Vec<String>,
    pub description: Option<String>,
    pub set_values: BTreeMap<String, String>,
    pub remove_values: Vec<String>,
    pub heartbeat_restart_s: Option<u32>,
    pub cpu_weight: Option<u32>,
    pub cpu_limit_percent: Option<u32>,
    /// An empty command removes the monitor.
    pub monitor: Option<Monitor>,
    pub fault_tolerance: Option<FaultTolerance>,
}

bind_settings!(Profile {
    DESCRIPTION => description,
    HEARTBEAT_RESTART => heartbeat_restart_s,
    CPU_WEIGHT => cpu_weight,
    CPU_LIMIT => cpu_limit_percent,
    FAULT_TOLERANCE => fault_tolerance,
});
bind_settings!(Edit {
    DESCRIPTION => description,
    HEARTBEAT_RESTART => heartbeat_restart_s,
    CPU_WEIGHT => cpu_weight,
    CPU_LIMIT => cpu_limit_percent,
    FAULT_TOLERANCE => fault_tolerance,
});

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ProfileChange {
    Edit(Edit),
    NoteHeartbeat {
        lost: bool,
    },
    /// Sets the firewall rules of one NIC, or of all.
    SetFirewall {
        mac: Option<Mac>,
        rules: Vec<FirewallRule>,
    },
    SetQuarantine {
        quarantine: Option<Quarantine>,
        by: String,
    },
    /// Records a checkpoint of a stopped VM. `epoch` is the VM's epoch when the copy of its disks began. Refused if the
    /// epoch has changed since, because the VM may then have run.
    AddCheckpoint {
        checkpoint: DiskCheckpoint,
        epoch: Epoch,
        volumes: Finished,
    },
    BeginRevert {
        name: String,
    },
    EndRevert {
        name: String,
    },
    DeleteCheckpoint {
        name: String,
    },
    /// Records that the guest's file systems may still be frozen after a backup, or that they have been thawed.
    NoteThaw {
        overdue: bool,
    },
    /// Replaces [`Profile::invalid_copies`].
    NoteInvalidCopies {
        reasons: BTreeMap<String, String>,
    },
    NoteApplication {
        verdict: Verdict,
        detail: String,
    },
    /// Records the parts of the specification that the runner of `epoch` has changed.
    NoteMachine {
        epoch: Epoch,
        keeps_firmware: bool,
        clock_offset_minutes: i32,
    },
    /// Records that the standby with the epoch `lost` is gone, or without one that no standby can be made.
    NoteNoStandby {
        lost: Option<Epoch>,
        why: String,
        /// The standby gives way to an operation, so its end does not count as a failure.
        is_planned: bool,
    },
}

impl Profile {
    /// Gives the VM a generation ID that it has never had. Call this whenever its disks or its memory may have gone
    /// back in time, and at no other time: a domain controller resynchronises its database at each new ID.
    pub(crate) fn begin_generation(&mut self, version: u32, at: u64) {
        // A seed that was restored with the VM may have had successors. The time keeps the new one apart from them.
        let next = at.max(self.generation_seed.wrapping_add(1));
        self.generation_seed = if version >= crate::version::GUESTS { next } else { 0 };
    }

    pub fn edited(&self, edit: Edit) -> Result<Self, Rejection> {
        let mut next = self.clone();
        next.take_settings(&mut edit.setting_values());
        change_pairs("tag", &mut next.tags, edit.set_tags, &edit.remove_tags)
            .map_err(in_field("set_tags"))?;
        change_pairs("value", &mut next.values, edit.set_values, &edit.remove_values)
            .map_err(in_field("set_values"))?;
        check_text("description", &next.description).map_err(in_field("description"))?;
        next.setting_values().check().map_err(|error| Rejection::invalid(error.to_string()))?;
        if let Some(monitor) = edit.monitor {
            monitor.check()?;
            if self.monitor.as_ref().is_none_or(|old| old.command != monitor.command) {
                next.application = None;
            }
            next.monitor = Some(monitor).filter(|it| !it.command.trim().is_empty());
        }
        Ok(next)
    }

    /// Whether the VM has the tag `KEY` or `KEY=VALUE`.
    pub fn has_tag(&self, tag: &str) -> bool {
        match tag.split_once('=') {
            Some((key, value)) => self.tags.get(key).is_some_and(|it| it == value),
            None => self.tags.contains_key(tag),
        }
    }

    /// Whether the VM is on a named network, or has its own firewall rules or a quarantine.
    pub fn uses_networks(&self) -> bool {
        !self.attachments.is_empty() || !self.firewalls.is_empty() || self.quarantine.is_some()
    }

    pub fn firewall(&self, mac: Mac) -> &[FirewallRule] {
        self.firewalls.iter().find(|(known, _)| *known == mac).map_or(&[], |(_, rules)| rules)
    }

    pub fn attachment(&self, mac: Mac) -> Option<&Attachment> {
        self.attachments.iter().find(|attachment| attachment.mac == mac)
    }

    pub fn checkpoint(&self, name: &str) -> Option<&DiskCheckpoint> {
        self.checkpoints.iter().find(|checkpoint| checkpoint.name == name)
    }
}

fn change_pairs(
    what: &str,
    pairs: &mut BTreeMap<String, String>,
    set: BTreeMap<String, String>,
    remove: &[String],
) -> Result<(), Rejection> {
    pairs.retain(|key, _| !remove.contains(key));
    for (key, value) in set {
        if key.is_empty() || key.len() > KEY_LEN_MAX || !key.chars().all(is_key_character) {
            return Err(Rejection::invalid(format!(
                "`{}` is not a valid {what} key: use 1 to {KEY_LEN_MAX} letters, digits and -_./",
                excerpt(&key)
            )));
        }
        check_text(&format!("{what} `{key}`"), &value)?;
        pairs.insert(key, value);
    }
    if pairs.len() <= PAIRS_MAX {
        Ok(())
    } else {
        Err(Rejection::invalid(format!("a VM can have at most {PAIRS_MAX} {what}s")))
    }
}

pub(crate) fn check_text(what: &str, text: &str) -> Result<(), Rejection> {
    check_line(what, text).map_err(|error| Rejection::invalid(error.to_string()))
}
