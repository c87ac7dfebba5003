//! A real controller group (three processes with mutual TLS and on-disk state) under load from simulated hosts over
//! real gRPC.
//!
//! ```text
//!   clients (32) --create, start--> controllers 1..3 (processes) <--join, register, renew-- hosts 1..n
//!                                        leader ---------- commands (each host has a port) --> hosts
//! ```
//!
//! The hosts are a load generator, not a test of the agent. Joining, renewal and reports use the real agent's code,
//! but commands are answered at once, without a VMM ([`commands`]).

mod claims;
mod commands;
mod fleet;
pub mod listing;
mod load;
pub mod snapshot;
mod usage;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bellwether_cluster_tests::measure::load_average;
use bellwether_cluster_tests::{Cluster, Options, wait_for};
use bellwether_proto::v1;
use serde_json::{Map, Value, json};

use self::fleet::Fleet;
use self::usage::Usage;

const CONTROLLERS: usize = 3;
/// The silence after which a node is marked unknown. It is long, so that a busy machine does not look like dead
/// hosts.
const SUSPECT_AFTER_MS: u64 = 6_000;
/// A failover that takes longer than this is still measured, but the controllers' logs are kept for inspection.
const SLOW_FAILOVER_MS: f64 = 3.0 * SUSPECT_AFTER_MS as f64;
/// A timeout that only catches a hang.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The number of commands that are committed while a controller is down.
const MISSED: usize = 50;

/// The metrics that grow with the cluster.
pub const MEASURES: [&str; 22] = [
    "join_ms",
    "online_ms",
    "create_per_s",
    "start_per_s",
    "start_all_ms",
    "start_all_leader_cpu_ms",
    "start_leader_cpu_ms_per_vm",
    "start_all_group_cpu_ms",
    "leader_bytes",
    "follower_bytes",
    "peak_bytes",
    "rest_leader_cpu_share",
    "rest_group_cpu_share",
    "snapshot_bytes",
    "snapshot_ms",
    "snapshot_cpu_ms",
    "open_ms",
    "recover_ms",
    "recover_cpu_ms",
    "failover_ms",
    "failover_leader_cpu_ms",
    "failover_group_cpu_ms",
];

/// Measures a cluster of one size. `rest` is how long the cluster is observed while it is idle.
pub async fn measure(nodes: usize, vms: usize, rest: Duration) -> Result<Value> {
    let mut bench = Bench::start(nodes, vms).await?;
    bench.fill().await?;
    bench.rest(rest).await?;
    bench.recover().await?;
    bench.fail().await?;
    bench.end()
}

/// A cluster under load, with its results so far.
struct Bench {
    nodes: usize,
    vms: usize,
    cluster: Cluster,
    fleet: Fleet,
    leader: usize,
    leader_changes: u64,
    result: Map<String, Value>,
}

/// The start of a phase, and each controller's resource use until then.
struct Mark {
    at: Instant,
    leader: usize,
    used: Vec<Usage>,
}

/// The time and CPU time that a phase took.
struct Used {
    ms: f64,
    /// The leader's CPU time; `None` if the leader changed during this phase of the benchmark.
    leader_cpu_ms: Option<f64>,
    group_cpu_ms: f64,
}

impl Bench {
    async fn start(nodes: usize, vms: usize) -> Result<Self> {
        ensure!(vms >= MISSED, "at least {MISSED} VMs are required");
        let timing = vec![("suspect_after_ms", SUSPECT_AFTER_MS)];
        let options = Options { nodes: CONTROLLERS, agents: false, timing, ..Options::default() };
        let cluster = Cluster::start(options).await?;
        let leader = cluster.leader().await?;
        let address = cluster.nodes().first().context("the cluster has no nodes")?.address;
        let mut result = Map::new();
        result.insert("nodes".into(), json!(nodes));
        result.insert("vms".into(), json!(vms));
        result.insert("machine_load".into(), json!(load_average()?));
        let begun = Instant::now();
        let directory = cluster.root().join("a");
        let fleet = Fleet::join(cluster.admin(), &directory, address, nodes).await?;
        result.insert("join_ms".into(), json!(milliseconds(begun)));
        let mut bench = Self { nodes, vms, cluster, fleet, leader, leader_changes: 0, result };
        let begun = Instant::now();
        bench.all_online(nodes).await?;
        bench.note("online_ms", milliseconds(begun));
        Ok(bench)
    }

    fn note(&mut self, name: &str, value: impl Into<Value>) {
        self.result.insert(name.into(), value.into());
    }

    fn say(&self, what: &str) {
        eprintln!("  {} nodes, {} VMs over gRPC: {what}", self.nodes, self.vms);
    }

