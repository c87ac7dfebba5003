//! Tracks each node's access to shared storage, which is a second sign of life besides its lease renewals.
//!
//! | renewals | storage heartbeat | node is | consequence |
//! |---|---|---|---|
//! | arrive | written | healthy | none |
//! | arrive | failing for [`LOST_MS`], while at least half of the nodes wrote theirs throughout | without storage | its
//! VMs are released and fail over |
//! | arrive | failing, as on most other nodes | | none: the storage is at fault, and no other node would do better |
//! | missing | advances | cut off | elapsed time does not prove that its VMs are paused, unless the heartbeat says so |
//! | missing | stopped | unreachable | the usual failover |
//!
//! The leader asks other nodes to read the heartbeats of unreachable nodes ([`to_watch`]). The results are
//! committed, so that the planner can use them and operators see them as events.

use std::collections::BTreeMap;
use std::fmt;

use bellwether_types::{BootId, NodeId};

use crate::command::Change;
use crate::observe::Observed;
use crate::state::{Node, State};

/// How long a node's storage heartbeat must fail before the node counts as without storage. A node that is cut off from
/// the controllers waits equally long before it hands its VMs over.
pub(crate) const LOST_MS: u64 = 30_000;
/// A node whose last heartbeat is younger than this has regained access to the storage.
const RECOVERED_AGE_MS: u64 = 5_000;
/// A heartbeat that has not advanced for this long has stopped. Nodes write one each second.
const STOPPED_MS: u64 = 10_000;
/// How many times a heartbeat must advance before its node counts as alive. The first value that is read may be old,
/// and the second may have been in flight when the node died.
const ADVANCES_MIN: u32 = 2;
/// The number of nodes that watch the heartbeat of an unreachable node.
const WITNESSES: usize = 3;
/// The most heartbeats that one node watches.
const WATCHED_MAX: usize = 64;
/// The error texts in a [`StorageAccess`] are truncated to this many characters.
const REASON_MAX: usize = 512;

/// The replicated status of a node's access to the shared storage, in its current boot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StorageAccess {
    /// Set if the node is reachable, but has been without shared storage for too long. The text is the problem that the
    /// node reported.
    pub lost: Option<String>,
    /// The node is unreachable, but its storage heartbeat advances.
    pub beats: bool,
    /// The result of the last probe of whether this node and another one share the storage and its locks.
    pub trial: Option<Result<String, String>>,
}

/// A change of a node's [`StorageAccess`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AccessUpdate {
    Lost(String),
    Back,
    Beats,
    BeatsNoMore,
    /// The result of a probe of whether this node and another one share the storage and its locks.
    Tried(Result<String, String>),
}

/// A node's report on its own storage heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AccessReport {
    /// The time since the last successful heartbeat write.
    pub silent_ms: u64,
    /// Why the writes fail; empty if they succeed.
    pub problem: String,
}

/// An unreachable node's storage heartbeat, as another node has read it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Beat {
    pub node: NodeId,
    pub boot_id: BootId,
    pub count: u64,
    /// How many VMs under the lease arbiter may still be running on the unreachable node, because its agent has not
    /// seen them pause or stop.
    pub leased_running: u32,
}

/// The progress of one node's heartbeat, as reported to the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeartbeatProgress {
    last: Beat,
    advances: u32,
    advanced_at: u64,
}

/// A node's latest report on its own storage access.
#[derive(Clone, PartialEq, Eq, Debug)]
struct OwnReport {
    report: AccessReport,
    /// Since when all of the node's reports have shown working storage.
    well_since: Option<u64>,
}

/// The leader's view of the nodes' storage access. It is not replicated.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Witness {
    own: BTreeMap<NodeId, OwnReport>,
    others: BTreeMap<NodeId, HeartbeatProgress>,
}

