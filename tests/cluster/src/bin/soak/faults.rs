//! The faults that interrupt a running command.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::faults::COPYING;
use bellwether_cluster_tests::backup::reach;
use bellwether_cluster_tests::bell::Answer;
use bellwether_cluster_tests::failpoints::Hold;
use bellwether_cluster_tests::wan::Cut;
use serde_json::Value;

use crate::choice::Choose;
use crate::compare::{items, text};
use crate::driver::{SITE_NAMES, Scope, Soak, words};

const ONE_COMMAND_IN: u64 = 6;
/// The range of the delay between starting a command and injecting its fault. If the command finishes first, the fault
/// does not interrupt it. Most commands take less than the maximum.
const DELAY_MS_MAX: u64 = 400;
const DELAY_MS_MIN: u64 = 30;
/// The failpoint that a task reaches when it is registered, before it does any work.
const BEGUN: &str = "task.begun";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    KillClient,
    CancelWork,
    ShutDown,
    KillAgents,
    KillLeader,
}

/// When a fault is injected.
#[derive(Clone, Copy, Debug)]
enum Moment {
    After(Duration),
    /// While the command's task, which has this `operation` in `bell task list`, is held at a failpoint.
    Held {
        operation: &'static str,
        point: &'static str,
    },
}

#[derive(Clone, Copy, Debug)]
pub struct Fault {
    kind: Kind,
    moment: Moment,
    /// Whether the fault is injected at the other site, rather than at the site that received the command.
    is_remote: bool,
}

impl Fault {
    pub const RESTORE_LOSES_LEADER: Self = Self::held(Kind::KillLeader, "restore-backup", COPYING);
    /// An upload waits for its client only once it has some data.
    pub const UPLOAD_LOSES_CLIENT: Self =
        Self::held(Kind::KillClient, "upload", "upload.receiving");
    pub const DOWNLOAD_LOSES_CLIENT: Self = Self::held(Kind::KillClient, "download", BEGUN);
    pub const DOWNLOAD_LOSES_LEADER: Self = Self::held(Kind::KillLeader, "download", BEGUN);
    pub const PLAN_IS_CANCELLED: Self = Self::held(Kind::CancelWork, "recovery-plan", BEGUN);

    const fn held(kind: Kind, operation: &'static str, point: &'static str) -> Self {
        Self { kind, moment: Moment::Held { operation, point }, is_remote: false }
    }

    /// Decides at random whether the next command gets this fault, which needs a failpoint.
    pub fn sometimes(self, soak: &mut Soak) -> Option<Self> {
        let is_chosen = soak.rng.one_in(soak.held_fault_one_in);
        let is_allowed = soak.may_interrupt && (soak.may_kill || self.kind != Kind::KillLeader);
        (is_chosen && is_allowed && soak.has_failpoints).then_some(self)
    }

    pub fn choose(soak: &mut Soak) -> Option<Self> {
        let all = [
            Kind::KillClient,
            Kind::CancelWork,
            Kind::ShutDown,
            Kind::KillAgents,
            Kind::KillLeader,
        ];
        let kind = soak.rng.one_of(all.into_iter().take(if soak.may_kill { 5 } else { 3 })).ok()?;
        let delay_ms = DELAY_MS_MIN + soak.rng.below(DELAY_MS_MAX - DELAY_MS_MIN);
        let is_remote = soak.rng.one_in(3) && soak.scope.has_both_sites();
        let fault =
            Self { kind, moment: Moment::After(Duration::from_millis(delay_ms)), is_remote };
        (soak.rng.one_in(ONE_COMMAND_IN) && soak.may_interrupt).then_some(fault)
    }

    /// Whether a task that has already begun must succeed despite this fault.
    pub fn spares_tasks(&self) -> bool {
        matches!(self.kind, Kind::KillClient | Kind::KillLeader)
    }
}

impl Soak {
    /// Runs a command once. If `fault` is given and the command lasts until the fault's moment, injects the fault and then
    /// waits for the site to recover. Returns the command's answer, and whether the fault was injected.
    pub async fn run_with_fault(
        &mut self,
        site: usize,
        line: &str,
        fault: Option<Fault>,
    ) -> Result<(Answer, bool)> {
        let Some(Fault { kind, moment, is_remote }) = fault else {
            let answer = self.bell(site, line).await?;
            self.log_answer(site, line, &answer);
            return Ok((answer, false));
        };
        let victim = if is_remote { 1 - site } else { site };
        let leader = self.leader(victim).await?;
        let hold = match moment {
            Moment::After(_) => None,
            Moment::Held { point, .. } => Some(self.pair.cluster(site).failpoints()?.hold(point)?),
        };
        let is_held = hold.is_some();
        let (bell, words) =
            (self.pair.cluster(site).bell().with_timeout(self.timeout), words(line));
        let mut client = tokio::spawn(async move {
            bell.run(&Vec::from_iter(words.iter().map(String::as_str))).await
        });
        let early = tokio::select! {
            biased;
            answer = &mut client => Some(answer??),
            reached = self.wait_for_moment(site, moment, hold.as_ref()) => reached.map(|()| None)?,
        };
        if let Some(answer) = early {
            self.log_answer(site, line, &answer);
            ensure!(!is_held || answer.code != 0, "`bell {line}` was never {moment:?}");
            return Ok((answer, false));
        }
        self.log(victim, &format!("# {kind:?} in the next command, {moment:?}"));
        match kind {
            // Aborting the tokio task kills the `bell` process.
            Kind::KillClient => client.abort(),
            // A held task cannot end, so do not wait for it.
            Kind::CancelWork if is_held => self.cancel_work(victim, "--no-wait").await?,
            Kind::CancelWork => self.cancel_work(victim, "").await?,
            Kind::ShutDown => {
                self.shut_down_and_start(victim).await?;
                self.disrupted_site = Some(victim);
            }
            Kind::KillAgents => self.kill_agents(victim)?,
            Kind::KillLeader => self.kill_controller(victim, leader)?,
        }
        // Release the task only when a killed client is gone. Any other client needs its task to continue.
        let hold = hold.filter(|_| kind == Kind::KillClient);
        let killed = Answer { code: -1, out: String::new(), err: "error: killed".into() };
        let answer = client.await.unwrap_or(Ok(killed))?;
        drop(hold);
        self.log_answer(site, line, &answer);
        self.wait_whole(victim).await?;
        // A fault at a failpoint has only one right outcome.
        if is_held && kind == Kind::KillLeader {
            ensure!(answer.code == 0, "`bell {line}` failed with its leader: {}", answer.err);
        } else if is_held && kind == Kind::CancelWork {
            ensure!(answer.code != 0, "`bell {line}` succeeded although it was cancelled");
            self.verify(site, Scope::BothSites).await.context("after the cancellation")?;
        }
        Ok((answer, true))
    }

