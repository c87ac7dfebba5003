//! Starts the controller: Raft, then the API, Raft and join ports, then the leader loop and the web port.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bellwether_core::Member;
use bellwether_core::command::Change;
use bellwether_member::{AddressUpdate, LiveIdentity, MemberConfig, MemberRole, open_member};
use bellwether_pki::{
    API_PORT_ROLES, CONNECTION_WINDOW_BYTES, ChannelTimes, RAFT_PORT_ROLES,
    SITE_STREAM_WINDOW_BYTES, ServeLimits, StayLimits, TlsConnection, TlsIncoming,
    UPLOAD_FRAME_BYTES, caller, join_server_config, serve_tls, server_config,
};
use bellwether_proto::v1::member_diagnostics_server::MemberDiagnosticsServer;
use bellwether_proto::v1::presence_server::PresenceServer;
use bellwether_proto::v1::usage_files_server::UsageFilesServer;
use bellwether_raft::{ControllerNode, RaftConfig, RaftHandle};
use futures::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Request;
use tonic::body::Body;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tower::Layer;
use tower::util::MapRequestLayer;

use crate::base::controller::{Controller, Settings};
use crate::base::leadership::{controller_node, hand_over};
use crate::base::links::Links;
use crate::config::ControllerConfig;
use crate::dr::link;
use crate::forward::ForwardLayer;
use crate::guard::GuardLayer;
use crate::monitor::history;
use crate::recovery::shut_out;
use crate::{api, audit, lead, web};

/// Keep-alives close the connections that a host leaves behind when it loses power.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The limits on unauthenticated connections to the join port. A join needs only one Raft commit and ends quickly, so
/// connections beyond these limits are not legitimate.
const JOIN_LIMITS: StayLimits = StayLimits { time: Duration::from_secs(30), connections_max: 256 };
/// The most concurrent requests on an unauthenticated connection. A joining host needs only one, and each further
/// request could use as much memory again.
const JOIN_REQUESTS_MAX: u32 = 1;
/// The most concurrent requests from a paired site, which has one stream for each replication.
const SITE_REQUESTS_MAX: u32 = 4_096;

/// This controller was removed from the cluster, so restarting it is pointless.
#[derive(Debug, thiserror::Error)]
#[error("this controller was removed from the cluster. To join again, remove {} first", data_dir.display())]
pub struct Removed {
    data_dir: PathBuf,
}

/// Runs a controller until it cannot continue, or `stop` yields a signal's name or an error. After an error, it does
/// not transfer the leadership.
pub async fn run(
    data_dir: &Path,
    stop: BoxFuture<'static, anyhow::Result<&'static str>>,
) -> anyhow::Result<()> {
    let (member, files) = open_member(data_dir)?;
    anyhow::ensure!(
        member.role == MemberRole::Controller,
        "{} is the data directory of an agent; start it with bellwether-agent",
        data_dir.display()
    );
    if shut_out::is_marked(data_dir) {
        return Err(Removed { data_dir: data_dir.to_owned() }.into());
    }
    let config = ControllerConfig::load(data_dir)?;
    member.require_address(data_dir)?;
    let ports = Listeners::bind(&member).await?;
    let identity = LiveIdentity::new(data_dir, files);
    let links = Links::new(&identity)?;
    let raft = start_raft(data_dir, &member, &config, links.clone()).await?;
    let settings = Settings {
        timing: config.timing.clone(),
        watchdog: config.watchdog_timing(),
        data_dir: data_dir.to_owned(),
        proxy: config.proxy.clone(),
    };
    let controller = Arc::new(Controller::new(member, identity, settings, raft, links));

    let mut tasks = JoinSet::new();
    let api = api_stack(&controller);
    ports.serve(&controller, api.clone(), &mut tasks)?;
    bootstrap(&controller).await?;
    tasks.spawn(link::watch_quorum(Arc::clone(&controller)));
    tasks.spawn(crate::members::addresses::track_addresses(Arc::clone(&controller)));
    tasks.spawn(lead::run(Arc::clone(&controller)));
    tasks.spawn(audit::run(Arc::clone(&controller)));
    tasks.spawn(history::copy::run(Arc::clone(&controller)));
    tasks.spawn(web::run(Arc::clone(&controller), config.web, api));
    let member = &controller.member;
    tracing::info!(node_id = member.id.0, name = member.name, api = %member.api_addr(), "serving");

    let ended = tokio::select! {
        signal = stop => signal.map(|name| tracing::info!(signal = name, "stopping")),
        () = removal(&controller) => Ok(()),
        () = shut_out::watch(&controller) => Ok(()),
        reason = controller.raft.stopped() => Err(anyhow::anyhow!("raft has stopped: {reason}")),
        Some(done) = tasks.join_next() => done.context("a controller task panicked")?,
    };
    if ended.is_ok() {
        hand_over(&controller.raft).await;
    }
    tasks.abort_all();
    controller.raft.shutdown().await.context("stop raft")?;
    ended?;
    if is_removed(&controller) || shut_out::is_marked(data_dir) {
        Err(Removed { data_dir: data_dir.to_owned() }.into())
    } else {
        Ok(())
    }
}

