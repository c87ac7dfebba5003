//! The RPCs of disaster recovery. Their work is not a task, so their failures point to other commands.

use std::time::Duration;

use bellwether_member::CallFailure;
use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use tonic::{Response, Status, Streaming};

use crate::client::{Cluster, Service};
use crate::commands::Session;
use crate::commands::work::{Interrupt, Meter};
use crate::exit::{Exit, Failure, Subject};

const CHECK: &str = "check with `bell replication status`, `bell site list`, `bell dr tests` or \
                     `bell dr plan reports` before you retry";

pub async fn query<S: Service, T>(
    cluster: &Cluster,
    what: &str,
    call: impl AsyncFn(S) -> Result<Response<T>, Status>,
) -> Result<T, Failure> {
    cluster.query(what, &Subject::Recovery, call).await
}

pub async fn change<S: Service, T>(
    cluster: &Cluster,
    what: &str,
    call: impl AsyncFn(S) -> Result<Response<T>, Status>,
) -> Result<T, Failure> {
    let result = cluster.change(what, &Subject::Recovery, call).await;
    result.map_err(|it| if it.exit == Exit::Unknown { it.remedy(CHECK) } else { it })
}

/// The element of a list that was asked for by its name.
pub fn only<T>(found: Vec<T>, kind: &str, name: &str) -> Result<T, Failure> {
    found.into_iter().next().ok_or_else(|| {
        let status = Status::not_found(format!("there is no {kind} `{}`", excerpt(name)));
        Failure::from_status(&format!("show the {kind}"), &Subject::Recovery, &status)
    })
}

/// Begins a switchover, failover, test or plan, shows its progress, and returns its report.
pub async fn recover<S: Service>(
    session: &Session<'_>,
    what: &str,
    is_dry_run: bool,
    call: impl AsyncFn(S) -> Result<Response<Streaming<v1::RecoveryProgress>>, Status>,
) -> Result<v1::RecoveryReport, Failure> {
    let mut replies = change(&session.cluster()?, what, call).await?;
    let follow = async {
        let (mut meter, mut warned) = (Meter::new(session.output), 0);
        while let Some(progress) = replies.message().await.map_err(|it| broken(what, &it))? {
            if let Some(report) = progress.report.filter(|_| progress.done) {
                return Ok(report);
            }
            for warning in progress.warnings.iter().skip(warned) {
                session.output.warning(warning);
                warned += 1;
            }
            meter.show(&progress.step, progress.bytes, progress.total_bytes);
        }
        Err(broken(what, &Status::unknown("the call ended without a report")))
    };
    if is_dry_run {
        // Signal handlers cannot be removed, and Ctrl-C must still end the prompt that follows.
        let limit = session.global.timeout.unwrap_or(Duration::MAX);
        let late = Failure::new(Exit::Unknown, "the dry run timed out; nothing was changed");
        return tokio::time::timeout(limit, follow).await.unwrap_or(Err(late));
    }
    until_interrupted(session, &format!("the request to {what} may still complete"), follow).await
}

/// The failure of a stream that the controller had accepted.
pub fn broken(what: &str, status: &Status) -> Failure {
    let failure = Failure::from_status(what, &Subject::Recovery, status);
    match failure.exit {
        Exit::Unknown | Exit::Unreachable => match CallFailure::of(status) {
            CallFailure::Lost(reason) => Failure::outcome_unknown(what, &reason).remedy(CHECK),
            _ => Failure::outcome_unknown(what, status.message()).remedy(CHECK),
        },
        _ => failure,
    }
}

/// Waits for `work` until a signal or `--timeout`. `consequence` says what then becomes of it.
pub async fn until_interrupted<T>(
    session: &Session<'_>,
    consequence: &str,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut interrupt = Interrupt::new(session)?;
    let stopped = Failure::new(Exit::Unknown, format!("stopped waiting; {consequence}"));
    tokio::select! {
        result = work => result,
        _ = interrupt.wait() => Err(stopped.remedy(CHECK)),
    }
}
