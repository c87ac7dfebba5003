//! Renders recovery plans and test failovers, and the reports that switchovers, failovers and test failovers leave.

use bellwether_proto::v1;

use super::backup::unless_zero;
use super::escape;
use super::site::mappings;
use super::table::{Sheet, Table, or_dash};
use super::time::{coarse_s, local, local_exact, measured_ms};

pub fn report(report: &v1::RecoveryReport) -> String {
    let mut sheet = Sheet::new();
    sheet
        .add("Report", unless_zero(report.number, |number| number.to_string()))
        .add("Plan", &report.plan)
        .add("Mode", &report.mode)
        .add("Begun", unless_zero(report.begun_ms, local))
        .add("Duration", duration(report))
        .add("Result", result(report))
        .add("Test", &report.test);
    for note in &report.notes {
        sheet.add("Note", note);
    }
    if report.vms.is_empty() {
        return sheet.render();
    }
    let header = ["VM", "STARTED AS", "TIER", "POINT", "RPO", "RTO", "DOWNTIME", "NOTE"];
    let mut table = Table::new(&header);
    for vm in &report.vms {
        let point = vm.point.as_ref();
        table.row(vec![
            vm.vm.clone(),
            or_dash(&vm.started_as),
            or_dash(&vm.tier),
            or_dash(&point.map(|it| it.number.to_string()).unwrap_or_default()),
            or_dash(&point.map(|_| measured_ms(vm.rpo_ms)).unwrap_or_default()),
            or_dash(&unless_zero(vm.rto_ms, measured_ms)),
            or_dash(&unless_zero(vm.downtime_ms, measured_ms)),
            vm.error.clone(),
        ]);
    }
    format!("{}\n{}", sheet.render(), table.render(None))
}

/// Describes the data that a failover would lose, from the report of its dry run.
pub fn loss(report: &v1::RecoveryReport) -> String {
    let vms = report.vms.iter().map(|vm| match &vm.point {
        Some(point) => format!(
            "VM {} would lose up to {} of writes: recovery point {} of {}, consistency {}",
            vm.vm,
            measured_ms(vm.rpo_ms),
            point.number,
            local_exact(point.at_ms, false),
            point.consistency
        ),
        None if vm.error.is_empty() => format!("VM {} needs no recovery point", vm.vm),
        None => format!("VM {} cannot be recovered: {}", vm.vm, vm.error),
    });
    vms.chain(report.notes.iter().cloned()).map(|line| escape(&line) + "\n").collect()
}

pub fn reports(reports: &[v1::RecoveryReport]) -> Table {
    let header = ["NUMBER", "PLAN", "MODE", "BEGUN", "MAX RPO", "MAX RTO", "RESULT"];
    let mut table = Table::new(&header);
    for report in reports {
        let worst = |measure: fn(&v1::RecoveredVm) -> u64| {
            or_dash(&unless_zero(report.vms.iter().map(measure).max().unwrap_or(0), measured_ms))
        };
        table.row(vec![
            report.number.to_string(),
            report.plan.clone(),
            report.mode.clone(),
            local(report.begun_ms),
            worst(|vm| vm.rpo_ms),
            worst(|vm| vm.rto_ms),
            result(report),
        ]);
    }
    table
}

fn duration(report: &v1::RecoveryReport) -> String {
    unless_zero(report.ended_ms.saturating_sub(report.begun_ms), measured_ms)
}

fn result(report: &v1::RecoveryReport) -> String {
    match (report.error.as_str(), report.ended_ms) {
        ("", 0) => "running".to_owned(),
        ("", _) => "succeeded".to_owned(),
        (error, _) => format!("failed: {error}"),
    }
}

pub fn tests(tests: &[v1::RecoveryTest]) -> Table {
    let mut table = Table::new(&["TEST", "VMS", "NETWORKS", "EXPIRES"]);
    for test in tests {
        table.row(vec![
            test.name.clone(),
            test.vms.join(", "),
            or_dash(&test.networks.join(", ")),
            or_dash(&unless_zero(test.expires_ms, local)),
        ]);
    }
    table
}

pub fn plans(plans: &[v1::RecoveryPlan]) -> Table {
    let mut table = Table::new(&["NAME", "TIERS", "VMS", "DRILL", "NEXT DRILL"]);
    for plan in plans {
        table.row(vec![
            plan.name.clone(),
            plan.tiers.len().to_string(),
            plan.tiers.iter().map(|tier| tier.vms.len()).sum::<usize>().to_string(),
            or_dash(&plan.drill_schedule),
            or_dash(&unless_zero(plan.next_drill_ms, local)),
        ]);
    }
    table
}

pub fn plan(plan: &v1::RecoveryPlan) -> String {
    let mut sheet = Sheet::new();
    sheet
        .add("Plan", &plan.name)
        .add("Networks", mappings(&plan.networks))
        .add("Addresses", mappings(&plan.addresses))
        .add("Drill", &plan.drill_schedule)
        .add("Time zone", &plan.time_zone)
        .add(
            "Next drill",
            unless_zero(plan.next_drill_ms, |at| format!("{} local time", local(at))),
        );
    for tier in &plan.tiers {
        let gate = if tier.gate.is_empty() { "started" } else { tier.gate.as_str() };
        let limit = unless_zero(tier.gate_timeout_s, |it| format!(" within {}", coarse_s(it)));
        sheet.add("Tier", format!("{}: {}; gate {gate}{limit}", tier.name, tier.vms.join(", ")));
    }
    sheet.render()
}
