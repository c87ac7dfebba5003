//! The Raft leader: replication, commitment, proposals, and confirmation of leadership.

use std::rc::Rc;

use bellwether_core::members::succession::leaderless_ms;
use bellwether_core::{Command, Outcome};

use super::{
    Applied, CONFIRM_MAX, Entry, Message, PROPOSE_MAX, Position, ProposeError, Raft, Role,
};
use crate::kernel::{HostId, MS};
use crate::sync::{Promise, within};

impl Raft {
    pub(super) fn replicate(&self) {
        self.core.borrow_mut().round += 1;
        self.peers.iter().for_each(|peer| self.replicate_to(*peer));
    }

    pub(super) fn replicate_to(&self, peer: u64) {
        let core = self.core.borrow();
        if core.role != Role::Leader {
            return;
        }
        let (from, term, round) = (self.me, core.image.term, core.round);
        let next = core.next.get(&peer).copied().unwrap_or(1).max(1);
        let message = match core.term_at(next - 1) {
            Some(previous) => {
                let entries = core.entries_from(next);
                let previous = Position { index: next - 1, term: previous };
                Message::Append { from, term, previous, entries, commit: core.commit, round }
            }
            None => match core.image.snapshot.clone() {
                Some(snapshot) => Message::Install { from, term, snapshot, round },
                None => return,
            },
        };
        drop(core);
        self.send(peer, message);
    }

    pub(super) fn note_support(&self, term: u64, leader: u64) {
        self.core.borrow_mut().support.note(term, leader, self.kernel.monotonic(self.host()) / MS);
    }

    pub(super) fn quiet_ms(&self, term: u64) -> u64 {
        self.core.borrow().support.quiet_ms(term, self.kernel.monotonic(self.host()) / MS)
    }

    /// For how long no earlier leader can have granted a lease.
    pub fn leaderless_ms(&self, term: u64) -> u64 {
        let of_peer =
            |id| self.core.borrow().quiet.get(id).filter(|it| it.0 == term).map_or(0, |it| it.1);
        leaderless_ms(self.peers.iter().map(of_peer).chain([self.quiet_ms(term)]).collect())
    }

    /// The previous leader, if its host is down or frozen.
    pub fn lost_predecessor(&self) -> Option<u64> {
        let is_lost = |host| !self.kernel.is_up(host) || self.kernel.is_frozen(host);
        self.core.borrow().support.predecessor().filter(|id| is_lost(HostId(*id)))
    }

    /// Commits the entries of this term that a quorum has synced.
    pub(super) fn advance_commit(&self) {
        let core = self.core.borrow();
        if core.role != Role::Leader {
            return;
        }
        let mut known: Vec<u64> = core.matched.values().copied().collect();
        known.push(core.synced.min(core.last().index));
        known.sort_unstable();
        let index = known[known.len() - self.quorum()];
        let fits = core.term_at(index) == Some(core.image.term);
        drop(core);
        if fits {
            self.commit_to(index);
        }
    }

    pub(super) fn commit_to(&self, index: u64) {
        let mut core = self.core.borrow_mut();
        if index <= core.commit {
            return;
        }
        core.commit = index;
        while core.applied < core.commit {
            let index = core.applied + 1;
            let Some(entry) = core.entry(index).cloned() else { break };
            core.applied = index;
            let outcome = match &entry.command {
                Some(command) => Rc::make_mut(&mut core.state).apply((**command).clone()),
                None => Outcome::Unchanged,
            };
            let after = Rc::clone(&core.state);
            let waiting = core.waiting.remove(&index);
            drop(core);
            (self.witness)(&Applied {
                controller: self.me,
                index,
                entry: &entry,
                after: &after,
                outcome: &outcome,
            });
            if let Some((term, promise)) = waiting {
                promise.keep(if term == entry.term {
                    Ok((outcome, index))
                } else {
                    Err(ProposeError::Unknown)
                });
            }
            core = self.core.borrow_mut();
        }
        let taken = u64::from(core.compact());
        drop(core);
        let (before, installed) = self.snapshots.get();
        self.snapshots.set((before + taken, installed));
        self.changed.notify();
    }

    /// Proposes a command. If the outcome is unknown, the command may still be committed.
    pub async fn propose(
        &self,
        command: Command,
        by: Option<u64>,
    ) -> Result<(Outcome, u64), ProposeError> {
        let promise = {
            let mut core = self.core.borrow_mut();
            if core.role != Role::Leader {
                return Err(ProposeError::NotLeader);
            }
            let term = core.image.term;
            core.image.log.push(Entry { term, command: Some(Rc::new(command)), by });
            let promise = Promise::new(&self.kernel);
            let index = core.last().index;
            core.waiting.insert(index, (term, promise.clone()));
            promise
        };
        self.persist(|raft| raft.advance_commit());
        self.replicate();
        let answer = within(&self.kernel, self.host(), PROPOSE_MAX, promise.wait()).await;
        answer.unwrap_or(Err(ProposeError::Unknown))
    }

    /// Has a quorum confirm that this controller is still the leader, then waits until the local state has caught up
    /// (Raft's read index). Only confirmations after this call began count. Returns the term.
    pub async fn confirm(&self) -> Option<u64> {
        let (term, read, round) = {
            let core = self.core.borrow();
            if core.role != Role::Leader {
                return None;
            }
            (core.image.term, core.commit.max(core.first_of_term), core.round + 1)
        };
        self.note_support(term, self.me);
        self.replicate();
        let raft = self.clone();
        let confirmed = self.changed.until(move || {
            let core = raft.core.borrow();
            if !core.is(Role::Leader, term) {
                return Some(None);
            }
            let acks = core.answered.values().filter(|answered| **answered >= round).count();
            (acks + 1 >= raft.quorum() && core.applied >= read).then_some(Some(term))
        });
        within(&self.kernel, self.host(), CONFIRM_MAX, confirmed).await.flatten()
    }
}
