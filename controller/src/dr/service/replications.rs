//! The `Replications` service.

use std::sync::Arc;

use bellwether_core::dr::{DrChange, Replication, Role};
use bellwether_proto::v1;
use bellwether_proto::v1::replications_server::Replications;
use futures::stream;

use crate::base::commit::require_catalog;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::base::rpc::Replies;
use crate::dr::outgoing::Outgoing;
use crate::dr::{change, find, incoming, link, outgoing};
use crate::scope::handler::serve_unscoped;

serve_unscoped! {
    service Replications {
        type ListRecoveryPointsStream = Replies<v1::RecoveryPoint>;

        fn enable_replication(v1::EnableReplicationRequest) -> v1::Replication
            = enable_replication;
        fn edit_replication(v1::EditReplicationRequest) -> v1::Replication = edit_replication;
        fn disable_replication(v1::DisableReplicationRequest) -> v1::Done = disable_replication;
        fn list_replications(v1::ListReplicationsRequest) -> v1::ListReplicationsReply
            = list_replications;
        fn list_recovery_points(v1::ReplicationRequest) -> Replies<v1::RecoveryPoint>
            = list_recovery_points;
        fn delete_recovery_point(v1::PointChoice) -> v1::Done = delete_recovery_point;
    }
}

async fn enable_replication(
    controller: &Arc<Controller>,
    request: v1::EnableReplicationRequest,
) -> Result<v1::Replication, Error> {
    require_catalog(controller)?;
    outgoing::enable(controller, request).await
}

async fn edit_replication(
    controller: &Arc<Controller>,
    request: v1::EditReplicationRequest,
) -> Result<v1::Replication, Error> {
    let replication = find(controller, &request.name)?;
    require_owner(controller, &replication, "change its replication there")?;
    let settings = outgoing::settings(replication.settings, request.settings.as_ref())?;
    let is_paused = request.paused.unwrap_or(replication.is_paused);
    // Set the witness first, because that is the only change that another site can refuse.
    if let Some(witness) = &request.witness {
        link::set_witness(controller, &replication, witness).await?;
    }
    if (settings, is_paused) != (replication.settings, replication.is_paused) {
        let Replication { id, generation, name, .. } = replication.clone();
        let configure = DrChange::Configure { id, generation, name, settings, is_paused };
        change(controller, configure).await?;
    }
    if request.compare {
        controller.part::<Outgoing>().compare(&replication);
    }
    Ok(outgoing::describe(controller, &find(controller, &replication.id)?))
}

async fn disable_replication(
    controller: &Arc<Controller>,
    request: v1::DisableReplicationRequest,
) -> Result<v1::Done, Error> {
    let replication = find(controller, &request.name)?;
    check_not_joining(controller, &replication, &request.name)?;
    match replication.role {
        Role::Removing { .. } => {}
        _ if request.force => {
            remove_replication(controller, &replication, request.site_lost).await?
        }
        _ => {
            outgoing::check_owner_current(controller, &replication)?;
            let remedy = "disable its replication there, or delete the replica with --force";
            require_owner(controller, &replication, remedy)?;
            check_nothing_to_rescue(controller, &replication).await?;
            change(controller, DrChange::Disable { id: replication.id.clone() }).await?;
        }
    }
    outgoing::await_removal(controller, &replication).await?;
    Ok(v1::Done {})
}

/// Refuses a request that names a VM which is still being added to its group. The request would otherwise end the
/// replication of the whole group.
fn check_not_joining(
    controller: &Controller,
    group: &Replication,
    given: &str,
) -> Result<(), Error> {
    let state = controller.state();
    let is_joining = state.find_vm(given).is_some_and(|vm| group.joining.contains(&vm.id));
    if !is_joining || group.name == given {
        return Ok(());
    }
    Err(Error::refused(format!(
        "VM {given} is being added to the group {0}, and cannot leave it alone; to end the replication of all \
         its VMs, run `bell replication disable {0}`",
        group.name
    )))
}

/// Fails if this site holds a point with writes that were never replicated. That can happen after the VMs have
/// failed over to the other site and come back.
async fn check_nothing_to_rescue(
    controller: &Arc<Controller>,
    replication: &Replication,
) -> Result<(), Error> {
    let Replication { name, generation, .. } = replication;
    // Each change of the owner site raises the generation, so VMs that have left this site and come back are at
    // generation 3 or later.
    if *generation < 3 || replication.role != Role::Owner {
        return Ok(());
    }
    let points = incoming::points(controller, replication).await?;
    let Some(point) = points.iter().find(|it| incoming::is_unreplicated(it)) else {
        return Ok(());
    };
    Err(Error::refused(format!(
        "this site has writes of {name} that were never replicated; delete their point with `bell replication \
         points {name} --delete {}`, or add --force",
        point.number
    )))
}

/// Removes the replication at this site. Also removes the replica at the other site, if that site answers.
async fn remove_replication(
    controller: &Arc<Controller>,
    replication: &Replication,
    is_lost: bool,
) -> Result<(), Error> {
    if replication.owns() && replication.automatic.is_some() && !is_lost {
        link::set_witness(controller, replication, "").await.map_err(|error| {
            Error::refused(format!(
                "cannot remove the replication of {} while the other site may fail over by itself, because \
                 both sites could then run it; automatic failover could not be turned off: {}. If that site is permanently \
                 lost, add --site-lost",
                replication.name,
                error.message()
            ))
        })?;
    }
    let can_tell = matches!(replication.role, Role::Owner | Role::Disabling)
        && link::contact(controller, replication.peer).reachable;
    if can_tell {
        let _replica_may_stay = outgoing::drop_replica(controller, replication).await;
    }
    let removed = outgoing::remove(controller, replication).await;
    // An earlier request to disable it may have ended meanwhile.
    if controller.state().dr.replications.contains_key(&replication.id) { removed } else { Ok(()) }
}

fn require_owner(
    controller: &Controller,
    replication: &Replication,
    remedy: &str,
) -> Result<(), Error> {
    if replication.owns() {
        return Ok(());
    }
    let (name, site) = (&replication.name, controller.state().site_name(replication.peer));
    Err(Error::refused(format!("{name} belongs to site {site}; {remedy}")))
}

async fn list_replications(
    controller: &Arc<Controller>,
    v1::ListReplicationsRequest { name }: v1::ListReplicationsRequest,
) -> Result<v1::ListReplicationsReply, Error> {
    let describe = |replication: &Replication| outgoing::describe(controller, replication);
    let mut replications: Vec<_> = match name.as_str() {
        "" => controller.state().dr.replications.values().map(describe).collect(),
        name => vec![describe(&find(controller, name)?)],
    };
    replications.sort_by(|a, b| (&a.name, &a.site).cmp(&(&b.name, &b.site)));
    Ok(v1::ListReplicationsReply { replications })
}

async fn list_recovery_points(
    controller: &Arc<Controller>,
    request: v1::ReplicationRequest,
) -> Result<BoxStream<v1::RecoveryPoint>, Error> {
    let replication = find(controller, &request.name)?;
    let points = incoming::points(controller, &replication).await?;
    Ok(Box::pin(stream::iter(points.into_iter().map(Ok))))
}

async fn delete_recovery_point(
    controller: &Arc<Controller>,
    choice: v1::PointChoice,
) -> Result<v1::Done, Error> {
    let replication = find(controller, &choice.name)?;
    if choice.number == 0 {
        return Err(Error::invalid("give the number of the point to delete"));
    }
    incoming::delete_point(controller, &replication, choice.number).await?;
    Ok(v1::Done {})
}
