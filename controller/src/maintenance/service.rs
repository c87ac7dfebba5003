//! The `Maintenance` service: plans a rolling maintenance, and begins or resumes its task.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bellwether_core::command::Change;
use bellwether_core::maintenance::rolling::{
    self, Controllers, HostPlan, HostStep, HostWork, MaintainChange, Maintenance,
};
use bellwether_core::members::voters::controller_on;
use bellwether_core::{Node, Outcome, State, version};
use bellwether_proto::v1;
use bellwether_proto::v1::maintenance_server::Maintenance as Service;
use bellwether_types::NodeId;
use bellwether_types::capability::HOST_COMMANDS;
use futures::{StreamExt, stream};

use super::hosts::{HostError, controllers, list_commands};
use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::handler::serve_unscoped;
use crate::scope::lookup::find_node;

const AGENTS_AT_ONCE: usize = 64;
/// Stop forecasting the drains of further hosts after this time, so that the plan for a large cluster arrives in time.
const FORECASTS_TIME: Duration = Duration::from_secs(2);

serve_unscoped! {
    service Service {
        fn plan_maintenance(v1::MaintenanceRequest) -> v1::MaintenancePlan = plan_maintenance;
        fn start_maintenance(v1::MaintenanceRequest, by) -> v1::MaintenancePlan
            = start_maintenance;
    }
}

/// A maintenance request that has been validated against the cluster state.
struct Wanted {
    work: HostWork,
    hosts: Vec<NodeId>,
    controllers: Controllers,
    /// The earlier, failed maintenance that this request resumes or replaces.
    failed: Option<Maintenance>,
    is_resumed: bool,
}

async fn plan_maintenance(
    controller: &Controller,
    request: v1::MaintenanceRequest,
) -> Result<v1::MaintenancePlan, Error> {
    let wanted = wanted_maintenance(controller, request)?;
    maintenance_plan(controller, &wanted, FORECASTS_TIME).await
}

async fn start_maintenance(
    controller: &Controller,
    request: v1::MaintenanceRequest,
    by: String,
) -> Result<v1::MaintenancePlan, Error> {
    let wanted = wanted_maintenance(controller, request)?;
    let plan = maintenance_plan(controller, &wanted, Duration::ZERO).await?;
    if let Some(host) = plan.hosts.iter().find(|host| !host.obstacles.is_empty()) {
        let text = format!("{}: {}", host.node, host.obstacles.join("; "));
        return Err(Error::refused(text));
    }
    let Wanted { work, hosts, is_resumed, .. } = wanted;
    let change = if is_resumed {
        MaintainChange::Resume { step_timeout_ms: Some(work.step_timeout_ms), by }
    } else {
        MaintainChange::Begin { work, hosts, by }
    };
    match commit(controller, Change::Maintain(change)).await? {
        Outcome::Task(task) => Ok(v1::MaintenancePlan { task: task.0, ..plan }),
        other => Err(Error::internal(format!("the maintenance began no task: {other}"))),
    }
}

fn wanted_maintenance(
    controller: &Controller,
    request: v1::MaintenanceRequest,
) -> Result<Wanted, Error> {
    let v1::MaintenanceRequest { command, reboot, nodes, step_timeout_s, resume } = request;
    let (controllers, state) = (controllers(controller), controller.state());
    version::require(&state, &controller.support(None), version::MAINTENANCE).map_err(refusal)?;
    state.check_may_maintain().map_err(refusal)?;
    let (mut work, hosts) = if resume {
        if !command.is_empty() || reboot || !nodes.is_empty() {
            return Err(Error::invalid(
                "a maintenance is resumed with its own command, reboot and nodes; give none",
            ));
        }
        let failed = state.resumable_maintenance().map_err(refusal)?;
        (failed.work.clone(), failed.hosts.clone())
    } else {
        let command = Some(command).filter(|name| !name.is_empty());
        let work = HostWork { command, reboot, step_timeout_ms: rolling::STEP_TIMEOUT_MS };
        (work, rolling::order(&state, &maintained(controller, &state, &nodes)?, &controllers))
    };
    if step_timeout_s != 0 {
        work.step_timeout_ms = step_timeout_s.saturating_mul(1_000);
    }
    work.check().map_err(refusal)?;
    Ok(Wanted { work, hosts, controllers, failed: state.maintenance.clone(), is_resumed: resume })
}

fn maintained(
    controller: &Controller,
    state: &State,
    names: &[String],
) -> Result<BTreeSet<NodeId>, Error> {
    let find = |name: &String| {
        let is_controller = state.controllers.values().any(|it| it.name == *name);
        match state.find_node(name) {
            None if is_controller => Err(Error::refused(only_controller(name))),
            _ => find_node(controller, name).map(|node| node.id),
        }
    };
    match names {
        [] if state.nodes.is_empty() => {
            Err(Error::refused("the cluster has no nodes; add one with `bell join`"))
        }
        [] => Ok(state.nodes.keys().copied().collect()),
        _ => names.iter().map(find).collect(),
    }
}

