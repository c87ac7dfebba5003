//! `bell replication …`.

use std::time::Duration;

use bellwether_proto::v1;
use bellwether_types::text::shell_word;
use serde_json::json;

use super::Session;
use super::dr::{change, only, query, until_interrupted};
use super::work::{Meter, stream_failure};
use crate::args::{ReplicationCommand, ReplicationEnableArgs, ReplicationSetArgs};
use crate::client::{Cluster, Replications};
use crate::exit::{Exit, Failure, Subject};
use crate::output::{ToJson, escape, replication as view};

/// How often `--wait` asks for the progress of the first copy.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub async fn run(session: &Session<'_>, command: ReplicationCommand) -> Result<(), Failure> {
    match command {
        ReplicationCommand::Enable(args) => enable(session, args).await,
        ReplicationCommand::Set(args) => set(session, args).await,
        ReplicationCommand::Disable { of, force, site_lost, yes } => {
            disable(session, v1::DisableReplicationRequest { name: of.name, force, site_lost }, yes)
                .await
        }
        ReplicationCommand::Pause(of) => set_paused(session, of.name, true).await,
        ReplicationCommand::Resume(of) => set_paused(session, of.name, false).await,
        ReplicationCommand::Status { name } => status(session, name).await,
        ReplicationCommand::Points { of, delete: None, .. } => points(session, of.name).await,
        ReplicationCommand::Points { of, delete: Some(number), yes } => {
            delete_point(session, of.name, number, yes).await
        }
    }
}

async fn enable(session: &Session<'_>, args: ReplicationEnableArgs) -> Result<(), Failure> {
    if args.vms.len() > 1 && args.group.is_none() {
        return Err(Failure::usage("several VMs form a consistency group, which needs a name")
            .remedy("add --group NAME, or enable replication for each VM separately"));
    }
    let what = format!("replicate {} to site {}", args.vms.join(", "), args.to);
    let request = v1::EnableReplicationRequest {
        settings: args.settings.settings(),
        vms: args.vms,
        group: args.group.unwrap_or_default(),
        site: args.to,
        seed_repository: args.seed.unwrap_or_default(),
    };
    let cluster = session.cluster()?;
    let call = async |mut client: Replications| client.enable_replication(request.clone()).await;
    let mut replication = change(&cluster, &what, call).await?;
    let warned = replication.notes.clone();
    warned.iter().for_each(|note| session.output.warning(note));
    let mut outcome = "has begun; `bell replication status` shows its progress";
    if session.global.wait {
        let copy = first_copy(session, &cluster, replication);
        replication = until_interrupted(session, "the first copy continues", copy).await?;
        let new = replication.notes.iter().filter(|note| !warned.contains(note));
        new.for_each(|note| session.output.warning(note));
        outcome = "is complete";
    }
    let v1::Replication { name, site, .. } = &replication;
    let text = || escape(&format!("the first copy of {name} to site {site} {outcome}"));
    session.output.result(&replication.to_json(), text)
}

