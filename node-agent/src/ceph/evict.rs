//! Watches a lost node on the storage, and blocklists its Ceph clients.
//!
//! The `ceph` processes start and connect during the watch, so that the eviction itself only waits for the monitors'
//! commit. An MDS that sees the blocklist entry ends the client's session. Other clients can use that client's files
//! only once they have the OSD map that contains the entry.
//!
//! The watched files are on the default storage, which need not be on Ceph.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_agent_core::quiet::{EvictionWatch, Silence};
use bellwether_broker::fs::{self, Open};
use bellwether_claim::ownership::write_like_a_holder;
use bellwether_claim::{claim_path, record};
use bellwether_proto::v1;
use bellwether_types::NodeId;

use futures::FutureExt;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

use super::probe::Probe;
use super::{BLOCKLIST_S, Ceph};
use crate::heartbeat::heartbeat_dir;
use crate::wire;

const CLIENTS_MAX: usize = 16;
const VMS_MAX: usize = 4_096;
const QUIET_MAX_MS: u64 = 600_000;
/// Roughly how many times a lost node's heartbeat and claims are read before the node counts as silent.
const ROUNDS: u32 = 20;
/// The most bytes that are read from a file. This exceeds the size of a heartbeat or a claim.
const FILE_BYTES_MAX: u64 = 8_192;
/// How many times the MDS is made to flush its journal after an eviction. The successors of the VMs wait for their claims
/// in turn, so each VM adds some.
const FLUSHES: u32 = 40;
const FLUSHES_PER_VM: usize = 5;
const FLUSH_INTERVAL: Duration = Duration::from_millis(50);

const STALLED: &str = "the storage is too slow for this node to tell whether the other one writes";

/// A watched file cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read `{}`: {source}", path.display())]
pub(super) struct Unreadable {
    path: PathBuf,
    source: io::Error,
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>, Unreadable> {
    let mut bytes = Vec::new();
    // `fs::open` bypasses the page cache of ceph-fuse. That cache can miss another host's writes to the file,
    // which would make a live node look silent.
    let file = fs::open(path, Open::read());
    match file.and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Unreadable { path: path.to_owned(), source: error })
        }
        _ => Ok(bytes),
    }
}

/// Where an eviction reads and writes.
struct Places {
    /// The default storage, which has the heartbeats and the claims.
    storage: PathBuf,
    is_on_ceph: bool,
    probe_dir: PathBuf,
}

impl Ceph {
    pub(super) async fn evict(&self, request: v1::EvictRequest) -> Result<v1::EvictReply, Status> {
        let places = self.admit(&request)?;
        let files =
            request.watch.as_ref().map(|it| watched_files(&places.storage, it)).transpose()?;
        let quiet_ms = request.watch.as_ref().map_or(0, |it| it.quiet_ms);
        let vms = request.watch.as_ref().map_or(0, |it| it.vm_ids.len());
        if let Some(evicted) = self.evict_if_gone(&request).await? {
            tokio::spawn(hasten_recovery(self.probe.clone(), places.probe_dir, vms));
            return Ok(v1::EvictReply { alive: false, evicted });
        }
        if request.watch.as_ref().is_some_and(|it| it.is_online) {
            return Ok(v1::EvictReply { alive: true, evicted: vec![] });
        }
        let command = self.command();
        let prepare =
            async { tokio::try_join!(command.connect(), command.sessions_of(&request.clients)) };
        let prepare = prepare.fuse();
        tokio::pin!(prepare);
        let mut prepared = None;
        if let (Some(files), Some(watched)) = (files, &request.watch) {
            let mut watch = Watch::new(self, &places, NodeId(watched.node), files, quiet_ms);
            // Keep watching the lost node until the `ceph` processes have connected, so that the eviction never relies
            // on an old observation of its silence.
            loop {
                let round = watch.round();
                tokio::pin!(round);
                let silence = loop {
                    tokio::select! {
                        ready = &mut prepare => prepared = Some(ready.map_err(unavailable)?),
                        silence = &mut round => break silence?,
                    }
                };
                match silence {
                    Silence::Alive => return Ok(v1::EvictReply { alive: true, evicted: vec![] }),
                    Silence::Stalled => return Err(Status::unavailable(STALLED)),
                    Silence::Silent if prepared.is_some() => break,
                    Silence::Silent | Silence::Undecided => {}
                }
            }
        }
        let (connected, sessions) = match prepared {
            Some(prepared) => prepared,
            None => prepare.await.map_err(unavailable)?,
        };
        let addresses: Vec<&str> = sessions.iter().map(|(_, address)| address.as_str()).collect();
        let blocklisted = command.blocklist(connected, &addresses, BLOCKLIST_S).await;
        blocklisted.map_err(unavailable)?;
        if !addresses.is_empty() {
            tracing::warn!(?addresses, "blocklisted the Ceph clients of a lost node");
            tokio::spawn(hasten_recovery(self.probe.clone(), places.probe_dir, vms));
        }
        Ok(v1::EvictReply { alive: false, evicted: sessions.iter().map(|(id, _)| *id).collect() })
    }

