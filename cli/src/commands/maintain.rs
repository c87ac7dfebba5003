//! `bell cluster maintain`: shows the plan, starts the task, and prints its log until it ends.

use std::time::Duration;

use bellwether_proto::v1;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{Session, task};
use crate::args::MaintainArgs;
use crate::client::{Cluster, Maintenance};
use crate::exit::{Exit, Failure, Subject};
use crate::output::{Table, ToJson, coarse, escape, measured_ms};
use crate::watch::{before, has_ended};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RESUME: &str = "fix the cause, then run `bell cluster maintain --resume`; until then a drained host stays drained";

pub async fn run(session: &Session<'_>, args: MaintainArgs) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    let request = v1::MaintenanceRequest {
        command: args.run.clone().unwrap_or_default(),
        reboot: args.reboot,
        nodes: args.nodes.clone(),
        step_timeout_s: args.step_timeout.map_or(0, |time| time.as_secs().max(1)),
        resume: args.resume,
    };
    let call = async |mut api: Maintenance| api.plan_maintenance(request.clone()).await;
    let plan = cluster.query("plan the maintenance", &Subject::Cluster, call).await?;
    if args.dry_run {
        session.output.result(&plan_json(&plan), || plan_text(&plan))?
    } else {
        session.output.note(&plan_text(&plan))
    }
    check_obstacles(&plan)?;
    if args.dry_run {
        return Ok(());
    }
    session.confirm(args.yes, &words(&args), "Begin?", "--dry-run only shows the plan")?;
    // When resuming, skip the log lines that the earlier command has shown.
    let shown = if args.resume { task::get(&cluster, plan.task).await?.log.pop() } else { None };
    let call = async |mut api: Maintenance| api.start_maintenance(request.clone()).await;
    let id = cluster.change("start the maintenance", &Subject::Cluster, call).await?.task;
    let mut json = json!({ "plan": plan_json(&plan), "task_ids": [id], "tasks": null });
    if session.global.no_wait {
        return session.output.result(&json, || format!("maintenance started (task {id})"));
    }
    let outage_max = Duration::from_secs(plan.step_timeout_s);
    let followed = before(cluster.deadline(), follow(session, &cluster, id, shown, outage_max));
    let task = tokio::select! {
        task = followed => task.unwrap_or_else(|| Err(stopped_waiting("timed out", id))),
        _ = tokio::signal::ctrl_c() => Err(stopped_waiting("stopped waiting", id)),
    }?;
    super::check_tasks(std::slice::from_ref(&task)).map_err(|failure| {
        if crate::legacy::was_cancelled(&task) { failure } else { failure.remedy(RESUME) }
    })?;
    json["tasks"] = json!([task.to_json()]);
    session.output.result(&json, || format!("maintenance is done (task {id})"))
}

