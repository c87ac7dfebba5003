//! Chooses the monitors, and the commands that bring Ceph to its wanted state. Nothing here lowers the redundancy.

use bellwether_types::NodeId;

use super::snapshot::{DATA_POOL, Data, METADATA_POOL, Reports, Snapshot};
use super::{CephCondition, CephHost, MONITORS_WANTED, ManagedCeph};
use crate::state::State;

/// The placement groups of a new data pool.
pub const GROUPS_MIN: u32 = 32;
/// With three copies, an OSD then holds 30 to 60 groups, which leaves room for the removal of most disks.
const GROUPS_PER_OSD: u32 = 20;

/// A change of Ceph. Each can be repeated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Order {
    CreatePool(&'static str),
    SetCopies {
        pool: String,
        copies: u32,
    },
    CreateFileSystem,
    /// Sets the number of the data pool's placement groups.
    SetGroups(u32),
    /// Sets or clears `noout` for a host.
    Hold {
        node: NodeId,
        is_held: bool,
    },
    SetWeight {
        osd: u32,
        bytes: u64,
    },
    SetStandbyReplay(bool),
    /// Ends an upgrade, by refusing OSDs of a release before this one.
    RequireRelease(String),
    RemoveMonitor(NodeId),
    /// Removes an OSD from Ceph's maps.
    Purge(u32),
}

/// The node that would get the next monitor. The first one goes where the first disk is.
pub(super) fn next_monitor(state: &State, ceph: &ManagedCeph, reports: &Reports) -> Option<NodeId> {
    let is_free = |node: &NodeId| {
        !ceph.retired.contains(node)
            && !ceph.hosts.iter().any(|it| it.node == *node && it.is_monitor)
    };
    let able = reports.iter().filter(|(node, it)| {
        let is_ready = if ceph.is_new { it.has_disks } else { it.mounted_in.is_some() };
        it.can_run_monitor && is_ready && is_free(node)
    });
    let is_witness = |node| state.nodes.get(node).is_some_and(|it| it.is_witness());
    able.min_by_key(|(node, it)| (!it.has_disks, is_witness(*node))).map(|(node, _)| *node)
}

/// The reports, in which a node can run a monitor only if its release is known to fit. A wrong one is a problem.
pub(super) fn with_releases_checked(reports: &Reports, seen: Option<&Snapshot>) -> Reports {
    let mut checked = reports.clone();
    let Some(seen) = seen else { return checked };
    for report in checked.values_mut() {
        // An agent of release 0.3 does not say which Ceph it has.
        report.can_run_monitor &= report.release.is_some();
        if let Err(problem) = seen.check_release(report) {
            report.can_run_monitor = false;
            report.problems.push(problem.to_string());
        }
    }
    checked
}

/// The hosts, with the addresses that they report and the monitors that they should run.
pub(super) fn hosts(
    state: &State,
    ceph: &ManagedCeph,
    reports: &Reports,
    seen: Option<&Snapshot>,
) -> Vec<CephHost> {
    let host = |&node: &NodeId| {
        let old = ceph.hosts.iter().find(|it| it.node == node);
        let was_monitor = old.is_some_and(|it| it.is_monitor);
        let is_monitor = seen.map_or(was_monitor, |it| {
            // An upgrade of the others can end between a monitor's choice and its join. It would then wait forever.
            let cannot_join =
                reports.get(&node).is_some_and(|report| it.check_release(report).is_err());
            it.monitors.contains(&node)
                || (was_monitor && !cannot_join && !ceph.retired.contains(&node))
        });
        // A monitor cannot change its address.
        let reported =
            reports.get(&node).map(|it| &it.address).filter(|it| !it.is_empty() && !was_monitor);
        Some(CephHost {
            node,
            address: reported.or(old.map(|it| &it.address))?.clone(),
            is_monitor,
        })
    };
    let mut hosts = Vec::from_iter(state.nodes.keys().filter_map(host));
    let monitors = Vec::from_iter(
        hosts
            .iter()
            .filter(|it| it.is_monitor && !ceph.retired.contains(&it.node))
            .map(|it| it.node),
    );
    // Add one monitor at a time, because each raises the size of the quorum.
    let may_add = match seen {
        Some(seen) if !ceph.is_new => {
            monitors.len() < MONITORS_WANTED && monitors.iter().all(|it| seen.quorum.contains(it))
        }
        _ => ceph.is_new && monitors.is_empty(),
    };
    // Two monitors need each other, so a second is worth it only beside a copy of the data, or on the way to three.
    let able = reports
        .iter()
        .filter(|(node, it)| it.can_run_monitor && !ceph.retired.contains(node))
        .count();
    let is_useful =
        |node: &NodeId| monitors.len() != 1 || able >= MONITORS_WANTED || reports[node].has_disks;
    let next = next_monitor(state, ceph, reports).filter(|it| may_add && is_useful(it));
    for host in &mut hosts {
        host.is_monitor |= Some(host.node) == next;
    }
    hosts
}

