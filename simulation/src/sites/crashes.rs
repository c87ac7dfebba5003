//! A crash of either site's leader at each step of a switchover, a failover and the addition of a VM.

use std::rc::Rc;

use bellwether_core::{Task, TaskKind};

use super::events::{self, Event};
use super::oracle::Oracle;
use super::pair::Pair;
use super::violation::Violation;
use super::{ID, NAMES, await_convergence, now, run_with, wait};
use crate::crashes::{At, Case, Crash, Failure, LEADER, PREPARATION_MS, Played, Trigger, WORK};
use crate::kernel::{MS, Nanos};
use crate::rng::Rng;
use crate::run::RunResult;
use crate::search::caught;

const EAST: usize = 0;
const WEST: usize = 1;
/// How long an outage lasts. It is long enough for the witness to vote, and for the VM to start at the other site.
const OUTAGE_MS: u64 = 60_000;

pub fn cases() -> Vec<Case> {
    let switchover = |is_cold| Event::Switchover { is_cold, keeps_running: true };
    // The columns are the case's name, the operation, the site that runs it, the site that crashes, and the crashes.
    let all: [(_, _, _, _, &[Crash]); 8] = [
        ("switchover", switchover(false), EAST, EAST, WORK),
        ("switchover", switchover(false), EAST, WEST, LEADER),
        ("cold-switchover", switchover(true), EAST, EAST, LEADER),
        ("failover", Event::Failover, WEST, EAST, LEADER),
        ("failover", Event::Failover, WEST, WEST, WORK),
        ("automatic-failover", Event::Outage { for_ms: OUTAGE_MS }, EAST, WEST, LEADER),
        ("add-vm", Event::AddVm, EAST, EAST, LEADER),
        ("add-vm", Event::AddVm, EAST, WEST, LEADER),
    ];
    let case = |(name, event, site, crashed, crashes): (&str, Event, usize, usize, _)| {
        let name = format!("sites/{name}-{}", NAMES[crashed]);
        Case::new(name, crashes, move |at| play(&event, site, crashed, at))
    };
    all.into_iter().map(case).collect()
}

fn play(event: &Event, site: usize, crashed: usize, at: At) -> Played {
    let has_witness = matches!(event, Event::Outage { .. });
    let mut cluster = events::cluster(&mut Rng::of(1, "crashes"), has_witness);
    cluster.vms.truncate(if matches!(event, Event::AddVm) { 2 } else { 1 });
    let mut trigger = Trigger::default();
    let drive = |pair: &Rc<Pair>, oracle: &mut Oracle| {
        wait(pair, || now(pair) >= PREPARATION_MS * MS)?;
        // Wait until the owner site has had a lease from the witness, because the witness does not vote before that.
        wait(pair, || !has_witness || pair.witness.state.borrow().dr.votes.contains_key(ID))?;
        let world = &pair.sites[crashed].world;
        world.trigger.replace(Some(Trigger::new(at)));
        events::happen(pair, site, event.clone());
        let busy: Nanos = if has_witness { OUTAGE_MS * MS } else { 0 };
        let ended = oracle.advance(pair, busy).and_then(|()| await_convergence(pair, oracle));
        trigger = world.trigger.take().unwrap_or_default();
        ended?;
        let may_fail = at.is_some_and(|(step, crash)| match event {
            _ if crash.may_fail() => true,
            // If the replica site loses its leader, the replication stream ends, which fails the switchover.
            Event::Switchover { .. } => crashed == WEST || has_ignored_shutdown(pair),
            // Adding a VM is a single commit and not a task, so a crash before that commit loses the request.
            Event::AddVm => {
                crashed == EAST && step == 0 && matches!(crash, Crash::LeaderBeforeCommit)
            }
            _ => false,
        });
        let west = pair.sites[WEST].world.committed(|state| state.dr.replications.get(ID).cloned());
        let is_done = west.is_some_and(|west| match event {
            Event::AddVm => west.joined().count() == 2,
            _ => west.owns(),
        });
        if !is_done && !may_fail {
            return Err(Violation::NotCarriedOut);
        }
        Ok(())
    };
    let run = caught("panic", || run_with(1, cluster, has_witness, drive));
    let what = match run.verdict {
        RunResult::Broken { what, .. } => Some(what),
        RunResult::Held => trigger.unreached(),
    };
    (trigger.steps, what.map(|what| Failure { what, log: run.log }))
}

/// Some simulated guests ignore their power button, which fails a cold switchover.
fn has_ignored_shutdown(pair: &Pair) -> bool {
    let has_failed =
        |task: &Task| task.kind == TaskKind::Shutdown && matches!(task.outcome, Some(Err(_)));
    pair.sites[EAST]
        .world
        .committed(|state| state.tasks.values().find(|it| has_failed(it)).map(drop))
        .is_some()
}
