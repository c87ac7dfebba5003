//! The leader's planning rounds: they begin tasks, give them nodes, and declare silent nodes lost.

use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::leading::Attention;
use bellwether_core::reconcile;

use crate::Leader;

/// How often the leader plans although nothing has changed: silence is no event.
pub const TICK: Duration = Duration::from_millis(100);
/// Rounds in a row: one begins a task, one gives it a node, and one does what follows at once.
const ROUNDS_MAX: usize = 3;

pub struct Rounds<L> {
    leader: L,
    attention: Attention,
}

impl<L: Leader> Rounds<L> {
    pub fn new(leader: L) -> Self {
        Self { attention: Attention::new(leader.now_ms()), leader }
    }

    /// Commits what the state needs. If that fails, waits for a quorum and returns false.
    pub async fn run(&mut self) -> bool {
        let is_committed = self.start_what_is_needed().await;
        if !is_committed {
            // Without a quorum nothing that this leader hears counts. Afterwards it counts silence anew.
            self.leader.count("raft", "leader without quorum");
            while self.leader.still_leads() && !self.leader.confirm().await {
                self.leader.sleep(TICK).await;
            }
        }
        is_committed
    }

    /// A new task gets its node in the next round, together with all others that wait for one: their
    /// executors, each by itself, would all choose the same.
    async fn start_what_is_needed(&mut self) -> bool {
        self.attend();
        for _ in 0..ROUNDS_MAX {
            let mut changes = self.plan();
            if changes.iter().any(|change| matches!(change, Change::NodeUnknown { .. })) {
                // Without a quorum no renewal counts, so all nodes seem silent. Proposed now, that
                // would be committed when the quorum is back, and be wrong.
                if !self.leader.confirm().await {
                    return false;
                }
                self.attend();
                changes = self.plan();
            }
            if changes.is_empty() {
                return true;
            }
            let proposals = changes.into_iter().map(|change| self.commit(change)).collect();
            if let Err(error) = self.leader.all(proposals).await {
                tracing::warn!(%error, "not committed");
                return false;
            }
        }
        true
    }

    /// A node that the leader could not hear while it was stalled is not silent.
    fn attend(&mut self) {
        if let Some(stood_still_ms) = self.attention.round(self.leader.now_ms()) {
            tracing::warn!(stood_still_ms, "this leader stood still, or had no quorum");
        }
    }

    fn plan(&self) -> Vec<Change> {
        let (leader, since) = (&self.leader, self.attention.since());
        let (observed, now) = (leader.observed(), leader.now_ms());
        let mut changes = reconcile::plan(&leader.state(), &observed, leader.timing(), since, now);
        changes.extend(leader.also_planned());
        changes
    }

    async fn commit(&self, change: Change) -> Result<(), String> {
        // Committing takes time in which a silent node may have been heard.
        if self.is_overtaken(&change) {
            return Ok(());
        }
        tracing::info!(?change, "the state asks for it");
        self.leader.propose(change).await
    }

    fn is_overtaken(&self, change: &Change) -> bool {
        let Change::NodeUnknown { node, .. } = change else { return false };
        let (leader, since) = (&self.leader, self.attention.since());
        let (state, observed) = (leader.state(), leader.observed());
        !reconcile::is_silent(&state, &observed, leader.timing(), since, leader.now_ms(), *node)
    }
}
