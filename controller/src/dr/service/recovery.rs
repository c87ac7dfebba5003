//! The `Recovery` service.

use bellwether_core::State;
use bellwether_core::dr::{DrChange, Replication, Role};
use bellwether_proto::v1;
use bellwether_proto::v1::recovery_server::Recovery;
use bellwether_types::text::excerpt;
use tonic::Status;

use super::recovering;
use crate::base::rpc::{BoxStream, serve};
use crate::dr::{self, incoming, outgoing};
use crate::scope::handler::AdminApi;

type Reports = BoxStream<v1::RecoveryProgress>;

serve! {
    impl Recovery for AdminApi {
        type SwitchoverStream = Reports;
        type FailoverStream = Reports;

        fn switchover(v1::SwitchoverRequest, by) -> Reports;
        fn failover(v1::FailoverRequest, by) -> Reports;
        fn confirm_owner(v1::ReplicationRequest, by) -> v1::Replication;
    }
}

impl AdminApi {
    async fn switchover(
        &self,
        request: v1::SwitchoverRequest,
        by: String,
    ) -> Result<Reports, Status> {
        let replication = dr::find(&self.controller, &request.name)?;
        let comes_here = matches!(replication.role, Role::Replica | Role::Leaving { .. });
        check_destination(&self.controller.state(), &replication, &request, comes_here)?;
        let cold = request.cold;
        Ok(recovering(&self.controller, move |controller, progress| async move {
            match comes_here {
                true => incoming::switchover_here(&controller, &replication, cold, &progress).await,
                false => {
                    outgoing::switchover(&controller, &replication, cold, &by, &progress).await
                }
            }
        }))
    }

    async fn failover(&self, request: v1::FailoverRequest, by: String) -> Result<Reports, Status> {
        let name = request.point.as_ref().map_or("", |point| &point.name);
        let replication = dr::find(&self.controller, name)?;
        Ok(recovering(&self.controller, move |controller, progress| async move {
            incoming::failover(&controller, &replication, &request, &by, &progress).await
        }))
    }

    async fn confirm_owner(
        &self,
        request: v1::ReplicationRequest,
        by: String,
    ) -> Result<v1::Replication, Status> {
        let id = dr::find(&self.controller, &request.name)?.id;
        dr::change(&self.controller, DrChange::Confirm { id: id.clone(), by }).await?;
        Ok(outgoing::describe(&self.controller, &dr::find(&self.controller, &id)?))
    }
}

/// A switchover always goes to the site that has the replica. This refuses one that was meant to go elsewhere.
fn check_destination(
    state: &State,
    replication: &Replication,
    request: &v1::SwitchoverRequest,
    comes_here: bool,
) -> Result<(), Status> {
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
    Err(Status::failed_precondition(why))
}
