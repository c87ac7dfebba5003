//! Works on the planned VMs one after the other, and reports the outcome for each.

use std::sync::Arc;
use std::time::Duration;

use bellwether_import::Error;
use bellwether_proto::v1;
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tonic::{Status, Streaming};

use super::local_source::{LocalSource, StoppedDisks};
use super::wave::{Action, Planned};
use crate::client::Cluster;
use crate::command_line::cluster_options;
use crate::commands::transfer::appliance::follow_upload;
use crate::commands::vm::batch::{self, Report};
use crate::commands::work::{
    self, Follower, Interrupt, Local, OnInterrupt, cancel_task, stream_failure, unfinished,
};
use crate::commands::{Session, check_tasks};
use crate::exit::{Exit, Failure, Subject};
use crate::output::escape;

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// A complete upload of a source's disks or changes.
pub struct Uploaded {
    /// The task that creates the VM.
    pub task: u64,
    pub disks: Arc<StoppedDisks>,
}

/// A failure does not stop the rest, but a signal or the timeout does.
pub async fn each<T>(
    session: &Session<'_>,
    cluster: &Cluster,
    action: Action,
    vms: &[Planned<T>],
    work_on: impl AsyncFn(&Planned<T>) -> Report,
) -> Result<(), Failure> {
    session.signals.defer(Interrupt::new(session)?);
    let mut reports = Vec::new();
    for vm in vms {
        let has_timed_out = cluster.deadline().is_some_and(|at| Instant::now() >= at);
        if has_timed_out || session.signals.check().is_err() {
            let exit = if has_timed_out { Exit::Unknown } else { Exit::Refused };
            let message = format!("the command ended before this {} began", action.noun);
            let state = format!("not {}", action.done);
            reports.push(report(
                vm,
                &Default::default(),
                &state,
                Some(Failure::new(exit, message)),
            ));
            continue;
        }
        if vms.len() > 1 {
            let position = format!("{} of {}", reports.len() + 1, vms.len());
            session.output.note(&escape(&format!(
                "{} VM {} ({position})",
                action.doing,
                vm.label()
            )));
        }
        let outcome = work_on(vm).await;
        // The summary may be hours away, and has no room for each remedy.
        if let Some(failure) = &outcome.failure
            && vms.len() > 1
        {
            session
                .output
                .failure(&failure.clone().with_global_options(&cluster_options(session.global)));
        }
        reports.push(outcome);
    }
    let only_failure = if let [only] = reports.as_slice() { only.failure.clone() } else { None };
    batch::report(session, reports).map_err(|summary| only_failure.unwrap_or(summary))
}

/// Reports the result of a VM's task. If that has started the VM, first waits for the start.
pub async fn conclude<T>(
    session: &Session<'_>,
    cluster: &Cluster,
    action: Action,
    vm: &Planned<T>,
    result: Result<v1::WorkProgress, Failure>,
) -> Report {
    let verb = action.done;
    let done = match result {
        Ok(done) => done,
        Err(failure) => return failed(action, vm, failure),
    };
    if session.global.detach {
        return report(vm, &done, &format!("{} in task {}", action.doing, done.task), None);
    }
    let mut known = [vm.plan.differences.clone(), vm.plan.warnings.clone()].concat();
    known.extend(vm.plan.source.iter().flat_map(|source| source.warnings.clone()));
    known.push(done.start_error.clone());
    for note in &done.notes {
        if !known.contains(note) {
            session.output.warning(&format!("{}: {note}", vm.label()));
        }
    }
    if !done.start_error.is_empty() {
        let remedy = format!("keep the source off, and run `bell vm start {}`", vm.label());
        let failure = Failure::new(Exit::Refused, done.start_error.clone()).remedy(remedy);
        return report(vm, &done, &format!("{verb}, but not started"), Some(failure));
    }
    if done.start_task == 0 {
        return report(vm, &done, verb, None);
    }
    if session.global.no_wait {
        return report(vm, &done, &format!("{verb}, starting in task {}", done.start_task), None);
    }
    match wait_for_start(session, cluster, done.start_task).await {
        Ok(()) => report(vm, &done, &format!("{verb} and started"), None),
        Err(failure) => report(vm, &done, &format!("{verb}, but not seen to start"), Some(failure)),
    }
}

pub fn failed<T>(action: Action, vm: &Planned<T>, failure: Failure) -> Report {
    let state = if failure.exit == Exit::Unknown {
        "outcome unknown".to_owned()
    } else {
        format!("not {}", action.done)
    };
    report(vm, &Default::default(), &state, Some(failure))
}

pub fn report<T>(
    vm: &Planned<T>,
    done: &v1::WorkProgress,
    state: &str,
    failure: Option<Failure>,
) -> Report {
    let json = json!({
        "file": vm.file,
        "method": vm.plan.method,
        "vm_id": done.vm_id,
        "task_id": done.task,
        "start_task_id": done.start_task,
    });
    let text = escape(&format!("{}: {state}", vm.label()));
    Report { name: vm.label().to_owned(), json, text, failure }
}

