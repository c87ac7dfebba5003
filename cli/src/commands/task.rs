//! `bell task …`.

use bellwether_proto::v1;
use serde_json::{Value, json};

use super::disk::volume;
use super::work::{Follower, OnInterrupt, unfinished};
use super::{Session, backup, check_tasks, transfer, vm};
use crate::args::TaskCommand;
use crate::client::Cluster;
use crate::exit::{Exit, Failure, Subject};
use crate::legacy::was_cancelled;
use crate::output::{
    Progress, ToJson, escape, now_ms, recovery, task as task_sheet, task_title,
    tasks as tasks_table,
};
use crate::watch::wait_for_tasks;

pub async fn run(session: &Session<'_>, command: TaskCommand) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    match command {
        TaskCommand::List { all } => {
            let tasks = list(&cluster, all).await?;
            let empty = if all {
                "no tasks yet"
            } else {
                "no tasks are running; `bell task list --all` includes finished tasks"
            };
            let table = tasks_table(&tasks, now_ms());
            session.output.table(&tasks.to_json(), &table, empty)
        }
        TaskCommand::Show { id } => {
            let task = get(&cluster, id).await?;
            session.output.result(&task.to_json(), || task_sheet(&task, now_ms()))
        }
        TaskCommand::Wait { id } => wait(session, &cluster, id).await,
        TaskCommand::Cancel { id } => cancel(session, &cluster, id).await,
    }
}

async fn wait(session: &Session<'_>, cluster: &Cluster, id: u64) -> Result<(), Failure> {
    // Use `AwaitTask` only for a task that has an `operation`. Other tasks have no result to fetch, and controllers
    // that never set `operation` lack that RPC.
    let last = if get(cluster, id).await?.operation.is_empty() {
        let mut ended = wait_for_tasks(cluster, &[id], &mut Progress::new(session.output)).await?;
        v1::TaskProgress { task: ended.pop(), ..Default::default() }
    } else {
        let left = OnInterrupt::Leave(unfinished(id, "stopped waiting", "continues"));
        Follower::of_task(session, cluster, id).last(left).await?
    };
    // Some work ends by beginning another task, which starts or migrates the VM. Wait for that task too.
    let begun = last.work.iter().flat_map(|it| [it.start_task, it.move_task]).filter(|id| *id != 0);
    let begun =
        wait_for_tasks(cluster, &Vec::from_iter(begun), &mut Progress::new(session.output)).await?;
    let (result, text) = describe_result(&last);
    let json = json!({ "task": last.task.as_ref().map(ToJson::to_json), "result": result });
    let shown = session.output.result(&json, || text);
    let notes = last
        .work
        .iter()
        .flat_map(|it| &it.notes)
        .chain(last.backup.iter().flat_map(|it| &it.notes));
    notes.for_each(|note| session.output.warning(note));
    check_result(&last).and(check_tasks(&begun)).and(shown)
}

/// The result of a task that has ended, as JSON and as text. A failure is reported on standard error instead.
fn describe_result(last: &v1::TaskProgress) -> (Value, String) {
    let task = last.task.clone().unwrap_or_default();
    if let Some(report) = last.recovery.as_ref().and_then(|it| it.report.as_ref()) {
        return (report.to_json(), recovery::report(report));
    }
    if let Some(result) = &last.backup {
        return (result.to_json(), backup::summary(&task.operation, result));
    }
    if task.outcome != "done" {
        return (Value::Null, String::new());
    }
    let subject = if task.subject.is_empty() { task_title(&task) } else { task.subject.clone() };
    let done =
        vm::task_summary(&task).unwrap_or(escape(&format!("task {} ({subject}) is done", task.id)));
    let Some(work) = &last.work else { return (Value::Null, done) };
    let Some(volume) = &work.volume else {
        let mut text = done;
        for note in &work.move_notes {
            text.push('\n');
            text.push_str(&escape(note));
        }
        return (work.to_json(), text);
    };
    let mut text = volume::summary(volume, "created");
    if volume.kind == "export" {
        let command = transfer::download_command(&volume.name);
        text.push_str(&format!("\n  Download it within a day: {command}"));
    }
    (work.to_json(), text)
}

