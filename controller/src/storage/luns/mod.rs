//! SAN LUNs that are storages: the leader's loop, which configures the nodes and appoints the servers.

pub mod add;
mod adopt;
mod examine;
pub mod service;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::members::voters::controller_on;
use bellwether_core::storage::lun::plan::{LunReport, Reports, Round, Watch};
use bellwether_core::storage::lun::{Lun, LunChange};
use bellwether_core::{Node, State};
use bellwether_proto::v1;
use bellwether_proto::v1::host_luns_client::HostLunsClient;
use bellwether_types::capability::LUN_STORAGE;
use bellwether_types::text::shorten;
use bellwether_types::{MemberRole, NodeId};
use parking_lot::Mutex;
use tonic::transport::Channel;

use crate::base::agents::{why, within};
use crate::base::commit::{commit, confirm};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::jobs::BackgroundJobs;
use crate::base::links::Use;
use crate::base::pace::Changes;

/// Limits on a node's texts, which end up in the replicated state.
const PROBLEM_CHARS_MAX: usize = 300;
const PATHS_MAX: usize = 32;

/// The permissions that the task which adds a LUN gives its server.
#[derive(Clone, Copy)]
struct Formatting {
    may_erase: bool,
}

#[derive(Default)]
struct Shared {
    /// Each node's last reply, and when it was asked for.
    reports: Mutex<BTreeMap<NodeId, (u64, v1::LunReports)>>,
    /// By WWID. It is not replicated, so no older state can format a LUN again.
    formatting: Mutex<BTreeMap<String, Formatting>>,
}

fn agent(controller: &Controller, node: &Node) -> Result<HostLunsClient<Channel>, Error> {
    if !node.is_online() {
        return Err(Error::refused("it is not online"));
    }
    if !node.capabilities.contains(LUN_STORAGE) {
        return Err(Error::refused("its agent is too old for LUNs; upgrade it"));
    }
    controller.links.host(node, Use::Commands).map(HostLunsClient::new).map_err(Error::unavailable)
}

/// The recent report of each online node on a LUN.
fn latest(
    controller: &Controller,
    state: &State,
    wwid: &str,
) -> BTreeMap<NodeId, (String, v1::LunReport)> {
    let since = controller.clock.now_ms().saturating_sub(controller.timing.lease_ms);
    let mut latest = BTreeMap::new();
    for (node, (at, reports)) in controller.part::<Shared>().reports.lock().iter() {
        if *at >= since
            && state.nodes.get(node).is_some_and(Node::is_online)
            && let Some(report) = reports.luns.iter().find(|it| it.wwid == wwid)
        {
            latest.insert(*node, (reports.boot_id.clone(), report.clone()));
        }
    }
    latest
}

fn reports(controller: &Controller, state: &State, lun: &Lun) -> Reports {
    let mut reports = Reports::new();
    for (node, (boot_id, report)) in latest(controller, state, &lun.wwid) {
        let Ok(boot_id) = boot_id.parse() else { continue };
        // A node that has just learnt of the LUN has not looked at it yet.
        if report.device.is_none() && report.device_problem.is_empty() {
            continue;
        }
        let paths = report.device.unwrap_or_default().paths;
        let server = report.server.filter(|it| it.epoch == lun.epoch).unwrap_or_default();
        let mut problems =
            vec![report.device_problem.clone(), report.mount_problem, server.problem];
        if report.device_problem.is_empty() {
            let down = paths.iter().take(PATHS_MAX).filter(|it| !it.is_up);
            problems.extend(down.map(|it| format!("the path {} is down", it.device)));
        }
        let answering_server =
            (report.heard_node != 0).then_some((NodeId(report.heard_node), report.heard_epoch));
        problems.retain(|it| !it.is_empty());
        let report = LunReport {
            boot_id,
            paths_up: paths.iter().filter(|it| it.is_up).count(),
            is_able: report.device_problem.is_empty(),
            is_mounted: report.is_mounted,
            lacks_link: report.lacks_link,
            heard: answering_server,
            silent_ms: report.silent_ms,
            starting: server.is_starting.then_some(server.epoch),
            highest_epoch: report.highest_epoch,
            problems: problems.iter().map(|it| shorten(it, PROBLEM_CHARS_MAX)).collect(),
        };
        reports.insert(node, report);
    }
    reports
}

