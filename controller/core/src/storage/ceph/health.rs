//! The leader's round for managed Ceph: it judges the health, and plans what to commit and to order.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{BootId, NodeId};

use super::plan::{self, Order};
use super::snapshot::{Data, Osd, Pool, Reports, Snapshot};
use super::{CephCondition, CephHost, Health, ManagedChange};
use crate::state::State;
use crate::version;

/// Ceph's statistics lag behind its maps. They count once the maps have been unchanged for this long.
const SETTLE_MS: u64 = 8_000;
/// An outage or a node's problem is announced after this long, because every failover and start causes short ones.
const GRACE_MS: u64 = 15_000;
const PROBLEMS_MAX: usize = 20;
const NO_ANSWER: &str =
    "its monitors do not answer; more than half of them must be up, and their clocks must agree";
const NO_IO: &str = "some data cannot be read or written until a host or disk is back";
const LACKS_COPIES: &str = "some data has too few copies";
const NOT_KNOWN: &str = "it is checking its data after a change";
/// These follow every change of the disks, so they raise no event of their own.
pub(super) const ROUTINE: [&str; 2] = [LACKS_COPIES, NOT_KNOWN];
/// Ceph's health checks that need no line of their own, by the start of their codes.
const COVERED: [&str; 22] = [
    "FS_DEGRADED",
    "FS_WITH_FAILED_MDS",
    "MDS_ALL_DOWN",
    "MDS_INSUFFICIENT_STANDBY",
    "MDS_UP_LESS_THAN_MAX",
    "MGR_DOWN",
    "MON_DOWN",
    "OBJECT_MISPLACED",
    "OSD_DOWN",
    "OSD_FLAGS",
    "OSD_HOST_DOWN",
    "OSD_ROOT_DOWN",
    "PG_AVAILABILITY",
    "PG_DEGRADED",
    "POOL_APP",
    "POOL_BACKFILLFULL",
    "POOL_FULL",
    "POOL_NEARFULL",
    "POOL_NO_REDUNDANCY",
    "POOL_TOO_",
    "TOO_FEW_",
    "MGR_MODULE_DEPENDENCY",
];

fn describe_check(code: &str) -> Option<String> {
    let text = match code {
        _ if COVERED.iter().any(|it| code.starts_with(it)) => return None,
        "OSD_FULL" => "a disk is full, so nothing can be written; add disks or delete data",
        "OSD_NEARFULL" | "OSD_BACKFILLFULL" => "a disk is nearly full; add disks or delete data",
        "PG_BACKFILL_FULL" | "PG_RECOVERY_FULL" => {
            "the rebuild lacks space; add disks or delete data"
        }
        "OSD_SLOW_PING_TIME_BACK" | "OSD_SLOW_PING_TIME_FRONT" => {
            "the storage network has been slow"
        }
        "MON_CLOCK_SKEW" => {
            "the hosts' clocks differ, and a monitor that is a second ahead serves nothing; synchronise them with NTP"
        }
        "MON_DISK_LOW" | "MON_DISK_CRIT" => "the system disk of a monitor's host is low on space",
        "SLOW_OPS" | "MDS_SLOW_METADATA_IO" | "MDS_SLOW_REQUEST" => {
            "some requests have waited for over 30 s"
        }
        _ => return Some(format!("Ceph reports {code}; `ceph health detail` explains it")),
    };
    Some(text.into())
}

/// The memory of one leader between its rounds.
#[derive(Default, Debug)]
pub struct Watch {
    /// The maps as last seen, and since when.
    maps: Option<((Vec<Osd>, Pool), u64)>,
    /// When each outage or problem of a node was first seen.
    pending: BTreeMap<String, u64>,
}

/// The observations of Ceph in one round.
struct Evidence<'a> {
    hosts: &'a [CephHost],
    reports: &'a Reports,
    /// `None` if the monitors did not answer.
    seen: Option<&'a Snapshot>,
}

