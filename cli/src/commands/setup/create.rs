//! `bell setup`: makes this host a one-node cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_claim::StorageClass;
use bellwether_member::MemberRole::{Agent, Controller};
use bellwether_member::{
    InitOptions, JoinOptions, MemberConfig, MemberRole, Ports, STORAGE_DIRS, STORAGE_MARK,
    check_new_storage, init_cluster, storage_owner,
};
use bellwether_proto::v1;
use bellwether_types::text::Escaped;
use serde_json::json;
use tokio::net::TcpStream;

use super::admin::{self, ADMIN_NAME, CLUSTER_NAME};
use super::checks::{Problems, check_host, nearest_existing, storage_class};
use super::console::{self, Console};
use super::host::{Host, absolute};
use super::not_ready::NotReady;
use super::run::{Interrupt, Made, Run};
use super::services::Services;
use super::{ceph, conflict, lun, network};
use crate::args::SetupArgs;
use crate::client::Cluster;
use crate::command_line::cluster_options;
use crate::commands::cluster::{cluster_status, create_token, member_failure};
use crate::commands::{Session, node, recovery};
use crate::contexts::Context;
use crate::exit::{Failure, Subject};

const ROLES: [MemberRole; 2] = [Controller, Agent];
/// The lowest cluster version that supports networks, users and the recovery key.
const VERSION_NEEDED: u32 = 2;
/// The cluster version that thin checkpoints need.
const THIN_VERSION: u32 = 3;
/// The lifetime of the agent's join token. It is short, because the token is used at once.
const TOKEN_TTL: Duration = Duration::from_secs(300);

/// The arguments of `bell setup`, and the settings that it has determined while checking the host.
struct Plan {
    args: SetupArgs,
    storage: PathBuf,
    lun: Option<v1::AddLunRequest>,
    context_name: String,
    is_finished: bool,
}

/// The cluster once it is up and running.
struct Ready {
    controller: MemberConfig,
    context: Context,
    storage: String,
    network: Option<v1::Network>,
    console: Console,
    /// The recovery key, only if this run created it.
    recovery_key: Option<String>,
}

pub async fn setup(session: &Session<'_>, args: SetupArgs) -> Result<(), Failure> {
    let mut problems = Problems::default();
    let host = Host::find(&args.host, session.output, &mut problems)?;
    check_is_first(&host)?;
    let services = Services::detect(&host.layout);
    check_host(&host, &services, &ROLES, &mut problems);
    let storage = problems.check(choose_storage(session, &host, args.storage.as_deref()));
    let context_name = problems.check(admin::context_name(session, &host));
    problems.check(network::check_subnet(args.subnet, host.address));
    let lun = lun::request(&args, &host.layout)?;
    if lun.is_some() || !args.host.ceph_disk.is_empty() {
        session.refuse_detach("the setup continues after its tasks", "omit --detach")?;
    } else if !args.host.erase.is_empty() {
        return Err(Failure::usage("--erase needs --ceph-disk or --lun")
            .remedy("give the same device twice"));
    }
    if !args.host.ceph_disk.is_empty() {
        ceph::check(&host, &args.host, args.ceph_network, &mut problems);
    }
    problems.into_result()?;

    let plan = Plan {
        args,
        lun,
        storage: storage.unwrap_or_default(),
        context_name: context_name.unwrap_or_default(),
        is_finished: host.is_finished(&ROLES),
    };
    let mut interrupt = Interrupt::listen(session.global.timeout)?;
    let mut run = Run::new(session, &host, services);
    let outcome = interrupt.guard(carry_out(&mut run, &plan)).await;
    let ready = run.finish(outcome).await?;
    show(&run, &plan, &ready)
}

fn check_is_first(host: &Host) -> Result<(), Failure> {
    match host.controller.as_ref().or(host.agent.as_ref()) {
        Some(member) if !member.bootstrap => Err(conflict(
            format!("this host has joined the cluster {} as {}", member.cluster_name, member.name),
            format!("to check it and start its services, run `{}`", host.layout.command("join")),
        )),
        _ => Ok(()),
    }
}

