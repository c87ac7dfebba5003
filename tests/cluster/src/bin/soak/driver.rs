//! Runs `bell` at the two sites, keeps the history, and waits for the sites to match the model.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::bell::Answer;
use bellwether_cluster_tests::dr::{EAST, Pair, WEST};
use bellwether_cluster_tests::torture::Rng;
use bellwether_cluster_tests::{Cluster, wait_for};
use futures::future::try_join_all;
use serde_json::Value;

use crate::compare::{Listing, OTHER_LISTS, REPLICATION_LISTS, VM_LISTS};
use crate::model::{Key, Model};
use crate::operations::{Operation, backs_up_and_restores};
use crate::release::{Release, V0_3};

pub const SITE_NAMES: [&str; 2] = ["east", "west"];
pub const INVALID_COMMAND_LINE: i32 = 2;
const EVENTS_SHOWN: usize = 20;

/// The part of the clusters' state that is compared with the model. A narrow scope saves time, because each list to
/// compare needs its own run of `bell`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// The VMs and disks of one site.
    Vms,
    /// Compare the VMs, disks, tasks, images and backups of one site.
    Site,
    /// Compare the VMs, disks, replications and recovery plans of both sites.
    Replicas,
    /// The VMs, disks, tasks, images, backups, replications and plans of both sites.
    BothSites,
}

impl Scope {
    pub fn has_both_sites(self) -> bool {
        matches!(self, Self::Replicas | Self::BothSites)
    }

    fn lists(self) -> Vec<&'static str> {
        match self {
            Self::Vms => VM_LISTS.to_vec(),
            Self::Site => [VM_LISTS, OTHER_LISTS].concat(),
            Self::Replicas => [VM_LISTS, REPLICATION_LISTS].concat(),
            Self::BothSites => [VM_LISTS, REPLICATION_LISTS, OTHER_LISTS].concat(),
        }
    }
}

pub struct Soak {
    pub pair: Pair,
    pub model: Model,
    pub rng: Rng,
    /// The VM of the last operation.
    pub focus: Option<Key>,
    /// The part of the state that the current operation can change.
    pub scope: Scope,
    pub release: Release,
    /// Whether the sites have the network `lan`.
    pub has_bridge: bool,
    /// The URL of east's directory `SERVED`, on loopback.
    pub served_url: String,
    /// Whether controllers and agents may be killed in this round.
    pub may_kill: bool,
    pub may_interrupt: bool,
    /// Whether the programs under test stop at failpoints.
    pub has_failpoints: bool,
    /// One in this many commands that can get a fault at a failpoint gets it.
    pub held_fault_one_in: u64,
    /// How many operations have succeeded.
    pub performed: u32,
    /// The site that a shutdown or a recovery has hit during the current operation.
    pub disrupted_site: Option<usize>,
    pub timeout: Duration,
    /// The commands and faults of this round.
    pub history: Vec<String>,
    pub is_verbose: bool,
    pub started: Instant,
}

/// Splits a command line into arguments, and adds `-o json`. A `~` stands for a space within an argument.
pub fn words(line: &str) -> Vec<String> {
    let line = format!("-o json {line}");
    line.split_whitespace().map(|word| word.replace('~', " ")).collect()
}

impl Soak {
    pub fn cluster(&mut self, site: usize) -> &mut Cluster {
        &mut self.pair.sites[site].cluster
    }

    /// A path in the site's temporary directory.
    pub fn file(&self, site: usize, name: &str) -> PathBuf {
        self.pair.cluster(site).root().join(name)
    }

    pub fn log(&mut self, site: usize, what: &str) {
        let (time_s, site) = (self.started.elapsed().as_secs_f64(), SITE_NAMES[site]);
        let what = Vec::from_iter(what.split_whitespace()).join(" ");
        let line = format!("{time_s:7.1} s  {site}: {what}");
        if self.is_verbose {
            eprintln!("{line}");
        }
        // A failing command is retried many times, so record it only once.
        if self
            .history
            .last()
            .is_none_or(|last| !last.ends_with(&what) || !what.contains(" # exit"))
        {
            self.history.push(line);
        }
    }

    pub fn log_answer(&mut self, site: usize, line: &str, answer: &Answer) {
        let cause = answer.err.lines().rfind(|it| it.starts_with("error")).unwrap_or_default();
        let result = match answer.code {
            0 => String::new(),
            code => format!("# exit code {code}: {cause}"),
        };
        self.log(site, &format!("bell {line} {result}"));
    }

    /// Runs a command once, without recording it in the history.
    pub async fn bell(&self, site: usize, line: &str) -> Result<Answer> {
        let words = words(line);
        let bell = self.pair.cluster(site).bell().with_timeout(self.timeout.max(MINUTE));
        bell.run(&Vec::from_iter(words.iter().map(String::as_str))).await
    }