impl Watch {
    /// `losses` is `Health::losses` from before the nodes were asked. `seen` is `None` if the monitors do not answer.
    pub fn round(
        &mut self,
        state: &State,
        losses: u64,
        reports: &Reports,
        seen: Option<&Snapshot>,
        now: u64,
    ) -> (Option<ManagedChange>, Vec<Order>) {
        let Some(ceph) = &state.ceph else { return (None, Vec::new()) };
        let maps = seen.map(|it| (it.osds.clone(), it.redundancy()));
        let since =
            self.maps.take().filter(|it| Some(&it.0) == maps.as_ref()).map_or(now, |it| it.1);
        self.maps = maps.map(|it| (it, since));
        let is_settled = now.saturating_sub(since) >= SETTLE_MS;

        let reports = &plan::with_releases_checked(reports, seen);
        let hosts = plan::hosts(state, ceph, reports, seen);
        let evidence = Evidence { hosts: &hosts, reports, seen };
        let mut health = self.judge(state, &ceph.health, evidence, now);
        if health.condition == CephCondition::Healthy && !is_settled {
            let old = ceph.health.clone();
            health = if old.condition == CephCondition::Healthy {
                // Until the maps have settled, a new mount counts only for placement.
                let (mounted, unsettled): (Vec<_>, Vec<_>) =
                    health.mounted.into_iter().partition(|it| old.mounted.contains(it));
                if state.version >= version::PLACEMENT_AWAITS_CEPH {
                    health.unconfirmed.extend(unsettled);
                    health.unconfirmed.sort_unstable_by_key(|it| it.0);
                }
                Health {
                    mounted,
                    unconfirmed: health.unconfirmed,
                    serving: &old.serving | &health.serving,
                    copies: old.copies.min(health.copies),
                    needed: &old.needed | &health.needed,
                    ..old
                }
            } else {
                let Health { serving, mounted, unconfirmed, .. } = health;
                Health { serving, mounted, unconfirmed, ..old }
            };
        }
        state.count_lost_ceph_host(&mut health);
        let is_new = ceph.is_new && seen.is_none();
        let has_changed = (is_new, &hosts, &health) != (ceph.is_new, &ceph.hosts, &ceph.health);
        let orders = seen.map(|it| plan::orders(state, it, is_settled)).unwrap_or_default();
        health.losses = losses;
        let change =
            if has_changed { Some(ManagedChange::Note { is_new, hosts, health }) } else { None };
        (change, orders)
    }

    fn judge(&mut self, state: &State, old: &Health, evidence: Evidence<'_>, now: u64) -> Health {
        let Evidence { hosts, reports, seen } = evidence;
        let outage = match seen {
            None => Some(NO_ANSWER),
            Some(it) if it.data == Data::Inactive || !it.has_active_mds => Some(NO_IO),
            Some(_) => None,
        };
        let found = outage.map(str::to_owned).into_iter().chain(host_problems(state, reports));
        self.pending =
            found.map(|it| (it.clone(), self.pending.get(&it).copied().unwrap_or(now))).collect();
        let has_lasted = |(text, at): &(&String, &u64)| {
            now.saturating_sub(**at) >= GRACE_MS || old.problems.contains(text)
        };
        let lasting = Vec::from_iter(self.pending.iter().filter(has_lasted).map(|it| it.0.clone()));

        let mut problems = seen.map(|it| faults(state, it)).unwrap_or_default();
        let condition = match outage {
            Some(_)
                if matches!(
                    old.condition,
                    CephCondition::Starting | CephCondition::Unavailable
                ) =>
            {
                old.condition
            }
            Some(text) if lasting.iter().any(|it| it == text) => CephCondition::Unavailable,
            _ if seen.is_some_and(|it| it.checks.contains("OSD_FULL")) => CephCondition::Full,
            None if problems.is_empty() && !seen.is_some_and(|it| it.has_error) => {
                CephCondition::Healthy
            }
            _ => CephCondition::Degraded,
        };
        problems.extend(BTreeSet::from_iter(
            seen.iter().flat_map(|it| &it.checks).filter_map(|it| describe_check(it)),
        ));
        problems.extend(lasting);
        if condition == CephCondition::Degraded && problems.is_empty() {
            problems.push(NOT_KNOWN.into());
        }
        problems.truncate(PROBLEMS_MAX);

        let mut serving = seen.map_or_else(
            || old.serving.clone(),
            |it| it.host_bytes(|_| true).into_keys().collect(),
        );
        serving.extend(hosts.iter().filter(|it| it.is_monitor).map(|it| it.node));
        serving.extend(reports.iter().filter(|it| it.1.has_disks).map(|it| it.0));
        let whole = if condition == CephCondition::Healthy { seen } else { None };
        Health {
            condition,
            problems,
            copies: seen.map_or(old.copies, |it| it.redundancy().copies),
            mounted: reports
                .iter()
                .filter_map(|(node, it)| Some((*node, it.mounted_in?)))
                .collect(),
            needed: serving
                .iter()
                .copied()
                .filter(|node| whole.is_none_or(|it| needs(it, *node)))
                .collect(),
            serving,
            unconfirmed: silent_mounts(state, old, reports),
            losses: old.losses,
        }
    }
}

