//! This leader's in-memory status of the incoming streams. None of it is replicated.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bellwether_core::dr::{Replication, ReplicationId};
use bellwether_core::readiness::Status as Readiness;
use bellwether_proto::v1;
use bellwether_replica::Receiver;
use bellwether_types::VmId;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::points::point;
use super::rehearsal::untested;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::dr::find;

/// The link's rate is the average over this time.
const WINDOW_S: u64 = 10;

#[derive(Default)]
pub struct Incoming {
    entries: Mutex<BTreeMap<ReplicationId, Entry>>,
    /// A lock that is held from choosing an arriving VM's name and addresses until they are committed.
    pub(super) install_turn: Arc<tokio::sync::Mutex<()>>,
    /// The result of each replica's last readiness test, and the version of the replica that was tested.
    readiness: Mutex<BTreeMap<ReplicationId, (Version, Readiness)>>,
    /// The VMs that have failed a test since their cached one.
    outdated: Mutex<BTreeSet<VmId>>,
    /// Notified when a replica's readiness must be tested again.
    pub(super) changed: Notify,
}

/// Identifies what a readiness test has tested.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Version {
    generation: u64,
    /// A hash of the VM descriptions in the last point that this leader has received.
    fingerprint: Option<u64>,
}

/// The bytes that were received in one second.
struct Sample {
    second: u64,
    bytes: u64,
}

#[derive(Default)]
struct Entry {
    /// Dropping this sender ends the current stream.
    stream: Option<oneshot::Sender<()>>,
    term: u64,
    jobs: usize,
    newest: Newest,
    /// When this leader began to receive points without a gap.
    resumed_ms: Option<u64>,
    /// The date of a point that this leader has seen in the future. It stays wrong once the clock has passed it.
    misdated_ms: Option<u64>,
    fingerprint: Option<u64>,
    link_bytes: u64,
    recent: VecDeque<Sample>,
}

impl Entry {
    /// How old a point was at `then_ms`. An earlier leader whose clock was ahead may have dated it in the future. Its
    /// age is then unknown, so it counts as one from 1970 and meets no objective.
    fn age_ms(&mut self, point_ms: u64, then_ms: u64, now_ms: u64) -> u64 {
        if point_ms.saturating_sub(now_ms) > Receiver::SKEW_MS_MAX {
            self.misdated_ms = self.misdated_ms.max(Some(point_ms));
            return then_ms;
        }
        if self.misdated_ms == Some(point_ms) { then_ms } else { then_ms.saturating_sub(point_ms) }
    }
}

/// The newest point of a replica.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum Newest {
    #[default]
    Unknown,
    /// The replica's journal is being read to find the newest point.
    Asked,
    Absent,
    At(u64),
}

/// The status of a replica's incoming stream.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Reception {
    pub connected: bool,
    /// True only if the replica is known to have a point.
    pub has_point: bool,
    pub age_ms: Option<u64>,
    pub link_bytes: u64,
    pub link_bytes_per_s: u64,
}

pub fn status(controller: &Arc<Controller>, id: &str) -> Reception {
    let incoming = &controller.part::<Incoming>();
    if incoming.replace_newest(id, Newest::Unknown, Newest::Asked) {
        tokio::spawn(read_newest(Arc::clone(controller), id.to_owned()));
    }
    incoming.reception(id, controller.clock.now_ms())
}

/// How much a recovery that began at `begun_ms` loses with this point of the replica.
pub fn rpo_ms(controller: &Controller, id: &str, point: &v1::RecoveryPoint, begun_ms: u64) -> u64 {
    let point_ms = point.until_ms.max(point.at_ms);
    let now_ms = controller.clock.now_ms();
    controller.part::<Incoming>().with(id, |entry| entry.age_ms(point_ms, begun_ms, now_ms))
}

/// Reads the time of the newest point from the journal. A new leader has no other way to learn that time while the
/// other site is down and sends no stream.
async fn read_newest(controller: Arc<Controller>, id: ReplicationId) {
    let Ok(replication) = find(&controller, &id) else {
        return controller.part::<Incoming>().remove(&id);
    };
    let newest = match point(&controller, &replication, &v1::PointChoice::default()).await {
        Ok(point) => Newest::At(point.summary.map_or(0, |it| it.until_ms)),
        Err(error) if error.kind() == ErrorKind::NotFound => Newest::Absent,
        Err(_) => Newest::Unknown,
    };
    controller.part::<Incoming>().replace_newest(&id, Newest::Asked, newest);
}

impl Incoming {
    /// Clears this leader's in-memory state of all replicas, including their readiness, and ends all incoming streams.
    pub fn forget(&self) {
        self.entries.lock().clear();
        self.set_readiness(BTreeMap::new());
    }

