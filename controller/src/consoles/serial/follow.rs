//! Decides from the cluster's state where an open console continues, or why it ends.

use bellwether_core::{Node, Place, Runner, State, Step, Task, TaskKind, Vm};
use bellwether_types::{VmId, VmmReason};

pub enum Next {
    Connect(Runner, Box<Node>),
    /// The guest is migrating between two nodes.
    Wait,
    End(String),
}

/// Decides what an open console does next. `last` is the runner that the console was connected to.
pub fn next(state: &State, id: VmId, name: &str, last: Option<&Runner>) -> Next {
    let Some(vm) = state.vms.get(&id) else { return Next::End(format!("VM {name} was deleted")) };
    if is_switching(state, vm) {
        return Next::Wait;
    }
    match &vm.place {
        Place::Runner(runner)
            if last.is_some_and(|last| last != runner) && !has_migrated(state, vm) =>
        {
            Next::End(format!("{} and was started again", why_stopped(state, vm)))
        }
        Place::Runner(runner) => match state.nodes.get(&runner.node) {
            Some(node) => Next::Connect(runner.clone(), Box::new(node.clone())),
            None => Next::Wait,
        },
        Place::Revoked(runner) => {
            Next::End(format!("VM {name} lost its node {}", state.node_name(runner.node)))
        }
        Place::Sealed { .. } => Next::End(format!("VM {name} was saved")),
        Place::Stopped => Next::End(why_stopped(state, vm)),
    }
}

/// Whether the VM is migrating and the pre-copy is over, so that the source may stop running the guest at any moment.
pub fn is_switching(state: &State, vm: &Vm) -> bool {
    let Some(task) = vm.task.and_then(|id| state.tasks.get(&id)) else { return false };
    if task.kind != TaskKind::Migrate {
        return false;
    }
    let is_early = matches!(task.step, Step::Choose | Step::Prepare(_) | Step::PreCopy(_));
    !is_early || vm.place.runner().is_none()
}

/// Whether the VM's runner was revoked. A console checks this because its stream from a host that lost power would take
/// a long time to fail.
pub fn is_lost(vm: &Vm) -> bool {
    matches!(vm.place, Place::Revoked(_))
}

/// Whether it was a migration that gave the VM its current runner.
fn has_migrated(state: &State, vm: &Vm) -> bool {
    use TaskKind::{Failover, Migrate, Restore, Start};
    latest(state, vm, &[Migrate, Start, Restore, Failover]).is_some_and(|task| task.kind == Migrate)
}

fn why_stopped(state: &State, vm: &Vm) -> String {
    use TaskKind::{Failover, Save, SavePacked, Settle, Shutdown, Stop};
    let task = latest(state, vm, &[Stop, Shutdown, Settle, Save, SavePacked, Failover]);
    let what = match task.map(|task| (task.kind, task)) {
        Some((Shutdown, _)) => "was shut down",
        Some((Save | SavePacked, _)) => "was saved",
        Some((Failover, _)) => "lost its node",
        Some((Settle, task)) => match task.exit_reason() {
            Some(VmmReason::GuestShutdown) => "was powered off by its guest",
            Some(VmmReason::GuestReset) => "was reset by its guest",
            Some(VmmReason::GuestPanic) => "has stopped with a guest panic",
            Some(VmmReason::GuestWatchdog) => "was stopped by its watchdog",
            Some(VmmReason::Hung) => "was stopped, because its VMM hung",
            _ => "has crashed",
        },
        _ => "was stopped",
    };
    format!("VM {} {what}", vm.spec.name)
}

fn latest<'a>(state: &'a State, vm: &Vm, kinds: &[TaskKind]) -> Option<&'a Task> {
    state.tasks.values().rev().find(|task| task.vm == vm.id && kinds.contains(&task.kind))
}
