//! Connections to agents and to other controllers: made once per address, kept, shared.
//!
//! Consoles share them with commands. [`bellwether_pki::CONNECTION_WINDOW_BYTES`] keeps a stalled console from
//! delaying a command.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use bellwether_core::Node;
use bellwether_pki::{
    ChannelTimes, IdentityFiles, ServerIdentity, TlsError, connect_channel, connect_channel_with,
};
use bellwether_proto::v1::agent_client::AgentClient;
use bellwether_raft::{ConnectError, ControllerNode};
use tonic::transport::Channel;

type Tls = bellwether_pki::Reloadable<Arc<rustls::ClientConfig>>;

/// What a connection carries. Bulk data has its own, because a TCP connection delivers in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Use {
    Commands,
    /// The calls of agents that a follower forwards, so that no long reply delays a lease renewal.
    Leases,
    Bulk,
}

/// The channels of one controller.
pub struct Links {
    tls: Tls,
    open: Mutex<BTreeMap<(String, SocketAddr, Use), Channel>>,
}

impl Links {
    pub fn new(files: &IdentityFiles) -> Result<Self, TlsError> {
        let tls = Tls::new(bellwether_pki::client_config(files)?);
        Ok(Self { tls, open: Mutex::default() })
    }

    fn channel(&self, server: ServerIdentity, addr: SocketAddr, usage: Use) -> Channel {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let times = if usage == Use::Bulk { ChannelTimes::bulk() } else { ChannelTimes::default() };
        let made = || connect_channel_with(addr, self.tls.clone(), server, times);
        open.entry((server.dns_name(), addr, usage)).or_insert_with(made).clone()
    }

    /// The agent of a node, wherever it registered from.
    pub fn agent(&self, node: &Node) -> Result<AgentClient<Channel>, String> {
        self.host(node, Use::Commands).map(AgentClient::new)
    }

    /// A connection to an agent, for its other services.
    pub fn host(&self, node: &Node, usage: Use) -> Result<Channel, String> {
        Ok(self.channel(
            ServerIdentity::Agent(node.id.0),
            resolve(&node.address, node.agent_port)?,
            usage,
        ))
    }

    /// The API of another controller.
    pub fn api(&self, id: u64, node: &ControllerNode, usage: Use) -> Result<Channel, String> {
        let addr = resolve(&node.address, node.api_port)?;
        Ok(self.channel(ServerIdentity::Controller(id), addr, usage))
    }

    /// When the certificate ends that a member serves with.
    pub async fn certificate_end(
        &self,
        server: ServerIdentity,
        address: &str,
        port: u16,
    ) -> Result<SystemTime, String> {
        let addr = resolve(address, port)?;
        let end = bellwether_pki::certificate_end(addr, self.tls.current(), server).await;
        end.map_err(|error| error.to_string())
    }

    /// A new connection to the Raft port of another controller.
    pub fn raft(&self, id: u64, node: &ControllerNode) -> Result<Channel, ConnectError> {
        let addr = resolve(&node.address, node.raft_port)?;
        Ok(connect_channel(addr, self.tls.clone(), ServerIdentity::Controller(id)))
    }
}

fn resolve(address: &str, port: u16) -> Result<SocketAddr, String> {
    let ip = address.parse().map_err(|_| format!("`{address}` is not an IP address"))?;
    Ok(SocketAddr::new(ip, port))
}