fn check_result(last: &v1::TaskProgress) -> Result<(), Failure> {
    if let Some(v1::Task { id, error, .. }) = last.task.as_ref().filter(|it| was_cancelled(it)) {
        return Err(Failure::new(Exit::Refused, format!("task {id} did not complete: {error}")));
    }
    check_tasks(last.task.as_slice())?;
    last.backup.as_ref().map_or(Ok(()), backup::check_damage)
}

pub(super) async fn request_cancel(
    cluster: &Cluster,
    id: u64,
) -> Result<v1::CancelTaskReply, Failure> {
    cluster
        .act(&format!("cancel task {id}"), &Subject::Task(id), async |mut client| {
            client.cancel_task(v1::TaskRequest { id }).await
        })
        .await
}

async fn cancel(session: &Session<'_>, cluster: &Cluster, id: u64) -> Result<(), Failure> {
    let v1::CancelTaskReply { task, note } = request_cancel(cluster, id).await?;
    let ended = session.wait(cluster, &[id]).await?.and_then(|mut tasks| tasks.pop());
    let task = ended.or(task).unwrap_or_default();
    check_in_time(&task)?;
    let json = json!({ "task": task.to_json(), "note": note });
    session.output.result(&json, || {
        let state = if task.outcome == "running" { "is being" } else { "was" };
        let note = if note.is_empty() { note.clone() } else { format!("; {note}") };
        escape(&format!("task {id} ({}) {state} cancelled{note}", task_title(&task)))
    })
}

/// Fails if the cancellation came too late, so that the task ended for another reason.
fn check_in_time(task: &v1::Task) -> Result<(), Failure> {
    let v1::Task { id, error, .. } = task;
    let message = match task.outcome.as_str() {
        "done" => format!("task {id} completed before it could be cancelled"),
        "failed" if !was_cancelled(task) => {
            format!("task {id} failed before it could be cancelled: {error}")
        }
        _ => return Ok(()),
    };
    let remedy = format!("see its result with `bell task show {id}`");
    Err(Failure::new(Exit::Conflict, message).remedy(remedy))
}

pub(super) async fn list(cluster: &Cluster, all: bool) -> Result<Vec<v1::Task>, Failure> {
    let reply = cluster.ask("list the tasks", &Subject::Cluster, async |mut client| {
        client.list_tasks(v1::ListTasksRequest { all }).await
    });
    Ok(reply.await?.tasks)
}

pub(super) async fn get(cluster: &Cluster, id: u64) -> Result<v1::Task, Failure> {
    cluster
        .ask(&format!("show task {id}"), &Subject::Task(id), async |mut client| {
            client.get_task(v1::TaskRequest { id }).await
        })
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancel_reports_a_conflict_if_the_task_failed_for_another_reason() {
        let failed = |error: &str| {
            let (outcome, error) = ("failed".into(), error.into());
            check_in_time(&v1::Task { id: 7, outcome, error, ..Default::default() })
        };
        assert!(failed("cancelled by ann").is_ok());
        let failure = failed("no space left").unwrap_err();
        assert_eq!(failure.exit, Exit::Conflict);
        assert_eq!(failure.message, "task 7 failed before it could be cancelled: no space left");
    }

    #[test]
    fn only_older_controllers_mark_a_cancellation_by_text() {
        let task = |cancelled, error: &str| v1::Task {
            operation: "clone".into(),
            cancelled,
            error: error.into(),
            ..Default::default()
        };
        assert!(was_cancelled(&task(true, "stopped")));
        assert!(!was_cancelled(&task(false, "cancelled by the storage")));
    }

    #[test]
    fn task_wait_fails_if_the_task_failed_was_cancelled_or_found_damage() {
        let exit = |outcome: &str, cancelled, damaged| {
            let task = Some(v1::Task { outcome: outcome.into(), cancelled, ..Default::default() });
            let damaged = vec![v1::BackupDamage::default(); damaged];
            let backup = Some(v1::BackupProgress { damaged, ..Default::default() });
            check_result(&v1::TaskProgress { task, backup, ..Default::default() })
                .err()
                .map(|it| it.exit)
        };
        assert_eq!(exit("done", false, 0), None);
        for exit in [exit("failed", false, 0), exit("failed", true, 0), exit("done", false, 1)] {
            assert_eq!(exit, Some(Exit::Refused));
        }
    }
}
