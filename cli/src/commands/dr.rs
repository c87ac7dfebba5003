//! `bell dr …`.
//!
//! ```text
//! calls      RPCs and their failures; also used by `bell site` and `bell replication`
//! plan       `bell dr plan`
//! plan_file  reads a recovery plan
//! ```

mod calls;
mod plan;
mod plan_file;

use bellwether_proto::v1;
use bellwether_types::text::shell_word;
use serde_json::json;

use self::calls::recover;
pub use self::calls::{change, only, query, until_interrupted};
use super::Session;
use crate::args::{DrCommand, FailoverArgs, Global, PointArgs, RecoveryTestArgs, SwitchoverArgs};
use crate::client::{Recovery, RecoveryPlans};
use crate::exit::{Exit, Failure};
use crate::output::{ToJson, escape, recovery as view};

pub async fn run(session: &Session<'_>, command: DrCommand) -> Result<(), Failure> {
    match command {
        DrCommand::Switchover { args, to } => switchover(session, args, to, false).await,
        DrCommand::Failback(args) => switchover(session, args, None, true).await,
        DrCommand::Failover(args) => failover(session, &args).await,
        DrCommand::Confirm { of, yes } => confirm_owner(session, of.name, yes).await,
        DrCommand::Test(args) => test(session, args).await,
        DrCommand::Tests => tests(session).await,
        DrCommand::EndTest { test } => end_test(session, test).await,
        DrCommand::Plan(command) => plan::run(session, command).await,
    }
}

async fn switchover(
    session: &Session<'_>,
    args: SwitchoverArgs,
    site: Option<String>,
    home: bool,
) -> Result<(), Failure> {
    let what = format!("{} {}", if home { "fail back" } else { "switch over" }, args.of.name);
    let site = site.unwrap_or_default();
    let request = v1::SwitchoverRequest {
        name: args.of.name,
        site,
        cold: args.cold,
        home,
        keep_running: true,
        detach: session.global.detach,
    };
    let call = async |mut client: Recovery| client.switchover(request.clone()).await;
    conclude(session, &recover(session, &what, false, call).await?)
}

async fn failover(session: &Session<'_>, args: &FailoverArgs) -> Result<(), Failure> {
    let PointArgs { of, at, number, frozen } = &args.point;
    let mut command = format!("dr failover {}{}", shell_word(&of.name), options(*at, *frozen));
    if let Some(number) = number {
        command.push_str(&format!(" --point {number}"));
    }
    if args.no_start {
        command.push_str(" --no-start");
    }
    if args.force {
        command.push_str(" --force");
    }
    let what = format!("fail over {}", of.name);
    let attempt = async |dry_run: bool| {
        let point = Some(choice(&args.point));
        let request = v1::FailoverRequest {
            point,
            dry_run,
            no_start: args.no_start,
            force: args.force,
            keep_running: !dry_run,
            detach: session.global.detach && !dry_run,
        };
        let call = async |mut client: Recovery| client.failover(request.clone()).await;
        recover(session, &what, dry_run, call).await
    };
    fail_over(session, &command, args.dry_run, args.yes, attempt).await
}

/// Shows the expected data loss and asks for confirmation before the real failover. `attempt` runs the failover, as a
/// dry run if its argument is true.
async fn fail_over(
    session: &Session<'_>,
    command: &str,
    dry_run: bool,
    yes: bool,
    attempt: impl AsyncFn(bool) -> Result<v1::RecoveryReport, Failure>,
) -> Result<(), Failure> {
    if dry_run || !yes {
        let preview = attempt(true).await?;
        // A recovery plan recovers the other VMs even if some fail, so give up only if every VM has an error.
        let is_hopeless =
            !preview.error.is_empty() && preview.vms.iter().all(|vm| !vm.error.is_empty());
        if dry_run || is_hopeless {
            let text = || format!("{}nothing was changed", view::loss(&preview));
            let shown = session.output.result(&preview.to_json(), text);
            return check(&preview, "would fail").and(shown);
        }
        session.output.note(view::loss(&preview).trim_end());
        let question = "Fail over? The VMs will lack whatever they wrote after these points.";
        let instead = "if both sites are up, a switchover loses nothing; see `bell dr --help`";
        session.confirm(false, command, question, instead)?;
    }
    conclude(session, &attempt(false).await?)
}

