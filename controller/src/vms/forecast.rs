//! Read-only RPCs that forecast and explain placement decisions.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bellwether_core::TaskKind;
use bellwether_core::members::voters::{Quorum, controller_on};
use bellwether_core::placement::explain;
use bellwether_core::placement::forecast::{
    Forecast, Pace, Scenario, Stuck, forecast, without_quorum,
};
use bellwether_core::tasks::cluster_task::AnyTask;
use bellwether_core::{Node, State, Vm};
use bellwether_proto::v1;
use bellwether_types::TaskId;
use bellwether_types::{Arbiter, NodeId};
use tonic::Status;

use super::readiness;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::lock;
use crate::base::view;
use crate::scope::handler::AdminApi;
use crate::storage::storages;
use crate::tasks::service::seen_events;

/// The time limit for readiness tests during a request. A client with several endpoints waits only a few seconds for
/// each.
const TESTS_MAX: Duration = Duration::from_secs(2);

/// When the lost node of each failover was last heard of, by task.
#[derive(Default)]
pub struct LastContacts(Mutex<BTreeMap<u64, u64>>);

impl LastContacts {
    /// Notes them for the tasks from `first` on, before the nodes come back.
    pub fn update(controller: &Controller, first: TaskId) {
        let (state, mut found) = (controller.state(), Vec::new());
        for (id, task) in state.tasks.range(first..).filter(|(_, it)| it.kind == TaskKind::Failover)
        {
            let lost = task.source.and_then(|id| state.nodes.get(&id)).filter(|it| !it.is_online());
            let heard_at = lost.and_then(|node| {
                let observed = controller.observed();
                observed
                    .nodes
                    .get(&node.id)
                    .map(|it| it.received_at)
                    .or(observed.last_earlier_grant)
            });
            found.extend(heard_at.filter(|at| *at <= task.created_at).map(|at| (id.0, at)));
        }
        if !found.is_empty() {
            let mut known = lock(&controller.part::<Self>().0);
            known.retain(|id, _| state.tasks.contains_key(&TaskId(*id)));
            known.extend(found);
        }
    }
}

impl AdminApi {
    pub async fn what_if(&self, request: v1::WhatIfRequest) -> Result<v1::Forecast, Status> {
        let (scenario, quorum) = self.scenario(request)?;
        let (_, full) = tokio::join!(
            readiness::test_now(&self.controller, TESTS_MAX),
            storages::full(&self.controller, TESTS_MAX)
        );
        let fence_proof_ms = self.fence_proof_ms(&scenario);
        let (state, timing) = (self.controller.state_to_keep(), self.controller.timing.clone());
        let now = self.controller.clock.now_ms();
        let controller = Arc::clone(&self.controller);
        // Use a blocking thread, because a forecast for a large cluster makes many placement decisions.
        let work = move || {
            let mut state = State::clone(&state);
            let survey = &controller.part::<readiness::Readiness>().survey;
            lock(survey).note_full_storages(&mut state, &scenario, &full);
            let predicted = match scenario {
                Scenario::NodesDown(lost) if quorum.is_some_and(|it| !it.is_kept()) => {
                    without_quorum(&state, &lost)
                }
                scenario => {
                    let pace = Pace { fence_proof_ms, ..Pace::measured(&state) };
                    forecast(&state, &timing, &pace, scenario, now)
                }
            };
            to_message(&state, predicted, quorum)
        };
        tokio::task::spawn_blocking(work)
            .await
            .map_err(|error| Status::internal(format!("compute the forecast: {error}")))
    }

    /// How long it would take until there is a fence proof for each lost node that runs VMs with the `lease` arbiter.
    /// `None` if some node would never get a proof, or if no node needs one.
    fn fence_proof_ms(&self, scenario: &Scenario) -> Option<u64> {
        let Scenario::NodesDown(lost) = scenario else { return None };
        let (hosts, state) = (readiness::hosts(&self.controller), self.controller.state());
        let needs_proof =
            |node: &&NodeId| state.vms_of(**node).any(|vm| vm.arbiter() == Arbiter::Lease);
        let times = lost.iter().filter(needs_proof).map(|node| hosts.get(node)?.fence_proof_ms);
        times.collect::<Option<Vec<_>>>()?.into_iter().max()
    }

    /// Parses the request into a scenario. If the scenario loses hosts, this also returns whether the remaining
    /// controllers have a quorum.
    fn scenario(&self, request: v1::WhatIfRequest) -> Result<(Scenario, Option<Quorum>), Status> {
        let v1::WhatIfRequest { nodes_down, drain, add_vm, site_down, rack_down } = request;
        let has_domain = !site_down.is_empty() || !rack_down.is_empty();
        match (&nodes_down[..], &drain[..], add_vm, has_domain) {
            ([_, ..], [], None, false) => {
                let (lost, state) = (self.node_set(&nodes_down)?, self.controller.state());
                let controllers = lost.iter().filter_map(|node| controller_on(&state, *node));
                let gone = controllers.map(|it| it.id).collect();
                let quorum = self.controller.observed().voters.without(&gone);
                Ok((Scenario::NodesDown(lost), Some(quorum)))
            }
            ([], [_, ..], None, false) => Ok((Scenario::Drain(self.node_set(&drain)?), None)),
            ([], [], None, true) => self.domain_down(&site_down, &rack_down),
            ([], [], Some(new), false) => {
                let mut spec = self.spec(new.spec, &new.os)?;
                super::drives::plan_nvram(&mut spec);
                let mut changes = new.rules.unwrap_or_default();
                let affinity = self.affinity(&mut changes)?.unwrap_or_default();
                Ok((Scenario::AddVm(Box::new((spec, self.rules(changes)?, affinity))), None))
            }
            _ => Err(Status::invalid_argument(
                "specify exactly one of: nodes that are down, a site or rack that is down, nodes to drain, or a VM to add",
            )),
        }
    }

