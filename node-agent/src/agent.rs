//! Assembles and runs the agent.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bellwether_member::{AddressUpdate, LiveIdentity, MemberConfig, MemberRole};
use bellwether_pki::{
    AGENT_PORT_ROLES, CONNECTION_WINDOW_BYTES, IdentityFiles, RequireRole, Role, ServeLimits,
    UPLOAD_FRAME_BYTES, client_config, serve_tls, server_config,
};
use bellwether_proto::v1::agent_server::AgentServer;
use bellwether_proto::v1::host_backups_server::HostBackupsServer;
use bellwether_proto::v1::host_ceph_server::HostCephServer;
use bellwether_proto::v1::host_checkpoints_server::HostCheckpointsServer;
use bellwether_proto::v1::host_commands_server::HostCommandsServer;
use bellwether_proto::v1::host_faults_server::HostFaultsServer;
use bellwether_proto::v1::host_files_server::HostFilesServer;
use bellwether_proto::v1::host_guests_server::HostGuestsServer;
use bellwether_proto::v1::host_keys_server::HostKeysServer;
use bellwether_proto::v1::host_luns_server::HostLunsServer;
use bellwether_proto::v1::host_managed_ceph_server::HostManagedCephServer;
use bellwether_proto::v1::host_networks_server::HostNetworksServer;
use bellwether_proto::v1::host_screens_server::HostScreensServer;
use bellwether_proto::v1::host_standbys_server::HostStandbysServer;
use bellwether_proto::v1::host_usage_server::HostUsageServer;
use bellwether_proto::v1::member_diagnostics_server::MemberDiagnosticsServer;
use bellwether_types::vm::settings::Setting;
use bellwether_types::{BootId, NodeId, capability};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tonic::service::interceptor::InterceptedService;
use tonic::service::{InterceptorLayer, Routes};
use tonic::transport::Server;

use crate::backups::BackupsService;
use crate::capacity;
use crate::ceph::managed::{Managed, ManagedCephService};
use crate::ceph::{Ceph, CephService};
use crate::config::AgentConfig;
use crate::diagnostics::DiagnosticsService;
use crate::fencing::Fencing;
use crate::files::FilesService;
use crate::guests::GuestsService;
use crate::guests_group::GuestsGroup;
use crate::heartbeat::HeartbeatTask;
use crate::host_commands::CommandsService;
use crate::jail::Jail;
use crate::keys::Keys;
use crate::launch::Launcher;
use crate::luns::{Luns, LunsService};
use crate::networks::{self, NetworksService};
use crate::node::Node;
use crate::numa::{self, Numa};
use crate::own_files::OwnFiles;
use crate::owner_fencing::OwnerFencing;
use crate::registry::Registry;
use crate::renewal::Renewal;
use crate::runtime_dir::RuntimeDir;
use crate::service::AgentService;
use crate::session::NodeSession;
use crate::status_cache::StatusCache;
use crate::terms::Terms;
use crate::usage::UsageService;

/// These keep-alive settings detect a controller that disappears without closing its connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The size limit of a network configuration, which holds the firewall rules of all VMs of the cluster.
const NETWORK_CONFIG_BYTES_MAX: usize = 64 << 20;

/// A witness gets no VMs, copies, backups or networks.
const WITNESS_CAPABILITIES: [&str; 7] = [
    capability::WITNESS,
    capability::RESUMABLE_FILES,
    capability::MANAGED_CEPH,
    capability::CEPH_HOST_KEY,
    capability::IDENTITY,
    capability::HANDOVER_HOLD,
    capability::HOST_COMMANDS,
];

