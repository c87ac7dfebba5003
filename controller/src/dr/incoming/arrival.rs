//! The destination's part in a switchover, and the wait for VMs that arrive.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::dr as steps;
use bellwether_core::dr::{ADDRESS_VALUE, Prepared, ReplicaFile, Replication, Role};
use bellwether_core::placement::planner::{PlacementRequest, Planner};
use bellwether_core::storage::catalog::DEFAULT_STORAGE;
use bellwether_core::vm::hardware::drives::cd_in;
use bellwether_core::{Desired, Place, State, TaskKind, Vm};
use bellwether_proto::v1;
use bellwether_types::text::excerpt;

use bellwether_types::{Epoch, StateFileRef, VmId};
use tokio::time::{Instant, sleep, timeout};

use super::described::{self, Described};
use super::local::{Arrival, arrival_plan};
use super::preflight::check_owner;
use super::{Takeover, files, points, preflight};
use crate::base::commit::{Leading, until_true};
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::rpc::Incoming;
use crate::dr::unmeasured_switchover;
use crate::dr::{Problems, find, link};
use crate::tasks::Progress;
use crate::tasks::Task;

/// How often a waiting task polls for the replication's errors. The errors are not in the replicated state, so waiting
/// for a state change would miss them.
const PROBLEM_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const LAST_ATTEMPT_WAIT_MAX: Duration = Duration::from_secs(60);
/// How long a task keeps waiting for stalled work.
const STALL_WAIT_MAX: Duration = Duration::from_secs(120);

/// Checks that this site could run the VMs now.
pub async fn check_arrival(
    controller: &Arc<Controller>,
    replication: &Replication,
    request: &v1::CheckArrivalRequest,
) -> Result<(), Error> {
    if !matches!(replication.role, Role::Replica | Role::Leaving { .. }) {
        return Err(Error::refused("the other site does not hold a replica"));
    }
    check_vms(&controller.state(), replication, &request.vms, request.cold)?;
    if replication.role == Role::Replica {
        let point = points::point(controller, replication, &v1::PointChoice::default()).await?;
        let plan = arrival_plan(replication);
        preflight(controller, replication, &point, plan.as_ref(), Takeover::Switchover).await?;
    }
    Ok(())
}

pub(super) fn check_vms(
    state: &State,
    replication: &Replication,
    sent: &[v1::ReplicaVm],
    cold: bool,
) -> Result<(), Error> {
    let expected = replication.vms.keys().copied().collect();
    let described = described::from_peer(state, sent, Some(expected))?;
    let plan = arrival_plan(replication);
    let mut to_start = Vec::new();
    for (sent, described) in sent.iter().zip(&described) {
        let (mut vm, _) = Arrival::of(state, replication, plan.as_ref()).draft(sent)?;
        check_macs(state, &vm)?;
        check_cd(&vm, described)?;
        let has_memory = !cold && (sent.runs || sent.processor.is_some());
        if has_memory {
            check_addresses_stay(&vm, described)?;
            check_changes_stay(&vm, described)?;
            // Give the VM a dummy state file, because the planner checks the CPU model and capabilities only for a VM
            // with saved memory.
            let file =
                StateFileRef { path: <_>::default(), hash: [0; 32], epoch: Epoch(0), bytes: 0 };
            vm.place = Place::Sealed { file, sealer: None };
            vm.shown = described::processor(sent)?;
            vm.needs = sent.needs.iter().cloned().collect();
        }
        vm.rules.start_after.clear();
        if sent.runs || has_memory {
            to_start.push(vm);
        }
    }
    check_capacity(state, to_start)
}

pub(super) fn check_macs(state: &State, vm: &Vm) -> Result<(), Error> {
    state.check_macs_free(vm.id, &vm.spec, &[]).map_err(|_| {
        Error::refused(format!(
            "another VM at the recovery site has a MAC address of VM {}; delete that VM, or give it another address",
            vm.spec.name
        ))
    })
}

