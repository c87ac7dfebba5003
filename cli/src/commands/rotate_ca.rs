//! `bell cluster rotate-ca`.

use std::time::Duration;

use bellwether_proto::v1;
use serde_json::json;

use super::{Session, check_tasks, task};
use crate::args::RotateCaArgs;
use crate::client::{Authority, Cluster};
use crate::exit::{Exit, Failure, Subject};
use crate::output::{Sheet, ToJson, escape};
use crate::watch::{before, has_ended};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After this many polls in one phase, the command names the members that the rotation is waiting for.
const QUIET_POLLS: u32 = 8;
/// The phases of a rotation that end by themselves, before the operator runs `--finish`.
const PREPARING: [&str; 2] = ["trust", "issue"];

pub async fn run(session: &Session<'_>, args: &RotateCaArgs) -> Result<(), Failure> {
    let status = current(session).await?;
    match (args.status, args.finish) {
        (true, _) => show(session, &status),
        (_, true) => finish(session, args, &status).await,
        _ => begin(session, args, status).await,
    }
}

async fn get(cluster: &Cluster) -> Result<v1::CaStatus, Failure> {
    let call = async |mut api: Authority| api.get_ca(v1::GetCaRequest {}).await;
    cluster.query("show the CA", &Subject::Cluster, call).await
}

/// Gets the CA's status. It asks twice, because the first request may renew this administrator's certificate as a side
/// effect. Only the second reply shows that renewal.
async fn current(session: &Session<'_>) -> Result<v1::CaStatus, Failure> {
    let cluster = session.cluster()?;
    get(&cluster).await?;
    get(&cluster).await
}

/// Drops the default remedy, which is about VMs, from a refusal. The cluster's message already ends with a remedy.
fn without_remedy(failure: Failure) -> Failure {
    match failure.exit {
        Exit::Unknown => failure.remedy("check `bell cluster rotate-ca --status` before you retry"),
        Exit::Conflict => Failure { remedy: None, ..failure },
        _ => failure,
    }
}

async fn begin(
    session: &Session<'_>,
    args: &RotateCaArgs,
    mut status: v1::CaStatus,
) -> Result<(), Failure> {
    if status.phase.is_empty() {
        let question =
            "Replace the cluster's CA? Browsers and logins will have to trust the new one.";
        let instead = "`bell cluster rotate-ca --help` explains the steps";
        session.confirm(args.yes, "cluster rotate-ca", question, instead)?;
        let request = v1::RotateCaRequest { old_fingerprint: status.fingerprint };
        let call = async |mut api: Authority| api.rotate_ca(request.clone()).await;
        let begun = session.cluster()?.change("rotate the CA", &Subject::Cluster, call).await;
        status = begun.map_err(without_remedy)?;
    }
    if !session.global.no_wait {
        let cluster = session.cluster()?;
        let waited = before(cluster.deadline(), wait_until_ready(session, &cluster, status)).await;
        waited.ok_or_else(|| {
            Failure::new(Exit::Unknown, "stopped waiting; the rotation continues in the background")
                .remedy("see whom it waits for with `bell cluster rotate-ca --status`")
        })??;
        status = current(session).await?;
    }
    show(session, &status)
}

async fn wait_until_ready(
    session: &Session<'_>,
    cluster: &Cluster,
    mut status: v1::CaStatus,
) -> Result<(), Failure> {
    let id = status.task_id;
    let mut last_line = String::new();
    let mut polls = 0;
    while PREPARING.contains(&status.phase.as_str()) {
        let mut line = format!("task {id}: {}", explain(&status.phase));
        if polls >= QUIET_POLLS {
            line += &format!("; waiting for {}", status.waiting_for.join(", "));
        }
        if line != last_line {
            session.output.note(&escape(&line));
            last_line = line;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let next = get(cluster).await?;
        polls = if next.phase == status.phase { polls + 1 } else { 0 };
        status = next;
    }
    // The rotation may have been cancelled, so check its task.
    let task = task::get(cluster, id).await?;
    if has_ended(&task) { check_tasks(&[task]) } else { Ok(()) }
}

async fn finish(
    session: &Session<'_>,
    args: &RotateCaArgs,
    status: &v1::CaStatus,
) -> Result<(), Failure> {
    let is_used = !status.old_administrators.is_empty() || !status.old_sites.is_empty();
    // Ask for confirmation only if the request can succeed. Otherwise the cluster refuses it, and says why.
    if status.phase == "ready" && (args.force || !is_used) {
        let command =
            format!("cluster rotate-ca --finish{}", if args.force { " --force" } else { "" });
        let question =
            "Retire the old CA? Its certificates will be refused. This cannot be undone.";
        session.confirm(args.yes, &command, question, "`--status` shows who still uses it")?;
    }
    let cluster = session.cluster()?;
    let force = args.force && status.phase == "ready";
    let call = async |mut api: Authority| {
        api.finish_ca_rotation(v1::FinishCaRotationRequest { force }).await
    };
    let finished = cluster.change("retire the old CA", &Subject::Cluster, call).await;
    let status = finished.map_err(without_remedy)?;
    session.output.note(&format!(
        "The console gets a certificate of the new CA. Import that CA in browsers, and repeat each login with:\n  \
         bell login --fingerprint {}",
        escape(&status.fingerprint)
    ));
    let Some(tasks) = session.wait(&cluster, &[status.task_id]).await? else {
        return show(session, &status);
    };
    check_tasks(&tasks)?;
    let v1::CaStatus { fingerprint, certificate, .. } = status;
    show(session, &v1::CaStatus { fingerprint, certificate, ..Default::default() })
}

fn explain(phase: &str) -> &str {
    match phase {
        "" => "none",
        "trust" => "members learn to trust the new CA",
        "issue" => "members get certificates of the new CA",
        "ready" => "all members use the new CA",
        "retire" => "members stop trusting the old CA",
        other => other,
    }
}

fn show(session: &Session<'_>, status: &v1::CaStatus) -> Result<(), Failure> {
    let task_id = Some(status.task_id).filter(|id| *id != 0);
    let mut json = status.to_json();
    json["task_id"] = json!(task_id);
    let mut sheet = Sheet::new();
    sheet
        .add("CA fingerprint", &status.fingerprint)
        .add("Rotation", explain(&status.phase))
        .add("Task", task_id.map(|id| id.to_string()).unwrap_or_default())
        .add("Old CA", &status.old_fingerprint)
        .add("Waiting for", status.waiting_for.join(", "))
        .add("Administrators on the old CA", status.old_administrators.join(", "))
        .add("Sites on the old CA", status.old_sites.join(", "));
    session.output.result(&json, || sheet.render())?;
    if status.phase == "ready" {
        session.output.note(
            "Each administrator identity renews itself with its next `bell` command. When all have, run:\n  \
             bell cluster rotate-ca --finish",
        );
    }
    Ok(())
}
