//! `bell node resume`. The return of drained VMs is not a task, so this polls the node until no VM is left to return.

use std::collections::BTreeMap;

use bellwether_proto::v1;
use serde_json::json;
use tokio::time::sleep;

use super::drain::{POLL_INTERVAL, poll_node};
use super::{Session, act, finish, get};
use crate::args::NodeResume;
use crate::client::Cluster;
use crate::commands::cluster::cluster_status;
use crate::exit::{Exit, Failure};
use crate::output::{Progress, ToJson};
use crate::watch::before;

pub async fn run(
    session: &Session<'_>,
    cluster: &Cluster,
    args: NodeResume,
) -> Result<(), Failure> {
    if args.return_vms {
        check_supported(cluster).await?;
    }
    let return_vms = if args.return_vms || args.no_return { Some(args.return_vms) } else { None };
    // Before resuming the node, get the list of the VMs that are due to return to it. The reply to the resume may no
    // longer list them all, because the cluster may already have given up on returning one.
    let drained = get(cluster, &args.node).await?.returning_vms;
    let request = v1::NodeRequest { node: args.node, return_vms, ..Default::default() };
    let reply = act(cluster, "resume", &request, async |mut client, request| {
        client.resume_node(request).await
    });
    let reply = reply.await?;
    let node = reply.node.clone().unwrap_or_default();
    let returns = !node.returning_vms.is_empty() || !given_up(&node, &drained).is_empty();
    if !returns || session.global.no_wait {
        return finish(session, cluster, reply).await;
    }
    let name = node.name.clone();
    let mut progress = Progress::new(session.output);
    let returned = before(cluster.deadline(), watch(cluster, node, drained.len(), &mut progress));
    let node = tokio::select! {
        node = returned => node.unwrap_or_else(|| Err(stopped_waiting("timed out", &name))),
        _ = tokio::signal::ctrl_c() => Err(stopped_waiting("stopped waiting", &name)),
    };
    progress.finish();
    report(session, &node?, &drained)
}

/// Fails if the leader is too old for the option to return VMs, because it would silently ignore that option.
async fn check_supported(cluster: &Cluster) -> Result<(), Failure> {
    let settings = cluster_status(cluster).await?.settings.unwrap_or_default();
    if settings.host_shutdown.is_empty() {
        Err(Failure::new(Exit::Conflict, "the leader is too old for --return")
            .remedy("upgrade the controllers, or resume the node without --return"))
    } else {
        Ok(())
    }
}

async fn watch(
    cluster: &Cluster,
    mut node: v1::Node,
    total: usize,
    progress: &mut Progress,
) -> Result<v1::Node, Failure> {
    while !node.returning_vms.is_empty() {
        let v1::Node { name, phase, returning_vms: left, .. } = &node;
        if matches!(phase.as_str(), "draining" | "maintenance") {
            let message = format!("node {name} was drained again before its VMs had returned");
            return Err(Failure::new(Exit::Conflict, message)
                .remedy(format!("they return with `bell node resume {name} --return`")));
        }
        let done = total.saturating_sub(left.len());
        let left = left.join(", ");
        progress.show_text(&format!(
            "node {name} is {phase}: {done} of {total} VMs done, still to return: {left}"
        ));
        sleep(POLL_INTERVAL).await;
        node = poll_node(cluster, name, stopped_waiting).await?.node.unwrap_or_default();
    }
    Ok(node)
}

fn report(session: &Session<'_>, node: &v1::Node, drained: &[String]) -> Result<(), Failure> {
    let returned: Vec<&String> = drained.iter().filter(|vm| node.vms.contains(vm)).collect();
    let name = &node.name;
    let given_up = given_up(node, drained);
    let json = json!({
        "node": node.to_json(), "task_ids": [], "tasks": null,
        "returned": returned, "not_returned": given_up,
    });
    session.output.result(&json, || {
        let back = returned.len();
        let all = drained.len();
        format!("node {name} is {}; {back} of {all} drained VMs are back", node.phase)
    })?;
    if given_up.is_empty() {
        return Ok(());
    }
    Err(Failure::new(Exit::Conflict, format!("not all VMs returned to node {name}"))
        .details(given_up.iter().map(|(vm, why)| format!("{vm}: {why}")))
        .remedy(format!("fix the cause, then run `bell vm migrate VM --to {name}`")))
}

/// The VMs among `drained` that will not return, each with the reason.
fn given_up<'a>(node: &'a v1::Node, drained: &[String]) -> BTreeMap<&'a String, &'a String> {
    node.not_returned.iter().filter(|(vm, _)| drained.contains(vm)).collect()
}

fn stopped_waiting(why: &str, name: &str) -> Failure {
    let message = format!("{why}; the VMs continue to return to node {name} in the background");
    Failure::new(Exit::Unknown, message).remedy(format!(
        "check with `bell node show {name}`, or end the return with `bell node resume {name} --no-return`"
    ))
}
