//! A node's way to the shared storage, beside its way to the controllers: the second witness.
//!
//! | its renewals | its heartbeat on the storage | it is | what follows |
//! |---|---|---|---|
//! | come | taken | well | nothing |
//! | come | not taken for [`LOST_MS`]; those of half of the nodes or more were, all that time | without storage | its VMs are released and go elsewhere |
//! | come | not taken, nor those of most others | | nothing: the storage is ill, and no other node would be better |
//! | do not come | advances | cut off | no time that passes proves that its VMs stand still, unless it says so itself |
//! | do not come | stands still | silent | as before |
//!
//! Heartbeats of silent nodes are read by others, which the leader asks ([`to_watch`]). What is found is
//! committed, so that the planner knows of it, and people read it among the events.

use std::collections::BTreeMap;
use std::fmt;

use bellwether_types::{BootId, NodeId};

use crate::command::Change;
use crate::observe::Observed;
use crate::state::{Liveness, Node, State};

/// Silence of the storage after which a node counts as without it: as long as one that is cut off
/// from the controllers waits before it hands its VMs over.
const LOST_MS: u64 = 30_000;
/// A node whose last heartbeat is younger than this has the storage back.
const BACK_MS: u64 = 5_000;
/// A heartbeat that has not advanced for so long has stopped. Nodes write one each second.
const STOPPED_MS: u64 = 10_000;
/// The first value that is seen may be old, and the second one have been on its way when the node died.
const ADVANCES_MIN: u32 = 2;
/// So many nodes watch the heartbeat of a silent one.
const WITNESSES: usize = 3;
/// The most that one node watches.
const WATCHED_MAX: usize = 64;
/// The longest reason that is kept.
const REASON_MAX: usize = 512;

/// What is committed of a node's way to the storage, in its present boot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StorageAccess {
    /// It is heard from, and has not reached the storage for too long: why.
    pub lost: Option<String>,
    /// It is not heard from, and its heartbeat on the storage advances.
    pub beats: bool,
    /// What the last trial with another node has found.
    pub trial: Option<Result<String, String>>,
}

/// What is new of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AccessNews {
    Lost(String),
    Back,
    Beats,
    BeatsNoMore,
    /// A trial with another node has ended.
    Tried(Result<String, String>),
}

/// What a node says of its own heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AccessReport {
    /// How long ago the storage took one, milliseconds.
    pub silent_ms: u64,
    /// Why it takes none now; empty if it does.
    pub problem: String,
}

/// A silent node's heartbeat as another one reads it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Beat {
    pub node: NodeId,
    pub boot_id: BootId,
    pub count: u64,
    /// VMs under the lease arbiter that it has not seen stand still.
    pub leased_running: u32,
}

/// What a leader has heard of a heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Beating {
    last: Beat,
    advances: u32,
    advanced_at: u64,
}

/// What a leader was told of a node's way to the storage by the node itself.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Own {
    report: AccessReport,
    /// Since when it has said every time that it has the storage.
    well_since: Option<u64>,
}

/// What a leader was told of the nodes' ways to the storage; in its memory alone.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Witness {
    own: BTreeMap<NodeId, Own>,
    others: BTreeMap<NodeId, Beating>,
}

impl Witness {
    /// Takes in what a renewal says of its own node and of those that it watches.
    pub fn hear(&mut self, from: NodeId, report: AccessReport, beats: Vec<Beat>, now: u64) {
        let before = self.own.get(&from).and_then(|own| own.well_since);
        let well_since = (report.silent_ms < BACK_MS).then(|| before.unwrap_or(now));
        self.own.insert(from, Own { report, well_since });
        for beat in beats {
            let known = self.others.get(&beat.node).copied();
            let first = Beating { last: beat, advances: 0, advanced_at: now };
            let heard = match known.filter(|known| known.last.boot_id == beat.boot_id) {
                Some(known) if beat.count > known.last.count => {
                    Beating { advances: known.advances + 1, ..first }
                }
                Some(known) => known,
                None => first,
            };
            self.others.insert(beat.node, heard);
        }
    }

    /// The heartbeat of a boot, while it advances.
    pub fn beat_of(&self, node: NodeId, boot_id: BootId, now: u64) -> Option<&Beat> {
        let heard = self.others.get(&node).filter(|heard| heard.last.boot_id == boot_id)?;
        let advances = heard.advances >= ADVANCES_MIN;
        (advances && now.saturating_sub(heard.advanced_at) < STOPPED_MS).then_some(&heard.last)
    }

    fn is_without(&self, node: &Node, for_ms: u64) -> bool {
        self.own.get(&node.id).is_some_and(|own| own.report.silent_ms >= for_ms)
    }

    /// Whether a node has had the storage all the time. When a storage comes back that all have missed,
    /// one of them is the last to notice, and no worse off than the others.
    fn has_had_it(&self, node: &Node, for_ms: u64, now: u64) -> bool {
        let since = self.own.get(&node.id).and_then(|own| own.well_since);
        since.is_some_and(|since| now.saturating_sub(since) >= for_ms)
    }
}

