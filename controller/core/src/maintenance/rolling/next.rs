//! Decides the leader's next action in a rolling maintenance.

use std::collections::BTreeMap;

use bellwether_types::{BootId, NodeId};

use super::{HostStep, Maintenance, check_quorum};
use crate::members::voters::{Voters, controller_on};
use crate::state::{Node, State};
use crate::tasks::task::TaskKind;

/// The leader's view of the controllers, and of the hosts that they run on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Controllers {
    pub leader: u64,
    pub voters: Voters,
    /// For each node whose host runs a voting controller, the ID of that controller.
    pub by_node: BTreeMap<NodeId, u64>,
}

impl Controllers {
    pub fn of(state: &State, leader: u64, voters: Voters) -> Self {
        let on_nodes =
            state.nodes.keys().filter_map(|id| Some((*id, controller_on(state, *id)?.id)));
        let by_node = on_nodes.filter(|(_, id)| voters.0.contains_key(id)).collect();
        Self { leader, voters, by_node }
    }

    pub fn leads(&self, node: NodeId) -> bool {
        self.by_node.get(&node) == Some(&self.leader)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// The step is done.
    Pass,
    /// The step is not done yet, for this reason.
    Wait(String),
    Fail(String),
    /// The step is done if [`super::check_capacity`] passes. The caller runs that check separately, because it is too
    /// slow for the leader's loop.
    CheckCapacity,
    MoveLeadership {
        to: u64,
    },
    /// Starts the maintenance command on the host or, if it was already started, asks for its result. The agent starts
    /// the command only if the host's boot ID is still `boot_id`.
    Run {
        command: String,
        boot_id: BootId,
    },
    /// Starts the reboot command, or asks for its result. The step is done only when the node has a new boot ID.
    Reboot {
        boot_id: BootId,
    },
    /// The step is done if the node passes the storage probe and the self-test.
    Validate,
}

pub fn next_action(state: &State, maintenance: &Maintenance, controllers: &Controllers) -> Action {
    if state.is_shut_down() {
        return Action::Fail("the cluster is being shut down".into());
    }
    let Some(node) = maintenance.host().and_then(|id| state.nodes.get(&id)) else {
        return match maintenance.step {
            HostStep::Check | HostStep::Return => Action::Pass,
            _ => Action::Fail("the node was removed from the cluster".into()),
        };
    };
    step(state, maintenance, controllers, node).unwrap_or_else(Action::Wait)
}

/// The action for the current step, or the reason why the step must wait.
fn step(
    state: &State,
    maintenance: &Maintenance,
    controllers: &Controllers,
    node: &Node,
) -> Result<Action, String> {
    let boot_id = match node.boot_id {
        Some(boot_id) if node.is_online() => boot_id,
        _ if maintenance.step == HostStep::Reboot => {
            return Err("the host has not come back yet".into());
        }
        _ => return Err("the node is not online".into()),
    };
    let keeps_quorum =
        || check_quorum(state, controllers, node.id).map_err(|risk| risk.to_string());
    let is_ready = || check_empty(state, node).and_then(|()| keeps_quorum());
    match maintenance.step {
        HostStep::Check => keeps_quorum().map(|()| Action::CheckCapacity),
        HostStep::MoveLeadership => move_leadership(maintenance, controllers, node.id),
        // Repeat the checks: a drain can take long, and the controllers may have changed meanwhile.
        HostStep::Drain => is_ready().map(|()| Action::Pass),
        HostStep::Run => Ok(match maintenance.work.command.clone() {
            Some(command) => Action::Run { command, boot_id },
            None => Action::Pass,
        }),
        HostStep::Reboot if maintenance.reboot_from != Some(boot_id) => Ok(Action::Pass),
        HostStep::Reboot => is_ready().map(|()| Action::Reboot { boot_id }),
        HostStep::Validate => check_back(state, controllers, node).map(|()| Action::Validate),
        HostStep::Return => check_returned(state, node).map(|()| Action::Pass),
    }
}

/// Moves the Raft leadership off this host. Prefers a controller whose host is not waiting for maintenance, so that one
/// transfer is enough.
fn move_leadership(
    maintenance: &Maintenance,
    controllers: &Controllers,
    node: NodeId,
) -> Result<Action, String> {
    let Controllers { leader, voters, by_node } = controllers;
    if !controllers.leads(node) || voters.0.len() < 2 {
        return Ok(Action::Pass);
    }
    let turn = |id: &u64| {
        let is_its = |node: &NodeId| by_node.get(node) == Some(id);
        maintenance.hosts.iter().position(is_its).unwrap_or(usize::MAX)
    };
    let others = voters.0.iter().filter(|(id, is_reachable)| **is_reachable && *id != leader);
    let to = others.map(|(id, _)| *id).max_by_key(turn);
    to.map(|to| Action::MoveLeadership { to })
        .ok_or_else(|| "no other controller is reachable".into())
}

fn check_empty(state: &State, node: &Node) -> Result<(), String> {
    if !node.cordoned {
        return Err("the node is not drained".into());
    }
    if state.is_handing_over_lun(node.id) {
        return Err("another node is taking over the LUNs that it serves".into());
    }
    let count = state.load_of(node.id).max(state.used_on(node.id).vms);
    if count == 0 {
        return Ok(());
    }
    let mut idle = state.vms_of(node.id).filter(|vm| vm.task.is_none());
    let stays = idle.find_map(|vm| Some(format!("VM {} {}", vm.spec.name, vm.pending.as_ref()?)));
    Err(stays.unwrap_or_else(|| format!("VMs left to migrate away: {count}")))
}

fn check_back(state: &State, controllers: &Controllers, node: &Node) -> Result<(), String> {
    if controllers
        .by_node
        .get(&node.id)
        .is_some_and(|id| controllers.voters.0.get(id) != Some(&true))
    {
        return Err("the host's controller is not reachable".into());
    }
    if state.is_default_on_ceph() && !state.has_ceph(node.id) {
        return Err("the node has not mounted Ceph yet".into());
    }
    if !node.is_witness()
        && let Some(lun) = state.live_luns().find(|it| !state.has_mounted(it, node.id))
    {
        return Err(format!("the node has not mounted {} yet", state.lun_name(lun)));
    }
    match node.storage_refusal() {
        Some(why) => Err(format!("the node cannot use the shared storage: {why}")),
        None => Ok(()),
    }
}

fn check_returned(state: &State, node: &Node) -> Result<(), String> {
    if state.serves_ceph(node.id) {
        state.check_ceph_whole().map_err(|risk| risk.to_string())?;
    }
    let migrations = state.active_tasks().filter(|task| task.kind == TaskKind::Migrate);
    let arriving = migrations.filter(|task| task.wanted == Some(node.id)).count();
    // Do not wait for a node that was drained before the maintenance: its VMs return only when the operator resumes the
    // node.
    let waiting = if node.cordoned { 0 } else { state.returning_to(node.id).len() };
    match waiting.max(arriving) {
        0 => Ok(()),
        count => Err(format!("VMs left to migrate back: {count}")),
    }
}
