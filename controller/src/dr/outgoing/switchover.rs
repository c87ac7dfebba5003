//! A switchover as its client sees it: the checks, the beginning, and the result. The stream does the work between.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::dr::{DrChange, Replication, Role};
use bellwether_core::{Place, State};
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::sender::describe_memory;
use super::status::{problem, stranded};
use super::switch::{Shared, Stage, Switch};
use super::{CALL_TIMEOUT, Flow, generation, lock, switching};
use crate::base::agents::{is_unknown, within};
use crate::base::commit::until;
use crate::base::controller::Controller;
use crate::dr::incoming::cannot_keep_changes;
use crate::dr::outgoing::Outgoing;
use crate::dr::{Progress, change, find, link, report, warn};

const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// How long the client waits for a task to end, or for the link to return.
const HINDRANCE_MAX: Duration = Duration::from_secs(15);

struct CancelOnDrop(Arc<Switch>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// Moves the VMs to the other site. If this is dropped before they are being stopped, the switchover is aborted.
pub async fn switchover(
    controller: &Arc<Controller>,
    replication: &Replication,
    cold: bool,
    by: &str,
    progress: &Progress,
) -> Result<v1::RecoveryReport, Status> {
    let begun_ms = controller.clock.now_ms();
    let mut notes = controller.state().separated_dependencies(replication);
    notes.extend(controller.state().interrupted_policies(replication));
    notes.extend(controller.state().abandoned_firewalls(replication));
    warn(progress, notes.clone());
    let (replication, vms) = await_point(controller, &replication.id, cold, progress).await?;
    let site = controller.state().site_name(replication.peer);
    report(progress, format!("checking that site {site} can run the VMs"), 0, 0);
    check_arrival(controller, &replication, vms.clone(), cold).await?;

    let (flow, attempt) =
        (controller.part::<Outgoing>().flow(&replication), replication.attempt + 1);
    let switch = Arc::new(Switch::new(attempt, cold, by, replication.vms.keys().copied()));
    register(&flow, &switch, &replication.name)?;
    let _cancel = CancelOnDrop(Arc::clone(&switch));
    let id = replication.id.clone();
    change(controller, DrChange::BeginSwitchover { id, attempt, by: by.into() }).await?;
    failpoint::hold("dr.switchover.begun").await;
    switch.begin();
    flow.wake.notify_one();

    let generation = await_answer(controller, &replication, &switch, progress).await?;
    failpoint::hold("dr.switchover.learned").await;
    report(progress, format!("starting at site {site}"), 0, 0);
    await_arrival(controller, &replication, generation).await.map_err(|status| {
        Status::failed_precondition(format!(
            "site {site} owns {} now, but has not reported it running: {}; see `bell vm list` there",
            replication.name,
            status.message()
        ))
    })?;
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

/// Why a switchover cannot begin unless an operator acts.
fn refusal(state: &State, replication: &Replication, cold: bool) -> Option<String> {
    let (name, site) = (&replication.name, state.site_name(replication.peer));
    match replication.role {
        Role::Owner | Role::Arriving { .. } => {}
        Role::Switching { .. } => return Some(under_way(name)),
        Role::Surrendered { .. } => return Some(stranded(name, &site)),
        Role::Replica | Role::Leaving { .. } => return Some(format!("site {site} owns {name}")),
        Role::Disabling | Role::Removing { .. } => {
            return Some(format!("the replication of {name} is being disabled"));
        }
    }
    if replication.is_paused {
        return Some(format!(
            "the replication of {name} is paused; resume it with `bell replication resume {name}`"
        ));
    }
    replication.vms.keys().filter_map(|id| state.vms.get(id)).find_map(|vm| {
        let name = &vm.spec.name;
        match vm.place {
            Place::Runner(_) if vm.paused => {
                Some(format!("VM {name} is paused; resume it first with `bell vm resume {name}`"))
            }
            Place::Sealed { .. } if cold => Some(format!(
                "VM {name} is saved, and a cold switchover would lose its memory; leave out --cold, or run \
                 `bell vm discard {name}` first"
            )),
            _ if cold => None,
            _ => vm.changes.iter().find(|change| !change.is_portable()).map(|change| {
                format!(
                    "VM {name} has a pending change that cannot follow it ({change}); cancel that, or switch over \
                     with --cold, which applies it"
                )
            }),
        }
    })
}

fn under_way(name: &str) -> String {
    format!("a switchover of {name} is already under way")
}

/// Why a switchover cannot begin yet, although that may pass by itself.
fn hindrance(controller: &Arc<Controller>, replication: &Replication) -> Option<String> {
    let state = controller.state();
    let mut vms = replication.vms.keys().filter_map(|id| state.vms.get(id));
    if let Some(task) = vms.find_map(|vm| state.tasks.get(&vm.task?)) {
        let (name, kind) = (&task.vm_name, task.kind.as_str());
        return Some(format!("VM {name} is busy with task {} ({kind})", task.id));
    }
    let is_settled = replication.role == Role::Owner && replication.to_resume.is_empty();
    let settling = (!is_settled).then(|| "the VMs are being started".to_owned());
    let unconfirmed = replication.is_unconfirmed.then(|| "the ownership is unconfirmed".to_owned());
    problem(controller, replication).or(unconfirmed).or(settling)
}

/// Waits until the replica has a point from after the request. Returns that, and the replication as it is then.
async fn await_point(
    controller: &Arc<Controller>,
    id: &str,
    cold: bool,
    progress: &Progress,
) -> Result<(Replication, Vec<v1::ReplicaVm>), Status> {
    let (asked_ms, mut unhindered) = (controller.clock.now_ms(), Instant::now());
    loop {
        let replication = find(controller, id)?;
        if let Some(why) = refusal(&controller.state(), &replication, cold) {
            return Err(Status::failed_precondition(why));
        }
        let flow = controller.part::<Outgoing>().flow(&replication);
        if let Some(why) = hindrance(controller, &replication) {
            if unhindered.elapsed() >= HINDRANCE_MAX {
                let text = format!("cannot switch {} over: {why}", replication.name);
                return Err(Status::failed_precondition(text));
            }
            report(progress, format!("waiting: {why}"), 0, 0);
        } else {
            unhindered = Instant::now();
            let figures = flow.figures();
            let is_whole = replication.joining.is_empty();
            if let Some((_, vms)) =
                figures.last_sent.as_ref().filter(|it| is_whole && it.0 >= asked_ms)
            {
                return Ok((replication, vms.clone()));
            }
            let step = match figures.has_point {
                Some(false) => "waiting for the first copy",
                _ => "sending the changes of the disks",
            };
            report(progress, step, figures.done_bytes, figures.backlog_bytes);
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
) -> Result<(), Status> {
    let mut with_changes = None;
    for described in vms.iter_mut().filter(|_| !cold) {
        if let Some(vm) = controller.state().find_vm(&described.vm_id) {
            describe_memory(vm, described);
            with_changes = with_changes.or((!vm.changes.is_empty()).then(|| vm.spec.name.clone()));
        }
    }
    // Later releases check this themselves.
    if let Some(name) = with_changes
        && link::is_release_0_2(controller, replication.peer).await?
    {
        return Err(cannot_keep_changes(&name));
    }
    let request = v1::CheckArrivalRequest { of: Some(generation(replication)), vms, cold };
    let mut client = link::client(controller, replication.peer).await?;
    let reply = client.check_arrival(within(CALL_TIMEOUT, request)).await;
    reply.map(drop).map_err(|status| link::failed(controller, replication.peer, &status))
}

/// Makes a switchover known before it is committed, or the stream would take it for one of an earlier leader.
fn register(flow: &Flow, switch: &Arc<Switch>, name: &str) -> Result<(), Status> {
    let mut last = lock(&flow.switch);
    let is_ahead =
        |last: &Arc<Switch>| last.attempt >= switch.attempt && last.read(Shared::failure).is_none();
    if last.as_ref().is_some_and(is_ahead) {
        return Err(Status::failed_precondition(under_way(name)));
    }
    *last = Some(Arc::clone(switch));
    Ok(())
}

/// Waits until the other site has taken the VMs, and returns its generation.
async fn await_answer(
    controller: &Arc<Controller>,
    replication: &Replication,
    switch: &Switch,
    progress: &Progress,
) -> Result<u64, Status> {
    let (id, name) = (&replication.id, &replication.name);
    let site = controller.state().site_name(replication.peer);
    let is_past = |state: &State| (switching(state, id) != Some(switch.attempt)).then_some(());
    while timeout(REPORT_INTERVAL, until(controller, is_past)).await.is_err() {
        switch.read(|shared| report_copy(shared, switch.cold, progress));
    }
    report(progress, format!("handing over to site {site}"), 0, 0);
    let is_answered = |state: &State| {
        let role = state.dr.replications.get(id).map(|now| &now.role);
        (!matches!(role, Some(Role::Surrendered { .. }))).then_some(())
    };
    let surrendered = Instant::now();
    while timeout(REPORT_INTERVAL, until(controller, is_answered)).await.is_err() {
        if let Some(why) = problem(controller, replication) {
            let text = format!("{why}; {}", stranded(name, &site));
            if surrendered.elapsed() >= HINDRANCE_MAX {
                return Err(Status::deadline_exceeded(text));
            }
            report(progress, text, 0, 0);
        }
    }
    let now = find(controller, id)?;
    let why = match now.role {
        Role::Leaving { unreplicated: false, .. } | Role::Replica => return Ok(now.generation),
        Role::Surrendered { .. } => return Err(Status::deadline_exceeded(stranded(name, &site))),
        _ if now.generation != replication.generation => {
            let text = format!("a failover has overtaken the switchover of {name}");
            return Err(Status::failed_precondition(text));
        }
        _ => switch.read(Shared::failure),
    };
    let why = why.unwrap_or_else(|| format!("site {site} refused it, and the events say why"));
    Err(Status::failed_precondition(format!(
        "the switchover of {name} failed: {why}; what was running continues at this site"
    )))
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
    let total_bytes = members().map(|it| it.memory_bytes.max(it.sent_bytes)).sum();
    report(progress, step, members().map(|it| it.sent_bytes).sum(), total_bytes);
}

/// Waits until the other site reports the VMs running. That may change its leader meanwhile.
async fn await_arrival(
    controller: &Arc<Controller>,
    replication: &Replication,
    generation: u64,
) -> Result<(), Status> {
    let (peer, mut first_failure) = (replication.peer, None);
    loop {
        let request = v1::Generation { id: replication.id.clone(), generation };
        let failure = match link::client(controller, peer).await {
            Ok(mut client) => match client.await_arrival(request).await {
                Ok(_) => return Ok(()),
                Err(status) if is_unknown(status.code()) => link::failed(controller, peer, &status),
                Err(status) => return Err(link::failed(controller, peer, &status)),
            },
            Err(status) => status,
        };
        if first_failure.get_or_insert_with(Instant::now).elapsed() >= HINDRANCE_MAX {
            return Err(failure);
        }
        sleep(REPORT_INTERVAL).await;
    }
}
