//! Partial and one-way partitions, and distant voters. Controller 1 leads when a test begins.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{Group, Rng, found, paused_runtime, while_time_passes};
use crate::testing::command;
use crate::{RaftHandle, Timers};

/// The leader's lease runs out, then its followers' leases, and then an election timeout: 6 s. The rest allows for
/// split votes.
const ELECTION_MAX: Duration = Duration::from_secs(12);
/// Longer than a follower waits before it stands for election.
const OBSERVATION: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `test` in virtual time, on a new group of this many voters.
fn with_voters<F>(voters: u64, test: impl FnOnce(Group) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    paused_runtime().block_on(async {
        let group = Group::new(1);
        found(&group, voters).await;
        group.pass(Duration::from_millis(500)).await;
        while_time_passes(&group, "the test's end", test(group.clone())).await;
    });
}

impl Group {
    fn handle(&self, id: u64) -> RaftHandle {
        self.world.lock().running[&id].handle.clone()
    }

    fn cut_both_ways(&self, one: u64, other: u64) {
        self.net.cut(one, other);
        self.net.cut(other, one);
    }

    /// Keeps controller 1 as busy as a real leader: it writes, and asks for confirmations.
    fn keep_first_leader_busy(&self) {
        let leader = self.handle(1);
        tokio::spawn(async move {
            for number in 100..=u64::MAX {
                let write = leader.propose(command(number));
                let both = async { tokio::join!(write, leader.confirm_leadership()) };
                // Nothing succeeds without a quorum.
                let _ = timeout(Duration::from_millis(500), both).await;
                sleep(POLL_INTERVAL).await;
            }
        });
    }

    /// Waits until one of `ids` leads and has committed a write, and returns its ID.
    async fn write_among(&self, ids: &[u64]) -> u64 {
        let begun = Instant::now();
        while begun.elapsed() < ELECTION_MAX {
            for id in ids {
                let handle = self.handle(*id);
                if handle.status().is_leader() && handle.propose(command(1)).await.is_ok() {
                    return *id;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        panic!("none of {ids:?} committed a write within {ELECTION_MAX:?}");
    }

    /// Asserts that `id` still leads in the same term after an idle time.
    async fn assert_keeps_leading(&self, id: u64) {
        let leader = self.handle(id);
        let term = leader.status().term;
        sleep(OBSERVATION).await;
        assert_eq!(leader.confirm_leadership().await.unwrap().term, term);
        leader.propose(command(2)).await.unwrap();
    }
}

/// The sites are {1, 2} and {3, 4}, and 5 is the witness.
#[test]
fn the_other_site_elects_a_leader_although_the_witness_hears_the_old_one() {
    with_voters(5, |group| async move {
        group.crash(2, &mut Rng::of(1, 1)).await;
        group.cut_both_ways(1, 3);
        group.cut_both_ways(1, 4);
        group.keep_first_leader_busy();
        let leader = group.write_among(&[3, 4, 5]).await;
        group.assert_keeps_leading(leader).await;
    });
}

#[test]
fn the_only_voter_that_reaches_a_quorum_is_elected() {
    with_voters(5, |group| async move {
        for one in 1..=4 {
            for other in 1..one {
                group.cut_both_ways(one, other);
            }
        }
        group.write_among(&[5]).await;
    });
}

#[test]
fn a_leader_that_can_connect_to_only_one_of_five_voters_is_replaced() {
    with_voters(5, |group| async move {
        for to in 2..=4 {
            group.net.block_connections(1, to);
        }
        group.keep_first_leader_busy();
        group.write_among(&[2, 3, 4, 5]).await;
    });
}

#[test]
fn a_leader_that_receives_no_packets_is_replaced() {
    with_voters(3, |group| async move {
        group.net.cut(2, 1);
        group.net.cut(3, 1);
        group.keep_first_leader_busy();
        group.write_among(&[2, 3]).await;
    });
}

/// This is the worst case: the quorum returns just after the leader has paused its heartbeats.
#[test]
fn writes_resume_about_five_seconds_at_most_after_the_quorum_returns() {
    with_voters(3, |group| async move {
        group.crash(2, &mut Rng::of(1, 1)).await;
        group.cut_both_ways(1, 3);
        sleep(Duration::from_millis(2_500)).await;
        group.net.heal();
        timeout(Duration::from_secs(6), group.write_among(&[1, 3])).await.unwrap();
    });
}

#[test]
fn a_leader_that_reaches_a_quorum_stays() {
    with_voters(3, |group| async move {
        group.cut_both_ways(1, 3);
        group.net.block_connections(2, 1);
        group.assert_keeps_leading(1).await;
    });
}

#[test]
fn a_needed_voter_works_at_the_longest_supported_round_trip() {
    with_voters(3, |group| async move {
        let supported = Timers::default().round_trip_max();
        assert_eq!(supported, Duration::from_millis(250));
        group.crash(2, &mut Rng::of(1, 1)).await;
        group.net.set_latency(3, supported / 2);
        group.assert_keeps_leading(1).await;
    });
}

#[test]
fn a_round_trip_that_is_too_long_for_heartbeats_is_still_measured() {
    with_voters(3, |group| async move {
        group.net.set_latency(3, Duration::from_millis(300));
        let leader = group.handle(1);
        let near = leader.round_trip(2).await.unwrap();
        let far = leader.round_trip(3).await.unwrap();
        assert!(near.as_millis() < 100, "{near:?}");
        assert!((600..700).contains(&far.as_millis()), "{far:?}");
        group.cut_both_ways(1, 3);
        assert_eq!(leader.round_trip(3).await, None);
        leader.propose(command(1)).await.unwrap();
    });
}

#[test]
fn a_leader_whose_heartbeats_are_all_answered_too_late_is_replaced() {
    with_voters(3, |group| async move {
        group.net.set_latency(1, Duration::from_millis(500));
        group.write_among(&[2, 3]).await;
    });
}

#[test]
fn an_election_begins_about_four_seconds_at_most_after_the_leader_dies() {
    with_voters(3, |group| async move {
        let term = group.handle(1).confirm_leadership().await.unwrap().term;
        group.crash(1, &mut Rng::of(1, 1)).await;
        let mut status = group.handle(2).watch_status();
        let election = status.wait_for(|status| status.term > term);
        timeout(Duration::from_millis(4_200), election).await.unwrap().unwrap();
    });
}
