//! Connects the tables of services to the functions of features, and tells each function who asks.

use std::sync::Arc;

use bellwether_core::access::auth::Permission;

use super::{Requester, Scope};
use crate::base::caller::Caller;
use crate::base::controller::Controller;
use crate::base::error::Error;

/// Implements a gRPC service from a table. Each line names its handler, an `async fn(&Arc<Controller>, &Requester,
/// Request) -> Result<Reply, Error>`. The [`Requester`] has the caller's rights for the permission of that RPC, and an
/// error is censored. If the RPC is declared as `fn rpc(Request, by)`, the handler also gets the caller's name.
macro_rules! serve_scoped {
    (
        service $service:ident {
            $(type $stream:ident = $item:ty;)*
            $(fn $rpc:ident($request:ty $(, $by:ident)?) -> $reply:ty = $handler:path;)*
        }
    ) => {
        #[tonic::async_trait]
        impl $service for $crate::scope::handler::AdminApi {
            $(type $stream = $item;)*

            $(async fn $rpc(
                &self,
                request: tonic::Request<$request>,
            ) -> Result<tonic::Response<$reply>, tonic::Status> {
                let caller = $crate::base::caller::Caller::of(&request)?;
                let requester =
                    $crate::scope::handler::requester(caller, stringify!($service), stringify!($rpc))?;
                $(let $by = caller.$by();)?
                let (controller, request) = (&self.controller, request.into_inner().into());
                match $handler(controller, &requester, request $(, $by)?).await {
                    Ok(reply) => Ok(tonic::Response::new(reply.into())),
                    Err(error) => Err(requester.scope.censor_error(&controller.state(), error).into()),
                }
            })*
        }
    };
}

/// Like [`serve_scoped!`], for a service that only the guard checks, because no pool limits it. Its handlers get no
/// [`Requester`], and their errors are not censored.
macro_rules! serve_unscoped {
    (
        service $service:ident {
            $(type $stream:ident = $item:ty;)*
            $(fn $rpc:ident($request:ty $(, $by:ident)?) -> $reply:ty = $handler:path;)*
        }
    ) => {
        #[tonic::async_trait]
        impl $service for $crate::scope::handler::AdminApi {
            $(type $stream = $item;)*

            $(async fn $rpc(
                &self,
                request: tonic::Request<$request>,
            ) -> Result<tonic::Response<$reply>, tonic::Status> {
                $(let $by = $crate::base::caller::Caller::of(&request)?.$by();)?
                let request = request.into_inner().into();
                let reply = $handler(&self.controller, request $(, $by)?).await?;
                Ok(tonic::Response::new(reply.into()))
            })*
        }
    };
}

pub(crate) use {serve_scoped, serve_unscoped};

/// The type for which the tables implement their services.
#[derive(Clone)]
pub struct AdminApi {
    pub controller: Arc<Controller>,
}

/// The caller with their rights for one call of the RPC that a table declares as `rpc`.
pub fn requester(caller: &Caller, service: &str, rpc: &str) -> Result<Requester, Error> {
    let permission = permission_of(service, rpc)
        .ok_or_else(|| Error::internal(format!("{service}.{rpc} has no permission")))?;
    Ok(Requester { scope: Scope::new(caller, permission), by: caller.by(), is_automatic: false })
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