/// Asks this host again about a source whose files would not show that it has started. The plan may be hours old.
pub async fn recheck_stopped(
    session: &Session<'_>,
    what: &str,
    plan: &v1::VmImportPlan,
    source: &LocalSource,
) -> Result<(), Failure> {
    if !plan.may_run_unnoticed {
        return Ok(());
    }
    let source = source.clone();
    Local::without_signals(session, what.to_owned())?.run(move |_| source.check_stopped()).await
}

pub fn disks_changed(local: &Local<'_>) -> Failure {
    local
        .refusal("its disks have changed since the command began")
        .remedy("check that the source is off, and repeat the command")
}

/// Follows the task of a request. With `--detach`, returns once it has begun.
pub async fn follow_request(
    session: &Session<'_>,
    cluster: &Cluster,
    what: &str,
    stream: Streaming<v1::WorkProgress>,
) -> Result<v1::WorkProgress, Failure> {
    if !session.global.detach {
        return work::follow(session, cluster, what, &Subject::Cluster, stream).await;
    }
    // `follow` would print the task and end the command.
    Ok(v1::WorkProgress { task: begun_task(session, what, stream).await?, ..Default::default() })
}

/// Follows the task of a complete upload, unless the command has `--detach`. The source's disks stay locked meanwhile.
/// If the source starts all the same, the task is cancelled.
pub async fn follow_task(
    session: &Session<'_>,
    cluster: &Cluster,
    what: &str,
    Uploaded { task, disks }: Uploaded,
) -> Result<v1::WorkProgress, Failure> {
    if session.global.detach {
        return Ok(v1::WorkProgress { task, ..Default::default() });
    }
    tokio::select! {
        done = follow_upload(session, cluster, what, task) => {
            let done = done?;
            let checked = Arc::clone(&disks);
            let checked = spawn_blocking(move || checked.check_unchanged()).await;
            checked.unwrap_or(Err(Error::Cancelled)).map_err(|error| created_in_doubt(&error))?;
            Ok(done)
        }
        cause = until_started(&disks) => {
            session.signals.defer(Interrupt::new(session)?);
            Err(match cancel_task(cluster, task).await {
                Ok(ended) if ended.outcome == "done" => created_in_doubt(&cause),
                Ok(_) => Failure::new(Exit::Refused, format!("cannot {what}: {cause}"))
                    .remedy("shut the source down, keep it off, and repeat the command"),
                Err(unfinished) => unfinished.details([cause.to_string()]),
            })
        }
    }
}

/// The VM exists, but the uploaded data may no longer be that of the source.
fn created_in_doubt(error: &Error) -> Failure {
    let (doubt, remedy) = match error {
        Error::SourceRuns { .. } => ("", "stop the source, or delete the VM and import it again"),
        _ => (
            "the source could not be checked afterwards: ",
            "check that the source has stayed off; if not, delete the VM and import it again",
        ),
    };
    Failure::new(Exit::Unknown, format!("the VM was created, but {doubt}{error}"))
        .remedy(format!("never run both; {remedy}"))
}

/// A check that fails for another reason is repeated, and the one after the task reports it.
async fn until_started(disks: &Arc<StoppedDisks>) -> Error {
    loop {
        sleep(WATCH_INTERVAL).await;
        let disks = Arc::clone(disks);
        if let Ok(Err(error @ Error::SourceRuns { .. })) =
            spawn_blocking(move || disks.check_not_started()).await
        {
            return error;
        }
    }
}

/// Reads the replies to a request with `detach`, and returns its task.
pub async fn begun_task(
    session: &Session<'_>,
    what: &str,
    mut stream: Streaming<v1::WorkProgress>,
) -> Result<u64, Failure> {
    let last = async {
        loop {
            match stream.message().await? {
                Some(reply) if reply.done => return Ok(reply),
                Some(_) => {}
                None => return Err(Status::unknown("the call ended early")),
            }
        }
    };
    let mut local = Local::new(session, what.to_owned())?;
    let last = local.or_cancelled(last).await;
    local.finish();
    match last {
        Ok(Ok(reply)) => Ok(reply.task),
        Ok(Err(status)) => Err(stream_failure(what, &Subject::Cluster, &status)),
        Err(_) => Err(Failure::outcome_unknown(what, "stopped waiting for its task to begin")),
    }
}

async fn wait_for_start(
    session: &Session<'_>,
    cluster: &Cluster,
    task: u64,
) -> Result<(), Failure> {
    let left = OnInterrupt::Leave(unfinished(task, "stopped waiting", "continues"));
    let last = Follower::of_task(session, cluster, task).last(left).await?;
    check_tasks(last.task.as_slice())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_that_cannot_be_checked_leaves_the_outcome_unknown() {
        let source = std::io::Error::other("stale handle");
        let failure = created_in_doubt(&Error::Open { path: "/a".into(), source });
        assert_eq!(failure.exit, Exit::Unknown);
        assert!(format!("{failure:?}").contains("could not be checked"), "{failure:?}");
    }
}
