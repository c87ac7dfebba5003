//! Runs the replica's part in automatic failover.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use bellwether_controller_steps::dr as steps;
use bellwether_core::dr::ReplicationId;
use bellwether_types::ClusterId;
use tokio::task::{AbortHandle, JoinSet};

use super::every_second;
use crate::base::commit::Leading;
use crate::base::controller::Controller;

pub(super) async fn watch_owners(controller: Arc<Controller>, term: u64) {
    let site = Leading(controller);
    let mut tasks = JoinSet::new();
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
            if let Entry::Vacant(entry) = failovers.entry(own.id.clone()) {
                let site = site.clone();
                entry.insert(tasks.spawn(async move { steps::take_over(&site, term, &own).await }));
            }
        }
        for witness in witnesses {
            if let Entry::Vacant(entry) = polls.entry(witness) {
                let site = site.clone();
                let poll = async move { steps::poll_witness(&site, term, witness).await };
                entry.insert(tasks.spawn(poll));
            }
        }
    }
}
