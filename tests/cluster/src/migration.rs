//! A migration under test, the processes that can be killed during it, and the checks that must pass afterwards.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};

use crate::lines::Line;
use crate::{Cluster, Watch, vmm, wait_for};

/// A process that a test can kill.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Victim {
    SourceAgent,
    DestinationAgent,
    SourceVmm,
    DestinationVmm,
    /// The controller that is the leader.
    Leader,
}

/// A migration between two nodes, given by their numbers.
pub struct Move {
    pub home: usize,
    pub to: usize,
    pub vm_id: String,
}

impl Move {
    /// Sends SIGKILL to the victim. Returns whether there was such a process.
    pub async fn kill(&self, cluster: &mut Cluster, victim: Victim) -> Result<bool> {
        match victim {
            Victim::SourceAgent => cluster.node(self.home).kill_agent(),
            Victim::DestinationAgent => cluster.node(self.to).kill_agent(),
            Victim::SourceVmm => return Ok(cluster.kill_vmm(self.home, &self.vm_id) > 0),
            Victim::DestinationVmm => return Ok(cluster.kill_vmm(self.to, &self.vm_id) > 0),
            Victim::Leader => {
                let leader = cluster.leader().await?;
                cluster.node(leader).kill_controller();
            }
        }
        Ok(true)
    }
}

/// Waits until one VMM runs the guest, and checks that there never were two.
pub async fn runs_once(cluster: &Cluster, watch: &Watch, limit: Duration) -> Result<()> {
    wait_for("exactly one VMM to run the guest", limit, async || {
        let running = cluster.running_instances(watch.vm_id()).await;
        match running.len() {
            1 => Ok(Some(())),
            _ => Err(anyhow!("{running:?}")),
        }
    })
    .await?;
    watch.check()
}

/// Waits until the guest has verified all of its memory: both the part that it rewrites and the part that it filled
/// once.
pub async fn verifies_all(cluster: &Cluster, watch: &Watch, limit: Duration) -> Result<()> {
    let is_done = |line: &Line| *line == Line::FillVerified;
    let fill = ask_guest(cluster, watch, "verify-fill", limit, is_done);
    tokio::try_join!(fill, watch.verifies_again(limit))?;
    watch.check()
}

/// Types a command on a running guest's console, and waits for the guest's answer.
pub async fn ask_guest(
    cluster: &Cluster,
    watch: &Watch,
    command: &str,
    limit: Duration,
    is_answer: impl Fn(&Line) -> bool,
) -> Result<Line> {
    let running = cluster.running_instances(watch.vm_id()).await;
    let (runner, mark) = (running.first().context("no VMM runs the guest")?, watch.mark());
    let _console = vmm::type_line(&runner.socket, command).await?;
    let what = format!("the guest's answer to `{command}`");
    Ok(watch.await_line_since(mark, &what, limit, is_answer).await?.line)
}

/// Waits until no state file is left. Unsealed files and loaded files must both be deleted.
pub async fn nothing_left(cluster: &Cluster, limit: Duration) -> Result<()> {
    let dir = cluster.storage().join("state");
    wait_for("the state files to be removed", limit, async || {
        let left = std::fs::read_dir(&dir)?.collect::<std::io::Result<Vec<_>>>()?;
        if left.is_empty() { Ok(Some(())) } else { bail!("{left:?}") }
    })
    .await
}
