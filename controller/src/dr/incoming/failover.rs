//! Takes the VMs over without the owner's consent.

use std::sync::Arc;

use bellwether_controller_steps::dr::{self as steps, Choice, FailoverSource};
use bellwether_core::State;
use bellwether_core::command::Change;
use bellwether_core::dr::{DrChange, Replication, Role};
use bellwether_core::version::BY_ID;
use bellwether_proto::v1;

use super::arrival::{follow, until_left};
use super::local::{Arrival, arrival_plan};
use super::points::{point, vm_of};
use super::quarantine::{self, Quarantines};
use super::{Takeover, forgotten_note, preflight, rpo_ms};
use crate::base::commit::{Leading, until};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::dr::{change, find, link, outgoing};
use crate::tasks::Progress;
use crate::tasks::{Step, Task};

/// The step in which this site becomes the replication's owner. It stores a [`Taken`].
const TAKEN_STEP: &str = "take the ownership";

/// A failover whose ownership is decided, and that may still wait for its VMs.
struct Taken {
    /// The recovery report so far.
    report: v1::RecoveryReport,
    /// The generation whose VMs are still to arrive.
    awaited_generation: Option<u64>,
}

impl Taken {
    /// The form in which a task stores this, and which leaders of earlier releases read and write: the report, with the
    /// generation in its `number` field, or 0 there for none.
    fn to_stored(&self) -> v1::RecoveryReport {
        v1::RecoveryReport { number: self.awaited_generation.unwrap_or(0), ..self.report.clone() }
    }

    fn from_stored(stored: v1::RecoveryReport) -> Self {
        let awaited_generation = if stored.number == 0 { None } else { Some(stored.number) };
        Self { report: v1::RecoveryReport { number: 0, ..stored }, awaited_generation }
    }
}

/// A failover that is checked but not committed.
struct Planned {
    /// The command to commit. There is none if this site is already the owner.
    command: Option<DrChange>,
    taken: Taken,
}

/// Fails over, or with `dry_run` reports what a failover would lose. `task` is `Some` only if the task consists of this
/// one failover. In that case, the failover is committed as a step of the task.
pub async fn failover(
    controller: &Arc<Controller>,
    replication: &Replication,
    request: &v1::FailoverRequest,
    by: &str,
    task: Option<&Task>,
    progress: &Progress,
) -> Result<v1::RecoveryReport, Error> {
    let id = &replication.id;
    let taken = match task.and_then(|task| task.recall(TAKEN_STEP)) {
        Some(stored) => Taken::from_stored(stored),
        None => take_ownership(controller, id, request, by, task, progress).await?,
    };
    let Taken { mut report, awaited_generation } = taken;
    if !request.dry_run {
        if let Some(generation) = awaited_generation {
            tokio::select! {
                biased;
                arrived = follow(controller, id, generation, progress) => arrived?,
                cancelled = cancellation(task, &replication.name) => return Err(cancelled),
            }
        }
        let rto_ms = controller.clock.now_ms().saturating_sub(report.begun_ms);
        let current = find(controller, id)?;
        for (vm, own) in report.vms.iter_mut().zip(own_vms(&controller.state(), &current)) {
            vm.started_as = own.started_as;
            vm.rto_ms = rto_ms;
        }
    }
    report.ended_ms = controller.clock.now_ms();
    Ok(report)
}

/// Plans the failover, and commits it unless the request is a dry run. A cancellation ends only the planning.
async fn take_ownership(
    controller: &Arc<Controller>,
    id: &str,
    request: &v1::FailoverRequest,
    by: &str,
    task: Option<&Task>,
    progress: &Progress,
) -> Result<Taken, Error> {
    if let Some(task) = task {
        task.check_recent()?;
    }
    let planning = prepare(controller, id, request, by, progress);
    let Planned { command, taken } = match task {
        Some(task) => task.unless_cancelled(planning).await?,
        None => planning.await?,
    };
    if request.dry_run {
        return Ok(taken);
    }
    let Some(command) = command else { return Ok(taken) };
    if let Some(task) = task {
        let step = Step::new(TAKEN_STEP, &taken.to_stored()).cannot_be_undone();
        task.commit(step, Change::Dr(command)).await?;
    } else {
        change(controller, command).await?;
    }
    Ok(taken)
}

