//! Serves each request with an [`AdminApi`] that finds, lists and names only what its caller may see.

use bellwether_core::auth::Permission;
use bellwether_proto::v1;
use futures::TryStreamExt;
use tonic::Status;

use super::AdminApi;
use super::work::{self, Progress, Work};
use crate::guard::Caller;
use crate::scope::Scope;

/// Like [`serve!`](crate::api::serve::serve), for the services of [`AdminApi`] that work on VMs.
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
                let caller = $crate::guard::Caller::of(&request)?;
                let api = self.serving(caller, stringify!($service), stringify!($rpc))?;
                $(let $by = caller.$by();)?
                let reply = AdminApi::$rpc(&api, request.into_inner() $(, $by)?).await;
                reply.map(tonic::Response::new).map_err(|status| api.censor(status))
            })*
        }
    };
}

pub(super) use serve_scoped;

impl AdminApi {
    /// The API for one call of `handler`, which is named like its RPC.
    pub(super) fn serving(
        &self,
        caller: &Caller,
        service: &str,
        handler: &str,
    ) -> Result<Self, Status> {
        let permission = permission_of(service, handler)
            .ok_or_else(|| Status::internal(format!("{service}.{handler} has no permission")))?;
        Ok(Self { scope: Scope::new(caller, permission), by: caller.by(), ..self.clone() })
    }

    pub(super) fn censor(&self, status: Status) -> Status {
        self.scope.censor_error(&self.controller.state(), status)
    }

    /// [`work::run`], for work whose failure the caller reads.
    pub(super) fn work<F>(&self, work: impl FnOnce(Self, Progress) -> F) -> Work
    where
        F: Future<Output = Result<v1::WorkProgress, Status>> + Send + 'static,
    {
        let api = self.clone();
        let reports = work::run(|progress| work(self.clone(), progress));
        Box::pin(reports.map_err(move |status| api.censor(status)))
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
