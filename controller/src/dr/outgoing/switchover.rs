//! A switchover as its task sees it: the checks before it, its progress, and its report.

use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::dr::{self as steps, Stage, stranded, switching};
use bellwether_core::State;
use bellwether_core::dr::Replication;
use bellwether_core::tasks::work::{Operation, Target};
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use tokio::time::{Instant, sleep, timeout};

use super::sender::describe_memory;
use super::status::problem;
use super::switch::{Shared, Switch};
use super::{CALL_TIMEOUT, generation};
use crate::base::agents::{is_unknown, within};
use crate::base::commit::{Leading, until_true};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::dr::incoming::cannot_keep_changes;
use crate::dr::outgoing::Outgoing;
use crate::dr::readiness::{has_policies_at_peer, lost_at_release_0_2};
use crate::dr::unmeasured_switchover;
use crate::dr::{find, link};
use crate::tasks::{Progress, Running, Task};

const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// How long a switchover waits for a temporary obstacle to clear, such as another task or a broken link.
const BLOCKED_WAIT_MAX: Duration = Duration::from_secs(15);

/// Moves the VMs to the other site. Cancelling the task aborts the switchover, unless it has already begun to stop the
/// VMs.
pub async fn switchover(
    task: &Task,
    replication: &Replication,
    cold: bool,
) -> Result<v1::RecoveryReport, Error> {
    let (controller, by, progress) = (&task.controller, task.by.as_str(), &task.progress);
    let generation = task.once("generation", replication.generation).await?;
    if task.is_resumed
        && let Some(report) = finish_for_last_leader(task, &replication.id, generation).await?
    {
        return Ok(report);
    }
    task.check_recent()?;
    let begun_ms = controller.clock.now_ms();
    let mut notes = controller.state().separated_dependencies(replication);
    if !has_policies_at_peer(controller, replication) {
        notes.extend(controller.state().interrupted_policies(replication));
    }
    notes.extend(controller.state().abandoned_firewalls(replication));
    progress.warn(notes.clone());
    let (replication, vms) =
        task.unless_cancelled(await_point(task, &replication.id, cold)).await?;
    let site = controller.state().site_name(replication.peer);
    progress.step(format!("checking that site {site} can run the VMs"));
    task.unless_cancelled(check_arrival(controller, &replication, vms.clone(), cold)).await?;

    let attempt = replication.attempt + 1;
    let switch = Arc::new(Switch::new(attempt, cold, by, replication.vms.keys().copied()));
    let watcher = watch(controller, &replication, &switch, progress);
    let leading = Leading::of(controller);
    let generation = steps::switch_over(&leading, &**task, &replication, &switch, watcher).await?;
    failpoint::hold("dr.switchover.learned").await;
    await_running(controller, &replication, generation, progress).await?;
    let (stopped_ms, ended_ms) = (switch.read(|it| it.stopped_ms), controller.clock.now_ms());
    let recovered = |vm: v1::ReplicaVm| v1::RecoveredVm {
        started_as: if vm.runs { vm.name.clone() } else { String::new() },
        downtime_ms: if vm.runs { ended_ms - stopped_ms } else { 0 },
        rto_ms: ended_ms - begun_ms,
        vm: vm.name,
        ..<_>::default()
    };
    let (mode, vms) = ("switchover".into(), vms.into_iter().map(recovered).collect());
    Ok(v1::RecoveryReport { mode, begun_ms, ended_ms, vms, notes, ..<_>::default() })
}

/// Waits until no switchover of this replication is under way or about to begin.
pub async fn await_switchover(controller: &Controller, id: &str) -> Result<(), Error> {
    let target = Target::Replication(id.to_owned());
    let running = Running::of(controller)
        .find(|work| work.operation == Operation::Switchover && work.targets.contains(&target));
    if let Some(task) = running {
        let _whatever_its_outcome = task.ended().await;
    }
    // Also wait until the replicated state shows the switchover as aborted, refused or accepted. Once a switchover is
    // stopping the VMs, it continues even after its task has ended.
    until_true(controller, |state| steps::is_settled(state, id)).await
}

/// Waits for the outcome of the switchover attempt that the previous leader began. Returns a report if the VMs have
/// switched over.
async fn finish_for_last_leader(
    task: &Task,
    id: &str,
    generation: u64,
) -> Result<Option<v1::RecoveryReport>, Error> {
    let controller = &task.controller;
    task.progress.step("waiting for the outcome of the last leader's attempt");
    let moved = steps::await_last_attempt(&Leading::of(controller), id, generation).await?;
    let Some(now) = moved else { return Ok(None) };
    await_running(controller, &now, now.generation, &task.progress).await?;
    Ok(Some(unmeasured_switchover(task, &now)))
}

async fn await_running(
    controller: &Arc<Controller>,
    replication: &Replication,
    generation: u64,
    progress: &Progress,
) -> Result<(), Error> {
    let site = controller.state().site_name(replication.peer);
    progress.step(format!("waiting for site {site}"));
    await_arrival(controller, replication, generation).await.map_err(|error| {
        Error::refused(format!(
            "site {site} owns {} now, but has not reported it running: {}; see `bell vm list` there",
            replication.name,
            error.message()
        ))
    })
}

/// A possibly transient reason why a switchover cannot begin yet.
fn blocker(controller: &Arc<Controller>, replication: &Replication) -> Option<String> {
    problem(controller, replication).or_else(|| steps::blocker(replication))
}