    /// Whether the VMs of a replica's newest point would start at this site.
    pub fn readiness(&self, replica: &Replication) -> Readiness {
        let version = self.version(replica);
        let results = self.readiness.lock();
        match results.get(&replica.id) {
            Some((tested, result)) if *tested == version => result.clone(),
            _ => untested(),
        }
    }

    pub(super) fn set_readiness(&self, results: BTreeMap<ReplicationId, (Version, Readiness)>) {
        *self.readiness.lock() = results;
    }

    /// Discards the results of a replica's readiness tests.
    pub(super) fn retest(&self, replica: &Replication) {
        self.outdated.lock().extend(replica.vms.keys());
        self.readiness.lock().remove(&replica.id);
        self.changed.notify_one();
    }

    pub(super) fn take_outdated(&self) -> BTreeSet<VmId> {
        std::mem::take(&mut *self.outdated.lock())
    }

    pub(super) fn version(&self, replica: &Replication) -> Version {
        let fingerprint = self.entries.lock().get(&replica.id).and_then(|entry| entry.fingerprint);
        Version { generation: replica.generation, fingerprint }
    }

    pub(super) fn note_fingerprint(&self, id: &str, fingerprint: u64) {
        if self.with(id, |entry| entry.fingerprint.replace(fingerprint)) != Some(fingerprint) {
            self.changed.notify_one();
        }
    }

    pub(super) fn remove(&self, id: &str) {
        self.entries.lock().remove(id);
    }

    /// Registers a new stream, and ends the previous one. The returned receiver completes when a later stream replaces
    /// this one.
    pub(super) fn begin_stream(&self, id: &str, term: u64) -> Result<oneshot::Receiver<()>, Error> {
        self.with(id, |entry| {
            if term < entry.term {
                return Err(Error::aborted("a newer leader of the owner site has opened a stream"));
            }
            let (stream, ended) = oneshot::channel();
            entry.stream = Some(stream);
            entry.term = term;
            Ok(ended)
        })
    }

    pub(super) fn end_stream(&self, id: &str) {
        self.with(id, |entry| entry.stream = None);
    }

    /// Returns a number that selects the node on which a data mover job is tried first. The number differs between
    /// replications, and between consecutive jobs of the same replication.
    pub(super) fn next_turn(&self, id: &str) -> usize {
        self.with(id, |entry| {
            entry.jobs += 1;
            entry.jobs + id.bytes().map(usize::from).sum::<usize>()
        })
    }

    pub(super) fn note_newest(&self, id: &str, newest: Newest) {
        self.with(id, |entry| entry.newest = newest);
    }

    /// Notes the newest point that a new stream has found, and returns its age. An unknown age stays unknown until
    /// another point arrives.
    pub(super) fn note_base(&self, id: &str, base: &v1::ReplicaBase, now_ms: u64) -> u64 {
        self.with(id, |entry| {
            if !base.has_point {
                entry.newest = Newest::Absent;
                return base.age_ms;
            }
            let is_misdated = match entry.newest {
                Newest::At(at_ms) => at_ms == 0 || entry.misdated_ms == Some(at_ms),
                Newest::Unknown | Newest::Asked | Newest::Absent => false,
            };
            let age_ms = if is_misdated { Receiver::UNKNOWN_AGE_MS } else { base.age_ms };
            entry.newest = Newest::At(now_ms.saturating_sub(age_ms));
            age_ms
        })
    }

    /// Notes that a stream has opened, and how old the newest point is. A short interruption is not a gap.
    pub(super) fn note_opened(&self, id: &str, age_ms: u64, now_ms: u64) {
        self.with(id, |entry| {
            if entry.resumed_ms.is_none() || age_ms > Receiver::GAP_MS_MAX {
                entry.resumed_ms = Some(now_ms);
            }
        });
    }

    /// Whether this leader has received points without a gap since before `at_ms`.
    pub(super) fn has_no_gap_since(&self, id: &str, at_ms: u64) -> bool {
        self.with(id, |entry| entry.resumed_ms.is_some_and(|resumed_ms| resumed_ms < at_ms))
    }

    /// Sets the replica's newest point to `new` if it currently equals `old`. Returns whether it was replaced.
    fn replace_newest(&self, id: &str, old: Newest, new: Newest) -> bool {
        self.with(id, |entry| {
            let is_old = entry.newest == old;
            if is_old {
                entry.newest = new;
            }
            is_old
        })
    }

    pub(super) fn count(&self, id: &str, bytes: usize, now_ms: u64) {
        let second = now_ms / 1_000;
        let bytes = bytes as u64;
        self.with(id, |entry| {
            entry.link_bytes += bytes;
            match entry.recent.back_mut() {
                Some(last) if last.second == second => last.bytes += bytes,
                _ => entry.recent.push_back(Sample { second, bytes }),
            }
            entry.recent.retain(|sample| sample.second + WINDOW_S > second);
        });
    }

