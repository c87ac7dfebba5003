//! Tests of whole Raft groups: elections, replication, failures and restarts.

mod chaos;
mod cluster;
mod crash;
mod gate;
mod golden;
mod latency;
mod membership;
mod versions;
mod wire;

use std::time::Duration;

use bellwether_core::Outcome;

use self::cluster::Cluster;
use crate::testing::{command, first_missing, has, soon};
use crate::{
    ConfirmError, InitializeError, ProposeError, RaftConfig, RaftStatus, Role, TransferError,
};

fn plain(_: &mut RaftConfig) {}

fn snapshots_every_40(config: &mut RaftConfig) {
    config.limits.snapshot_entries = 40;
    config.limits.kept_entries = 5;
}

fn impatient(config: &mut RaftConfig) {
    config.timers.propose_timeout = Duration::from_secs(3);
}

/// API handlers run as tasks, so every future of the handle must be `Send`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_handle_method_can_be_called_from_a_spawned_task() {
    let cluster = Cluster::of(1, plain).await;
    let (handle, node) = (cluster[1].clone(), cluster.members[&1].node.clone());
    let work = tokio::spawn(async move {
        handle.update_member(1, node.clone()).await.unwrap();
        handle.add_voter(1, node.clone()).await.unwrap();
        handle.propose(command(1)).await.unwrap();
        handle.confirm_leadership().await.unwrap();
        handle.transfer_leadership(1).await.unwrap();
        assert!(handle.remove_member(9).await.is_ok());
        assert!(handle.initialize_single(node).await.is_err());
        handle.watch_status().wait_for(|status| status.is_leader()).await.unwrap();
        handle.shutdown().await.unwrap();
        assert!(!handle.stopped().await.is_empty());
        assert!(matches!(handle.propose(command(2)).await, Err(ProposeError::Fatal(_))));
    });
    soon("the work", work).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_controller_commits_and_acknowledged_writes_are_visible() {
    let cluster = Cluster::of(1, plain).await;
    for number in 0..20 {
        assert_eq!(cluster[1].propose(command(number)).await.unwrap(), Outcome::Done);
        assert!(has(&cluster[1].view().state, number));
    }
    let confirmed = cluster[1].confirm_leadership().await.unwrap();
    assert_eq!(confirmed.term, cluster[1].status().term);
    assert!(cluster[1].view().includes(confirmed.read_index));
    let node = cluster.members[&1].node.clone();
    let again = cluster[1].initialize_single(node).await.unwrap_err();
    assert!(matches!(again, InitializeError::AlreadyInitialized));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_keeps_acknowledged_writes_and_starts_a_new_term() {
    let mut cluster = Cluster::of(1, snapshots_every_40).await;
    cluster.propose(1, 0..100).await;
    let term = cluster[1].confirm_leadership().await.unwrap().term;
    let node = cluster.kill(1).await;
    cluster.restart(1, &node).await;
    soon("the election", cluster.leader_among(&[1])).await;
    let confirmed = cluster[1].confirm_leadership().await.unwrap();
    assert!(confirmed.term > term, "{} is not after {term}", confirmed.term);
    assert_eq!(first_missing(&cluster[1].view(), 0..100), None);
    assert!(cluster[1].status().purged.is_some(), "no snapshot was taken");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_controllers_replicate_and_a_follower_names_the_leader() {
    let cluster = Cluster::of(3, plain).await;
    cluster.propose(1, 0..50).await;
    for id in [1, 2, 3] {
        cluster.applied(id, 0..50).await;
        assert_eq!(cluster[id].view().state, cluster[1].view().state);
    }
    let error = cluster[2].propose(command(50)).await.unwrap_err();
    let ProposeError::NotLeader { leader: Some((leader, node)) } = error else {
        panic!("{error}");
    };
    assert_eq!((leader, node), (1, cluster.members[&1].node.clone()));
    let error = cluster[2].confirm_leadership().await.unwrap_err();
    assert!(matches!(error, ConfirmError::NotLeader { leader: Some((1, _)) }), "{error}");
    assert_eq!(cluster[1].status().voters.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_after_the_leader_dies() {
    let mut cluster = Cluster::of(3, plain).await;
    cluster.propose(1, 0..30).await;
    let term = cluster[1].status().term;
    let node = cluster.kill(1).await;
    let leader = soon("the next leader", cluster.leader_among(&[2, 3])).await;
    cluster.propose(leader, 30..60).await;
    assert_eq!(first_missing(&cluster[leader].view(), 0..60), None);
    assert!(cluster[leader].status().term > term);
    cluster.restart(1, &node).await;
    cluster.applied(1, 0..60).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_controller_that_lags_catches_up_through_a_snapshot() {
    let mut cluster = Cluster::of(3, snapshots_every_40).await;
    cluster.propose(1, 0..10).await;
    cluster.applied(3, 0..10).await;
    let node = cluster.kill(3).await;
    cluster.propose(1, 10..300).await;
    let mut status = cluster[1].watch_status();
    soon("the purge", status.wait_for(|s| s.purged > Some(100))).await.unwrap();
    cluster.restart(3, &node).await;
    cluster.applied(3, 0..300).await;
    assert!(cluster[3].status().snapshot > Some(100), "{:?}", cluster[3].status());
    cluster.propose(1, 300..310).await;
    cluster.applied(3, 0..310).await;
    assert_eq!(cluster[3].view().state, cluster[1].view().state);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_leader_confirms_nothing_and_its_writes_are_unknown() {
    let cluster = Cluster::of(3, impatient).await;
    cluster.propose(1, 0..5).await;
    let old = cluster[1].confirm_leadership().await.unwrap();
    cluster.isolate(1, true);
    assert!(cluster[1].status().is_leader(), "it cannot know yet");
    let error = cluster[1].confirm_leadership().await.unwrap_err();
    assert!(
        matches!(error, ConfirmError::NoQuorum { .. } | ConfirmError::NotLeader { .. }),
        "{error}"
    );
    let leader = soon("the next leader", cluster.leader_among(&[2, 3])).await;
    let new = cluster[leader].confirm_leadership().await.unwrap();
    assert!(new.term > old.term);
    assert!(cluster[1].confirm_leadership().await.is_err());
    // The write is refused, and retried with pauses for one election timeout.
    let (mut write, mut polls) = (Box::pin(cluster[1].propose(command(99))), 0);
    let counted = std::future::poll_fn(|context| {
        polls += 1;
        write.as_mut().poll(context)
    });
    assert!(counted.await.is_err());
    assert!(polls < 300, "a leader without a quorum spins: {polls} polls");
    cluster.propose(leader, 5..10).await;
    cluster.isolate(1, false);
    cluster.applied(1, 0..10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_accepted_by_an_isolated_leader_has_an_unknown_outcome() {
    let cluster = Cluster::of(3, impatient).await;
    cluster.propose(1, 0..5).await;
    // Just after it is isolated, the leader still has a valid Raft lease. So it accepts the write, but cannot commit
    // it.
    cluster.isolate(1, true);
    let error = cluster[1].propose(command(5)).await.unwrap_err();
    assert!(matches!(error, ProposeError::OutcomeUnknown { .. }), "{error}");
    assert!(error.is_outcome_unknown());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_reports_the_time_since_each_controllers_last_reply() {
    let cluster = Cluster::of(3, plain).await;
    let long = Duration::from_secs(1);
    let has_replied =
        |status: &RaftStatus, id| status.last_seen_ago.get(&id).is_some_and(|ago| *ago < long);
    let mut status = cluster[1].watch_status();
    soon("both", status.wait_for(|it| has_replied(it, 2) && has_replied(it, 3))).await.unwrap();
    cluster.isolate(3, true);
    let seen = soon("a silence", status.wait_for(|it| !has_replied(it, 3))).await.unwrap();
    assert!(has_replied(&seen, 2), "{seen:?}");
    cluster.isolate(3, false);
    soon("its return", status.wait_for(|it| has_replied(it, 3))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_off_follower_does_not_raise_the_term() {
    let cluster = Cluster::of(3, plain).await;
    let term = cluster[1].confirm_leadership().await.unwrap().term;
    cluster.isolate(3, true);
    let mut status = cluster[3].watch_status();
    // The isolated follower misses heartbeats for several election timeouts, and its pre-votes get no reply.
    let asked = status.wait_for(|status| status.role == Role::Candidate || status.term > term);
    assert!(tokio::time::timeout(Duration::from_secs(6), asked).await.is_err());
    cluster.isolate(3, false);
    cluster.propose(1, 0..5).await;
    cluster.applied(3, 0..5).await;
    assert_eq!(cluster[1].confirm_leadership().await.unwrap().term, term);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_handed_over() {
    let cluster = Cluster::of(3, plain).await;
    cluster.propose(1, 0..5).await;
    assert!(matches!(
        cluster[1].transfer_leadership(9).await,
        Err(TransferError::NotVoter { to: 9 })
    ));
    cluster[1].transfer_leadership(3).await.unwrap();
    assert_eq!(soon("the next leader", cluster.leader_among(&[1, 2, 3])).await, 3);
    cluster.propose(3, 5..10).await;
    cluster.applied(1, 0..10).await;
    let error = cluster[1].transfer_leadership(2).await.unwrap_err();
    assert!(matches!(error, TransferError::NotLeader { leader: Some((3, _)), .. }), "{error}");
}

/// A leader accepts no writes during a transfer, and must not stay in that state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_to_an_unreachable_controller_ends_in_an_election() {
    let cluster = Cluster::of(3, impatient).await;
    cluster.propose(1, 0..5).await;
    cluster.isolate(3, true);
    let error = cluster[1].transfer_leadership(3).await.unwrap_err();
    assert!(matches!(error, TransferError::NotTaken { to: 3, .. }), "{error}");
    let writes = async {
        loop {
            let leader = cluster.leader_among(&[1, 2]).await;
            if cluster[leader].propose(command(5)).await.is_ok() {
                break;
            }
        }
    };
    soon("a leader that takes writes", writes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_removed_hands_over() {
    let cluster = Cluster::of(3, plain).await;
    cluster.propose(1, 0..5).await;
    cluster[1].remove_member(1).await.unwrap();
    let leader = soon("the next leader", cluster.leader_among(&[2, 3])).await;
    cluster.propose(leader, 5..10).await;
    assert!(!cluster[leader].status().voters.contains_key(&1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_controller_that_moved_is_found_at_its_new_address() {
    let mut cluster = Cluster::of(3, plain).await;
    cluster.kill(3).await;
    cluster.start(3).await;
    cluster.propose(1, 0..5).await;
    let node = cluster.members[&3].node.clone();
    cluster[1].update_member(3, node.clone()).await.unwrap();
    cluster.applied(3, 0..5).await;
    let mut status = cluster[3].watch_status();
    let known = status.wait_for(|status| status.voters.get(&3) == Some(&node));
    soon("the new address", known).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_controller_is_not_promoted_to_voter() {
    let mut cluster =
        Cluster::of(1, |config| config.timers.admin_timeout = std::time::Duration::from_secs(2))
            .await;
    cluster.start(2).await;
    cluster.isolate(2, true);
    let node = cluster.members[&2].node.clone();
    cluster[1].add_voter(2, node).await.unwrap_err();
    assert_eq!(Vec::from_iter(cluster[1].status().voters.into_keys()), [1]);
    cluster.propose(1, 0..5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_controller_no_longer_counts_for_the_quorum() {
    let cluster = Cluster::of(3, plain).await;
    cluster[1].remove_member(3).await.unwrap();
    let status = cluster[1].status();
    assert_eq!(status.voters.keys().copied().collect::<Vec<_>>(), [1, 2]);
    assert!(status.learners.is_empty());
    // The two remaining voters are the quorum now, so the removed controller is not needed.
    cluster.isolate(3, true);
    cluster.propose(1, 0..5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_too_large_for_a_message_is_refused() {
    let cluster = Cluster::of(1, |config| config.limits.message_bytes = (64 << 10) + 16).await;
    let error = cluster[1].propose(command(1)).await.unwrap_err();
    assert!(matches!(error, ProposeError::TooLarge { max: 16, .. }), "{error}");
    assert!(!error.is_outcome_unknown());
}