    async fn all_online(&self, count: usize) -> Result<()> {
        let what = format!("{count} nodes to be online");
        wait_for(&what, TIMEOUT, async || {
            let status = self.cluster.admin().status().await?;
            if status.nodes_online == count as u64 {
                Ok(Some(()))
            } else {
                bail!("{} are online", status.nodes_online)
            }
        })
        .await
    }

    /// Records the time, the leader and the controllers' resource use at the start of a phase of the benchmark.
    async fn mark(&mut self) -> Result<Mark> {
        let leader = self.cluster.leader().await?;
        self.leader_changes += u64::from(leader != self.leader);
        self.leader = leader;
        Ok(Mark { at: Instant::now(), leader, used: self.usage()? })
    }

    /// The resource use of all controllers so far.
    fn usage(&self) -> Result<Vec<Usage>> {
        let pids = self.cluster.nodes().iter().map(|node| node.controller_pid());
        pids.map(|pid| Usage::of(pid.context("a controller is not running")?)).collect()
    }

    /// The time and the controllers' CPU time that a phase has taken so far. `mark` was recorded at the phase's start.
    async fn since(&mut self, mark: &Mark) -> Result<Used> {
        let ms = milliseconds(mark.at);
        let now = self.mark().await?;
        let each = now.used.iter().zip(&mark.used).map(|(now, then)| now.cpu_ms - then.cpu_ms);
        let each: Vec<f64> = each.collect();
        let leader_cpu_ms = each.get(mark.leader - 1).filter(|_| now.leader == mark.leader);
        let group_cpu_ms = each.iter().sum();
        Ok(Used { ms, leader_cpu_ms: leader_cpu_ms.copied(), group_cpu_ms })
    }

    async fn note_since(&mut self, part: &str, mark: &Mark) -> Result<Used> {
        let used = self.since(mark).await?;
        self.note(&format!("{part}_ms"), used.ms);
        self.note(&format!("{part}_leader_cpu_ms"), json!(used.leader_cpu_ms));
        self.note(&format!("{part}_group_cpu_ms"), used.group_cpu_ms);
        Ok(used)
    }

    /// Creates all VMs, then starts all of them.
    async fn fill(&mut self) -> Result<()> {
        let created = load::create(self.cluster.admin(), self.vms).await?;
        self.say(&format!("{:.0} VMs created per second", created.per_s()));
        self.note("create_per_s", created.per_s());
        self.note("create_latency_ms", created.latency_ms());
        let mark = self.mark().await?;
        let started = load::start(self.cluster.admin(), self.vms).await?;
        self.all_run().await?;
        let used = self.note_since("start_all", &mark).await?;
        self.note("start_per_s", self.vms as f64 / used.ms * 1_000.0);
        let per_vm = used.leader_cpu_ms.map(|ms| ms / self.vms as f64);
        self.note("start_leader_cpu_ms_per_vm", json!(per_vm));
        self.note("start_latency_ms", started.latency_ms());
        self.say(&format!("all VMs running after {:.1} s", used.ms / 1_000.0));
        self.all_settled().await
    }

    /// Waits until the simulated hosts' claims show that all VMs are running.
    async fn all_run(&self) -> Result<()> {
        let mut running = self.fleet.claims.running();
        let all = running.wait_for(|running| *running == self.vms);
        match tokio::time::timeout(TIMEOUT, all).await {
            Ok(all) => all.map(drop).context("the hosts are gone"),
            Err(_) => bail!(
                "only {} of {} VMs are running",
                *self.fleet.claims.running().borrow(),
                self.vms
            ),
        }
    }

    /// Waits until no task is in progress and the controllers know that all VMs run.
    async fn all_settled(&self) -> Result<()> {
        wait_for("the controllers to be idle", TIMEOUT, async || {
            let request = v1::ListTasksRequest { all: false };
            let admin = self.cluster.admin();
            let tasks = admin.ask(async |mut c| c.list_tasks(request).await).await?.tasks;
            let status = admin.status().await?;
            if tasks.is_empty() && status.vms_running == self.vms as u64 {
                Ok(Some(()))
            } else {
                bail!("{} active tasks, {} VMs running", tasks.len(), status.vms_running)
            }
        })
        .await
    }

    /// Measures the controllers' resource use while they are idle.
    async fn rest(&mut self, rest: Duration) -> Result<()> {
        let (mark, renewals) = (self.mark().await?, self.fleet.renewals());
        tokio::time::sleep(rest).await;
        let renewals = self.fleet.renewals() - renewals;
        let used = self.since(&mark).await?;
        let leader = used.leader_cpu_ms.map(|ms| ms / used.ms);
        self.note("renewals_per_s", renewals as f64 / used.ms * 1_000.0);
        self.note("rest_leader_cpu_share", json!(leader));
        self.note("rest_group_cpu_share", used.group_cpu_ms / used.ms);
        let sizes: Vec<u64> = self.usage()?.iter().map(|usage| usage.resident_bytes).collect();
        let largest = |leads: bool| {
            let those = sizes.iter().enumerate().filter(|(n, _)| (n + 1 == self.leader) == leads);
            those.map(|(_, bytes)| *bytes).max().unwrap_or(0)
        };
        let (leader_bytes, follower_bytes) = (largest(true), largest(false));
        self.note("leader_bytes", leader_bytes);
        self.note("follower_bytes", follower_bytes);
        self.say(&format!(
            "the idle leader uses {:.0} % of a core and {} MB",
            leader.unwrap_or(f64::NAN) * 100.0,
            leader_bytes / 1_000_000
        ));
        Ok(())
    }