    pub async fn json(&self, site: usize, line: &str) -> Result<Value> {
        let answer = self.bell(site, line).await?;
        ensure!(answer.code == 0, "`bell {line}` exited with {}: {}", answer.code, answer.err);
        answer.out.parse().with_context(|| format!("`bell {line}` printed no JSON: {}", answer.out))
    }

    /// Repeats a query until its result passes a check.
    pub async fn until<T>(
        &self,
        site: usize,
        line: &str,
        check: impl Fn(Value) -> Result<T>,
    ) -> Result<T> {
        let what = format!("`bell {line}` at {}", SITE_NAMES[site]);
        wait_for(&what, self.timeout, async || check(self.json(site, line).await?).map(Some)).await
    }

    pub async fn query(&self, site: usize, line: &str) -> Result<Value> {
        self.until(site, line, Ok).await
    }

    /// Runs a command once, and returns whether it succeeded.
    pub async fn attempt(&mut self, site: usize, line: &str) -> Result<bool> {
        let answer = self.bell(site, line).await?;
        self.log_answer(site, line, &answer);
        ensure!(answer.code != INVALID_COMMAND_LINE, "{}", answer.err);
        Ok(answer.code == 0)
    }

    /// Repeats a command until it succeeds, without comparing the result with the model.
    pub async fn command(&mut self, site: usize, line: &str) -> Result<Value> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let answer = self.bell(site, line).await?;
            self.log_answer(site, line, &answer);
            if answer.code == 0 {
                return answer
                    .out
                    .parse()
                    .with_context(|| format!("`bell {line}` printed no JSON"));
            }
            let may_repeat = Instant::now() < deadline && answer.code != INVALID_COMMAND_LINE;
            ensure!(may_repeat, "`bell {line}` keeps failing: {answer:?}");
        }
    }

    /// Runs the `bell` commands that list the objects in `scope`, at each site that the scope covers. Fails if any work
    /// is still under way there.
    async fn observe(&self, site: usize, scope: Scope) -> Result<Vec<Listing>> {
        let sites = if scope.has_both_sites() { vec![EAST, WEST] } else { vec![site] };
        let lines = scope.lists();
        let listing = async |site: usize| {
            let lists = try_join_all(lines.iter().map(|line| self.json(site, line))).await?;
            let listing = Listing { site, lists: lines.iter().copied().zip(lists).collect() };
            listing.check_idle().context(SITE_NAMES[site])?;
            anyhow::Ok(listing)
        };
        try_join_all(sites.into_iter().map(listing)).await
    }

    pub async fn observe_when_idle(&self) -> Result<Vec<Listing>> {
        let observe = async || self.observe(EAST, Scope::BothSites).await.map(Some);
        wait_for("all work to end", self.timeout, observe).await
    }

    /// Waits until the clusters match the model.
    pub async fn verify(&mut self, site: usize, scope: Scope) -> Result<()> {
        let compare = async || matched(&self.model, &self.observe(site, scope).await?).map(Some);
        self.model = wait_for("the clusters to match the model", self.timeout, compare).await?;
        Ok(())
    }

    /// Runs an operation, and then checks the guests that the operation has started, resumed or migrated.
    pub async fn perform(&mut self, operation: &Operation) -> Result<()> {
        let before = self.model.clone();
        self.scope = operation.scope;
        (operation.run)(self).await?;
        self.check_guests(|vm| {
            let was = before.find(vm.key).map(|it| (it.site, it.power, it.writes));
            was != Some((vm.site, vm.power, vm.writes))
        })
        .await?;
        if let Some(site) = self.disrupted_site.take()
            && self.release >= V0_3
        {
            self.scope = Scope::Site;
            backs_up_and_restores(self, site).await.context("after the disruption")?;
        }
        self.performed += 1;
        self.check_daemons()
    }

    /// Prints the last events of each site that still answers.
    pub async fn print_events(&self) {
        for (site, name) in SITE_NAMES.iter().enumerate() {
            let events = self.pair.cluster(site).bell().text(&["event", "list"]).await;
            let events = events.unwrap_or_else(|error| error.to_string());
            let lines = Vec::from_iter(events.lines());
            let last = &lines[lines.len().saturating_sub(EVENTS_SHOWN)..];
            eprintln!("\nThe last events at {name}:\n{}", last.join("\n"));
        }
    }

    pub fn finish(self) -> Result<()> {
        self.pair.finish()
    }
}

/// A command that takes longer than this is assumed to hang.
const MINUTE: Duration = Duration::from_secs(60);

/// Compares the output of the sites' list commands with the model. If they match, returns a copy of the model in which
/// the values that the cluster chooses, such as IDs, are filled in.
pub fn matched(model: &Model, listings: &[Listing]) -> Result<Model> {
    let mut model = model.clone();
    for listing in listings {
        listing.compare(&mut model).context(SITE_NAMES[listing.site])?;
    }
    Ok(model)
}
