//! The RPCs for serial consoles and their logs.

use bellwether_core::Node;
use bellwether_proto::v1;
use tonic::{Status, Streaming};

use super::serial;
use crate::base::agents;
use crate::base::rpc::BoxStream;
use crate::scope::handler::AdminApi;

/// How many nodes are asked for a console log before the request fails.
const LOG_READERS_MAX: usize = 3;

impl AdminApi {
    pub async fn console(
        &self,
        input: Streaming<v1::ConsoleInputFrame>,
    ) -> Result<BoxStream<v1::ConsoleOutputFrame>, Status> {
        serial::attach(&self.controller, self.scope.clone(), input).await
    }

    /// Returns a VM's console log. Any node can read it, so another node is asked if the first one fails.
    pub async fn get_console_log(
        &self,
        request: v1::ConsoleLogRequest,
    ) -> Result<v1::ConsoleLog, Status> {
        let vm = self.find_vm(&request.vm)?;
        let mut nodes: Vec<Node> = self
            .controller
            .state()
            .nodes
            .values()
            .filter(|node| node.is_online())
            .cloned()
            .collect();
        nodes.sort_by_key(|node| vm.place.runner().is_none_or(|runner| runner.node != node.id));
        let mut why = "no node is online".to_owned();
        for node in nodes.iter().take(LOG_READERS_MAX) {
            match agents::console_log(&self.controller, node, vm.id, request.hvc0).await {
                Ok(log) => return Ok(log),
                Err(status) => {
                    why = format!("{}: {}", node.name, crate::base::agents::why(&status))
                }
            }
        }
        Err(Status::failed_precondition(format!(
            "cannot read the console log from the shared storage: {why}"
        )))
    }
}
