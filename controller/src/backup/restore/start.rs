//! Starts a restored VM, and watches it until its disks are complete.

use std::time::Duration;

use bellwether_core::Desired;
use bellwether_types::{TaskId, VmId};
use tokio::time::{Instant, sleep};

use crate::backup::service::create::restore_progress;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Requester;
use crate::tasks::{Report, Task};
use crate::vms::start::start_as_step;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The task fails after waiting this long for a stalled restore, or for a VM that cannot start. The cluster still keeps
/// trying.
const STALL_WAIT_MAX: Duration = Duration::from_secs(120);

/// How far a restored VM is from running on complete disks.
enum Recovery {
    Complete,
    Advancing(Report),
    /// The cluster keeps trying.
    Stalled {
        report: Report,
        why: String,
    },
    Failed {
        why: String,
    },
}

/// Starts the VM, and waits until it runs and its disks are complete.
pub(super) async fn start_restored(
    controller: &Controller,
    requester: &Requester,
    id: VmId,
    name: &str,
    work: &Task,
) -> Result<(), Error> {
    let unfinished = |why: &str| {
        Error::refused(format!(
            "VM {name} was created from the backup, but {why}; see `bell vm show {name}`"
        ))
    };
    let start = match start_as_step(controller, requester, id, work).await {
        Ok(start) => start,
        Err(error) => return Err(unfinished(&format!("not started: {}", error.message()))),
    };
    let mut advanced_at = Instant::now();
    loop {
        let report = match watch_restore(controller, id, start) {
            Recovery::Complete => return Ok(()),
            Recovery::Failed { why } => return Err(unfinished(&why)),
            Recovery::Stalled { report, why } => {
                if advanced_at.elapsed() > STALL_WAIT_MAX {
                    return Err(unfinished(&format!("{why}; the cluster keeps trying")));
                }
                report
            }
            Recovery::Advancing(report) => {
                advanced_at = Instant::now();
                report
            }
        };
        work.progress.update(|it| *it = Report { task: it.task, ..report });
        sleep(POLL_INTERVAL).await;
    }
}

/// `start` is the task that starts the VM, unless the VM was running already.
fn watch_restore(controller: &Controller, id: VmId, start: Option<TaskId>) -> Recovery {
    let state = controller.state();
    let Some(vm) = state.vms.get(&id) else {
        return Recovery::Failed { why: "it was deleted since".into() };
    };
    if let Some(start) = start
        && let Some(task) = state.tasks.get(&start)
        && let Some(Err(error)) = &task.outcome
    {
        return Recovery::Failed { why: format!("its start failed: {error}") };
    }
    let report = if let Some(mark) = &vm.profile.restoring {
        let is_off = vm.place.runner().is_none() && vm.task.is_none();
        if is_off && (vm.desired != Desired::Running || vm.halted.is_some()) {
            let why = "it has stopped before its disks were complete; start it to continue";
            return Recovery::Failed { why: why.into() };
        }
        let report = restore_progress(controller, vm, mark);
        if let Some(error) = &mark.error {
            return Recovery::Stalled { report, why: format!("blocks are missing: {error}") };
        }
        report
    } else if start.is_some() && vm.task == start {
        let step = match &vm.pending {
            Some(why) => format!("starting {}: {why}", vm.spec.name),
            None => format!("starting {}", vm.spec.name),
        };
        Report { step, vm_id: id.to_string(), ..Report::default() }
    } else {
        return Recovery::Complete;
    };
    match &vm.pending {
        Some(why) => Recovery::Stalled { report, why: format!("it is not running: {why}") },
        None => Recovery::Advancing(report),
    }
}
