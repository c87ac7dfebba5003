//! Orders the hosts, checks that the cluster can do without each, and forecasts the cost of draining it.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bellwether_types::{Arbiter, NodeId};

use super::Controllers;
use crate::command::{Change, Command};
use crate::config::Timing;
use crate::placement::forecast::{Forecast, Pace, Scenario, forecast};
use crate::placement::returns::PlacementChange;
use crate::state::State;
use crate::storage::ceph::CephRisk;
use crate::storage::lun::LunRisk;

/// The forecast for the maintenance of one host. It omits the time for the maintenance command and the reboot, which
/// cannot be predicted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HostPlan {
    /// The VMs that migrate away and back.
    pub vms: usize,
    /// The total duration of the drain and of the VMs' return.
    pub migration_ms: u64,
    /// The longest downtime of a guest in one migration.
    pub downtime_ms: u64,
    pub obstacle: Option<DrainObstacle>,
}

/// Why the drain of a host would not finish.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DrainObstacle {
    /// The cluster would refuse the drain, with this text.
    #[error("{0}")]
    Refused(String),
    /// A VM and this many others would stay on the host. `reason` is what the VM's record would say.
    #[error("VM {vm}{} {reason}", and_more(*others))]
    Stuck { vm: String, others: usize, reason: String },
}

fn and_more(count: usize) -> String {
    if count == 0 { String::new() } else { format!(" (and {count} more)") }
}

/// Orders the hosts for maintenance. Drained hosts come first, because they have no VMs to migrate. Among those, a host
/// that a failed maintenance left drained comes first. The leader's host comes last, so that the leadership moves only
/// once.
pub fn order(state: &State, nodes: &BTreeSet<NodeId>, controllers: &Controllers) -> Vec<NodeId> {
    let mut hosts: Vec<NodeId> = nodes.iter().copied().collect();
    hosts.sort_by_key(|id| {
        let is_drained = state.nodes.get(id).is_some_and(|node| node.cordoned);
        (left_drained(state) != Some(*id), !is_drained, controllers.leads(*id))
    });
    hosts
}

fn left_drained(state: &State) -> Option<NodeId> {
    state.maintenance.as_ref()?.drained
}

/// Why the cluster cannot do without a host for now.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum QuorumRisk {
    #[error(transparent)]
    Ceph(#[from] CephRisk),
    #[error(transparent)]
    Lun(#[from] LunRisk),
    #[error(
        "without its controller, {left} of {voters} would be left, which is no quorum; `bell cluster status` shows \
         which are unreachable"
    )]
    NoQuorum { left: usize, voters: usize },
    #[error(
        "there is no quorum without its controller, and VM {vm} would lose its lease; shut the VM down, or add \
         controllers until there are three"
    )]
    LeaseLost { vm: String },
}

/// Whether a host's controller, Ceph daemons and LUN servers may go down.
///
/// A cluster of one or two controllers loses its quorum when any goes down. That is allowed if all are up, and no VM
/// needs its lease.
pub fn check_quorum(
    state: &State,
    controllers: &Controllers,
    node: NodeId,
) -> Result<(), QuorumRisk> {
    state.check_ceph_spares(node)?;
    state.check_luns_spare(node)?;
    let Some(own) = controllers.by_node.get(&node) else { return Ok(()) };
    let voters = &controllers.voters;
    let quorum = voters.without(&[*own].into());
    if quorum.is_kept() {
        return Ok(());
    }
    if quorum.voters > 2 || voters.0.values().any(|is_reachable| !is_reachable) {
        return Err(QuorumRisk::NoQuorum { left: quorum.left, voters: quorum.voters });
    }
    let mut running = state.vms.values().filter(|vm| vm.place.runner().is_some());
    match running.find(|vm| vm.arbiter == Arbiter::Lease) {
        None => Ok(()),
        Some(vm) => Err(QuorumRisk::LeaseLost { vm: vm.spec.name.clone() }),
    }
}

/// Whether the other nodes can take all VMs of this one.
pub fn check_capacity(
    state: &State,
    timing: &Timing,
    node: NodeId,
    now: u64,
) -> Result<(), DrainObstacle> {
    plan_host(state, timing, node, now).obstacle.map_or(Ok(()), Err)
}

/// The forecasts for these hosts, computed lazily. If a failed maintenance left one of them drained, the forecasts for
/// the later hosts assume that the drained host is back in service by then.
pub fn plan_hosts(
    state: &State,
    timing: &Timing,
    hosts: &[NodeId],
    now: u64,
) -> impl Iterator<Item = HostPlan> {
    let mut state = Cow::Borrowed(state);
    hosts.iter().map(move |&node| {
        let plan = plan_host(&state, timing, node, now);
        if left_drained(&state) == Some(node) {
            let change = Change::Placement(PlacementChange::Resume { node, return_vms: true });
            state.to_mut().apply(Command { at: now, change });
        }
        plan
    })
}

fn plan_host(state: &State, timing: &Timing, node: NodeId, now: u64) -> HostPlan {
    if state.load_of(node) == 0 {
        return HostPlan::default();
    }
    let drain = Scenario::Drain([node].into());
    let predicted = forecast(state, timing, &Pace::measured(state), drain, now);
    let away = || predicted.moves.iter().filter(|it| it.from == Some(node));
    HostPlan {
        vms: away().count(),
        migration_ms: 2 * away().map(|it| it.at_ms).max().unwrap_or(0),
        downtime_ms: away().map(|it| it.downtime_ms).max().unwrap_or(0),
        obstacle: obstacle(state, node, &predicted),
    }
}

fn obstacle(state: &State, node: NodeId, drain: &Forecast) -> Option<DrainObstacle> {
    let here: BTreeSet<&str> = state.vms_of(node).map(|vm| vm.spec.name.as_str()).collect();
    // VMs count as stuck only if the forecast ran to its end. Otherwise the drain may just need more time.
    let mut stuck = drain.stuck.iter().filter(|it| drain.finished && here.contains(it.vm.as_str()));
    let Some(first) = stuck.next() else {
        return drain.refused.clone().map(DrainObstacle::Refused);
    };
    let (vm, reason) = (first.vm.clone(), first.reason.clone());
    Some(DrainObstacle::Stuck { vm, others: stuck.count(), reason })
}
