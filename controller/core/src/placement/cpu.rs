//! CPU compatibility: which CPU features a guest gets at boot, and which nodes it can resume on.
//!
//! A guest reads its CPU features once. They are recorded in [`Vm::shown`] for as long as its memory exists, in a VMM
//! or in a state file, and nodes that lack any of them are rejected before the guest is paused
//! ([`crate::placement::planner`]). When a VMM is prepared, it is not yet known whether its guest will boot or resume.
//! Until that is known, the features for a boot are kept in [`Vm::to_show`].

use std::borrow::Cow;

use bellwether_types::capability::ARCH_CAPABILITIES;
use bellwether_types::vm::Spec;
use bellwether_types::{BootId, CpuModel, NodeId, Processor, VmId};

use crate::command::{Outcome, Rejection};
use crate::state::{Place, State, Vm};
use crate::version::GUESTS;

/// A VM's requirements for a node's CPU.
pub(crate) enum Need<'a> {
    /// The guest boots, and needs the features of its CPU model.
    Model(CpuModel),
    /// A guest resumes: it needs the features that it has seen.
    Shown(Cow<'a, Processor>),
}

impl Need<'_> {
    /// Why a node's CPU is not compatible. A node that has not reported its CPU passes here; its VMM makes the check.
    pub fn refusal(&self, node: Option<&Processor>) -> Option<String> {
        match self {
            Self::Model(CpuModel::Common | CpuModel::Host) => None,
            Self::Model(model) => node?.lacks(*model),
            Self::Shown(guest) => node?.refusal(guest),
        }
    }
}

impl Vm {
    /// The CPU that the guest has seen, if it runs or its memory is saved.
    fn seen_cpu(&self) -> Option<&Processor> {
        let lives = matches!(self.place, Place::Runner(_) | Place::Sealed { .. });
        if lives { self.shown.as_ref() } else { None }
    }

    pub(crate) fn cpu_need(&self, version: u32) -> Need<'_> {
        match self.seen_cpu() {
            Some(guest) if version >= GUESTS => Need::Shown(guest.needed()),
            Some(guest) => Need::Shown(Cow::Borrowed(guest)),
            None => Need::Model(self.spec.options.cpu),
        }
    }

    /// The CPU features with which an attempt's VMM is created. The VMM fails if its host lacks them. A guest that
    /// boots uses the host's TSC frequency.
    pub fn cpu_to_prepare(&self) -> Option<Processor> {
        self.seen_cpu().cloned().or_else(|| Some(Processor { tsc_khz: 0, ..self.to_show.clone()? }))
    }
}

impl State {
    /// The CPUs of the VM's possible owners, for those that have reported theirs.
    fn owners_cpus(&self, spec: &Spec) -> impl Iterator<Item = (NodeId, &Processor)> {
        let nodes = self.nodes.values().filter(|it| spec.may_run_on(it.id));
        nodes.filter_map(|node| Some((node.id, node.processor.as_ref()?)))
    }

    /// The CPU features that a guest would see if it booted on this node.
    pub(crate) fn plan_cpu_features(&self, spec: &Spec, node: NodeId) -> Option<Processor> {
        let host = self.nodes.get(&node)?.processor.as_ref()?;
        let others = self.owners_cpus(spec).map(|(_, processor)| processor);
        let mut owners = self.nodes.values().filter(|it| spec.may_run_on(it.id));
        let intersects = self.version >= GUESTS
            && owners
                .all(|it| it.processor.is_none() || it.capabilities.contains(ARCH_CAPABILITIES));
        let model = spec.options.cpu;
        Some(if intersects { model.intersected(host, others) } else { model.shown(host, others) })
    }

    /// Clears the VM's recorded CPU features once no attempt and no guest memory depends on them.
    pub(crate) fn forget_cpu_features(&mut self, id: VmId) {
        let Some(vm) = self.vms.get_mut(&id) else { return };
        let task = vm.task.and_then(|task| self.tasks.get(&task));
        if task.is_none_or(|task| task.step.attempt().is_none()) {
            vm.to_show = None;
            if vm.place == Place::Stopped {
                vm.shown = None;
            }
        }
    }

    pub(crate) fn note_cpu(
        &mut self,
        node: NodeId,
        boot_id: BootId,
        processor: Processor,
    ) -> Result<Outcome, Rejection> {
        let known = self.nodes.get_mut(&node).filter(|node| node.boot_id == Some(boot_id));
        let Some(node) = known.filter(|node| node.processor.as_ref() != Some(&processor)) else {
            return Ok(Outcome::Unchanged);
        };
        node.processor = Some(processor);
        Ok(Outcome::Done)
    }

    /// Rejects a specification whose CPU model none of its possible owners supports.
    pub(crate) fn check_model(&self, spec: &Spec) -> Result<(), Rejection> {
        let need = Need::Model(spec.options.cpu);
        let judged = self.owners_cpus(spec).map(|(id, processor)| {
            need.refusal(Some(processor)).map(|why| format!("{} {why}", self.node_name(id)))
        });
        let refusals: Option<Vec<String>> = judged.collect();
        match refusals {
            Some(refusals) if !refusals.is_empty() => Err(Rejection::invalid(format!(
                "VM {}: none of its possible owners supports the CPU model {}: {}",
                spec.name,
                spec.options.cpu,
                refusals.join("; ")
            ))),
            _ => Ok(()),
        }
    }
}
