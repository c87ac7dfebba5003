//! Tests that a console follows its VM through migrations, that it reports why it has closed, and that the console log
//! keeps the output.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::{Cases, Cluster, Options, wait_for};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

const SOON: Duration = Duration::from_secs(40);
const CONFLICT: i32 = 4;
const VM: &str = "web";

#[tokio::test]
async fn a_console_follows_its_vm_and_the_log_outlives_it() -> Result<()> {
    let mut cluster = Cluster::start(Options::patient(2)).await?;
    let guest = cluster.guest(VM)?.cmdline("tick_ms=20 mem_mib=1 journal_ms=0");
    drop(cluster.run(&guest).await?);
    let mut cases = Cases::new();
    cases.run("migrations, an agent's restart and a stop", follows(&mut cluster)).await;
    cases.run("a panic", panics(&cluster)).await;
    cases.run("a save and a power-off", ends(&cluster)).await;
    cases.run("the log goes with its VM", deleted(&cluster)).await;
    cases.finish()?;
    cluster.finish()
}

/// `bell vm console` with pipes.
struct Console {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    output: Vec<String>,
}

impl Console {
    async fn open(cluster: &Cluster) -> Result<Self> {
        let mut command = Command::new(&cluster.binaries().bell);
        command.arg("--config").arg(cluster.bell().config()).args(["vm", "console", VM]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn()?;
        let lines = BufReader::new(child.stdout.take().context("no output")?).lines();
        let mut console = Self { child, lines, output: Vec::new() };
        console.answers().await?;
        Ok(console)
    }

    async fn type_line(&mut self, line: &str) -> Result<()> {
        let input = self.child.stdin.as_mut().context("no input")?;
        Ok(input.write_all(format!("{line}\n").as_bytes()).await?)
    }

    /// Checks that the guest receives typed input, and that its reply arrives.
    async fn answers(&mut self) -> Result<()> {
        let word = format!("hello-{}", uuid::Uuid::new_v4().as_fields().0);
        self.type_line(&word).await?;
        while !self.output.last().is_some_and(|line| line.contains(&word)) {
            let line =
                timeout(SOON, self.lines.next_line()).await.context("the guest is silent")??;
            self.output.push(line.context("the console has ended")?);
        }
        Ok(())
    }

    /// Waits for the console to exit normally with the message `notice`. Returns all lines that the guest printed.
    async fn ends_with(mut self, notice: &str) -> Result<Vec<String>> {
        while let Some(line) =
            timeout(SOON, self.lines.next_line()).await.context("it stays open")??
        {
            self.output.push(line);
        }
        let ended = self.child.wait_with_output().await?;
        let stderr = String::from_utf8_lossy(&ended.stderr);
        ensure!(ended.status.success() && stderr.contains(notice), "{}: {stderr}", ended.status);
        Ok(self.output)
    }
}

/// Checks that no number is missing or repeated in the guest's `tick` lines. The last line may be incomplete.
fn check_ticks<'a>(lines: impl Iterator<Item = &'a str>) -> Result<()> {
    let number = |line: &str| line.strip_prefix("tick ")?.split_once(' ')?.0.parse::<u64>().ok();
    let ticks: Vec<u64> = lines.filter_map(number).collect();
    ensure!(ticks.len() > 2, "only {} ticks", ticks.len());
    let gap = ticks.windows(2).find(|pair| pair[1] != pair[0] + 1);
    ensure!(gap.is_none(), "the ticks {gap:?} follow each other");
    Ok(())
}

async fn follows(cluster: &mut Cluster) -> Result<()> {
    let mut console = Console::open(cluster).await?;
    for _ in 0..2 {
        cluster.bell().text(&["vm", "migrate", VM]).await?;
        console.answers().await?;
    }
    let home = cluster.home_of(VM).await?;
    cluster.node(home).kill_agent();
    cluster.node(home).start_agent()?;
    console.answers().await?;
    cluster.bell().text(&["vm", "migrate", VM]).await?;
    console.answers().await?;
    cluster.bell().text(&["vm", "stop", VM, "--yes"]).await?;
    let lines = console.ends_with("VM web was stopped").await?;
    check_ticks(lines.iter().map(String::as_str))?;

    let log = cluster.bell().text(&["vm", "log", VM]).await?;
    ensure!(log.starts_with("boot ") && log.matches("hello-").count() == 5, "{log}");
    check_ticks(log.lines())?;
    let parts = cluster.bell().json(&["vm", "log", VM]).await?;
    ensure!(parts["parts"].as_array().map(Vec::len) == Some(4), "{parts}");
    cluster.bell().refused(&["vm", "console", VM], CONFLICT, &["bell vm log web"]).await?;
    cluster.bell().text(&["vm", "start", VM]).await.map(drop)
}

async fn panics(cluster: &Cluster) -> Result<()> {
    let mut console = Console::open(cluster).await?;
    console.type_line("panic").await?;
    let lines = console.ends_with("guest panic").await?;
    ensure!(lines.last().is_some_and(|line| line == "exit panic"), "{:?}", lines.last());
    wait_for("the next boot after the last words in the log", SOON, async || {
        let log = cluster.bell().text(&["vm", "log", VM]).await?;
        Ok(log.split_once("exit panic").filter(|(_, after)| after.contains("boot ")).map(drop))
    })
    .await?;
    let last = cluster.bell().text(&["vm", "log", VM, "--lines", "1"]).await?;
    ensure!(last.lines().count() == 1, "{last}");
    cluster.admin().settled(VM, &["running"], SOON).await.map(drop)
}

async fn ends(cluster: &Cluster) -> Result<()> {
    let console = Console::open(cluster).await?;
    cluster.bell().text(&["vm", "save", VM]).await?;
    console.ends_with("VM web was saved").await?;
    cluster.bell().text(&["vm", "restore", VM]).await?;
    let mut console = Console::open(cluster).await?;
    console.type_line("poweroff").await?;
    console.ends_with("powered off by its guest").await.map(drop)
}

async fn deleted(cluster: &Cluster) -> Result<()> {
    cluster.remove(VM).await?;
    let left: Vec<_> = std::fs::read_dir(cluster.storage().join("logs"))?.collect();
    ensure!(left.is_empty(), "{left:?}");
    Ok(())
}