/// Checks that this site has the VM's CD image too, because CDs are not replicated.
fn check_cd(vm: &Vm, theirs: &Described) -> Result<(), Error> {
    let mut cds = crate::backup::record::cds(&theirs.record);
    let Some((cd, is_second)) = cds.find(|(_, it)| cd_in(&vm.spec, *it).is_none()) else {
        return Ok(());
    };
    let drive = if is_second { " --drive 2" } else { "" };
    let import = match cd.image.as_str() {
        "" => String::new(),
        image => format!("import the same image there as {}, or ", excerpt(image)),
    };
    Err(Error::refused(format!(
        "VM {0} has a CD that the recovery site lacks; {import}run `bell vm cdrom eject {0}{drive}`",
        theirs.spec.name
    )))
}

fn check_changes_stay(vm: &Vm, theirs: &Described) -> Result<(), Error> {
    if theirs.record.pending.is_none() || !vm.changes.is_empty() {
        return Ok(());
    }
    Err(cannot_keep_changes(&theirs.spec.name))
}

pub fn cannot_keep_changes(vm: &str) -> Error {
    Error::refused(format!(
        "the recovery site cannot keep the pending changes of VM {vm}; upgrade all its controllers, or switch over \
         with --cold, which applies them"
    ))
}

/// Checks that the VM keeps its IP addresses here, because a guest that keeps its memory also keeps the addresses that
/// it has configured.
fn check_addresses_stay(vm: &Vm, theirs: &Described) -> Result<(), Error> {
    let stays = |old: &v1::NicNetwork| {
        let attachment = old.mac.parse().ok().and_then(|mac| vm.profile.attachment(mac));
        let address = attachment.and_then(|it| it.address).map(|it| it.to_string());
        address.unwrap_or_default() == old.address
    };
    let value = vm.profile.values.get(ADDRESS_VALUE);
    if theirs.record.networks.iter().all(stays) && value == theirs.record.values.get(ADDRESS_VALUE)
    {
        Ok(())
    } else {
        Err(Error::refused(format!(
            "VM {} would get another address at the recovery site, which a running guest does not notice; switch \
             over with --cold",
            vm.spec.name
        )))
    }
}

/// A placeholder VM ID for a trial placement. The real ID cannot be used, because the planner refuses a VM that this
/// site does not own.
pub(super) fn stand_in(number: u128) -> VmId {
    VmId::from_uuid(uuid::Uuid::from_u128(number))
}

fn check_capacity(state: &State, mut vms: Vec<Vm>) -> Result<(), Error> {
    for (number, vm) in (1..).zip(&mut vms) {
        vm.id = stand_in(number);
    }
    vms.sort_by_key(bellwether_core::placement::planner::urgency);
    let draft = state.with_groups_of(&vms);
    let mut planner = Planner::new(&draft);
    let tried = BTreeSet::new();
    for vm in &vms {
        let placement =
            PlacementRequest { vm, wanted: None, tried: &tried, leaving: None, task: None };
        match planner.choose(&placement) {
            Ok(choice) => planner.take(choice.node, vm),
            Err(no_node) => {
                let booted = Vm { place: Place::Stopped, ..vm.clone() };
                let remedy = match planner.choose(&PlacementRequest { vm: &booted, ..placement }) {
                    Ok(_) => "switch over with --cold",
                    Err(_) => "make room there, or add a node",
                };
                return Err(Error::refused(format!("at the recovery site, {no_node}; {remedy}")));
            }
        }
    }
    Ok(())
}

/// Returns the reason why this site could not run the VMs of a switchover's final point, or `None` if it could.
pub fn objection(state: &State, replication: &Replication, prepared: &Prepared) -> Option<String> {
    let checked = points::decode(&prepared.point).and_then(|point| {
        let cold = point.vms.iter().all(|vm| vm.memory.is_none());
        check_vms(state, replication, &point.vms, cold)
    });
    checked.err().map(|error| error.message().to_owned())
}

