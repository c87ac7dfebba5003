//! The owner site's side of a replication: it sends points. In a switchover it stops the VMs, sends one last point of
//! the stopped VMs (the *final point*), and surrenders them.
//!
//! The VMs are stopped by the code that runs the replication stream, and not by the client's task. There are two
//! reasons: the receiver keeps a state file only for as long as the stream lasts, and a switchover that has stopped the
//! VMs must continue without its client.

use std::sync::Arc;

use bellwether_core::command::Change;
use bellwether_core::dr::{DrChange, Replication};
use bellwether_core::tasks::actor::Actor;
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::{Outcome, Place, State, TaskKind, Vm};
use bellwether_types::{PreCopy, StateFileRef, TaskId};
use futures::future::Either;

use super::switch::{Stage, Switch, switching};
use super::{Site, change, find, note_joined};
use crate::log::Cause::Aborted;
use crate::log::{commit, first, until, until_true};

/// Creates and sends the points of one replication stream.
pub trait Points<S: Site> {
    /// A VM as it was when a point was requested.
    type Subject: AsRef<Vm>;

    /// Returns the VMs to include in a point. Fails as aborted if no point can be taken now.
    fn subjects(&self) -> Result<Vec<Self::Subject>, S::Error>;
    /// Waits until a point is due and possible.
    async fn await_turn(&mut self) -> Result<Vec<Self::Subject>, S::Error>;
    /// Sends one point, and waits until the replica has committed it. If `ending` is given, it is the final point of a
    /// switchover. If a VM has changed in the meantime, this sends nothing and returns false.
    async fn send(
        &mut self,
        subjects: &[Self::Subject],
        ending: Option<&Switch<S::Memory>>,
    ) -> Result<bool, S::Error>;
    /// When the last point was requested.
    fn asked_ms(&self) -> u64;
}

/// Sends points until something fails, or until a switchover has surrendered the VMs.
pub(super) async fn send<S: Site>(site: &S, own: &Replication) -> Result<(), S::Error> {
    loop {
        let current = find(site, &own.id)?;
        if !current.joining.is_empty() && !offer_members(site, &current).await? {
            continue;
        }
        let reconfigured = until_true(site, |state| is_reconfigured(state, &current));
        let stream = Box::pin(site.stream(&current));
        let ended = first(first(abandoned(site, own), reconfigured), stream).await;
        let surrendered = match ended {
            Either::Left(Either::Left(why)) => {
                abort(site, own, &why?).await?;
                continue;
            }
            Either::Left(Either::Right(changed)) => {
                changed?;
                continue;
            }
            Either::Right(Ok(surrender)) => {
                site.failpoint("dr.switchover.final_sent").await;
                change(site, surrender).await.map(drop)
            }
            Either::Right(Err(error)) => Err(error),
        };
        if let Err(error) = &surrendered {
            abort(site, own, S::text(error)).await?;
        }
        return surrendered;
    }
}

/// Asks the replica site to accept the VMs that are joining the group. If that site refuses, this removes the VMs from
/// the group and returns false. Only the replication's own loop calls this, one call at a time, so a refusal cannot
/// overtake an acceptance.
async fn offer_members<S: Site>(site: &S, group: &Replication) -> Result<bool, S::Error> {
    let Some(why) = site.extend_replica(group).await? else { return Ok(true) };
    let (id, generation, vms) = (group.id.clone(), group.generation, group.joining.clone());
    change(site, DrChange::Withdraw { id, generation, vms, why }).await.map(|_| false)
}

/// Whether the stream must be reopened. Reopening is deferred during a switchover, because it would lose the memory
/// that was already sent.
fn is_reconfigured(state: &State, opened: &Replication) -> bool {
    let differs = |now: &Replication| {
        now.settings != opened.settings
            || now.name != opened.name
            || !now.vms.keys().eq(opened.vms.keys())
    };
    switching(state, &opened.id).is_none()
        && state.dr.replications.get(&opened.id).is_some_and(differs)
}

/// Waits until a switchover has failed or was left behind by an earlier leader, and returns the reason.
async fn abandoned<S: Site>(site: &S, own: &Replication) -> Result<String, S::Error> {
    let attempt = until(site, |state| switching(state, &own.id)).await?;
    Ok(match site.last_switch(own).of(attempt) {
        Some(switch) => switch.failed().await,
        None => "the leader changed during the switchover".into(),
    })
}

/// Aborts the switchover under way, if there is one. The replication's loop then resumes the VMs.
async fn abort<S: Site>(site: &S, own: &Replication, why: &str) -> Result<(), S::Error> {
    let Some(attempt) = switching(&site.state(), &own.id) else { return Ok(()) };
    if let Some(switch) = site.last_switch(own).of(attempt) {
        switch.fail(why);
    }
    let abort = DrChange::AbortSwitchover { id: own.id.clone(), attempt, why: why.into() };
    change(site, abort).await.map(drop)
}

/// Tells the other site that this site has surrendered the VMs. Returns the change that records the answer.
pub(super) async fn offer<S: Site>(site: &S, own: &Replication) -> Result<DrChange, S::Error> {
    site.failpoint("dr.switchover.surrendered").await;
    let view = site.offer(own).await?;
    if view.generation == own.generation
        && view.refused_attempt >= own.attempt
        && let Some(switch) = site.last_switch(own).of(own.attempt)
    {
        let name = site.state().site_name(own.peer);
        switch.fail(&format!("site {name} refused it: {}", view.refusal));
    }
    Ok(DrChange::Learn { id: own.id.clone(), view, is_fresh: false })
}

