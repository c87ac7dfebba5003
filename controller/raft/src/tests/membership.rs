//! Changes of membership that were interrupted.

use std::collections::BTreeMap;

use openraft::{EntryPayload, Membership};

use super::cluster::Cluster;
use crate::RaftStatus;
use crate::testing::soon;

/// Creates a cluster with two voters, and a third controller whose promotion to voter was interrupted after the first
/// of the two log entries that earlier releases write for that.
async fn half_promoted() -> Cluster {
    let mut cluster = Cluster::of(2, |_| {}).await;
    cluster.start(3).await;
    cluster[1].add_learner(3, cluster.members[&3].node.clone()).await.unwrap();
    let nodes = BTreeMap::from([1, 2, 3].map(|id| (id, cluster.members[&id].node.clone())));
    let joint = Membership::new(vec![[1, 2].into(), [1, 2, 3].into()], nodes).unwrap();
    let before = cluster[1].status().last_log;
    cluster[1].raft.append_membership(joint, EntryPayload::Blank, []).await.unwrap();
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