/// The services of the API port, wrapped in the layers for forwarding and authorisation. The web port calls the same
/// stack.
fn api_stack(controller: &Arc<Controller>) -> web::Api {
    let routes = api::admin_routes(controller)
        .add_service(api::nodes_server(controller))
        .add_service(api::node_keys_server(controller));
    let guarded = GuardLayer::new(Arc::clone(controller)).layer(routes.prepare());
    web::Api::new(ForwardLayer::new(Arc::clone(controller)).layer(guarded))
}

fn is_removed(controller: &Controller) -> bool {
    controller.was_removed(MemberRole::Controller, controller.member.id.0)
}

/// Waits until the state says that this controller was removed.
async fn removal(controller: &Controller) {
    let mut states = controller.raft.watch_state();
    while !is_removed(controller) {
        if states.changed().await.is_err() {
            // Raft has stopped. Another task handles that.
            std::future::pending::<()>().await;
        }
    }
}

async fn start_raft(
    data_dir: &Path,
    member: &MemberConfig,
    config: &ControllerConfig,
    links: Links,
) -> anyhow::Result<RaftHandle> {
    let mut raft_config = RaftConfig::new(member.id.0, data_dir);
    raft_config.cluster_name = member.cluster_id.to_string();
    raft_config.timers = config.raft.timers();
    if let Some(limit) = config.max_cluster_version {
        raft_config.max_cluster_version = raft_config.max_cluster_version.min(limit.get());
    }
    let connect = move |id: u64, node: ControllerNode| {
        let channel = links.raft(id, &node);
        async move { channel }
    };
    RaftHandle::start(raft_config, connect).await.context("start raft")
}

/// On the first start of a new cluster's first controller, makes that controller the only Raft voter.
async fn bootstrap(controller: &Controller) -> anyhow::Result<()> {
    let member = &controller.member;
    if !member.bootstrap {
        return Ok(());
    }
    if !controller.raft.is_initialized().await? {
        controller.raft.initialize_single(controller_node(&first_member(member))).await?;
    }
    // Record the cluster in the state if that has not happened yet. Until then this controller is the only voter, so no
    // other controller can be the leader.
    let alone = controller.raft.status().voters.len() <= 1;
    if alone && controller.state().cluster.is_none() {
        let change = Change::InitCluster {
            id: member.cluster_id,
            name: member.cluster_name.clone(),
            storage: member.storage.clone(),
            first: first_member(member),
        };
        controller.propose(change).await.context("record the new cluster in the Raft log")?;
    }
    Ok(())
}

fn first_member(member: &MemberConfig) -> Member {
    Member {
        id: member.id.0,
        name: member.name.clone(),
        address: member.address.to_string(),
        ports: member.ports,
    }
}

/// The three ports. They are bound first, so that a port in use is reported at once.
struct Listeners {
    api: TcpListener,
    raft: TcpListener,
    join: TcpListener,
}

impl Listeners {
    async fn bind(member: &MemberConfig) -> anyhow::Result<Self> {
        Ok(Self {
            api: bind(member.api_addr(), "api").await?,
            raft: bind(member.raft_addr(), "raft").await?,
            join: bind(member.join_addr(), "join").await?,
        })
    }

