//! The services of the API port and the join port.

mod services;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use bellwether_pki::{RequireRole, Role};
use bellwether_proto::v1::admin_server::AdminServer;
use bellwether_proto::v1::availability_server::AvailabilityServer;
use bellwether_proto::v1::backup_recovery_server::BackupRecoveryServer;
use bellwether_proto::v1::backups_server::BackupsServer;
use bellwether_proto::v1::definitions_server::DefinitionsServer;
use bellwether_proto::v1::diagnostics_server::DiagnosticsServer;
use bellwether_proto::v1::encryption_server::EncryptionServer;
use bellwether_proto::v1::incidents_server::IncidentsServer;
use bellwether_proto::v1::join_server::JoinServer;
use bellwether_proto::v1::luns_server::LunsServer;
use bellwether_proto::v1::machines_server::MachinesServer;
use bellwether_proto::v1::maintenance_server::MaintenanceServer;
use bellwether_proto::v1::managed_ceph_server::ManagedCephServer;
use bellwether_proto::v1::networks_server::NetworksServer;
use bellwether_proto::v1::node_keys_server::NodeKeysServer;
use bellwether_proto::v1::nodes_server::NodesServer;
use bellwether_proto::v1::recovery_plans_server::RecoveryPlansServer;
use bellwether_proto::v1::recovery_server::RecoveryServer;
use bellwether_proto::v1::replications_server::ReplicationsServer;
use bellwether_proto::v1::screens_server::ScreensServer;
use bellwether_proto::v1::shutdowns_server::ShutdownsServer;
use bellwether_proto::v1::site_link_server::SiteLinkServer;
use bellwether_proto::v1::sites_server::SitesServer;
use bellwether_proto::v1::standbys_server::StandbysServer;
use bellwether_proto::v1::storages_server::StoragesServer;
use bellwether_proto::v1::tasks_server::TasksServer;
use bellwether_proto::v1::transfers_server::TransfersServer;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;

use crate::base::controller::Controller;
use crate::consoles::screen;
use crate::dr::service::site_link;
use crate::members::{join, leases};
use crate::scope::handler;
use crate::storage::keys::NodeKeysApi;

/// The size limit of a join request: a certificate request, a secret and a few short strings. The limit is needed
/// because the request is read before the caller is authenticated.
const JOIN_LEN_MAX: usize = 64 * 1024;

type Guarded<S> = InterceptedService<S, RequireRole>;

/// The public services and `Peers`. They check no permissions, so they must be behind [`crate::guard::GuardLayer`].
pub fn admin_routes(controller: &Arc<Controller>) -> Routes {
    let api = handler::AdminApi { controller: Arc::clone(controller) };
    let routes = Routes::new(AdminServer::new(api.clone()))
        .add_service(AvailabilityServer::new(api.clone()))
        .add_service(BackupRecoveryServer::new(api.clone()))
        .add_service(BackupsServer::new(api.clone()))
        .add_service(IncidentsServer::new(api.clone()))
        .add_service(DiagnosticsServer::new(api.clone()))
        .add_service(DefinitionsServer::new(api.clone()))
        .add_service(EncryptionServer::new(api.clone()))
        .add_service(MachinesServer::new(api.clone()))
        .add_service(MaintenanceServer::new(api.clone()))
        .add_service(LunsServer::new(api.clone()))
        .add_service(ManagedCephServer::new(api.clone()))
        .add_service(NetworksServer::new(api.clone()))
        .add_service(RecoveryServer::new(api.clone()))
        .add_service(RecoveryPlansServer::new(api.clone()))
        .add_service(ReplicationsServer::new(api.clone()))
        .add_service(
            ScreensServer::new(api.clone()).max_decoding_message_size(screen::REQUEST_BYTES_MAX),
        )
        .add_service(ShutdownsServer::new(api.clone()))
        .add_service(SitesServer::new(api.clone()))
        .add_service(StandbysServer::new(api.clone()))
        .add_service(TasksServer::new(api.clone()))
        .add_service(TransfersServer::new(api.clone()))
        .add_service(StoragesServer::new(api));
    let routes = crate::audit::add_routes(routes, controller);
    let routes = crate::directory::add_routes(routes, controller);
    let routes = crate::identity::add_routes(routes, controller);
    let routes = crate::monitor::add_routes(routes, controller);
    let routes = crate::notify::add_routes(routes, controller);
    let routes = crate::recovery::add_routes(routes, controller);
    crate::scope::add_routes(routes, controller)
}

pub fn nodes_server(controller: &Arc<Controller>) -> Guarded<NodesServer<leases::NodesApi>> {
    let service = leases::NodesApi::new(Arc::clone(controller));
    NodesServer::with_interceptor(service, RequireRole::any_of(&[Role::Agent]))
}

pub fn node_keys_server(controller: &Arc<Controller>) -> Guarded<NodeKeysServer<NodeKeysApi>> {
    NodeKeysServer::with_interceptor(
        NodeKeysApi(Arc::clone(controller)),
        RequireRole::any_of(&[Role::Agent]),
    )
}

pub fn join_server(controller: &Arc<Controller>) -> JoinServer<join::JoinApi> {
    let service = join::JoinApi::new(Arc::clone(controller));
    JoinServer::new(service).max_decoding_message_size(JOIN_LEN_MAX)
}

/// The site link service for one connection. `is_paired` says whether the client's key belonged to a paired site when
/// it connected.
pub fn site_link_server(
    controller: &Arc<Controller>,
    is_paired: bool,
) -> SiteLinkServer<site_link::SiteLinkApi> {
    let service = site_link::SiteLinkApi::new(Arc::clone(controller), is_paired);
    let len_max = if is_paired { crate::dr::link::MESSAGE_LEN_MAX } else { JOIN_LEN_MAX };
    SiteLinkServer::new(service).max_decoding_message_size(len_max)
}