/// Sends points until a switchover has sent its last one. Returns the change that surrenders the VMs, for the caller to
/// commit.
pub async fn send_points<S: Site, P: Points<S>>(
    site: &S,
    opened: &Replication,
    mut points: P,
) -> Result<DrChange, S::Error> {
    let switch = loop {
        let subjects = points.await_turn().await?;
        if !points.send(&subjects, None).await? {
            continue;
        }
        note_joined(site, opened).await?;
        let now_ms = site.now_ms();
        if let Some(switch) = site.last_switch(opened).copying()
            && switch.may_stop(now_ms, now_ms - points.asked_ms())
        {
            break switch;
        }
    };
    site.failpoint("dr.switchover.copied").await;
    if !switch.stop(site.now_ms()) {
        // The switchover has just failed, which will end the stream.
        return std::future::pending().await;
    }
    switch.all_stopped().await;
    site.failpoint("dr.switchover.sealed").await;
    let subjects = points.subjects()?;
    let have_stopped = subjects.iter().all(|subject| switch.has_stopped(subject.as_ref()));
    if !have_stopped || !points.send(&subjects, Some(&switch)).await? {
        return Err(Aborted.of::<S>("a VM was started or changed during the switchover"));
    }
    let epochs = subjects.iter().map(|it| it.as_ref()).map(|vm| (vm.id, vm.epoch)).collect();
    Ok(DrChange::Surrender { id: opened.id.clone(), attempt: switch.attempt, epochs })
}

/// Waits until a switchover is in its copying stage. Returns `None` if an earlier leader began it.
pub async fn await_copying<S: Site>(
    site: &S,
    opened: &Replication,
) -> Result<Option<Arc<Switch<S::Memory>>>, S::Error> {
    let attempt = until(site, |state| switching(state, &opened.id)).await?;
    let Some(switch) = site.last_switch(opened).of(attempt) else { return Ok(None) };
    switch.reached(Stage::Copying).await;
    Ok(Some(switch))
}

/// Stops one VM for a switchover. If the VM keeps its memory, `send_memory` is run. That future must call [`seal`].
pub async fn hand_over<S: Site>(
    site: &S,
    switch: &Switch<S::Memory>,
    vm: &Vm,
    send_memory: impl Future<Output = Result<(), S::Error>>,
) -> Result<(), S::Error> {
    if switch.cold && vm.place.runner().is_some() {
        stop_with_the_others(site, switch, vm, TaskKind::Shutdown).await?;
    } else if !switch.cold && vm.place != Place::Stopped {
        send_memory.await?;
    }
    switch.update(vm.id, |it| (it.is_ready, it.is_stopped, it.is_sent) = (true, true, true));
    Ok(())
}

/// Saves the VM's memory to a sealed state file, unless the VM is already saved.
pub async fn seal<S: Site>(site: &S, switch: &Switch<S::Memory>, vm: &Vm) -> Result<(), S::Error> {
    let file = match &vm.place {
        Place::Sealed { file, .. } => Some(file.clone()),
        // Without pre-copy the save pauses the VM at once, so all of its memory is sent during the downtime.
        _ if vm.rules.pre_copy == PreCopy::Never => {
            stop_with_the_others(site, switch, vm, TaskKind::Save).await?
        }
        _ => {
            switch.update(vm.id, |member| member.wants_pre_copy = true);
            stop(site, switch, vm, TaskKind::Save).await?
        }
    };
    let stopped = || Aborted.of::<S>(format!("VM {} has stopped by itself", vm.spec.name));
    let file = file.ok_or_else(stopped)?;
    switch.update(vm.id, |member| (member.file, member.is_stopped) = (Some(file), true));
    Ok(())
}

async fn stop_with_the_others<S: Site>(
    site: &S,
    switch: &Switch<S::Memory>,
    vm: &Vm,
    kind: TaskKind,
) -> Result<Option<StateFileRef>, S::Error> {
    switch.update(vm.id, |member| member.is_ready = true);
    switch.reached(Stage::Stopping).await;
    stop(site, switch, vm, kind).await
}

/// Begins a task that stops or saves a VM, and waits until the guest has stopped. It does not wait until the VMM is
/// released. Returns the state file with the VM's memory, if there is one.
async fn stop<S: Site>(
    site: &S,
    switch: &Switch<S::Memory>,
    vm: &Vm,
    kind: TaskKind,
) -> Result<Option<StateFileRef>, S::Error> {
    let by = String::from(Actor::Switchover(switch.by.clone()));
    let request = TaskRequest { vm: vm.id, kind, node: None, by };
    let failed = |why: String| {
        Aborted.of::<S>(format!("the {} of VM {} failed: {why}", kind.as_str(), vm.spec.name))
    };
    let Outcome::Task(task) = commit(site, Change::BeginTask(request)).await? else {
        return Err(failed("the VM is not running any more".into()));
    };
    until(site, |state| stopped(state, task)).await?.map_err(failed)
}

fn stopped(state: &State, task: TaskId) -> Option<Result<Option<StateFileRef>, String>> {
    let task = state.tasks.get(&task)?;
    match (&task.outcome, &state.vms.get(&task.vm)?.place) {
        (Some(Err(why)), _) => Some(Err(why.clone())),
        (_, Place::Sealed { file, .. }) => Some(Ok(Some(file.clone()))),
        (_, Place::Stopped) => Some(Ok(None)),
        (Some(Ok(())), _) => Some(Err("the VM is running again".into())),
        (None, _) => None,
    }
}
