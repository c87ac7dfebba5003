//! `bell node …`.

mod drain;
mod resume;

use bellwether_proto::v1;
use bellwether_types::text::shell_word;
use serde_json::json;

use super::cluster::remove_member;
use super::{Session, check_tasks};
use crate::args::{ConfirmDown, NodeCommand, NodeSet};
use crate::client::{Cluster, Monitoring};
use crate::exit::{Failure, Subject};
use crate::output::{Listing, ToJson, escape, node as node_sheet, nodes as nodes_table};

pub async fn run(session: &Session<'_>, command: NodeCommand) -> Result<(), Failure> {
    // This command needs no context.
    if let NodeCommand::SetAddress(args) = &command {
        return super::setup::set_address(session, args).await;
    }
    let cluster = session.cluster()?;
    match command {
        NodeCommand::SetAddress(_) => Ok(()),
        NodeCommand::List { wide } => list(session, &cluster, wide).await,
        NodeCommand::Show(name) => {
            let node = get(&cluster, &name.node).await?;
            session.output.result(&node.to_json(), || node_sheet(&node))
        }
        NodeCommand::Set(args) => set(session, &cluster, args).await,
        NodeCommand::Drain { name, force } => {
            let request = v1::NodeRequest { node: name.node, force, ..Default::default() };
            let reply = act(&cluster, "drain", &request, async |mut client, request| {
                client.drain_node(request).await
            });
            let reply = reply.await?;
            for warning in &reply.warnings {
                session.output.warning(warning);
            }
            if session.global.no_wait {
                finish(session, &cluster, reply).await
            } else {
                drain::wait(session, &cluster, reply).await
            }
        }
        NodeCommand::Resume(args) => resume::run(session, &cluster, args).await,
        NodeCommand::Unquarantine(name) => {
            let request = v1::NodeRequest { node: name.node, ..Default::default() };
            let reply = act(&cluster, "end the quarantine of", &request, async |mut c, request| {
                c.unquarantine_node(request).await
            });
            finish(session, &cluster, reply.await?).await
        }
        NodeCommand::ConfirmDown(args) => confirm_down(session, &cluster, args).await,
        NodeCommand::Remove { node, yes } => {
            let word = shell_word(&node);
            let question =
                format!("Remove node {word} permanently? It needs a new join token to return.");
            let instead =
                format!("`bell node drain {word}` empties it, and keeps it in the cluster");
            session.confirm_on_terminal(
                yes,
                &format!("node remove {word}"),
                &question,
                &instead,
            )?;
            remove_member(session, "agent", node).await
        }
    }
}

pub async fn all(cluster: &Cluster) -> Result<Vec<v1::Node>, Failure> {
    let reply = cluster
        .ask("list the nodes", &Subject::Cluster, async |mut client| {
            client.list_nodes(v1::ListNodesRequest {}).await
        })
        .await?;
    Ok(reply.nodes)
}

async fn list(session: &Session<'_>, cluster: &Cluster, wide: bool) -> Result<(), Failure> {
    let nodes = all(cluster).await?;
    let mut listing = Listing { json: nodes.to_json(), table: nodes_table(&nodes) };
    if wide {
        let call =
            async |mut client: Monitoring| client.list_node_load(v1::ListNodeLoadRequest {}).await;
        let loads = cluster.query("read the load of the nodes", &Subject::Cluster, call).await?;
        listing.add_node_load(&nodes, &loads.nodes);
    }
    super::context::auto_refresh(session, None).await;
    session.output.table(
        &listing.json,
        &listing.table,
        "no nodes yet; create a join token with `bell cluster join-token --role agent`",
    )
}

async fn set(session: &Session<'_>, cluster: &Cluster, args: NodeSet) -> Result<(), Failure> {
    let NodeSet { node, site, rack } = args;
    if site.is_none() && rack.is_none() {
        return Err(Failure::usage("no changes specified").remedy("give --site or --rack"));
    }
    let what = format!("label host {node}");
    let subject = Subject::Node(node.clone());
    let request = v1::SetNodeRequest { node, site, rack };
    let host = cluster
        .act(&what, &subject, async |mut client| client.set_node(request.clone()).await)
        .await?;
    session.output.result(&host.to_json(), || {
        let label = |kind: &str, value: &str| match value {
            "" => format!("no {kind}"),
            _ => format!("{kind} {value}"),
        };
        let site = label("site", &host.site);
        let rack = label("rack", &host.rack);
        escape(&format!("host {}: {site}, {rack}", host.name))
    })
}

