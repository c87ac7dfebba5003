//! Pre-copy on the source and destination of a migration. Each VM has one async task that executes its commands, the
//! *owner task*. That task admits a pre-copy command, but the long-running work happens outside it, so that other
//! commands for the VM are not blocked (ADR 0013).

use std::net::SocketAddr;
use std::time::Duration;

use bellwether_agent_core::AgentCommand;
use bellwether_agent_steps::Failure;
use bellwether_proto::v1;
use tonic::{Status, Streaming};

use super::checkpoint::directory;
use super::{AgentService, unexpected};
use crate::owner::{Details, Reply};
use crate::vmm::{CallError, Vmm, bounded};
use crate::{migration, storage};

/// The timeout for beginning a pre-copy. A VM that was just restored must first load all its memory.
const BEGIN_MAX: Duration = Duration::from_secs(60);
/// The timeout for telling the source's VMM how many pre-copy pieces the destination has read. The VMM only records
/// that count.
const ACKNOWLEDGE_MAX: Duration = Duration::from_secs(10);
/// The timeout for one prefetch command to read its pieces of the state file. It allows for a slow storage.
const LOAD_MAX: Duration = Duration::from_secs(60);
/// The timeout for measuring the dirty rate: a second of sampling, plus turning dirty logging on and off for a large
/// guest.
const SAMPLE_MAX: Duration = Duration::from_secs(10);

/// Refuses a VMM that lacks one of these capabilities, because it was started before its node's upgrade.
pub(super) async fn require(vmm: &Vmm, needs: &[String]) -> Result<(), Status> {
    if needs.is_empty() {
        return Ok(());
    }
    let has = vmm.status().await.map_err(status)?.0.capabilities;
    needs.iter().find(|it| !has.contains(it)).map_or(Ok(()), |lacking| {
        Err(Status::invalid_argument(format!(
            "the VM's running VMM is too old, and lacks `{lacking}`; migrate or restart the VM"
        )))
    })
}

impl AgentService {
    pub(super) async fn start_pre_copy(
        &self,
        request: v1::StartPreCopyRequest,
    ) -> Result<Streaming<v1::PreCopyProgress>, Status> {
        let Some(target) = &request.destination else {
            return self.call_pre_copy(request, None).await;
        };
        let peer = target.address.parse().map_err(|_| {
            Status::invalid_argument("the destination's address is not an IP address and port")
        })?;
        // Connect in a separate task, which keeps running if the leader disconnects. That ensures that the VMM's
        // permission to connect to `peer` is withdrawn afterwards.
        let (service, order) = (self.clone(), request.order.clone());
        let connect = async move {
            let stream = service.call_pre_copy(request, Some(peer)).await;
            let _ends_with_the_pre_copy =
                service.order(order, AgentCommand::Acknowledge, Details::Connected(peer)).await;
            stream
        };
        tokio::spawn(connect).await.map_err(|error| Status::internal(error.to_string()))?
    }

    async fn call_pre_copy(
        &self,
        request: v1::StartPreCopyRequest,
        peer: Option<SocketAddr>,
    ) -> Result<Streaming<v1::PreCopyProgress>, Status> {
        let checkpoint = request.checkpoint;
        let (mut directory, generation) =
            directory(request.order.as_ref(), request.storage.as_ref())?;
        if !checkpoint {
            directory = storage::state_dir(request.storage.as_ref()).display().to_string();
        }
        let details = Details::PreCopy { storage: request.storage.into(), checkpoint, peer };
        let vmm = self.connection(request.order, AgentCommand::PreCopy, details).await?;
        require(&vmm, &request.needs).await?;
        let asked = v1::PreCopyRequest {
            directory,
            generation,
            downtime_ms: request.downtime_ms,
            finish_anyway: request.finish_anyway,
            rate_bytes_per_s: request.rate_bytes_per_s,
            tell_pieces: request.tell_pieces,
            compress: request.compress,
            slow_down: request.slow_down,
            with_disks: checkpoint && !request.thin,
            distant: request.distant,
            destination: request.destination,
            ..v1::PreCopyRequest::default()
        };
        let mut client = vmm.client();
        bounded("pre-copy", BEGIN_MAX, None, client.pre_copy(asked)).await.map_err(status)
    }

    /// Makes a prepared VMM listen for a migration. The command is admitted as a prefetch (`LoadAhead`), because both
    /// fill the memory of a prepared VMM.
    pub(super) async fn listen_for_migration(
        &self,
        request: v1::ReceiveVmRequest,
    ) -> Result<v1::MigrationTarget, Status> {
        let ports = migration::ports(self.registry.node(), &request.network)?;
        match self.order(request.order, AgentCommand::LoadAhead, Details::Receive(ports)).await? {
            Reply::Receiving { address, ticket } => {
                Ok(v1::MigrationTarget { address: address.to_string(), ticket: ticket.0 })
            }
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn acknowledge_pieces(
        &self,
        request: v1::AcknowledgePiecesRequest,
    ) -> Result<v1::AcknowledgeReply, Status> {
        let v1::AcknowledgePiecesRequest { order, pieces } = request;
        let generation = order.as_ref().map_or(0, |order| order.task);
        let mut client =
            self.connection(order, AgentCommand::Acknowledge, Details::Plain).await?.client();
        let call = client.acknowledge(v1::AcknowledgeRequest { generation, pieces });
        bounded("acknowledgement", ACKNOWLEDGE_MAX, None, call).await.map_err(status)
    }

    pub(super) async fn load_pieces(
        &self,
        request: v1::LoadPiecesRequest,
    ) -> Result<v1::LoadAheadReply, Status> {
        let v1::LoadPiecesRequest { order, path, epoch, generation, pieces } = request;
        let vmm = self.connection(order, AgentCommand::LoadAhead, Details::Plain).await?;
        if pieces.is_empty() {
            return Ok(v1::LoadAheadReply::default());
        }
        let asked = v1::LoadAheadRequest { path, epoch, generation, pieces };
        let mut client = vmm.client();
        bounded("prefetch", LOAD_MAX, None, client.load_ahead(asked)).await.map_err(status)
    }

    pub(super) async fn sample(&self, order: Option<v1::Order>) -> Result<v1::DirtyRate, Status> {
        let vmm = self.connection(order, AgentCommand::Sample, Details::Plain).await?;
        let mut client = vmm.client();
        let call = client.sample_dirty_rate(v1::SampleDirtyRateRequest {});
        bounded("sample", SAMPLE_MAX, None, call).await.map_err(status)
    }

    pub(super) async fn connection(
        &self,
        order: Option<v1::Order>,
        what: AgentCommand,
        details: Details,
    ) -> Result<Vmm, Status> {
        match self.order(order, what, details).await? {
            Reply::Connection(vmm) => Ok(vmm),
            other => Err(unexpected(&other)),
        }
    }
}

pub(super) fn status(error: CallError) -> Status {
    crate::wire::status_out(Failure::from(error).status)
}
