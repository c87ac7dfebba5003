//! Tells a new leader when its predecessors can last have granted a lease, so that its waits overlap the election.
//!
//! A lease starts when it is requested, and is granted only after a quorum has then confirmed the leader. Each controller
//! remembers when it last took part in such a confirmation. Any two quorums share a member, so no earlier lease started
//! after the latest time that a quorum reports. Times are milliseconds, each on its own controller's clock.

/// When one controller has last supported a leader: by hearing from it, or by asking for a confirmation itself.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Support {
    term: u64,
    leader: Option<u64>,
    at: u64,
    /// The leader before `term`, and the last support for any leader before it.
    predecessor: Option<u64>,
    earlier_at: u64,
}

impl Support {
    /// A controller that starts does not know what it did before.
    pub const fn new(now: u64) -> Self {
        Self { term: 0, leader: None, at: now, predecessor: None, earlier_at: now }
    }

    /// Call this before Raft handles the message.
    pub fn note(&mut self, term: u64, leader: u64, now: u64) {
        if term > self.term {
            let (predecessor, earlier_at) = (self.leader, self.at.max(self.earlier_at));
            *self = Self { term, leader: Some(leader), at: now, predecessor, earlier_at };
        } else if term == self.term && self.leader == Some(leader) {
            self.at = now;
        } else {
            self.earlier_at = now;
        }
    }

    /// For how long this controller has supported no leader before `term`. Call this only after Raft has seen that term.
    pub fn quiet_ms(&self, term: u64, now: u64) -> u64 {
        if term == self.term { now.saturating_sub(self.earlier_at) } else { 0 }
    }

    pub const fn predecessor(&self) -> Option<u64> {
        self.predecessor
    }
}

/// For how long no earlier leader can have granted a lease, from each voter's `quiet_ms`. Give 0 for a voter that has not
/// answered.
pub fn leaderless_ms(mut voters: Vec<u64>) -> u64 {
    voters.sort_unstable_by(|a, b| b.cmp(a));
    // Another controller's clock may be a tenth faster.
    voters.get(voters.len() / 2).map_or(0, |ms| ms - ms.div_ceil(10))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_early_renewal_lengthens_the_wait_only_for_its_own_node() {
        use bellwether_types::NodeId;
        let boot_id = "00000000-0000-4000-8000-000000000001".parse().unwrap();
        let mut observed = crate::observe::Observed::default();
        observed.nodes.insert(
            NodeId(2),
            crate::observe::NodeReport { boot_id, received_at: 9_990, nonce: 1, vms: vec![] },
        );
        observed.begin_leading(
            crate::fencing::watchdog::LeaderTiming {
                timing: None,
                lease_ms: 3_000,
                leading_since: 10_000,
            },
            2_000,
        );
        let since =
            |node| observed.silent_since(NodeId(node), observed.last_earlier_grant.unwrap());
        assert_eq!([since(1), since(2)], [8_000, 9_990]);
    }

    #[test]
    fn only_a_whole_quorum_shortens_the_wait() {
        assert_eq!(leaderless_ms(vec![3000, 0, 2000]), 1800);
        assert_eq!(leaderless_ms(vec![3000, 0, 0]), 0);
        assert_eq!(leaderless_ms(vec![3000, 3000, 0, 0]), 0);
    }

    #[test]
    fn a_restart_or_a_late_message_of_an_old_leader_counts_as_support() {
        let mut support = Support::new(100);
        support.note(4, 1, 500);
        assert_eq!(support.quiet_ms(4, 600), 500);
        support.note(4, 1, 1000);
        support.note(5, 2, 4000);
        assert_eq!((support.quiet_ms(5, 4000), support.predecessor()), (3000, Some(1)));
        support.note(4, 1, 4100);
        assert_eq!((support.quiet_ms(5, 4200), support.quiet_ms(4, 4200)), (100, 0));
    }
}
