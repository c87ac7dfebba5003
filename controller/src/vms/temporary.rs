//! Marks and deletes the VMs that tasks create for a test.
//!
//! A task deletes its own VM. If it cannot, or a recovery of the cluster has ended the task, [`clean_up`] does so later.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::access::auth::Permission;
use bellwether_core::version::TEST_VMS;
use bellwether_core::{Node, Place, State, TaskKind, Vm};
use bellwether_proto::v1;
use bellwether_types::VmId;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::base::agents::{on_any_node, storage, within};
use crate::base::commit::{until, until_true};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files::CALL_TIMEOUT;
use crate::base::pace::Changes;
use crate::network::service::delete_network;
use crate::scope::Requester;
use crate::scope::lookup::find_vm;
use crate::tasks::Task;
use crate::vms::deletion::purge_vm;
use crate::vms::lifecycle::stop_vm;

/// With its task's suffix, the name of a restore test's VM and network.
pub const RESTORE_TEST_PREFIX: &str = "restore-test-";
/// The same for the test of a warm import.
pub const IMPORT_TEST_PREFIX: &str = "import-test-";
const RETRY_DELAY: Duration = Duration::from_millis(250);
const DELETION_MAX: Duration = Duration::from_secs(180);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(2);

/// Why no test can run now, if the cluster is shut down.
pub fn shut_down(state: &State) -> Option<String> {
    if state.is_shut_down() { Some("the cluster is shut down".to_owned()) } else { None }
}

/// Why the VM is out of reach, if its node does not answer.
pub fn lost_node(state: &State, vm: &Vm) -> Option<String> {
    let (Place::Runner(runner) | Place::Revoked(runner)) = &vm.place else { return None };
    if state.nodes.get(&runner.node).is_some_and(Node::is_online) {
        return None;
    }
    Some(format!("node {} is unreachable", state.node_name(runner.node)))
}

/// Records a test VM on the storage, for a recovery from a state that does not know it. After a failure, that recovery
/// adopts it as an ordinary VM.
pub async fn record(controller: &Controller, id: VmId, task_suffix: String) {
    let vm = Some(v1::RecordedTestVm { vm_id: id.to_string(), task_suffix });
    let request = v1::RecordTestVmRequest { storage: storage(&controller.state()), vm };
    let recorded = on_any_node(controller, |mut agent| {
        let request = within(CALL_TIMEOUT, request.clone());
        async move { agent.record_test_vm(request).await }
    });
    if let Err(status) = recorded.await {
        tracing::warn!(vm_id = %id, error = status.message(), "cannot record a test VM on the storage");
    }
}

pub fn check_can_test(controller: &Controller) -> Result<(), Error> {
    match shut_down(&controller.state()) {
        Some(why) => Err(Error::refused(format!("{why}; run `bell cluster start` first"))),
        None => Ok(()),
    }
}

/// Marks a VM that is about to be created as this task's, if the cluster version allows it.
pub fn mark_test_vm(controller: &Controller, vm: &mut Vm, task: &Task) {
    if controller.state().version >= TEST_VMS {
        vm.profile.test_task = Some(task.suffix());
    }
}

/// Runs `test`, and fails with ABORTED as soon as `interruption` returns a cause.
pub async fn unless_interrupted<T>(
    controller: &Controller,
    interruption: impl FnMut(&State) -> Option<String>,
    test: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::select! {
        biased;
        why = until(controller, interruption) => Err(Error::aborted(why?)),
        result = test => result,
    }
}

pub async fn stop_test_vm(
    controller: &Controller,
    requester: &Requester,
    id: VmId,
) -> Result<(), Error> {
    loop {
        let vm = find_vm(controller, &requester.scope, &id.to_string())?;
        // A shutdown of the cluster or of its host may have saved the VM.
        let is_saved = matches!(vm.place, Place::Sealed { .. }) && vm.task.is_none();
        if is_saved || controller.state().check_stopped(&vm).is_ok() {
            return Ok(());
        }
        let stopped = stop_vm(
            controller,
            requester,
            v1::StopVmRequest { vm: id.to_string() },
            requester.by.clone(),
        )
        .await;
        // A stop is refused during some tasks, so wait for the present one and try again.
        match (find_vm(controller, &requester.scope, &id.to_string())?.task, stopped) {
            (None, Err(error)) if vm.task.is_none() => return Err(error),
            (None, _) => sleep(RETRY_DELAY).await,
            (task, _) => {
                let has_ended = |it: &State| it.vms.get(&id).and_then(|vm| vm.task) != task;
                until_true(controller, has_ended).await?;
            }
        }
    }
}

