//! The node's heartbeat on the shared storage, and the handover of its VMs when it is isolated from the controllers.
//! The node also reads the heartbeats of other nodes, in the two cases shown below.
//!
//! ```text
//!   renewal --pulse--> session --every 1 s--> <storage>/heartbeats/<node>
//!                                                     | unreachable nodes': read and reported when the leader asks
//!                                                     | all other nodes': read when no controller answers
//!                                                     v
//!                                        Isolation: InTouch, Blind, NoQuorum, CutOff
//!                                                     | cut off for handover_after_ms
//!                                                     v
//!                              each VM: Seal -> HandOver (claim) -> its VMM ends, the locks are free
//! ```
//!
//! Storage I/O runs on separate threads, so hung storage delays only the detection of isolation. On CephFS, reading a
//! dead node's heartbeat blocks until that node is evicted, so a read must never hold up this node's own write or
//! another read.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellwether_agent_core::{
    AgentCommand, Connectivity, Isolation, Observation, Pulse, Stamp, Stamped,
};
use bellwether_broker::fs::{self, Open};
use bellwether_proto::v1;
use bellwether_types::{BootId, Epoch, NodeId, VmId, VmState};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

use crate::clock;
use crate::lookups::Lookups;
use crate::node::Node;
use crate::owner::{Command, Details};
use crate::registry::Registry;
use crate::session::Access;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for writing a heartbeat. If the write takes longer, the storage counts as unreachable.
const STORAGE_MAX: Duration = Duration::from_secs(5);
/// The timeout for reading another node's heartbeat. The result of a slower read is collected in a later round.
const READ_MAX: Duration = Duration::from_millis(400);
/// A heartbeat is one write of this many bytes, padded with spaces.
const HEARTBEAT_BYTES: usize = 512;
/// The maximum number of entries that are listed from the storage's heartbeat directory, which has one file per node.
const NODES_MAX: usize = 10_000;
/// The delay before a failed handover is retried.
const HANDOVER_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The record that a node writes to the storage every second.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Heartbeat {
    /// Increases with every write in one boot, even across restarts of the agent.
    beat: u64,
    node: NodeId,
    boot_id: BootId,
    /// The latest pulse that the node received.
    pulse: Option<Pulse>,
    /// The number of VMs under the lease arbiter that have not been observed paused.
    #[serde(default)]
    leased_running: u32,
    /// A copy of `beat`. If the two differ, the read overlapped a write.
    end: u64,
}

/// Where the nodes of a cluster write their heartbeats.
pub fn heartbeat_dir(storage: &Path) -> PathBuf {
    storage.join("heartbeats")
}

/// Writes heartbeats for as long as the agent runs, and hands VMs over when it has to.
pub struct HeartbeatTask {
    node: Arc<Node>,
    registry: Arc<Registry>,
    /// How long the node must be cut off before it hands its VMs over; `None` for never.
    handover_after: Option<Duration>,
    isolation: Isolation,
    verdict: Connectivity,
    beat: u64,
    /// The VMs that were handed over since this node last reached a controller.
    done: BTreeSet<(VmId, Epoch)>,
    handing_over: Option<JoinHandle<BTreeSet<(VmId, Epoch)>>>,
    /// Why the last heartbeat failed.
    fault: String,
    /// When the last successful write began or, before the first one, when this task started.
    taken: Stamp,
    /// A write that the storage has not answered yet. No other is started meanwhile.
    pending: Option<Pending>,
    peers: Peers,
}

/// A write in a thread that the storage may block, and when it began.
type Pending = (Stamp, JoinHandle<io::Result<()>>);

/// The result of reading other nodes' heartbeats.
#[derive(PartialEq, Eq, Debug, Default)]
struct PeerHeartbeats {
    /// The highest pulse in the heartbeats that were read.
    pulse: Option<Pulse>,
    /// The heartbeats that the leader has asked for.
    beats: Vec<v1::Beat>,
}

/// Which nodes' heartbeats to read.
enum Readers {
    /// Only the heartbeats that the leader has asked for.
    Watched(Vec<NodeId>),
    /// The heartbeats of all nodes. This is used when no controller answers, because another node's heartbeat may show
    /// that a quorum exists.
    All,
}

