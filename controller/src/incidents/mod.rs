//! The `Incidents` service, and the description of an incident that the overview, the status and notifications share.

mod timeline;
mod words;

use bellwether_core::State;
use bellwether_core::incidents::{AffectedVm, Incident, VmOutcome};
use bellwether_core::members::voters::Voters;
use bellwether_proto::v1;
use bellwether_proto::v1::incidents_server::Incidents;

use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::handler::serve_scoped;
use crate::scope::{Requester, Scope};

serve_scoped! {
    service Incidents {
        fn list_incidents(v1::ListIncidentsRequest) -> v1::ListIncidentsReply = list_incidents;
        fn get_incident(v1::IncidentRequest) -> v1::Incident = get_incident;
    }
}

async fn list_incidents(
    controller: &Controller,
    requester: &Requester,
    _: v1::ListIncidentsRequest,
) -> Result<v1::ListIncidentsReply, Error> {
    Ok(v1::ListIncidentsReply { incidents: list(controller, &requester.scope, |_| true) })
}

async fn get_incident(
    controller: &Controller,
    requester: &Requester,
    v1::IncidentRequest { id }: v1::IncidentRequest,
) -> Result<v1::Incident, Error> {
    let voters = controller.observed().voters.clone();
    let state = controller.state();
    let seen = state.incidents.get(id).and_then(|it| Seen::by(&requester.scope, &state, it));
    let seen = seen.ok_or_else(|| {
        Error::not_found(format!("there is no incident {id}; see `bell incident list`"))
    })?;
    let mut vms = Vec::from_iter(seen.vms.iter().map(|vm| seen.describe_vm(vm)));
    vms.sort_by(|a, b| a.vm.cmp(&b.vm));
    Ok(v1::Incident { vms, timeline: timeline::of(&seen), ..seen.summary(&voters) })
}

/// The summaries of those incidents that `is_wanted` selects and the caller may see, the newest first.
pub fn list(
    controller: &Controller,
    scope: &Scope,
    is_wanted: impl Fn(&Incident) -> bool,
) -> Vec<v1::Incident> {
    let voters = controller.observed().voters.clone();
    let state = controller.state();
    let wanted = state.incidents.all.iter().rev().filter(|it| is_wanted(it));
    wanted.filter_map(|it| Some(Seen::by(scope, &state, it)?.summary(&voters))).collect()
}

/// The part of an incident that one reader may see.
pub struct Seen<'a> {
    state: &'a State,
    incident: &'a Incident,
    vms: Vec<&'a AffectedVm>,
    sees_hosts: bool,
    /// A reader who sees all VMs also gets their present names, and why they wait.
    sees_all_vms: bool,
}

impl<'a> Seen<'a> {
    /// `None` if the caller may see neither the host nor any of its VMs.
    fn by(scope: &Scope, state: &'a State, incident: &'a Incident) -> Option<Self> {
        let vms = Vec::from_iter(incident.vms.values().filter(|vm| scope.sees(&vm.pool)));
        let (sees_hosts, sees_all_vms) = (scope.sees_nodes(), scope.sees(""));
        if vms.is_empty() && !sees_hosts {
            return None;
        }
        Some(Self { state, incident, vms, sees_hosts, sees_all_vms })
    }

    /// For a reader who may see the host, and the VMs that `covers` selects.
    pub fn covering(
        state: &'a State,
        incident: &'a Incident,
        covers: impl Fn(&AffectedVm) -> bool,
    ) -> Self {
        let vms = Vec::from_iter(incident.vms.values().filter(|vm| covers(vm)));
        Self {
            state,
            incident,
            sees_hosts: true,
            sees_all_vms: vms.len() == incident.vms.len(),
            vms,
        }
    }

    pub fn summary(&self, voters: &Voters) -> v1::Incident {
        let incident = self.incident;
        let risk = words::risk(self, voters);
        let level = if !incident.is_open() {
            "info"
        } else if risk.is_some() || !self.with_outcome(VmOutcome::Waiting).is_empty() {
            "error"
        } else {
            "warn"
        };
        let latest_loss = incident.last_contact.unwrap_or(incident.detected_at);
        let began_ms = if incident.is_open() { latest_loss } else { incident.began_at() };
        let mut sentences = words::outcomes(self);
        sentences.extend(risk);
        v1::Incident {
            id: incident.id,
            host: self.if_sees_hosts(&incident.host),
            cause: incident.cause.as_str().into(),
            level: level.into(),
            title: words::title(self),
            text: sentences.join(" "),
            began_ms,
            ended_ms: incident.ended_at.unwrap_or(0),
            vm_count: self.vms.len() as u64,
            downtime_ms: self.downtime_ms(),
            vms: Vec::new(),
            timeline: Vec::new(),
        }
    }

    fn describe_vm(&self, vm: &AffectedVm) -> v1::IncidentVm {
        v1::IncidentVm {
            vm: self.name_of(vm).to_owned(),
            vm_id: vm.id.to_string(),
            state: vm.outcome.as_str().into(),
            node: self.if_sees_hosts(&vm.node),
            downtime_ms: vm.downtime_ms(),
            task: vm.task.map_or(0, |task| task.0),
            fence_proof: vm.proof.as_ref().map(|it| it.kind().into()).unwrap_or_default(),
            reason: self.reason_of(vm).unwrap_or_default(),
        }
    }

    fn downtime_ms(&self) -> Option<u64> {
        self.vms.iter().filter_map(|vm| vm.downtime_ms()).max()
    }

    fn with_outcome(&self, outcome: VmOutcome) -> Vec<&'a AffectedVm> {
        self.vms.iter().copied().filter(|vm| vm.outcome == outcome).collect()
    }

    /// The users of a pool do not learn the name that a VM has got since it left their pool.
    fn name_of(&self, vm: &'a AffectedVm) -> &'a str {
        let now =
            self.state.vms.get(&vm.id).filter(|it| self.sees_all_vms || it.profile.pool == vm.pool);
        now.map_or(&vm.name, |it| &it.spec.name)
    }

    fn reason_of(&self, vm: &AffectedVm) -> Option<String> {
        if vm.outcome != VmOutcome::Waiting || !self.sees_all_vms {
            return None;
        }
        if self.state.ha.covering(vm.id).is_some() && vm.task.is_none() {
            return Some("failover is suspended".into());
        }
        self.state.vms.get(&vm.id)?.pending.clone()
    }

    fn if_sees_hosts(&self, name: &str) -> String {
        if self.sees_hosts { name.to_owned() } else { String::new() }
    }

    fn host(&self) -> &str {
        if self.sees_hosts { &self.incident.host } else { "A host" }
    }
}

#[cfg(test)]
mod tests;
