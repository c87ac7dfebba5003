//! RPCs for the cluster status and for join tokens.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::incidents::Incident;
use bellwether_core::placement::planner::reserve_warnings;
use bellwether_core::placement::returns::PlacementChange;
use bellwether_core::placement::topology::{DomainKind, TopologyChange};
use bellwether_core::{Member, State};
use bellwether_member::{CephOffer, HostToken};
use bellwether_pki::JoinToken;
use bellwether_proto::v1;
use bellwether_raft::RaftStatus;
use bellwether_types::{MemberRole, VmState};

use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::base::error::{Error, not_started};
use crate::base::view;
use crate::scope::{Requester, Scope};
use crate::vms::placement::checked_policy;

/// The longest lifetime of a join token: a week.
const TOKEN_TTL_S_MAX: u64 = 7 * 24 * 3_600;

/// The status of each controller, as the leader sees it.
pub fn controllers(
    controller: &Controller,
    state: &State,
    status: &RaftStatus,
) -> Vec<v1::ControllerStatus> {
    let since = controller
        .observed()
        .leader_timing
        .as_ref()
        .map(|leader_timing| leader_timing.leading_since);
    let leading_ms = since.map_or(0, |since| controller.clock.now_ms().saturating_sub(since));
    let suspect_after_ms = controller.timing.suspect_after_ms;
    let releases = controller.raft.releases(None);
    let seen = |member: &Member| {
        let release = releases.get(&member.id);
        let labels = state.topology.of(&member.name);
        let itself = member.id == status.node_id;
        let last_seen_ago = if itself {
            Some(Duration::ZERO)
        } else {
            status.last_seen_ago.get(&member.id).copied()
        };
        let heard_ms_ago =
            last_seen_ago.map(|ago| u64::try_from(ago.as_millis()).unwrap_or(u64::MAX));
        v1::ControllerStatus {
            member: Some(view::member(member)),
            leader: status.leader.as_ref().is_some_and(|(id, _)| *id == member.id),
            voter: status.voters.contains_key(&member.id),
            matched: if itself {
                status.last_log.unwrap_or(0)
            } else {
                status.replicated.get(&member.id).copied().flatten().unwrap_or(0)
            },
            heard_ms_ago,
            silent: is_silent(heard_ms_ago, leading_ms, suspect_after_ms),
            release: release.map(|it| it.name.clone()).unwrap_or_default(),
            max_cluster_version: release.map_or(0, |it| it.max_cluster_version),
            site: labels.site.clone(),
            rack: labels.rack.clone(),
            web_url: state.auth.web_urls.get(&member.id).cloned().unwrap_or_default(),
        }
    };
    state.controllers.values().map(seen).collect()
}

fn node_releases(state: &State) -> BTreeMap<String, v1::NodeNames> {
    let mut releases = BTreeMap::<String, v1::NodeNames>::new();
    for node in state.nodes.values().filter(|node| !node.version.is_empty()) {
        releases.entry(node.version.clone()).or_default().nodes.push(node.name.clone());
    }
    releases
}

/// Whether a controller counts as unreachable. For one that has never answered this leader, the silence is counted from
/// the election.
fn is_silent(heard_ms_ago: Option<u64>, leading_ms: u64, suspect_after_ms: u64) -> bool {
    heard_ms_ago.unwrap_or(leading_ms) > suspect_after_ms
}

pub async fn get_cluster_status(
    controller: &Controller,
    _: &Requester,
    _: v1::ClusterStatusRequest,
) -> Result<v1::ClusterStatus, Error> {
    Ok(cluster_status(controller))
}

pub fn cluster_status(controller: &Controller) -> v1::ClusterStatus {
    let incidents = crate::incidents::list(controller, &Scope::unlimited(), Incident::is_open);
    let state = controller.state();
    let status = controller.raft.status();
    let running = {
        let observed = controller.observed();
        let seen = state.vms.values().map(|vm| view::seen_state(&state, &observed, vm).0);
        seen.filter(|seen| *seen == VmState::Running).count()
    };
    v1::ClusterStatus {
        cluster_id: controller.member.cluster_id.to_string(),
        name: controller.member.cluster_name.clone(),
        storage: crate::base::agents::storage(&state),
        leader: status.leader.as_ref().map_or(0, |(id, _)| *id),
        term: status.term,
        last_applied: status.last_applied.unwrap_or(0),
        controllers: controllers(controller, &state, &status),
        nodes_online: state.nodes.values().filter(|node| node.is_online()).count() as u64,
        nodes_total: state.nodes.len() as u64,
        vms_running: running as u64,
        vms_total: state.vms.len() as u64,
        settings: Some(v1::ClusterSettings {
            reserve_domain: state.topology.reserve.map_or("none", DomainKind::as_str).into(),
            ..crate::vms::placement::settings(&state)
        }),
        cluster_version: state.version,
        recovery: Some(crate::recovery::status(&state)),
        node_releases: node_releases(&state),
        failover_suspensions: view::suspensions(&state),
        shutdown: crate::maintenance::shutdown::status(&state),
        warnings: Vec::new(),
        incidents,
    }
}

