//! Has nodes work on the copies of thin checkpoints, and watches their sizes and whether they are valid.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{DEFAULT_STORAGE, Storage};
use bellwether_core::vm::profile::ProfileChange;
use bellwether_core::{Node, State, Vm};
use bellwether_proto::v1;
use bellwether_proto::v1::thin_copy_request::Verb;
use bellwether_types::NodeId;
use futures::StreamExt;
use parking_lot::Mutex;

use super::new_volumes::follow_copy;
use crate::base::agents::within;
use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files::{CALL_TIMEOUT, Worker, file_ref, storage_ref, workers};
use crate::base::pace::Changes;
use crate::tasks::Task;

const WATCH_INTERVAL: Duration = Duration::from_secs(5);
const VMS_AT_ONCE: usize = 4;

/// The last status of each copy, by its path.
#[derive(Default)]
struct Seen(Mutex<BTreeMap<String, v1::ThinCopyStatus>>);

/// The disk's storage, and a request about its copy.
fn prepare(
    controller: &Controller,
    disk: &str,
    copy: &str,
) -> Result<(Storage, v1::ThinCopyRequest), Error> {
    let state = controller.state();
    let storage = Some(storage_ref(&state.storage(DEFAULT_STORAGE).map_err(refusal)?));
    let request = v1::ThinCopyRequest {
        verb: 0,
        disk: Some(file_ref(&state, disk)),
        storage,
        copy: copy.into(),
    };
    Ok((state.storage(state.storage_of(Path::new(disk))).map_err(refusal)?, request))
}

/// Works on a disk of a stopped VM. `files` are the disk and its copy.
pub async fn change(
    controller: &Controller,
    task: Option<&Task>,
    vm: &Vm,
    verb: Verb,
    disk: &str,
    copy: &str,
) -> Result<u64, Error> {
    let step = match verb {
        Verb::Take => "taking the checkpoint",
        Verb::Verify => "verifying the checkpoint",
        Verb::Revert => "reverting",
        Verb::MakeFull | Verb::MakeFullOrInvalid => "making thin checkpoints full",
    };
    let attempt = || async {
        let (storage, request) = prepare(controller, disk, copy)?;
        let mut worker = Worker::find(controller, &storage, Some(&vm.spec)).await?;
        // A later leader may have finished this work, and the VM may have run since.
        crate::base::commit::confirm(controller)
            .await
            .map_err(|it| Error::aborted(it.message()))?;
        let started = worker
            .checkpoints
            .change_thin_copy(v1::ThinCopyRequest { verb: verb.into(), ..request })
            .await;
        follow_copy(task, step, &worker, started).await.map(|it| it.total_bytes)
    };
    match task {
        Some(task) => task.retry_while_locked(attempt).await,
        None => attempt().await,
    }
}

/// Makes a stopped VM's checkpoints independent of the disks whose files are about to be replaced. Without a task that could
/// report a lack of space, that invalidates them.
pub async fn make_full(
    controller: &Controller,
    task: Option<&Task>,
    vm: &Vm,
    is_replaced: impl Fn(&str) -> bool,
) -> Result<(), Error> {
    let disks = BTreeMap::from_iter(
        controller.state().thin_copies(vm).into_iter().map(|it| (it.disk, it.path)),
    );
    let verb = if task.is_some() { Verb::MakeFull } else { Verb::MakeFullOrInvalid };
    for (disk, copy) in disks {
        if is_replaced(&disk) {
            change(controller, task, vm, verb, &disk, &copy).await?;
        }
    }
    Ok(())
}

/// Prefers the runner's node. On CephFS, a look from another node makes the writer give up its cached state.
async fn inspector(controller: &Controller, storage: &Storage, vm: &Vm) -> Result<Worker, Error> {
    let runner = vm.place.runner().map(|it| it.node);
    let nodes = workers(&controller.state());
    if let Some(node) = preferred_inspector(&nodes, runner) {
        let worker = Worker::on(controller, node)?;
        if worker.check(storage).await.is_ok() {
            return Ok(worker);
        }
    }
    Worker::find(controller, storage, Some(&vm.spec)).await
}

