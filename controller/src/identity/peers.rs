//! The RPCs through which other controllers report to the leader.

use bellwether_core::access::auth::{AuthChange, WebValidity};
use bellwether_core::version;
use bellwether_pki::Role;
use bellwether_proto::v1;
use bellwether_proto::v1::peers_server::Peers;
use tonic::Status;
use tonic::{Request, Response};

use super::IdentityApi;
use crate::base::error::Error;

#[tonic::async_trait]
impl Peers for IdentityApi {
    async fn report_web(
        &self,
        request: Request<v1::WebReport>,
    ) -> Result<Response<v1::Done>, Status> {
        let peer = bellwether_pki::caller(&request)?;
        if peer.role != Role::Controller {
            return Err(Error::denied("only controllers report a console's address").into());
        }
        let controller = peer.id;
        let v1::WebReport { url, certificate_not_before_ms, certificate_not_after_ms } =
            request.into_inner();
        let known = self.controller.state().auth.web_urls.get(&controller).cloned();
        if known.unwrap_or_default() != url {
            self.commit(AuthChange::NoteWebUrl { controller, url }).await?;
        }
        let validity = match (certificate_not_before_ms, certificate_not_after_ms) {
            (Some(not_before_ms), Some(not_after_ms)) => {
                Some(WebValidity { controller, not_before_ms, not_after_ms })
            }
            _ => None,
        };
        let is_new = {
            let state = self.controller.state();
            state.version >= version::SUPPLIED_CERTIFICATES
                && state.auth.web_certificate(controller) != validity
        };
        if is_new {
            self.commit(AuthChange::NoteWebCertificate { controller, validity }).await?;
        }
        Ok(Response::new(v1::Done {}))
    }
}