pub async fn create_join_token(
    controller: &Controller,
    _: &Requester,
    request: v1::CreateJoinTokenRequest,
) -> Result<v1::CreateJoinTokenReply, Error> {
    let for_host = request.role == "host";
    let role =
        if for_host { Some(MemberRole::Agent) } else { MemberRole::from_word(&request.role) };
    let Some(role) = role else {
        return Err(Error::invalid(format!(
            "`{}` is not a role that can join; give controller or agent, or host for both",
            request.role
        )));
    };
    if request.ttl_s == 0 || request.ttl_s > TOKEN_TTL_S_MAX {
        return Err(Error::invalid(format!(
            "the lifetime of a join token must be 1 to {TOKEN_TTL_S_MAX} seconds, not {}",
            request.ttl_s
        )));
    }
    let ports = join_ports(controller);
    if ports.is_empty() {
        return Err(not_started("the cluster is still being initialised"));
    }
    let token = JoinToken::generate(role.into(), controller.ca_pin(), ports)
        .map_err(|error| Error::internal(format!("create a join token: {error}")))?;
    let text = |role: MemberRole| {
        let text = JoinToken { role: role.into(), ..token.clone() }.to_text();
        text.map(|text| text.to_string()).map_err(|error| Error::internal(error.to_string()))
    };
    let expires_at = controller.clock.now_ms() + request.ttl_s * 1_000;
    let hash = *token.secret_hash().as_bytes();
    let (change, controller_token) = if for_host {
        (Change::CreateHostToken { hash, expires_at }, text(MemberRole::Controller)?)
    } else {
        (Change::CreateToken { hash, role, expires_at }, String::new())
    };
    let token = text(role)?;
    commit(controller, change).await?;
    let state = controller.state();
    let storage = std::path::PathBuf::from(crate::base::agents::storage(&state));
    let host = HostToken {
        cluster: controller.member.cluster_id,
        controllers: state.controllers.len(),
        ceph: state.ceph.as_ref().map(|it| CephOffer {
            has_default: storage.starts_with(&it.path),
            network: it.network,
        }),
        has_default_on_lun: state.default_lun().is_some(),
        storage,
        agent_token: token.clone(),
        controller_token: controller_token.clone(),
    };
    let host_token = if for_host { host.to_text() } else { String::new() };
    Ok(v1::CreateJoinTokenReply { token, expires_at_ms: expires_at, controller_token, host_token })
}

/// The addresses at which a new member can join, the leader's first.
fn join_ports(controller: &Controller) -> Vec<SocketAddr> {
    let state = controller.state();
    let own = controller.member.id.0;
    let mut members: Vec<&Member> = state.controllers.values().collect();
    members.sort_by_key(|member| (member.id != own, member.id));
    let addr = |member: &&Member| {
        let ip = member.address.parse().ok()?;
        Some(SocketAddr::new(ip, member.ports.join))
    };
    members.iter().filter_map(addr).collect()
}

pub fn domain_kind(word: &str) -> Result<Option<DomainKind>, Error> {
    match word {
        "none" => Ok(None),
        "site" => Ok(Some(DomainKind::Site)),
        "rack" => Ok(Some(DomainKind::Rack)),
        _ => Err(Error::invalid(format!(
            "`{word}` is not a failure domain; give site, rack or none"
        ))
        .with_field("reserve_domain")),
    }
}

pub async fn set_cluster(
    controller: &Controller,
    _: &Requester,
    request: v1::SetClusterRequest,
) -> Result<v1::ClusterStatus, Error> {
    let reserve = request.reserve_domain.as_deref().map(domain_kind).transpose()?;
    let policy = checked_policy(controller, &request)?;
    let patch = request.into();
    let change = match reserve {
        Some(kind) => Change::Topology(TopologyChange::Reserve { kind, patch }),
        None => Change::SetCluster { patch },
    };
    commit(controller, change).await?;
    if let Some(patch) = policy {
        commit(controller, Change::Placement(PlacementChange::SetPolicy(patch))).await?;
    }
    let warnings = reserve_warnings(&controller.state());
    Ok(v1::ClusterStatus { warnings, ..cluster_status(controller) })
}

#[cfg(test)]
mod tests {
    use super::is_silent;

    #[test]
    fn a_controller_is_silent_only_after_it_has_had_time_to_answer() {
        assert!(!is_silent(Some(200), 60_000, 1_500));
        assert!(is_silent(Some(1_501), 60_000, 1_500));
        assert!(!is_silent(None, 300, 1_500), "this leader has just begun");
        assert!(is_silent(None, 60_000, 1_500));
    }
}
