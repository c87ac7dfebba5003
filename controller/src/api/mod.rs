//! The services of the API port and the join port.

pub mod admin;
mod confirmations;
mod console;
mod join;
mod leave;
mod nodes;
pub mod screen;
pub mod serve;
mod site_link;
pub mod view;

use std::sync::Arc;

use bellwether_core::command::Change;
use bellwether_core::{Outcome, Rejection, RejectionKind, version};
use bellwether_member::not_started;
use bellwether_pki::{RequireRole, Role};
use bellwether_proto::v1::admin_server::AdminServer;
use bellwether_proto::v1::availability_server::AvailabilityServer;
use bellwether_proto::v1::backups_server::BackupsServer;
use bellwether_proto::v1::join_server::JoinServer;
use bellwether_proto::v1::machines_server::MachinesServer;
use bellwether_proto::v1::maintenance_server::MaintenanceServer;
use bellwether_proto::v1::networks_server::NetworksServer;
use bellwether_proto::v1::nodes_server::NodesServer;
use bellwether_proto::v1::recovery_plans_server::RecoveryPlansServer;
use bellwether_proto::v1::recovery_server::RecoveryServer;
use bellwether_proto::v1::replications_server::ReplicationsServer;
use bellwether_proto::v1::screens_server::ScreensServer;
use bellwether_proto::v1::shutdowns_server::ShutdownsServer;
use bellwether_proto::v1::site_link_server::SiteLinkServer;
use bellwether_proto::v1::sites_server::SitesServer;
use bellwether_proto::v1::storages_server::StoragesServer;
use bellwether_raft::{ConfirmedLeadership, ProposeError};
use tonic::Status;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;

use crate::controller::Controller;

/// The longest request to join, bytes: a certificate request, a secret and some words. It is read before anybody
/// knows whose it is.
const JOIN_LEN_MAX: usize = 64 * 1024;

type Guarded<S> = InterceptedService<S, RequireRole>;

/// The public services and `Peers`. They check no permissions, so they must be behind [`crate::guard::GuardLayer`].
pub fn admin_routes(controller: &Arc<Controller>) -> Routes {
    let api = admin::AdminApi::new(Arc::clone(controller));
    let routes = Routes::new(AdminServer::new(api.clone()))
        .add_service(AvailabilityServer::new(api.clone()))
        .add_service(BackupsServer::new(api.clone()))
        .add_service(MachinesServer::new(api.clone()))
        .add_service(MaintenanceServer::new(api.clone()))
        .add_service(NetworksServer::new(api.clone()))
        .add_service(RecoveryServer::new(api.clone()))
        .add_service(RecoveryPlansServer::new(api.clone()))
        .add_service(ReplicationsServer::new(api.clone()))
        .add_service(
            ScreensServer::new(api.clone()).max_decoding_message_size(screen::REQUEST_BYTES_MAX),
        )
        .add_service(ShutdownsServer::new(api.clone()))
        .add_service(SitesServer::new(api.clone()))
        .add_service(StoragesServer::new(api));
    let routes = crate::audit::add_routes(routes, controller);
    let routes = crate::directory::add_routes(routes, controller);
    let routes = crate::identity::add_routes(routes, controller);
    let routes = crate::monitor::add_routes(routes, controller);
    let routes = crate::notify::add_routes(routes, controller);
    let routes = crate::recovery::add_routes(routes, controller);
    crate::scope::add_routes(routes, controller)
}

pub fn nodes_server(controller: &Arc<Controller>) -> Guarded<NodesServer<nodes::NodesApi>> {
    let service = nodes::NodesApi::new(Arc::clone(controller));
    NodesServer::with_interceptor(service, RequireRole::any_of(&[Role::Agent]))
}

pub fn join_server(controller: &Arc<Controller>) -> JoinServer<join::JoinApi> {
    let service = join::JoinApi::new(Arc::clone(controller));
    JoinServer::new(service).max_decoding_message_size(JOIN_LEN_MAX)
}

/// The service for a connection whose key was that of a paired site when it was made, or else for strangers.
pub fn site_link_server(
    controller: &Arc<Controller>,
    is_paired: bool,
) -> SiteLinkServer<site_link::SiteLinkApi> {
    let service = site_link::SiteLinkApi::new(Arc::clone(controller), is_paired);
    let len_max = if is_paired { crate::dr::link::MESSAGE_LEN_MAX } else { JOIN_LEN_MAX };
    SiteLinkServer::new(service).max_decoding_message_size(len_max)
}

/// Asks a quorum whether this controller still leads. One that was cut off knows nothing of what the others have
/// decided since: whoever asks it something is to go on to the next one.
pub async fn confirm(controller: &Controller) -> Result<ConfirmedLeadership, Status> {
    let confirmed = controller.raft.confirm_leadership().await;
    confirmed.map_err(|error| not_started(error.to_string()))
}

/// Refuses a request that needs users or the audit log while the cluster version is too low for them.
pub fn require_access(controller: &Controller) -> Result<(), Status> {
    version::require(&controller.state(), &controller.support(None), version::ACCESS)
        .map_err(refusal)
}

/// Commits a change and turns what cannot be answered into a status.
pub async fn commit(controller: &Controller, change: Change) -> Result<Outcome, Status> {
    match controller.propose(change).await {
        Ok(Outcome::Rejected(rejection)) => Err(rejected(&rejection)),
        Ok(outcome) => Ok(outcome),
        Err(error) => Err(not_proposed(controller, &error)),
    }
}

/// [`rejected`], for `map_err`.
pub fn refusal(rejection: Rejection) -> Status {
    rejected(&rejection)
}

fn rejected(rejection: &Rejection) -> Status {
    let text = rejection.text.clone();
    match rejection.kind {
        RejectionKind::NotFound => Status::not_found(text),
        RejectionKind::AlreadyExists => Status::already_exists(text),
        RejectionKind::Conflict => Status::failed_precondition(text),
        RejectionKind::Invalid => Status::invalid_argument(text),
        RejectionKind::Denied => Status::permission_denied(text),
    }
}

fn not_proposed(controller: &Controller, error: &ProposeError) -> Status {
    match error {
        ProposeError::NotLeader { .. } => not_started("the leader has just changed"),
        ProposeError::OutcomeUnknown { .. } | ProposeError::Fatal(_) => {
            Status::unknown(format!("{error}; check the current state before retrying"))
        }
        ProposeError::TooLarge { .. } => Status::invalid_argument(error.to_string()),
        ProposeError::NeedsVersion(needed) => {
            match version::require(&controller.state(), &controller.support(None), *needed) {
                Ok(()) => not_started("the cluster version has just been raised"),
                Err(refusal) => rejected(&refusal),
            }
        }
    }
}
