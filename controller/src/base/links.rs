//! A cache of shared connections to agents and to other controllers, by address.
//!
//! Consoles and commands use the same connections. [`bellwether_pki::CONNECTION_WINDOW_BYTES`] keeps a stalled console
//! from delaying a command.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bellwether_core::Node;
use bellwether_member::LiveIdentity;
use bellwether_pki::{
    ChannelTimes, ServerIdentity, TlsError, connect_channel, connect_channel_with,
};
use bellwether_proto::v1::agent_client::AgentClient;
use bellwether_raft::{ConnectError, ControllerNode};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;

type Tls = bellwether_pki::Reloadable<Arc<rustls::ClientConfig>>;

/// How long a new address that another controller has announced stays valid. That controller repeats the announcement
/// until the cluster has recorded the address.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(5);

/// The recorded address of a member cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[error("`{address}` is not an IP address")]
pub struct InvalidAddress {
    address: String,
}

/// Lets each caller choose the kind of its error, as in `map_err(Error::unavailable)`.
impl From<InvalidAddress> for String {
    fn from(error: InvalidAddress) -> Self {
        error.to_string()
    }
}

/// Why a member's certificate cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum CertificateReadError {
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    #[error(transparent)]
    Handshake(#[from] std::io::Error),
}

/// The kind of traffic on a connection. Bulk data gets its own connection, to avoid TCP head-of-line blocking.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Use {
    Commands,
    /// Agents' calls that a follower forwards to the leader. They have their own connection, so that no long reply
    /// delays a lease renewal.
    Leases,
    Bulk,
}

/// One controller's gRPC channels to agents and to other controllers. Clones of this value share the channels.
#[derive(Clone)]
pub struct Links {
    tls: Tls,
    open: Arc<Mutex<Open>>,
    /// Where other controllers have last been found; see [`crate::members::addresses`].
    announced: Arc<Mutex<BTreeMap<u64, (IpAddr, Instant)>>>,
}

struct Open {
    /// The TLS configuration that the cached `channels` use. They are dropped when the configuration changes.
    tls: Arc<rustls::ClientConfig>,
    channels: BTreeMap<(String, SocketAddr, Use), Channel>,
}

impl Links {
    pub fn new(identity: &LiveIdentity) -> Result<Self, TlsError> {
        let tls = identity.tls(bellwether_pki::client_config)?;
        let open = Open { tls: tls.current(), channels: BTreeMap::new() };
        Ok(Self { tls, open: Arc::new(Mutex::new(open)), announced: Arc::default() })
    }

    pub fn note_announced(&self, controller: u64, address: IpAddr) {
        let mut announced = self.announced.lock();
        announced.insert(controller, (address, Instant::now()));
    }

    pub fn announced(&self, controller: u64) -> Option<IpAddr> {
        let announced = self.announced.lock();
        let (address, at) = announced.get(&controller)?;
        if at.elapsed() < ANNOUNCEMENT_TTL { Some(*address) } else { None }
    }

    fn locate(
        &self,
        id: u64,
        node: &ControllerNode,
        port: u16,
    ) -> Result<SocketAddr, InvalidAddress> {
        match self.announced(id) {
            Some(ip) => Ok(SocketAddr::new(ip, port)),
            None => resolve(&node.address, port),
        }
    }

    fn channel(&self, server: ServerIdentity, addr: SocketAddr, usage: Use) -> Channel {
        let mut open = self.open.lock();
        // New calls use the new certificate, so that retiring the old CA does not interrupt them.
        let tls = self.tls.current();
        if !Arc::ptr_eq(&tls, &open.tls) {
            *open = Open { tls, channels: BTreeMap::new() };
        }
        let times = if usage == Use::Bulk { ChannelTimes::bulk() } else { ChannelTimes::default() };
        let made = || connect_channel_with(addr, self.tls.clone(), server, times);
        open.channels.entry((server.dns_name(), addr, usage)).or_insert_with(made).clone()
    }

    /// A client for a node's agent, at the address from which the agent registered.
    pub fn agent(&self, node: &Node) -> Result<AgentClient<Channel>, InvalidAddress> {
        self.host(node, Use::Commands).map(AgentClient::new)
    }

    /// A connection to an agent, for its gRPC services other than `Agent`.
    pub fn host(&self, node: &Node, usage: Use) -> Result<Channel, InvalidAddress> {
        Ok(self.channel(
            ServerIdentity::Agent(node.id.0),
            resolve(&node.address, node.agent_port)?,
            usage,
        ))
    }

    /// The API of another controller.
    pub fn api(
        &self,
        id: u64,
        node: &ControllerNode,
        usage: Use,
    ) -> Result<Channel, InvalidAddress> {
        let addr = self.locate(id, node, node.api_port)?;
        Ok(self.channel(ServerIdentity::Controller(id), addr, usage))
    }

    /// A connection to the Raft port of another controller, for the services on that port other than Raft itself.
    pub fn peer(&self, id: u64, node: &ControllerNode) -> Result<Channel, InvalidAddress> {
        Ok(self.peer_at(id, self.locate(id, node, node.raft_port)?))
    }

    pub fn peer_at(&self, id: u64, addr: SocketAddr) -> Channel {
        self.channel(ServerIdentity::Controller(id), addr, Use::Commands)
    }

    /// Returns the expiry time of the certificate that a member presents.
    pub async fn certificate_end(
        &self,
        server: ServerIdentity,
        address: &str,
        port: u16,
    ) -> Result<SystemTime, CertificateReadError> {
        let addr = resolve(address, port)?;
        Ok(bellwether_pki::certificate_end(addr, self.tls.current(), server).await?)
    }

    /// A new connection to the Raft port of another controller.
    pub fn raft(&self, id: u64, node: &ControllerNode) -> Result<Channel, ConnectError> {
        let addr = self.locate(id, node, node.raft_port)?;
        Ok(connect_channel(addr, self.tls.clone(), ServerIdentity::Controller(id)))
    }
}

fn resolve(address: &str, port: u16) -> Result<SocketAddr, InvalidAddress> {
    let ip = address.parse().map_err(|_| InvalidAddress { address: address.to_owned() })?;
    Ok(SocketAddr::new(ip, port))
}