/// Forecasts the drain of the first host, and the drains of as many other hosts as `time` allows. The task checks
/// each drain again when it reaches that host.
async fn maintenance_plan(
    controller: &Controller,
    wanted: &Wanted,
    time: Duration,
) -> Result<v1::MaintenancePlan, Error> {
    let (state, timing) = (controller.state_to_keep(), controller.timing.clone());
    let nodes: Vec<Node> =
        wanted.hosts.iter().filter_map(|id| state.nodes.get(id).cloned()).collect();
    let mut warnings = maintenance_warnings(controller, &state, wanted);
    let ids: Vec<_> = nodes.iter().map(|it| it.id).collect();
    let now = controller.clock.now_ms();
    let drains = tokio::task::spawn_blocking(move || {
        let (begun, mut drains) = (Instant::now(), Vec::new());
        for drain in rolling::plan_hosts(&state, &timing, &ids, now) {
            drains.push(drain);
            if begun.elapsed() >= time {
                break;
            }
        }
        drains
    });
    let mut drains =
        drains.await.map_err(|error| Error::internal(format!("compute the forecast: {error}")))?;
    if drains.len() < nodes.len() {
        warnings.push(format!(
            "the forecast covers only {} of {} hosts; the capacity for each of the others is checked in \
             its turn",
            drains.len(),
            nodes.len()
        ));
    }
    for node in nodes.iter().skip(drains.len()) {
        let vms = controller.state().load_of(node.id);
        drains.push(HostPlan { vms, ..HostPlan::default() });
    }
    let mut asked = Vec::new();
    for (node, drain) in nodes.iter().zip(drains) {
        asked.push(maintenance_host(controller, wanted, node, drain));
    }
    let resumed = if wanted.is_resumed { wanted.failed.as_ref() } else { None };
    Ok(v1::MaintenancePlan {
        task: resumed.map_or(0, |it| it.task.0),
        command: wanted.work.command.clone().unwrap_or_default(),
        reboot: wanted.work.reboot,
        step_timeout_s: wanted.work.step_timeout_ms / 1_000,
        hosts: stream::iter(asked).buffered(AGENTS_AT_ONCE).collect().await,
        warnings,
    })
}

async fn maintenance_host(
    controller: &Controller,
    wanted: &Wanted,
    node: &Node,
    drain: HostPlan,
) -> v1::MaintenanceHost {
    let offered = offered_commands(controller, node, &wanted.work).await;
    let quorum = rolling::check_quorum(&controller.state(), &wanted.controllers, node.id);
    let failed = wanted.failed.as_ref();
    let is_done = |it: &Maintenance| it.host() == Some(node.id) && it.step == HostStep::Return;
    let only_returns = wanted.is_resumed && failed.is_some_and(is_done);
    let quorum_risk = quorum.err().map(|risk| risk.to_string());
    let obstacles = [
        offered.as_ref().err().map(ToString::to_string),
        quorum_risk,
        drain.obstacle.map(|obstacle| obstacle.to_string()),
    ];
    v1::MaintenanceHost {
        node: node.name.clone(),
        leader: wanted.controllers.leads(node.id),
        stays_drained: node.cordoned && failed.is_none_or(|it| it.drained != Some(node.id)),
        vms: drain.vms as u64,
        migration_ms: drain.migration_ms,
        downtime_ms: drain.downtime_ms,
        command_ms: offered.ok().flatten(),
        obstacles: if only_returns {
            Vec::new()
        } else {
            obstacles.into_iter().flatten().collect()
        },
    }
}

/// Why a host cannot take part in the requested maintenance.
#[derive(Debug, thiserror::Error)]
enum Unfit {
    #[error("it is not online; start it, or leave it out with --nodes")]
    Offline,
    #[error("its agent is too old to run commands; upgrade it by hand")]
    OldAgent,
    #[error(transparent)]
    NoAnswer(#[from] HostError),
    #[error(
        "its agent does not run as bellwether-agent.service, so it has no default reboot command; set \
         reboot_command in its agent.toml, and restart the agent"
    )]
    NoRebootCommand,
    #[error(
        "it has no command {name} (it has: {known}); add [commands.{name}] to its agent.toml, and restart the agent"
    )]
    NoSuchCommand { name: String, known: String },
}

/// Checks that a host supports the requested maintenance. Returns how long the host's maintenance command took the
/// last time.
async fn offered_commands(
    controller: &Controller,
    node: &Node,
    work: &HostWork,
) -> Result<Option<u64>, Unfit> {
    if !node.is_online() {
        return Err(Unfit::Offline);
    }
    if !node.capabilities.contains(HOST_COMMANDS) {
        return Err(Unfit::OldAgent);
    }
    let offered = list_commands(controller, node).await?;
    if work.reboot && !offered.can_reboot {
        return Err(Unfit::NoRebootCommand);
    }
    let Some(name) = &work.command else { return Ok(None) };
    if offered.names.contains(name) {
        return Ok(offered.took_ms.get(name).copied());
    }
    let known = if offered.names.is_empty() { "none".into() } else { offered.names.join(", ") };
    Err(Unfit::NoSuchCommand { name: name.clone(), known })
}

fn maintenance_warnings(controller: &Controller, state: &State, wanted: &Wanted) -> Vec<String> {
    let on_nodes: BTreeSet<u64> =
        state.nodes.keys().filter_map(|id| Some(controller_on(state, *id)?.id)).collect();
    let alone = state.controllers.values().filter(|it| !on_nodes.contains(&it.id));
    let mut warnings: Vec<String> = alone.map(|it| only_controller(&it.name)).collect();
    let has_controller = wanted.hosts.iter().any(|id| controller_on(state, *id).is_some());
    if has_controller && controller.raft.status().voters.len() < 3 {
        warnings.push(
            "with fewer than three controllers, there is no quorum while one is down: VMs keep running, \
             but nothing fails over, and the API does not answer"
                .into(),
        );
    }
    if let Some(failed) = &wanted.failed
        && !wanted.is_resumed
    {
        warnings.push(format!("this replaces task {}, which can then not be resumed", failed.task));
    }
    warnings
}

fn only_controller(name: &str) -> String {
    format!("{name} is only a controller, with no agent to run commands; maintain it by hand")
}
