//! Cuts the link or kills a leader at one step of replication, a switchover or a failover, and checks what is left.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::{EAST, Pair, WEST};
use crate::backup::{Running, SOON, Subject};
use crate::wan::Cut;
use crate::{Cases, sites, wait_for};

const VM: &str = "web";
/// How long a fault lasts, unless the command ends first.
const FAULT_TIME: Duration = Duration::from_secs(2);

/// The failpoints at the owner site. `TARGET_STEPS` has those at the replica's site.
const SOURCE_STEPS: [&str; 8] = [
    "dr.send.cut",
    "dr.switchover.begun",
    "dr.switchover.copied",
    "dr.switchover.sealed",
    "dr.switchover.final_sent",
    "dr.switchover.surrendered",
    "dr.switchover.learned",
    "dr.leaving.demoted",
];
const TARGET_STEPS: [&str; 9] = [
    "dr.receive.staged",
    "dr.receive.committed",
    "dr.receive.undo_saved",
    "dr.receive.applied",
    "dr.arrival.prepared",
    "dr.arrival.accepted",
    PROMOTED,
    "dr.arrival.installed",
    REVERTED,
];
/// The failpoints that only a failover reaches.
const PROMOTED: &str = "dr.arrival.promoted";
const REVERTED: &str = "dr.promote.reverted";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    Link(Cut),
    SourceLeader,
    TargetLeader,
}

fn is_of_failover(step: &str) -> bool {
    [PROMOTED, REVERTED].contains(&step)
}

/// Returns every combination of a step and a fault.
pub fn all() -> Vec<(&'static str, Fault)> {
    let [reset, black_hole] = [Cut::Reset, Cut::BlackHole].map(Fault::Link);
    let faults = [reset, black_hole, Fault::SourceLeader, Fault::TargetLeader];
    let steps = SOURCE_STEPS.into_iter().chain(TARGET_STEPS);
    steps.flat_map(|step| faults.map(|fault| (step, fault))).collect()
}

/// Injects these faults one after the other. A failed check leaves the sites in an unknown state, so new sites are
/// started after one.
pub async fn run(faults: &[(&str, Fault)]) -> Result<()> {
    let (mut cases, mut kept) = (Cases::new(), None);
    for &(step, fault) in faults {
        let case = async {
            let mut run = match kept.take() {
                Some(run) => run,
                None => Run::start().await?,
            };
            run.case(step, fault).await?;
            kept = Some(run);
            anyhow::Ok(())
        };
        cases.run(&format!("{fault:?} at {step}"), case).await;
    }
    if let Some(Run { subject, pair, .. }) = kept {
        drop(subject);
        pair.finish()?;
    }
    cases.finish()
}

struct Run {
    subject: Subject,
    pair: Pair,
    owner: usize,
}

impl Run {
    async fn start() -> Result<Self> {
        let pair = Pair::small().await?;
        Ok(Self { subject: pair.protected(VM).await?, pair, owner: EAST })
    }

    async fn case(&mut self, step: &str, fault: Fault) -> Result<()> {
        let (source, target) = (self.owner, 1 - self.owner);
        let (boots, sent) = (self.subject.watch.record().boots(), self.pair.wan.bytes());
        self.subject.change(&self.pair.sites[source], 2).await?;
        let site = if SOURCE_STEPS.contains(&step) { source } else { target };
        let hold = self.pair.cluster(site).failpoints()?.hold(step)?;
        let command = self.begin(step).await?;
        hold.wait_reached(SOON).await?;
        match fault {
            Fault::Link(cut) => self.pair.wan.cut(cut),
            Fault::SourceLeader => self.pair.sites[source].cluster.node(1).kill_controller(),
            Fault::TargetLeader => self.pair.sites[target].cluster.node(1).kill_controller(),
        }
        hold.release();
        let is_streaming = command.is_none();
        let has_succeeded = self.heal_after(command).await?;

        self.owner = self.agreed_owner().await?;
        ensure!(!has_succeeded || self.owner == target, "the command succeeded without effect");
        self.pair.runs_at(self.owner, &self.subject).await?;
        let has_rebooted = self.subject.watch.record().boots() > boots;
        ensure!(has_rebooted == is_of_failover(step), "the guest rebooted: {has_rebooted}");
        self.pair.is_replicated(self.owner, VM).await?;
        if is_streaming { self.pair.sent_only_changes(sent) } else { Ok(()) }
    }

    /// Starts the command that reaches the failpoint `step`. Returns `None` for a step of replication, which needs no
    /// command.
    async fn begin(&self, step: &str) -> Result<Option<Running>> {
        if step.starts_with("dr.send.") || step.starts_with("dr.receive.") {
            return Ok(None);
        }
        if !is_of_failover(step) {
            return Ok(Some(self.pair.sites[self.owner].spawn(&format!("dr switchover {VM}"))));
        }
        let target = 1 - self.owner;
        self.pair.caught_up(target, VM).await?;
        let points = sites::points(self.pair.cluster(target), VM).await?;
        let older = points.iter().rfind(|point| point.kind == "journal").context("no point")?;
        self.subject.writes().await?;
        self.pair.caught_up(target, VM).await?;
        self.subject.watch.expect_forced_failover();
        let line = format!("dr failover {VM} --point {} --yes", older.number);
        Ok(Some(self.pair.sites[target].spawn(&line)))
    }

    /// Heals the fault when the command has ended or `FAULT_TIME` has passed. Returns whether the command succeeded.
    async fn heal_after(&mut self, command: Option<Running>) -> Result<bool> {
        let mut succeeds = std::pin::pin!(async {
            let Some(command) = command else {
                tokio::time::sleep(FAULT_TIME).await;
                return anyhow::Ok(false);
            };
            Ok(command.answer().await?.code == 0)
        });
        let early = tokio::time::timeout(FAULT_TIME, &mut succeeds).await;
        self.pair.wan.heal();
        for site in &mut self.pair.sites {
            site.cluster.ensure_running()?;
            site.cluster.wait_whole().await?;
        }
        match early {
            Ok(outcome) => outcome,
            Err(_) => succeeds.await,
        }
    }

    async fn agreed_owner(&self) -> Result<usize> {
        wait_for("the sites to agree on the owner", SOON, async || {
            let east = sites::replication(self.pair.cluster(EAST), VM).await?;
            let west = sites::replication(self.pair.cluster(WEST), VM).await?;
            ensure!(east.generation == west.generation, "{east:?}, and {west:?}");
            match (east.state.as_str(), west.state.as_str()) {
                ("replicating", "receiving") => Ok(Some(EAST)),
                ("receiving", "replicating") => Ok(Some(WEST)),
                _ => anyhow::bail!("{east:?}, and {west:?}"),
            }
        })
        .await
    }
}
