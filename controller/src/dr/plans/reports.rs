//! Records the reports of plans, and clears what an interrupted or failed run has left.

use bellwether_core::State;
use bellwether_core::command::Change;
use bellwether_core::dr::{DrChange, Replication, Report};
use bellwether_proto::v1;
use bellwether_types::text::shorten;
use prost::Message;

use super::Runs;
use super::{Mode, is_running};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::dr;
use crate::tasks::{Step, Task};

/// Limits that keep a report small enough for the replicated state.
const TEXT_CHARS_MAX: usize = 400;
const NOTES_MAX: usize = 50;

pub fn view(stored: &Report) -> v1::RecoveryReport {
    let report = v1::RecoveryReport::decode(stored.report.as_slice()).unwrap_or_default();
    v1::RecoveryReport { number: stored.number, plan: stored.plan.clone(), ..report }
}

/// Gives the report the next report number, and commits it. If an earlier leader already did that for this task, reuses
/// that report's number and start time instead.
pub(super) async fn open(task: &Task, report: &mut v1::RecoveryReport) -> Result<(), Error> {
    const STEP: &str = "open the report";
    let controller = &task.controller;
    let _beginning = controller.part::<Runs>().beginning.lock().await;
    if let Some(v1::RecoveryReport { number, begun_ms, .. }) = task.recall(STEP) {
        report.number = number;
        report.begun_ms = begun_ms;
        return Ok(());
    }
    let last_number = controller.state().dr.reports.iter().map(|it| it.number).max();
    report.number = last_number.unwrap_or(0) + 1;
    task.commit(Step::new(STEP, &*report), Change::Dr(record(report))).await.map(drop)
}

/// The command that stores a report.
pub fn record(report: &v1::RecoveryReport) -> DrChange {
    let mut report = report.clone();
    if report.notes.len() > NOTES_MAX {
        let omitted = report.notes.split_off(NOTES_MAX).len();
        report.notes.push(format!("{omitted} more notes were not kept"));
    }
    limit_length(&mut report.error);
    for vm in &mut report.vms {
        limit_length(&mut vm.error);
    }
    for note in &mut report.notes {
        limit_length(note);
    }
    DrChange::Report {
        number: report.number,
        plan: report.plan.clone(),
        is_drill: report.mode == Mode::Drill.as_str(),
        has_ended: report.ended_ms != 0,
        error: report.error.clone(),
        report: report.encode_to_vec(),
    }
}

fn limit_length(text: &mut String) {
    if text.len() > TEXT_CHARS_MAX {
        *text = shorten(text, TEXT_CHARS_MAX);
    }
}

/// Cleans up after each plan that is not running: closes its open reports, and removes the network and address settings
/// that it stored in replications. Returns whether all of that succeeded.
pub async fn tidy(controller: &Controller) -> bool {
    let _beginning = controller.part::<Runs>().beginning.lock().await;
    // Check which plans have a running task before reading the state that is passed to `remains`. A plan's run closes
    // its report before its task ends. So if the task has ended and the report is still open, the run was interrupted.
    let mut idle = Vec::new();
    for report in &controller.state().dr.reports {
        if !report.has_ended {
            idle.push(report.plan.clone());
        }
    }
    idle.extend(controller.state().dr.replications.values().filter_map(arrival_plan));
    idle.retain(|plan| !is_running(controller, plan));
    let changes = remains(&controller.state(), &idle, controller.clock.now_ms());
    let mut is_tidy = true;
    for change in changes {
        if let Err(error) = dr::change(controller, change).await {
            tracing::warn!(error = error.message(), "cannot clean up after a recovery plan");
            is_tidy = false;
        }
    }
    is_tidy
}

/// The name of the plan whose networks and addresses apply when the replication's VMs next arrive at this site.
pub fn arrival_plan(replication: &Replication) -> Option<String> {
    if replication.arrival_plan.is_empty() {
        return None;
    }
    Some(v1::RecoveryPlan::decode(replication.arrival_plan.as_slice()).unwrap_or_default().name)
}

fn remains(state: &State, idle: &[String], now_ms: u64) -> Vec<DrChange> {
    let mut changes = Vec::new();
    for stored in &state.dr.reports {
        if stored.has_ended || !idle.contains(&stored.plan) {
            continue;
        }
        let error = "the run was interrupted, because its client went away or the leader changed; run the plan again";
        let ended = v1::RecoveryReport { ended_ms: now_ms, error: error.into(), ..view(stored) };
        changes.push(record(&ended));
    }
    for replication in state.dr.replications.values() {
        // Keep the arrival plan of VMs that are already moving to this site. Their move continues after the recovery
        // plan's run has ended, and they still need its networks and addresses.
        let is_unused = !replication.owns() && replication.prepared.is_none();
        if is_unused
            && let Some(plan) = arrival_plan(replication)
            && idle.contains(&plan)
        {
            changes.push(DrChange::SetArrivalPlan { id: replication.id.clone(), plan: Vec::new() });
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use bellwether_core::dr::Role;

    use super::super::fixtures::add_replica;
    use super::*;

    #[test]
    fn interrupted_reports_are_ended_and_unused_arrival_plans_are_cleared() {
        let mut state = State::default();
        for (number, has_ended) in [(1, true), (2, false)] {
            let report = Report { number, plan: "all".into(), has_ended, report: Vec::new() };
            state.dr.reports.push_back(report);
        }
        let (installed, plan) =
            (Default::default(), v1::RecoveryPlan { name: "all".into(), ..Default::default() });
        let arriving = Role::Arriving {
            number: 0,
            point: None,
            start: false,
            installed,
            quarantines: <_>::default(),
        };
        for (number, name, role) in [(1, "db", arriving), (2, "web", Role::Replica)] {
            add_replica(&mut state, name, &[(number, name)]);
            let replication = state.dr.replications.get_mut(name).unwrap();
            (replication.role, replication.arrival_plan) = (role, plan.encode_to_vec());
        }
        assert!(remains(&state, &[], 9).is_empty());
        let changes = remains(&state, &["all".into()], 9);
        let DrChange::Report { number: 2, has_ended: true, error, .. } = &changes[0] else {
            panic!("{changes:?}");
        };
        assert!(error.contains("interrupted"), "{error}");
        assert_eq!(changes[1..], [DrChange::SetArrivalPlan { id: "web".into(), plan: Vec::new() }]);
    }

    #[test]
    fn a_stored_report_is_bounded() {
        let long = "x".repeat(10_000);
        let (error, notes) = (long.clone(), vec![long; 1_000]);
        let change = record(&v1::RecoveryReport { error, notes, ..Default::default() });
        let DrChange::Report { report, has_ended: false, .. } = change else {
            panic!("it is open")
        };
        assert!(report.len() < 32 << 10, "{}", report.len());
    }
}