impl Witness {
    /// Records the storage heartbeats that a renewal reports: the sender's own, and those of the nodes that the sender
    /// watches.
    pub fn record_report(
        &mut self,
        from: NodeId,
        report: AccessReport,
        beats: Vec<Beat>,
        now: u64,
    ) {
        let before = self.own.get(&from).and_then(|own| own.well_since);
        let well_since =
            if report.silent_ms < RECOVERED_AGE_MS { Some(before.unwrap_or(now)) } else { None };
        self.own.insert(from, OwnReport { report, well_since });
        // The sender is reachable again, so forget what other nodes have read of its heartbeat. Readings from one
        // outage say nothing about the next.
        self.others.remove(&from);
        for beat in beats {
            let known = self.others.get(&beat.node).copied();
            let first = HeartbeatProgress { last: beat, advances: 0, advanced_at: now };
            let progress = match known.filter(|known| known.last.boot_id == beat.boot_id) {
                Some(known) if beat.count > known.last.count => {
                    HeartbeatProgress { advances: known.advances + 1, ..first }
                }
                Some(known) => known,
                None => first,
            };
            self.others.insert(beat.node, progress);
        }
    }

    /// The latest heartbeat of a node in this boot, if it is still advancing.
    pub fn beat_of(&self, node: NodeId, boot_id: BootId, now: u64) -> Option<&Beat> {
        let progress =
            self.others.get(&node).filter(|progress| progress.last.boot_id == boot_id)?;
        let advances = progress.advances >= ADVANCES_MIN;
        if advances && now.saturating_sub(progress.advanced_at) < STOPPED_MS {
            Some(&progress.last)
        } else {
            None
        }
    }

    fn is_without(&self, node: &Node, for_ms: u64) -> bool {
        self.own.get(&node.id).is_some_and(|own| own.report.silent_ms >= for_ms)
    }

    /// Whether a node has had storage access without a break for `for_ms`. The duration matters after all nodes have
    /// lost the storage: the nodes that recover first must not make the last one look like the only faulty node.
    fn has_had_it(&self, node: &Node, for_ms: u64, now: u64) -> bool {
        let since = self.own.get(&node.id).and_then(|own| own.well_since);
        since.is_some_and(|since| now.saturating_sub(since) >= for_ms)
    }
}

/// The unreachable nodes whose storage heartbeats the node `asked` must read. Each unreachable node is watched by the
/// next few online nodes.
pub fn to_watch(state: &State, asked: NodeId) -> Vec<NodeId> {
    let silent = state.nodes.values().filter(|node| node.is_silent());
    let watched = silent.filter(|silent| {
        let behind = state.nodes.range(silent.id..).chain(state.nodes.range(..silent.id));
        let witnesses = behind.filter(|(_, node)| node.is_online()).take(WITNESSES);
        witnesses.into_iter().any(|(id, _)| *id == asked)
    });
    watched.map(|node| node.id).take(WATCHED_MAX).collect()
}

/// The commands that record changes in the nodes' storage access.
pub(crate) fn access_updates(
    state: &State,
    observed: &Observed,
    leading_since: u64,
    now: u64,
) -> Vec<Change> {
    let witness = &observed.witness;
    let online = || state.nodes.values().filter(|node| node.is_online());
    let have_it = online().filter(|node| witness.has_had_it(node, LOST_MS, now)).count();
    let others_have_it = 2 * have_it >= online().count();
    let update_of = |node: &Node| {
        let known = node.access.as_ref();
        let is_lost = known.is_some_and(|known| known.lost.is_some());
        let beats = known.is_some_and(|known| known.beats);
        if node.is_online() {
            let lost = !is_lost && others_have_it && witness.is_without(node, LOST_MS);
            let back = is_lost && witness.own.contains_key(&node.id);
            return match () {
                () if lost => {
                    Some(AccessUpdate::Lost(witness.own[&node.id].report.problem.clone()))
                }
                () if back && !witness.is_without(node, RECOVERED_AGE_MS) => {
                    Some(AccessUpdate::Back)
                }
                () => None,
            };
        }
        let beat = node.boot_id.and_then(|boot| witness.beat_of(node.id, boot, now));
        match (node.is_silent(), beats, beat) {
            (true, false, Some(_)) => Some(AccessUpdate::Beats),
            // Report that the heartbeat has stopped only after leading for `STOPPED_MS`: a new leader has no readings
            // yet from the nodes that watch this heartbeat.
            (true, true, None) if now.saturating_sub(leading_since) > STOPPED_MS => {
                Some(AccessUpdate::BeatsNoMore)
            }
            _ => None,
        }
    };
    let change = |node: &Node| {
        let (boot_id, news) = (node.boot_id?, update_of(node)?);
        Some(Change::NoteAccess { node: node.id, boot_id, news })
    };
    state.nodes.values().filter_map(change).collect()
}

