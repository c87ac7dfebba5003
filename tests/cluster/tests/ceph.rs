//! A cluster on CephFS, with real Ceph daemons and a ceph-fuse client for each node.
//!
//! The test runs itself again in new network, mount and PID namespaces, so nothing that it starts outlives it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Site, Subject};
use bellwether_cluster_tests::dr::{EAST, Pair, WEST, start_site};
use bellwether_cluster_tests::journal::Journal;
use bellwether_cluster_tests::migration::runs_once;
use bellwether_cluster_tests::process::{self, processes_of};
use bellwether_cluster_tests::wan::Shape;
use bellwether_cluster_tests::{Cases, Options, Server, StorageKind, sites, tool, wait_for};
use rustix::process::{Pid, Signal, getuid, kill_process};

use crate::validate::{validate, verdict_of};

/// The environment variable that names Ceph's directory. It is set only when the test has restarted itself in
/// namespaces of its own.
const DIR_ENV: &str = "BELLWETHER_TEST_CEPH";
const TEST: &str = "ceph::with_servers_hosts_on_cephfs_are_evicted_and_readmitted";
/// The directory of the test's own CephFS mount. Each agent sees its node's mount at the same path.
const SHARED: &str = "shared";
/// The number of journal records that the guest writes in six seconds, which is longer than an eviction takes.
const RECORDS: usize = 60;

#[tokio::test]
async fn with_servers_hosts_on_cephfs_are_evicted_and_readmitted() -> Result<()> {
    let Some(dir) = std::env::var_os(DIR_ENV) else { return run_in_namespaces() };
    let mut ceph = Ceph::start(dir.into()).await?;
    let mut site = Site::start(ceph.options()).await?;
    let web = Subject::run(&site, "web").await?;
    let mut cases = Cases::new();
    cases.run("validation", validates(&site)).await;
    cases.run("migration, checkpoint and backup", moves_and_copies(&site, &web)).await;
    cases.run("a dead agent", spares_a_running_vm(&mut site, &web)).await;
    cases.run("a stall of Ceph", spares_during_a_stall(&ceph, &mut site, &web)).await;
    cases.run("a frozen host", readmits_after_a_freeze(&mut ceph, &mut site, &web)).await;
    cases.run("a power cut", fails_over(&mut ceph, &mut site, &web)).await;
    drop(web);
    let west = start_site("west", Options::patient(1)).await?;
    let wan = sites::pair([&site.cluster, &west.cluster], Shape::NEAR).await?;
    let pair = Pair { sites: [site, west], wan, timeout: SOON };
    cases.run("replication in both directions", replicates(&pair)).await;
    cases.finish()?;
    let Pair { sites: [east, west], .. } = pair;
    west.cluster.finish()?;
    east.finish().await
}

