//! The leader's planning rounds: they begin tasks, assign nodes to them, and mark silent nodes as unreachable.

use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::members::leading::StallDetector;
use bellwether_core::reconcile;

use crate::Leader;

/// How often the leader plans when nothing has changed, because a node's silence raises no event.
pub const TICK: Duration = Duration::from_millis(100);
/// The most planning rounds in a row: one begins a task, one assigns its node, and one does whatever follows
/// immediately.
const ROUNDS_MAX: usize = 3;

pub struct Rounds<L> {
    leader: L,
    stall_detector: StallDetector,
}

impl<L: Leader> Rounds<L> {
    pub fn new(leader: L) -> Self {
        Self { stall_detector: StallDetector::new(leader.now_ms()), leader }
    }

    /// Runs the planning rounds and commits their changes. If a commit fails, waits for a quorum and returns false.
    pub async fn run(&mut self) -> bool {
        let is_committed = self.start_what_is_needed().await;
        if !is_committed {
            // Without a quorum, this leader's observations are not valid. Silence is measured from zero again once the
            // quorum is back.
            self.leader.count("raft", "leader without quorum");
            while self.leader.still_leads() && !self.leader.confirm().await {
                self.leader.sleep(TICK).await;
            }
        }
        is_committed
    }

    /// Plans and commits, for up to `ROUNDS_MAX` rounds. A new task gets its node in the following round, together with
    /// all other waiting tasks. If each executor chose a node on its own, they would all choose the same one.
    async fn start_what_is_needed(&mut self) -> bool {
        self.detect_stall();
        for _ in 0..ROUNDS_MAX {
            let mut changes = self.plan();
            if changes.iter().any(|change| matches!(change, Change::NodeUnknown { .. })) {
                // Without a quorum no renewal counts, so all nodes seem silent. A change proposed now would be
                // committed when the quorum returns, and would be wrong.
                if !self.leader.confirm().await {
                    return false;
                }
                self.detect_stall();
                changes = self.plan();
            }
            if changes.is_empty() {
                return true;
            }
            let proposals = changes.into_iter().map(|change| self.commit(change)).collect();
            if let Err(error) = self.leader.all(proposals).await {
                tracing::warn!(%error, "cannot commit the planned changes");
                return false;
            }
        }
        true
    }

    /// Detects that the leader itself has stalled. Heartbeats that it missed during the stall must not count against
    /// the nodes.
    fn detect_stall(&mut self) {
        if let Some(stood_still_ms) = self.stall_detector.round(self.leader.now_ms()) {
            tracing::warn!(stood_still_ms, "leader stalled or had no quorum");
        }
    }

    fn plan(&self) -> Vec<Change> {
        let (leader, since) = (&self.leader, self.stall_detector.since());
        let (observed, now) = (leader.observed(), leader.now_ms());
        let mut changes = reconcile::plan(&leader.state(), &observed, leader.timing(), since, now);
        changes.extend(leader.also_planned());
        changes
    }

    async fn commit(&self, change: Change) -> Result<(), L::ProposeError> {
        // Earlier commits take time, during which a silent node may have reported again.
        if self.is_overtaken(&change) {
            return Ok(());
        }
        tracing::info!(?change, "proposing a planned change");
        self.leader.propose(change).await
    }

    fn is_overtaken(&self, change: &Change) -> bool {
        let Change::NodeUnknown { node, .. } = change else { return false };
        let (leader, since) = (&self.leader, self.stall_detector.since());
        let (state, observed) = (leader.state(), leader.observed());
        !reconcile::is_silent(&state, &observed, leader.timing(), since, leader.now_ms(), *node)
    }
}
