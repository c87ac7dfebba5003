//! Read-only RPCs that forecast and explain placement decisions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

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

use super::readiness;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::view;
use crate::scope::lookup::{find_node, find_vm};
use crate::scope::{Requester, Scope};
use crate::storage::storages;
use crate::tasks::service::{censor_task, seen_events, task_by_id};
use crate::vms::placement::affinity_of;
use crate::vms::provision::draft_spec;
use crate::vms::rules::changed_rules;

/// The time limit for readiness tests during a request. A client with several endpoints waits only a few seconds for
/// each.
const TESTS_MAX: Duration = Duration::from_secs(2);

pub async fn what_if(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::WhatIfRequest,
) -> Result<v1::Forecast, Error> {
    let (scenario, quorum) = scenario_of(controller, &requester.scope, request)?;
    let (_, full) = tokio::join!(
        readiness::test_now(controller, TESTS_MAX),
        storages::full(controller, TESTS_MAX)
    );
    let fence_proof_ms = self::fence_proof_ms(controller, &scenario);
    let (state, timing) = (controller.state_to_keep(), controller.timing.clone());
    let now = controller.clock.now_ms();
    let controller = Arc::clone(controller);
    // Use a blocking thread, because a forecast for a large cluster makes many placement decisions.
    let work = move || {
        let mut state = State::clone(&state);
        let survey = &controller.part::<readiness::Readiness>().survey;
        survey.lock().note_full_storages(&mut state, &scenario, &full);
        let (nodes, are_lost) = match &scenario {
            Scenario::NodesDown(nodes) => (nodes.clone(), true),
            Scenario::Drain(nodes) => (nodes.clone(), false),
            _ => Default::default(),
        };
        let predicted = match scenario {
            Scenario::NodesDown(lost) if quorum.is_some_and(|it| !it.is_kept()) => {
                without_quorum(&state, &lost)
            }
            scenario => {
                let pace = Pace { fence_proof_ms, ..Pace::measured(&state) };
                forecast(&state, &timing, &pace, scenario, now)
            }
        };
        let mut message = to_message(&state, predicted, quorum);
        note_luns(&state, &nodes, are_lost, &mut message);
        message
    };
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Error::internal(format!("compute the forecast: {error}")))
}

/// Adds what happens to the LUNs that `nodes` serve, if those are lost or else drained.
fn note_luns(state: &State, nodes: &BTreeSet<NodeId>, are_lost: bool, forecast: &mut v1::Forecast) {
    let has_quorum = forecast.quorum.is_none_or(|it| it.kept);
    for (lun, has_successor) in state.luns_without(nodes, are_lost) {
        let name = state.lun_name(lun);
        // The VMs of a lost host do not stall, but stop.
        let survives = |vm: &&Vm| vm.runs_on().is_some_and(|it| !are_lost || !nodes.contains(&it));
        let vms = state.vms.values().filter(survives).filter(|vm| state.uses_lun(vm, lun)).count();
        if has_successor && has_quorum {
            let note = format!(
                "Another node would serve {name}. Running VMs that stall until then: {vms}."
            );
            forecast.storage_notes.push(note);
        } else if !are_lost {
            let note = format!(
                "No other node can serve {name}, so its server would stay. Do not switch that host off."
            );
            forecast.storage_notes.push(note);
        } else {
            let note = format!(
                "No node would serve {name}. Running VMs that stall until its server returns: {vms}."
            );
            forecast.storage_notes.push(note);
            let users = BTreeSet::from_iter(
                state.vms.values().filter(|vm| state.uses_lun(vm, lun)).map(|vm| &vm.spec.name),
            );
            for moved in forecast.moves.extract_if(.., |it| users.contains(&it.vm)) {
                let reason = format!("no node would serve {name}");
                forecast.stuck.push(v1::ForecastStuck {
                    vm: moved.vm,
                    reason,
                    ..Default::default()
                });
            }
        }
    }
}