/// Runs the agent of a data directory until it receives SIGTERM or SIGINT. The VMs keep running afterwards.
pub async fn run(data_dir: &Path, config: AgentConfig) -> anyhow::Result<()> {
    let (member, files) = load_member(data_dir)?;
    member.require_address(data_dir)?;
    let identity = LiveIdentity::new(data_dir, files);
    let mut capabilities = capacity::capabilities(&config.find_vmm()?).await;
    let node = Arc::new(make_node(&member, &config, data_dir, &capabilities)?);
    crate::recovery::notice::recall(&node)?;
    let recoveries = crate::recovery::notice::watch(Arc::clone(&node), member.storage.clone());
    let mut capacity =
        capacity::capacity(&config).context("read this host's memory size and CPU count")?;
    // Adopt first: every reply and report must include the VMs that an earlier agent left.
    let registry = Registry::adopt(Arc::clone(&node)).await.context("adopt this node's VMs")?;
    let address = member.agent_addr();
    let listener =
        TcpListener::bind(address).await.with_context(|| format!("listen on {address}"))?;
    tracing::info!(
        node_id = %node.id,
        %address,
        boot_id = %node.boot_id,
        vmm = %node.launcher.vmm.display(),
        "agent started"
    );
    let tls = identity.tls(|files| server_config(files, AGENT_PORT_ROLES)).context("set up TLS")?;
    let (report, reported) = tokio::sync::watch::channel(Vec::new());
    let own_identity = identity.server(move |update| {
        if let AddressUpdate::Controllers(controllers) = update {
            report.send_replace(controllers);
        }
    });
    let managed = Managed::open(Arc::clone(&node), &config);
    let ceph = Ceph::new(&config, Some(Arc::clone(&managed)));
    let services = services(&node, &registry, &ceph, &config, data_dir);
    let server = Server::builder()
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(UPLOAD_FRAME_BYTES)
        .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEP_ALIVE_TIMEOUT))
        .layer(InterceptorLayer::new(crate::recovery::notice::refuse_replaced(Arc::clone(&node))))
        .add_routes(services)
        .add_service(guarded(own_identity))
        .add_service(guarded(HostManagedCephServer::new(ManagedCephService(Arc::clone(&managed)))))
        .serve_with_incoming(serve_tls(listener, tls, ServeLimits::default()));
    let client_tls = identity.tls(client_config).context("set up TLS")?;
    let handover_after = Duration::from_millis(config.handover_after_ms);
    let handover_after = Some(handover_after).filter(|after| !after.is_zero());
    let heartbeat = HeartbeatTask::new(Arc::clone(&node), registry, handover_after);
    let mut processor = capacity::processor(&node.launcher.vmm).await;
    capabilities.extend(own_capabilities(&config));
    if managed.is_witness() {
        (capacity.memory_mib, capacity.vcpus, processor) = (0, 0, None);
        capabilities = WITNESS_CAPABILITIES.map(String::from).into();
    }
    let (update_capabilities, capabilities) = tokio::sync::watch::channel(capabilities);
    let vmm = node.launcher.vmm.clone();
    // Check for installed packages less often on slow hosts. Each check starts a process, which can take seconds there.
    let packages_interval = capacity::PACKAGES_INTERVAL.saturating_mul(config.patience);
    let renewal = Renewal::new(node, config, member, data_dir.into(), capacity, client_tls)
        .with_host_cpu(processor)
        .with_reported_controllers(reported)
        .with_ceph(Arc::clone(&ceph))
        .with_capabilities(capabilities);
    tokio::select! {
        served = server => served.context("serve the agent's port"),
        () = renewal.run() => anyhow::bail!("the lease renewal task exited"),
        () = heartbeat.run() => anyhow::bail!("the heartbeat task exited"),
        () = recoveries => anyhow::bail!("the task that watches for a recovery exited"),
        () = capacity::follow_packages(&vmm, packages_interval, update_capabilities) => {
            anyhow::bail!("the task that watches for new packages exited")
        }
        () = networks::reattach_taps() => anyhow::bail!("the task that watches the taps exited"),
        () = Box::pin(managed.run()) => anyhow::bail!("the task for managed Ceph exited"),
        () = ceph.run() => anyhow::bail!("the Ceph task exited"),
        signal = shutdown_signal() => {
            let name = signal?;
            tracing::info!(signal = name, "agent stopping; VMs keep running");
            Ok(())
        }
    }
}

/// The gRPC services through which controllers manage this host and its VMs.
fn services(
    node: &Arc<Node>,
    registry: &Arc<Registry>,
    ceph: &Arc<Ceph>,
    config: &AgentConfig,
    data_dir: &Path,
) -> Routes {
    let networks = HostNetworksServer::new(NetworksService::new(Arc::clone(node)))
        .max_decoding_message_size(NETWORK_CONFIG_BYTES_MAX);
    let host_files = FilesService::new(Arc::clone(node));
    let backups = BackupsService::new(Arc::clone(node), host_files.clone(), config);
    let commands = CommandsService::new(Arc::clone(node), config, data_dir);
    let diagnostics = DiagnosticsService { node: Arc::clone(node), settings: config.file.clone() };
    Routes::default()
        .add_service(guarded(HostFaultsServer::new(diagnostics.clone())))
        .add_service(guarded(MemberDiagnosticsServer::new(diagnostics)))
        .add_service(guarded(AgentServer::new(AgentService::new(Arc::clone(registry)))))
        .add_service(guarded(HostScreensServer::new(AgentService::new(Arc::clone(registry)))))
        .add_service(guarded(HostStandbysServer::new(AgentService::new(Arc::clone(registry)))))
        .add_service(guarded(HostCheckpointsServer::new(host_files.clone())))
        .add_service(guarded(HostKeysServer::new(host_files.clone())))
        .add_service(guarded(HostFilesServer::new(host_files)))
        .add_service(guarded(
            HostBackupsServer::new(backups)
                .max_decoding_message_size(bellwether_mover::pipe::MESSAGE_BYTES_MAX as usize),
        ))
        .add_service(guarded(HostGuestsServer::new(GuestsService::new(Arc::clone(registry)))))
        .add_service(guarded(crate::recovery::server(Arc::clone(node))))
        .add_service(guarded(networks))
        .add_service(guarded(HostCommandsServer::new(commands)))
        .add_service(guarded(HostLunsServer::new(LunsService(Luns::open(
            Arc::clone(node),
            config,
        )))))
        .add_service(guarded(HostCephServer::new(CephService(Arc::clone(ceph)))))
        .add_service(guarded(HostUsageServer::new(UsageService::new(Arc::clone(&node.runtime)))))
}