    /// Measures the recovery of a follower that is killed, misses some commands, and restarts.
    async fn recover(&mut self) -> Result<()> {
        let number = self.cluster.other_than(&[self.leader])?;
        self.cluster.node(number).kill_controller();
        let directory = self.cluster.nodes()[number - 1].controller_dir();
        self.measure_snapshot(&directory, number)?;
        load::touch(&self.cluster.admin().of(self.leader), MISSED).await?;
        let target = self.cluster.admin().of(self.leader);
        let target = target.clone().get_cluster_status(v1::ClusterStatusRequest {}).await?;
        let target = target.into_inner().last_applied;
        let begun = Instant::now();
        self.cluster.node(number).start_controller()?;
        let itself = self.cluster.admin().of(number);
        wait_for("the restarted controller to catch up", TIMEOUT, async || {
            let status = itself.clone().get_cluster_status(v1::ClusterStatusRequest {}).await?;
            let is_it = |c: &v1::ControllerStatus| {
                c.matched >= target && c.member.as_ref().is_some_and(|m| m.id == number as u64)
            };
            Ok(status.into_inner().controllers.iter().any(is_it).then_some(()))
        })
        .await?;
        self.note("recover_ms", milliseconds(begun));
        let pid = self.cluster.nodes()[number - 1].controller_pid();
        let usage = Usage::of(pid.context("the restarted controller has exited")?)?;
        self.note("recover_cpu_ms", usage.cpu_ms);
        self.say(&format!("a killed controller recovered in {:.0} ms", milliseconds(begun)));
        Ok(())
    }

    /// Measures a Raft snapshot in a separate process, so that the CPU time covers only the snapshot.
    fn measure_snapshot(&mut self, directory: &Path, number: usize) -> Result<()> {
        let copy = self.cluster.root().join("copy");
        std::fs::create_dir(&copy).context("create a directory for the copy")?;
        let name = bellwether_raft::DATABASE_FILE;
        std::fs::copy(directory.join(name), copy.join(name)).context("copy a database")?;
        let own = std::env::current_exe().context("find this program")?;
        let number = number.to_string();
        let mut command = Command::new(own);
        command.arg("snapshot").arg(&copy).arg(number);
        let measured = crate::measured(&mut command)?;
        for (name, value) in measured.as_object().into_iter().flatten() {
            self.note(name, value.clone());
        }
        std::fs::remove_dir_all(&copy).context("remove the copy")
    }

    /// Cuts the power of every tenth host, and waits until all their VMs run elsewhere.
    async fn fail(&mut self) -> Result<()> {
        let mark = self.mark().await?;
        let (hosts, lost) = self.fleet.cut_power_of_a_tenth();
        self.all_run().await?;
        let used = self.note_since("failover", &mark).await?;
        self.note("failover_vms", lost);
        self.note("failover_hosts", hosts);
        let seconds = used.ms / 1_000.0;
        self.say(&format!("{lost} VMs from {hosts} hosts failed over in {seconds:.1} s"));
        self.all_settled().await?;
        let peak = self.usage()?.iter().map(|usage| usage.peak_bytes).max();
        self.note("peak_bytes", peak.unwrap_or(0));
        let nodes = self.cluster.admin().nodes().await?;
        let suspected = nodes.iter().filter(|node| node.losses > 0).count();
        self.note("falsely_suspected", suspected.saturating_sub(hosts));
        let gone = nodes.iter().filter(|node| node.phase != "online").count();
        ensure!(gone == hosts, "{gone} nodes are not online, and {hosts} lost power");
        Ok(())
    }

    fn end(mut self) -> Result<Value> {
        if let Some(broken) = self.fleet.claims.broken() {
            bail!("split brain: {broken}");
        }
        self.note("leader_changes", self.leader_changes);
        let slow = self.result["failover_ms"].as_f64().is_some_and(|ms| ms > SLOW_FAILOVER_MS);
        drop(self.fleet);
        if slow {
            // A cluster that is dropped without `finish` keeps its logs for inspection.
            drop(self.cluster)
        } else {
            self.cluster.finish()?
        }
        Ok(Value::Object(self.result))
    }
}

fn milliseconds(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1_000.0
}