/// How long it would take until there is a fence proof for each lost node that runs VMs with the `lease` arbiter.
/// `None` if some node would never get a proof, or if no node needs one.
fn fence_proof_ms(controller: &Controller, scenario: &Scenario) -> Option<u64> {
    let Scenario::NodesDown(lost) = scenario else { return None };
    let (hosts, state) = (readiness::hosts(controller), controller.state());
    let needs_proof =
        |node: &&NodeId| state.vms_of(**node).any(|vm| vm.arbiter() == Arbiter::Lease);
    let times = lost.iter().filter(needs_proof).map(|node| hosts.get(node)?.fence_proof_ms);
    times.collect::<Option<Vec<_>>>()?.into_iter().max()
}

/// Parses the request into a scenario. If the scenario loses hosts, this also returns whether the remaining
/// controllers have a quorum.
fn scenario_of(
    controller: &Controller,
    scope: &Scope,
    request: v1::WhatIfRequest,
) -> Result<(Scenario, Option<Quorum>), Error> {
    let v1::WhatIfRequest { nodes_down, drain, add_vm, site_down, rack_down } = request;
    let has_domain = !site_down.is_empty() || !rack_down.is_empty();
    match (&nodes_down[..], &drain[..], add_vm, has_domain) {
        ([_, ..], [], None, false) => {
            let (lost, state) = (node_set(controller, &nodes_down)?, controller.state());
            let controllers = lost.iter().filter_map(|node| controller_on(&state, *node));
            let gone = controllers.map(|it| it.id).collect();
            let quorum = controller.observed().voters.without(&gone);
            Ok((Scenario::NodesDown(lost), Some(quorum)))
        }
        ([], [_, ..], None, false) => Ok((Scenario::Drain(node_set(controller, &drain)?), None)),
        ([], [], None, true) => domain_down(controller, &site_down, &rack_down),
        ([], [], Some(new), false) => {
            let mut spec = draft_spec(controller, scope, new.spec, &new.os)?;
            super::drives::plan_nvram(&mut spec);
            let mut changes = new.rules.unwrap_or_default();
            let affinity = affinity_of(controller, &mut changes)?.unwrap_or_default();
            Ok((
                Scenario::AddVm(Box::new((
                    spec,
                    changed_rules(controller, scope, changes)?,
                    affinity,
                ))),
                None,
            ))
        }
        _ => Err(Error::invalid(
            "specify exactly one of: nodes that are down, a site or rack that is down, nodes to drain, or a VM to add",
        )),
    }
}

fn domain_down(
    controller: &Controller,
    site: &str,
    rack: &str,
) -> Result<(Scenario, Option<Quorum>), Error> {
    let state = controller.state();
    let domain = state.topology.find(site, rack).map_err(refusal)?;
    let quorum = controller.observed().voters.without(&state.controllers_in(&domain));
    Ok((Scenario::NodesDown(state.nodes_in(&domain)), Some(quorum)))
}

fn node_set(controller: &Controller, names: &[String]) -> Result<BTreeSet<NodeId>, Error> {
    names.iter().map(|name| Ok(find_node(controller, name)?.id)).collect()
}

pub async fn explain_vm(
    controller: &Controller,
    requester: &Requester,
    request: v1::VmRequest,
) -> Result<v1::VmExplanation, Error> {
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    let state = controller.state();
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
        standby: super::standby::describe(controller, &state, &vm),
    })
}

pub async fn explain_task(
    controller: &Controller,
    requester: &Requester,
    v1::TaskRequest { id }: v1::TaskRequest,
) -> Result<v1::TaskExplanation, Error> {
    let task = Some(censor_task(
        controller,
        &requester.scope,
        task_by_id(controller, &requester.scope, id)?,
    ));
    let state = controller.state();
    let events = match requester.scope.find_task(&state, id)? {
        AnyTask::Vm(task) => {
            seen_events(&requester.scope, &state, explain::events_of(&state, task))
        }
        AnyTask::Cluster(task) => {
            let own = state.events.iter().filter(|event| event.task == Some(task.id));
            seen_events(&requester.scope, &state, own)
        }
    };
    let failover = state.tasks.get(&TaskId(id));
    let last_contact_ms =
        failover.and_then(|it| state.incidents.last_contact_before(it.vm, it.id)).unwrap_or(0);
    Ok(v1::TaskExplanation { task, events, last_contact_ms })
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
        storage_notes: Vec::new(),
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
