//! Runs the load balancer on the measurements of [`super::poll`].

use std::time::Duration;

use bellwether_core::State;
use bellwether_core::placement::balance::{self, INTERVAL_MS, Loads, Mode, Plan};
use tokio::sync::MutexGuard;

use super::blocking;
use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::monitor::Usage;

/// Takes the balancer's lock. Hold it from planning until the plan's migrations have begun, so that two plans never
/// correct the same imbalance.
pub async fn turn(controller: &Controller) -> MutexGuard<'_, ()> {
    controller.part::<Usage>().balancing.lock().await
}

pub async fn plan(controller: &Controller, mode: Mode) -> Result<Plan, Error> {
    decide(controller, move |state, loads, now| balance::plan(state, loads, mode, now)).await
}

/// Runs the balancer's automatic mode.
pub(super) async fn run_automatic(controller: &Controller) {
    loop {
        tokio::time::sleep(Duration::from_millis(INTERVAL_MS)).await;
        controller.observed().loads.prune(controller.clock.now_ms());
        let is_on = controller.state().policy.balance;
        if is_on && let Err(error) = run(controller).await {
            tracing::warn!(error = error.message(), "cannot begin a migration for load balancing");
        }
    }
}

async fn run(controller: &Controller) -> Result<(), Error> {
    let (_turn, timing) = (turn(controller).await, controller.timing.clone());
    let changes = move |state: &State, loads: &Loads, now: u64| {
        balance::automatic(state, loads, &timing, now)
    };
    for change in decide(controller, changes).await? {
        commit(controller, change).await?;
    }
    Ok(())
}

async fn decide<T: Send + 'static>(
    controller: &Controller,
    decision: impl FnOnce(&State, &Loads, u64) -> T + Send + 'static,
) -> Result<T, Error> {
    let loads = controller.observed().loads.clone();
    let (state, now) = (controller.state_to_keep(), controller.clock.now_ms());
    blocking(move || decision(&state, &loads, now)).await
}