/// The options that choose a point by its time, to repeat them in a suggested command.
fn options(at_ms: Option<u64>, frozen: bool) -> String {
    let at = at_ms.map(|at_ms| format!(" --at {at_ms:013}")).unwrap_or_default();
    format!("{at}{}", if frozen { " --frozen" } else { "" })
}

fn choice(args: &PointArgs) -> v1::PointChoice {
    v1::PointChoice {
        name: args.of.name.clone(),
        number: args.number.unwrap_or(0),
        at_ms: args.at.unwrap_or(0),
        frozen: args.frozen,
    }
}

/// Prints a report, and fails if it has an error.
fn conclude(session: &Session<'_>, report: &v1::RecoveryReport) -> Result<(), Failure> {
    let shown = session.output.result(&report.to_json(), || view::report(report));
    if !report.test.is_empty() {
        let test = shell_word(&report.test);
        let note = format!("the copies are still running; `bell dr end-test {test}` removes them");
        session.output.note(&escape(&note));
    }
    check(report, "failed").and(shown)
}

fn check(report: &v1::RecoveryReport, failed: &str) -> Result<(), Failure> {
    if report.error.is_empty() {
        return Ok(());
    }
    Err(Failure::new(Exit::Refused, format!("the {} {failed}: {}", report.mode, report.error))
        .remedy("`bell replication status` shows which site owns each VM now"))
}

async fn confirm_owner(session: &Session<'_>, name: String, yes: bool) -> Result<(), Failure> {
    let word = shell_word(&name);
    let question =
        format!("Let {word} start here? If the other site has failed over, it will run at both.");
    let instead = "the VMs start by themselves once the other site answers";
    session.confirm(yes, &format!("dr confirm {word}"), &question, instead)?;
    let what = format!("confirm that this site owns {name}");
    let request = v1::ReplicationRequest { name };
    let call = async |mut client: Recovery| client.confirm_owner(request.clone()).await;
    let replication = change(&session.cluster()?, &what, call).await?;
    let text = || escape(&format!("{} may run at this site", replication.name));
    session.output.result(&replication.to_json(), text)
}

async fn test(session: &Session<'_>, args: RecoveryTestArgs) -> Result<(), Failure> {
    let what = format!("test the recovery of {}", args.point.of.name);
    let timeout_ms = session.global.timeout.map_or(0, |time| time.as_millis() as u64);
    let request = v1::RecoveryTestRequest {
        point: Some(choice(&args.point)),
        keep_s: args.keep.unwrap_or(0),
        gate: args.gate.unwrap_or_default(),
        gate_timeout_s: timeout_ms.div_ceil(1000),
        keep_running: true,
        detach: session.global.detach,
    };
    // Turn off the local timeout. The cluster enforces it instead, so that its report can say which VM was not healthy
    // in time.
    let global = Global { timeout: None, ..session.global.clone() };
    let session = &Session { global: &global, ..*session };
    let call = async |mut client: RecoveryPlans| client.start_recovery_test(request.clone()).await;
    conclude(session, &recover(session, &what, false, call).await?)
}

async fn tests(session: &Session<'_>) -> Result<(), Failure> {
    let call = async |mut client: RecoveryPlans| {
        client.list_recovery_tests(v1::ListRecoveryTestsRequest {}).await
    };
    let all = query(&session.cluster()?, "list the tests", call).await?.tests;
    session.output.table(&all.to_json(), &view::tests(&all), "no tests are running")
}

async fn end_test(session: &Session<'_>, test: String) -> Result<(), Failure> {
    let request = v1::EndRecoveryTestRequest { test: test.clone() };
    let call = async |mut client: RecoveryPlans| client.end_recovery_test(request.clone()).await;
    change(&session.cluster()?, &format!("end test {test}"), call).await?;
    session.output.result(&json!({ "ended": test }), || escape(&format!("test {test} ended")))
}
