//! Carries out each replication's [`Duty`], which is the work that its state requires next. The work is retried after a
//! failure, and cancelled when the duty changes.

use std::collections::BTreeMap;
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::dr::{DrChange, Duty, Replication, ReplicationId, Role, duty};
use bellwether_types::backoff::Backoff;
use futures::future::Either;
use parking_lot::Mutex;

use super::{Site, change, sending};
use crate::log::{commit, first, until_true};

const RETRY_MS_MAX: u64 = 2_000;
const RETRY: Backoff =
    Backoff::new(Duration::from_millis(100), Duration::from_millis(RETRY_MS_MAX));

/// The last error of each replication's current work.
#[derive(Default)]
pub struct Problems(Mutex<BTreeMap<ReplicationId, String>>);

impl Problems {
    pub fn of(&self, id: &str) -> Option<String> {
        self.0.lock().get(id).cloned()
    }

    /// Clears a replication's problem. Work that runs indefinitely calls this once it makes progress again.
    pub fn clear(&self, id: &str) {
        self.0.lock().remove(id);
    }

    pub fn clear_all(&self) {
        self.0.lock().clear();
    }

    pub fn note(&self, id: &str, problem: &str) {
        if self.0.lock().insert(id.to_owned(), problem.to_owned()).as_deref() != Some(problem) {
            tracing::warn!(replication = id, problem, "replication is held up");
        }
    }
}

/// The replication's generation and current duty. `Switch` counts as `Send`, because sending continues when a
/// switchover begins or is aborted.
fn current_duty(state: &State, id: &str) -> Option<(u64, Duty)> {
    let replication = state.dr.replications.get(id)?;
    let duty = match duty(state, replication) {
        Duty::Switch => Duty::Send,
        duty => duty,
    };
    Some((replication.generation, duty))
}

/// Carries out a replication's duties (the work that its state requires next) one after another, until the replication
/// is removed.
pub async fn follow<S: Site>(site: &S, id: &str) {
    let mut backoff = RETRY;
    loop {
        let now = {
            let state = site.state();
            state.dr.replications.get(id).cloned().zip(current_duty(&state, id))
        };
        let Some((own, now)) = now else { return site.problems().clear(id) };
        let changed = until_true(site, |state| current_duty(state, id).as_ref() != Some(&now));
        let attempt = Box::pin(async {
            let begun_ms = site.now_ms();
            let result = carry_out(site, &own, &now.1).await;
            if site.now_ms() - begun_ms > RETRY_MS_MAX {
                backoff = RETRY;
            }
            if let Err(error) = result {
                site.problems().note(id, S::text(&error));
            }
            site.sleep(backoff.next_delay()).await;
        });
        let ended = first(changed, attempt).await;
        match ended {
            Either::Left(Ok(())) => {
                backoff = RETRY;
                site.problems().clear(id);
            }
            Either::Left(Err(_)) => return,
            Either::Right(()) => {}
        }
    }
}

async fn carry_out<S: Site>(site: &S, own: &Replication, duty: &Duty) -> Result<(), S::Error> {
    let (id, generation) = (own.id.clone(), own.generation);
    let done = match duty {
        Duty::Wait => return std::future::pending().await,
        Duty::Commit(change) => return commit(site, change.clone()).await.map(drop),
        Duty::Send | Duty::Switch => return sending::send(site, own).await,
        Duty::Install(vm) => return site.install(own, *vm).await,
        Duty::Announce => site.create_replica(own).await.map(|()| DrChange::Announced { id })?,
        Duty::Offer => sending::offer(site, own).await?,
        Duty::Drop => site.drop_replica(own).await.map(|()| DrChange::Remove { id, generation })?,
        Duty::Seed => site.seed(own).await.map(|()| DrChange::Seeded { id })?,
        Duty::Promote => {
            let Role::Arriving { number, .. } = own.role else { return Ok(()) };
            let (point, base_tokens) = site.promote(own, number).await?;
            site.failpoint("dr.arrival.promoted").await;
            DrChange::Promoted { id, generation, point, base_tokens }
        }
        Duty::Demote => DrChange::Left { id, generation, vms: site.demote(own).await? },
        Duty::RemoveFiles => site.remove_files(own).await.map(|()| DrChange::Removed { id })?,
    };
    change(site, done).await.map(drop)
}