/// Shows progress until the replica has a recovery point.
async fn first_copy(
    session: &Session<'_>,
    cluster: &Cluster,
    mut replication: v1::Replication,
) -> Result<v1::Replication, Failure> {
    let mut meter = Meter::new(session.output);
    while replication.state == "first-copy" || replication.achieved_rpo_ms.is_none() {
        let v1::Replication { id, name, state, problem, .. } = &replication;
        if matches!(state.as_str(), "paused" | "disabling" | "removing") {
            let message = format!("the first copy of {name} has stopped: its state is `{state}`");
            return Err(Failure::new(Exit::Conflict, message)
                .remedy("`bell event list` shows who changed the replication"));
        }
        let done_bytes = replication.point_done_bytes;
        if problem.is_empty() {
            meter.show("first copy", done_bytes, replication.backlog_bytes.max(done_bytes))
        } else {
            meter.show(&format!("the first copy is waiting: {problem}"), 0, 0)
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        replication = only(list(cluster, Some(id)).await?, "replication", name)?;
    }
    Ok(replication)
}

async fn set(session: &Session<'_>, args: ReplicationSetArgs) -> Result<(), Failure> {
    let witness = match args.witness {
        // In the request, an empty name removes the witness.
        None if args.no_witness => Some(String::new()),
        given => given,
    };
    let request = v1::EditReplicationRequest {
        name: args.of.name,
        settings: args.settings.settings(),
        paused: None,
        witness,
        compare: args.compare,
    };
    let replication = edit(session, "change", request).await?;
    session.output.result(&replication.to_json(), || view::replication(&replication))
}

async fn set_paused(session: &Session<'_>, name: String, paused: bool) -> Result<(), Failure> {
    let verb = if paused { "pause" } else { "resume" };
    let request = v1::EditReplicationRequest { name, paused: Some(paused), ..Default::default() };
    let replication = edit(session, verb, request).await?;
    let text = || escape(&format!("replication of {} {verb}d", replication.name));
    session.output.result(&replication.to_json(), text)
}

async fn edit(
    session: &Session<'_>,
    verb: &str,
    request: v1::EditReplicationRequest,
) -> Result<v1::Replication, Failure> {
    let what = format!("{verb} the replication of {}", request.name);
    let call = async |mut client: Replications| client.edit_replication(request.clone()).await;
    change(&session.cluster()?, &what, call).await
}

async fn disable(
    session: &Session<'_>,
    request: v1::DisableReplicationRequest,
    yes: bool,
) -> Result<(), Failure> {
    let name = request.name.clone();
    let force = request.force;
    let word = shell_word(&name);
    let mut command = format!("replication disable {word}");
    if force {
        command.push_str(" --force");
    }
    if request.site_lost {
        command.push_str(" --site-lost");
    }
    // If the name is that of a VM in a consistency group, the command affects the whole group. Look the group up, so
    // that the prompt and the result can say so.
    let found = if yes || session.output.can_ask() {
        list(&session.cluster()?, Some(&name)).await.unwrap_or_default()
    } else {
        Vec::new()
    };
    let subject = match &found[..] {
        [group] if group.vms.len() > 1 => {
            escape(&format!("the whole group {} ({})", group.name, group.vms.join(", ")))
        }
        _ => escape(&name),
    };
    let question =
        format!("End the replication of {subject}, and delete its replica and recovery points?");
    let instead = format!("`bell replication pause {word}` keeps the replica");
    session.confirm(yes, &command, &question, &instead)?;
    let call = async |mut client: Replications| client.disable_replication(request.clone()).await;
    change(&session.cluster()?, &format!("disable the replication of {name}"), call).await?;
    let text = || format!("replication of {subject} disabled");
    session.output.result(&json!({ "disabled": name }), text)
}

async fn status(session: &Session<'_>, name: Option<String>) -> Result<(), Failure> {
    let all = list(&session.cluster()?, name.as_deref()).await?;
    let json = all.to_json();
    let Some(name) = name else {
        let empty = "nothing is replicated yet; see `bell replication enable --help`";
        return session.output.table(&json, &view::replications(&all), empty);
    };
    let replication = only(all, "replication", &name)?;
    session.output.result(&json, || view::replication(&replication))
}

async fn list(cluster: &Cluster, name: Option<&str>) -> Result<Vec<v1::Replication>, Failure> {
    let request = v1::ListReplicationsRequest { name: name.unwrap_or_default().to_owned() };
    let call = async |mut client: Replications| client.list_replications(request.clone()).await;
    Ok(query(cluster, "show the replication status", call).await?.replications)
}

async fn points(session: &Session<'_>, name: String) -> Result<(), Failure> {
    let what = format!("list the recovery points of {name}");
    let request = v1::ReplicationRequest { name };
    let call = async |mut client: Replications| client.list_recovery_points(request.clone()).await;
    let mut replies = query(&session.cluster()?, &what, call).await?;
    let mut all = Vec::new();
    let read = async {
        while let Some(point) =
            replies.message().await.map_err(|it| stream_failure(&what, &Subject::Recovery, &it))?
        {
            all.push(point);
        }
        Ok(())
    };
    until_interrupted(session, "the list is incomplete", read).await?;
    let empty = "no recovery points at this site; they are kept at the site that has the replica";
    session.output.table(&all.to_json(), &view::points(&all), empty)
}

async fn delete_point(
    session: &Session<'_>,
    name: String,
    number: u64,
    yes: bool,
) -> Result<(), Failure> {
    let word = shell_word(&name);
    let command = format!("replication points {word} --delete {number}");
    let question = format!(
        "Delete recovery point {number}? It is the only copy of the writes that were never replicated."
    );
    let instead = format!("`bell dr test {word} --point {number} --keep 1h` starts a copy of it");
    session.confirm_on_terminal(yes, &command, &question, &instead)?;
    let request = v1::PointChoice { name, number, ..Default::default() };
    let call = async |mut client: Replications| client.delete_recovery_point(request.clone()).await;
    change(&session.cluster()?, &format!("delete recovery point {number}"), call).await?;
    let text = || format!("recovery point {number} deleted");
    session.output.result(&json!({ "deleted": number }), text)
}
