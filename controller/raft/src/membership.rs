//! Raft membership changes. Each goes through the log, one at a time.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use openraft::ChangeMembers;
use openraft::error::{ClientWriteError, RaftError};
use tokio::time::{Instant, timeout, timeout_at};

use crate::error::MembershipError;
use crate::handle::RaftHandle;
use crate::machine::StateMachine;
use crate::types::{ControllerNode, TypeConfig};

type WriteError = RaftError<TypeConfig, ClientWriteError<TypeConfig>>;
type Raft = openraft::Raft<TypeConfig, StateMachine>;
/// One attempt at a membership change.
type Change = BoxFuture<'static, Result<(), WriteError>>;

impl RaftHandle {
    /// Adds a learner, which receives the log but does not vote, and waits until it has nearly caught up. An existing
    /// member keeps its role.
    pub async fn add_learner(&self, id: u64, node: ControllerNode) -> Result<(), MembershipError> {
        let add = |raft: Raft| -> Change {
            let node = node.clone();
            Box::pin(async move { raft.add_learner(id, node, true).await.map(drop) })
        };
        self.bounded(add).await
    }

    /// Adds a voter. It becomes a learner first, so that the quorum never waits for a controller with an empty log.
    pub async fn add_voter(&self, id: u64, node: ControllerNode) -> Result<(), MembershipError> {
        self.add_learner(id, node).await?;
        // Wait until the learner really has the log. While the log is short, openraft treats even a learner that has
        // never replied as up to date. Making such a learner the second voter would cost the cluster its quorum.
        let (mut watch, known) = (self.watch_status(), self.status().last_applied);
        let has_log = watch.wait_for(|status| {
            status.node_id == id || status.replicated.get(&id).copied().flatten() >= known
        });
        let waited = self.config.timers.admin_timeout;
        if !timeout(waited, has_log).await.is_ok_and(|status| status.is_ok()) {
            return Err(MembershipError::Busy(format!(
                "controller {id} has not received the log after {waited:?}"
            )));
        }
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await
    }

    /// Removes a voter or a learner. A leader that is removed gives up its leadership.
    pub async fn remove_member(&self, id: u64) -> Result<(), MembershipError> {
        let is_learner = self.status().learners.contains_key(&id);
        // Do this for a learner too, because its promotion to voter may be half complete.
        self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await?;
        if is_learner {
            self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id]))).await?;
        }
        Ok(())
    }

    /// Updates a member's addresses, for instance after its host was renumbered.
    pub async fn update_member(
        &self,
        id: u64,
        node: ControllerNode,
    ) -> Result<(), MembershipError> {
        self.change(ChangeMembers::SetNodes(BTreeMap::from([(id, node)]))).await
    }

    async fn change(
        &self,
        change: ChangeMembers<u64, ControllerNode>,
    ) -> Result<(), MembershipError> {
        let apply = |raft: Raft| -> Change {
            let change = change.clone();
            Box::pin(async move { raft.change_membership(change, false).await.map(drop) })
        };
        self.bounded(apply).await
    }

    /// Attempts a membership change. It retries while this leader is briefly unable to write, or while the log entries
    /// of an election or of another change are uncommitted. A retry completes a half-done change, because each change
    /// describes the desired result.
    ///
    /// Each attempt is a boxed future. Otherwise the compiler cannot prove that openraft's futures are `Send`, and
    /// callers could not spawn this as a task.
    async fn bounded(&self, change: impl Fn(Raft) -> Change) -> Result<(), MembershipError> {
        let waited = self.config.timers.admin_timeout;
        let deadline = Instant::now() + waited;
        let retry_until = deadline.min(Instant::now() + self.config.timers.election_timeout_max);
        loop {
            let Ok(result) = timeout_at(deadline, change(self.raft.clone())).await else {
                let reason = format!("no commit after {waited:?}");
                return Err(MembershipError::OutcomeUnknown { reason });
            };
            let error = match result {
                Ok(_) => return Ok(()),
                Err(error) => MembershipError::from(error),
            };
            let settling = match &error {
                MembershipError::NotLeader { leader } => self.may_lead(leader),
                MembershipError::Busy(_) => true,
                _ => false,
            };
            if !settling || Instant::now() >= retry_until {
                return Err(error);
            }
            self.pause_before_retry().await;
        }
    }
}