    fn domain_down(&self, site: &str, rack: &str) -> Result<(Scenario, Option<Quorum>), Status> {
        let state = self.controller.state();
        let domain = state.topology.find(site, rack).map_err(refusal)?;
        let quorum = self.controller.observed().voters.without(&state.controllers_in(&domain));
        Ok((Scenario::NodesDown(state.nodes_in(&domain)), Some(quorum)))
    }

    fn node_set(&self, names: &[String]) -> Result<BTreeSet<NodeId>, Status> {
        names.iter().map(|name| Ok(self.find_node(name)?.id)).collect()
    }

    pub async fn explain_vm(&self, request: v1::VmRequest) -> Result<v1::VmExplanation, Status> {
        let vm = self.find_vm(&request.vm)?;
        let state = self.controller.state();
        let node = vm.place.runner().map(|runner| state.node_name(runner.node));
        let verdicts = explain::nodes_for(&state, &vm).into_iter().map(|(node, judged)| {
            let free = judged.as_ref().ok().copied();
            v1::NodeVerdict {
                node: state.node_name(node),
                could_take_it: judged.is_ok(),
                reason: judged.err().map(|reason| reason.to_string()).unwrap_or_default(),
                memory_free_mib: free.map_or(0, |free| free.memory_mib),
                vcpus_free: free.map_or(0, |free| free.vcpus),
                dirty_percent: free.map_or(0, |free| percent(free.dirty_permyriad)),
            }
        });
        Ok(v1::VmExplanation {
            vm: vm.spec.name.clone(),
            node: node.unwrap_or_default(),
            placed: placement(&state, &vm),
            pending: vm.pending.clone().or(vm.halted.clone()).unwrap_or_default(),
            next: explain::next_place(&state, vm.id).unwrap_or_default(),
            nodes: verdicts.collect(),
            dirtying: vm.dirtying.as_ref().map(view::dirtying),
            standby: super::standby::describe(&self.controller, &state, &vm),
        })
    }

    pub async fn explain_task(
        &self,
        v1::TaskRequest { id }: v1::TaskRequest,
    ) -> Result<v1::TaskExplanation, Status> {
        let task = Some(self.censor_task(self.task(id)?));
        let state = self.controller.state();
        let events = match self.scope.find_task(&state, id)? {
            AnyTask::Vm(task) => seen_events(&self.scope, &state, explain::events_of(&state, task)),
            AnyTask::Cluster(task) => {
                let own = state.events.iter().filter(|event| event.task == Some(task.id));
                seen_events(&self.scope, &state, own)
            }
        };
        let last_contact_ms =
            lock(&self.controller.part::<LastContacts>().0).get(&id).copied().unwrap_or(0);
        Ok(v1::TaskExplanation { task, events, last_contact_ms })
    }
}

fn percent(permyriad: u64) -> u32 {
    u32::try_from(permyriad / 100).unwrap_or(u32::MAX)
}

/// The recorded placement decision, if the VM still runs on the node that was chosen. Otherwise `None`.
fn placement(state: &State, vm: &Vm) -> Option<v1::Placement> {
    let placed = vm.placed.as_ref()?;
    let runner = vm.place.runner().filter(|runner| runner.node == placed.node)?;
    Some(v1::Placement {
        node: state.node_name(runner.node),
        at_ms: placed.at,
        task: placed.task.0,
        kind: placed.kind.as_str().into(),
        requested_by: placed.by.to_string(),
        why: placed.why.clone(),
    })
}

fn to_message(state: &State, predicted: Forecast, quorum: Option<Quorum>) -> v1::Forecast {
    let name = |id: NodeId| state.nodes.get(&id).map(|node: &Node| node.name.clone());
    let moves = predicted.moves.into_iter().map(|one| v1::ForecastMove {
        vm: one.vm,
        kind: one.kind.as_str().into(),
        from: one.from.and_then(name).unwrap_or_default(),
        to: name(one.to).unwrap_or_default(),
        at_ms: one.at_ms,
        outage_ms: one.downtime_ms,
        why: one.why,
        on_standby: one.is_on_standby,
    });
    let stuck = |one: Stuck| v1::ForecastStuck {
        vm: one.vm,
        reason: one.reason,
        before: one.before,
        keeps_running: Some(one.keeps_running),
    };
    let nodes = predicted.nodes.into_iter().map(|node| v1::ForecastNode {
        name: node.name,
        phase: node.phase.into(),
        memory_free_before_mib: node.before.memory_mib,
        memory_free_after_mib: node.after.memory_mib,
        vcpus_free_before: node.before.vcpus,
        vcpus_free_after: node.after.vcpus,
        vms_before: node.before.vms as u64,
        vms_after: node.after.vms as u64,
    });
    v1::Forecast {
        moves: moves.collect(),
        stuck: predicted.stuck.into_iter().map(stuck).collect(),
        without_standby: predicted.without_standby.into_iter().map(stuck).collect(),
        nodes: nodes.collect(),
        events: predicted
            .events
            .into_iter()
            .map(|(at_ms, text)| v1::TaskLine { at_ms, text, is_proof: false })
            .collect(),
        ends_ms: predicted.ends_ms,
        finished: predicted.finished,
        refused: predicted.refused.unwrap_or_default(),
        quorum: quorum.map(|it| v1::ForecastQuorum {
            kept: it.is_kept(),
            left: it.left as u64,
            voters: it.voters as u64,
        }),
    }
}
