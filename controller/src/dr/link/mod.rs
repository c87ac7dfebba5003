//! The link to other sites.
//!
//! | module | job |
//! |---|---|
//! | `pairing` | invitations, and both ends of the `Pair` call |
//! | `connection` | finds the leader of a site, and closes the connections to a silent site |
//! | `sync` | exchanges the state of the replications with each site, every second |
//! | `doubt` | notices that this site was down |
//! | `lease` | the owner's part in automatic failover |
//! | `records` | records on the storage which VMs have automatic failover |
//! | `standby` | the replica's part in automatic failover |
//! | `witness` | the witness's part in automatic failover |

mod connection;
mod doubt;
mod lease;
pub mod pairing;
mod standby;
mod sync;
mod witness;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::dr::Site;
use bellwether_types::ClusterId;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Interval, MissedTickBehavior};

use crate::base::controller::Controller;

pub use connection::{
    MESSAGE_LEN_MAX, admit, bulk, client, cluster_version, contact, failed, note_call,
};
pub use doubt::{PresenceService, doubt_if_down, has_working_leader, note_heartbeat, watch_quorum};
pub use lease::{accept_witness, ask_witness, set_witness, withhold_grants};
pub use sync::{answer_sync, is_release_0_2, peer_view, probe, view};
pub use witness::answer_claims;

/// The highest generation accepted from another site. No real replication reaches it, and incrementing it cannot
/// overflow.
const GENERATION_MAX: u64 = 1 << 62;

/// This controller's in-memory state about other sites.
#[derive(Default)]
pub struct Links {
    peers: Mutex<BTreeMap<ClusterId, Arc<connection::Peer>>>,
    presence: Mutex<doubt::Presence>,
    /// Write-locked while the failover mode changes, and read-locked while an automatic failover is being committed.
    pub(super) mode: Arc<tokio::sync::RwLock<()>>,
    /// Held by `set_witness`, so that the two commits of one call do not interleave with those of another call.
    mode_turn: tokio::sync::Mutex<()>,
}

/// The paired site that calls with this key.
pub fn site_with_key<'a>(state: &'a State, public_key: &[u8]) -> Option<&'a Site> {
    state.dr.sites.values().find(|site| site.public_key == public_key)
}

/// Truncates text from another site and replaces its control characters, for use in a message.
pub(super) fn excerpt(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(1_024).collect()
}

fn every_second() -> Interval {
    let mut interval = tokio::time::interval(Duration::from_secs(1));
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

/// Runs the tasks that maintain the link to each paired site, while this controller leads.
pub async fn supervise_links(controller: Arc<Controller>) {
    let mut tick = every_second();
    let term = loop {
        tick.tick().await;
        if let Ok(confirmed) = controller.raft.confirm_leadership().await {
            break confirmed.term;
        }
    };
    controller.part::<Links>().peers.lock().values().for_each(|peer| peer.forget_contact());
    let mut tasks = JoinSet::new();
    tasks.spawn(standby::watch_owners(Arc::clone(&controller), term));
    let mut followed = BTreeMap::<ClusterId, [AbortHandle; 2]>::new();
    let mut states = controller.raft.watch_state();
    loop {
        {
            let state = controller.state();
            controller.part::<Links>().peers.lock().retain(|id, _| state.dr.sites.contains_key(id));
            followed.retain(|id, handles| {
                let is_paired = state.dr.sites.contains_key(id);
                if !is_paired {
                    handles.iter().for_each(AbortHandle::abort);
                }
                is_paired
            });
            for &site in state.dr.sites.keys() {
                followed.entry(site).or_insert_with(|| {
                    let syncing =
                        tasks.spawn(sync::sync_with_site(Arc::clone(&controller), term, site));
                    [syncing, tasks.spawn(lease::renew_leases(Arc::clone(&controller), term, site))]
                });
            }
        }
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            // The tasks of a site that is no longer paired are aborted, which is not a failure.
            Some(ended) = tasks.join_next() => if !ended.is_err_and(|it| it.is_cancelled()) { return },
        }
    }
}
