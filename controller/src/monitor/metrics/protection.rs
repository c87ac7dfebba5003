//! Metrics of migrations, failovers, backups, replication, Ceph and notifications.

use std::sync::Arc;

use bellwether_core::TaskKind;

use super::page::Page;
use crate::backup::health::{self, Health, is_overdue};
use crate::base::controller::Controller;
use crate::dr::link::contact;
use crate::dr::outgoing::describe;
use crate::monitor::Usage;

pub fn tasks(page: &mut Page, controller: &Controller) {
    let (migrations, failovers) = {
        let tally = controller.part::<Usage>().tally.lock();
        (tally.migrations.clone(), tally.failovers.clone())
    };
    let outcomes = [
        ("done", migrations.done, failovers.done),
        ("failed", migrations.failed, failovers.failed),
    ];
    page.table(&outcomes, |it| vec![("outcome", it.0.into())])
        .counter("migrations", "Migrations that have ended, except cancelled ones.", |it| it.1)
        .counter("failovers", "Failovers that have ended.", |it| it.2);
    page.histogram(
        "migration_downtime_seconds",
        "How long migrations paused their guests.",
        migrations.seconds,
    );
    page.histogram(
        "failover_duration_seconds",
        "From the start of a failover to its end.",
        failovers.seconds,
    );
    let state = controller.state();
    let last = state.tasks.values().rev().find(|task| task.kind == TaskKind::Failover);
    let last_s = last.map(|task| task.created_at / 1_000);
    page.gauge(
        "last_failover_timestamp_seconds",
        "When the newest failover in the task list began.",
        last_s,
    );
    page.gauge("tasks_running", "Tasks that have not ended.", state.active_tasks().count() as u64);
}

pub fn backups(page: &mut Page, controller: &Controller) {
    let state = controller.state();
    let policies = Vec::from_iter(&state.backups.policies);
    page.table(&policies, |it| vec![("policy", it.0.clone())])
        .gauge("backup_policy_failed", "1 if its last run failed.", |it| {
            it.1.backups.last_error.is_some()
        })
        .gauge("backup_policy_overdue", "1 if a scheduled run is outstanding.", |it| {
            is_overdue(it.1)
        });
    let repositories = Vec::from_iter(&state.backups.repositories);
    page.table(&repositories, |it| vec![("repository", it.0.clone())])
        .gauge("backups_damaged", "Backups that were found damaged.", |it| {
            health::damaged_backups(it.1) as u64
        })
        .gauge(
            "backup_repository_healthy",
            "1 if it is reachable, and no fault was found in it.",
            |it| health::of_repository(controller, it.1) == Health::Ok,
        );
}

pub fn sites(page: &mut Page, controller: &Arc<Controller>) {
    let state = controller.state();
    let sites = Vec::from_iter(state.dr.sites.values());
    page.table(&sites, |it| vec![("site", it.name.clone())]).gauge(
        "site_reachable",
        "1 if the paired site answers.",
        |it| contact(controller, it.id).reachable,
    );
    let replications =
        Vec::from_iter(state.dr.replications.values().map(|it| (it, describe(controller, it))));
    let seconds = |ms: u64| ms as f64 / 1e3;
    page.table(&replications, |(_, it)| {
        vec![("replication", it.name.clone()), ("site", it.site.clone()), ("role", it.role.clone())]
    })
    .gauge("replication_rpo_seconds", "The age of the replica's newest point.", |it| {
        it.1.achieved_rpo_ms.map(seconds)
    })
    .gauge("replication_rpo_target_seconds", "The RPO that is set.", |it| {
        seconds(it.0.settings.rpo_ms)
    })
    .gauge("replication_rpo_missed", "1 while the RPO is missed.", |it| it.0.is_rpo_missed)
    .gauge("replication_paused", "1 if an operator has paused it.", |it| it.0.is_paused)
    .gauge("replication_backlog_bytes", "Changed data that is still to be sent.", |it| {
        it.1.backlog_bytes
    });
}

pub fn ceph(page: &mut Page, controller: &Controller) {
    let state = controller.state();
    page.table(state.current_ceph_health().as_slice(), |_| Vec::new())
        .gauge("ceph_available", "1 if managed Ceph can be read and written.", |it| {
            it.condition.serves()
        })
        .gauge("ceph_redundant", "1 if it would survive the failure of any one host.", |it| {
            it.tolerates_host_loss()
        })
        .gauge("ceph_problems", "The problems that its status lists.", |it| {
            it.problems.len() as u64
        });
}

pub fn luns(page: &mut Page, controller: &Controller) {
    let state = controller.state();
    let mut luns = Vec::new();
    for lun in state.live_luns() {
        let labels = vec![
            ("storage", state.storage_on(lun).unwrap_or_default()),
            ("wwid", lun.wwid.clone()),
        ];
        luns.push((labels, crate::storage::luns::describe(controller, &state, lun)));
    }
    page.table(&luns, |it| it.0.clone())
        .gauge("lun_available", "1 if a node serves the storage's LUN.", |it| {
            it.1.condition == "served"
        })
        .gauge("lun_successors", "The other nodes that could serve it.", |it| {
            it.1.successors.len() as u64
        });
    let mut nodes = Vec::new();
    for (labels, lun) in &luns {
        nodes.extend(lun.nodes.iter().map(|node| (labels, lun, node)));
    }
    page.table(&nodes, |(labels, _, node)| [&labels[..], &[("node", node.node.clone())]].concat())
        .gauge("lun_server", "1 if this node is the server of the LUN.", |(_, lun, node)| {
            lun.server == node.node
        })
        .gauge("lun_paths", "The node's paths to the LUN.", |(.., node)| node.paths.len() as u64)
        .gauge("lun_paths_up", "Those that are up.", |(.., node)| {
            node.paths.iter().filter(|it| it.is_up).count() as u64
        });
}

pub fn notifications(page: &mut Page, controller: &Controller) {
    let state = controller.state();
    let targets = Vec::from_iter(state.notifications.targets.iter());
    page.table(&targets, |it| vec![("target", it.0.clone())])
        .gauge("notifications_pending", "Events that wait to be sent.", |it| {
            it.1.waiting(&state).count() as u64
        })
        .gauge("notification_failing", "1 if the last attempt to send failed.", |it| {
            it.1.delivery.error.is_some()
        });
}
