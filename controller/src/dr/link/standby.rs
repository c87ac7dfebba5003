//! Runs the replica's part in automatic failover.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_controller_steps::dr as steps;
use bellwether_core::dr::ReplicationId;
use bellwether_types::ClusterId;
use tokio::task::{AbortHandle, JoinSet};

use super::every_second;
use crate::base::commit::Leading;
use crate::base::controller::Controller;

pub(super) async fn watch_owners(controller: Arc<Controller>, term: u64) {
    let (site, mut tasks) = (Leading(controller), JoinSet::new());
    let mut polls = BTreeMap::<ClusterId, AbortHandle>::new();
    let mut failovers = BTreeMap::<ReplicationId, AbortHandle>::new();
    let mut tick = every_second();
    loop {
        tick.tick().await;
        while tasks.try_join_next().is_some() {}
        polls.retain(|_, task| !task.is_finished());
        failovers.retain(|_, task| !task.is_finished());
        let (witnesses, voted) = steps::review_replicas(&site, term);
        for own in voted {
            let site = site.clone();
            failovers.entry(own.id.clone()).or_insert_with(|| {
                tasks.spawn(async move { steps::take_over(&site, term, &own).await })
            });
        }
        for witness in witnesses {
            let site = site.clone();
            polls.entry(witness).or_insert_with(|| {
                tasks.spawn(async move { steps::poll_witness(&site, term, witness).await })
            });
        }
    }
}
