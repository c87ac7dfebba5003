//! `bell task …`.

use bellwether_proto::v1;
use serde_json::json;

use super::Session;
use crate::args::TaskCommand;
use crate::client::Cluster;
use crate::exit::{Exit, Failure, Subject};
use crate::output::{ToJson, escape, now_ms, task as task_sheet, task_title, tasks as tasks_table};

pub async fn run(session: &Session<'_>, command: TaskCommand) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    match command {
        TaskCommand::List { all } => {
            let reply = cluster
                .ask("list the tasks", &Subject::Cluster, async |mut client| {
                    client.list_tasks(v1::ListTasksRequest { all }).await
                })
                .await?;
            let empty = "no tasks are running; `bell task list --all` includes finished tasks";
            let table = tasks_table(&reply.tasks, now_ms());
            session.output.table(&reply.tasks.to_json(), &table, empty)
        }
        TaskCommand::Show { id } => {
            let task = get(&cluster, id).await?;
            session.output.result(&task.to_json(), || task_sheet(&task, now_ms()))
        }
        TaskCommand::Cancel { id } => cancel(session, &cluster, id).await,
    }
}

async fn cancel(session: &Session<'_>, cluster: &Cluster, id: u64) -> Result<(), Failure> {
    let v1::CancelTaskReply { task, note } = cluster
        .act(&format!("cancel task {id}"), &Subject::Task(id), async |mut client| {
            client.cancel_task(v1::TaskRequest { id }).await
        })
        .await?;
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

/// Fails if a task has ended in another way than by its cancellation.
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

/// The API marks a cancelled task by the beginning of its error.
pub(super) fn was_cancelled(task: &v1::Task) -> bool {
    task.error.starts_with("cancelled by ")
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
    fn a_task_that_failed_for_another_reason_was_not_cancelled() {
        let failed = |error: &str| {
            let (outcome, error) = ("failed".into(), error.into());
            check_in_time(&v1::Task { id: 7, outcome, error, ..Default::default() })
        };
        assert!(failed("cancelled by ann").is_ok());
        let failure = failed("no space left").unwrap_err();
        assert_eq!(failure.exit, Exit::Conflict);
        assert_eq!(failure.message, "task 7 failed before it could be cancelled: no space left");
    }
}