impl HeartbeatTask {
    pub fn new(node: Arc<Node>, registry: Arc<Registry>, handover_after: Option<Duration>) -> Self {
        Self {
            node,
            registry,
            handover_after,
            isolation: Isolation::default(),
            verdict: Connectivity::InTouch,
            // Start the heartbeat counter at the uptime in milliseconds. That exceeds the counter of any earlier agent
            // of this boot, because that agent started the same way and added at most 1 per second.
            beat: clock::now().boot_ns / 1_000_000,
            done: BTreeSet::new(),
            handing_over: None,
            fault: String::new(),
            taken: clock::now(),
            pending: None,
            peers: Peers::new(),
        }
    }

    pub async fn run(mut self) {
        let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            // Skip this round if the node has not registered since it booted: it does not know the storage, and has
            // no VMs to hand over.
            let Some(storage) = self.node.session.storage() else { continue };
            let verdict = self.look(&storage).await;
            self.tell(verdict);
            if let (Connectivity::CutOff { for_ns }, Some(after)) = (verdict, self.handover_after)
                && Duration::from_nanos(for_ns) >= after
            {
                self.hand_over(&storage).await;
            }
        }
    }

    async fn look(&mut self, storage: &Path) -> Connectivity {
        let (begun, mut writing) = match self.pending.take() {
            Some(pending) => pending,
            None => (clock::now(), self.begin(storage)),
        };
        let readers = if self.node.session.is_in_touch() {
            Readers::Watched(self.node.session.watched())
        } else {
            Readers::All
        };
        let dir = heartbeat_dir(storage);
        let (written, observation) = tokio::join!(
            tokio::time::timeout(STORAGE_MAX, &mut writing),
            self.peers.look(&dir, self.node.id, &readers, READ_MAX),
        );
        let observation = match written {
            Ok(Ok(written)) => written.map(|()| observation).map_err(|error| error.to_string()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => {
                self.pending = Some((begun, writing));
                Err(format!("timed out after {} s", STORAGE_MAX.as_secs()))
            }
        };
        let (problem, beats) = match &observation {
            Ok(observation) => {
                self.taken = begun;
                (None, observation.beats.clone())
            }
            Err(fault) => (Some(fault.clone()), Vec::new()),
        };
        self.node.session.note_access(Access { taken: self.taken, problem, beats });
        let pulse = observation
            .map(|observation| observation.pulse)
            .map_err(|fault| self.note_fault(storage, fault));
        let (contact, silent_ms) = self.node.session.contact();
        self.isolation.look(clock::now(), contact, silent_ms.saturating_mul(1_000_000), pulse)
    }

    fn begin(&mut self, storage: &Path) -> JoinHandle<io::Result<()>> {
        self.beat += 1;
        let outrunning = |(_, seen): &(VmId, Observation)| seen.outruns_a_lease();
        let leased_running =
            self.node.status_cache.all().iter().filter(|it| outrunning(it)).count();
        let ours = Heartbeat {
            beat: self.beat,
            node: self.node.id,
            boot_id: self.node.boot_id,
            pulse: self.node.session.pulse(),
            leased_running: u32::try_from(leased_running).unwrap_or(u32::MAX),
            end: self.beat,
        };
        let path = heartbeat_dir(storage).join(ours.node.to_string());
        tokio::task::spawn_blocking(move || write(&path, &ours))
    }

    fn note_fault(&mut self, storage: &Path, fault: String) {
        if self.fault != fault {
            let dir = heartbeat_dir(storage);
            tracing::warn!(dir = %dir.display(), fault, "cannot update the storage heartbeat");
            self.fault = fault;
        }
    }

    /// Records the node's connectivity, and logs it if it has changed.
    fn tell(&mut self, verdict: Connectivity) {
        let old = std::mem::replace(&mut self.verdict, verdict);
        if std::mem::discriminant(&old) == std::mem::discriminant(&verdict) {
            return;
        }
        let after = self.handover_after.map(|after| after.as_secs());
        match verdict {
            Connectivity::InTouch => tracing::info!("a controller is reachable again"),
            Connectivity::Blind => {
                tracing::warn!("the controllers and the shared storage are both unreachable")
            }
            Connectivity::NoQuorum => tracing::warn!(
                "no controller is reachable, and storage heartbeats show no sign of a quorum; VMs keep \
                 running"
            ),
            Connectivity::CutOff { .. } => tracing::warn!(
                handover_after_s = after,
                "node is isolated: only other nodes reach the controllers; if this persists, its VMs \
                 will be handed over with their memory, unless failover is suspended"
            ),
        }
    }

    async fn hand_over(&mut self, storage: &Path) {
        match self.handing_over.take() {
            Some(task) if !task.is_finished() => {
                self.handing_over = Some(task);
                return;
            }
            Some(task) => self.done = task.await.unwrap_or_default(),
            None => {}
        }
        let mut done = std::mem::take(&mut self.done);
        let (node, registry) = (Arc::clone(&self.node), Arc::clone(&self.registry));
        let storage = storage.to_owned();
        self.handing_over = Some(tokio::spawn(async move {
            if !hand_over_all(&node, &registry, &storage, &mut done).await {
                tokio::time::sleep(HANDOVER_RETRY_DELAY).await;
            }
            done
        }));
    }
}