/// The last known mounts of the online nodes that have not answered. An unreachable node may have been evicted.
fn silent_mounts(state: &State, old: &Health, reports: &Reports) -> Vec<(NodeId, BootId)> {
    if state.version < version::PLACEMENT_AWAITS_CEPH {
        return Vec::new();
    }
    let is_silent = |node| reports.get(node).is_none_or(|it| it.is_unanswered);
    let silent = state.nodes.values().filter(|it| it.is_online() && is_silent(&it.id));
    silent
        .filter(|it| old.was_last_mounted_on(it))
        .filter_map(|it| Some((it.id, it.boot_id?)))
        .collect()
}

/// Whether a healthy Ceph stops without this node.
fn needs(seen: &Snapshot, node: NodeId) -> bool {
    let others = |all: &BTreeSet<NodeId>| all.iter().filter(|it| **it != node).count();
    let pool = seen.redundancy();
    2 * others(&seen.quorum) <= seen.monitors.len()
        || others(&seen.mds) == 0
        || (pool.copies <= pool.copies_min && seen.osds.iter().any(|it| it.node == Some(node)))
}

/// The daemons and copies that are missing.
fn faults(state: &State, seen: &Snapshot) -> Vec<String> {
    let monitors = seen
        .monitors
        .difference(&seen.quorum)
        .map(|it| format!("the monitor on {} is down", state.node_name(*it)));
    let down = seen.osds.iter().filter(|it| it.is_missing());
    let disks = down.filter_map(|it| {
        let held = if seen.held.contains(&it.node?) {
            ", and is not rebuilt elsewhere until the node is resumed"
        } else {
            ""
        };
        Some(format!("disk osd.{} on {} is down{held}", it.id, state.node_name(it.node?)))
    });
    let data = match seen.data {
        Data::Complete | Data::Inactive => None,
        Data::LacksCopies => Some(LACKS_COPIES),
        Data::Unknown => Some(NOT_KNOWN),
    };
    monitors.chain(disks).chain(data.map(str::to_owned)).collect()
}

fn host_problems(state: &State, reports: &Reports) -> Vec<String> {
    let mut all = Vec::new();
    for (node, report) in reports {
        all.extend(
            report.problems.iter().map(|it| format!("on {}, {it:.400}", state.node_name(*node))),
        );
        all.extend(report.unseen.iter().filter(|it| reports.contains_key(it)).map(|it| {
            format!(
                "{} does not answer on TCP port 7300, so its failover would be slow",
                state.node_name(*it)
            )
        }));
    }
    all
}
