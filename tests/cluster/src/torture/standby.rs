//! Strikes a fault-tolerant VM with one fault after another, each at a random instant while its standby is ready.
//!
//! The guest must never reboot, repeat a line of its output, forget a frame that it has sent, or lose its memory or a
//! record of its journal. The program must be in its [own network](crate::own_network).

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::process::Command;
use tokio::time::sleep;

use super::{Fault, Rng, STEP_TIMEOUT, Torture, VM, start_guest};
use crate::echo::{self, Peer};
use crate::migration::{Move, Victim};
use crate::{Cluster, Options, wait_for};

/// The primary is a [`Move`]'s source, and the standby its destination.
#[derive(Clone, Copy, Debug)]
enum Strike {
    Process(Fault),
    PrimaryHost,
    StandbyHost,
    /// The leader dies during the takeover.
    PrimaryThenLeader,
    /// The link loses the packets that match `tcp dport` (the syncs) or `tcp sport` (their acknowledgements).
    Link(&'static str),
}

const STRIKES: [Strike; 12] = [
    Strike::Process(Fault::Kill(Victim::SourceVmm)),
    Strike::Process(Fault::Kill(Victim::DestinationVmm)),
    Strike::Link("dport"),
    Strike::Process(Fault::Stop(Victim::DestinationVmm)),
    Strike::PrimaryThenLeader,
    Strike::PrimaryHost,
    Strike::Process(Fault::Kill(Victim::Leader)),
    Strike::Process(Fault::Kill(Victim::SourceAgent)),
    Strike::Process(Fault::Kill(Victim::DestinationAgent)),
    Strike::Process(Fault::Stop(Victim::SourceVmm)),
    Strike::StandbyHost,
    Strike::Link("sport"),
];

/// Runs `bell vm protect`, which also ends the pause after a lost standby. Returns the nodes of both VMMs.
pub async fn protect(cluster: &Cluster, vm: &str) -> Result<Move> {
    let shown = cluster.bell().json(&["vm", "protect", vm]).await?;
    let node = |name: &serde_json::Value| cluster.number_of(name.as_str().unwrap_or_default());
    let vm_id = shown["id"].as_str().context("the VM has no ID")?.to_owned();
    Ok(Move { home: node(&shown["node"])?, to: node(&shown["standby"]["node"])?, vm_id })
}

async fn nft(command: &str) -> Result<()> {
    let status = Command::new("/usr/sbin/nft").arg(command).status().await;
    ensure!(status.context("start nft; install nftables")?.success(), "`nft {command}` has failed");
    Ok(())
}

impl Torture {
    async fn strike_standby(&mut self, strike: Strike, rng: &mut Rng) -> Result<()> {
        self.cluster.wait_whole().await?;
        let at = protect(&self.cluster, VM).await?;
        let mut random_ms = |end| Duration::from_millis(rng.below(end));
        sleep(random_ms(300)).await;
        let loses_primary = match strike {
            Strike::Process(fault) => {
                let struck = fault.strike(&mut self.cluster, &at, None).await?;
                sleep(random_ms(1 + fault.lasts_ms(1_500))).await;
                struck.heal(&mut self.cluster, None).await?;
                fault == Fault::Kill(Victim::SourceVmm)
            }
            Strike::PrimaryThenLeader => {
                at.kill(&mut self.cluster, Victim::SourceVmm).await?;
                sleep(random_ms(200)).await;
                at.kill(&mut self.cluster, Victim::Leader).await?
            }
            Strike::Link(port) => {
                let rule = format!("type filter hook input priority 0; tcp {port} 7420-7483 drop");
                nft(&format!("table inet cut {{ chain cut {{ {rule}; }}; }}")).await?;
                sleep(random_ms(1_500)).await;
                nft("delete table inet cut").await?;
                false
            }
            Strike::PrimaryHost => {
                self.cluster.node(at.home).power_off();
                true
            }
            Strike::StandbyHost => {
                self.cluster.node(at.to).power_off();
                false
            }
        };
        let home = if loses_primary { at.to } else { at.home };
        let is_home = async || Ok((self.cluster.home_of(VM).await? == home).then_some(()));
        wait_for("the VM to run on the surviving node", STEP_TIMEOUT, is_home).await?;
        self.watch.ticks_on(STEP_TIMEOUT).await?;
        match strike {
            Strike::PrimaryHost => self.cluster.node(at.home).power_on()?,
            Strike::StandbyHost => self.cluster.node(at.to).power_on()?,
            _ => self.cluster.ensure_running()?,
        }
        self.is_well().await?;
        ensure!(self.watch.record().boots() == 1, "the guest has rebooted");
        Ok(())
    }
}

/// Runs the rounds, which take the faults in turn. Each round prints a line on standard error.
pub async fn run(seed: u64, rounds: usize) -> Result<()> {
    eprintln!("seed {seed}");
    let cluster = Cluster::start(Options { manage_networks: false, ..Options::default() }).await?;
    cluster.bell().text(&["cluster", "set", "--quarantine-after", "0"]).await?;
    let (guest, watch) = start_guest(&cluster, echo::answering).await?;
    let peer = Peer::start()?;
    let (mut torture, mut rng) = (Torture { files: None, cluster, guest, watch }, Rng::new(seed));
    for (number, strike) in (1..=rounds).zip(STRIKES.into_iter().cycle()) {
        let (started, mark) = (Instant::now(), torture.watch.mark());
        let outcome = async {
            torture.strike_standby(strike, &mut rng).await?;
            peer.replies(Instant::now(), 2).await?;
            peer.check()
        };
        outcome.await.with_context(|| format!("round {number} of seed {seed}: {strike:?}"))?;
        let ticks = Vec::from_iter(torture.watch.record().ticks(mark));
        let silence = ticks.windows(2).map(|it| it[1].at - it[0].at).max().unwrap_or_default();
        eprintln!("{number:4}  {strike:?}: silent for {silence:.2?} ({:.1?})", started.elapsed());
    }
    torture.finish()
}