/// Hands over every VM that is running or sealed here. Returns false if any VM could not be handed over.
async fn hand_over_all(
    node: &Node,
    registry: &Registry,
    storage: &Path,
    done: &mut BTreeSet<(VmId, Epoch)>,
) -> bool {
    let mut is_done = true;
    for (vm, seen) in node.status_cache.all() {
        // A node that reaches a controller again needs no handover. The VMs that were already sealed are reported to
        // the controllers, which resume them.
        if node.session.is_in_touch() {
            return true;
        }
        let is_due = matches!(seen.state, VmState::Running | VmState::Saved);
        if !is_due || done.contains(&(vm, seen.epoch)) || node.session.is_handover_held(vm) {
            continue;
        }
        match hand_over(node, registry, vm, seen.epoch, storage).await {
            Ok(()) => drop(done.insert((vm, seen.epoch))),
            Err(status) => {
                is_done = false;
                let reason = status.message();
                tracing::error!(vm_id = %vm, epoch = %seen.epoch, reason, "VM handover failed");
            }
        }
    }
    is_done
}

async fn hand_over(
    node: &Node,
    registry: &Registry,
    vm: VmId,
    epoch: Epoch,
    storage: &Path,
) -> Result<(), tonic::Status> {
    let (term, boot) = (node.terms.highest(), node.boot_id);
    let give = |order, details| {
        let stamped = Stamped { term, task: None, epoch, boot, order };
        registry.order(vm, Command { stamped, details })
    };
    tracing::warn!(vm_id = %vm, %epoch, "VM handover started");
    give(AgentCommand::Seal, Details::Seal { storage: storage.to_owned(), compress: false })
        .await?;
    give(AgentCommand::HandOver, Details::Plain).await?;
    tracing::warn!(vm_id = %vm, %epoch, "VM handover complete: state sealed, locks released");
    Ok(())
}

/// Reads the heartbeats of other nodes.
struct Peers {
    listings: Lookups<Vec<NodeId>, io::Error>,
    heartbeats: Lookups<Option<Heartbeat>, io::Error>,
    /// The nodes that had a heartbeat when the directory was last listed.
    listed: Vec<NodeId>,
}

impl Peers {
    fn new() -> Self {
        Self { listings: Lookups::new(list), heartbeats: Lookups::new(read), listed: Vec::new() }
    }

    async fn look(
        &mut self,
        dir: &Path,
        own: NodeId,
        readers: &Readers,
        timeout: Duration,
    ) -> PeerHeartbeats {
        let nodes = match readers {
            Readers::Watched(nodes) => nodes,
            Readers::All => {
                let listing = self.listings.all(&[dir.to_owned()], timeout).await.pop();
                if let Some(Some(Ok(listed))) = listing {
                    self.listed = listed;
                }
                &self.listed
            }
        };
        let paths: Vec<PathBuf> =
            nodes.iter().filter(|it| **it != own).map(|it| dir.join(it.to_string())).collect();
        let found = self.heartbeats.all(&paths, timeout).await;
        // Skip heartbeats that are damaged or could not be read.
        let seen = found.into_iter().filter_map(|found| found?.ok()?);
        match readers {
            Readers::Watched(_) => {
                PeerHeartbeats { pulse: None, beats: seen.map(to_beat).collect() }
            }
            Readers::All => {
                PeerHeartbeats { pulse: seen.filter_map(|it| it.pulse).max(), beats: Vec::new() }
            }
        }
    }
}

fn list(dir: &Path) -> io::Result<Vec<NodeId>> {
    let entries = std::fs::read_dir(dir)?;
    let numbers =
        entries.take(NODES_MAX).filter_map(|it| it.ok()?.file_name().to_str()?.parse().ok());
    Ok(numbers.map(NodeId).collect())
}

