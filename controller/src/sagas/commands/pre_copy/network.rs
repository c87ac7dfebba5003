//! The pre-copy of a migration over the network: the destination listens, and the source connects to it (ADR 0052).

use bellwether_core::Attempt;
use bellwether_core::state::Runner;
use bellwether_core::tasks::task::Measures;
use bellwether_proto::v1;

use super::{Commands, PreCopy, Result, SHORT, Tail, within};
use crate::sagas::answers::if_implemented;

impl PreCopy<'_> {
    /// Follows a pre-copy over the network until the guest may be paused. If either node's release is too old for that,
    /// the memory goes through the shared storage.
    pub async fn follow_network(
        mut self,
        source: &Runner,
        attempt: Attempt,
    ) -> Result<(Measures, Option<Tail>)> {
        let destination = self.commands.receive(attempt).await?;
        if destination.is_none() {
            return self.follow(source).await;
        }
        // The leader relays no acknowledgements here, because the destination sends them directly to the source.
        (self.load_at, self.is_direct) = (None, true);
        let request = v1::StartPreCopyRequest {
            destination,
            ..self.commands.pre_copy_request(source, false)?
        };
        let Some(mut stream) = self.commands.start_pre_copy(source, request).await? else {
            return Ok((Measures::new(), None));
        };
        self.until_ready(&mut stream).await?;
        Ok((self.measures(), None))
    }
}

impl Commands {
    /// Tells the destination to listen for the migration; `None` if it does not support that. The reply holds a secret,
    /// and is only passed on to the source.
    async fn receive(&self, attempt: Attempt) -> Result<Option<v1::MigrationTarget>> {
        let network = self.controller.state().policy.migration_network;
        let request = v1::ReceiveVmRequest {
            order: self.order(attempt.node, attempt.epoch)?,
            network: network.map(|it| it.to_string()).unwrap_or_default(),
        };
        let reply = self.agent(attempt.node)?.receive(within(SHORT, request)).await;
        if_implemented(reply)
    }
}