    fn reception(&self, id: &str, now_ms: u64) -> Reception {
        self.with(id, |entry| {
            let age_ms = match entry.newest {
                Newest::At(at_ms) => Some(entry.age_ms(at_ms, now_ms, now_ms)),
                Newest::Unknown | Newest::Asked | Newest::Absent => None,
            };
            let mut recent_bytes = 0;
            for sample in &entry.recent {
                if sample.second + WINDOW_S > now_ms / 1_000 {
                    recent_bytes += sample.bytes;
                }
            }
            Reception {
                connected: entry.stream.as_ref().is_some_and(|stream| !stream.is_closed()),
                has_point: matches!(entry.newest, Newest::At(_)),
                age_ms,
                link_bytes: entry.link_bytes,
                link_bytes_per_s: recent_bytes / WINDOW_S,
            }
        })
    }

    fn with<T>(&self, id: &str, change: impl FnOnce(&mut Entry) -> T) -> T {
        change(self.entries.lock().entry(id.to_owned()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn a_new_stream_replaces_the_previous_one_unless_its_term_is_lower() {
        let incoming = Incoming::default();
        let mut first = incoming.begin_stream("r", 5).unwrap();
        assert!(incoming.begin_stream("r", 4).is_err());
        assert_eq!(first.try_recv(), Err(TryRecvError::Empty));
        let second = incoming.begin_stream("r", 5).unwrap();
        assert_eq!(first.try_recv(), Err(TryRecvError::Closed));
        assert!(incoming.reception("r", 0).connected);
        drop(second);
        assert!(!incoming.reception("r", 0).connected);
    }

    #[test]
    fn a_stream_that_reconnects_soon_leaves_no_gap() {
        let incoming = Incoming::default();
        assert!(!incoming.has_no_gap_since("r", 2_000));
        incoming.note_opened("r", 0, 1_000);
        incoming.note_opened("r", 5_000, 100_000);
        assert!(incoming.has_no_gap_since("r", 2_000));
        incoming.note_opened("r", Receiver::GAP_MS_MAX + 1, 200_000);
        assert!(!incoming.has_no_gap_since("r", 199_000));
    }

    #[test]
    fn the_rate_covers_the_last_ten_seconds() {
        let incoming = Incoming::default();
        incoming.count("r", 700, 1_000);
        incoming.count("r", 300, 9_000);
        incoming.note_newest("r", Newest::At(8_000));
        let at = |now_ms| incoming.reception("r", now_ms);
        assert_eq!((at(9_500).link_bytes_per_s, at(9_500).age_ms), (100, Some(1_500)));
        assert_eq!((at(12_000).link_bytes_per_s, at(12_000).link_bytes), (30, 1_000));
        incoming.note_newest("r", Newest::At(86_400_000));
        assert_eq!(at(12_000).age_ms, Some(12_000), "a point from the future is not fresh");
    }

    #[test]
    fn a_point_that_was_minutes_ahead_never_becomes_fresh() {
        let (incoming, now_ms) = (Incoming::default(), 86_400_000);
        let age_at = |now_ms| incoming.reception("r", now_ms).age_ms;
        incoming.note_newest("r", Newest::At(now_ms + 300_000));
        assert_eq!(age_at(now_ms), Some(now_ms));
        assert_eq!(age_at(now_ms + 300_000), Some(now_ms + 300_000));
        incoming.note_newest("r", Newest::At(now_ms + 400_000));
        assert_eq!(age_at(now_ms + 400_500), Some(500));
        let begun_earlier = incoming.with("r", |it| it.age_ms(now_ms, now_ms - 60_000, now_ms));
        assert_eq!(begun_earlier, 0, "a point may arrive while a recovery prepares");
    }

    #[test]
    fn a_new_stream_does_not_make_a_misdated_point_fresh() {
        let (incoming, now_ms) = (Incoming::default(), 86_400_000);
        let base = v1::ReplicaBase { has_point: true, age_ms: 500, ..<_>::default() };
        incoming.note_newest("r", Newest::At(now_ms + 300_000));
        assert_eq!(incoming.reception("r", now_ms).age_ms, Some(now_ms));
        let later_ms = now_ms + 300_500;
        for _ in 0..2 {
            assert_eq!(incoming.note_base("r", &base, later_ms), Receiver::UNKNOWN_AGE_MS);
            assert_eq!(incoming.reception("r", later_ms).age_ms, Some(later_ms));
        }
        incoming.note_newest("r", Newest::At(later_ms));
        assert_eq!(incoming.note_base("r", &base, later_ms + 500), 500);
    }
}
