//! Moves the default storage: the node copies it, and one commit then switches to the copy.
//!
//! If the task outlives its leader, the node keeps a journal in the destination, and the next leader's attempt copies
//! only what is missing or has changed. Each attempt is a step of the task. Committing that step settles
//! whether an earlier attempt has switched, and its number makes the node refuse that attempt's delayed calls.
//!
//! A task that ends with its leader has only attempt 0. The node removes that copy itself if it is interrupted.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::work::StepError;
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{CatalogChange, DEFAULT_STORAGE};
use bellwether_core::tasks::work::{Operation, Target};
use bellwether_core::{State, version};
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use prost::Message;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::new_volumes::follow_copy;
use super::storages::normalised;
use crate::base::agents::{storage, within};
use crate::base::commit::{refusal, require_catalog, until_true};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files::{self, CALL_TIMEOUT};
use crate::base::rpc::BoxStream;
use crate::scope::Requester;
use crate::storage::storages::first_worker;
use crate::tasks::job::run_task;
use crate::tasks::{Begin, Job, Running, Step, Task, job};

pub const MOVE_STORAGE: Job = job!(MoveStorage, copy_default_storage);

/// How long a resumed move waits for the node, which may have restarted together with the previous leader.
const NODE_WAIT_MAX: Duration = Duration::from_secs(120);
const DISCARD_TIMEOUT: Duration = Duration::from_secs(120);
/// How often one attempt brings the copy up to date if the cluster changes while it is made.
const PASSES_MAX: usize = 3;

/// A lock that is held from the check for another move until the new move is a task.
#[derive(Default)]
struct Beginning(Mutex<()>);

pub async fn move_default_storage(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::MoveStorageRequest,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    run_task(controller, requester, &MOVE_STORAGE, &request).await
}

async fn copy_default_storage(
    controller: &Arc<Controller>,
    _: &Requester,
    request: v1::MoveStorageRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    require_catalog(controller)?;
    let to = normalised(&request.path);
    let mut copy = copy_request(controller, &to, task);
    let target = Target::Storage(DEFAULT_STORAGE.into());
    let turn = controller.part::<Beginning>().0.lock().await;
    if !task.is_resumed {
        // Refuse a second move now, or it could take over the directory that the first one has reserved.
        drop(Running::reserve(controller, Operation::MoveStorage, target.clone()).await?);
        copy.from = check_movable(controller, &to)?.0;
        let mut worker = first_worker(controller)?;
        // Reserve the directory before the task exists. A later attempt can then tell it from an empty mount point.
        if !copy.key.is_empty() {
            let reserve = within(CALL_TIMEOUT, copy.clone());
            let reserved = worker.client.begin_storage_copy(reserve).await;
            reserved.map_err(|status| worker.failed(&status.into()))?;
        }
    }
    let subject = format!("move of the default storage to {}", to.display());
    let (targets, request) = (vec![target], request.encode_to_vec());
    task.begin(Begin { subject, targets, request, ..Begin::default() }).await?;
    drop(turn);
    if task.keeps_running() {
        // Each attempt adds a step, so this number is higher than that of any earlier attempt.
        copy.attempt = task.read(|work| work.steps.len() as u32) + 1;
        task.note(Step::new(format!("attempt {}", copy.attempt), &())).await?;
    }
    let since_event = match copy_files(controller, task, &to, &copy).await {
        Ok(since_event) => since_event,
        Err(error) => {
            discard_copy(controller, &to, copy).await;
            return Err(error);
        }
    };
    failpoint::hold("storage.copied").await;
    let moved = Change::Catalog(CatalogChange::MoveDefaultStorage { to: to.clone(), since_event });
    match task.try_commit(Step::result(v1::WorkProgress::default()), moved).await {
        Ok(_) => {}
        Err(StepError::Rejected(error)) => {
            discard_copy(controller, &to, copy).await;
            return Err(error);
        }
        // The copy may become the storage, so it must stay.
        Err(StepError::OutcomeUnknown(error)) => return Err(error),
    }
    if !copy.key.is_empty()
        && let Ok(mut worker) = first_worker(controller)
    {
        let finish = within(CALL_TIMEOUT, copy);
        let _else_the_journal_stays = worker.client.finish_storage_copy(finish).await;
    }
    Ok(v1::WorkProgress::default())
}

/// The request to the node, without its source. It has a key only if the node can resume and discard the copy.
fn copy_request(controller: &Controller, to: &Path, task: &Task) -> v1::CopyStorageRequest {
    let key = task.read(|work| work.key.clone());
    let state = controller.state();
    let is_resumable = state.version >= version::TASKS && files::can_resume(&state);
    v1::CopyStorageRequest {
        to: to.display().to_string(),
        key: if is_resumable { key } else { String::new() },
        ..Default::default()
    }
}

/// Checks that the default storage can move now. Returns its path, which another move may have changed, and the
/// number of the next event.
fn check_movable(controller: &Controller, to: &Path) -> Result<(String, u64), Error> {
    let state = controller.state();
    state.check_default_movable(to).map_err(refusal)?;
    let from = state.storage(DEFAULT_STORAGE).map_err(refusal)?.path;
    let mut repositories = state.backups.repositories.iter();
    if let Some((name, _)) =
        repositories.find(|it| Path::new(&it.1.location.path).starts_with(&from))
    {
        return Err(Error::refused(format!(
            "cannot move the default storage: the backup repository {name} is inside it; make sure that you have its key file, \
             run `bell backup repo remove {name}`, and add it again at its new path after the move"
        )));
    }
    Ok((from.display().to_string(), state.next_event))
}

/// Has the node copy the storage. Returns the number that the next event had when the last pass began.
async fn copy_files(
    controller: &Controller,
    task: &Task,
    to: &Path,
    copy: &v1::CopyStorageRequest,
) -> Result<u64, Error> {
    if task.is_resumed {
        let has_node = |state: &State| !files::workers(state).is_empty();
        let online = task.unless_cancelled(until_true(controller, has_node));
        timeout(NODE_WAIT_MAX, online).await.map_err(|_| files::no_worker())??;
    }
    let mut passes_left = if copy.key.is_empty() { 1 } else { PASSES_MAX };
    loop {
        let ((from, since_event), worker) =
            (check_movable(controller, to)?, first_worker(controller)?);
        let vms = Vec::from_iter(
            controller.state().vms.values().filter(|it| it.has_thin_checkpoint()).cloned(),
        );
        for vm in &vms {
            super::thin::make_full(controller, Some(task), vm, |_| true).await?;
        }
        let request = v1::CopyStorageRequest { from, ..copy.clone() };
        let started = worker.client.clone().copy_storage(request).await;
        follow_copy(Some(task), "copying the storage", &worker, started).await?;
        passes_left -= 1;
        if passes_left == 0 || check_movable(controller, to)?.1 == since_event {
            return Ok(since_event);
        }
    }
}

/// Removes a copy that has a key, unless its directory has become a storage. The node removes a copy without
/// a key itself, but only if it is incomplete.
async fn discard_copy(controller: &Controller, to: &Path, mut copy: v1::CopyStorageRequest) {
    let storages = controller.state().storages();
    let is_used = storages.values().any(|it| it.path.starts_with(to) || to.starts_with(&it.path));
    if copy.key.is_empty() || is_used {
        return;
    }
    let Ok(mut worker) = first_worker(controller) else { return };
    copy.from = storage(&controller.state());
    let discarded = worker.client.discard_storage_copy(within(DISCARD_TIMEOUT, copy)).await;
    if let Err(status) = discarded {
        tracing::warn!(error = status.message(), "cannot remove an unused copy of the storage");
    }
}
