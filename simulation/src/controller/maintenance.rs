//! The I/O of a rolling maintenance. `crate::maintain` models what happens on the host. That model runs in the leader's
//! process, but only while the leader can reach the host's agent.

use bellwether_controller_steps::{CommandState, HostCommand, Hosts, Leader as _};
use bellwether_core::maintenance::rolling::{Controllers, check_capacity};
use bellwether_types::NodeId;

use super::Leadership;
use crate::kernel::MS;
use crate::maintain;
use crate::net::Address;

impl Leadership {
    fn reach(&self, node: NodeId) -> Result<(), String> {
        if self.this.world.net.can_reach(self.this.host(), Address::Agent(node)) {
            Ok(())
        } else {
            Err("its agent does not answer".into())
        }
    }
}

impl Hosts for Leadership {
    fn controllers(&self) -> Controllers {
        maintain::controllers(&self.this.world, self.this.id)
    }

    async fn check_capacity(&self, node: NodeId) -> Result<(), String> {
        check_capacity(&self.state(), self.timing(), node, self.now_ms())
    }

    async fn move_leadership(&self, _to: u64) -> Result<(), String> {
        maintain::step_down(&self.this.world, self.this.id);
        Ok(())
    }

    async fn run_command(&self, request: HostCommand<'_>) -> Result<CommandState, String> {
        self.reach(request.node)?;
        let state = maintain::run_command(&self.this.world, self.term, request);
        // Check again after a delay that the node is reachable, so that a fault can lose the reply.
        self.this.sleep(20 * MS).await;
        self.reach(request.node)?;
        state.map_err(|refusal| refusal.to_string())
    }

    async fn validate(&self, node: NodeId) -> Result<(), String> {
        self.this.sleep(500 * MS).await;
        self.reach(node)
    }
}
