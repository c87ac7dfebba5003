//! The `HostStandbys` service: turns a primary's pre-copy into syncs with its standby.

use bellwether_agent_core::AgentCommand;
use bellwether_proto::v1;
use bellwether_proto::v1::host_standbys_server::HostStandbys;
use tonic::{Request, Response};

use super::{AgentService, Answered};
use crate::owner::Details;

#[tonic::async_trait]
impl HostStandbys for AgentService {
    async fn protect_vm(
        &self,
        request: Request<v1::ProtectVmRequest>,
    ) -> Answered<v1::ProtectVmReply> {
        let v1::ProtectVmRequest { order, timeout_ms, slow_down } = request.into_inner();
        let generation = order.as_ref().map_or(0, |order| order.task);
        let details = Details::Protect(v1::ProtectRequest { generation, timeout_ms, slow_down });
        self.order(order, AgentCommand::Adjust, details).await?;
        Ok(Response::new(v1::ProtectVmReply {}))
    }
}
