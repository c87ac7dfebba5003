//! The `HostScreens` service: relays a VMM's screen to the controller.

use bellwether_agent_core::AgentCommand;
use bellwether_proto::v1;
use bellwether_proto::v1::host_screens_server::HostScreens;
use tokio_stream::StreamExt;
use tonic::{Request, Streaming};

use super::{AgentService, Answered};
use crate::owner::{Details, Reply};

#[tonic::async_trait]
impl HostScreens for AgentService {
    type RelayScreenStream = Streaming<v1::ScreenFrame>;

    async fn relay_screen(
        &self,
        request: Request<Streaming<v1::ScreenUp>>,
    ) -> Answered<Self::RelayScreenStream> {
        let mut up = request.into_inner();
        let order = super::first_message(&mut up).await?.order;
        // Like a console, a screen gets its own connection to the VMM, so that a slow viewer delays no command.
        let vmm = match self.order(order, AgentCommand::Console, Details::Plain).await? {
            Reply::Connection(vmm) => vmm,
            other => return Err(super::unexpected(&other)),
        };
        let input = up.map_while(Result::ok).filter_map(|message| message.input);
        let frames = vmm.client().screen(input).await?.into_inner();
        Ok(tonic::Response::new(frames))
    }
}
