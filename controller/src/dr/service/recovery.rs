//! The `Recovery` gRPC service, which moves VMs between sites by a switchover or a failover.

use std::sync::Arc;

use bellwether_core::State;
use bellwether_core::dr::{DrChange, Replication, Role};
use bellwether_core::tasks::work::Target;
use bellwether_proto::v1;
use bellwether_proto::v1::recovery_server::Recovery;
use bellwether_types::text::excerpt;
use prost::Message;

use super::{Reports, reported};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::Replies;
use crate::dr::{self, incoming, outgoing};
use crate::scope::Requester;
use crate::scope::handler::serve_scoped;
use crate::tasks::job::run_task;
use crate::tasks::{self, Begin, Task, job};

pub const SWITCHOVER: tasks::Job = job!(Switchover, switch_over);
pub const FAILOVER: tasks::Job = job!(SiteFailover, fail_over);

serve_scoped! {
    service Recovery {
        type SwitchoverStream = Replies<v1::RecoveryProgress>;
        type FailoverStream = Replies<v1::RecoveryProgress>;

        fn switchover(v1::SwitchoverRequest) -> Replies<v1::RecoveryProgress> = switchover;
        fn failover(v1::FailoverRequest) -> Replies<v1::RecoveryProgress> = failover;
        fn confirm_owner(v1::ReplicationRequest, by) -> v1::Replication = confirm_owner;
    }
}

async fn switchover(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::SwitchoverRequest,
) -> Result<Reports, Error> {
    run_task(controller, requester, &SWITCHOVER, &request).await
}

async fn switch_over(
    controller: &Controller,
    _: &Requester,
    mut request: v1::SwitchoverRequest,
    task: &Arc<Task>,
) -> Result<v1::RecoveryProgress, Error> {
    let replication = dr::find(controller, &request.name)?;
    request.name.clone_from(&replication.id);
    let is_replica = matches!(replication.role, Role::Replica | Role::Leaving { .. });
    let comes_here = task.once("comes here", is_replica).await?;
    if !task.is_resumed {
        check_destination(&controller.state(), &replication, &request, comes_here)?;
        outgoing::check_owner_current(controller, &replication)?;
    }
    task.begin(about("switchover", &replication, request.encode_to_vec())).await?;
    let mut report = if comes_here {
        incoming::switchover_here(task, &replication, request.cold).await?
    } else {
        outgoing::switchover(task, &replication, request.cold).await?
    };
    // A resumed task measured only its last attempt, so extend the report back to when the task first began.
    if let Some(begun_ms) = task.first_begun_ms() {
        (report.begun_ms, report.ended_ms) = (begun_ms, controller.clock.now_ms());
        let rto_ms = report.ended_ms.saturating_sub(begun_ms);
        report.vms.iter_mut().for_each(|vm| vm.rto_ms = rto_ms);
    }
    Ok(reported(report))
}

async fn failover(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::FailoverRequest,
) -> Result<Reports, Error> {
    run_task(controller, requester, &FAILOVER, &request).await
}

async fn fail_over(
    controller: &Arc<Controller>,
    requester: &Requester,
    mut request: v1::FailoverRequest,
    task: &Arc<Task>,
) -> Result<v1::RecoveryProgress, Error> {
    let name = &mut request.point.get_or_insert_default().name;
    let replication = dr::find(controller, name)?;
    name.clone_from(&replication.id);
    if !request.dry_run {
        task.begin(about("failover", &replication, request.encode_to_vec())).await?;
    }
    let failover = incoming::failover(
        controller,
        &replication,
        &request,
        &requester.by,
        Some(task),
        &task.progress,
    );
    failover.await.map(reported)
}

async fn confirm_owner(
    controller: &Arc<Controller>,
    _: &Requester,
    request: v1::ReplicationRequest,
    by: String,
) -> Result<v1::Replication, Error> {
    let id = dr::find(controller, &request.name)?.id;
    dr::change(controller, DrChange::Confirm { id: id.clone(), by }).await?;
    Ok(outgoing::describe(controller, &dr::find(controller, &id)?))
}

/// Describes a task that moves the VMs of a replication.
pub fn about(noun: &str, replication: &Replication, request: Vec<u8>) -> Begin {
    let vms = replication.vms.keys().copied().map(Target::Vm);
    let targets = vms.chain([Target::Replication(replication.id.clone())]).collect();
    Begin {
        subject: format!("{noun} of {}", replication.name),
        pool: String::new(),
        targets,
        request,
    }
}

/// A switchover always goes to the site that has the replica. This function refuses a request that names another
/// destination.
fn check_destination(
    state: &State,
    replication: &Replication,
    request: &v1::SwitchoverRequest,
    comes_here: bool,
) -> Result<(), Error> {
    let here = state.cluster.as_ref().map(|cluster| cluster.name.clone()).unwrap_or_default();
    let there = state.site_name(replication.peer);
    let (from, to) = if comes_here { (there, here) } else { (here, there) };
    let name = &replication.name;
    let why = match request.site.as_str() {
        _ if request.home && replication.is_home != comes_here => {
            format!("{name} is already at {from}, where its replication was enabled")
        }
        site if site.is_empty() || site == to => return Ok(()),
        site if site == from => format!("{name} is already at {from}"),
        site => format!("{name} has no replica at `{}`; it can switch over to {to}", excerpt(site)),
    };
    Err(Error::refused(why))
}
