//! Makes a prepared VMM listen for a migration over the network.

use std::net::SocketAddr;
use std::time::Duration;

use bellwether_agent_core::Stamped;
use bellwether_agent_steps::{Code, Failure};
use bellwether_broker::tcp::Ports;
use bellwether_proto::v1;

use super::{Reply, Secret, VmHost, grants};

/// The timeout for the VMM to bind a port and generate its keys.
const RECEIVE_MAX: Duration = Duration::from_secs(10);

/// Makes the VMM listen for a migration. The port that the VMM reports must be within `ports`, because the source VMM
/// will be allowed to connect to that port.
pub(super) async fn listen(host: &VmHost, order: &Stamped, ports: Ports) -> Result<Reply, Failure> {
    let mut client = host.connection()?.client();
    let Ports { ip, first, last } = ports;
    let request = v1::ReceiveRequest {
        ip: ip.to_string(),
        first_port: first.into(),
        last_port: last.into(),
        streams: host.node.migration_streams,
    };
    grants::set_listen(host, Some(ports))?;
    let reply = host.call(order, host.node.allow(RECEIVE_MAX), client.receive(request)).await;
    grants::set_listen(host, None)?;
    let v1::ReceiveReply { port, ticket } = reply?;
    let granted = u16::try_from(port).ok().filter(|port| (first..=last).contains(port));
    let port = granted.ok_or_else(|| {
        let text =
            format!("the VMM listens on port {port}, outside `migration_ports`; migrate again");
        Failure::failed(Code::FailedPrecondition, text)
    })?;
    Ok(Reply::Receiving { address: SocketAddr::new(ip, port), ticket: Secret(ticket) })
}
