//! Opens incidents, assigns events to them, follows their VMs, and ends them. See [`crate::incidents`].

use bellwether_types::{NodeId, TaskId, VmId};

use super::{
    AffectedVm, CONTROLLER_LOST_MS, ENDED_MAX, ENDED_VMS_MAX, Incident, IncidentCause, VmOutcome,
};
use crate::apply::EventSubject;
use crate::members::voters::controller_on;
use crate::readiness::Protection;
use crate::reconcile::{has_lost_storage, is_lost};
use crate::state::{Desired, Place, State, Vm};
use crate::tasks::task::{TaskKind, append_to_log};
use crate::version::INCIDENTS;

/// The loss of a node, as a command has found it.
#[derive(Clone, Copy)]
pub(crate) struct Loss {
    pub cause: IncidentCause,
    pub last_contact: Option<u64>,
}

impl State {
    /// Opens an incident for a node, or continues that of its host. Call it before the event that reports the loss.
    pub(crate) fn lose_node(&mut self, at: u64, node: NodeId, loss: Loss) {
        if self.version < INCIDENTS || self.is_expected_down(node) {
            return;
        }
        let lost =
            Vec::from_iter(self.vms_of(node).filter_map(|vm| affected(vm, loss.last_contact)));
        let controller = controller_on(self, node).map(|member| member.id);
        let known = self.incidents.open().find(|it| it.node == Some(node)).map(|it| it.id);
        let id = known.unwrap_or_else(|| {
            self.open_incident(at, self.node_name(node), Some(node), controller)
        });
        // A further loss is news, also to those who know of the incident.
        for target in self.notifications.targets.values_mut() {
            target.delivery.reported.remove(&id);
        }
        let Some(incident) = self.incident_mut(id) else { return };
        incident.cause = loss.cause;
        incident.last_contact = loss.last_contact;
        incident.detected_at = at;
        for vm in lost {
            if !incident.awaits(vm.id) {
                incident.vms.insert(vm.id, vm);
            }
        }
    }

    /// Returns the incident of a controller's host. It opens one if the controller is lost, and nobody expects that.
    pub(crate) fn incident_of_controller(
        &mut self,
        at: u64,
        id: u64,
        is_lost: bool,
    ) -> Option<u64> {
        if self.version < INCIDENTS {
            return None;
        }
        let node = self.node_beside(id);
        let is_host =
            |it: &&Incident| it.controller == Some(id) || (node.is_some() && it.node == node);
        let known = self.incidents.open().find(is_host).map(|it| it.id);
        if let Some(known) = known {
            self.incident_mut(known)?.controller = Some(id);
            return Some(known);
        }
        if !is_lost || self.is_shut_down() || node.is_some_and(|it| self.is_expected_down(it)) {
            return None;
        }
        let host = match node {
            Some(node) => self.node_name(node),
            None => self.controllers.get(&id)?.name.clone(),
        };
        Some(self.open_incident(at, host, node, Some(id)))
    }

    fn open_incident(
        &mut self,
        at: u64,
        host: String,
        node: Option<NodeId>,
        controller: Option<u64>,
    ) -> u64 {
        self.incidents.last_id += 1;
        let incident = Incident {
            id: self.incidents.last_id,
            host,
            node,
            controller,
            cause: IncidentCause::Controller,
            last_contact: Some(at.saturating_sub(CONTROLLER_LOST_MS)),
            detected_at: at,
            ended_at: None,
            vms: Default::default(),
            log: Vec::new(),
            exposed: Default::default(),
        };
        self.incidents.all.push(incident.into());
        self.incidents.last_id
    }

    fn incident_mut(&mut self, id: u64) -> Option<&mut Incident> {
        self.incidents.all.iter_mut().find(|it| it.id == id).map(|it| &mut **it)
    }

    /// Records a failover in the incident of the node that it leaves. A VM that was migrating to that node at its loss
    /// joins the incident now.
    pub(crate) fn note_failover(&mut self, vm: VmId, source: Option<NodeId>, task: TaskId) {
        let found = self.incidents.open().find(|it| source.is_some() && it.node == source);
        let Some(incident) = found.filter(|it| it.awaits(vm) || self.lacks_node(it)) else {
            return;
        };
        let (id, new) =
            (incident.id, self.vms.get(&vm).and_then(|it| affected(it, incident.last_contact)));
        let (Some(incident), Some(new)) = (self.incident_mut(id), new) else { return };
        if !incident.awaits(vm) {
            incident.vms.insert(vm, new);
        }
        incident.vms.entry(vm).and_modify(|it| it.task = Some(task));
    }

    /// Records that a protection is announced as lost, and returns the incident that explains it. Call it before the
    /// protection is marked as announced.
    pub(crate) fn expose(&mut self, vm: VmId, protection: Protection) -> Option<u64> {
        let id = self.incident_behind(vm, protection)?.id;
        self.incident_mut(id)?.exposed.insert((vm, protection));
        Some(id)
    }

    /// Returns the incident to which an event belongs. An event about the host itself enters the incident's log.
    pub(crate) fn file_event(
        &mut self,
        at: u64,
        about: EventSubject<'_>,
        text: &str,
    ) -> Option<u64> {
        if let Some(vm) = about.vm {
            return about.incident.or_else(|| Some(self.incidents.awaiting(vm)?.id));
        }
        let id = about.incident.or_else(|| Some(self.incidents.of_host(self, about.node?)?.id))?;
        append_to_log(&mut self.incident_mut(id)?.log, at, text.to_owned());
        Some(id)
    }

