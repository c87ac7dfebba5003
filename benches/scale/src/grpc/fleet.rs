//! The simulated hosts. They use the real agent's code for joining, registration, renewal, reports and the TLS port,
//! but start no VMM.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use bellwether_agent::capacity::Capacity;
use bellwether_agent::config::AgentConfig;
use bellwether_agent::fencing::Fencing;
use bellwether_agent::guests_group::GuestsGroup;
use bellwether_agent::jail::Jail;
use bellwether_agent::launch::Launcher;
use bellwether_agent::node::Node;
use bellwether_agent::own_files::OwnFiles;
use bellwether_agent::owner_fencing::OwnerFencing;
use bellwether_agent::renewal::Renewal;
use bellwether_agent::runtime_dir::RuntimeDir;
use bellwether_agent::session::NodeSession;
use bellwether_agent::status_cache::StatusCache;
use bellwether_agent::terms::Terms;
use bellwether_cluster_tests::admin::Admin;
use bellwether_member::{JoinOptions, MemberConfig, MemberRole, Ports};
use bellwether_pki::{
    AGENT_PORT_ROLES, IdentityFiles, RequireRole, ServeLimits, client_config, serve_tls,
    server_config,
};
use bellwether_proto::v1::agent_server::AgentServer;
use bellwether_types::{BootId, NodeId};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use uuid::Uuid;

use super::claims::Claims;
use super::commands::Host;

/// Each simulated host's capacity, which is far more than its VMs need.
const CAPACITY: Capacity = Capacity { memory_mib: 1_024 * 1_024, vcpus: 4_096 };
/// The port of the first simulated host. All share one address.
const FIRST_PORT: u16 = 10_000;
/// The number of concurrent joins.
const JOINS: usize = 16;
const TOKEN_TTL_S: u64 = 3_600;

/// The simulated hosts of one cluster. Dropping it ends all of them.
pub struct Fleet {
    pub claims: Arc<Claims>,
    agents: Vec<Agent>,
}

struct Agent {
    node: Arc<Node>,
    dark: Arc<AtomicBool>,
    /// The lease renewal task. A simulated power cut stops only this task. The port stays open, because a host without
    /// power is silent rather than refusing connections.
    renewal: JoinSet<()>,
    /// The task that serves the agent's port, for as long as the agent exists.
    _port: JoinSet<()>,
}

/// A host that has joined and does not run yet.
struct Joined {
    data_dir: PathBuf,
    member: MemberConfig,
}

impl Fleet {
    /// Joins `count` hosts, each with its own token, and starts all of them.
    pub async fn join(admin: &Admin, dir: &Path, address: IpAddr, count: usize) -> Result<Self> {
        let joined = stream::iter(0..count)
            .map(|index| join(admin, dir, address, index))
            .buffered(JOINS)
            .try_collect::<Vec<Joined>>();
        let claims = Arc::new(Claims::default());
        let mut agents = Vec::new();
        for joined in joined.await? {
            agents.push(Agent::start(joined, &claims).await?);
        }
        Ok(Self { claims, agents })
    }

    /// How many renewals all agents have asked for.
    pub fn renewals(&self) -> u64 {
        self.agents.iter().map(|agent| agent.node.session.newest_request()).sum()
    }

    /// Cuts the power of every tenth host, and of at least one. Returns how many hosts that was, and how many VMs they
    /// ran.
    pub fn cut_power_of_a_tenth(&mut self) -> (usize, usize) {
        let mut lost: Vec<NodeId> = Vec::new();
        for agent in self.agents.iter_mut().step_by(10) {
            agent.dark.store(true, Ordering::Relaxed);
            agent.renewal.abort_all();
            lost.push(agent.node.id);
        }
        (lost.len(), self.claims.lose(&lost))
    }
}

async fn join(admin: &Admin, dir: &Path, address: IpAddr, index: usize) -> Result<Joined> {
    let name = format!("host-{index:04}");
    let token = admin.join_token("agent", TOKEN_TTL_S).await.context("ask for a token")?;
    let data_dir = dir.join(&name);
    let ports = Ports { agent: FIRST_PORT + u16::try_from(index)?, ..Ports::default() };
    let role = MemberRole::Agent;
    let options =
        JoinOptions { token, data_dir: data_dir.clone(), name: name.clone(), role, address, ports };
    let member = bellwether_member::join(options).await.with_context(|| format!("join {name}"))?;
    Ok(Joined { data_dir, member })
}

impl Agent {
    async fn start(joined: Joined, claims: &Arc<Claims>) -> Result<Self> {
        let Joined { data_dir, member } = joined;
        let files = IdentityFiles::load(&data_dir)?;
        let node = Arc::new(make_node(&member, &data_dir.join("run"))?);
        let dark = Arc::new(AtomicBool::new(false));
        let host = Host { node: Arc::clone(&node), claims: Arc::clone(claims), dark: dark.clone() };
        let mut port = JoinSet::new();
        port.spawn(serve(host, &member, &files).await?);
        let tls = client_config(&files)?.into();
        let config = AgentConfig::default();
        let renewal = Renewal::new(Arc::clone(&node), config, member, data_dir, CAPACITY, tls);
        let mut renewals = JoinSet::new();
        renewals.spawn(renewal.run());
        Ok(Self { node, dark, renewal: renewals, _port: port })
    }
}

/// Opens the agent's port, as a real agent does.
async fn serve(
    host: Host,
    member: &MemberConfig,
    files: &IdentityFiles,
) -> Result<impl Future<Output = ()> + use<>> {
    let address = member.agent_addr();
    let listener =
        TcpListener::bind(address).await.with_context(|| format!("listen on {address}"))?;
    let tls = server_config(files, AGENT_PORT_ROLES)?;
    let roles = RequireRole::any_of(AGENT_PORT_ROLES);
    let server = Server::builder()
        .add_service(InterceptedService::new(AgentServer::new(host), roles))
        .serve_with_incoming(serve_tls(listener, tls, ServeLimits::default()));
    Ok(async move {
        if let Err(error) = server.await {
            tracing::error!(%error, "a simulated host's port has closed");
        }
    })
}

fn make_node(member: &MemberConfig, runtime_dir: &Path) -> Result<Node> {
    let boot_id = BootId::from_uuid(Uuid::new_v4());
    let runtime = Arc::new(RuntimeDir::open(runtime_dir)?);
    let terms = Terms::open(Arc::clone(&runtime), member.cluster_id)?;
    Ok(Node {
        numa: <_>::default(),
        keys: bellwether_agent::keys::Keys::new(tokio::runtime::Handle::current()).into(),
        id: member.id,
        name: member.name.clone(),
        cluster: member.cluster_id,
        boot_id,
        runtime,
        terms,
        // A simulated host never launches a VMM.
        launcher: Launcher::new(PathBuf::new()),
        jail: Jail::Off("a simulated host".into()),
        can_promise: false,
        own_files: OwnFiles { data_dir: runtime_dir.into(), runtime_dir: runtime_dir.into() },
        guests: GuestsGroup::default(),
        session: NodeSession::new(boot_id),
        fencing: Fencing::new(runtime_dir),
        owner_fencing: OwnerFencing::open(runtime_dir, false, false),
        status_cache: StatusCache::default(),
        status_interval: Duration::from_secs(1),
        kill_hung_after: None,
        timeout_multiplier: 1,
        address: std::net::Ipv4Addr::LOCALHOST.into(),
        migration_ports: [7420, 7483],
        migration_streams: 0,
    })
}
