//! `bell setup` and `bell join`, with hosts that are directories and loopback addresses of this machine.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::bell::Bell;
use bellwether_cluster_tests::binaries::Binaries;
use bellwether_cluster_tests::failpoints::Failpoints;
use bellwether_cluster_tests::net::{AGENT_PORT, Subnet};
use bellwether_cluster_tests::process::{Found, JAILER, kill_all_of, processes_of, remove_root};
use bellwether_cluster_tests::wait_for;
use bellwether_demo::reaper::{Reaper, create_root};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::process::Command;

const SOON: Duration = Duration::from_secs(60);

/// Hosts n1 to n4. Dropping it ends their processes.
struct Site {
    root: PathBuf,
    subnet: Subnet,
    program: PathBuf,
    bell: Bell,
    reaper: Reaper,
}

impl Site {
    fn new() -> Result<Self> {
        let (binaries, subnet) = (Binaries::find(true)?, Subnet::choose(4)?);
        let root = create_root()?;
        let reaper = Reaper::start(&binaries.demo, &root)?;
        let bell = Bell::new(&binaries.bell, &root.join("bell/bell.toml"));
        Ok(Self { root, subnet, program: binaries.bell, bell, reaper })
    }

    fn dir(&self, host: usize) -> PathBuf {
        self.root.join(format!("n{host}"))
    }

    fn line(&self, command: &str, host: usize) -> String {
        let (dir, address) = (self.dir(host), self.subnet.address(host));
        format!("{command} --dir {} --name n{host} --address {address}", dir.display())
    }

    async fn json(&self, line: &str) -> Result<Value> {
        self.bell.json(&words(line)).await
    }

    async fn refused(&self, line: &str, code: i32, texts: &[&str]) -> Result<()> {
        self.bell.refused(&words(line), code, texts).await.map(drop)
    }

    async fn setup(&self) -> Result<Value> {
        self.json(&self.line("setup --no-network", 1)).await
    }

    /// `bell join` with a new token.
    async fn join_line(&self, token_options: &str, host: usize) -> Result<String> {
        let token = self.bell.text(&words(&format!("cluster join-token {token_options}"))).await?;
        Ok(self.line(&format!("join {token}"), host))
    }

    async fn online_nodes(&self) -> Result<Vec<Value>> {
        let nodes = self.json("node list").await?;
        let nodes = nodes.as_array().context("no list")?.iter();
        Ok(nodes.filter(|it| it["phase"] == "online").map(|it| it["name"].clone()).collect())
    }