/// The capabilities of the agent itself, in addition to those of its VMM.
fn own_capabilities(config: &AgentConfig) -> Vec<String> {
    let always = [
        capability::VOLUMES,
        capability::RESUMABLE_FILES,
        capability::GUEST_SERVICES,
        capability::BACKUPS,
        capability::BACKUP_RECOVERY,
        capability::REPLICATION,
        capability::IMPORTS,
        capability::SOURCE_VMS,
        capability::DISK_KEYS,
        capability::THIN_FILES,
        capability::IDENTITY,
        capability::HANDOVER_HOLD,
        capability::HOST_COMMANDS,
        capability::PC_HARDWARE,
        capability::REVISED_HARDWARE,
        capability::REVISED_HARDWARE_3,
        capability::MANAGED_CEPH,
        capability::CEPH_HOST_KEY,
        capability::FAULT_TOLERANCE,
        capability::SAFEGUARDS,
        capability::TRUNK_NICS,
        capability::LUN_STORAGE,
    ];
    let mut capabilities = Vec::from(always.map(String::from));
    capabilities.extend(Setting::named().map(Setting::agent_capability));
    if config.owner_fencing {
        capabilities.push(capability::OWNER_FENCING.into());
    }
    let has_networks = config.manage_networks && networks::is_supported();
    if has_networks {
        capabilities.extend([capability::NETWORKS, capability::ADDRESS_FILTER].map(String::from));
    }
    capabilities
}

fn guarded<S>(service: S) -> InterceptedService<S, RequireRole> {
    InterceptedService::new(service, RequireRole::any_of(AGENT_PORT_ROLES))
}

pub(crate) fn load_member(data_dir: &Path) -> anyhow::Result<(MemberConfig, IdentityFiles)> {
    let member = MemberConfig::load(data_dir)
        .context("cannot load the node's data directory; run `bellwether-agent join` first")?;
    if member.role != MemberRole::Agent {
        anyhow::bail!(
            "`{}` is a controller's data directory; the agent needs a separate one",
            data_dir.display()
        );
    }
    let files = IdentityFiles::load(data_dir)?;
    let identity = files.identity();
    if (identity.role, NodeId(identity.id)) != (Role::Agent, member.id) {
        anyhow::bail!(
            "the certificate in `{}` belongs to {identity}, not to this node; join again",
            data_dir.display()
        );
    }
    Ok((member, files))
}

fn make_node(
    member: &MemberConfig,
    config: &AgentConfig,
    data_dir: &Path,
    vmm_capabilities: &[String],
) -> anyhow::Result<Node> {
    let boot_id: BootId = config.boot_id()?;
    let runtime = Arc::new(RuntimeDir::open(&config.runtime_dir)?);
    let terms = Terms::open(Arc::clone(&runtime), member.cluster_id)?;
    let launcher = Launcher::new(config.find_vmm()?);
    let fencing = Fencing::new(&config.runtime_dir);
    let jail = Jail::detect(config, vmm_capabilities).logged();
    let owner_fencing = OwnerFencing::open(data_dir, config.owner_fencing, jail.is_on());
    Ok(Node {
        id: member.id,
        name: member.name.clone(),
        cluster: member.cluster_id,
        boot_id,
        runtime,
        terms,
        launcher,
        jail,
        // A VMM that supports the jail also supports the pause promise, because both came in the same release.
        can_promise: vmm_capabilities.iter().any(|name| name == capability::JAIL),
        keys: Arc::new(Keys::new(tokio::runtime::Handle::current())),
        own_files: OwnFiles { data_dir: data_dir.into(), runtime_dir: config.runtime_dir.clone() },
        guests: GuestsGroup::new(config.guests_group.clone()),
        numa: if config.numa { Numa::read(Path::new(numa::NODES)) } else { Numa::default() },
        session: NodeSession::new(boot_id),
        fencing,
        owner_fencing,
        status_cache: StatusCache::default(),
        status_interval: Duration::from_millis(config.status_interval_ms),
        kill_hung_after: match config.kill_hung_after_ms {
            0 => None,
            ms => Some(Duration::from_millis(ms)),
        },
        timeout_multiplier: config.patience,
        address: member.address,
        migration_ports: config.migration_ports,
        migration_streams: config.migration_streams,
    })
}

async fn shutdown_signal() -> anyhow::Result<&'static str> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    })
}