/// Deletes the state files that were sent with the final point of a switchover.
pub async fn discard_memory(controller: &Controller, prepared: &Prepared) -> Result<(), Error> {
    let mut unused = Vec::new();
    for vm in points::decode(&prepared.point)?.vms {
        if let Some(memory) = vm.memory {
            unused.push(ReplicaFile {
                storage: DEFAULT_STORAGE.into(),
                path: memory.path,
                bytes: 0,
            });
        }
    }
    files::discard(controller, unused).await;
    Ok(())
}

/// Waits until the VMs of this generation exist at this site, and until those that should run have started.
pub async fn await_arrival(
    controller: &Arc<Controller>,
    id: &str,
    generation: u64,
) -> Result<(), Error> {
    follow(controller, id, generation, &Progress::default()).await
}

/// Like [`await_arrival`], but also reports progress.
pub(super) async fn follow(
    controller: &Controller,
    id: &str,
    generation: u64,
    progress: &Progress,
) -> Result<(), Error> {
    wait(controller, id, progress, |state, replication| {
        if replication.generation != generation || !replication.owns() {
            return Err(Error::refused(format!(
                "the site does not own generation {generation} of {0}; see `bell replication status {0}`",
                replication.name
            )));
        }
        match &replication.role {
            Role::Arriving { point: None, .. } => Ok(Some(Waiting::on("preparing the disks"))),
            Role::Arriving { .. } => Ok(Some(Waiting::on("creating the VMs"))),
            _ => {
                let mut waits = Vec::new();
                for vm_id in replication.vms.keys() {
                    if let Some(vm) = state.vms.get(vm_id)
                        && let Some(waiting) = starting(state, vm)?
                    {
                        waits.push(waiting);
                    }
                }
                Ok(waits.into_iter().max_by_key(|waiting| waiting.problem.is_some()))
            }
        }
    })
    .await
}

/// The activity that a task is waiting for, and the problem that holds it up, if any.
struct Waiting {
    activity: String,
    problem: Option<String>,
}

impl Waiting {
    fn on(activity: &str) -> Self {
        Self { activity: activity.into(), problem: None }
    }
}

/// Returns `None` once the VM is up, or if it is not meant to run.
fn starting(state: &State, vm: &Vm) -> Result<Option<Waiting>, Error> {
    let name = &vm.spec.name;
    if state.is_up(vm.id) {
        return Ok(None);
    }
    if vm.desired == Desired::Running && vm.halted.is_none() {
        let mut failed = None;
        // The cluster's own start does not end when it fails, and each new attempt must not count as progress.
        let task = vm.task.and_then(|id| state.tasks.get(&id));
        if vm.failures > 0 || task.is_some_and(|it| it.kind == TaskKind::Start && it.failures > 0) {
            let mut tasks = state.tasks.values().rev().filter(|task| task.vm == vm.id);
            let error = tasks.find_map(|task| task.outcome.as_ref()?.as_ref().err());
            let why = error.map_or("see `bell task list`", String::as_str);
            failed = Some(format!("it has failed to start: {why}"));
        }
        let problem = vm.pending.clone().or(failed);
        return Ok(Some(Waiting { activity: format!("starting {name}"), problem }));
    }
    let mut failure = vm.halted.as_ref();
    if failure.is_none()
        && let Some(last) = state.tasks.values().rev().find(|task| task.vm == vm.id)
        && matches!(last.kind, TaskKind::Start | TaskKind::Restore)
        && last.ended_at >= vm.changed_at
        && let Some(Err(error)) = &last.outcome
    {
        failure = Some(error);
    }
    match failure {
        None => Ok(None),
        Some(why) => Err(Error::refused(format!(
            "VM {name} has arrived, but did not start: {why}; see `bell vm show {name}` at its new site"
        ))),
    }
}

