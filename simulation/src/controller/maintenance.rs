//! The I/O of a rolling maintenance. `crate::maintain` models what happens on the host. That model runs in the leader's
//! process, but only while the leader can reach the host's agent.

use bellwether_controller_steps::{CommandState, HostCommand, Hosts, Leader as _};
use bellwether_core::maintenance::rolling::{Controllers, DrainObstacle, check_capacity};
use bellwether_types::NodeId;

use super::Leadership;
use crate::kernel::MS;
use crate::maintain::{self, CommandRefusal};
use crate::net::Address;

/// Why the maintenance of a host cannot continue now.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    #[error("its agent does not answer")]
    Unreachable,
    #[error(transparent)]
    Refused(CommandRefusal),
    #[error(transparent)]
    Drain(DrainObstacle),
}

impl Leadership {
    fn reach(&self, node: NodeId) -> Result<(), HostError> {
        if self.this.world.net.can_reach(self.this.host(), Address::Agent(node)) {
            Ok(())
        } else {
            Err(HostError::Unreachable)
        }
    }
}

impl Hosts for Leadership {
    type Error = HostError;

    fn controllers(&self) -> Controllers {
        maintain::controllers(&self.this.world, self.this.id)
    }

    async fn check_capacity(&self, node: NodeId) -> Result<(), HostError> {
        check_capacity(&self.state(), self.timing(), node, self.now_ms()).map_err(HostError::Drain)
    }

    async fn move_leadership(&self, _to: u64) -> Result<(), HostError> {
        maintain::step_down(&self.this.world, self.this.id);
        Ok(())
    }

    async fn run_command(&self, request: HostCommand<'_>) -> Result<CommandState, HostError> {
        self.reach(request.node)?;
        let state = maintain::run_command(&self.this.world, self.term, request);
        // Check again after a delay that the node is reachable, so that a fault can lose the reply.
        self.this.sleep(20 * MS).await;
        self.reach(request.node)?;
        state.map_err(HostError::Refused)
    }

    async fn validate(&self, node: NodeId) -> Result<(), HostError> {
        self.this.sleep(500 * MS).await;
        self.reach(node)
    }
}
