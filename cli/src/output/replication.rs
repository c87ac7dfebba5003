//! Renders replications and recovery points.

use bellwether_proto::v1;
use bellwether_types::size::describe;

use super::backup::unless_zero;
use super::site::rate;
use super::table::{Sheet, Table, or_dash};
use super::time::{coarse, coarse_s, local_exact, measured_ms};

pub fn replications(replications: &[v1::Replication]) -> Table {
    let header = ["NAME", "ROLE", "SITE", "STATE", "RPO", "OBJECTIVE", "BACKLOG", "LINK", "NOTE"];
    let mut table = Table::new(&header);
    for it in replications {
        let problem = if !it.problem.is_empty() {
            Some(it.problem.clone())
        } else if it.failover_readiness == "not_ready" {
            Some(format!("not ready: {}", it.failover_problem))
        } else {
            None
        };
        table.row(vec![
            it.name.clone(),
            it.role.clone(),
            it.site.clone(),
            it.state.clone(),
            achieved_rpo(it),
            or_dash(&unless_zero(it.settings.unwrap_or_default().rpo_ms(), coarse)),
            or_dash(&backlog(it)),
            rate(it.link_bytes_per_s),
            problem.or_else(|| it.notes.first().cloned()).unwrap_or_default(),
        ]);
    }
    table
}

pub fn replication(it: &v1::Replication) -> String {
    let settings = it.settings.unwrap_or_default();
    let size = unless_zero(settings.journal_bytes(), |it| format!(", up to {}", describe(it)));
    let failover = match it.witness.as_str() {
        "" => "manual".to_owned(),
        witness => format!("automatic, with the witness {witness}"),
    };
    let mut sheet = Sheet::new();
    sheet
        .add("Replication", &it.name)
        .add("VMs", it.vms.join(", "))
        .add("Role", &it.role)
        .add("Other site", &it.site)
        .add("Home", if it.is_home { "this site" } else { it.site.as_str() })
        .add("State", &it.state)
        .add("Problem", &it.problem)
        .add("Generation", it.generation.to_string())
        .add("Achieved RPO", achieved_rpo(it))
        .add("Objective", unless_zero(settings.rpo_ms(), coarse))
        .add("Backlog", backlog(it))
        .add("Change rate", unless_zero(it.changed_bytes_per_s, rate))
        .add("Link rate", rate(it.link_bytes_per_s))
        .add("Sent directly", unless_zero(it.direct_bytes, bellwether_types::size::describe))
        .add("Limit", unless_zero(settings.bytes_per_s(), rate))
        .add("Journal", coarse_s(settings.journal_s()) + &size)
        .add("Freeze every", unless_zero(settings.freeze_interval_s(), coarse_s))
        .add("Backups", if settings.require_backups == Some(false) { "not required" } else { "" })
        .add("Failover", failover)
        .add("Can fail over", can_fail_over(it));
    for note in &it.notes {
        sheet.add("Note", note);
    }
    sheet.render()
}

fn can_fail_over(it: &v1::Replication) -> String {
    match it.failover_readiness.as_str() {
        "ready" => "yes".to_owned(),
        "not_ready" => format!("no: {}", it.failover_problem),
        "unknown" => format!("unknown: {}", it.failover_problem),
        _ => String::new(),
    }
}

fn achieved_rpo(replication: &v1::Replication) -> String {
    or_dash(&replication.achieved_rpo_ms.map(measured_ms).unwrap_or_default())
}

/// Only the owning site knows the backlog.
fn backlog(it: &v1::Replication) -> String {
    if it.role == "owner" { describe(it.backlog_bytes) } else { String::new() }
}

pub fn points(points: &[v1::RecoveryPoint]) -> Table {
    let mut table = Table::new(&["POINT", "TIME", "UNCHANGED FOR", "CONSISTENCY", "KIND", "SIZE"]);
    for point in points {
        table.row(vec![
            point.number.to_string(),
            local_exact(point.at_ms, true),
            or_dash(&unless_zero(point.until_ms.saturating_sub(point.at_ms), coarse)),
            point.consistency.clone(),
            point.kind.clone(),
            describe(point.bytes),
        ]);
    }
    table
}
