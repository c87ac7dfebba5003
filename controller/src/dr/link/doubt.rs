//! Detects that this site was down. The other site may have failed over meanwhile, so this one starts no replicated VM
//! until its ownership is confirmed. An ordinary leader election does not count as downtime.
//!
//! Only a leader with a quorum knows that the site is up. The other controllers fetch that information from each other,
//! so that the next leader has it even after a restart.

use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::dr as steps;
use bellwether_proto::v1;
use bellwether_proto::v1::presence_client::PresenceClient;
use futures::future::join_all;
use tokio::time::timeout;
use tonic::Status;
use tonic::{Request, Response};

use super::every_second;
use crate::base::clock::boot_ms;
use crate::base::commit::Leading;
use crate::base::controller::Controller;
use crate::dr::link::Links;

/// A site without a working leader for this long counts as down.
const GAP_MS_MAX: u64 = 10_000;
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// The times at which this site was last seen to have a leader, on the clock of [`boot_ms`]. They are kept only in
/// memory, so they are `None` after the controller restarts.
#[derive(Default)]
pub(super) struct Presence {
    /// When this controller last led with a quorum, or received a Raft heartbeat from another leader. That other leader
    /// may lack a quorum.
    last_seen_at: Option<u64>,
    /// When the site was last known to be up. That means that a leader had a quorum, and that after any earlier outage
    /// the site had marked its ownership of the replications as unconfirmed.
    up_at: Option<u64>,
}

fn is_recent(at: Option<u64>, now: u64) -> bool {
    at.is_some_and(|at| now.saturating_sub(at) <= GAP_MS_MAX)
}

impl Presence {
    /// Records that this leader has a quorum. After downtime, that does not advance `up_at`: [`doubt_if_down`] must
    /// first mark the site's ownership as unconfirmed.
    fn note_quorum(&mut self, at: u64) {
        self.last_seen_at = self.last_seen_at.max(Some(at));
        if is_recent(self.up_at, at) {
            self.note_up(at);
        }
    }

    fn note_up(&mut self, at: u64) {
        self.up_at = self.up_at.max(Some(at));
    }

    /// Records another controller's reply, which says that the site was up `age_ms` before `asked_at`. A time before
    /// this host's boot is ignored.
    fn note_reply(&mut self, asked_at: u64, age_ms: u64) {
        self.up_at = self.up_at.max(asked_at.checked_sub(age_ms));
    }
}

/// Serves this controller's [`Presence`] to the others.
pub struct PresenceService(pub Arc<Controller>);

#[tonic::async_trait]
impl v1::presence_server::Presence for PresenceService {
    async fn get_presence(
        &self,
        _: Request<v1::PresenceRequest>,
    ) -> Result<Response<v1::PresenceReply>, Status> {
        let up_at = self.0.part::<Links>().presence.lock().up_at;
        let age_ms = up_at.map(|at| boot_ms().saturating_sub(at));
        Ok(Response::new(v1::PresenceReply { age_ms }))
    }
}

/// Records that this controller, as a follower, has received log entries or a heartbeat from the leader.
pub fn note_heartbeat(controller: &Controller) {
    controller.part::<Links>().presence.lock().last_seen_at = Some(boot_ms());
}

/// Whether this process has recently led, or had a heartbeat from another leader.
pub fn has_working_leader(controller: &Controller) -> bool {
    is_recent(controller.part::<Links>().presence.lock().last_seen_at, boot_ms())
}

/// Keeps the [`Presence`] current. It runs as long as the process.
pub async fn watch_quorum(controller: Arc<Controller>) -> anyhow::Result<()> {
    let mut tick = every_second();
    loop {
        tick.tick().await;
        let began = boot_ms();
        let status = controller.raft.status();
        if status.is_leader() {
            if controller.raft.confirm_leadership().await.is_ok() {
                controller.part::<Links>().presence.lock().note_quorum(began);
            }
        } else if !controller.state().dr.sites.is_empty() {
            let mut asks = Vec::new();
            for (id, node) in &status.voters {
                if *id != status.node_id
                    && let Ok(channel) = controller.links.peer(*id, node)
                {
                    asks.push(ask(&controller, channel));
                }
            }
            join_all(asks).await;
        }
    }
}

/// Asks another controller when it last knew this site to be up, and records that time if it is later than ours. A
/// controller of release 0.2 does not answer.
async fn ask(controller: &Controller, channel: tonic::transport::Channel) {
    let (asked_at, mut client) = (boot_ms(), PresenceClient::new(channel));
    if let Ok(Ok(reply)) = timeout(ASK_TIMEOUT, client.get_presence(v1::PresenceRequest {})).await
        && let Some(age_ms) = reply.get_ref().age_ms
    {
        controller.part::<Links>().presence.lock().note_reply(asked_at, age_ms);
    }
}

/// If the site was down, commits `Doubt`, which marks its ownership of replicated VMs as unconfirmed. Returns false if
/// that has to be retried before the leader may plan.
pub async fn doubt_if_down(controller: &Arc<Controller>) -> bool {
    let (presence, now) = (&controller.part::<Links>().presence, boot_ms());
    if is_recent(presence.lock().up_at, now) {
        return true;
    }
    // Confirm the leadership first, because a partitioned leader does not step down. Its stale state may lack a
    // replication that this site now owns, and it would then wrongly find nothing to mark as unconfirmed.
    if controller.raft.confirm_leadership().await.is_err() {
        return false;
    }
    if !steps::doubt(&Leading::of(controller)).await {
        return false;
    }
    presence.lock().note_up(now);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_controller_that_leads_first_assumes_that_its_site_was_down() {
        let mut presence = Presence::default();
        presence.note_quorum(0);
        presence.note_quorum(5_000);
        assert!(!is_recent(presence.up_at, 5_000));
    }

    #[test]
    fn an_old_time_of_last_quorum_is_not_recent_on_a_freshly_booted_host() {
        let mut presence = Presence::default();
        presence.note_reply(5_000, 60_000);
        assert!(!is_recent(presence.up_at, 5_000));
        presence.note_reply(5_000, 1_000);
        assert!(is_recent(presence.up_at, 5_000));
    }

    #[test]
    fn an_election_is_not_an_outage_but_a_long_gap_is() {
        let mut presence = Presence::default();
        presence.note_up(0);
        presence.note_quorum(GAP_MS_MAX);
        presence.note_up(1);
        assert!(is_recent(presence.up_at, 2 * GAP_MS_MAX), "an older update changes nothing");
        presence.note_quorum(2 * GAP_MS_MAX + 1);
        assert!(!is_recent(presence.up_at, 2 * GAP_MS_MAX + 2));
    }
}
