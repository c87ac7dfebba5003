//! Quarantine: a node that is lost repeatedly is excluded from placement for a while.
//!
//! ```text
//!   free --- lost N times within the window ---> quarantined --- the period expires ---> free
//!                                                      \--------- an operator ----------/
//! ```
//!
//! At most a quarter of the nodes are quarantined at a time, so that a network fault that affects all of them cannot
//! leave the cluster without nodes. VMs that are running on a quarantined node stay there.

use bellwether_types::NodeId;

use crate::Actor;
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::state::{Level, State};

impl State {
    /// Records the loss of a node, and quarantines the node if it has been lost too often.
    pub(crate) fn count_loss(&mut self, at: u64, id: NodeId) {
        let settings = self.settings;
        let limit = usize::try_from(settings.quarantine_exits).unwrap_or(usize::MAX);
        let window = settings.quarantine_window_s * 1_000;
        let quarantined = self.nodes.values().filter(|n| n.quarantined_until.is_some()).count();
        let room = (quarantined + 1) * 4 <= self.nodes.len();
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.losses.retain(|lost| at.saturating_sub(*lost) < window);
        node.losses.push(at);
        if limit == 0 || node.losses.len() < limit || node.quarantined_until.is_some() {
            // Keep only the newest times at which the node was lost: no more than it takes to trigger a quarantine.
            let surplus = node.losses.len().saturating_sub(limit.max(1));
            node.losses.drain(..surplus);
            return;
        }
        let (name, times) = (node.name.clone(), node.losses.len());
        let lost = format!(
            "{name} became unreachable {times} times within {} s",
            settings.quarantine_window_s
        );
        let text = if room {
            node.quarantined_until = Some(at + settings.quarantine_s * 1_000);
            format!(
                "{lost}: it is quarantined and gets no new VMs for {} s; to end the quarantine, run `bell \
                     node unquarantine {name}`",
                settings.quarantine_s
            )
        } else {
            format!("{lost}; it is not quarantined, because at most a quarter of the nodes may be")
        };
        self.event(at, Level::Error, EventSubject::node(&name), text);
    }

    pub(crate) fn lift_quarantine(&mut self, at: u64, id: NodeId, by: &str) -> Applied {
        let Some(node) = self.nodes.get_mut(&id) else {
            return Err(Rejection::not_found(format!("there is no node {id}")));
        };
        if node.quarantined_until.take().is_none() {
            return Ok(Outcome::Unchanged);
        }
        // The losses that led to this quarantine must not count towards the next one.
        node.losses.clear();
        let name = node.name.clone();
        let text = match Actor::from(by) {
            Actor::Cluster => format!("the quarantine of {name} has expired"),
            person => format!("{person} ended the quarantine of {name}"),
        };
        self.event(at, Level::Info, EventSubject::node(&name), text);
        Ok(Outcome::Done)
    }
}
