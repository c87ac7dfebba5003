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
    if task.outcome == "done" {
        let message = format!("task {id} completed before it could be cancelled");
        let remedy = format!("see its result with `bell task show {id}`");
        return Err(Failure::new(Exit::Conflict, message).remedy(remedy));
    }
    let json = json!({ "task": task.to_json(), "note": note });
    session.output.result(&json, || {
        let state = if task.outcome == "running" { "is being" } else { "was" };
        let note = if note.is_empty() { note.clone() } else { format!("; {note}") };
        escape(&format!("task {id} ({}) {state} cancelled{note}", task_title(&task)))
    })
}

pub(super) async fn get(cluster: &Cluster, id: u64) -> Result<v1::Task, Failure> {
    cluster
        .ask(&format!("show task {id}"), &Subject::Task(id), async |mut client| {
            client.get_task(v1::TaskRequest { id }).await
        })
        .await
}
