//! `bell cluster ha …` and `bell cluster balance`.

use std::time::Duration;

use bellwether_proto::v1;
use tokio::time::sleep;

use super::{Session, check_tasks};
use crate::args::{BalanceArgs, HaCommand};
use crate::client::{Availability, Cluster};
use crate::exit::{Exit, Failure, Subject};
use crate::output::availability::{balance_plan, banner};
use crate::output::{ToJson, escape, now_ms};
use crate::watch::before;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

const STILL_PAUSES: &str = "Safety rules still apply: a guest under the lease arbiter pauses when its node loses the \
    controllers, and a guest on storage with fast fencing pauses when its node also loses the storage.\n\
    If a host fails meanwhile, fail its VMs over with `bell node confirm-down NODE`.";

pub async fn ha(session: &Session<'_>, command: HaCommand) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    let output = session.output;
    let subject = |vm: &Option<String>| vm.clone().map_or(Subject::Cluster, Subject::Vm);
    match command {
        HaCommand::Off { duration, vm } => {
            let subject = subject(&vm);
            let duration_s = duration.as_secs();
            let request = v1::SuspendFailoverRequest { duration_s, vm: vm.unwrap_or_default() };
            let call = async |mut api: Availability| api.suspend_failover(request.clone()).await;
            let reply = cluster.change("suspend failover", &subject, call).await?;
            output.result(&reply.to_json(), || banner(&reply.suspensions, now_ms()))?;
            output.note(STILL_PAUSES);
            if !reply.unreachable_nodes.is_empty() {
                output.warning(&format!(
                    "Already unreachable: {}. A failover that has begun may still finish, and an isolated \
                     node may still hand its VMs over; check `bell vm list`",
                    reply.unreachable_nodes.join(", ")
                ));
            }
            Ok(())
        }
        HaCommand::On { vm } => {
            let subject = subject(&vm);
            let request = v1::ResumeFailoverRequest { vm: vm.unwrap_or_default() };
            let call = async |mut api: Availability| api.resume_failover(request.clone()).await;
            let reply = cluster.change("end the suspension of failover", &subject, call).await?;
            output.result(&reply.to_json(), || {
                let owner = match request.vm.as_str() {
                    "" => "the cluster".to_owned(),
                    vm => format!("VM {}", escape(vm)),
                };
                let rest = banner(&reply.suspensions, now_ms());
                if reply.changed {
                    format!("The suspension of failover for {owner} has ended.\n{rest}")
                } else {
                    format!("There is no suspension of failover for {owner}.\n{rest}")
                }
            })
        }
    }
}

pub async fn balance(session: &Session<'_>, args: &BalanceArgs) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    let output = session.output;
    if args.dry_run {
        let plan = preview(&cluster).await?;
        return output.result(&plan.to_json(), || balance_plan(&plan));
    }
    let plan = begin(&cluster).await?;
    if !output.is_json() {
        output.line(balance_plan(&plan).trim_end())?;
    }
    let mut begun = Vec::new();
    let done = carry_out(session, &cluster, &plan, &mut begun).await;
    let mut json = plan.to_json();
    json["migrations"] = begun.to_json();
    output.result(&json, || match (&done, begun.len()) {
        (Err(_), _) | (_, 0) => String::new(),
        (_, count) if session.global.no_wait => format!(
            "Migrations begun: {count} of {}. Run the command again when they have ended.",
            plan.moves.len()
        ),
        (_, count) => format!("Migrations completed: {count}."),
    })?;
    done
}

async fn preview(cluster: &Cluster) -> Result<v1::BalancePlan, Failure> {
    let call = async |mut api: Availability| api.plan_balance(v1::PlanBalanceRequest {}).await;
    cluster.query("plan the balancing", &Subject::Cluster, call).await
}

/// Waits until the members of a migrated VM's hard affinity group have followed it. The cluster begins their migrations
/// one after another, so there is no task to wait for.
async fn await_followers(cluster: &Cluster, step: &v1::BalanceMove) -> Result<(), Failure> {
    for name in &step.followers {
        while preview(cluster).await?.following.contains(name) {
            sleep(POLL_INTERVAL).await;
        }
        let vm = super::vm::get_to(cluster, "show", name).await?;
        if !vm.node.is_empty() && vm.node != step.destination {
            let to = &step.destination;
            let message = format!("VM {name} did not follow its hard affinity group to {to}");
            return Err(Failure::new(Exit::Conflict, message).remedy(format!(
                "find the cause with `bell event list`, then run `bell vm migrate {name} --to {to}`"
            )));
        }
    }
    Ok(())
}

fn stopped_waiting() -> Failure {
    Failure::new(
        Exit::Unknown,
        "timed out; an affinity group continues to migrate in the background",
    )
    .remedy("check with `bell task list`")
}

async fn begin(cluster: &Cluster) -> Result<v1::BalancePlan, Failure> {
    let call = async |mut api: Availability| api.balance(v1::BalanceRequest {}).await;
    cluster.change("balance the cluster", &Subject::Cluster, call).await
}

/// Runs batches of migrations in sequence, planning each batch again from the newest measurements. To bound the work,
/// it stops once it has begun as many migrations as the first plan had.
async fn carry_out(
    session: &Session<'_>,
    cluster: &Cluster,
    first: &v1::BalancePlan,
    begun: &mut Vec<v1::BalanceMove>,
) -> Result<(), Failure> {
    let mut batch = first.moves.clone();
    loop {
        batch.retain(|it| it.task != 0);
        let ids: Vec<u64> = batch.iter().map(|it| it.task).collect();
        begun.extend_from_slice(&batch);
        let Some(tasks) = session.wait(cluster, &ids).await? else { return Ok(()) };
        check_tasks(&tasks)?;
        for step in &batch {
            let followed = before(cluster.deadline(), await_followers(cluster, step)).await;
            followed.unwrap_or_else(|| Err(stopped_waiting()))?;
        }
        if ids.is_empty() || begun.len() >= first.moves.len() {
            return Ok(());
        }
        batch = begin(cluster).await?.moves;
    }
}