impl Node {
    /// The storage problem that excludes this node from placement, if any.
    pub fn storage_refusal(&self) -> Option<&str> {
        let access = self.access.as_ref()?;
        let failed = access.trial.as_ref().and_then(|trial| trial.as_ref().err());
        access.lost.as_ref().or(failed).map(String::as_str)
    }

    /// Whether the node is unreachable, but known to write its storage heartbeat.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.is_silent() && self.access.as_ref().is_some_and(|access| access.beats)
    }

    /// Whether the node is online and cannot reach the storage.
    pub(crate) fn has_lost_storage(&self) -> bool {
        self.access.as_ref().is_some_and(|access| access.lost.is_some())
    }
}

impl fmt::Display for StorageAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self { beats: true, .. } => {
                write!(f, "heartbeat active: the node is alive, but cannot reach the controllers")
            }
            Self { lost: Some(why), .. } => write!(f, "unreachable: {why}"),
            Self { trial: Some(Ok(found)), .. } => write!(f, "check passed: {found}"),
            Self { trial: Some(Err(found)), .. } => write!(f, "check failed: {found}"),
            Self { trial: None, .. } => Ok(()),
        }
    }
}

impl StorageAccess {
    /// Applies an update. Returns `None` if nothing changed. Otherwise returns the event to log: whether it is a
    /// warning, and its text.
    pub(crate) fn take(&mut self, update: AccessUpdate) -> Option<(bool, String)> {
        let cut = |text: String| text.chars().take(REASON_MAX).collect::<String>();
        let is_new = match &update {
            AccessUpdate::Lost(_) => self.lost.is_none(),
            AccessUpdate::Back => self.lost.is_some(),
            AccessUpdate::Beats => !self.beats,
            AccessUpdate::BeatsNoMore => self.beats,
            AccessUpdate::Tried(found) => {
                self.trial.as_ref().map(Result::is_ok) != Some(found.is_ok())
            }
        };
        if !is_new {
            return None;
        }
        Some(match update {
            AccessUpdate::Lost(why) => {
                let why = cut(why);
                let text = format!(
                    "cannot reach shared storage ({why}), but other nodes can: its VMs are stopped and fail over"
                );
                self.lost = Some(why);
                (true, text)
            }
            AccessUpdate::Back => {
                self.lost = None;
                (false, "can reach shared storage again".into())
            }
            AccessUpdate::Beats => {
                self.beats = true;
                let text = "is unreachable, but its storage heartbeat is active: it is alive and \
                            cut off from the controllers";
                (true, text.into())
            }
            AccessUpdate::BeatsNoMore => {
                self.beats = false;
                (true, "has stopped writing its storage heartbeat".into())
            }
            AccessUpdate::Tried(found) => {
                let found = found.map(cut).map_err(cut);
                let event = match &found {
                    Ok(text) => (false, format!("passed the shared-storage check: {text}")),
                    Err(text) => (
                        true,
                        format!(
                            "is excluded from placement: the shared-storage check failed: {text}"
                        ),
                    ),
                };
                self.trial = Some(found);
                event
            }
        })
    }
}