    /// Runs a command, and sends it a signal while the agent that it started is waiting to register. Returns the
    /// command's output.
    async fn interrupt(&self, line: &str, host: usize, signal: Signal) -> Result<String> {
        let failpoints = Failpoints::create(self.root.join("fp"))?;
        let hold = failpoints.hold(&format!("agent.renew.n{host}"))?;
        let mut command = Command::new(&self.program);
        command.args(words(line)).env("BELLWETHER_CONFIG", self.bell.config());
        command.env("BELLWETHER_FAILPOINTS", failpoints.variable());
        let child = command.stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
        hold.wait_reached(SOON).await?;
        let pid = child.id().and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
        kill_process(pid.context("bell has ended")?, signal)?;
        let output = tokio::time::timeout(SOON, child.wait_with_output()).await??;
        ensure!(!output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stderr)?)
    }

    /// Returns the IDs of a host's processes, and checks that they match the host's pid files.
    fn pids(&self, host: usize) -> Result<Vec<u32>> {
        let dir = self.dir(host);
        let services = processes_of(&dir)
            .into_iter()
            .filter(|it| it.program != "bellwether-vmm" && it.program != JAILER);
        let pid = |found: Found| {
            let role = found.program.trim_start_matches("bellwether-");
            let written = std::fs::read_to_string(dir.join(format!("{role}.pid")))?;
            ensure!(written.trim() == found.pid.to_string(), "{written} is not {found:?}");
            Ok(found.pid)
        };
        services.map(pid).collect()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        kill_all_of(&self.root);
        remove_root(&self.root);
        self.reaper.dismiss();
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn names_in(dir: &Path) -> Result<Vec<String>> {
    let names = std::fs::read_dir(dir)?.map(|it| Ok(it?.file_name().to_string_lossy().into()));
    let mut names = names.collect::<Result<Vec<String>>>()?;
    names.sort();
    Ok(names)
}

#[tokio::test]
async fn setup_makes_a_cluster_and_can_be_run_again() -> Result<()> {
    let site = Site::new()?;
    let made = site.setup().await?;
    ensure!(made["changed"] == true && made["storage"] == json!(site.dir(1).join("storage")));
    ensure!(site.online_nodes().await? == ["n1"]);
    let pids = site.pids(1)?;
    ensure!(pids.len() == 2, "{pids:?}");
    ensure!(site.json("cluster status").await?["settings"]["thin_checkpoints"] == true);

    let again = site.setup().await?;
    ensure!(again["changed"] == false && again["cluster_id"] == made["cluster_id"], "{again}");
    ensure!(site.pids(1)? == pids, "running services were restarted");
    let (dir, root) = (site.dir(1), site.root.display());
    let other = format!("setup --dir {} --name other --storage {root}", dir.display());
    site.refused(&other, 4, &["2 problems", "--name n1, not other", "another storage"]).await?;

    // Simulate a reboot of the host, and the loss of the administrator's files.
    kill_all_of(&dir);
    std::fs::remove_dir_all(site.root.join("bell"))?;
    std::fs::write(dir.join("boot_id"), "an earlier boot")?;
    std::fs::write(dir.join("run/stale"), "")?;
    let started = site.json(&format!("setup --no-network --dir {}", dir.display())).await?;
    ensure!(started["cluster_id"] == made["cluster_id"] && !dir.join("run/stale").exists());
    ensure!(site.online_nodes().await? == ["n1"]);
    Ok(())
}

#[tokio::test]
async fn setup_works_on_a_cluster_pinned_to_the_previous_version() -> Result<()> {
    let site = Site::new()?;
    let (data_dir, storage) = (site.dir(1).join("controller"), site.dir(1).join("storage"));
    std::fs::create_dir_all(&storage)?;
    let place = format!("--data-dir {} --storage {}", data_dir.display(), storage.display());
    site.json(&format!("cluster init {place} --name n1 --address {}", site.subnet.address(1)))
        .await?;
    std::fs::write(data_dir.join("controller.toml"), "max_cluster_version = 2\n")?;
    for made in [site.setup().await?, site.setup().await?] {
        ensure!(made["web_url"].is_string(), "{made}");
    }
    ensure!(site.json("cluster status").await?["cluster_version"] == 2);
    Ok(())
}

#[tokio::test]
async fn a_failed_setup_removes_only_what_it_made() -> Result<()> {
    let site = Site::new()?;
    let (dir, storage) = (site.dir(1), site.root.join("shared"));
    for (dir, file) in [(&dir, "agent.toml"), (&storage, "disk.raw")] {
        std::fs::create_dir(dir)?;
        std::fs::write(dir.join(file), "colour = 1\n")?;
    }
    let line = site.line(&format!("setup --no-network --storage {}", storage.display()), 1);
    site.refused(&line, 1, &["the agent has stopped", "colour"]).await?;
    ensure!(processes_of(&site.root).is_empty());
    assert_eq!(names_in(&dir)?, ["agent.toml"]);
    assert_eq!(names_in(&storage)?, ["disk.raw"]);
    assert_eq!(names_in(&site.root)?, ["n1", "shared"]);
    Ok(())
}

#[tokio::test]
async fn an_interrupted_setup_is_undone_and_a_killed_one_is_completed() -> Result<()> {
    let site = Site::new()?;
    let line = site.line("setup --no-network", 1);
    let output = site.interrupt(&line, 1, Signal::INT).await?;
    ensure!(output.contains("interrupted") && processes_of(&site.root).is_empty(), "{output}");
    assert_eq!(names_in(&site.root)?, ["fp"]);

    site.interrupt(&line, 1, Signal::KILL).await?;
    let cluster = std::fs::read_to_string(site.dir(1).join("storage/cluster.id"))?;
    let done = site.setup().await?;
    ensure!(done["changed"] == true && done["cluster_id"] == cluster.trim(), "{done}");
    ensure!(site.online_nodes().await? == ["n1"]);
    Ok(())
}

#[tokio::test]
async fn first_three_hosts_become_controllers_and_are_added_to_the_context() -> Result<()> {
    let site = Site::new()?;
    site.setup().await?;
    let token = site.bell.run(&["cluster", "join-token"]).await?;
    for hint in ["bell join TOKEN", "bell storage move default --to DIR", "loopback"] {
        ensure!(token.err.contains(hint), "{token:?}");
    }
    let line = site.line(&format!("join {}", token.out), 2);
    let second = site.bell.run(&words(&line)).await?;
    ensure!(second.code == 0 && second.err.contains("Join a third host"), "{second:?}");
    ensure!(site.json(&line).await?["changed"] == false, "the used token is not needed again");

    let third = site.json(&site.join_line("", 3).await?).await?;
    ensure!(third["roles"] == json!(["agent", "controller"]), "{third}");
    let fourth = site.json(&site.join_line("", 4).await?).await?;
    ensure!(fourth["roles"] == json!(["agent"]), "{fourth}");
    ensure!(site.online_nodes().await? == ["n1", "n2", "n3", "n4"]);

    kill_all_of(&site.dir(1));
    wait_for("another controller to answer", SOON, async || {
        Ok((site.json("cluster status").await?["leader"] != 1).then_some(()))
    })
    .await
}

#[tokio::test]
async fn only_the_same_host_can_finish_a_join_in_both_roles() -> Result<()> {
    let site = Site::new()?;
    site.setup().await?;
    let line = site.join_line("", 2).await?;
    site.interrupt(&line, 2, Signal::INT).await?;
    // Act as another host that has the same token, name and address, and tries to join as a controller.
    let controller_half = words(&line)[1].split(':').nth(5).context("no host token")?;
    let hidden = site.root.join("hidden");
    std::fs::rename(site.dir(2), &hidden)?;
    site.refused(&site.line(&format!("join {controller_half}"), 2), 7, &["already used"]).await?;
    std::fs::rename(&hidden, site.dir(2))?;
    ensure!(site.json(&line).await?["roles"] == json!(["agent", "controller"]));
    Ok(())
}

#[tokio::test]
async fn refused_join_keeps_the_token_and_interrupted_join_keeps_the_identity() -> Result<()> {
    let site = Site::new()?;
    site.setup().await?;
    let line = format!("{} --no-controller", site.join_line("", 2).await?);
    let (mark, hidden) = (site.dir(1).join("storage/cluster.id"), site.root.join("hidden"));
    std::fs::rename(&mark, &hidden)?;
    let squatter = TcpListener::bind((site.subnet.address(2), AGENT_PORT))?;
    site.refused(&line, 4, &["does not see the cluster's storage", "storage move", ":7410"])
        .await?;
    ensure!(!site.dir(2).exists());
    drop(squatter);
    std::fs::rename(&hidden, &mark)?;

    let output = site.interrupt(&line, 2, Signal::INT).await?;
    ensure!(output.contains("run the same command again"), "{output}");
    ensure!(site.pids(2)?.is_empty());
    assert_eq!(names_in(&site.dir(2))?, ["agent", "unfinished"]);
    ensure!(site.json(&line).await?["roles"] == json!(["agent"]));
    ensure!(site.online_nodes().await? == ["n1", "n2"]);

    let used = format!("{} {}", site.line("join", 3), words(&line)[1]);
    site.refused(&used, 7, &["already used"]).await?;
    ensure!(!site.dir(3).exists());
    // The token has a second part, for joining as a controller. That part must be used up too, because it would give a
    // host the CA's key.
    let controller_half = words(&line)[1].split(':').nth(5).context("no host token")?;
    site.refused(&site.line(&format!("join {controller_half}"), 3), 7, &["already used"]).await?;
    site.refused(&line.replace("--no-controller", "--controller"), 7, &["already used"]).await?;
    let witness = site.json(&site.join_line("--role controller", 3).await?).await?;
    ensure!(witness["roles"] == json!(["controller"]), "{witness}");
    Ok(())
}