/// Waits until the replica has a point that was taken after the switchover was requested. Returns that point, and the
/// updated replication.
async fn await_point(
    task: &Task,
    id: &str,
    cold: bool,
) -> Result<(Replication, Vec<v1::ReplicaVm>), Error> {
    let (controller, progress) = (&task.controller, &task.progress);
    let (asked_ms, mut unhindered) = (controller.clock.now_ms(), Instant::now());
    loop {
        let replication = find(controller, id)?;
        if let Some(why) = steps::refusal(&controller.state(), &replication, cold) {
            return Err(Error::refused(why));
        }
        let flow = controller.part::<Outgoing>().flow(&replication);
        if let Some(why) =
            task.awaited().map(|it| it.text).or_else(|| blocker(controller, &replication))
        {
            if unhindered.elapsed() >= BLOCKED_WAIT_MAX {
                return Err(Error::refused(why));
            }
            progress.step(format!("waiting: {why}"));
        } else {
            unhindered = Instant::now();
            let figures = flow.figures();
            let is_whole = replication.joining.is_empty();
            if is_whole
                && let Some(point) = &figures.last_sent
                && point.asked_ms >= asked_ms
            {
                return Ok((replication, point.vms.clone()));
            }
            let step = match figures.has_point {
                Some(false) => "waiting for the first copy",
                _ => "sending the changes of the disks",
            };
            progress.report(step, figures.done_bytes, figures.backlog_bytes);
            flow.wake.notify_one();
        }
        sleep(REPORT_INTERVAL).await;
    }
}

async fn check_arrival(
    controller: &Arc<Controller>,
    replication: &Replication,
    mut vms: Vec<v1::ReplicaVm>,
    cold: bool,
) -> Result<(), Error> {
    let mut with_changes = None;
    for described in vms.iter_mut() {
        if !cold && let Some(vm) = controller.state().find_vm(&described.vm_id) {
            describe_memory(vm, described);
            if with_changes.is_none() && !vm.changes.is_empty() {
                with_changes = Some(vm.spec.name.clone());
            }
        }
    }
    // Check for pending changes here only if the other site runs release 0.2. Later releases check them in
    // `CheckArrival`.
    if let Some(name) = with_changes
        && link::is_release_0_2(controller, replication.peer).await?
    {
        return Err(cannot_keep_changes(&name));
    }
    let loss = lost_at_release_0_2(&controller.state(), replication);
    if let Some(loss) = loss
        && link::is_release_0_2(controller, replication.peer).await?
    {
        return Err(Error::refused(loss));
    }
    let request = v1::CheckArrivalRequest { of: Some(generation(replication)), vms, cold };
    let mut client = link::client(controller, replication.peer).await?;
    let reply = client.check_arrival(within(CALL_TIMEOUT, request)).await;
    reply.map(drop).map_err(|status| link::failed(controller, replication.peer, &status.into()))
}

/// Reports the progress of a switchover that has begun. Returns only in one case, with an error: this site has
/// surrendered the VMs, and a problem such as an unreachable site has delayed the other site's answer for too long.
async fn watch(
    controller: &Arc<Controller>,
    replication: &Replication,
    switch: &Switch,
    progress: &Progress,
) -> Error {
    controller.part::<Outgoing>().flow(replication).wake.notify_one();
    let (id, name) = (&replication.id, &replication.name);
    let site = controller.state().site_name(replication.peer);
    let is_past = |state: &State| switching(state, id) != Some(switch.attempt);
    while timeout(REPORT_INTERVAL, until_true(controller, is_past)).await.is_err() {
        switch.read(|shared| report_copy(shared, switch.cold, progress));
    }
    progress.step(format!("handing over to site {site}"));
    let surrendered = Instant::now();
    loop {
        sleep(REPORT_INTERVAL).await;
        if let Some(why) = problem(controller, replication) {
            let text = format!("{why}; {}", stranded(name, &site));
            if surrendered.elapsed() >= BLOCKED_WAIT_MAX {
                return Error::timed_out(text);
            }
            progress.step(text);
        }
    }
}

fn report_copy(shared: &Shared, cold: bool, progress: &Progress) {
    let members = || shared.members.values();
    let step = match shared.stage {
        Stage::Failed(_) => "aborting",
        Stage::Stopping if members().all(|it| it.is_stopped) => "sending the final point",
        Stage::Stopping if cold => "shutting down",
        Stage::Stopping => "pausing",
        _ if cold => "sending the changes of the disks",
        _ => "copying memory",
    };
    let total_bytes = members().map(|it| it.memory.total_bytes.max(it.memory.sent_bytes)).sum();
    progress.report(step, members().map(|it| it.memory.sent_bytes).sum(), total_bytes);
}

/// Waits until the other site reports that the VMs are running. That site's leader may change meanwhile.
async fn await_arrival(
    controller: &Arc<Controller>,
    replication: &Replication,
    generation: u64,
) -> Result<(), Error> {
    let (peer, mut first_failure) = (replication.peer, None);
    loop {
        let request = v1::Generation { id: replication.id.clone(), generation };
        let failure = match link::client(controller, peer).await {
            Ok(mut client) => match client.await_arrival(request).await.map_err(Error::from) {
                Ok(_) => return Ok(()),
                Err(error) if is_unknown(error.kind()) => link::failed(controller, peer, &error),
                Err(error) => return Err(link::failed(controller, peer, &error)),
            },
            Err(error) => error,
        };
        if first_failure.get_or_insert_with(Instant::now).elapsed() >= BLOCKED_WAIT_MAX {
            return Err(failure);
        }
        sleep(REPORT_INTERVAL).await;
    }
}