/// Calls `look` repeatedly to learn what the task is waiting for, and reports that as progress. Succeeds when `look`
/// returns `None`. Fails if a problem has blocked the work for longer than `STALL_WAIT_MAX`.
async fn wait(
    controller: &Controller,
    id: &str,
    progress: &Progress,
    look: impl Fn(&State, &Replication) -> Result<Option<Waiting>, Error>,
) -> Result<(), Error> {
    let mut states = controller.raft.watch_state();
    let mut good_at = Instant::now();
    loop {
        let waiting = {
            let state = controller.state();
            look(&state, state.find_replication(id).map_err(crate::base::commit::refusal)?)?
        };
        let Some(Waiting { activity: mut step, problem }) = waiting else { return Ok(()) };
        match problem.or_else(|| controller.part::<Problems>().of(id)) {
            None => good_at = Instant::now(),
            Some(problem) => step = format!("{step}: {problem}"),
        }
        if good_at.elapsed() > STALL_WAIT_MAX {
            return Err(Error::refused(format!("{step}; the cluster keeps trying")));
        }
        progress.step(step);
        if let Ok(Err(_)) = timeout(PROBLEM_INTERVAL, states.changed()).await {
            return Err(Error::aborted("this controller is stopping"));
        }
    }
}

/// Waits until this site, which has given up its VMs, has become the replica. Returns the updated replication.
pub(super) async fn until_left(
    controller: &Controller,
    id: &str,
    progress: &Progress,
) -> Result<Replication, Error> {
    wait(controller, id, progress, |_, replication| {
        if matches!(replication.role, Role::Leaving { .. }) {
            return Ok(Some(Waiting::on("waiting for this site's disks to become a replica")));
        }
        Ok(None)
    })
    .await?;
    find(controller, id)
}

/// Asks the owner site to switch over to this site.
///
/// After a change of leader here, the owner may still be serving the previous leader's request. So a resumed task
/// retries a failed request for a while.
pub async fn switchover_here(
    task: &Task,
    replication: &Replication,
    cold: bool,
) -> Result<v1::RecoveryReport, Error> {
    let (controller, id) = (&task.controller, &replication.id);
    // Set once the leader of either site has changed, which may have left an attempt under way.
    let mut interrupted = if task.is_resumed { Some(Instant::now()) } else { None };
    loop {
        let now = find(controller, id)?;
        if interrupted.is_some() && now.owns() {
            return follow_unmeasured(task, &now).await;
        }
        let canceller = task.canceller(&controller.state());
        if let Some(who) = canceller {
            return settle_cancellation(task, &now, &who).await;
        }
        task.check_recent()?;
        check_owner(&controller.state(), &now, Takeover::Switchover)?;
        match request_switchover(task, &now, cold, &mut interrupted).await {
            Ok(Some(report)) => return Ok(report),
            Ok(None) => {}
            Err(_) if interrupted.is_some_and(|at| at.elapsed() < LAST_ATTEMPT_WAIT_MAX) => {
                sleep(RETRY_INTERVAL).await
            }
            Err(error) => return Err(error),
        }
    }
}

/// Waits for the VMs that this site has taken over in a switchover. It is used when the previous owner's report is not
/// available, and returns a report without measurements.
async fn follow_unmeasured(task: &Task, now: &Replication) -> Result<v1::RecoveryReport, Error> {
    if now.by_attempt == 0 {
        return Err(steps::overtaken::<Leading>(&now.name));
    }
    follow(&task.controller, &now.id, now.generation, &task.progress).await?;
    Ok(unmeasured_switchover(task, now))
}

