//! `bell join`: adds this host to a cluster.
//!
//! The host has no administrator identity, so it cannot ask the cluster whether its services are up. Instead, the agent
//! counts as up once its storage heartbeat changes, and the controller once a request through it reaches the leader.

use bellwether_member::MemberRole::{Agent, Controller};
use bellwether_member::{JoinOptions, MemberConfig, MemberRole, OtherRole, Ports};
use bellwether_pki::{IdentityFiles, ServerIdentity, client_config, connect_channel};
use bellwether_proto::v1;
use serde_json::json;
use tonic::Code;

use super::checks::{Problems, check_cluster_storage, check_host};
use super::host::Host;
use super::not_ready::NotReady;
use super::run::{Interrupt, Run};
use super::services::Services;
use super::ticket::{self, CONTROLLERS_WANTED, Ticket};
use super::{ceph, conflict};
use crate::args::JoinArgs;
use crate::commands::Session;
use crate::commands::cluster::member_failure;
use crate::exit::{Exit, Failure};

pub async fn join(session: &Session<'_>, args: JoinArgs) -> Result<(), Failure> {
    let ticket = args.token.as_deref().map(Ticket::read).transpose()?;
    let mut problems = Problems::default();
    let mut host = Host::find(&args.host, session.output, &mut problems)?;
    let uses_ceph = check_ceph(&host, ticket.as_ref(), &args, &mut problems)?;
    host.is_witness |= args.witness;
    check_is_not_first(&host)?;
    let roles = ticket::roles(&host, ticket.as_ref(), &args)?;
    let services = Services::detect(&host.layout);
    check_host(&host, &services, &roles, &mut problems);
    if let Some(ticket) = &ticket {
        check_ticket(ticket, &host, &roles, &mut problems).await;
    }
    problems.into_result()?;

    let mut interrupt = Interrupt::listen(session.global.timeout)?;
    let mut run = Run::new(session, &host, services);
    let mut members = Vec::new();
    let outcome = async {
        run.begin(host.is_finished(&roles), uses_ceph)?;
        if uses_ceph {
            run.will_create([host.layout.ceph_dir().path().to_owned()]);
            ceph::prepare(&host.layout, args.witness)?;
        }
        carry_out(&mut run, &mut interrupt, ticket.as_ref(), &roles, &mut members).await?;
        interrupt.guard(ceph::add_disks(&mut run, &args.host)).await
    }
    .await;
    run.finish(outcome).await.map_err(|failure| {
        if members.is_empty() { failure } else { with_how_to_finish(failure) }
    })?;
    show(&run, &roles, &members)
}

/// Checks what managed Ceph needs, and returns whether the cluster has it.
fn check_ceph(
    host: &Host,
    ticket: Option<&Ticket>,
    args: &JoinArgs,
    problems: &mut Problems,
) -> Result<bool, Failure> {
    if args.host.ceph_disk.is_empty() && !args.host.erase.is_empty() {
        return Err(
            Failure::usage("--erase needs --ceph-disk").remedy("give the same device twice")
        );
    }
    let offered = ticket.and_then(|it| it.host_token.as_ref()?.ceph);
    let uses_ceph = offered.is_some() || host.layout.ceph_dir().path().exists();
    if args.witness && host.agent.is_some() && !host.is_witness {
        return Err(conflict("this host has already joined as an ordinary node", "omit --witness"));
    }
    if host.is_witness && !args.host.ceph_disk.is_empty() {
        return Err(conflict("this host is a witness, which stores no data", "omit --ceph-disk"));
    }
    if uses_ceph {
        ceph::check_joining(host, &args.host)?;
        ceph::check(host, &args.host, offered.and_then(|it| it.network), problems);
    } else if args.witness || !args.host.ceph_disk.is_empty() {
        return Err(conflict(
            "--ceph-disk and --witness need a token of a cluster with managed Ceph",
            "create Ceph with `bell storage ceph add-disk`, and then a token without --role",
        ));
    }
    Ok(uses_ceph)
}

fn check_is_not_first(host: &Host) -> Result<(), Failure> {
    match host.controller.as_ref().filter(|member| member.bootstrap) {
        None => Ok(()),
        Some(member) => Err(conflict(
            format!("this host, {}, is the first host of a cluster", member.name),
            format!(
                "use the token on the new host; to complete or start this one, run `{}`",
                host.layout.command("setup")
            ),
        )),
    }
}

async fn check_ticket(ticket: &Ticket, host: &Host, roles: &[MemberRole], problems: &mut Problems) {
    problems.check(ticket.check_same_cluster(host));
    if let Some(token) = ticket.host_token.as_ref().filter(|it| {
        host.agent.is_none() && !it.has_default_on_lun && !it.ceph.is_some_and(|it| it.has_default)
    }) {
        problems.check(check_cluster_storage(&token.storage, token.cluster));
    }
    if roles.iter().any(|role| host.member(*role).is_none()) {
        problems.check(ticket.check_reachable(host).await);
    }
}

/// Joins and starts the agent first, then the controller. The cluster may count a controller as a voter as soon as it
/// has joined, and may have no quorum until that controller runs. So the controller joins only when the agent is up,
/// and starts right afterwards.
///
/// Only the waits can be interrupted. An interrupted join could lose a certificate that the cluster has issued but this
/// host has not saved.
async fn carry_out(
    run: &mut Run<'_>,
    interrupt: &mut Interrupt,
    ticket: Option<&Ticket>,
    roles: &[MemberRole],
    members: &mut Vec<MemberConfig>,
) -> Result<(), Failure> {
    let host = run.host;

    if host.controller.is_some() {
        start_controller(run).await?;
    }
    if host.is_finished(roles) && host.agent.is_some() {
        // Keep the agent running even if this run fails. After a cluster-wide outage, the agent may only be waiting for
        // the other hosts to come back.
        run.start(Agent).await?;
        run.keep();
    }
    for &role in roles {
        let member = match host.member(role) {
            Some(member) => member.clone(),
            None => become_member(run, ticket, role, roles).await?,
        };
        members.push(member.clone());
        match role {
            Agent => {
                let token = ticket.and_then(|it| it.host_token.as_ref());
                let is_lun = token.is_some_and(|it| it.has_default_on_lun);
                interrupt.guard(serve_agent(run, &member, is_lun)).await?
            }
            Controller => {
                start_controller(run).await?;
                interrupt.guard(wait_for_controller(run, &member)).await?;
            }
        }
    }
    Ok(())
}

