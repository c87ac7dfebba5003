//! Serves each request with an [`AdminApi`] that finds, lists and names only what its caller may see.

use std::sync::Arc;

use bellwether_core::access::auth::{Permission, Rights};
use bellwether_core::command::Change;
use bellwether_core::vm::profile::ProfileChange;
use bellwether_core::{Node, Vm, version};
use tonic::Status;

use super::Scope;
use crate::base::caller::Caller;
use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;

/// Implements a gRPC service like [`serve!`](crate::base::rpc::serve), but limits each handler's [`AdminApi`] to what
/// the caller may see.
macro_rules! serve_scoped {
    (
        impl $service:ident for AdminApi {
            $(type $stream:ident = $item:ty;)*
            $(fn $rpc:ident($request:ty $(, $by:ident)?) -> $reply:ty;)*
        }
    ) => {
        #[tonic::async_trait]
        impl $service for AdminApi {
            $(type $stream = $item;)*

            $(async fn $rpc(
                &self,
                request: tonic::Request<$request>,
            ) -> Result<tonic::Response<$reply>, tonic::Status> {
                let caller = $crate::base::caller::Caller::of(&request)?;
                let api = self.serving(caller, stringify!($service), stringify!($rpc))?;
                $(let $by = caller.$by();)?
                let reply = AdminApi::$rpc(&api, request.into_inner() $(, $by)?).await;
                reply.map(tonic::Response::new).map_err(|status| api.censor(status))
            })*
        }
    };
}

pub(crate) use serve_scoped;

#[derive(Clone)]
pub struct AdminApi {
    pub controller: Arc<Controller>,
    /// The permissions and pools of the current request's caller.
    pub scope: Scope,
    /// The caller's name, as recorded in tasks.
    pub by: String,
    /// Whether the caller is a policy or a schedule instead of a user.
    pub is_automatic: bool,
}

impl AdminApi {
    /// Returns a copy of this API with the caller's rights, for one call of an RPC. `handler` is the name of the RPC's
    /// handler function.
    pub fn serving(&self, caller: &Caller, service: &str, handler: &str) -> Result<Self, Status> {
        let permission = permission_of(service, handler)
            .ok_or_else(|| Status::internal(format!("{service}.{handler} has no permission")))?;
        Ok(Self { scope: Scope::new(caller, permission), by: caller.by(), ..self.clone() })
    }

    /// This API for a step that needs another permission. The guard has not checked that one.
    pub fn needing(&self, permission: Permission) -> Self {
        Self { scope: Scope::with_rights(self.scope.rights().clone(), permission), ..self.clone() }
    }

    pub fn censor(&self, status: Status) -> Status {
        self.scope.censor_error(&self.controller.state(), status)
    }

    pub fn new(controller: Arc<Controller>) -> Self {
        let by = bellwether_core::Actor::Cluster.into();
        Self { controller, scope: Scope::unlimited(), by, is_automatic: false }
    }

    /// Creates an API handler with all rights, for work that no user has requested, such as a scheduled backup. A user
    /// needs `permission` to cancel that work.
    pub fn on_behalf_of(controller: &Arc<Controller>, by: String, permission: Permission) -> Self {
        let scope = Scope::with_rights(Rights::all(), permission);
        Self { controller: Arc::clone(controller), scope, by, is_automatic: true }
    }

    pub fn find_vm(&self, name: &str) -> Result<Vm, Status> {
        self.scope.find_vm(&self.controller.state(), name).cloned()
    }

    pub fn find_node(&self, name: &str) -> Result<Node, Status> {
        let state = self.controller.state();
        state.find_node(name).cloned().ok_or_else(|| {
            Status::not_found(format!("there is no node `{name}`; see `bell node list`"))
        })
    }

    /// Fails at cluster version 1, which has no catalog of volumes and networks. Call it before doing any work that the
    /// catalog would have to record.
    pub fn require_catalog(&self) -> Result<(), Status> {
        let support = self.controller.support(None);
        version::require(&self.controller.state(), &support, version::CATALOG).map_err(refusal)
    }

    /// Fails with UNIMPLEMENTED below cluster version 3, as a leader of release 0.2 would. That error makes `bell` fall
    /// back to the older calls.
    pub fn require_tasks(&self) -> Result<(), Status> {
        let support = self.controller.support(None);
        let required = version::require(&self.controller.state(), &support, version::TASKS);
        required.map_err(|rejection| Status::unimplemented(rejection.text))
    }

    pub async fn change_profile(&self, vm: &Vm, change: ProfileChange) -> Result<(), Status> {
        commit(&self.controller, Change::Profile { vm: vm.id, change }).await.map(drop)
    }
}

fn permission_of(service: &str, handler: &str) -> Option<Permission> {
    let mut path = format!("/bellwether.v1.{service}/");
    for mut letters in handler.split('_').map(str::chars) {
        path.extend(letters.next().map(|first| first.to_ascii_uppercase()));
        path.extend(letters);
    }
    Permission::from_name(&bellwether_schema::operation(&path)?.permission)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handler_has_the_permission_of_its_rpc() {
        assert_eq!(permission_of("Admin", "get_console_log"), Some(Permission::VmConsole));
        assert_eq!(permission_of("Storages", "download"), Some(Permission::VmExport));
        assert_eq!(permission_of("Admin", "download"), None);
    }
}
