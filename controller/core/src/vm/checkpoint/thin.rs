//! Thin checkpoints (ADR 0063). Their files decide whether they are valid; the state has what the leader last saw.

use std::collections::BTreeMap;

use bellwether_types::capability::{THIN_CHECKPOINTS, THIN_FILES};
use bellwether_types::encryption::KeyId;
use bellwether_types::{VmId, thin};

use super::Checkpoint;
use crate::apply::EventSubject;
use crate::command::{Outcome, Rejection};
use crate::state::{Level, Node, State, Vm};
use crate::version;

/// One disk of a thin checkpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ThinCopy {
    pub checkpoint: String,
    pub disk: String,
    pub path: String,
}

impl Checkpoint {
    /// The most space that it can come to use.
    pub(crate) fn quota_bytes(&self) -> u64 {
        let Some(taken) = &self.taken else { return 0 };
        let disks = if self.is_thin { taken.reverted_sizes() } else { BTreeMap::new() };
        disks.into_values().fold(taken.bytes, u64::saturating_add)
    }
}

impl Vm {
    pub fn has_thin_checkpoint(&self) -> bool {
        self.checkpoints.iter().any(|it| it.is_thin)
            || self.profile.checkpoints.iter().flat_map(|it| it.copies.values()).any(thin::is_thin)
    }
}

impl Node {
    /// A capability that the node lacks, and needs for thin checkpoints and for filling a disk from an image.
    pub fn lacking_for_thin(&self) -> Option<&'static str> {
        [THIN_CHECKPOINTS, THIN_FILES].into_iter().find(|name| !self.capabilities.contains(*name))
    }
}

impl State {
    /// Refuses thin copies while a node of an earlier release could be needed to run their VM.
    pub fn check_thin_support(&self) -> Result<(), Rejection> {
        let is_old = |it: &&Node| {
            it.boot_id.is_some() && !it.is_witness() && it.lacking_for_thin().is_some()
        };
        let old = match self.nodes.values().find(is_old) {
            _ if self.version < version::THIN => "the controllers".to_owned(),
            Some(node) => format!("node {}", node.name),
            None => return Ok(()),
        };
        Err(Rejection::conflict(format!(
            "thin checkpoints need release 0.3; upgrade {old}, or give --full"
        )))
    }

    /// Decides whether a new checkpoint is thin. The cluster's default gives way where it cannot work.
    pub fn takes_thin(&self, vm: &Vm, wanted: Option<bool>) -> Result<bool, Rejection> {
        let device = vm.spec.disks.iter().find(|it| {
            !it.read_only && it.path.starts_with("/dev") && !it.path.starts_with("/dev/shm")
        });
        let possible = device.map_or_else(
            || self.check_thin_support(),
            |it| {
                Err(Rejection::conflict(format!(
                    "the block device {} cannot have a thin checkpoint; give --full",
                    it.path.display()
                )))
            },
        );
        match wanted {
            Some(true) => possible.map(|()| true),
            Some(false) => Ok(false),
            None => Ok(self.policy.thin_checkpoints && possible.is_ok()),
        }
    }

    /// The copies of a VM's complete thin checkpoints.
    pub fn thin_copies(&self, vm: &Vm) -> Vec<ThinCopy> {
        let mut all = Vec::new();
        for checkpoint in vm.checkpoints.iter().filter(|it| it.is_thin) {
            let Some((taken, cluster)) = checkpoint.taken.as_ref().zip(self.cluster.as_ref())
            else {
                continue;
            };
            for (index, disk) in taken.spec.disks.iter().enumerate().filter(|it| !it.1.read_only) {
                let name =
                    thin::name(checkpoint.task.0, disk.slot_at(index), KeyId::of(&disk.path));
                all.push(ThinCopy {
                    checkpoint: checkpoint.name.clone(),
                    disk: disk.path.display().to_string(),
                    path: thin::directory(&cluster.storage, vm.id).join(name).display().to_string(),
                });
            }
        }
        for it in &vm.profile.checkpoints {
            let copies = it.copies.clone().into_iter().filter(|(_, path)| thin::is_thin(path));
            all.extend(copies.map(|(disk, path)| ThinCopy {
                checkpoint: it.name.clone(),
                disk,
                path,
            }));
        }
        all
    }

    /// Why a checkpoint cannot be restored any more.
    pub fn why_invalid<'a>(&self, vm: &'a Vm, checkpoint: &str) -> Option<&'a str> {
        if vm.is_reverting_to_lost(checkpoint) {
            return Some("its files are gone, and the VM's disks may be partly reverted to it");
        }
        if vm.profile.checkpoint(checkpoint).is_some_and(|it| it.is_lost()) {
            return Some("its files are gone");
        }
        if vm.profile.checkpoint(checkpoint).is_some_and(|it| it.may_be_unfinished) {
            return Some("a recovery found no proof that it was finished");
        }
        if vm.profile.invalid_copies.is_empty() {
            return None;
        }
        let mut copies = self.thin_copies(vm).into_iter().filter(|it| it.checkpoint == checkpoint);
        copies.find_map(|it| vm.profile.invalid_copies.get(&it.path)).map(String::as_str)
    }

    /// A revert to a checkpoint that has become invalid can never finish, so another, or a backup, may replace it.
    pub(crate) fn check_no_revert_to_finish(&self, vm: &Vm) -> Result<(), Rejection> {
        let invalid = vm.profile.reverting.as_ref().and_then(|it| self.why_invalid(vm, it));
        invalid.map_or_else(|| vm.check_not_reverting(), |_| Ok(()))
    }

    pub(crate) fn check_valid(&self, vm: &Vm, checkpoint: &str) -> Result<(), Rejection> {
        self.why_invalid(vm, checkpoint).map_or(Ok(()), |why| {
            Err(Rejection::conflict(format!(
                "checkpoint {checkpoint} of VM {0} is invalid, because {why}; restore another or a backup, and delete it with `bell vm checkpoint delete {0} {checkpoint}`",
                vm.spec.name
            )))
        })
    }

    pub(crate) fn note_invalid_copies(
        &mut self,
        at: u64,
        id: VmId,
        reasons: BTreeMap<String, String>,
    ) -> Outcome {
        let refusals = |state: &Self| {
            let names = state
                .vms
                .get(&id)
                .into_iter()
                .flat_map(|vm| vm.checkpoint_names().map(move |it| (vm, it)));
            Vec::from_iter(
                names.filter_map(|(vm, name)| Some(state.check_valid(vm, name).err()?.text)),
            )
        };
        let known = refusals(self);
        self.vms.entry(id).and_modify(|vm| vm.profile.invalid_copies = reasons);
        for text in refusals(self).into_iter().filter(|it| !known.contains(it)) {
            self.event(at, Level::Error, EventSubject::vm(id), text);
        }
        Outcome::Done
    }
}
