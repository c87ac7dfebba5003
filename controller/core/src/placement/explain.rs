//! Explains a VM's placement, and finds the events that led to a task and its decisions.

use std::collections::BTreeSet;

use bellwether_types::{NodeId, VmId};

use super::planner::{self, Free, PlacementRequest, Reason};
use crate::state::{Event, State, Vm};
use crate::tasks::task::Task;

/// How long before a task an event can still count as one of its causes.
const BEFORE_MS: u64 = 60_000;

/// For each node, its free capacity or why it cannot take the VM. The VM's own node is judged as if the VM were about
/// to be placed there.
pub fn nodes_for(state: &State, vm: &Vm) -> Vec<(NodeId, Result<Free, Reason>)> {
    let tried = BTreeSet::new();
    let leaving = vm.runs_on();
    let request = PlacementRequest { vm, wanted: None, tried: &tried, leaving, task: vm.task };
    planner::judge(state, &request)
}

/// Explains which node the planner would choose if the VM had to leave its node now, or had to start.
pub fn next_place(state: &State, id: VmId) -> Option<String> {
    let vm = state.vms.get(&id)?;
    let tried = BTreeSet::new();
    let leaving = vm.runs_on();
    let request = PlacementRequest { vm, wanted: None, tried: &tried, leaving, task: vm.task };
    Some(match planner::choose(state, &request) {
        Ok(choice) => format!("it would be placed on {}. {choice}", choice.name),
        Err(none) => none.to_string(),
    })
}

/// The events that led to a task or belong to it. These are the task's own events, those of its VM and its nodes, and the
/// cluster's warnings. The period runs from a minute before the task began until the task ended.
pub fn events_of<'a>(state: &'a State, task: &'a Task) -> impl Iterator<Item = &'a Event> {
    let ends = [task.source, task.destination];
    let nodes: Vec<String> = ends.into_iter().flatten().map(|id| state.node_name(id)).collect();
    let first = task.created_at.saturating_sub(BEFORE_MS);
    let last = if task.outcome.is_some() { task.ended_at } else { u64::MAX };
    state.events.iter().filter(move |event| {
        let by_name = || event.vm.as_ref() == Some(&task.vm_name);
        let of_vm = event.vm_id.map_or_else(by_name, |id| id == task.vm);
        let of_node = event.node.as_ref().is_some_and(|node| nodes.contains(node));
        let of_cluster =
            event.vm.is_none() && event.node.is_none() && event.level != crate::state::Level::Info;
        let near = (first..=last).contains(&event.at) && (of_vm || of_node || of_cluster);
        event.task == Some(task.id) || near && event.task.is_none()
    })
}