    /// Updates the open incidents after a command.
    ///
    /// `only` is the VM whose task the command has begun or advanced. Such a command decides nothing about other VMs. A
    /// failover takes several, so examining all waiting VMs each time would cost the square of their number.
    pub(crate) fn settle_incidents(&mut self, at: u64, only: Option<VmId>) {
        let mut has_ended = false;
        for index in 0..self.incidents.all.len() {
            let incident = &self.incidents.all[index];
            if !incident.is_open() {
                continue;
            }
            for vm in self.updates(at, incident, only) {
                self.incidents.all[index].vms.insert(vm.id, vm);
            }
            debug_assert_eq!(self.updates(at, &self.incidents.all[index], None), []);
            if self.is_over(&self.incidents.all[index]) {
                let incident = &mut self.incidents.all[index];
                incident.ended_at = Some(at);
                incident.exposed.clear();
                has_ended = true;
            }
        }
        if has_ended {
            self.trim_incidents();
        }
    }

    /// The new records of an incident's waiting VMs, or of `only` that one.
    fn updates(&self, at: u64, incident: &Incident, only: Option<VmId>) -> Vec<AffectedVm> {
        match only {
            None => incident.waiting().filter_map(|it| self.follow(at, it)).collect(),
            Some(vm) if incident.awaits(vm) => Vec::from_iter(self.follow(at, &incident.vms[&vm])),
            Some(_) => Vec::new(),
        }
    }

    fn is_over(&self, incident: &Incident) -> bool {
        let is_missed = self.lacks_node(incident) || self.lacks_controller(incident);
        // An operator accepts that a host stays down by draining its node.
        let node = incident.node.and_then(|id| self.nodes.get(&id));
        let is_accepted = node.is_some_and(|node| node.cordoned && !node.is_online());
        (!is_missed || is_accepted) && incident.waiting().next().is_none()
    }

    /// The new record of a waiting VM, if it has got a fence proof or its outcome is decided.
    fn follow(&self, at: u64, known: &AffectedVm) -> Option<AffectedVm> {
        let task = known.task.and_then(|id| self.tasks.get(&id));
        let proof =
            if known.proof.is_none() { task.and_then(|it| it.proof.as_ref()) } else { None };
        let vm = self.vms.get(&known.id);
        let outcome = vm.map_or(VmOutcome::Stopped, |vm| self.outcome_of(vm, known));
        if proof.is_none() && outcome == VmOutcome::Waiting {
            return None;
        }
        let mut new = AffectedVm { outcome, ..known.clone() };
        if let Some(proof) = proof {
            (new.proof, new.proven_at) = (Some(proof.clone()), at);
        }
        if outcome != VmOutcome::Waiting {
            let runner = vm.and_then(|vm| vm.place.runner());
            new.node = runner.map(|it| self.node_name(it.node)).unwrap_or_default();
            new.settled_at = at;
        }
        Some(new)
    }

    fn outcome_of(&self, vm: &Vm, known: &AffectedVm) -> VmOutcome {
        let kind = vm.task.and_then(|id| self.tasks.get(&id)).map(|task| task.kind);
        match &vm.place {
            Place::Revoked(_) => VmOutcome::Waiting,
            Place::Runner(runner) if is_lost(self, runner) || has_lost_storage(self, runner) => {
                VmOutcome::Waiting
            }
            Place::Runner(runner) if runner.epoch == known.epoch => VmOutcome::Stayed,
            Place::Runner(_) if self.is_up(vm.id) && kind != Some(TaskKind::Migrate) => {
                VmOutcome::Recovered
            }
            Place::Runner(_) => VmOutcome::Waiting,
            Place::Stopped | Place::Sealed { .. } if vm.desired == Desired::Running => {
                VmOutcome::Waiting
            }
            Place::Stopped | Place::Sealed { .. } => VmOutcome::Stopped,
        }
    }

    /// Forgets the oldest ended incidents that exceed the limits.
    fn trim_incidents(&mut self) {
        let (mut count, mut vms, mut kept) = (0, 0, Vec::new());
        for incident in std::mem::take(&mut self.incidents.all).into_iter().rev() {
            if !incident.is_open() {
                count += 1;
                vms += incident.vms.len();
            }
            if incident.is_open() || count == 1 || (count <= ENDED_MAX && vms <= ENDED_VMS_MAX) {
                kept.push(incident);
            }
        }
        kept.reverse();
        self.incidents.all = kept;
    }
}

fn affected(vm: &Vm, last_contact: Option<u64>) -> Option<AffectedVm> {
    let (Place::Runner(runner) | Place::Revoked(runner)) = &vm.place else { return None };
    Some(AffectedVm {
        id: vm.id,
        name: vm.spec.name.clone(),
        pool: vm.profile.pool.clone(),
        epoch: runner.epoch,
        last_contact,
        task: None,
        proof: None,
        proven_at: 0,
        outcome: VmOutcome::Waiting,
        settled_at: 0,
        node: String::new(),
    })
}