/// The runner's node, if it is one of the `workers` and supports thin checkpoints.
fn preferred_inspector(workers: &[Node], runner: Option<NodeId>) -> Option<&Node> {
    workers.iter().find(|it| Some(it.id) == runner && it.lacking_for_thin().is_none())
}

/// Inspects a VM's copies, and records those that are invalid.
pub async fn refresh(controller: &Controller, vm: &Vm) -> Result<(), Error> {
    let (copies, mut reasons) = (controller.state().thin_copies(vm), BTreeMap::new());
    let mut inspectors = BTreeMap::new();
    for copy in copies {
        let (storage, request) = prepare(controller, &copy.disk, &copy.path)?;
        let worker = match inspectors.entry(storage.path.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(inspector(controller, &storage, vm).await?),
        };
        let status = worker.checkpoints.inspect_thin_copy(within(CALL_TIMEOUT, request)).await;
        let status = status.map_err(|it| worker.failed(&it.into()))?.into_inner();
        if !status.invalid.is_empty() {
            reasons.insert(copy.path.clone(), status.invalid.clone());
        }
        controller.part::<Seen>().0.lock().insert(copy.path, status);
    }
    if reasons != vm.profile.invalid_copies {
        let change = ProfileChange::NoteInvalidCopies { reasons };
        commit(controller, Change::Profile { vm: vm.id, change }).await?;
    }
    Ok(())
}

pub async fn watch(controller: Arc<Controller>) {
    let (mut changes, controller) = (Changes::of(&controller), &*controller);
    loop {
        let vms = Vec::from_iter(
            controller.state().vms.values().filter(|it| it.has_thin_checkpoint()).cloned(),
        );
        let paths = BTreeSet::from_iter(
            vms.iter().flat_map(|vm| controller.state().thin_copies(vm)).map(|it| it.path),
        );
        controller.part::<Seen>().0.lock().retain(|path, _| paths.contains(path));
        let each = futures::stream::iter(vms).for_each_concurrent(VMS_AT_ONCE, |vm| async move {
            if let Err(error) = refresh(controller, &vm).await {
                tracing::debug!(vm_id = %vm.id, error = error.message(), "cannot inspect thin checkpoints");
            }
        });
        each.await;
        changes.rest(paths.is_empty(), WATCH_INTERVAL).await;
    }
}

/// Adds the state of their thin copies to the descriptions of a VM's checkpoints.
pub fn describe(
    controller: &Controller,
    state: &State,
    vm: &Vm,
    checkpoints: &mut [v1::Checkpoint],
) {
    let (copies, seen) = (state.thin_copies(vm), controller.part::<Seen>());
    for shown in checkpoints.iter_mut().filter(|it| it.state != "taking") {
        shown.thin = false;
        for copy in copies.iter().filter(|it| it.checkpoint == shown.name) {
            let status = seen.0.lock().get(&copy.path).cloned().unwrap_or_default();
            shown.bytes += status.bytes;
            shown.thin |= !status.full;
        }
        shown.invalid = state.why_invalid(vm, &shown.name).unwrap_or_default().to_owned();
    }
}

#[cfg(test)]
mod tests {
    use bellwether_types::capability::{THIN_CHECKPOINTS, THIN_FILES};

    use super::*;

    fn worker(id: u64) -> Node {
        let mut node = Node::joining(NodeId(id), format!("n{id}"), "127.0.0.1".into(), 7410);
        node.capabilities.extend([THIN_CHECKPOINTS, THIN_FILES].map(str::to_owned));
        node
    }

    #[test]
    fn the_runners_node_inspects_although_it_is_not_the_first_worker() {
        let mut nodes = [worker(1), worker(2), worker(3)];
        nodes[2].capabilities.clear();
        let chosen = |runner: Option<NodeId>| preferred_inspector(&nodes, runner).map(|it| it.id);
        assert_eq!(chosen(Some(NodeId(2))), Some(NodeId(2)));
        assert_eq!(chosen(Some(NodeId(3))), None, "it has an earlier release");
        assert_eq!(chosen(Some(NodeId(4))), None, "it is no worker");
        assert_eq!(chosen(None), None, "the VM is stopped");
    }
}