    /// On managed Ceph, evicts a host that has left the storage network. Its files cannot be watched, because Ceph stalls
    /// without its daemons.
    async fn evict_if_gone(&self, request: &v1::EvictRequest) -> Result<Option<Vec<u64>>, Status> {
        let (Some(managed), Some(watch)) = (&self.managed, &request.watch) else { return Ok(None) };
        if self.managed_conf().is_none() {
            return Ok(None);
        }
        let evicted = managed.evict_if_gone(watch, &request.clients).await;
        evicted.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Checks that this node can carry out the eviction.
    fn admit(&self, request: &v1::EvictRequest) -> Result<Places, Status> {
        if request.clients.len() > CLIENTS_MAX {
            return Err(Status::invalid_argument(format!("more than {CLIENTS_MAX} clients")));
        }
        let known = self.known.lock();
        let status = known.status().filter(|it| it.can_evict && it.fsid == request.fsid);
        let is_on_ceph = known.is_default_on_ceph();
        let places = known.storages.first().cloned().zip(known.probe_dir());
        match status.zip(places) {
            Some((own, _)) if own.clients.iter().any(|id| request.clients.contains(id)) => {
                Err(Status::failed_precondition("this node uses that Ceph client itself"))
            }
            Some((_, (storage, probe_dir))) => Ok(Places { storage, is_on_ceph, probe_dir }),
            None => Err(Status::failed_precondition(
                "this node cannot evict clients of that Ceph cluster; run `bell cluster validate`",
            )),
        }
    }
}

/// Makes the MDS flush its journal repeatedly. The evicted client's files stay blocked until the MDS has journalled
/// their recovery, and the MDS normally flushes only every 5 s.
async fn hasten_recovery(probe: Probe, probe_dir: PathBuf, vms: usize) {
    for _ in 0..FLUSHES as usize + FLUSHES_PER_VM * vms {
        let _only_slower = timeout(FLUSH_INTERVAL * FLUSHES, probe.touch(&probe_dir)).await;
        sleep(FLUSH_INTERVAL).await;
    }
}

fn unavailable(error: impl std::error::Error) -> Status {
    Status::unavailable(error.to_string())
}

fn watched_files(storage: &Path, watch: &v1::EvictionWatch) -> Result<Vec<PathBuf>, Status> {
    if watch.vm_ids.len() > VMS_MAX || !(1..=QUIET_MAX_MS).contains(&watch.quiet_ms) {
        let limits = format!("a watch has at most {VMS_MAX} VMs and lasts 1 to {QUIET_MAX_MS} ms");
        return Err(Status::invalid_argument(limits));
    }
    let mut files = vec![heartbeat_dir(storage).join(watch.node.to_string())];
    for vm in &watch.vm_ids {
        files.push(claim_path(storage, wire::vm_id(vm)?));
    }
    Ok(files)
}

/// Whether `content` is a claim that a successor on another node has written. A claim on NFS is taken over before the
/// eviction frees the disks on Ceph. Each attempt rewrites it, which must not count as a sign of life of `watched`.
fn is_claimed_elsewhere(content: &[u8], watched: NodeId) -> bool {
    record::current(content).is_some_and(|(slot, _)| slot.claimed && slot.record.node != watched)
}

struct Watch<'a> {
    ceph: &'a Ceph,
    places: &'a Places,
    node: NodeId,
    files: Vec<PathBuf>,
    quiet: EvictionWatch,
    interval: Duration,
    begun: Instant,
    next_round: Instant,
}