/// Waits until the task is cancelled after this site has become the owner, and returns the task's error. Such a
/// cancellation ends only the wait for the VMs.
async fn cancellation(task: Option<&Task>, name: &str) -> Error {
    let Some(task) = task else { return std::future::pending().await };
    let canceller = |state: &State| task.in_state(state)?.work.as_ref()?.cancelled_by.clone();
    match until(&task.controller, canceller).await {
        Ok(who) => {
            let cancelled = task.give_up(&who);
            let text = format!(
                "{}, but this site already owns {name}, and keeps trying to bring its VMs up; see `bell replication \
                 status {name}`",
                cancelled.message()
            );
            Error::new(cancelled.kind(), text)
        }
        Err(stopping) => stopping,
    }
}

/// Fails over as one part of a recovery plan's task. A cancellation ends the preparation and the wait for the VMs, but
/// never interrupts the commit. So when this returns, the state shows which site owns the VMs.
pub async fn failover_in_plan(
    task: &Task,
    id: &str,
    request: &v1::FailoverRequest,
) -> Result<v1::RecoveryReport, Error> {
    let controller = &task.controller;
    let progress = Progress::default();
    let planning = prepare(controller, id, request, &task.by, &progress);
    let Planned { command, taken } = task.unless_cancelled(planning).await?;
    if let Some(command) = command {
        change(controller, command).await?;
    }
    if let Some(generation) = taken.awaited_generation {
        tokio::select! {
            arrived = follow(controller, id, generation, &progress) => arrived?,
            _ = task.cancellation() => {}
        }
    }
    Ok(taken.report)
}

async fn prepare(
    controller: &Arc<Controller>,
    id: &str,
    request: &v1::FailoverRequest,
    by: &str,
    progress: &Progress,
) -> Result<Planned, Error> {
    let begun_ms = controller.clock.now_ms();
    let replication = &until_left(controller, id, progress).await?.without_joining();
    let choice = request.point.clone().unwrap_or_default();
    let is_chosen = choice.number != 0 || choice.at_ms != 0 || choice.frozen;
    let mut report = v1::RecoveryReport { mode: "failover".into(), begun_ms, ..<_>::default() };
    report.vms = own_vms(&controller.state(), replication);
    let read_point = async {
        progress.step("reading the recovery point");
        let mut quarantines = Quarantines::new();
        let is_by_id = controller.state().version >= BY_ID;
        let mut chosen = point(controller, replication, &choice).await?;
        // The newest point may be unreadable, which must not prevent a failover to an older one.
        if is_chosen && let Ok(newest) = point(controller, replication, &<_>::default()).await {
            quarantines = quarantine::later(&chosen, &newest);
        }
        report.notes.extend(quarantine_notes(replication, &quarantines, is_by_id, request)?);
        if !is_by_id {
            quarantines.clear();
        }
        quarantine::add(&mut chosen, &quarantines);
        preview(controller, replication, &chosen, &mut report)?;
        if replication.role == Role::Replica {
            progress.step("testing whether the VMs would start");
            let takeover = Takeover::Failover { start: !request.no_start, force: request.force };
            let plan = arrival_plan(replication);
            let note = preflight(controller, replication, &chosen, plan.as_ref(), takeover).await?;
            report.notes.extend(note);
        }
        Ok((chosen.summary.map_or(0, |summary| summary.number), quarantines))
    };
    let asked = Choice { has_point: is_chosen, start: !request.no_start, by };
    let failover =
        steps::plan_failover(&Leading::of(controller), replication, asked, read_point).await?;
    report.notes.extend(match failover.source {
        FailoverSource::Point => None,
        FailoverSource::OwnDisks => Some(
            "this site was switching over, and keeps its disks; what the other site may have written since is lost"
                .into(),
        ),
        FailoverSource::None => {
            Some(format!("this site already owns {}; nothing was changed", replication.name))
        }
    });
    if failover.change.is_some() {
        report.notes.extend(warnings(controller, replication, is_chosen));
    }
    let taken = Taken { report, awaited_generation: failover.awaited };
    Ok(Planned { command: failover.change, taken })
}