    fn serve(
        self,
        controller: &Arc<Controller>,
        api: web::Api,
        tasks: &mut JoinSet<anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let (identity, links) = (&controller.identity, controller.links.clone());
        let own = identity.server(move |update| {
            if let AddressUpdate::Announced { controller, address } = update {
                links.note_announced(controller, address);
            }
        });
        let own = InterceptedService::new(own, refuse_removed(Arc::clone(controller)));
        let raft = controller.raft.service().into_server();
        let raft = InterceptedService::new(raft, refuse_removed(Arc::clone(controller)));
        let heartbeats = MapRequestLayer::new(note_heartbeats(Arc::clone(controller)));
        let presence = link::PresenceService(Arc::clone(controller));
        let presence =
            PresenceServer::with_interceptor(presence, refuse_removed(Arc::clone(controller)));
        let raft =
            server().layer(heartbeats).add_service(raft).add_service(own).add_service(presence);
        let files = crate::validate::bundle::OwnFiles(controller.data_dir.clone());
        let raft = raft.add_service(MemberDiagnosticsServer::with_interceptor(
            files,
            refuse_removed(Arc::clone(controller)),
        ));
        let raft = raft.add_service(UsageFilesServer::with_interceptor(
            history::copy::UsageFilesApi(Arc::clone(controller)),
            refuse_removed(Arc::clone(controller)),
        ));
        let tls = identity.tls(|files| server_config(files, RAFT_PORT_ROLES))?;
        let incoming = serve_tls(self.raft, tls, limits());
        tasks.spawn(async move { Ok(raft.serve_with_incoming(incoming).await?) });
        let port = server()
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(UPLOAD_FRAME_BYTES);
        let tls = identity.tls(|files| server_config(files, API_PORT_ROLES))?;
        let incoming = serve_tls(self.api, tls, limits());
        tasks.spawn(async move { Ok(port.serve_with_incoming(api, incoming).await?) });
        serve_join_port(controller, tasks, self.join)
    }
}

/// Serves the join port. HTTP/2 sets a connection's limits when the connection begins, so unknown clients and paired
/// sites are served by separate servers.
fn serve_join_port(
    controller: &Arc<Controller>,
    tasks: &mut JoinSet<anyhow::Result<()>>,
    listener: TcpListener,
) -> anyhow::Result<()> {
    let for_strangers = server()
        .max_concurrent_streams(JOIN_REQUESTS_MAX)
        .add_service(api::join_server(controller))
        .add_service(api::site_link_server(controller, false));
    // Use a long keep-alive timeout, because on a slow link pings wait behind the data. `link::admit` closes the
    // connections of a silent site sooner.
    let for_sites = server()
        .http2_keepalive_timeout(Some(ChannelTimes::bulk().keep_alive_timeout))
        .max_concurrent_streams(SITE_REQUESTS_MAX)
        .initial_stream_window_size(SITE_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .add_service(api::site_link_server(controller, true));
    let [strangers, sites] = [for_strangers, for_sites].map(|router| {
        let (sender, connections) = mpsc::channel::<std::io::Result<TlsConnection>>(1);
        let connections = ReceiverStream::new(connections);
        tasks.spawn(async move { Ok(router.serve_with_incoming(connections).await?) });
        sender
    });
    let limits = ServeLimits { stay: Some(JOIN_LIMITS), ..limits() };
    let (tls, controller) = (controller.identity.tls(join_server_config)?, Arc::clone(controller));
    let mut incoming = TlsIncoming::new(listener, tls, limits)
        .exempting(move |peer| link::admit(&controller, peer));
    tasks.spawn(async move {
        loop {
            let connection = incoming.accept().await;
            let server = if connection.is_exempt() { &sites } else { &strangers };
            let is_served = server.send(Ok(connection)).await.is_ok();
            anyhow::ensure!(is_served, "the server of the join port has stopped");
        }
    });
    Ok(())
}

/// Rejects controllers that were removed while they were down, and still consider themselves voters.
fn refuse_removed(controller: Arc<Controller>) -> impl Interceptor + Clone {
    move |request: Request<()>| {
        let id = caller(&request)?.id;
        if controller.was_removed(MemberRole::Controller, id) {
            Err(shut_out::refusal())
        } else {
            shut_out::check_for_notice(&controller, &request);
            Ok(request)
        }
    }
}

fn server() -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEP_ALIVE_TIMEOUT))
}

fn limits() -> ServeLimits {
    ServeLimits::default()
}

fn note_heartbeats(
    controller: Arc<Controller>,
) -> impl Fn(http::Request<Body>) -> http::Request<Body> + Clone {
    move |request| {
        if request.uri().path().ends_with("/AppendEntries") {
            link::note_heartbeat(&controller);
        }
        request
    }
}

async fn bind(addr: SocketAddr, what: &str) -> anyhow::Result<TcpListener> {
    TcpListener::bind(addr).await.with_context(|| {
        format!(
            "listen on the {what} port {addr}: is another controller running with this address?"
        )
    })
}

pub async fn stop_signal() -> anyhow::Result<&'static str> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        _ = terminate.recv() => Ok("SIGTERM"),
        _ = interrupt.recv() => Ok("SIGINT"),
    }
}
