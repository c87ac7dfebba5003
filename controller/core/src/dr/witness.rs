//! The timing rules of automatic failover (ADR 0043).
//!
//! ```text
//! owner     asks |------ LEASE_MS ------| grants no more VM leases |-- its VMs stop --|
//! replica      promises |---- EXPIRY_MS ----| asks for the next generation
//! witness        grants |---- EXPIRY_MS ----| votes |------------ fence_ms ------------| the replica fails over
//! ```
//!
//! The owner needs a lease from either the replica or the witness. The owner measures the lease from before its
//! request, and the grantor from after it, so no two clocks are compared. All times are milliseconds of one leader's
//! monotonic clock. A leader grants a lease only after a quorum has confirmed its leadership. So a new leader can
//! safely assume that the last lease was granted no later than its own election.
//!
//! A vote is final. The replica completes the failover even if the owner returns, because the witness will never again
//! grant a lease for the owner's generation. Only if the failover fails does the replica grant the owner leases again.

use bellwether_types::ClusterId;

use super::Vote;

/// How long a [`SiteLease`] lasts for its holder, the owner site.
pub const LEASE_MS: u64 = 10_000;
/// How long the site that granted a [`SiteLease`] treats it as valid: `LEASE_MS`, plus a margin for clock drift.
pub const EXPIRY_MS: u64 = with_drift(LEASE_MS);

/// Adds a margin for clock drift to `ms`. During the returned duration, even a clock that runs 10% slower advances by
/// at least `ms`.
const fn with_drift(ms: u64) -> u64 {
    ms.saturating_add(ms / 8)
}

/// The owner site's time-limited permission to run the VMs of one generation.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct SiteLease {
    generation: u64,
    until: u64,
}

impl SiteLease {
    /// Extends the lease with the reply to a request that was sent at `asked_at`.
    pub fn extend(&mut self, generation: u64, asked_at: u64, lease_ms: u64) {
        let until = asked_at.saturating_add(lease_ms.min(LEASE_MS));
        if lease_ms > 0 && (generation, until) > (self.generation, self.until) {
            *self = Self { generation, until };
        }
    }

    pub fn lasts(&self, generation: u64, now: u64) -> bool {
        self.generation == generation && now < self.until
    }
}

/// What the replica site's leader tracks about the owner site, for one generation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Standby {
    promised_at: u64,
    voted_at: Option<u64>,
    has_failed: bool,
}

impl Standby {
    pub fn new(now: u64) -> Self {
        Self { promised_at: now, voted_at: None, has_failed: false }
    }

    /// Answers the owner's lease request: returns for how long this site promises not to fail over.
    pub fn promise(&mut self, now: u64) -> u64 {
        if self.voted_at.is_some() {
            return 0;
        }
        self.promised_at = self.promised_at.max(now);
        LEASE_MS
    }

    /// Whether the owner site has been silent for so long that this site's last promise not to fail over has expired.
    pub fn is_owner_silent(&self, now: u64) -> bool {
        now >= self.promised_at.saturating_add(EXPIRY_MS)
    }

    /// Records that the witness site has voted for this replica site to fail over. From then on, this site grants the
    /// owner site no more leases, which pauses the VMs there. Retries of a failed failover must not pause those VMs
    /// again and again, so a retry records the vote only while the owner site is silent.
    pub fn note_vote(&mut self, now: u64) {
        if !self.has_failed || self.is_owner_silent(now) {
            self.voted_at.get_or_insert(now);
        }
    }

    /// The time by which the owner site's VMs are certain to have stopped; `None` if the witness has not voted.
    pub fn fenced_at(&self, fence_ms: u64) -> Option<u64> {
        let lease_end = self.voted_at?.max(self.promised_at.saturating_add(EXPIRY_MS));
        Some(lease_end.saturating_add(with_drift(fence_ms)))
    }

    /// Abandons a failover that this site cannot complete, so that the owner may run its VMs again.
    pub fn give_up(&mut self) {
        (self.voted_at, self.has_failed) = (None, true);
    }
}

/// The witness's answer to a site that claims a generation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WitnessDecision {
    Refuse,
    Grant,
    /// The witness must first commit a vote that this site owns the generation, and then decide again.
    Commit,
}

/// The witness's record of its lease grants for one replication, kept by its leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Grants {
    granted_at: u64,
    /// The highest generation for which this leader has proposed a vote. That vote may be committed at any moment.
    proposed: u64,
}

impl Grants {
    pub fn new(leading_since: u64) -> Self {
        Self { granted_at: leading_since, proposed: 0 }
    }

    pub fn judge(
        &mut self,
        vote: Option<&Vote>,
        claim: &Vote,
        is_takeover: bool,
        now: u64,
    ) -> WitnessDecision {
        let voted = vote.map_or(0, |vote| vote.generation);
        let is_stranger = vote.is_some_and(|vote| !is_between(vote, claim.owner, claim.peer));
        if is_stranger || claim.generation < voted.max(self.proposed).max(1) {
            return WitnessDecision::Refuse;
        }
        if claim.generation == voted {
            if vote != Some(claim) {
                return WitnessDecision::Refuse;
            }
            self.granted_at = self.granted_at.max(now);
            return WitnessDecision::Grant;
        }
        // Let the replica site take over only if this witness has recorded the owner site's vote for the preceding
        // generation. An owner without that vote may not have automatic failover enabled, and would not stop its VMs.
        let follows =
            vote.is_some_and(|vote| vote.owner == claim.peer) && claim.generation - 1 == voted;
        if is_takeover && !(follows && now >= self.granted_at.saturating_add(EXPIRY_MS)) {
            return WitnessDecision::Refuse;
        }
        self.proposed = claim.generation;
        WitnessDecision::Commit
    }
}