/// Returns a note for each VM that was quarantined after the chosen point was taken. At cluster version 2 (`can_keep`
/// is false) the VM would lose that quarantine, so the failover is refused unless the request has `no_start`.
pub(super) fn quarantine_notes(
    replication: &Replication,
    later: &Quarantines,
    can_keep: bool,
    request: &v1::FailoverRequest,
) -> Result<Vec<String>, Error> {
    let mut notes = Vec::new();
    for id in later.keys() {
        let Some(vm) = replication.vms.get(id) else { continue };
        let name = &vm.name;
        if can_keep {
            notes.push(format!("VM {name}: it stays quarantined, as at its newest point"));
        } else if request.no_start {
            notes.push(format!(
                "VM {name}: it loses its quarantine; run `bell vm quarantine {name}` before you start it"
            ));
        } else {
            return Err(Error::refused(format!(
                "VM {name} was quarantined after this point, and cluster version 2 cannot keep that; add --no-start, \
                 and quarantine it before you start it"
            )));
        }
    }
    Ok(notes)
}

/// Returns an initial report entry for each VM of the replication, in the order of their IDs.
fn own_vms(state: &State, replication: &Replication) -> Vec<v1::RecoveredVm> {
    let all = replication.vms.iter().map(|(id, vm)| v1::RecoveredVm {
        vm: vm.name.clone(),
        started_as: state.vms.get(id).map(|vm| vm.spec.name.clone()).unwrap_or_default(),
        ..<_>::default()
    });
    all.collect()
}

/// Adds to the report how much data each VM would lose in a failover to `point`. Fails if it would be impossible to
/// create one of the point's VMs at this site.
fn preview(
    controller: &Controller,
    replication: &Replication,
    point: &v1::ReplicaPoint,
    report: &mut v1::RecoveryReport,
) -> Result<(), Error> {
    let plan = arrival_plan(replication);
    let summary = point.summary.clone().unwrap_or_default();
    let lost_ms = rpo_ms(controller, &replication.id, &summary, report.begun_ms);
    let state = controller.state();
    for (id, recovered) in replication.vms.keys().zip(&mut report.vms) {
        let sent = vm_of(replication, point, *id)?;
        let (vm, notes) = Arrival::of(&state, replication, plan.as_ref()).draft(sent)?;
        report.notes.extend(state.missing_backup_policy(&vm));
        recovered.started_as = vm.spec.base.name;
        recovered.point.clone_from(&point.summary);
        recovered.rpo_ms = lost_ms;
        report.notes.extend(notes);
    }
    Ok(())
}

/// Whether the other site answers, and still has the VMs. After a recovery of this site, it may have handed them over.
fn can_switch_over(controller: &Arc<Controller>, replication: &Replication) -> bool {
    let theirs = controller.part::<outgoing::Outgoing>().peer_generation(replication);
    !replication.is_forgotten
        && !matches!(replication.role, Role::Surrendered { .. })
        && theirs.is_none_or(|generation| generation <= replication.generation)
        && link::contact(controller, replication.peer).reachable
}

fn warnings(
    controller: &Arc<Controller>,
    replication: &Replication,
    is_chosen: bool,
) -> Vec<String> {
    let (name, site) = (&replication.name, controller.state().site_name(replication.peer));
    let mut notes = Vec::new();
    notes.extend(forgotten_note(&controller.state(), replication));
    if let Err(outdated) = outgoing::check_owner_current(controller, replication) {
        notes.push(format!("a failover may not be needed: {}", outdated.message()));
    } else if can_switch_over(controller, replication) {
        notes.push(format!(
            "site {site} answers right now, so `bell dr switchover {name}` would lose nothing"
        ));
    }
    if !replication.is_forgotten && replication.automatic.is_none() {
        notes.push(format!("without a witness, both sites may run {name} until the link returns"));
    }
    if is_chosen {
        notes.push("recovery points that are newer than this one are discarded".into());
        notes.push(
            "the VMs get the names, firewall rules and other settings that they had then".into(),
        );
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_awaited_generation_is_stored_in_the_reports_number() {
        for (number, expected) in [(0, None), (7, Some(7))] {
            let stored = v1::RecoveryReport { number, begun_ms: 5, ..Default::default() };
            let taken = Taken::from_stored(stored.clone());
            assert_eq!(taken.awaited_generation, expected);
            assert_eq!(taken.report.number, 0);
            assert_eq!(taken.to_stored(), stored);
        }
    }
}
