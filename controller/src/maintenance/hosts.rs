//! The I/O of a rolling maintenance: calls to the host's agent, and the transfer of the leadership.

use std::time::Duration;

use bellwether_controller_steps::{CommandState, HostCommand, Hosts, Leader as _};
use bellwether_core::Node;
use bellwether_core::maintenance::rolling::{Controllers, DrainObstacle, check_capacity};
use bellwether_proto::v1;
use bellwether_proto::v1::host_commands_client::HostCommandsClient;
use bellwether_raft::TransferError;
use bellwether_types::NodeId;
use tokio::task::JoinError;
use tonic::transport::Channel;

use crate::base::agents;
use crate::base::agents::within;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::links::{InvalidAddress, Use};
use crate::sagas::leadership::Leadership;
use crate::storage::probe;

const LIST_TIMEOUT: Duration = Duration::from_secs(8);
/// The timeout of a call that runs a host command. It is longer than the agent's own wait for systemd.
const RUN_TIMEOUT: Duration = Duration::from_secs(40);

/// Why the maintenance of a host cannot continue now.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    #[error("the node was removed")]
    Removed,
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    #[error("the request to its agent failed: {}", .0.message())]
    Request(Error),
    #[error("its agent reports a state that this controller does not know")]
    UnknownCommandState,
    #[error(transparent)]
    Drain(#[from] DrainObstacle),
    #[error(transparent)]
    ForecastInterrupted(JoinError),
    #[error(transparent)]
    Leadership(#[from] TransferError),
    #[error("the storage probe failed: {0}")]
    StorageProbe(probe::Fault),
    #[error("the self-test `{check}` failed: {text}")]
    SelfTest { check: String, text: String },
}

/// The controllers as this leader sees them.
pub fn controllers(controller: &Controller) -> Controllers {
    crate::fencing::power::see_voters(controller);
    let voters = controller.observed().voters.clone();
    Controllers::of(&controller.state(), controller.member.id.0, voters)
}

pub async fn list_commands(
    controller: &Controller,
    node: &Node,
) -> Result<v1::ListCommandsReply, HostError> {
    let request = within(LIST_TIMEOUT, v1::ListCommandsRequest {});
    let reply = client(controller, node)?.list_commands(request).await;
    Ok(reply.map_err(|status| HostError::Request(status.into()))?.into_inner())
}

fn client(controller: &Controller, node: &Node) -> Result<HostCommandsClient<Channel>, HostError> {
    Ok(HostCommandsClient::new(controller.links.host(node, Use::Commands)?))
}

impl Leadership {
    fn maintained_node(&self, id: NodeId) -> Result<Node, HostError> {
        self.state().nodes.get(&id).cloned().ok_or(HostError::Removed)
    }
}

impl Hosts for Leadership {
    type Error = HostError;

    fn controllers(&self) -> Controllers {
        controllers(&self.controller)
    }

    async fn check_capacity(&self, node: NodeId) -> Result<(), HostError> {
        let (state, timing, now) =
            (self.controller.state_to_keep(), self.timing().clone(), self.now_ms());
        let checked =
            tokio::task::spawn_blocking(move || check_capacity(&state, &timing, node, now));
        Ok(checked.await.map_err(HostError::ForecastInterrupted)??)
    }

    async fn move_leadership(&self, to: u64) -> Result<(), HostError> {
        Ok(self.controller.raft.transfer_leadership(to).await?)
    }

    async fn run_command(&self, command: HostCommand<'_>) -> Result<CommandState, HostError> {
        let request = v1::RunCommandRequest {
            term: self.term,
            boot_id: command.boot_id.to_string(),
            task: command.maintenance.task.0,
            begun_at_ms: command.maintenance.begun_at,
            attempt: command.maintenance.attempt,
            name: command.name.unwrap_or_default().to_owned(),
        };
        let mut agent = client(&self.controller, &self.maintained_node(command.node)?)?;
        let reply = agent
            .run_command(within(RUN_TIMEOUT, request))
            .await
            .map_err(|status| HostError::Request(status.into()))?;
        let v1::RunCommandReply { state, error, output } = reply.into_inner();
        match state.as_str() {
            "starting" => Ok(CommandState::Starting),
            "running" => Ok(CommandState::Running),
            "succeeded" => Ok(CommandState::Succeeded),
            "failed" => Ok(CommandState::Failed { error, output }),
            "interrupted" => Ok(CommandState::Interrupted { error, output }),
            _ => Err(HostError::UnknownCommandState),
        }
    }

    /// The storage probe and the self-test of `bell cluster validate`, for one node.
    async fn validate(&self, id: NodeId) -> Result<(), HostError> {
        let node = self.maintained_node(id)?;
        let is_healthy =
            |it: &&Node| it.id != id && it.is_online() && it.storage_refusal().is_none();
        let other = self.state().nodes.values().find(is_healthy).cloned();
        let storage = agents::storage(&self.state());
        let reader = other.as_ref().unwrap_or(&node);
        let probed = probe::run(&self.controller, &storage, &node, reader).await;
        probed.map_err(HostError::StorageProbe)?;
        let checks = agents::selftest(&self.controller, &node, <_>::default())
            .await
            .map_err(HostError::Request)?;
        match checks.into_iter().find(|it| !matches!(it.verdict.as_str(), "ok" | "warning")) {
            Some(failed) => Err(HostError::SelfTest { check: failed.check, text: failed.text }),
            None => Ok(()),
        }
    }
}