/// Deletes the task's VM, if it exists.
pub async fn delete_test_vm(
    controller: &Arc<Controller>,
    requester: &Requester,
    id: VmId,
    task: &Task,
) -> Result<(), Error> {
    task.progress.step("deleting the test VM");
    let Ok(vm) = find_vm(controller, &requester.scope, &id.to_string()) else { return Ok(()) };
    let is_marked = vm.profile.test_task.is_some();
    let lost = lost_node(&controller.state(), &vm);
    let deleted = match lost {
        Some(why) if is_marked => Err(Error::aborted(why)),
        _ => delete_in_time(controller, requester, id, &task.suffix()).await,
    };
    deleted.map_err(|error| {
        let (name, why) = (&vm.spec.name, error.message());
        Error::aborted(if is_marked {
            format!("cannot delete the test VM {name} yet: {why}; the cluster keeps trying")
        } else {
            format!(
                "cannot delete the test VM: {why}; run `bell vm delete {name} --delete-disks` later"
            )
        })
    })
}

async fn delete_in_time(
    controller: &Arc<Controller>,
    requester: &Requester,
    id: VmId,
    suffix: &str,
) -> Result<(), Error> {
    let deleted =
        timeout(DELETION_MAX, Box::pin(stop_and_delete(controller, requester, id, suffix))).await;
    if !controller.state().vms.contains_key(&id) {
        return Ok(());
    }
    deleted.unwrap_or_else(|_| Err(Error::aborted("it takes too long")))
}

/// Deletes the VM with the disks that are named after its task. Someone may have attached others.
async fn stop_and_delete(
    controller: &Arc<Controller>,
    requester: &Requester,
    id: VmId,
    suffix: &str,
) -> Result<(), Error> {
    // A stop could cancel the deletion that an earlier attempt has begun.
    let is_not_being_deleted = |state: &State| {
        let task = state.vms.get(&id).and_then(|vm| state.tasks.get(&vm.task?));
        task.is_none_or(|task| task.kind != TaskKind::Delete)
    };
    until_true(controller, is_not_being_deleted).await?;
    stop_test_vm(controller, requester, id).await?;
    let disks = find_vm(controller, &requester.scope, &id.to_string())?.spec.base.disks;
    let mut only_disks = Vec::from_iter(disks.iter().map(|it| it.path.display().to_string()));
    only_disks.retain(|path| path.contains(suffix));
    // An empty list would select all disks.
    only_disks.push(String::new());
    purge_vm(controller, requester, v1::PurgeRequest { vm: id.to_string(), only_disks })
        .await
        .map(drop)
}

/// A test VM whose task has ended.
struct Abandoned {
    id: VmId,
    suffix: String,
}

fn abandoned(state: &State) -> Vec<Abandoned> {
    let mut found = Vec::new();
    for vm in state.vms.values() {
        let Some(suffix) = &vm.profile.test_task else { continue };
        if state.running_work().any(|work| work.key.ends_with(suffix)) {
            continue;
        }
        found.push(Abandoned { id: vm.id, suffix: suffix.clone() });
    }
    found
}

/// The networks of tests that have ended, once no VM uses them.
fn abandoned_networks(state: &State) -> Vec<String> {
    let mut found = Vec::new();
    if state.version < TEST_VMS || state.is_recovering() {
        return found;
    }
    for (name, network) in &state.catalog.networks {
        let suffix = name.strip_prefix(RESTORE_TEST_PREFIX);
        let Some(suffix) = suffix.or(name.strip_prefix(IMPORT_TEST_PREFIX)) else { continue };
        let is_suffix =
            u32::from_str_radix(suffix, 16).is_ok_and(|it| format!("{it:08x}") == suffix);
        let is_isolated = network.overlay.as_ref().is_some_and(|it| !it.nat);
        let is_running = state.running_work().any(|work| work.key.ends_with(suffix));
        let is_used = state.vms.values().any(|vm| vm.spec.nics.iter().any(|nic| network.has(nic)));
        if is_suffix && is_isolated && !is_running && !is_used {
            found.push(name.clone());
        }
    }
    found
}

/// Deletes the test VMs whose tasks have ended, and then their networks. Runs while this controller leads.
pub async fn clean_up(controller: Arc<Controller>) {
    let requester = Requester::automatic("test clean-up".into(), Permission::VmEdit);
    let mut changes = Changes::of(&controller);
    loop {
        let vms = abandoned(&controller.state());
        let mut deletions = Vec::new();
        for vm in &vms {
            deletions.push(delete_in_time(&controller, &requester, vm.id, &vm.suffix));
        }
        for (vm, deleted) in vms.iter().zip(join_all(deletions).await) {
            if let Err(status) = deleted {
                tracing::warn!(vm_id = %vm.id, error = status.message(), "cannot delete a test VM");
            }
        }
        let networks = abandoned_networks(&controller.state());
        for name in networks {
            if let Err(status) =
                delete_network(&controller, &requester, v1::NetworkRequest { name }).await
            {
                tracing::warn!(error = status.message(), "cannot delete a test's network");
            }
        }
        changes.rest(vms.is_empty(), CLEANUP_INTERVAL).await;
    }
}
