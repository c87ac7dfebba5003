//! `bell cluster shutdown` and `bell cluster start`.

use std::time::Duration;

use bellwether_proto::v1;
use serde_json::json;

use super::Session;
use super::cluster::cluster_status;
use crate::args::{ClusterShutdownArgs, ClusterStartArgs, ShutdownMode};
use crate::client::{Cluster, Shutdowns};
use crate::exit::{Exit, Failure, Subject};
use crate::output::{ToJson, escape};

pub async fn shut_down(session: &Session<'_>, args: ClusterShutdownArgs) -> Result<(), Failure> {
    let (mode, question) = match args.mode {
        ShutdownMode::Save => ("save", "Save all running VMs of the cluster?"),
        ShutdownMode::Shutdown => ("shutdown", "Shut down all running VMs of the cluster?"),
    };
    let cluster = session.cluster()?;
    let instead = "to empty one host instead, run `bell node drain NODE`";
    session.confirm(args.yes, &format!("cluster shutdown --mode {mode}"), question, instead)?;
    let guest_timeout_ms = millis(args.guest_timeout);
    let request = v1::ShutDownClusterRequest {
        mode: mode.into(),
        guest_timeout_ms,
        auto_start: args.auto_start,
    };
    let call = async |mut client: Shutdowns| client.shut_down_cluster(request.clone()).await;
    let reply = cluster.change("shut the cluster down", &Subject::Cluster, call).await?;
    let next = if args.auto_start && confirm_auto_start(session, &cluster).await {
        "It starts by itself when they have rebooted."
    } else {
        "To bring the VMs back, run `bell cluster start`."
    };
    let done = format!("The cluster is shut down, and its hosts can be powered off.\n{next}");
    let remedy = "the cluster stays shut down; repeat this command to try again, or run `bell cluster start`";
    follow(session, &cluster, reply.task, &done, remedy).await
}

/// Whether the cluster has recorded the automatic start. Warns if it has not, or does not say.
async fn confirm_auto_start(session: &Session<'_>, cluster: &Cluster) -> bool {
    let warning = match cluster_status(cluster).await {
        Ok(status) if status.shutdown.as_ref().is_some_and(|it| it.auto_start) => return true,
        Ok(_) => {
            "the cluster will not start by itself, because --auto-start needs cluster version 4"
        }
        Err(_) => "cannot check that the cluster will start by itself; see `bell cluster status`",
    };
    session.output.warning(warning);
    false
}

pub async fn start(session: &Session<'_>, args: ClusterStartArgs) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    let request = v1::StartClusterRequest { node_timeout_ms: millis(args.node_timeout) };
    let call = async |mut client: Shutdowns| client.start_cluster(request).await;
    let reply = cluster.change("start the cluster", &Subject::Cluster, call).await?;
    if reply.task == 0 {
        let text = || "The cluster is not shut down; nothing was changed.".into();
        return session.output.result(&json!({ "task_id": null, "task": null }), text);
    }
    let remedy = "see `bell vm list`; a VM that is pending starts as soon as it can";
    follow(session, &cluster, reply.task, "The cluster is started.", remedy).await
}

async fn follow(
    session: &Session<'_>,
    cluster: &Cluster,
    id: u64,
    done: &str,
    remedy: &str,
) -> Result<(), Failure> {
    let Some(task) = session.wait(cluster, &[id]).await?.and_then(|mut tasks| tasks.pop()) else {
        let text = || format!("task {id} has begun; follow it with `bell task show {id}`");
        return session.output.result(&json!({ "task_id": id, "task": null }), text);
    };
    if task.outcome != "done" {
        let message = format!("the {} task failed (task {id}): {}", task.kind, task.error);
        return Err(Failure::new(Exit::Refused, escape(&message)).remedy(remedy));
    }
    session.output.result(&json!({ "task_id": id, "task": task.to_json() }), || done.into())
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
