//! The faults that interrupt a running command.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::bell::Answer;
use bellwether_cluster_tests::wan::Cut;
use serde_json::Value;

use crate::choice::Choose;
use crate::compare::{items, text};
use crate::driver::{SITE_NAMES, Soak, words};

const ONE_COMMAND_IN: u64 = 6;
/// The range of the delay between starting a command and injecting its fault. If the command finishes first, the fault
/// does not interrupt it. Most commands take less than the maximum.
const DELAY_MS_MAX: u64 = 400;
const DELAY_MS_MIN: u64 = 30;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    KillClient,
    CancelWork,
    KillAgents,
    KillLeader,
}

#[derive(Clone, Copy, Debug)]
pub struct Fault {
    kind: Kind,
    delay: Duration,
    /// Whether the fault is injected at the other site, rather than at the site that received the command.
    is_remote: bool,
}

impl Fault {
    pub fn choose(soak: &mut Soak) -> Option<Self> {
        let all = [Kind::KillClient, Kind::CancelWork, Kind::KillAgents, Kind::KillLeader];
        let kind = soak.rng.one_of(all.into_iter().take(if soak.may_kill { 4 } else { 2 })).ok()?;
        let delay_ms = DELAY_MS_MIN + soak.rng.below(DELAY_MS_MAX - DELAY_MS_MIN);
        let is_remote = soak.rng.one_in(3) && soak.scope.has_both_sites();
        let fault = Self { kind, delay: Duration::from_millis(delay_ms), is_remote };
        (soak.rng.one_in(ONE_COMMAND_IN) && soak.may_interrupt).then_some(fault)
    }

    /// Whether a task that has already begun must succeed despite this fault.
    pub fn spares_tasks(&self) -> bool {
        matches!(self.kind, Kind::KillClient | Kind::KillLeader)
    }
}

impl Soak {
    /// Runs a command once. If `fault` is given and the command outlasts the fault's delay, injects the fault and then
    /// waits for the site to recover. Returns the command's answer, and whether the fault was injected.
    pub async fn run_with_fault(
        &mut self,
        site: usize,
        line: &str,
        fault: Option<Fault>,
    ) -> Result<(Answer, bool)> {
        let Some(Fault { kind, delay, is_remote }) = fault else {
            let answer = self.bell(site, line).await?;
            self.log_answer(site, line, &answer);
            return Ok((answer, false));
        };
        let victim = if is_remote { 1 - site } else { site };
        let leader = self.leader(victim).await?;
        let (bell, words) =
            (self.pair.cluster(site).bell().with_timeout(self.timeout), words(line));
        let mut client = tokio::spawn(async move {
            bell.run(&Vec::from_iter(words.iter().map(String::as_str))).await
        });
        if let Ok(answer) = tokio::time::timeout(delay, &mut client).await {
            let answer = answer??;
            self.log_answer(site, line, &answer);
            return Ok((answer, false));
        }
        self.log(victim, &format!("# {kind:?}, {delay:?} into the next command"));
        match kind {
            // Aborting the tokio task kills the `bell` process.
            Kind::KillClient => client.abort(),
            Kind::CancelWork => self.cancel_work(victim).await?,
            Kind::KillAgents => self.kill_agents(victim)?,
            Kind::KillLeader => self.kill_controller(victim, leader)?,
        }
        let killed = Answer { code: -1, out: String::new(), err: "error: killed".into() };
        let answer = client.await.unwrap_or(Ok(killed))?;
        self.log_answer(site, line, &answer);
        self.wait_whole(victim).await?;
        Ok((answer, true))
    }

    /// Tries to cancel the site's running tasks and backups. Some may be too far along to be cancelled.
    async fn cancel_work(&self, site: usize) -> Result<()> {
        let (tasks, backups) =
            tokio::try_join!(self.query(site, "task list"), self.query(site, "backup status"))?;
        let tasks = items(&tasks).iter().map(|task| format!("task cancel {}", task["id"]));
        let backups = items(&backups["vms"]).iter().filter(|vm| !vm["running"].is_null());
        for line in tasks.chain(backups.map(|vm| format!("backup cancel {}", text(&vm["vm"])))) {
            self.bell(site, &line).await?;
        }
        Ok(())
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
