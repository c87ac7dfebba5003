//! Test failovers, recovery plans and drills.
//!
//! Before a task changes anything else, it commits a record: the test failover that it starts, or the report of its
//! run. So if a record is unfinished and no task is working on it, a failed task has left it behind. [`supervise_runs`]
//! cleans up such records.

mod cleanup;
pub mod contents;
mod copies;
#[cfg(test)]
pub(super) mod fixtures;
mod gate;
mod isolation;
mod moves;
mod reports;
mod run;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::access::auth::Permission;
use bellwether_core::tasks::work::{Operation, Target};
use bellwether_proto::v1;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::service::reported;
use crate::base::controller::Controller;
use crate::base::pace::Changes;
use crate::scope::Requester;
use crate::tasks::{Reply, Running, Task};

pub use cleanup::end_test;
pub use reports::view as report_view;
pub use run::{Mode, run, test_one};

const INTERVAL: Duration = Duration::from_millis(250);
/// The delay before a retry, if the leader has failed to remove a test failover or to start a drill.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// For each test failover that a task is working on, a channel that tells the task why it should stop.
type Claims = BTreeMap<String, watch::Sender<Option<String>>>;

/// The test failovers that this leader is working on.
#[derive(Default)]
pub struct Runs {
    claims: Mutex<Claims>,
    /// A lock that is held while a plan's run begins, and while the leftovers of earlier runs are cleaned up.
    beginning: tokio::sync::Mutex<()>,
    /// A lock that is held from choosing a test VM's name and addresses until the VM is committed.
    naming: tokio::sync::Mutex<()>,
}

/// Exclusive access to a test failover. Dropping this value gives up the access.
struct Claim<'a> {
    runs: &'a Runs,
    subject: String,
    stop: watch::Receiver<Option<String>>,
}

impl Runs {
    /// Locks the list of test failovers that tasks are working on. To find test failovers that no task is working on,
    /// read the replicated state while holding this lock. Otherwise work could begin or end between reading the list
    /// and reading the state.
    fn claims(&self) -> MutexGuard<'_, Claims> {
        self.claims.lock()
    }

    fn claim(&self, subject: &str) -> Option<Claim<'_>> {
        let mut claims = self.claims();
        if claims.contains_key(subject) {
            return None;
        }
        let (sender, stop) = watch::channel(None);
        claims.insert(subject.into(), sender);
        Some(Claim { runs: self, subject: subject.into(), stop })
    }

    /// Takes exclusive access to a test failover. If another task is working on it, asks that task to stop, and waits
    /// until it has stopped.
    async fn take_over(&self, subject: &str, why: &str) -> Claim<'_> {
        loop {
            if let Some(claim) = self.claim(subject) {
                return claim;
            }
            let holder = self.claims().get(subject).cloned();
            if let Some(holder) = holder {
                holder.send_replace(Some(why.to_owned()));
                holder.closed().await;
            }
        }
    }
}

impl Claim<'_> {
    /// Waits until another task asks this one to give up its exclusive access to the test failover. Returns the reason.
    async fn stopped(&mut self) -> String {
        let why = self.stop.wait_for(Option::is_some).await;
        why.ok().and_then(|why| (*why).clone()).unwrap_or_default()
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.runs.claims().remove(&self.subject);
    }
}

fn is_running(controller: &Controller, plan: &str) -> bool {
    Running::of(controller).uses(&controller.state(), &Target::Plan(plan.into()))
}

/// Removes the test failovers that are over, closes the reports of interrupted recovery plan runs, and begins the
/// drills that are due. Runs while this controller leads.
pub async fn supervise_runs(controller: Arc<Controller>) {
    let (mut tasks, mut under_way) = (JoinSet::new(), BTreeMap::<Target, AbortHandle>::new());
    let mut changes = Changes::of(&controller);
    let led_since_ms = controller.clock.now_ms();
    loop {
        while tasks.try_join_next().is_some() {}
        under_way.retain(|_, task| !task.is_finished());
        for (subject, why) in due(&controller, led_since_ms) {
            under_way
                .entry(subject.clone())
                .or_insert_with(|| tasks.spawn(attend(Arc::clone(&controller), subject, why)));
        }
        let is_tidy = reports::tidy(&controller).await;
        let is_idle = {
            let dr = &controller.state().dr;
            let is_reported = dr.reports.iter().all(|it| it.has_ended);
            is_reported && dr.tests.is_empty() && dr.plans.is_empty() && dr.replications.is_empty()
        };
        changes.rest(is_idle, if is_tidy { INTERVAL } else { RETRY_DELAY }).await;
    }
}

/// The test failovers that are due for removal and the recovery plans that are due for a drill, each with the reason.
fn due(controller: &Controller, led_since_ms: u64) -> Vec<(Target, &'static str)> {
    let claims = controller.part::<Runs>().claims();
    let (state, now) = (controller.state(), controller.clock.now_ms());
    let mut due = Vec::new();
    for (name, test) in &state.dr.tests {
        let subject = Target::Test(name.clone());
        let why = cleanup::why_over(
            &state,
            &cleanup::with_grace(test, led_since_ms),
            claims.contains_key(name) || Running::of(controller).uses(&state, &subject),
            now,
        );
        due.extend(why.map(|why| (subject, why)));
    }
    for (name, plan) in &state.dr.plans {
        let subject = Target::Plan(name.clone());
        let is_time = contents::is_drill_due(plan, now);
        if is_time && !Running::of(controller).uses(&state, &subject) {
            due.push((subject, "a drill"));
        }
    }
    due
}

async fn attend(controller: Arc<Controller>, subject: Target, why: &'static str) {
    let result = match &subject {
        Target::Test(name) => end_test(&controller, name, why).await,
        Target::Plan(name) => {
            let request = v1::RunRecoveryPlanRequest { name: name.clone(), ..Default::default() };
            let requester = Requester::automatic(why.into(), Permission::DrTest);
            let task = Task::new(&controller, &requester, Operation::RecoveryPlan, false);
            let drill =
                async { Ok(reported(run(&task, Mode::Drill, &request).await?).into_result()) };
            task.run(Box::pin(drill)).await.map(drop)
        }
        _ => Ok(()),
    };
    if let Err(error) = result {
        tracing::warn!(?subject, error = error.message(), "cannot remove a test or begin a drill");
        sleep(RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_run_is_taken_over_only_after_its_holder_has_stopped() {
        let (runs, subject) = (Runs::default(), "t");
        let mut first = runs.claim(subject).unwrap();
        assert!(runs.claim(subject).is_none());
        assert!(runs.claim("other").is_some());
        let holder = async move {
            let why = first.stopped().await;
            drop(first);
            why
        };
        let (why, second) = tokio::join!(holder, runs.take_over(subject, "it has expired"));
        assert_eq!(why, "it has expired");
        assert!(runs.claim(subject).is_none());
        drop(second);
        assert!(runs.claim(subject).is_some());
    }
}
