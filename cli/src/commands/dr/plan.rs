//! `bell dr plan …`.

use bellwether_proto::v1;
use bellwether_types::text::shell_word;
use serde_json::json;

use super::{change, conclude, fail_over, only, options, plan_file, query, recover};
use crate::args::{RecoveryPlanCommand, RecoveryPlanRunArgs};
use crate::client::RecoveryPlans;
use crate::commands::Session;
use crate::exit::Failure;
use crate::output::{ToJson, escape, recovery as view};

pub async fn run(session: &Session<'_>, command: RecoveryPlanCommand) -> Result<(), Failure> {
    match command {
        RecoveryPlanCommand::Apply { file } => {
            let plan = plan_file::read(&file)?;
            let what = format!("apply plan {}", plan.name);
            let call =
                async |mut client: RecoveryPlans| client.set_recovery_plan(plan.clone()).await;
            let applied = change(&session.cluster()?, &what, call).await?;
            if !plan.drill_schedule.is_empty() && plan.time_zone.is_empty() {
                session
                    .output
                    .note("the drill schedule uses UTC; set `time_zone` for another zone");
            }
            show(session, &applied)
        }
        RecoveryPlanCommand::List => {
            let all = list(session, None).await?;
            let empty = "no plans yet; see `bell dr plan apply --help`";
            session.output.table(&all.to_json(), &view::plans(&all), empty)
        }
        RecoveryPlanCommand::Show { name } => {
            show(session, &only(list(session, Some(&name)).await?, "plan", &name)?)
        }
        RecoveryPlanCommand::Delete { name } => delete(session, name).await,
        RecoveryPlanCommand::Run(args) => run_plan(session, &args).await,
        RecoveryPlanCommand::Reports { name, number } => {
            reports(session, name.unwrap_or_default(), number).await
        }
    }
}

async fn list(session: &Session<'_>, name: Option<&str>) -> Result<Vec<v1::RecoveryPlan>, Failure> {
    let request = v1::RecoveryPlanRequest { name: name.unwrap_or_default().to_owned() };
    let call = async |mut client: RecoveryPlans| client.list_recovery_plans(request.clone()).await;
    Ok(query(&session.cluster()?, "list the plans", call).await?.plans)
}

fn show(session: &Session<'_>, plan: &v1::RecoveryPlan) -> Result<(), Failure> {
    session.output.result(&plan.to_json(), || view::plan(plan))
}

async fn delete(session: &Session<'_>, name: String) -> Result<(), Failure> {
    let request = v1::RecoveryPlanRequest { name: name.clone() };
    let call = async |mut client: RecoveryPlans| client.delete_recovery_plan(request.clone()).await;
    change(&session.cluster()?, &format!("delete plan {name}"), call).await?;
    let text = || escape(&format!("plan {name} deleted; its reports stay"));
    session.output.result(&json!({ "deleted": name }), text)
}

async fn run_plan(session: &Session<'_>, args: &RecoveryPlanRunArgs) -> Result<(), Failure> {
    let mode = match (args.switchover, args.failover) {
        (true, _) => "switchover",
        (_, true) => "failover",
        _ => "test",
    };
    let what = format!("run plan {} as a {mode}", args.name);
    let attempt = async |dry_run: bool| {
        let request = v1::RunRecoveryPlanRequest {
            name: args.name.clone(),
            mode: mode.to_owned(),
            cold: args.cold,
            at_ms: args.at.unwrap_or(0),
            frozen: args.frozen,
            dry_run,
            force: args.force,
            keep_s: args.keep.unwrap_or(0),
            keep_running: !dry_run,
            detach: session.global.detach && !dry_run,
        };
        let call =
            async |mut client: RecoveryPlans| client.run_recovery_plan(request.clone()).await;
        recover(session, &what, dry_run, call).await
    };
    if !args.failover {
        return conclude(session, &attempt(false).await?);
    }
    let name = shell_word(&args.name);
    let options = options(args.at, args.frozen);
    let force = if args.force { " --force" } else { "" };
    let command = format!("dr plan run {name} --failover{options}{force}");
    fail_over(session, &command, args.dry_run, args.yes, attempt).await
}

async fn reports(session: &Session<'_>, name: String, number: Option<u64>) -> Result<(), Failure> {
    let request = v1::RecoveryPlanRequest { name };
    let call =
        async |mut client: RecoveryPlans| client.list_recovery_reports(request.clone()).await;
    let mut all = query(&session.cluster()?, "list the reports", call).await?.reports;
    let Some(number) = number else {
        let empty = "no reports yet; `bell dr plan run` and drills leave them";
        return session.output.table(&all.to_json(), &view::reports(&all), empty);
    };
    all.retain(|report| report.number == number);
    let report = only(all, "report", &number.to_string())?;
    session.output.result(&report.to_json(), || view::report(&report))
}
