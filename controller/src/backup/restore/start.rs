//! Starts a restored VM, and watches it until its disks are complete.

use std::time::Duration;

use bellwether_core::Desired;
use bellwether_proto::v1;
use bellwether_types::{TaskId, VmId};
use tokio::time::{Instant, sleep};

use crate::backup::service::create::restore_progress;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Requester;
use crate::scope::lookup::find_vm;
use crate::tasks::{Report, Task};
use crate::vms::lifecycle::start_vm;

pub(super) const STARTED_STEP: &str = "start";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The task fails after waiting this long for a stalled restore, or for a VM that cannot start. The cluster still keeps
/// trying.
const STALL_WAIT_MAX: Duration = Duration::from_secs(120);

/// Starts the VM, and waits until it runs and its disks are complete.
pub(super) async fn start_restored(
    controller: &Controller,
    requester: &Requester,
    (id, name): (VmId, &str),
    work: &Task,
) -> Result<(), Error> {
    let unfinished = |why: &str| {
        Error::refused(format!(
            "VM {name} was created from the backup, but {why}; see `bell vm show {name}`"
        ))
    };
    let task = match work.recall(STARTED_STEP) {
        Some(task) => task,
        None => {
            let started = start_unless_starting(controller, requester, id, work).await;
            let task =
                started.map_err(|it| unfinished(&format!("not started: {}", it.message())))?;
            work.once(STARTED_STEP, task).await?
        }
    };
    let mut good_at = Instant::now();
    loop {
        match watch_restore(controller, id, TaskId(task)).map_err(|why| unfinished(&why))? {
            None => return Ok(()),
            Some((_, Some(why))) if good_at.elapsed() > STALL_WAIT_MAX => {
                return Err(unfinished(&format!("{why}; the cluster keeps trying")));
            }
            Some((report, obstacle)) => {
                good_at = if obstacle.is_none() { Instant::now() } else { good_at };
                work.progress.update(|it| *it = Report { task: it.task, ..report });
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Starts the VM unless it is already starting or running. Returns the ID of its task, or 0 if the VM is running.
async fn start_unless_starting(
    controller: &Controller,
    requester: &Requester,
    id: VmId,
    work: &Task,
) -> Result<u64, Error> {
    let vm = find_vm(controller, &requester.scope, &id.to_string())?;
    if work.is_resumed && vm.desired == Desired::Running {
        return Ok(vm.task.map_or(0, |task| task.0));
    }
    let request = v1::StartVmRequest { vm: id.to_string(), ..Default::default() };
    Ok(start_vm(controller, requester, request, work.by.clone()).await?.task)
}

/// Returns the restore's progress, and the reason why it is stalled, if it is. Returns `None` once the restore is
/// complete, and an error if it cannot continue.
fn watch_restore(
    controller: &Controller,
    id: VmId,
    start: TaskId,
) -> Result<Option<(Report, Option<String>)>, String> {
    let state = controller.state();
    let vm = state.vms.get(&id).ok_or("it was deleted since")?;
    let pending = vm.pending.as_ref().map(|why| format!("it is not running: {why}"));
    if let Some(Err(error)) = state.tasks.get(&start).and_then(|task| task.outcome.as_ref()) {
        return Err(format!("its start failed: {error}"));
    }
    let is_off = vm.place.runner().is_none() && vm.task.is_none();
    match &vm.profile.restoring {
        Some(_) if is_off && (vm.desired != Desired::Running || vm.halted.is_some()) => {
            Err("it has stopped before its disks were complete; start it to continue".into())
        }
        Some(mark) => {
            let stalled = mark.error.as_ref().map(|why| format!("blocks are missing: {why}"));
            Ok(Some((restore_progress(controller, vm, mark), stalled.or(pending))))
        }
        None if vm.task == Some(start) => {
            let why = vm.pending.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
            let step = format!("starting {}{why}", vm.spec.name);
            Ok(Some((Report { step, vm_id: id.to_string(), ..Report::default() }, pending)))
        }
        None => Ok(None),
    }
}