/// Finds out whether a switchover was cancelled in time. The task counts as cancelled only if the VMs can no longer
/// arrive at this site.
async fn settle_cancellation(
    task: &Task,
    replication: &Replication,
    who: &str,
) -> Result<v1::RecoveryReport, Error> {
    let (controller, Replication { id, name, .. }) = (&task.controller, replication);
    task.progress.step("waiting for the owner to abort the switchover");
    let has_other_role =
        |state: &State| state.dr.replications.get(id).is_none_or(|it| it.role != Role::Replica);
    let is_settled = tokio::select! {
        changed = until_true(controller, has_other_role) => changed.is_ok(),
        answer = timeout(LAST_ATTEMPT_WAIT_MAX, await_owner(controller, replication)) => {
            answer.unwrap_or(false)
        }
    };
    // This site commits its ownership of the VMs before the old owner learns of it. So this site's state, not the old
    // owner's answer, shows whether the VMs have moved.
    let now = find(controller, id)?;
    if now.owns() {
        let note = format!("{who} cancelled the switchover too late, so the VMs have moved");
        let report = follow_unmeasured(task, &now).await?;
        Ok(v1::RecoveryReport { notes: vec![note], ..report })
    } else if is_settled {
        Err(task.give_up(who))
    } else {
        Err(Error::aborted(format!(
            "the owner has not confirmed the cancellation by {who}, so the VMs may still move; see `bell \
             replication status {name}`"
        )))
    }
}

/// Waits until the owner has no switchover under way. Returns false if it runs release 0.2, which cannot report that.
async fn await_owner(controller: &Arc<Controller>, replication: &Replication) -> bool {
    let Replication { id, peer, generation, .. } = replication;
    loop {
        if let Ok(mut client) = link::client(controller, *peer).await {
            let request = v1::Generation { id: id.clone(), generation: *generation };
            match client.await_switchover(request).await.map_err(Error::from) {
                Ok(_) => return true,
                Err(error) if error.kind() == ErrorKind::Unsupported => return false,
                Err(error) => drop(link::failed(controller, *peer, &error)),
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Asks the owner for a switchover to this site, and passes its progress on.
///
/// Returns `None` if the task is cancelled. That ends the call, and the owner then aborts the switchover unless the VMs
/// are already being stopped. Sets `interrupted` if the connection breaks after the owner has begun.
async fn request_switchover(
    task: &Task,
    replication: &Replication,
    cold: bool,
    interrupted: &mut Option<Instant>,
) -> Result<Option<v1::RecoveryReport>, Error> {
    let (controller, progress) = (&task.controller, &task.progress);
    let Replication { id, name, peer, generation, role, .. } = tokio::select! {
        left = until_left(controller, &replication.id, progress) => left?,
        _ = task.cancellation() => return Ok(None),
    };
    if role != Role::Replica {
        return Err(Error::refused(format!(
            "this site holds no replica of {name}; see `bell replication status {name}`"
        )));
    }
    let failed = |error: Error| link::failed(controller, peer, &error);
    let request =
        v1::RequestSwitchoverRequest { of: Some(v1::Generation { id, generation }), cold };
    let mut client = link::bulk(controller, peer).await?;
    // Connecting can take a while, and a task that was cancelled meanwhile must not begin a switchover.
    if task.canceller(&controller.state()).is_some() {
        return Ok(None);
    }
    // Do not interrupt this call on a cancellation. The owner answers only once its switchover task has begun. So a
    // later `AwaitSwitchover` call, which waits for that task to end, cannot arrive before the task exists.
    let started =
        client.request_switchover(request).await.map_err(|status| failed(status.into()))?;
    let mut reports = Incoming::from(started.into_inner());
    loop {
        let next = tokio::select! {
            next = reports.message() => next,
            _ = task.cancellation() => return Ok(None),
        };
        // The call has no deadline, so that code is the owner's own answer.
        if next.as_ref().is_err_and(|it| it.is_unanswered() && it.kind() != ErrorKind::TimedOut) {
            *interrupted = Some(Instant::now());
        }
        let Some(next) = next.map_err(failed)? else { break };
        if next.done {
            return Ok(Some(next.report.unwrap_or_default()));
        }

        progress.warn(next.warnings);
        progress.report(next.step, next.bytes, next.total_bytes);
    }
    Err(Error::aborted(format!(
        "the owner stopped reporting, so the outcome is unknown; see `bell replication status {name}`"
    )))
}
