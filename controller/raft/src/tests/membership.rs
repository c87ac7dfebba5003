//! Changes of membership that were interrupted.

use futures::FutureExt;
use openraft::ChangeMembers;

use super::cluster::Cluster;
use crate::RaftStatus;
use crate::testing::soon;

/// Creates a cluster with two voters, and a third controller whose promotion to voter was interrupted after the first
/// of the promotion's two log entries.
async fn half_promoted() -> Cluster {
    let mut cluster = Cluster::of(2, |_| {}).await;
    cluster.start(3).await;
    cluster[1].add_learner(3, cluster.members[&3].node.clone()).await.unwrap();
    let (before, promotion) =
        (cluster[1].status().last_log, ChangeMembers::AddVoterIds([3].into()));
    assert!(cluster[1].raft.change_membership(promotion, false).now_or_never().is_none());
    let mut watch = cluster[1].watch_status();
    soon("the joint entry", watch.wait_for(|it| it.last_applied > before)).await.unwrap();
    cluster
}

#[tokio::test]
async fn an_interrupted_promotion_is_not_reported_as_a_voter_and_can_be_retried() {
    let mut cluster = half_promoted().await;
    assert_eq!(Vec::from_iter(cluster[1].status().voters.into_keys()), [1, 2]);
    cluster[1].add_voter(3, cluster.members[&3].node.clone()).await.unwrap();
    cluster.kill(2).await;
    let leader = cluster.leader_among(&[1, 3]).await;
    cluster.propose(leader, 0..1).await;
}

#[tokio::test]
async fn a_controller_whose_promotion_was_interrupted_can_be_removed() {
    let cluster = half_promoted().await;
    cluster[1].remove_member(3).await.unwrap();
    let mut watch = cluster[1].watch_status();
    let is_gone = |it: &RaftStatus| it.voters.len() == 2 && it.learners.is_empty();
    soon("the removal", watch.wait_for(is_gone)).await.unwrap();
}