    async fn wait_for_moment(
        &self,
        site: usize,
        moment: Moment,
        hold: Option<&Hold>,
    ) -> Result<()> {
        match moment {
            Moment::After(delay) => tokio::time::sleep(delay).await,
            // Look for the task as well, because other work may reach the same failpoint first.
            Moment::Held { operation, point } => {
                let is_held = |tasks: Value| {
                    let has_begun = items(&tasks).iter().any(|it| it["operation"] == operation);
                    let is_reached = hold.and_then(Hold::reached).is_some();
                    ensure!(has_begun && is_reached, "no {operation} task is held at {point}");
                    Ok(())
                };
                self.until(site, "task list", is_held).await?;
            }
        }
        Ok(())
    }

    /// Whether the programs under test stop at failpoints. Only debug builds do.
    pub async fn probe_failpoints(&self, site: usize) -> Result<bool> {
        let hold = self.pair.cluster(site).failpoints()?.hold(BEGUN)?;
        let Ok(prune) = reach(&hold, self.pair.sites[site].spawn_json("backup prune")).await else {
            return Ok(false);
        };
        hold.release();
        prune.json().await.map(|_| true)
    }

    /// Tries to cancel the site's running tasks and backups. Some may be too far along to be cancelled.
    async fn cancel_work(&self, site: usize, option: &str) -> Result<()> {
        let (tasks, backups) =
            tokio::try_join!(self.query(site, "task list"), self.query(site, "backup status"))?;
        let tasks = items(&tasks).iter().map(|task| format!("task cancel {} {option}", task["id"]));
        let backups = items(&backups["vms"]).iter().filter(|vm| !vm["running"].is_null());
        for line in tasks.chain(backups.map(|vm| format!("backup cancel {}", text(&vm["vm"])))) {
            self.bell(site, &line).await?;
        }
        Ok(())
    }

    /// Shuts a site down and starts it again. Its guests are saved, so the model does not change.
    pub async fn shut_down_and_start(&mut self, site: usize) -> Result<()> {
        self.command(site, "cluster shutdown --mode save --yes").await?;
        self.command(site, "cluster start").await.map(drop)
    }

    /// Kills and restarts all agents, because any of them may be doing the work.
    pub fn kill_agents(&mut self, site: usize) -> Result<()> {
        let cluster = self.cluster(site);
        (1..=cluster.nodes().len()).for_each(|number| cluster.node(number).kill_agent());
        cluster.ensure_running()
    }

    pub fn kill_controller(&mut self, site: usize, number: usize) -> Result<()> {
        self.cluster(site).node(number).kill_controller();
        self.cluster(site).ensure_running()
    }

    pub fn cut_link(&mut self, site: usize) {
        self.log(site, "# the link is cut");
        self.pair.wan.cut(Cut::Reset);
    }

    pub fn restore_link(&mut self, site: usize) {
        self.log(site, "# the link is restored");
        self.pair.wan.heal();
    }

    /// The number of the node whose controller leads.
    pub async fn leader(&self, site: usize) -> Result<usize> {
        self.until(site, "cluster status", |status| {
            let leader = items(&status["controllers"]).iter().find(|it| it["leader"] == true);
            let name = text(&leader.context("there is no leader")?["member"]["name"]);
            self.pair.cluster(site).number_of(name)
        })
        .await
    }

    /// Waits until all controllers and nodes of a site are up.
    pub async fn wait_whole(&self, site: usize) -> Result<()> {
        let count = self.pair.cluster(site).nodes().len();
        self.until(site, "cluster status", |status| {
            let is_up = |it: &&Value| it["voter"] == true && it["silent"] == false;
            let controllers = items(&status["controllers"]).iter().filter(is_up).count();
            ensure!(controllers == count && status["nodes_online"] == count, "{status}");
            Ok(())
        })
        .await
    }

    /// Fails if a controller or an agent has ended by itself.
    pub fn check_daemons(&mut self) -> Result<()> {
        for (site, name) in SITE_NAMES.iter().enumerate() {
            for number in 1..=self.cluster(site).nodes().len() {
                let node = self.cluster(site).node(number);
                ensure!(
                    node.has_controller(),
                    "the controller of node{number} at {name} has ended"
                );
                ensure!(node.has_agent(), "the agent of node{number} at {name} has ended");
            }
        }
        Ok(())
    }
}