/// Whether a vote concerns these two sites.
pub fn is_between(vote: &Vote, one: ClusterId, other: ClusterId) -> bool {
    [(one, other), (other, one)].contains(&(vote.owner, vote.peer))
}

#[cfg(test)]
mod tests {
    use super::WitnessDecision::{Commit, Grant, Refuse};
    use super::*;

    fn site(number: u8) -> ClusterId {
        format!("00000000-0000-0000-0000-{number:012}").parse().unwrap()
    }

    /// Site 1 owns the odd generations, and site 2 the even ones.
    fn claim(generation: u64) -> Vote {
        let (owner, peer) = if generation % 2 == 1 { (1, 2) } else { (2, 1) };
        Vote { generation, owner: site(owner), peer: site(peer) }
    }

    #[test]
    fn a_lease_counts_from_the_request_and_is_for_one_generation() {
        let mut lease = SiteLease::default();
        assert!(!lease.lasts(1, 0));
        lease.extend(1, 500, u64::MAX);
        lease.extend(1, 100, LEASE_MS);
        lease.extend(3, 900, 0);
        assert!(lease.lasts(1, 499 + LEASE_MS));
        assert!(!lease.lasts(1, 500 + LEASE_MS));
        assert!(!lease.lasts(3, 600));
    }

    #[test]
    fn the_lease_of_a_slow_owner_ends_before_the_replica_calls_it_silent() {
        let standby = Standby::new(0);
        assert!(!standby.is_owner_silent(LEASE_MS * 10 / 9));
        assert!(standby.is_owner_silent(EXPIRY_MS));
    }

    #[test]
    fn a_witness_vote_stops_lease_renewals_and_fencing_waits_for_the_last_lease() {
        let mut standby = Standby::new(0);
        assert_eq!(standby.fenced_at(8_000), None);
        assert_eq!(standby.promise(20_000), LEASE_MS);
        standby.note_vote(20_001);
        assert_eq!(standby.promise(21_000), 0);
        assert_eq!(standby.fenced_at(8_000), Some(20_000 + EXPIRY_MS + 9_000));
    }

    #[test]
    fn the_fencing_delay_counts_from_the_first_vote_if_the_lease_has_expired() {
        let mut standby = Standby::new(0);
        standby.note_vote(60_000);
        standby.note_vote(61_000);
        assert_eq!(standby.fenced_at(8_000), Some(69_000));
    }

    #[test]
    fn a_replica_that_abandons_its_failover_renews_the_owners_lease_again() {
        let mut standby = Standby::new(0);
        standby.note_vote(20_000);
        standby.give_up();
        assert_eq!(standby.promise(40_000), LEASE_MS);
        standby.note_vote(41_000);
        assert_eq!(standby.fenced_at(0), None);
        standby.note_vote(40_000 + EXPIRY_MS);
        assert_eq!(standby.fenced_at(0), Some(40_000 + EXPIRY_MS));
    }

    #[test]
    fn a_takeover_waits_for_the_last_lease_to_expire_and_blocks_further_renewals() {
        let (mut grants, old, new) = (Grants::new(0), claim(1), claim(2));
        assert_eq!(grants.judge(None, &old, false, 0), Commit);
        assert_eq!(grants.judge(Some(&old), &old, false, 5_000), Grant);
        assert_eq!(grants.judge(Some(&old), &new, true, 4_999 + EXPIRY_MS), Refuse);
        assert_eq!(grants.judge(Some(&old), &new, true, 5_000 + EXPIRY_MS), Commit);
        assert_eq!(grants.judge(Some(&old), &old, false, 20_000), Refuse);
        assert_eq!(grants.judge(Some(&new), &new, true, 20_000), Grant);
        assert_eq!(Grants::new(0).judge(Some(&new), &old, false, 90_000), Refuse);
    }

    #[test]
    fn a_new_leader_assumes_that_its_predecessor_has_just_granted() {
        let mut grants = Grants::new(50_000);
        assert_eq!(grants.judge(Some(&claim(1)), &claim(2), true, 49_999 + EXPIRY_MS), Refuse);
    }

    #[test]
    fn a_switchover_needs_no_wait() {
        assert_eq!(Grants::new(0).judge(Some(&claim(1)), &claim(2), false, 0), Commit);
    }

    #[test]
    fn the_witness_allows_a_takeover_only_by_the_peer_of_the_recorded_owner() {
        let judge = |vote, claim| Grants::new(0).judge(vote, &claim, true, 90_000);
        let first = claim(1);
        assert_eq!(judge(None, claim(2)), Refuse);
        assert_eq!(judge(Some(&first), claim(3)), Refuse);
        assert_eq!(judge(Some(&first), Vote { owner: site(3), ..claim(2) }), Refuse);
        assert_eq!(judge(Some(&first), Vote { generation: 1, ..claim(2) }), Refuse);
    }

    #[test]
    fn the_witness_refuses_a_claim_for_generation_zero() {
        assert_eq!(Grants::new(0).judge(None, &claim(0), false, 90_000), Refuse);
    }
}