/// The silent nodes whose heartbeats a node is asked to read: each is watched by the next online ones.
pub fn to_watch(state: &State, asked: NodeId) -> Vec<NodeId> {
    let silent = state.nodes.values().filter(|node| is_silent(node));
    let watched = silent.filter(|silent| {
        let behind = state.nodes.range(silent.id..).chain(state.nodes.range(..silent.id));
        let witnesses = behind.filter(|(_, node)| node.is_online()).take(WITNESSES);
        witnesses.into_iter().any(|(id, _)| *id == asked)
    });
    watched.map(|node| node.id).take(WATCHED_MAX).collect()
}

fn is_silent(node: &Node) -> bool {
    matches!(node.liveness, Liveness::Unknown { .. })
}

/// What has changed and is to be committed.
pub(crate) fn news(
    state: &State,
    observed: &Observed,
    leading_since: u64,
    now: u64,
) -> Vec<Change> {
    let witness = &observed.witness;
    let online = || state.nodes.values().filter(|node| node.is_online());
    let have_it = online().filter(|node| witness.has_had_it(node, LOST_MS, now)).count();
    let others_have_it = 2 * have_it >= online().count();
    let news = |node: &Node| {
        let known = node.access.as_ref();
        let is_lost = known.is_some_and(|known| known.lost.is_some());
        let beats = known.is_some_and(|known| known.beats);
        if node.is_online() {
            let lost = !is_lost && others_have_it && witness.is_without(node, LOST_MS);
            let back = is_lost && witness.own.contains_key(&node.id);
            return match () {
                () if lost => Some(AccessNews::Lost(witness.own[&node.id].report.problem.clone())),
                () if back && !witness.is_without(node, BACK_MS) => Some(AccessNews::Back),
                () => None,
            };
        }
        let beat = node.boot_id.and_then(|boot| witness.beat_of(node.id, boot, now));
        match (is_silent(node), beats, beat) {
            (true, false, Some(_)) => Some(AccessNews::Beats),
            // A new leader has to be told first.
            (true, true, None) if now.saturating_sub(leading_since) > STOPPED_MS => {
                Some(AccessNews::BeatsNoMore)
            }
            _ => None,
        }
    };
    let change = |node: &Node| {
        let (boot_id, news) = (node.boot_id?, news(node)?);
        Some(Change::NoteAccess { node: node.id, boot_id, news })
    };
    state.nodes.values().filter_map(change).collect()
}

impl Node {
    /// Why no VM may be placed on it, if its storage is the reason.
    pub fn storage_refusal(&self) -> Option<&str> {
        let access = self.access.as_ref()?;
        let failed = access.trial.as_ref().and_then(|trial| trial.as_ref().err());
        access.lost.as_ref().or(failed).map(String::as_str)
    }

    /// Whether it is online and cannot reach the storage.
    pub(crate) fn has_lost_storage(&self) -> bool {
        self.access.as_ref().is_some_and(|access| access.lost.is_some())
    }
}

impl fmt::Display for StorageAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self { beats: true, .. } => {
                write!(f, "its heartbeat advances: it lives, and its way to the controllers is cut")
            }
            Self { lost: Some(why), .. } => write!(f, "not reached: {why}"),
            Self { trial: Some(Ok(found)), .. } => write!(f, "tried: {found}"),
            Self { trial: Some(Err(found)), .. } => write!(f, "not that of the others: {found}"),
            Self { trial: None, .. } => Ok(()),
        }
    }
}

impl StorageAccess {
    /// Takes in what is new; none if it is not. Otherwise what an event says of the node, and whether
    /// somebody should look.
    pub(crate) fn take(&mut self, news: AccessNews) -> Option<(bool, String)> {
        let cut = |text: String| text.chars().take(REASON_MAX).collect::<String>();
        let is_new = match &news {
            AccessNews::Lost(_) => self.lost.is_none(),
            AccessNews::Back => self.lost.is_some(),
            AccessNews::Beats => !self.beats,
            AccessNews::BeatsNoMore => self.beats,
            AccessNews::Tried(found) => {
                self.trial.as_ref().map(Result::is_ok) != Some(found.is_ok())
            }
        };
        if !is_new {
            return None;
        }
        Some(match news {
            AccessNews::Lost(why) => {
                let why = cut(why);
                let text = format!(
                    "does not reach the storage ({why}), and others do: its VMs are released and go \
                     elsewhere"
                );
                self.lost = Some(why);
                (true, text)
            }
            AccessNews::Back => {
                self.lost = None;
                (false, "reaches the storage again".into())
            }
            AccessNews::Beats => {
                self.beats = true;
                let text = "is not heard from, and its heartbeat on the storage advances: it lives, and \
                            its way to the controllers is cut";
                (true, text.into())
            }
            AccessNews::BeatsNoMore => {
                self.beats = false;
                (true, "writes no heartbeat onto the storage any more".into())
            }
            AccessNews::Tried(found) => {
                let found = found.map(cut).map_err(cut);
                let told = match &found {
                    Ok(text) => (false, format!("has the cluster's storage: {text}")),
                    Err(text) => {
                        (true, format!("gets no VMs, its storage is not the others': {text}"))
                    }
                };
                self.trial = Some(found);
                told
            }
        })
    }
}
