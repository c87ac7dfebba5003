//! The RPCs of disaster recovery. Their failures suggest disaster recovery commands as remedies.

use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use tonic::{Response, Status, Streaming};

use crate::client::{Cluster, Service};
use crate::commands::Session;
use crate::commands::work::{
    CHECK_RECOVERY, Follower, Interrupt, OnInterrupt, stream_failure, updates,
};
use crate::exit::{Exit, Failure, Subject};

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
    result.map_err(|it| if it.exit == Exit::Unknown { it.remedy(CHECK_RECOVERY) } else { it })
}

/// The single element of a list that was requested by name.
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
    let cluster = session.cluster()?;
    let updates = updates(change(&cluster, what, call).await?);
    let mut follower = Follower::new(session, Some(&cluster), what, &Subject::Recovery, updates);
    let on_interrupt = if is_dry_run { OnInterrupt::EndDryRun } else { OnInterrupt::Cancel };
    let last: v1::RecoveryProgress = follower.result(on_interrupt).await?;
    last.report.ok_or_else(|| {
        stream_failure(
            what,
            &Subject::Recovery,
            &Status::unknown("the call ended without a report"),
        )
    })
}

/// Waits for `work`, unless a signal or `--timeout` interrupts the wait. `consequence` tells the operator what happens
/// to the work after an interruption.
pub async fn until_interrupted<T>(
    session: &Session<'_>,
    consequence: &str,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut interrupt = Interrupt::new(session)?;
    let stopped = Failure::new(Exit::Unknown, format!("stopped waiting; {consequence}"));
    tokio::select! {
        result = work => result,
        _ = interrupt.wait() => Err(stopped.remedy(CHECK_RECOVERY)),
    }
}