/// `is_settled` says that Ceph's statistics have caught up with its maps.
pub(super) fn orders(state: &State, seen: &Snapshot, is_settled: bool) -> Vec<Order> {
    let possible = seen.possible_copies();
    let mut orders = Vec::new();
    if possible == 0 {
        return orders;
    }
    if !seen.has_file_system {
        let missing =
            [METADATA_POOL, DATA_POOL].into_iter().filter(|it| !seen.pools.contains_key(*it));
        return missing.map(Order::CreatePool).chain([Order::CreateFileSystem]).collect();
    }
    orders.extend(standby_replay(state, seen, is_settled));
    // Add one copy at a time: with three wanted and only one made, I/O would stop.
    let has = seen.redundancy().copies;
    let copies = has + u32::from(has < possible && is_settled && seen.data == Data::Complete);
    for (name, pool) in &seen.pools {
        // The manager creates its pool with three copies, even on a single host.
        let is_managers = ![DATA_POOL, METADATA_POOL].contains(&name.as_str());
        if pool.copies < copies || (is_managers && pool.copies != copies) {
            orders.push(Order::SetCopies { pool: name.clone(), copies });
        }
    }
    // Ceph's autoscaler waits for data, and does not load on Debian 13.
    // Disks that are down count, and groups are merged late, so that a single disk never moves all data twice.
    let osds = seen.osds.iter().filter(|it| it.weight_bytes > 0).count() as u32;
    let groups = 1 << (osds * GROUPS_PER_OSD).max(GROUPS_MIN).ilog2();
    let is_off = groups > seen.groups.max(GROUPS_MIN) || 2 * groups < seen.groups;
    if is_off && is_settled && seen.data == Data::Complete {
        orders.push(Order::SetGroups(groups));
    }
    for node in seen.host_bytes(|_| true).into_keys() {
        let is_held = state.shutdown.cluster.is_some()
            || state.nodes.get(&node).is_some_and(|it| it.cordoned);
        if is_held != seen.held.contains(&node) {
            orders.push(Order::Hold { node, is_held });
        }
    }
    if is_settled {
        orders.extend(finished_upgrade(seen));
    }
    orders
}

/// With standby-replay, Ceph promotes no MDS that has features which the file system lacks. So it is off while the MDSs
/// differ, and in an outage without an active one: all may have been upgraded at once.
fn standby_replay(state: &State, seen: &Snapshot, is_settled: bool) -> Option<Order> {
    if seen.lacks_standby_replay {
        let is_upgraded = seen.mds_versions == 1 && seen.has_active_mds && is_settled;
        return if is_upgraded { Some(Order::SetStandbyReplay(true)) } else { None };
    }
    // An ordinary failover must keep its standby, which Ceph restarts when the flag is cleared.
    let is_stuck =
        !seen.has_active_mds && state.ceph.as_ref()?.health.condition == CephCondition::Unavailable;
    if seen.mds_versions > 1 || is_stuck {
        return Some(Order::SetStandbyReplay(false));
    }
    None
}

/// This cannot be undone, so it waits for every OSD and monitor: one that is down may be older.
fn finished_upgrade(seen: &Snapshot) -> Option<Order> {
    let release = seen.releases.first()?;
    let are_all_up = seen.quorum == seen.monitors && seen.osds.iter().all(|it| it.is_up);
    if !are_all_up || seen.releases.len() > 1 || *release == seen.osd_release_min {
        return None;
    }
    Some(Order::RequireRelease(release.clone()))
}
