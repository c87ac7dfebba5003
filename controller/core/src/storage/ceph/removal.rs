//! The removal of disks, or of a whole host, from managed Ceph.
//!
//! ```text
//!   weight 0 --> fewer copies, only if allowed --> Ceph moves the data --> safe to destroy --> erase --> purge
//!   for a host, then: another node gets a monitor --> this one's is removed
//! ```

use std::collections::BTreeSet;

use bellwether_types::NodeId;
use bellwether_types::ceph::STORAGE;
use bellwether_types::size::describe;

use super::MONITORS_WANTED;
use super::plan::{Order, next_monitor, with_releases_checked};
use super::snapshot::{Osd, Reports, Snapshot};
use crate::state::State;

/// Ceph warns when a disk is fuller than this, and soon afterwards moves no more data to it.
const FILL_PERCENT_MAX: u64 = 85;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Removal {
    pub node: NodeId,
    /// The UUIDs of the OSDs.
    pub osds: BTreeSet<String>,
    pub is_whole_host: bool,
    pub may_reduce: bool,
}

/// How much data fits on hosts of these sizes, with each copy on another host.
pub(super) fn usable_bytes(mut hosts: Vec<u64>, copies: u32) -> u64 {
    hosts.sort_unstable_by(|a, b| b.cmp(a));
    let without_largest =
        |count: u32| hosts.iter().skip(count as usize).sum::<u64>() / u64::from(copies - count);
    (0..copies).map(without_largest).min().unwrap_or(0)
}

/// Why Ceph cannot do without the disks of a [`Removal`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RemovalRefusal {
    #[error("Ceph would have no disk left; add another one first")]
    NoDiskLeft,
    #[error(
        "the number of copies would fall from {from} to {to}; add a disk first, or give --reduce-redundancy"
    )]
    FewerCopies { from: u32, to: u32 },
    #[error(
        "other disks are down, so this one's data has nowhere to go; replace or remove those first"
    )]
    OtherDisksDown,
    #[error(
        "Ceph stores {}, and the other disks have room for only {}; add a disk first",
        describe(*.used_bytes),
        describe(*.room_bytes)
    )]
    NoRoom { used_bytes: u64, room_bytes: u64 },
    #[error("Ceph would have no monitor left; join another host first")]
    NoMonitorLeft,
    #[error(
        "too few monitors would be left to survive a host's failure; join another host or a witness first, or give \
         --reduce-redundancy"
    )]
    TooFewMonitors,
}

