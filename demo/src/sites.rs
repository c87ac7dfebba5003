//! Clusters that are paired as sites over a [`Wan`].

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bellwether_proto::v1;
use bellwether_proto::v1::replications_client::ReplicationsClient;
use tokio_stream::StreamExt;
use tonic::transport::Channel;

use crate::lines::Line;
use crate::wan::{Shape, Wan};
use crate::watch::NODES_PER_SITE;
use crate::{Cluster, Watch, wait_for};

/// Pairs two clusters as sites, each named after its cluster. They become ends 0 and 1 of the returned link, and have
/// no other route to each other.
pub async fn pair(sites: [&Cluster; 2], shape: Shape) -> Result<Wan> {
    let [first, second] = sites;
    let mut wan = Wan::new(shape);
    let invite = with_addresses(&mut wan, 1, second, &["site", "invite", first.name()])?;
    let invitation = second.bell().json(&as_words(&invite)).await?;
    let token = invitation["token"].as_str().context("`bell site invite` printed no token")?;
    let pair = with_addresses(&mut wan, 0, first, &["site", "pair", second.name(), token])?;
    first.bell().text(&as_words(&pair)).await?;
    Ok(wan)
}

fn with_addresses(
    wan: &mut Wan,
    end: usize,
    site: &Cluster,
    words: &[&str],
) -> Result<Vec<String>> {
    let mut words: Vec<String> = words.iter().map(|&word| word.to_owned()).collect();
    for node in site.nodes() {
        words.push(format!("--address={}", wan.expose(end, node.join_port())?));
    }
    Ok(words)
}

fn as_words(words: &[String]) -> Vec<&str> {
    words.iter().map(String::as_str).collect()
}

/// Follows a VM at both sites. Its [`Watch::check`] also fails if the VM ever ran at both.
pub fn watch(sites: [&Cluster; 2], vm_id: &str) -> Watch {
    let mut runtime_dirs = Vec::new();
    for (index, site) in sites.into_iter().enumerate() {
        for (node, dir) in site.runtime_dirs() {
            runtime_dirs.push((index * NODES_PER_SITE + node, dir));
        }
    }
    Watch::start(runtime_dirs, vm_id)
}

/// A replication, as one site sees it.
pub async fn replication(site: &Cluster, name: &str) -> Result<v1::Replication> {
    let list = |channel: Channel| async move {
        let request = v1::ListReplicationsRequest { name: name.to_owned() };
        ReplicationsClient::new(channel).list_replications(request).await
    };
    let found = site.admin().ask_over(list).await?.replications.pop();
    found.with_context(|| format!("{} has no replication {name}", site.name()))
}

/// The recovery points that a site holds, the oldest first.
pub async fn points(site: &Cluster, name: &str) -> Result<Vec<v1::RecoveryPoint>> {
    let list = |channel: Channel| async move {
        let request = v1::ReplicationRequest { name: name.to_owned() };
        ReplicationsClient::new(channel).list_recovery_points(request).await
    };
    Ok(site.admin().ask_over(list).await?.collect::<Result<Vec<_>, _>>().await?)
}

/// Waits until a site is the replica, and has a recovery point that was taken after this call began.
pub async fn caught_up(replica: &Cluster, name: &str, timeout: Duration) -> Result<()> {
    let started = Instant::now();
    wait_for(&format!("a new point of {name} at {}", replica.name()), timeout, async || {
        let waited = started.elapsed();
        let now = replication(replica, name).await?;
        let is_new = now.achieved_rpo_ms.is_some_and(|age| Duration::from_millis(age) < waited);
        ensure!(now.role == "replica" && now.state == "receiving" && is_new, "{now:?}");
        Ok(Some(()))
    })
    .await
}

/// Waits until the test guest boots and reads the journal on its disk, considering only output after the first `mark`
/// lines. Returns the number of the journal's newest record, or an error if the journal is damaged.
pub async fn recovered(watch: &Watch, mark: usize, timeout: Duration) -> Result<u64> {
    let is_scan = |line: &Line| matches!(line, Line::Disk { .. });
    let scan =
        watch.await_line_since(mark, "the guest to read its journal", timeout, is_scan).await?;
    match scan.line {
        Line::Disk { last, bad: 0, .. } => Ok(last),
        damaged => anyhow::bail!("broken promise: the guest found {damaged:?}"),
    }
}

/// Returns how much of the guest's running time is lost if its recovered disk journal ends with record number `last`.
/// That is the time from record `last` to the newest record that the guest acknowledged before `mark`. Returns `None`
/// if `watch` saw no record numbered `last` or lower.
pub fn lost_time(watch: &Watch, mark: usize, last: u64) -> Option<Duration> {
    let record = watch.record();
    let mut newest_at = None;
    for entry in record.lines[..mark].iter().rev() {
        let Line::Journal(seq) = entry.line else { continue };
        let newest = *newest_at.get_or_insert(entry.at);
        if seq <= last {
            return Some(newest - entry.at);
        }
    }
    None
}