fn run_in_namespaces() -> Result<()> {
    tool("ceph-fuse")?;
    let dir = std::env::temp_dir().join(format!("bw-ceph-{}", uuid::Uuid::new_v4()));
    let mut inside = Command::new("unshare");
    inside.args((!getuid().is_root()).then_some("--map-root-user"));
    inside.args(["--net", "--pid", "--mount-proc", "--kill-child"]);
    // The shell stays PID 1, and reaps orphans.
    inside.args(["sh", "-c", r#"ip link set lo up && "$@"; exit $?"#, "sh"]);
    inside.arg(std::env::current_exe()?).args([TEST, "--exact", "--nocapture"]);
    run(inside.env(DIR_ENV, &dir).env("CEPH_CONF", dir.join("ceph.conf")))
        .with_context(|| format!("Ceph's logs are in {}", dir.display()))?;
    Ok(std::fs::remove_dir_all(&dir)?)
}

fn run(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("start {command:?}"))?;
    ensure!(status.success(), "{command:?}: {status}");
    Ok(())
}

fn signal(pid: u32, signal: Signal) -> Result<()> {
    Ok(kill_process(Pid::from_raw(pid.try_into()?).context("no PID")?, signal)?)
}

struct Ceph {
    dir: PathBuf,
    /// The ceph-fuse processes: first the test's own, then one for each node.
    clients: Vec<Server>,
}

impl Ceph {
    async fn start(dir: PathBuf) -> Result<Self> {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ceph/cluster.sh");
        run(Command::new(script).arg("up").arg(&dir).arg("127.0.0.1"))?;
        let mut ceph = Self { dir, clients: Vec::new() };
        for name in [SHARED, "n1", "n2", "n3"] {
            let client = ceph.mount(name).await?;
            ceph.clients.push(client);
        }
        Ok(ceph)
    }

    async fn mount(&self, name: &str) -> Result<Server> {
        let point = self.dir.join(name);
        std::fs::create_dir_all(&point)?;
        let mut fuse = Command::new(tool("ceph-fuse")?);
        fuse.args(["-f", "--id", "bellwether", "--client_reconnect_stale=true"]);
        fuse.arg("--fuse_disable_pagecache=true").arg(&point);
        let client = Server::spawn(&mut fuse, &self.dir.join(format!("{name}.log")))?;
        wait_for("ceph-fuse to mount", SOON, async || self.client_id(name).map(Some)).await?;
        Ok(client)
    }

    fn client_id(&self, name: &str) -> Result<String> {
        let mut value = [0_u8; 64];
        let length = rustix::fs::getxattr(self.dir.join(name), "ceph.client_id", &mut value[..])?;
        Ok(String::from_utf8_lossy(&value[..length]).replace("client", ""))
    }

    fn options(&self) -> Options {
        let own = format!("${DIR_ENV}/${{{}##*/}}", process::NODE_ENV);
        let bind = format!(r#"mount --bind "{own}" "${DIR_ENV}/{SHARED}" && exec "$@""#);
        Options {
            name: "east",
            storage: StorageKind::Below(self.dir.join(SHARED)),
            agent_wrapper: ["unshare", "--mount", "sh", "-c", &bind, "sh"].map(String::from).into(),
            // Allow a longer silence, because the Ceph daemons share the CPUs with three nodes.
            timing: vec![("suspect_after_ms", 3_000)],
            ..Options::default()
        }
    }
}

async fn validates(site: &Site) -> Result<()> {
    let (_, found) = validate(&site.cluster).await?;
    for node in ["node1", "node2", "node3"] {
        for check in ["storage", "eviction", "blocklist"] {
            ensure!(verdict_of(&found, node, check)? == "ok", "{node} {check}: {found}");
        }
        ensure!(verdict_of(&found, node, "ceph-mount")? == "warning", "ceph-fuse: {found}");
        ensure!(verdict_of(&found, node, "file-size")? == "warning", "the default limit: {found}");
    }
    let set = ["tell", "mds.m0", "config", "set", "mds_session_blocklist_on_timeout"];
    run(Command::new("ceph").args(set).arg("false"))?;
    let (code, found) = validate(&site.cluster).await?;
    run(Command::new("ceph").args(set).arg("true"))?;
    ensure!(code == 1 && verdict_of(&found, "node1", "blocklist")? == "failed", "{found}");
    let shown = site.cluster.bell().text(&["node", "show", "node1"]).await?;
    ensure!(shown.contains("eviction"), "{shown}");
    Ok(())
}

async fn moves_and_copies(site: &Site, web: &Subject) -> Result<()> {
    site.back_up_exactly(web).await?.expect("file-system", "full")?;
    site.bell("vm migrate web").await?;
    site.bell("vm checkpoint create web --name one").await?;
    site.back_up_exactly(web).await?.expect("file-system", "tracked")?;
    is_intact(site, web).await
}

/// Switches a VM to the other site and back, so that CephFS holds the VM, then its replica, then the VM again.
async fn replicates(pair: &Pair) -> Result<()> {
    let db = pair.protected("db").await?;
    for (from, to) in [(EAST, WEST), (WEST, EAST)] {
        pair.is_replicated(from, "db").await?;
        pair.sites[from].bell("dr switchover db").await?;
        pair.runs_at(to, &db).await?;
    }
    Ok(())
}

/// Checks that one VMM runs the guest, and that the disk has every acknowledged record.
async fn is_intact(site: &Site, web: &Subject) -> Result<()> {
    runs_once(&site.cluster, &web.watch, SOON).await?;
    web.writes().await?;
    let acknowledged = web.watch.acknowledged();
    Journal::scan(&web.disk)?.check(acknowledged)
}

async fn nobody_was_evicted(site: &Site) -> Result<()> {
    let events = site.cluster.bell().text(&["event", "list"]).await?;
    ensure!(!events.contains("evicted"), "{events}");
    Ok(())
}

async fn spares_a_running_vm(site: &mut Site, web: &Subject) -> Result<()> {
    let home = site.cluster.home_of("web").await?;
    site.cluster.node(home).kill_agent();
    site.cluster.admin().node_is(&format!("node{home}"), "unknown", SOON).await?;
    for _ in 0..RECORDS {
        web.writes().await?;
    }
    site.cluster.node(home).start_agent()?;
    site.cluster.wait_whole().await?;
    site.cluster.admin().settled("web", &["running"], SOON).await?;
    nobody_was_evicted(site).await
}

async fn spares_during_a_stall(ceph: &Ceph, site: &mut Site, web: &Subject) -> Result<()> {
    let osd = std::fs::read_to_string(ceph.dir.join("osd.0.pid"))?.trim().parse()?;
    let idle = site.cluster.other_than(&[site.cluster.home_of("web").await?])?;
    let agent = site.cluster.node(idle).agent_pid().context("no agent runs")?;
    let logs: Vec<PathBuf> = site.cluster.nodes().iter().map(|it| it.log("controller")).collect();
    let refusals = || -> usize {
        let logs = logs.iter().filter_map(|log| std::fs::read_to_string(log).ok());
        logs.map(|log| log.matches("the storage is too slow").count()).sum()
    };
    let before = refusals();
    signal(osd, Signal::STOP)?;
    signal(agent, Signal::STOP)?;
    let has_refused = async || -> Result<Option<()>> { Ok((refusals() > before).then_some(())) };
    let refused = wait_for("an eviction to be cancelled", SOON, has_refused).await;
    signal(agent, Signal::CONT)?;
    let is_back = site.cluster.wait_whole().await;
    signal(osd, Signal::CONT)?;
    refused.and(is_back)?;
    nobody_was_evicted(site).await?;
    is_intact(site, web).await
}

async fn readmits_after_a_freeze(ceph: &mut Ceph, site: &mut Site, web: &Subject) -> Result<()> {
    let (home, mark) = (site.cluster.home_of("web").await?, web.watch.mark());
    let id = ceph.client_id(&format!("n{home}"))?;
    let frozen = processes_of(site.cluster.node(home).dir());
    frozen.iter().for_each(process::freeze);
    signal(ceph.clients[home].pid(), Signal::STOP)?;
    let booted = web.boots(mark).await;
    signal(ceph.clients[home].pid(), Signal::CONT)?;
    frozen.iter().for_each(process::thaw);
    booted?;
    site.event(&[&format!("Ceph client {id} was evicted")]).await?;
    site.cluster.wait_whole().await?;
    wait_for("the mount to reconnect", SOON, async || {
        Ok(Some(std::fs::write(ceph.dir.join(format!("n{home}/reconnected")), "yes")?))
    })
    .await?;
    is_intact(site, web).await?;
    // Restart the host to remount CephFS. Until it is remounted, an evicted ceph-fuse cannot lock the files on which it
    // held locks.
    cut_power(ceph, site, home)?;
    restore_power(ceph, site, home).await?;
    wait_for("the readmitted host to take the VM", SOON, async || {
        site.cluster.migrate("web", home).await.map(Some)
    })
    .await?;
    is_intact(site, web).await
}

async fn fails_over(ceph: &mut Ceph, site: &mut Site, web: &Subject) -> Result<()> {
    let (home, mark) = (site.cluster.home_of("web").await?, web.watch.mark());
    cut_power(ceph, site, home)?;
    let cut = std::time::Instant::now();
    web.boots(mark).await?;
    // Without the eviction, Ceph would take 60 s to drop the dead client.
    ensure!(cut.elapsed().as_secs() < 30, "the failover took {:?}", cut.elapsed());
    restore_power(ceph, site, home).await?;
    is_intact(site, web).await
}

fn cut_power(ceph: &Ceph, site: &mut Site, node: usize) -> Result<()> {
    // Freeze the node's processes first. The Ceph client is killed before them, and they must not notice that.
    processes_of(site.cluster.node(node).dir()).iter().for_each(process::freeze);
    signal(ceph.clients[node].pid(), Signal::KILL)?;
    site.cluster.node(node).power_off();
    Ok(())
}

async fn restore_power(ceph: &mut Ceph, site: &mut Site, node: usize) -> Result<()> {
    let name = format!("n{node}");
    run(Command::new("umount").arg("--lazy").arg(ceph.dir.join(&name)))?;
    ceph.clients[node] = ceph.mount(&name).await?;
    site.cluster.node(node).power_on()?;
    site.cluster.wait_whole().await
}