fn choose_storage(
    session: &Session<'_>,
    host: &Host,
    given: Option<&Path>,
) -> Result<PathBuf, Failure> {
    let given = given.map(|path| absolute("--storage", path)).transpose()?;
    if let Some(member) = &host.controller {
        return same_storage(member, given);
    }
    let path = given.clone().unwrap_or_else(|| host.layout.default_storage());
    if given.is_some() || path.exists() {
        check_new_storage(&path).map_err(|error| member_failure(&error))?;
    }
    if let StorageClass::Unproven { fs_type } = storage_class(nearest_existing(&path))? {
        let problem =
            format!("{} is on {fs_type}, whose locks are not known to be safe", path.display());
        if given.is_none() {
            return Err(conflict(
                problem,
                "give a --storage on ext4, XFS, btrfs, ZFS, NFSv4 or CephFS",
            ));
        }
        session.output.warning(&format!("{problem}, so VMs need `--arbiter lease`."));
    }
    Ok(path)
}

/// Refuses a `--storage` that is not this host's storage. The storage may have moved since `member.toml` was written,
/// so any directory that is marked with this cluster's ID is accepted too.
fn same_storage(member: &MemberConfig, given: Option<PathBuf>) -> Result<PathBuf, Failure> {
    let is_ours = |path: &Path| storage_owner(path).is_ok_and(|it| it == Some(member.cluster_id));
    match given {
        Some(path) if path != member.storage && !is_ours(&path) => Err(conflict(
            format!("this host is already set up with another storage than {}", path.display()),
            "omit --storage; to change the storage, run `bell storage move default --to DIR`",
        )),
        _ => Ok(member.storage.clone()),
    }
}

async fn carry_out(run: &mut Run<'_>, plan: &Plan) -> Result<Ready, Failure> {
    let adds_ceph = !plan.args.host.ceph_disk.is_empty();
    run.begin(plan.is_finished, adds_ceph)?;
    let controller = match &run.host.controller {
        Some(controller) => controller.clone(),
        None => create_cluster(run, plan)?,
    };
    let context = admin::ensure_context(run, &plan.context_name, &controller)?;
    let open = || Cluster::open(&plan.context_name, &context, None);
    let cluster = open()?;
    run.start(Controller).await?;
    if plan.is_finished {
        run.start(Agent).await?;
        // Keep the services running after a failure. The controller may be waiting for other controllers, and stopping
        // it would keep them from forming a quorum.
        run.keep();
    }
    let mut status =
        run.wait(Controller, async || serving(&cluster, plan.is_finished).await).await?;
    run.await_storage(Path::new(&status.storage), controller.cluster_id, false).await?;
    let agent = match &run.host.agent {
        Some(agent) => agent.clone(),
        None => add_node(run, &cluster).await?,
    };
    run.start(Agent).await?;
    let node = run.wait(Agent, async || online(&cluster, &agent, plan.is_finished).await).await?;
    if adds_ceph {
        if plan.is_finished {
            ceph::check_is_on_ceph(&run.host.layout, &status.storage)?;
        }
        status.storage = ceph::create(run, &cluster, &plan.args, &status.storage).await?;
    }
    if let Some(request) = &plan.lun {
        status.storage =
            lun::create(run, &cluster, request, &status.storage, plan.is_finished).await?;
    }
    let is_supported = status.cluster_version >= VERSION_NEEDED;
    if is_supported && !plan.is_finished {
        set_policy(&cluster, status.cluster_version).await?;
    }
    let network = if is_supported && !plan.args.no_network {
        ensure_network(run, plan, &node, status.cluster_version, open).await?
    } else {
        None
    };
    let console = if is_supported {
        console::prepare(&cluster, controller.id.0, !plan.is_finished).await?
    } else {
        Console::default()
    };
    // Replace the recovery key in every run until the setup has finished, because an interrupted run may have created a
    // key without showing it.
    let recovery_key = if is_supported && !plan.is_finished {
        Some(recovery::create_key(&cluster, true).await?)
    } else {
        None
    };
    Ok(Ready { controller, context, storage: status.storage, network, console, recovery_key })
}