fn to_beat(seen: Heartbeat) -> v1::Beat {
    v1::Beat {
        node: seen.node.0,
        boot_id: seen.boot_id.to_string(),
        count: seen.beat,
        leased_running: seen.leased_running,
    }
}

fn write(path: &Path, heartbeat: &Heartbeat) -> io::Result<()> {
    let mut bytes = serde_json::to_vec(heartbeat)?;
    bytes.resize(HEARTBEAT_BYTES - 1, b' ');
    bytes.push(b'\n');
    // Avoid an NFS delegation. If this node died holding one, other nodes would block when they read this file, and
    // their own heartbeat writes would block too.
    let open = |how: Open| fs::open(path, how.flags(libc_nofollow()));
    // Try without O_CREAT first. O_CREAT locks the directory, so it would wait behind a blocked read of another node's
    // heartbeat.
    let file = match open(Open::write()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => open(Open::write().create(0o600)),
        opened => opened,
    }?;
    file.write_all_at(&bytes, 0)?;
    file.sync_data()
}

/// Reads a heartbeat. Returns `None` if the read overlapped a write.
fn read(path: &Path) -> io::Result<Option<Heartbeat>> {
    // Reopen it each time, because NFS revalidates a file when it is opened.
    let file = fs::open(path, Open::read().flags(libc_nofollow()))?;
    let mut bytes = Vec::with_capacity(HEARTBEAT_BYTES);
    file.take(HEARTBEAT_BYTES as u64).read_to_end(&mut bytes)?;
    let heartbeat: Heartbeat = serde_json::from_slice(bytes.trim_ascii_end())?;
    Ok(Some(heartbeat).filter(|it| it.beat == it.end))
}

fn libc_nofollow() -> i32 {
    rustix::fs::OFlags::NOFOLLOW.bits().cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heartbeat(node: u64, beat: u64, ms: u64) -> Heartbeat {
        Heartbeat {
            beat,
            node: NodeId(node),
            boot_id: BootId::from_uuid(uuid::Uuid::from_u128(u128::MAX)),
            pulse: Some(Pulse { term: u64::MAX, ms }),
            leased_running: u32::MAX,
            end: beat,
        }
    }

    #[test]
    fn heartbeat_round_trips_at_a_fixed_size_and_a_torn_one_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("1");
        for beat in [u64::MAX, 7] {
            let ours = heartbeat(u64::MAX, beat, u64::MAX);
            write(&path, &ours).unwrap();
            assert_eq!(std::fs::metadata(&path).unwrap().len(), HEARTBEAT_BYTES as u64);
            assert_eq!(read(&path).unwrap(), Some(ours), "nothing of a longer one is left");
        }
        let torn = Heartbeat { end: 8, ..heartbeat(1, 7, 1) };
        write(&path, &torn).unwrap();
        assert_eq!(read(&path).unwrap(), None);
    }

    const LONG_TIMEOUT: Duration = Duration::from_secs(30);

    #[tokio::test]
    async fn highest_pulse_is_taken_from_other_nodes_heartbeats_only() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, mut peers) = (dir.path(), Peers::new());
        write(&dir.join("1"), &heartbeat(1, 1, 99)).unwrap();
        let observation = peers.look(dir, NodeId(1), &Readers::All, LONG_TIMEOUT).await;
        assert_eq!(observation, PeerHeartbeats::default(), "only our own");
        write(&dir.join("2"), &heartbeat(2, 1, 5)).unwrap();
        write(&dir.join("3"), &heartbeat(3, 1, 6)).unwrap();
        std::fs::write(dir.join("4"), "damaged").unwrap();
        let observation = peers.look(dir, NodeId(1), &Readers::All, LONG_TIMEOUT).await;
        assert_eq!(observation.pulse, Some(Pulse { term: u64::MAX, ms: 6 }));
        write(&dir.join("unmounted/1"), &heartbeat(1, 3, 1)).unwrap_err();
    }

    #[tokio::test]
    async fn a_connected_node_reads_only_the_heartbeats_that_the_leader_asks_for() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        write(&dir.join("2"), &heartbeat(2, 7, 5)).unwrap();
        write(&dir.join("3"), &heartbeat(3, 8, 6)).unwrap();
        let asked = Readers::Watched(vec![NodeId(3), NodeId(9)]);
        let observation = Peers::new().look(dir, NodeId(1), &asked, LONG_TIMEOUT).await;
        assert_eq!(observation.beats, [to_beat(heartbeat(3, 8, 6))], "9 has never written any");
    }
}
