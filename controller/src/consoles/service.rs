//! The RPCs for serial consoles and their logs.

use std::sync::Arc;

use bellwether_core::Node;
use bellwether_proto::v1;

use super::serial;
use crate::base::agents;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::base::rpc::Incoming;
use crate::scope::Requester;
use crate::scope::lookup::find_vm;

/// How many nodes are asked for a console log before the request fails.
const LOG_READERS_MAX: usize = 3;

pub async fn console(
    controller: &Arc<Controller>,
    requester: &Requester,
    input: Incoming<v1::ConsoleInputFrame>,
) -> Result<BoxStream<v1::ConsoleOutputFrame>, Error> {
    serial::attach(controller, requester.scope.clone(), input).await
}

/// Returns a VM's console log. Any node can read it, so another node is asked if the first one fails.
pub async fn get_console_log(
    controller: &Controller,
    requester: &Requester,
    request: v1::ConsoleLogRequest,
) -> Result<v1::ConsoleLog, Error> {
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    let mut nodes: Vec<Node> =
        controller.state().nodes.values().filter(|node| node.is_online()).cloned().collect();
    nodes.sort_by_key(|node| vm.place.runner().is_none_or(|runner| runner.node != node.id));
    let mut why = "no node is online".to_owned();
    for node in nodes.iter().take(LOG_READERS_MAX) {
        match agents::console_log(controller, node, vm.id, request.hvc0).await {
            Ok(log) => return Ok(log),
            Err(error) => why = format!("{}: {}", node.name, crate::base::agents::why(&error)),
        }
    }
    Err(Error::refused(format!("cannot read the console log from the shared storage: {why}")))
}