/// Enables the settings that every new cluster should have. They are off by default only so that existing clusters keep
/// their behaviour.
async fn set_policy(cluster: &Cluster, version: u32) -> Result<(), Failure> {
    let request = v1::SetClusterRequest {
        return_after_drain: Some(true),
        enforce_rules: Some(true),
        thin_checkpoints: if version >= THIN_VERSION { Some(true) } else { None },
        host_shutdown: Some("migrate-or-save".into()),
        ..Default::default()
    };
    let set =
        cluster.act("change the cluster's settings", &Subject::Cluster, async |mut client| {
            client.set_cluster(request.clone()).await
        });
    set.await.map(drop)
}

fn create_cluster(run: &mut Run<'_>, plan: &Plan) -> Result<MemberConfig, Failure> {
    let Run { session, host, .. } = *run;
    session.output.note(&format!("Creating the cluster on {} at {}", host.name, host.address));
    if plan.args.storage.is_none() {
        run.create_dirs(&plan.storage, 0o700)?;
    }
    run.will_create(STORAGE_DIRS.map(|name| plan.storage.join(name)));
    let file = session.contexts()?;
    run.create_dirs(file.dir(), 0o700)?;
    let report = init_cluster(InitOptions {
        data_dir: host.layout.data_dir(Controller),
        cluster_name: CLUSTER_NAME.to_owned(),
        name: host.name.clone(),
        address: host.address,
        ports: Ports::default(),
        storage: plan.storage.clone(),
        context_dir: file.dir().to_owned(),
        admin_name: ADMIN_NAME.to_owned(),
    })
    .map_err(|error| member_failure(&error))?;
    for path in [plan.storage.join(STORAGE_MARK), report.admin.dir, report.data_dir] {
        run.record(Made::Path(path));
    }
    Ok(report.config)
}

/// Checks that the cluster answers and has the required version. A host that is already set up is exempt from the
/// version check, because its cluster may be kept at an older version.
async fn serving(cluster: &Cluster, is_finished: bool) -> Result<v1::ClusterStatus, NotReady> {
    let status = cluster_status(cluster).await.map_err(NotReady::Request)?;
    if is_finished || status.cluster_version >= VERSION_NEEDED {
        Ok(status)
    } else {
        Err(NotReady::OldClusterVersion { needed: VERSION_NEEDED })
    }
}

async fn add_node(run: &mut Run<'_>, cluster: &Cluster) -> Result<MemberConfig, Failure> {
    let host = run.host;
    // An earlier run was killed after the cluster had admitted the node, and before its key was saved.
    let is_leftover = |node: &v1::Node| node.name == host.name && node.phase == "joining";
    if node::all(cluster).await?.iter().any(is_leftover) {
        let request =
            v1::RemoveMemberRequest { role: Agent.to_string(), member: host.name.clone() };
        cluster
            .act("remove the unfinished node", &Subject::Cluster, async |mut client| {
                client.remove_member(request.clone()).await
            })
            .await?;
    }
    let token = create_token(cluster, "agent", TOKEN_TTL).await?.token;
    let data_dir = host.layout.data_dir(Agent);
    let options = JoinOptions {
        token,
        data_dir: data_dir.clone(),
        name: host.name.clone(),
        role: Agent,
        address: host.address,
        ports: Ports::default(),
    };
    let agent = bellwether_member::join(options).await.map_err(|error| member_failure(&error))?;
    match host.controller {
        None => run.record(Made::Path(data_dir)),
        // The cluster existed before this run and now knows the node, so the steps so far must not be undone.
        Some(_) => run.keep(),
    }
    Ok(agent)
}