impl Removal {
    pub fn osds_in<'a>(&self, seen: &'a Snapshot) -> impl Iterator<Item = &'a Osd> {
        seen.osds.iter().filter(|it| self.osds.contains(&it.uuid))
    }

    /// The exclusive target of a task that replaces the disk. Ceph gives up a dead disk only when all data has its
    /// copies, so the replacements of dead disks must not wait for each other. They leave each host with a disk.
    pub fn target_of_replacement(&self, seen: &Snapshot) -> String {
        match self.osds_in(seen).find(|it| !it.is_up) {
            Some(dead) => format!("{STORAGE} (osd.{})", dead.id),
            None => STORAGE.into(),
        }
    }

    /// Describes why the removal waits while Ceph still needs the disks.
    pub fn describe_wait(&self, seen: &Snapshot) -> String {
        let mut text = match seen.rebuilt_percent() {
            Some(percent) => format!("moving data: {percent}% is in place"),
            None => "waiting until Ceph no longer needs the disk".into(),
        };
        let other = seen.osds.iter().find(|it| it.is_missing() && !self.osds.contains(&it.uuid));
        if let Some(other) = other {
            text = format!(
                "{text}; osd.{} is down, so bring it back or run `bell storage ceph replace-disk` for it meanwhile",
                other.id
            );
        }
        text
    }

    /// The sizes of the hosts afterwards. Disks that are down count, so that an outage never lowers the redundancy.
    fn hosts_left(&self, seen: &Snapshot) -> Vec<u64> {
        seen.host_bytes(|it| it.weight_bytes > 0 && !self.osds.contains(&it.uuid))
            .into_values()
            .collect()
    }

    /// Refuses a removal that cannot finish, or that would lower the redundancy without permission.
    pub fn check(
        &self,
        state: &State,
        reports: &Reports,
        seen: &Snapshot,
    ) -> Result<(), RemovalRefusal> {
        let hosts = self.hosts_left(seen);
        let has = seen.redundancy().copies;
        let copies = has.min(hosts.len() as u32);
        if hosts.is_empty() && self.osds_in(seen).any(|it| it.up_from > 0) {
            return Err(RemovalRefusal::NoDiskLeft);
        }
        if copies < has && !self.may_reduce {
            return Err(RemovalRefusal::FewerCopies { from: has, to: copies });
        }
        let working = seen.host_bytes(|it| it.takes_data() && !self.osds.contains(&it.uuid)).len();
        if working < copies as usize && self.osds_in(seen).any(|it| it.is_up) {
            return Err(RemovalRefusal::OtherDisksDown);
        }
        let fits = usable_bytes(hosts, copies) / 100 * FILL_PERCENT_MAX;
        if seen.used_bytes > fits {
            return Err(RemovalRefusal::NoRoom { used_bytes: seen.used_bytes, room_bytes: fits });
        }
        let reports = &with_releases_checked(reports, Some(seen));
        let has_successor =
            state.ceph.as_ref().and_then(|it| next_monitor(state, it, reports)).is_some();
        match self.other_monitors(seen).map(|count| count + usize::from(has_successor)) {
            Some(0) => Err(RemovalRefusal::NoMonitorLeft),
            Some(count) if count < MONITORS_WANTED && !self.may_reduce => {
                Err(RemovalRefusal::TooFewMonitors)
            }
            _ => Ok(()),
        }
    }

    /// The number of other monitors, if one is to be removed.
    fn other_monitors(&self, seen: &Snapshot) -> Option<usize> {
        if !self.is_whole_host || !seen.monitors.contains(&self.node) {
            return None;
        }
        Some(seen.monitors.len() - 1)
    }

    /// The orders that make Ceph empty the disks.
    pub fn emptying(&self, seen: &Snapshot) -> Vec<Order> {
        let weights = self
            .osds_in(seen)
            .filter(|it| it.weight_bytes > 0)
            .map(|it| Order::SetWeight { osd: it.id, bytes: 0 });
        let copies = self.hosts_left(seen).len() as u32;
        let pools =
            seen.pools.iter().filter(|(_, it)| self.may_reduce && (1..it.copies).contains(&copies));
        weights
            .chain(pools.map(|(name, _)| Order::SetCopies { pool: name.clone(), copies }))
            .collect()
    }

    /// The order that removes the host's monitor, if there is one, or what it waits for.
    pub fn monitor(&self, seen: &Snapshot) -> Result<Option<Order>, &'static str> {
        let Some(others) = self.other_monitors(seen) else { return Ok(None) };
        let elsewhere = |all: &BTreeSet<NodeId>| all.iter().filter(|it| **it != self.node).count();
        if (others < MONITORS_WANTED && !self.may_reduce) || 2 * elsewhere(&seen.quorum) <= others {
            return Err("waiting for the monitors of other nodes");
        }
        if elsewhere(&seen.mds) == 0 {
            return Err("waiting for a metadata server on another node");
        }
        Ok(Some(Order::RemoveMonitor(self.node)))
    }
}

#[cfg(test)]
mod tests {
    use super::usable_bytes;

    #[test]
    fn a_large_host_holds_only_one_copy() {
        assert_eq!(usable_bytes(vec![10, 100, 10], 3), 10);
        assert_eq!(usable_bytes(vec![10, 100, 10], 2), 20);
        assert_eq!(usable_bytes(vec![30, 30, 30, 30], 3), 40);
        assert_eq!(usable_bytes(vec![30, 30], 3), 0);
    }
}
