//! Standbys give way to VMs of the same or a higher priority that cannot fail over, or cannot leave a drained node.

use std::collections::BTreeSet;

use bellwether_types::NodeId;

use crate::command::{Change, Command};
use crate::placement::planner::{self, PlacementRequest, Reason, urgency};
use crate::state::{State, Vm};
use crate::vm::hardware::needs::reserved_mib;
use crate::vm::profile::ProfileChange;

/// How many VMs one round considers, because each costs a pass over all nodes.
const STRANDED_MAX: usize = 8;

static NONE_TRIED: BTreeSet<NodeId> = BTreeSet::new();

fn request(vm: &Vm) -> PlacementRequest<'_> {
    PlacementRequest { vm, wanted: None, tried: &NONE_TRIED, leaving: vm.runs_on(), task: vm.task }
}

/// The most urgent VMs that have found no node.
pub(super) fn stranded(state: &State) -> Vec<&Vm> {
    let waiting = state.active_tasks().filter(|task| task.is_waiting());
    let down =
        waiting.filter_map(|task| state.vms.get(&task.vm)).filter(|vm| vm.runs_on().is_none());
    let draining = state.nodes.values().filter(|node| node.cordoned && node.is_online());
    let leaving = draining.flat_map(|node| state.vms_of(node.id)).filter(|vm| vm.task.is_none());
    let mut vms = Vec::from_iter(
        down.chain(leaving).filter(|vm| vm.pending.is_some() && vm.successor().is_none()),
    );
    vms.sort_by_key(|vm| urgency(vm));
    vms.truncate(STRANDED_MAX);
    vms
}

/// Whether a new standby of `vm` must wait, because a stranded VM is about to take the capacity that was freed for it.
pub(super) fn is_needed(state: &State, stranded: &[&Vm], vm: &Vm) -> bool {
    let goes_first = |it: &&Vm| {
        it.spec.priority >= vm.spec.priority && planner::choose(state, &request(it)).is_ok()
    };
    stranded.iter().any(goes_first)
}

/// The commands that give up enough standbys on one node for one stranded VM.
pub(super) fn make(state: &State, stranded: &[&Vm]) -> Vec<Change> {
    for vm in stranded {
        let judged = planner::judge(state, &request(vm));
        if judged.iter().any(|(_, verdict)| verdict.is_ok()) {
            continue;
        }
        for (node, verdict) in judged {
            if let Err(why) = verdict
                && let Some(changes) = make_on(state, vm, node, &why)
            {
                return changes;
            }
        }
    }
    Vec::new()
}

fn make_on(state: &State, vm: &Vm, node: NodeId, why: &Reason) -> Option<Vec<Change>> {
    let yields = |it: &&Vm| it.spec.priority <= vm.spec.priority && it.runs_on().is_some();
    let mut owners = Vec::from_iter(state.standbys_on(node).filter(yields));
    // Check this first, because a copy of a large cluster's state takes a while.
    let may_help = match why {
        Reason::Memory { free_mib, needed_mib } => {
            free_mib + owners.iter().map(|it| reserved_mib(&it.spec)).sum::<u64>() >= *needed_mib
        }
        Reason::Vcpus { free, needed } => {
            free + owners.iter().map(|it| it.spec.vcpus).sum::<u32>() >= *needed
        }
        Reason::Apart { group } => {
            owners.retain(|it| it.rules.anti_affinity.contains_key(group));
            !owners.is_empty()
        }
        _ => false,
    };
    if !may_help {
        return None;
    }
    let mut copy = state.clone();
    let mut changes = Vec::new();
    owners.sort_by_key(|it| urgency(it));
    while planner::choose(&copy, &request(vm)).is_err() {
        let owner = owners.pop()?;
        let lost = owner.standby.as_ref().map(|it| it.vmm.epoch);
        let why = format!("VM {} needs its place", vm.spec.name);
        let change = Change::Profile {
            vm: owner.id,
            change: ProfileChange::NoteNoStandby { lost, why, is_planned: false },
        };
        copy.apply(Command { at: 0, change: change.clone() });
        changes.push(change);
    }
    Some(changes)
}
