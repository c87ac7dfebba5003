//! The time from a failure until the guest answers a peer on its network again.

use std::time::Instant;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::echo::Peer;
use bellwether_cluster_tests::measure::median;
use bellwether_cluster_tests::report::Goal::AtMost;
use bellwether_cluster_tests::report::Report;
use bellwether_cluster_tests::torture::standby::protect;
use bellwether_cluster_tests::{Cluster, wait_for};
use serde_json::json;

use super::VM;
use crate::compare::bellwether::socket_on;
use crate::compare::serial::{Channel, Serial};
use crate::workload::{ANSWER_TIME, Workload};

pub async fn measure(
    cluster: &mut Cluster,
    id: &str,
    workload: &Workload,
    turns: usize,
    report: &mut Report,
) -> Result<()> {
    let peer = Peer::start()?;
    let (mut killed, mut lost, mut booted) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..turns {
        let home = protect(cluster, VM).await?.home;
        let kill = |cluster: &mut Cluster| _ = cluster.kill_vmm(home, id);
        killed.push(silence_s(cluster, &peer, kill).await?);
        protect(cluster, VM).await?;
        lost.push(lose_host(cluster, &peer).await?);
    }
    peer.check()?;
    cluster.bell().text(&["vm", "unprotect", VM]).await?;
    let socket = socket_on(cluster, id, cluster.home_of(VM).await?, &[]).await?;
    Serial::attach(Channel::Vmm(socket)).await?.verify(workload).await?;
    for _ in 0..turns {
        booted.push(lose_host(cluster, &peer).await?);
    }
    ensure!(peer.check().is_err(), "the peer has not noticed that the guest has rebooted");
    let details = json!({ "each_s": killed });
    report.add("silence_after_a_killed_vmm_s", median(killed), AtMost(0.3), details);
    let details = json!({ "protected_s": lost, "unprotected_s": booted });
    let ratio = median(lost) / median(booted);
    report.add("silence_after_a_lost_host_against_a_boot", ratio, AtMost(1.0), details);
    Ok(())
}

async fn lose_host(cluster: &mut Cluster, peer: &Peer) -> Result<f64> {
    let home = cluster.home_of(VM).await?;
    // An election would be part of some measurements and not of others.
    if cluster.leader().await? == home {
        cluster.node(home).kill_controller();
        let is_elected = async || Ok((cluster.leader().await? != home).then_some(()));
        wait_for("another leader", ANSWER_TIME, is_elected).await?;
        cluster.ensure_running()?;
        cluster.wait_whole().await?;
    }
    let silence = silence_s(cluster, peer, |cluster| cluster.node(home).power_off()).await?;
    cluster.node(home).power_on()?;
    cluster.wait_whole().await?;
    Ok(silence)
}

/// The longest gap between two replies around a failure.
async fn silence_s(
    cluster: &mut Cluster,
    peer: &Peer,
    fail: impl FnOnce(&mut Cluster),
) -> Result<f64> {
    /// These take about a second, so the work of the previous step has ended.
    const STEADY_REPLIES: usize = 100;
    let home = cluster.home_of(VM).await?;
    let since = peer.replies(Instant::now(), STEADY_REPLIES).await?[STEADY_REPLIES - 1].asked_at;
    fail(cluster);
    let until = peer.replies(Instant::now(), 1).await?[0].at;
    ensure!(cluster.home_of(VM).await? != home, "the VM has not failed over");
    Ok(peer.longest_gap(since..=until).as_secs_f64())
}