async fn get(cluster: &Cluster, node: &str) -> Result<v1::Node, Failure> {
    Ok(query_node(cluster, node).await?.node.unwrap_or_default())
}

/// The node, and the tasks that are migrating its VMs.
pub(super) async fn query_node(cluster: &Cluster, node: &str) -> Result<v1::NodeReply, Failure> {
    let request = v1::NodeRequest { node: node.to_owned(), ..Default::default() };
    cluster
        .ask(&format!("show node {node}"), &Subject::Node(node.to_owned()), async |mut client| {
            client.get_node(request.clone()).await
        })
        .await
}

async fn act(
    cluster: &Cluster,
    verb: &str,
    request: &v1::NodeRequest,
    call: impl AsyncFn(
        crate::client::Client,
        v1::NodeRequest,
    ) -> Result<tonic::Response<v1::NodeReply>, tonic::Status>,
) -> Result<v1::NodeReply, Failure> {
    let what = format!("{verb} node {}", request.node);
    cluster
        .act(&what, &Subject::Node(request.node.clone()), async |client| {
            call(client, request.clone()).await
        })
        .await
}

/// Waits for the tasks that the command started, and shows the node afterwards.
async fn finish(
    session: &Session<'_>,
    cluster: &Cluster,
    reply: v1::NodeReply,
) -> Result<(), Failure> {
    let node = reply.node.unwrap_or_default();
    let Some(ended) = session.wait(cluster, &reply.tasks).await? else {
        let json = json!({ "node": node.to_json(), "task_ids": reply.tasks, "tasks": null });
        let numbers = || reply.tasks.iter().map(|id| format!("{id}\n")).collect();
        return session.output.result(&json, numbers);
    };
    let node = if ended.is_empty() { node } else { get(cluster, &node.name).await? };
    let json = json!({ "node": node.to_json(), "task_ids": reply.tasks, "tasks": ended.to_json() });
    let shown = session.output.result(&json, || {
        let done = ended.iter().filter(|task| task.outcome == "done").count();
        match ended.len() {
            0 => format!("node {} is {}", node.name, node.phase),
            all => format!("node {} is {}; {done} of {all} tasks succeeded", node.name, node.phase),
        }
    });
    check_tasks(&ended).and(shown)
}

async fn confirm_down(
    session: &Session<'_>,
    cluster: &Cluster,
    args: ConfirmDown,
) -> Result<(), Failure> {
    let node = get(cluster, &args.node).await?;
    let typed = match args.confirm {
        Some(name) => name,
        None => ask_for_name(session, &node)?,
    };
    if typed != node.name {
        return Err(Failure::usage(format!(
            "`{typed}` is not the name of node {}; nothing was changed",
            node.name
        ))
        .remedy(format!("type `{}` if you are certain that the node is powered off", node.name)));
    }
    let request = v1::NodeRequest { node: args.node, confirm: typed, ..Default::default() };
    let reply = act(cluster, "confirm the power-off of", &request, async |mut client, request| {
        client.confirm_node_down(request).await
    });
    finish(session, cluster, reply.await?).await
}

fn ask_for_name(session: &Session<'_>, node: &v1::Node) -> Result<String, Failure> {
    let vms = if node.vms.is_empty() { "none".to_owned() } else { node.vms.join(", ") };
    session.output.warning(&format!(
        "You are confirming that node {} is powered off and cannot write to any disk.",
        node.name
    ));
    session.output.note(&format!(
        "The cluster cannot verify this, and will restart the node's VMs elsewhere ({vms}).\n\
         A VM that is still running keeps its disk locks, and the restart waits for them.\n\
         Confirm only if the node is really powered off.\n\
         The confirmation is logged with your name."
    ));
    session
        .output
        .question(&format!("Type the node's name ({}) to confirm:", node.name))
        .ok_or_else(|| {
            Failure::usage("cannot ask for confirmation without a terminal")
                .remedy(format!("bell node confirm-down {0} --confirm {0}", node.name))
        })
}
