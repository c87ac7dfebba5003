//! The `Availability` service: suspension of failover, and load balancing.

use bellwether_controller_steps::TICK;
use bellwether_core::command::Change;
use bellwether_core::fencing::ha::HaChange;
use bellwether_core::placement::balance::{Mode, Move, NodeBalance, Plan};
use bellwether_core::{Node, Outcome, State, version};
use bellwether_proto::v1;
use bellwether_proto::v1::availability_server::Availability;
use bellwether_types::VmId;
use bellwether_types::capability::HANDOVER_HOLD;

use super::balancer;
use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::view;
use crate::scope::handler::serve_scoped;
use crate::scope::{Requester, Scope};

serve_scoped! {
    service Availability {
        fn suspend_failover(v1::SuspendFailoverRequest, by) -> v1::FailoverSuspensions
            = suspend_failover;
        fn resume_failover(v1::ResumeFailoverRequest, by) -> v1::FailoverSuspensions
            = resume_failover;
        fn plan_balance(v1::PlanBalanceRequest) -> v1::BalancePlan = plan_balance;
        fn balance(v1::BalanceRequest, by) -> v1::BalancePlan = balance;
    }
}

async fn suspend_failover(
    controller: &Controller,
    requester: &Requester,
    request: v1::SuspendFailoverRequest,
    by: String,
) -> Result<v1::FailoverSuspensions, Error> {
    let vm = vm_or_cluster(controller, &requester.scope, &request.vm)?;
    check_agents(&controller.state(), vm)?;
    let duration_ms = request.duration_s.saturating_mul(1_000);
    change_ha(controller, HaChange::Suspend { vm, duration_ms, by }).await
}

async fn resume_failover(
    controller: &Controller,
    requester: &Requester,
    request: v1::ResumeFailoverRequest,
    by: String,
) -> Result<v1::FailoverSuspensions, Error> {
    let vm = vm_or_cluster(controller, &requester.scope, &request.vm)?;
    change_ha(controller, HaChange::Resume { vm, by }).await
}

fn vm_or_cluster(
    controller: &Controller,
    scope: &Scope,
    name: &str,
) -> Result<Option<VmId>, Error> {
    match name {
        "" => Ok(None),
        name => Ok(Some(scope.find_vm(&controller.state(), name)?.id)),
    }
}

async fn change_ha(
    controller: &Controller,
    change: HaChange,
) -> Result<v1::FailoverSuspensions, Error> {
    let outcome = commit(controller, Change::Ha(change)).await?;
    let unreachable_nodes = await_renewals(controller).await;
    let state = controller.state();
    Ok(v1::FailoverSuspensions {
        suspensions: view::suspensions(&state),
        changed: outcome != Outcome::Unchanged,
        unreachable_nodes,
    })
}

/// Waits until the agents have learned of a suspension through their next lease renewal, because the operator may
/// cut the network right after the reply. Returns the nodes that have not renewed within one lease period.
async fn await_renewals(controller: &Controller) -> Vec<String> {
    let since = controller.clock.now_ms();
    loop {
        let missing: Vec<(String, bool)> = {
            let (state, observed) = (controller.state(), controller.observed());
            let received_at = |node: &Node| observed.nodes.get(&node.id).map(|it| it.received_at);
            let missing = state.nodes.values().filter(|node| received_at(node) <= Some(since));
            missing.map(|node| (node.name.clone(), node.is_online())).collect()
        };
        let is_over = controller.clock.now_ms().abs_diff(since) > controller.timing.lease_ms;
        if is_over || missing.iter().all(|(_, is_online)| !is_online) {
            return missing.into_iter().map(|(name, _)| name).collect();
        }
        tokio::time::sleep(TICK).await;
    }
}

async fn plan_balance(
    controller: &Controller,
    _: &Requester,
    _: v1::PlanBalanceRequest,
) -> Result<v1::BalancePlan, Error> {
    let plan = balancer::plan(controller, Mode::Requested).await?;
    Ok(shown(&controller.state(), &plan))
}

async fn balance(
    controller: &Controller,
    _: &Requester,
    _: v1::BalanceRequest,
    by: String,
) -> Result<v1::BalancePlan, Error> {
    let _turn = balancer::turn(controller).await;
    let plan = balancer::plan(controller, Mode::Requested).await?;
    if let Some(why) = &plan.obstacle {
        return Err(Error::refused(why.clone()));
    }
    let mut reply = shown(&controller.state(), &plan);
    for (step, shown) in plan.first_batch(&controller.timing).iter().zip(&mut reply.moves) {
        if let Outcome::Task(id) = commit(controller, step.begin(Some(&by))).await? {
            shown.task = id.0;
        }
    }
    Ok(reply)
}

/// Refuses a suspension if an agent is too old to know it. If its node were isolated, that agent would still seal its
/// VMs for a handover, and no node would resume them.
fn check_agents(state: &State, vm: Option<VmId>) -> Result<(), Error> {
    let is_too_old = |node: &&Node| {
        // Below this cluster version no capabilities are recorded, and a suspension is refused anyway.
        state.version >= version::MAINTENANCE
            && node.is_online()
            && !node.capabilities.contains(HANDOVER_HOLD)
            && state.vms_of(node.id).any(|it| vm.is_none_or(|vm| vm == it.id))
    };
    match state.nodes.values().find(is_too_old) {
        Some(node) => Err(Error::refused(format!(
            "the agent of {} is too old to suspend failover; upgrade or drain that node",
            node.name
        ))),
        None => Ok(()),
    }
}

fn shown(state: &State, plan: &Plan) -> v1::BalancePlan {
    let node = |it: &NodeBalance| {
        let node = state.node_name(it.node);
        match it.load {
            Ok((before, after)) => v1::NodeBalance {
                node,
                excluded: String::new(),
                cpu_percent: before.cpu.round() as u32,
                cpu_percent_after: after.cpu.round() as u32,
                memory_percent: before.memory.round() as u32,
                memory_percent_after: after.memory.round() as u32,
            },
            Err(why) => v1::NodeBalance { node, excluded: why.into(), ..Default::default() },
        }
    };
    let step = |it: &Move| v1::BalanceMove {
        vm: state.vm_name(it.vm),
        source: state.node_name(it.from),
        destination: state.node_name(it.to),
        reason: it.why.clone(),
        task: 0,
        followers: it.followers.iter().map(|vm| state.vm_name(*vm)).collect(),
    };
    v1::BalancePlan {
        nodes: plan.nodes.iter().map(node).collect(),
        moves: plan.moves.iter().map(step).collect(),
        threshold_percent: state.policy.balance_threshold(),
        balanced: plan.is_balanced,
        obstacle: plan.obstacle.clone().unwrap_or_default(),
        following: state.placement.followers.keys().map(|vm| state.vm_name(*vm)).collect(),
    }
}
