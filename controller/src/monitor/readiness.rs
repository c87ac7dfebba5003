//! Finds the running VMs that would not be restarted if their node failed.
//!
//! For each node in turn, the planner places that node's VMs on the others. This costs VMs times nodes, so it runs in
//! the background, and pauses long enough to use only a small share of one CPU.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::planner::{Planner, Wish, urgency};
use bellwether_core::{State, Vm, fence};
use bellwether_types::{Arbiter, NodeId, RestartPolicy, VmId};
use tokio::time::{Instant, sleep};

use super::{changes, lock};
use crate::controller::Controller;

const INTERVAL: Duration = Duration::from_millis(500);
/// Each unit of work is followed by this many units of rest.
const REST_PER_WORK: u32 = 50;
/// A shorter rest is saved up, because a timer is less exact.
const REST_MIN: Duration = Duration::from_millis(20);

/// Why each of them could not fail over. VMs that are set never to restart are not in it.
pub type Stranded = BTreeMap<VmId, String>;

/// Whether a VM has a runner, and would get another if that node failed.
pub fn is_ready(vm: &Vm, stranded: &Stranded) -> bool {
    vm.place.runner().is_some()
        && vm.spec.restart == RestartPolicy::Restart
        && !stranded.contains_key(&vm.id)
}

pub async fn keep(controller: &Controller) {
    let mut checked = None;
    loop {
        let revision = Some(changes::revision(controller));
        if revision != checked {
            checked = revision;
            let stranded = Arc::new(survey(controller).await);
            let before =
                std::mem::replace(&mut *lock(&controller.usage.stranded), stranded.clone());
            if before != stranded {
                controller.usage.note_change();
            }
        }
        sleep(INTERVAL).await;
    }
}

async fn survey(controller: &Controller) -> Stranded {
    let nodes = Vec::from_iter(controller.state().nodes.keys().copied());
    let (mut stranded, mut rest) = (Stranded::new(), Duration::ZERO);
    for node in nodes {
        let begun = Instant::now();
        let is_fenceable = is_fenceable(controller, node);
        stranded.extend(stranded_on(&controller.state(), node, is_fenceable));
        rest += begun.elapsed() * REST_PER_WORK;
        if rest >= REST_MIN {
            sleep(std::mem::take(&mut rest)).await;
        }
    }
    stranded
}

/// Whether a node yields a fence proof for VMs under the `lease` arbiter without an operator.
fn is_fenceable(controller: &Controller, id: NodeId) -> bool {
    let state = controller.state();
    let Some(node) = state.nodes.get(&id) else { return false };
    let proofs = fence::yields(&controller.observed(), node, &controller.timing);
    proofs.iter().any(|proof| proof.arbiter == Arbiter::Lease && proof.after_ms.is_some())
}

fn stranded_on(state: &State, node: NodeId, is_fenceable: bool) -> Stranded {
    let restarts = |vm: &&Vm| vm.spec.restart == RestartPolicy::Restart;
    let mut vms: Vec<&Vm> = state.vms_of(node).filter(restarts).collect();
    vms.sort_by_key(|vm| urgency(vm));
    let (mut planner, mut stranded, tried) =
        (Planner::new(state), Stranded::new(), BTreeSet::new());
    for vm in vms {
        if vm.arbiter() == Arbiter::Lease && !is_fenceable {
            stranded.insert(vm.id, "its node has no working watchdog or fence device".into());
            continue;
        }
        match planner.choose(&Wish {
            vm,
            wanted: None,
            tried: &tried,
            leaving: Some(node),
            task: None,
        }) {
            Ok(choice) => planner.take(choice.node, vm),
            Err(none) => drop(stranded.insert(vm.id, none.why())),
        }
    }
    stranded
}
