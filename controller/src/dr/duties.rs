//! Starts the leader's disaster recovery loops, and for each replication one loop that does whatever its state requires
//! next.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_controller_steps::dr as steps;
use bellwether_core::dr::ReplicationId;
use tokio::task::JoinSet;

use super::{Problems, incoming, link, outgoing, plans};
use crate::base::commit::Leading;
use crate::base::controller::Controller;
use crate::dr::incoming::Incoming;
use crate::dr::outgoing::Outgoing;

/// Runs while this controller leads. It returns if one of its loops ends, so that all of them are started again.
pub async fn run_loops(controller: Arc<Controller>) {
    controller.part::<Problems>().clear_all();
    controller.part::<Outgoing>().forget();
    controller.part::<Incoming>().forget();
    let (mut loops, mut tasks) = (JoinSet::new(), JoinSet::new());
    loops.spawn(link::supervise_links(Arc::clone(&controller)));
    loops.spawn(outgoing::watch_rpo(Arc::clone(&controller)));
    loops.spawn(incoming::rehearse(Arc::clone(&controller)));
    loops.spawn(plans::supervise_runs(Arc::clone(&controller)));
    let mut followed: BTreeMap<ReplicationId, tokio::task::AbortHandle> = BTreeMap::new();
    let mut states = controller.raft.watch_state();
    loop {
        followed.retain(|_, task| !task.is_finished());
        for id in controller.state().dr.replications.keys() {
            if !followed.contains_key(id) {
                let task = tasks.spawn(follow(Arc::clone(&controller), id.clone()));
                followed.insert(id.clone(), task);
            }
        }
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            _ = loops.join_next() => return,
            Some(ended) = tasks.join_next() => if ended.is_err() { return },
        }
    }
}

async fn follow(controller: Arc<Controller>, id: ReplicationId) {
    steps::follow(&Leading(controller), &id).await;
}
