//! Carries out the [`Duty`] of each replication, for as long as it stays the same, and repeats what fails.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::dr::{Duty, Replication, ReplicationId, duty};
use bellwether_types::backoff::Backoff;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::{incoming, link, outgoing, plans};
use crate::base::commit::{commit, until};
use crate::base::controller::Controller;
use crate::dr::incoming::Incoming;
use crate::dr::outgoing::Outgoing;

const RETRY_MAX: Duration = Duration::from_secs(2);
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), RETRY_MAX);

/// Why the duty of a replication last failed.
#[derive(Default)]
pub struct Problems(Mutex<BTreeMap<ReplicationId, String>>);

impl Problems {
    pub fn of(&self, id: &str) -> Option<String> {
        self.lock().get(id).cloned()
    }

    /// Work that does not end calls this once it makes progress again.
    pub fn clear(&self, id: &str) {
        self.lock().remove(id);
    }

    pub fn note(&self, id: &str, problem: &str) {
        if self.lock().insert(id.to_owned(), problem.to_owned()).as_deref() != Some(problem) {
            tracing::warn!(replication = id, problem, "replication is held up");
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ReplicationId, String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs while this controller leads.
pub async fn keep(controller: Arc<Controller>) {
    controller.part::<Problems>().lock().clear();
    controller.part::<Outgoing>().forget();
    controller.part::<Incoming>().forget();
    let mut tasks = JoinSet::new();
    tasks.spawn(link::keep(Arc::clone(&controller)));
    tasks.spawn(outgoing::watch_rpo(Arc::clone(&controller)));
    tasks.spawn(incoming::rehearse(Arc::clone(&controller)));
    tasks.spawn(plans::keep(Arc::clone(&controller)));
    let mut followed: BTreeMap<ReplicationId, tokio::task::AbortHandle> = BTreeMap::new();
    let mut states = controller.raft.watch_state();
    loop {
        while tasks.try_join_next().is_some() {}
        followed.retain(|_, task| !task.is_finished());
        for id in controller.state().dr.replications.keys() {
            if !followed.contains_key(id) {
                let task = tasks.spawn(follow(Arc::clone(&controller), id.clone()));
                followed.insert(id.clone(), task);
            }
        }
        if states.changed().await.is_err() {
            return;
        }
    }
}

/// Sending continues when a switchover begins or is aborted, so these count as one duty.
fn standing(state: &State, id: &str) -> Option<(u64, Duty)> {
    let replication = state.dr.replications.get(id)?;
    let duty = match duty(state, replication) {
        Duty::Switch => Duty::Send,
        duty => duty,
    };
    Some((replication.generation, duty))
}

async fn follow(controller: Arc<Controller>, id: ReplicationId) {
    let mut backoff = RETRY;
    loop {
        let now = {
            let state = controller.state();
            state.dr.replications.get(&id).cloned().zip(standing(&state, &id))
        };
        let Some((replication, now)) = now else { return controller.part::<Problems>().clear(&id) };
        let changed =
            until(&controller, |state| (standing(state, &id).as_ref() != Some(&now)).then_some(()));
        let attempt = async {
            let begun = Instant::now();
            let result = carry_out(&controller, &replication, &now.1).await;
            if begun.elapsed() > RETRY_MAX {
                backoff = RETRY;
            }
            if let Err(status) = result {
                controller.part::<Problems>().note(&id, status.message());
            }
            sleep(backoff.next_delay()).await;
        };
        let has_changed = tokio::select! {
            biased;
            changed = changed => if changed.is_ok() { true } else { return },
            () = attempt => false,
        };
        if has_changed {
            backoff = RETRY;
            controller.part::<Problems>().clear(&id);
        }
    }
}

async fn carry_out(
    controller: &Arc<Controller>,
    replication: &Replication,
    duty: &Duty,
) -> Result<(), Status> {
    match duty {
        Duty::Wait => std::future::pending().await,
        Duty::Commit(change) => commit(controller, change.clone()).await.map(drop),
        Duty::Announce => outgoing::announce(controller, replication).await,
        Duty::Send | Duty::Switch => outgoing::send(controller, replication).await,
        Duty::Offer => outgoing::offer(controller, replication).await,
        Duty::Drop => outgoing::drop_replica(controller, replication).await,
        Duty::Seed => incoming::seed(controller, replication).await,
        Duty::Promote => incoming::promote(controller, replication).await,
        Duty::Install(vm) => incoming::install(controller, replication, *vm).await,
        Duty::Demote => incoming::demote(controller, replication).await,
        Duty::RemoveFiles => incoming::remove_files(controller, replication).await,
    }
}