async fn become_member(
    run: &mut Run<'_>,
    ticket: Option<&Ticket>,
    role: MemberRole,
    roles: &[MemberRole],
) -> Result<MemberConfig, Failure> {
    let host = run.host;
    run.session.output.note(&format!("Joining as {role} {} at {}", host.name, host.address));
    let options = JoinOptions {
        token: ticket.and_then(|ticket| ticket.token(role)).unwrap_or_default().to_owned(),
        data_dir: host.layout.data_dir(role),
        name: host.name.clone(),
        role,
        address: host.address,
        ports: Ports::default(),
    };
    let other = match role {
        Agent if roles.contains(&Controller) && host.controller.is_none() => {
            OtherRole::ControllerFollows
        }
        Controller if roles.contains(&Agent) || host.agent.is_some() => {
            OtherRole::Agent(host.layout.data_dir(Agent))
        }
        _ => OtherRole::None,
    };
    let joined = bellwether_member::join_host(options, other);
    let member = joined.await.map_err(|error| member_failure(&error))?;
    run.keep();
    Ok(member)
}

async fn serve_agent(run: &mut Run<'_>, agent: &MemberConfig, is_lun: bool) -> Result<(), Failure> {
    // Check the storage here too, because `check_ticket` can check it only with a host token. A token made with
    // `--role` does not name the storage.
    run.await_storage(&agent.storage, agent.cluster_id, is_lun).await?;
    let path = agent.storage.join("heartbeats").join(agent.id.to_string());
    let before = std::fs::read(&path).unwrap_or_default();
    run.start(Agent).await?;
    run.wait(Agent, async || match std::fs::read(&path) {
        Ok(heartbeat) if heartbeat != before => Ok(()),
        _ => Err(NotReady::NoHeartbeat),
    })
    .await
}

/// Starts the controller. It is not stopped if a later step of `bell join` fails, because the cluster's quorum may
/// depend on it.
async fn start_controller(run: &mut Run<'_>) -> Result<(), Failure> {
    run.start(Controller).await?;
    run.keep();
    Ok(())
}

async fn wait_for_controller(run: &mut Run<'_>, controller: &MemberConfig) -> Result<(), Failure> {
    let unusable = |reason: String| Failure::new(Exit::Refused, reason);
    let files = IdentityFiles::load(&run.host.layout.data_dir(Controller))
        .map_err(|error| unusable(error.to_string()))?;
    let tls = client_config(&files).map_err(|error| unusable(error.to_string()))?;
    run.wait(Controller, async || {
        let server = ServerIdentity::Controller(controller.id.0);
        let mut client = v1::admin_client::AdminClient::new(connect_channel(
            controller.api_addr(),
            tls.clone(),
            server,
        ));
        // "Permission denied" counts as success. Only a leader with a quorum gets far enough to reject a caller for not
        // being an administrator.
        match client.get_cluster_status(v1::ClusterStatusRequest {}).await {
            Err(status) if status.code() != Code::PermissionDenied => {
                Err(NotReady::Controller(status))
            }
            _ => Ok(()),
        }
    })
    .await
}

fn with_how_to_finish(failure: Failure) -> Failure {
    let again = "This host keeps its identity in the cluster; run the same command again to finish";
    let remedy = failure.remedy.as_ref().map_or(again.to_owned(), |it| format!("{it}. {again}"));
    failure.remedy(remedy)
}

fn show(run: &Run<'_>, roles: &[MemberRole], members: &[MemberConfig]) -> Result<(), Failure> {
    let host = run.host;
    let output = run.session.output;
    let Some(member) = members.last() else { return Ok(()) };
    let is_changed = !host.is_finished(roles);
    let json = json!({
        "cluster_id": member.cluster_id.to_string(), "cluster_name": member.cluster_name,
        "name": host.name, "address": host.address, "dir": host.layout.base, "roles": roles,
        "storage": member.storage, "services": run.services.kind(), "changed": is_changed,
    });
    output.result(&json, || {
        let node = if host.is_witness { "a witness" } else { "a node" };
        let noun = |role: &MemberRole| if *role == Agent { node } else { "a controller" };
        let nouns: Vec<_> = roles.iter().map(noun).collect();
        let verb = if is_changed { "has joined" } else { "had already joined" };
        let name = &host.name;
        let cluster = &member.cluster_name;
        format!("{name} {verb} the cluster {cluster}, and is running as {}.", nouns.join(" and "))
    })?;
    if is_changed && member.role == Controller && member.controllers.len() < CONTROLLERS_WANTED {
        output.warning(
            "The cluster has two controllers, and needs both. Join a third host, so that it \
             survives the failure of one.",
        );
    }
    if let Some(first) = member.controllers.first().filter(|first| first.name != host.name) {
        output.note(&format!(
            "This host has no administrator identity. Run `bell node list` and other commands where \
             the cluster was set up, such as on {}.",
            first.name
        ));
    }
    if let Some(advice) = run.services.advice("join", roles) {
        output.note(&format!("\n{advice}"));
    }
    Ok(())
}