impl<'a> Watch<'a> {
    fn new(
        ceph: &'a Ceph,
        places: &'a Places,
        node: NodeId,
        files: Vec<PathBuf>,
        quiet_ms: u64,
    ) -> Self {
        let (quiet, begun) = (EvictionWatch::new(quiet_ms), Instant::now());
        let interval = Duration::from_millis(quiet_ms) / ROUNDS;
        Self { ceph, places, node, files, quiet, interval, begun, next_round: begun }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Writes to the storage that has the watched files.
    async fn test_write(&self) -> io::Result<()> {
        if self.places.is_on_ceph {
            return self.ceph.probe.write(&self.places.probe_dir).await;
        }
        let storage = self.places.storage.clone();
        tokio::task::spawn_blocking(move || write_like_a_holder(&storage)).await?
    }

    /// Runs one round of checking whether the node to be evicted is silent. Reads every watched file, and makes a test
    /// write to see whether the storage responds to this node.
    async fn round(&mut self) -> Result<Silence, Status> {
        // Time these reads and the write from when they were due, so that a delay on this node counts like a stall of
        // the storage.
        let begun = self.next_round;
        sleep_until(begun).await;
        let prompt = Duration::from_millis(self.quiet.prompt_ms());
        let read_max = if self.places.is_on_ceph { self.interval / 2 } else { prompt };
        let (contents, written) = tokio::join!(
            self.ceph.contents.all(&self.files, read_max),
            timeout(prompt, self.test_write()),
        );
        // Only on CephFS does a dead client block reads.
        if !self.places.is_on_ceph && contents.iter().any(Option::is_none) {
            return Ok(Silence::Stalled);
        }
        let Ok(written) = written else { return Ok(Silence::Stalled) };
        written.map_err(|error| {
            Status::unavailable(format!("this node cannot write to the storage: {error}"))
        })?;
        let now_ms = self.now_ms();
        for (file, content) in contents.into_iter().enumerate() {
            if let Some(content) = content.transpose().map_err(unavailable)?
                && !is_claimed_elsewhere(&content, self.node)
            {
                self.quiet.saw(file, content, now_ms);
            }
        }
        self.next_round = Instant::now().max(begun + self.interval);
        let begun_ms = u64::try_from((begun - self.begun).as_millis()).unwrap_or(u64::MAX);
        Ok(self.quiet.judge(begun_ms, now_ms))
    }
}

#[cfg(test)]
mod tests {
    use bellwether_claim::ClaimRecord;
    use bellwether_types::{BootId, Epoch, VmId};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn a_successors_write_to_a_claim_is_no_sign_of_life_of_the_lost_node() {
        let holder = ClaimRecord {
            vm_id: VmId::from_uuid(Uuid::from_u128(5)),
            epoch: Epoch(4),
            node: NodeId(2),
            boot_id: BootId::from_uuid(Uuid::from_u128(6)),
            nonce: 7,
        };
        let mut file = record::unclaimed_file(&holder);
        let (slot, index) = record::current(&file).unwrap();
        let (slot, index) = slot.succeed(index, holder);
        let start = usize::try_from(record::SLOT_OFFSETS[index]).unwrap();
        file[start..start + record::SLOT].copy_from_slice(&slot.encode());
        assert!(is_claimed_elsewhere(&file, NodeId(1)));
        assert!(!is_claimed_elsewhere(&file, NodeId(2)));
        assert!(!is_claimed_elsewhere(b"a heartbeat", NodeId(1)));
    }
}