/// Follows a task until it ends, and prints its log lines. `shown` is the last line that was already printed. Unlike
/// other waits, this one tolerates a long outage, because a cluster of one or two controllers is unreachable while a
/// host reboots.
async fn follow(
    session: &Session<'_>,
    cluster: &Cluster,
    id: u64,
    mut shown: Option<v1::TaskLine>,
    outage_max: Duration,
) -> Result<v1::Task, Failure> {
    let mut last_contact = Instant::now();
    loop {
        match task::get(cluster, id).await {
            Ok(task) => {
                last_contact = Instant::now();
                let seen = task.log.iter().rposition(|line| Some(line) == shown.as_ref());
                for line in &task.log[seen.map_or(0, |at| at + 1)..] {
                    session.output.note(&escape(&line.text));
                }
                shown = task.log.last().cloned();
                if has_ended(&task) {
                    return Ok(task);
                }
            }
            Err(failure) if !matches!(failure.exit, Exit::Unreachable | Exit::Unknown) => {
                return Err(failure);
            }
            Err(_) if last_contact.elapsed() > outage_max => {
                return Err(stopped_waiting("no controller answers", id));
            }
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn stopped_waiting(why: &str, id: u64) -> Failure {
    Failure::new(Exit::Unknown, format!("{why}; the maintenance continues in the background"))
        .remedy(format!(
            "check it with `bell task show {id}`, or stop it with `bell task cancel {id}`"
        ))
}

fn check_obstacles(plan: &v1::MaintenancePlan) -> Result<(), Failure> {
    let mut details = Vec::new();
    for host in &plan.hosts {
        details.extend(host.obstacles.iter().map(|why| format!("{}: {why}", host.node)));
    }
    if details.is_empty() {
        Ok(())
    } else {
        Err(Failure::new(Exit::Conflict, "cannot maintain these hosts; nothing was changed:")
            .details(details))
    }
}

/// The command line, for the hint to repeat it with `--yes`.
fn words(args: &MaintainArgs) -> String {
    let mut words = vec!["cluster maintain".to_owned()];
    if let Some(name) = &args.run {
        words.push(format!("--run {name}"));
    }
    if args.reboot {
        words.push("--reboot".into());
    }
    if args.resume {
        words.push("--resume".into());
    }
    if !args.nodes.is_empty() {
        words.push(format!("--nodes {}", args.nodes.join(",")));
    }
    if let Some(time) = args.step_timeout {
        words.push(format!("--step-timeout {}s", time.as_secs().max(1)));
    }
    words.join(" ")
}

fn duration_ms(plan: &v1::MaintenancePlan) -> u64 {
    plan.hosts.iter().map(|host| host.migration_ms + host.command_ms.unwrap_or(0)).sum()
}

fn downtime_ms(plan: &v1::MaintenancePlan) -> u64 {
    plan.hosts.iter().map(|host| host.downtime_ms).max().unwrap_or(0)
}

fn plan_json(plan: &v1::MaintenancePlan) -> Value {
    let mut json = plan.to_json();
    json["duration_ms"] = json!(duration_ms(plan));
    json["downtime_ms"] = json!(downtime_ms(plan));
    json
}

fn plan_text(plan: &v1::MaintenancePlan) -> String {
    let mut table = Table::new(&["HOST", "VMS", "MIGRATIONS", "DOWNTIME", "COMMAND", "NOTE"]);
    let time = |ms: Option<u64>| ms.map_or("-".to_owned(), measured_ms);
    for host in &plan.hosts {
        let note = match host {
            _ if !host.obstacles.is_empty() => "cannot be maintained",
            _ if host.stays_drained => "stays drained",
            _ if host.leader => "leader",
            _ => "",
        };
        let of_vms = |ms| if host.migration_ms > 0 { time(Some(ms)) } else { time(None) };
        let migrations = of_vms(host.migration_ms);
        let downtime = of_vms(host.downtime_ms);
        let name = host.node.clone();
        let vms = host.vms.to_string();
        table.row(vec![name, vms, migrations, downtime, time(host.command_ms), note.into()]);
    }
    let runs = !plan.command.is_empty();
    let run = if runs { format!("run {}, ", escape(&plan.command)) } else { String::new() };
    let reboot = if plan.reboot { "reboot, " } else { "" };
    let unknown = match (runs && plan.hosts.iter().any(|it| it.command_ms.is_none()), plan.reboot) {
        (true, true) => ", plus the commands and the reboots",
        (true, false) => ", plus the commands",
        (false, true) => ", plus the reboots",
        (false, false) => "",
    };
    let mut lines = vec![
        format!("On each host in turn: drain, {run}{reboot}validate, return the VMs."),
        table.render(None).trim_end().to_owned(),
        format!("Expected duration: {}{unknown}.", coarse(duration_ms(plan).max(1_000))),
    ];
    if plan.hosts.iter().any(|host| host.migration_ms > 0) {
        let longest = measured_ms(downtime_ms(plan));
        lines.push(format!(
            "Expected downtime: two migrations for each VM, of up to {longest} each."
        ));
    }
    lines.extend(plan.warnings.iter().map(|text| format!("Note: {}.", escape(text))));
    lines.join("\n")
}
