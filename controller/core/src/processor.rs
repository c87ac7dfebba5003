//! Processors of nodes and guests: what a guest is shown when it boots, and where it can go on.
//!
//! A guest looks at its processor once. What it saw stands in [`State::shown`] for as long as its memory
//! lives, in a VMM or in a file; nodes that lack any of it are refused before anything is stopped
//! ([`crate::planner`]). An attempt is prepared before it is known whether a guest boots in it or goes on,
//! so what it would show waits in [`State::to_show`].

use bellwether_types::{BootId, CpuModel, NodeId, Processor, VmId, VmSpec};

use crate::command::{Outcome, Rejection};
use crate::state::{Place, State, Vm};

/// What a VM asks of a node's processor.
pub(crate) enum Need<'a> {
    /// A guest boots: what its model requires.
    Model(CpuModel),
    /// A guest goes on: what it was shown.
    Shown(&'a Processor),
}

impl Need<'_> {
    /// Why a node will not do. One that has not said what it has is not refused here: its VMM would.
    pub fn refusal(&self, node: Option<&Processor>) -> Option<String> {
        match self {
            Self::Model(CpuModel::Common | CpuModel::Host) => None,
            Self::Model(model) => node?.lacks(*model),
            Self::Shown(guest) => node?.refusal(guest),
        }
    }
}

impl State {
    pub(crate) fn processor_need<'a>(&'a self, vm: &Vm) -> Need<'a> {
        let lives = matches!(vm.place, Place::Runner(_) | Place::Sealed { .. });
        match self.shown.get(&vm.id).filter(|_| lives) {
            Some(guest) => Need::Shown(guest),
            None => Need::Model(vm.spec.options.cpu),
        }
    }

    /// What the VMM of an attempt is made with, and refuses if its host does not have it. A guest that boots
    /// takes the pace of the counter as it finds it.
    pub fn processor_to_prepare(&self, vm: &Vm) -> Option<Processor> {
        match self.processor_need(vm) {
            Need::Shown(guest) => Some(guest.clone()),
            Need::Model(_) => Some(Processor { tsc_khz: 0, ..self.to_show.get(&vm.id)?.clone() }),
        }
    }

    /// What nodes that may own a VM have, as far as they have said.
    fn owners_processors(&self, spec: &VmSpec) -> impl Iterator<Item = (&NodeId, &Processor)> {
        let owners = spec.possible_owners.clone();
        self.processors.iter().filter(move |(id, _)| owners.is_empty() || owners.contains(id))
    }

    /// Decides what a guest would see if it booted in an attempt on this node.
    pub(crate) fn plan_processor(&mut self, vm: &Vm, node: NodeId) {
        let host = self.processors.get(&node);
        let others = self.owners_processors(&vm.spec).map(|(_, processor)| processor);
        match host.map(|host| vm.spec.options.cpu.shown(host, others)) {
            Some(shown) => self.to_show.insert(vm.id, shown),
            None => self.to_show.remove(&vm.id),
        };
    }

    /// A guest boots in the attempt.
    pub(crate) fn note_boot(&mut self, vm: VmId) {
        match self.to_show.remove(&vm) {
            Some(shown) => self.shown.insert(vm, shown),
            None => self.shown.remove(&vm),
        };
    }

    /// Forgets what nothing rests on any more.
    pub(crate) fn forget_processors(&mut self, id: VmId) {
        let vm = self.vms.get(&id);
        if vm.is_none_or(|vm| self.is_off(vm)) {
            self.shown.remove(&id);
        }
        let task = vm.and_then(|vm| self.tasks.get(&vm.task?));
        if task.is_none_or(|task| task.step.attempt().is_none()) {
            self.to_show.remove(&id);
        }
    }

    pub(crate) fn note_processor(
        &mut self,
        node: NodeId,
        boot_id: BootId,
        processor: Processor,
    ) -> Result<Outcome, Rejection> {
        let is_known = |boot| self.nodes.get(&node).is_some_and(|node| node.boot_id == Some(boot));
        if !is_known(boot_id) || self.processors.get(&node) == Some(&processor) {
            return Ok(Outcome::Unchanged);
        }
        self.processors.insert(node, processor);
        Ok(Outcome::Done)
    }

    /// Refuses a specification whose model no node has that may own the VM.
    pub(crate) fn check_model(&self, spec: &VmSpec) -> Result<(), Rejection> {
        let need = Need::Model(spec.options.cpu);
        let judged = self.owners_processors(spec).map(|(id, processor)| {
            need.refusal(Some(processor)).map(|why| format!("{} {why}", self.node_name(*id)))
        });
        let refusals: Option<Vec<String>> = judged.collect();
        match refusals {
            Some(refusals) if !refusals.is_empty() => Err(Rejection::invalid(format!(
                "VM {}: no node that may own it has {}: {}",
                spec.name,
                spec.options.cpu,
                refusals.join("; ")
            ))),
            _ => Ok(()),
        }
    }
}