/// Runs from the start of a leadership, because a recovery needs the default storage.
pub async fn reconcile_luns(controller: Arc<Controller>) {
    controller.part::<Shared>().reports.lock().clear();
    let (mut changes, mut polls) = (Changes::of(&controller), BackgroundJobs::default());
    let mut watches = BTreeMap::<String, Watch>::new();
    let interval = Duration::from_millis(controller.timing.lease_ms / 30);
    loop {
        let mut due = Vec::new();
        let (mut nodes, is_idle) = {
            let state = controller.state();
            let leader = state.nodes.keys().copied().find(|node| {
                controller_on(&state, *node).is_some_and(|it| it.id == controller.member.id.0)
            });
            let newer = adopt::newer_luns(&controller, &state);
            for lun in state.luns.iter().filter(|lun| newer.iter().all(|it| it.wwid != lun.wwid)) {
                let (reports, now) = (reports(&controller, &state, lun), controller.clock.now_ms());
                let round = Round {
                    state: &state,
                    lun,
                    reports: &reports,
                    leader,
                    timing: &controller.timing,
                    now,
                };
                due.extend(watches.entry(lun.wwid.clone()).or_default().round(&round));
            }
            due.extend(newer.into_iter().map(LunChange::Adopt));
            let online = state.compute_nodes().filter(|it| it.is_online()).map(|it| it.id);
            (
                Vec::from_iter(online),
                state.luns.iter().all(|it| it.is_removed && it.server.is_none()),
            )
        };
        // A recovered state may lack a LUN that the nodes have.
        let is_recovered = controller.state().recovery.term > 0;
        if controller.state().luns.is_empty() && !is_recovered {
            nodes.clear();
        }
        polls.run(nodes, |node| poll(Arc::clone(&controller), node));
        for change in due {
            if let Err(error) = commit(&controller, Change::Lun(change)).await {
                tracing::warn!(error = error.message(), "cannot commit a change of a LUN");
            }
        }
        let idle_max = if is_recovered { 30 * interval } else { Duration::MAX };
        changes.wait(if is_idle { idle_max } else { Duration::ZERO }, interval).await;
    }
}

/// Sends a node its configuration regularly, and at once when that changes, for as long as the node is online.
async fn poll(controller: Arc<Controller>, id: NodeId) {
    let mut changes = Changes::of(&controller);
    let lease = Duration::from_millis(controller.timing.lease_ms);
    let Ok(confirmed) = confirm(&controller).await else { return };
    loop {
        let Some(node) = controller.state().nodes.get(&id).filter(|it| it.is_online()).cloned()
        else {
            return;
        };
        let (config, asked_at) = (config(&controller, confirmed.term), controller.clock.now_ms());
        let is_idle = config.luns.iter().all(|it| it.is_removed && it.server == 0);
        let call = async {
            Ok::<_, Error>(agent(&controller, &node)?.configure_luns(within(lease, config)).await?)
        };
        let mut pause = if is_idle { lease * 20 } else { lease / 10 };
        match call.await {
            Ok(reply) => {
                let reports = reply.into_inner();
                // The VMs stall until the leader knows for how long the server has been silent.
                let silences = 1..=controller.timing.lease_ms;
                if reports.luns.iter().any(|it| silences.contains(&it.silent_ms)) {
                    pause = lease / 60;
                }
                controller.part::<Shared>().reports.lock().insert(id, (asked_at, reports));
            }
            Err(error) => {
                tracing::debug!(node = node.name, error = why(&error), "cannot configure the LUNs")
            }
        }
        changes.wait(pause, lease / 60).await;
    }
}

fn config(controller: &Controller, term: u64) -> v1::LunConfig {
    let (state, formatting) = (controller.state(), controller.part::<Shared>().formatting.lock());
    let settings = |lun: &Lun| v1::LunSettings {
        wwid: lun.wwid.clone(),
        uuid: lun.uuid.clone(),
        path: lun.path.display().to_string(),
        network: lun.network.map(|it| it.to_string()).unwrap_or_default(),
        uses_multipath: lun.uses_multipath,
        server: lun.server.map_or(0, |it| it.0),
        epoch: lun.epoch,
        is_removed: lun.is_removed,
        may_format: formatting.contains_key(&lun.wwid),
        may_erase: formatting.get(&lun.wwid).is_some_and(|it| it.may_erase),
    };
    let client = |node: &Node| {
        let mut client = v1::LunClient { node: node.id.0, ..Default::default() };
        if !node.is_online() {
            client.is_lost = true;
            client.past_boot_ids = node.past_boots.iter().map(ToString::to_string).collect();
        }
        client
    };
    v1::LunConfig {
        term,
        lease_ms: controller.timing.lease_ms,
        luns: state.luns.iter().map(settings).collect(),
        clients: state.compute_nodes().map(client).collect(),
        removed_nodes: state
            .removed
            .iter()
            .filter(|it| it.0 == MemberRole::Agent)
            .map(|it| it.1)
            .collect(),
    }
}

/// How a LUN is served, for the API.
pub fn describe(controller: &Controller, state: &State, lun: &Lun) -> v1::StorageLun {
    let device = |(node, (_, report)): (NodeId, (String, v1::LunReport))| v1::LunNode {
        node: state.node_name(node),
        ..report.device.unwrap_or_default()
    };
    v1::StorageLun {
        wwid: lun.wwid.clone(),
        server: lun.server.map(|it| state.node_name(it)).unwrap_or_default(),
        condition: state.lun_condition(lun).as_str().into(),
        successors: state.successors(lun).into_iter().map(|it| state.node_name(it)).collect(),
        if_server_lost: state.cost_of_losing_server(lun),
        problems: lun.health.problems.clone(),
        nodes: latest(controller, state, &lun.wwid).into_iter().map(device).collect(),
    }
}
