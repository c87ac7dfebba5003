//! The beginning and the result of a switchover at the owner. The replication stream does the work in between.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::dr::{DrChange, Replication, Role};
use bellwether_core::{Place, State};
use bellwether_types::VmId;
use futures::future::Either;

use super::switch::{Switch, switching};
use super::{Site, change, find};
use crate::log::Cause::{Refused, TimedOut};
use crate::log::{Log, first, until_true};
use crate::work::Run;

const SETTLE_WAIT_MAX: Duration = Duration::from_secs(60);

struct CancelOnDrop<'a, M>(&'a Switch<M>);

impl<M> Drop for CancelOnDrop<'_, M> {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// Why a switchover cannot begin unless an operator acts.
pub fn refusal(state: &State, replication: &Replication, cold: bool) -> Option<String> {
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

/// A possibly transient reason why a switchover cannot begin yet.
pub fn blocker(own: &Replication) -> Option<String> {
    if own.is_unconfirmed {
        return Some("the ownership is unconfirmed".to_owned());
    }
    let is_settled = own.role == Role::Owner && own.to_resume.is_empty();
    if !is_settled {
        return Some("the VMs are being started".to_owned());
    }
    None
}

fn under_way(name: &str) -> String {
    format!("a switchover of {name} is already under way")
}

/// The message for the operator while a surrender is unanswered.
pub fn stranded(name: &str, site: &str) -> String {
    format!(
        "{name} was offered to site {site}, which has not answered. Unless that site has taken it, it runs at \
         neither site until the link returns, or until `bell dr failover {name}` is run at one of them"
    )
}

pub fn overtaken<L: Log>(name: &str) -> L::Error {
    Refused.of::<L>(format!("a failover has overtaken the switchover of {name}"))
}

/// Begins a switchover, and returns the generation in which the other site has taken the VMs.
///
/// `watcher` runs concurrently once the switchover has begun. If it returns, this function stops waiting. Cancelling
/// the task aborts the switchover, unless the VMs are already being stopped.
pub async fn switch_over<S: Site, L: Log<Error = S::Error>>(
    site: &S,
    task: &Run<L>,
    own: &Replication,
    switch: &Arc<Switch<S::Memory>>,
    watcher: impl Future<Output = S::Error>,
) -> Result<u64, S::Error> {
    // Register the switchover in memory before the commit. Otherwise the replication stream would find it only in the
    // replicated state, and would abort it as one that an earlier leader began.
    if !site.last_switch(own).replace(switch) {
        return Err(Refused.of::<S>(under_way(&own.name)));
    }
    let _cancel = CancelOnDrop(switch);
    let (id, attempt, by) = (own.id.clone(), switch.attempt, switch.by.clone());
    change(site, DrChange::BeginSwitchover { id, attempt, by }).await?;
    site.failpoint("dr.switchover.begun").await;
    switch.begin();
    let mut answer = Box::pin(async {
        match first(watcher, await_answer(site, own, switch)).await {
            Either::Left(error) => Err(error),
            Either::Right(answer) => answer,
        }
    });
    let ended = first(&mut answer, task.cancellation()).await;
    match ended {
        Either::Left(answer) => answer,
        Either::Right(who) if switch.cancel() => answer.await.map_err(|_| task.give_up(&who)),
        Either::Right(_) => answer.await,
    }
}

/// Returns the generation in which the other site has taken the VMs.
async fn await_answer<S: Site>(
    site: &S,
    own: &Replication,
    switch: &Switch<S::Memory>,
) -> Result<u64, S::Error> {
    let (id, name, peer) = (&own.id, &own.name, site.state().site_name(own.peer));
    until_true(site, |state| switching(state, id) != Some(switch.attempt)).await?;
    let is_answered = |state: &State| {
        let role = state.dr.replications.get(id).map(|now| &now.role);
        !matches!(role, Some(Role::Surrendered { .. }))
    };
    until_true(site, is_answered).await?;
    let now = find(site, id)?;
    let why = match now.role {
        Role::Leaving { unreplicated: false, .. } | Role::Replica => return Ok(now.generation),
        Role::Surrendered { .. } => return Err(TimedOut.of::<S>(stranded(name, &peer))),
        _ if now.generation != own.generation => return Err(overtaken::<S>(name)),
        _ => switch.failure(),
    };
    let why = why.unwrap_or_else(|| format!("site {peer} refused it, and the events say why"));
    Err(Refused.of::<S>(format!(
        "the switchover of {name} failed: {why}; what was running continues at this site"
    )))
}

/// Whether the last attempt to switch over has been aborted, refused or accepted.
pub fn is_settled(state: &State, id: &str) -> bool {
    let role = state.dr.replications.get(id).map(|now| &now.role);
    !matches!(role, Some(Role::Switching { .. } | Role::Surrendered { .. }))
}

/// Waits for the outcome of the switchover attempt that the previous leader began while the replication was at
/// `generation`. Returns the replication if the VMs have moved, and `None` if the switchover has to begin again.
pub async fn await_last_attempt<L: Log>(
    log: &L,
    id: &str,
    generation: u64,
) -> Result<Option<Replication>, L::Error> {
    let settled = until_true(log, |state| is_settled(state, id));
    let _refused_by_the_next_attempt = first(settled, log.sleep(SETTLE_WAIT_MAX)).await;
    let now = find(log, id)?;
    match now.role {
        _ if now.generation == generation => Ok(None),
        Role::Leaving { unreplicated: false, .. } | Role::Replica => Ok(Some(now)),
        _ => Err(overtaken::<L>(&now.name)),
    }
}

/// Returns the switchover that has requested a pre-copy of this VM, so that the executor of the VM's `Save` task can
/// run that pre-copy. Only the first call for each VM and switchover returns it.
pub fn join_pre_copy<S: Site>(site: &S, vm: VmId) -> Option<Arc<Switch<S::Memory>>> {
    let state = site.state();
    let own = state.replication_of(vm)?;
    site.last_switch(own).of(switching(&state, &own.id)?).filter(|switch| switch.take_pre_copy(vm))
}