async fn online(
    cluster: &Cluster,
    agent: &MemberConfig,
    is_finished: bool,
) -> Result<v1::Node, NotReady> {
    // Also connect to the agent, because the node's phase could be stale, from before a restart.
    let address = agent.agent_addr();
    TcpStream::connect(address).await.map_err(|error| NotReady::Unreachable { address, error })?;
    let nodes = node::all(cluster).await.map_err(NotReady::Request)?;
    let node = nodes.into_iter().find(|node| node.id == agent.id.0);
    let node = node.ok_or(NotReady::NodeRemoved)?;
    let is_up = matches!(node.phase.as_str(), "online" | "draining" | "maintenance");
    if !is_up || node.heard_ms_ago.is_none() {
        return Err(NotReady::NodeDown { phase: node.phase });
    }
    if is_finished || !node.capabilities.is_empty() {
        Ok(node)
    } else {
        Err(NotReady::NoCapabilities)
    }
}

async fn ensure_network(
    run: &mut Run<'_>,
    plan: &Plan,
    node: &v1::Node,
    cluster_version: u32,
    open: impl Fn() -> Result<Cluster, Failure>,
) -> Result<Option<v1::Network>, Failure> {
    let cluster = open()?;
    let output = run.session.output;
    if !plan.is_finished
        && let Some(obstacle) = network::obstacle(node, cluster_version)
    {
        output.warning(&obstacle);
        return Ok(None);
    }
    let mut network = network::find(&cluster).await?;
    if network.is_some() || plan.is_finished {
        network::check_unchanged(network.as_ref(), plan.args.subnet)?;
    } else {
        output.note("Creating the network `default`");
        run.record(Made::Network(open()?));
        network = Some(network::create(&cluster, plan.args.subnet, cluster_version).await?);
        if network.as_ref().is_some_and(|it| !it.filter_addresses) {
            output.warning(
                "The network `default` has no address filter, which needs cluster version 4. Once the cluster has \
                 that, run `bell network filter-addresses default on`.",
            );
        }
    }
    for problem in network.iter().flat_map(|network| &network.problems) {
        output.warning(&format!("The network `default` does not work on {problem}"));
    }
    Ok(network)
}

fn show(run: &Run<'_>, plan: &Plan, ready: &Ready) -> Result<(), Failure> {
    let Ready { controller, context, storage, network, console, recovery_key } = ready;
    let output = run.session.output;
    let file = run.session.contexts()?;
    let sudo = if admin::sudo_user().is_some() { "sudo " } else { "" };
    let bell = format!("{sudo}bell {}", cluster_options(run.session.global));
    let next = [
        format!("{bell}image import FILE_OR_URL --name debian"),
        format!(
            "{bell}vm create web --image debian --disk-size 20G --ssh-key ~/.ssh/id_ed25519.pub --start"
        ),
    ];
    let json = json!({
        "cluster_id": controller.cluster_id.to_string(), "cluster_name": controller.cluster_name,
        "name": controller.name, "address": controller.address, "dir": run.host.layout.base,
        "storage": storage, "subnet": network.as_ref().map(|network| &network.subnet),
        "services": run.services.kind(), "identity": context.identity,
        "context": plan.context_name, "config": file.path(), "changed": !plan.is_finished,
        "next": next, "web_url": console.url, "user": console.password.as_ref().map(|_| ADMIN_NAME),
        "password": console.password, "recovery_key": recovery_key,
    });
    output.result(&json, || {
        let state = if plan.is_finished { "was already set up, and is" } else { "is" };
        let key = recovery_key
            .as_ref()
            .map(|key| format!("  recovery key   {key}\n\n{}\n", recovery::KEY_ADVICE));
        let network =
            network.as_ref().map(|it| format!("  network        default, {}\n", it.subnet));
        format!(
            "{} {state} running at {}.\n  storage        {}\n{}  administrator  {}\n{}{}\n\
             Create a VM from a cloud image:\n  {}",
            controller.name,
            controller.address,
            Escaped(storage),
            network.unwrap_or_default(),
            Escaped(context.identity.display()),
            console.describe(&bell),
            key.unwrap_or_default(),
            next.join("\n  "),
        )
    })?;
    let advice =
        [run.services.advice("setup", &ROLES), admin::sudo_advice(&context.identity, controller)];
    advice.into_iter().flatten().for_each(|text| output.note(&format!("\n{text}")));
    Ok(())
}
