//! The reports of Ceph and the nodes at one time.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{BootId, NodeId};

/// Ceph stops writing when a disk is this full.
const FULL_PERCENT: u64 = 95;
/// Ceph refuses a monitor that is more releases ahead of the oldest one.
const RELEASES_AHEAD_MAX: u64 = 2;
pub const DATA_POOL: &str = "bellwether-data";
pub const METADATA_POOL: &str = "bellwether-metadata";

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Osd {
    pub id: u32,
    pub uuid: String,
    /// `None` until it has started.
    pub node: Option<NodeId>,
    pub is_up: bool,
    pub is_in: bool,
    /// The epoch of the OSD map in which it last came up; 0 if it never has.
    pub up_from: u64,
    /// Its CRUSH weight, as bytes. It is 0 while the OSD is being emptied.
    pub weight_bytes: u64,
}

impl Osd {
    /// Whether it is down, though it has run and Ceph still counts on it.
    pub fn is_missing(&self) -> bool {
        !self.is_up && self.up_from > 0 && self.weight_bytes > 0
    }

    pub fn takes_data(&self) -> bool {
        self.is_up && self.is_in && self.weight_bytes > 0
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Pool {
    pub copies: u32,
    /// With fewer copies than this, I/O stops.
    pub copies_min: u32,
}

/// The worst state of any placement group.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Data {
    Complete,
    LacksCopies,
    /// No manager has statistics.
    #[default]
    Unknown,
    Inactive,
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Snapshot {
    pub monitors: BTreeSet<NodeId>,
    pub quorum: BTreeSet<NodeId>,
    pub osds: Vec<Osd>,
    /// The file system's pools, and the manager's.
    pub pools: BTreeMap<String, Pool>,
    /// The number of placement groups that the data pool has, or is getting.
    pub groups: u32,
    /// Whether the file system exists, and has our settings.
    pub has_file_system: bool,
    pub has_active_mds: bool,
    /// Whether a new MDS waits for clients to reconnect.
    pub is_reconnecting: bool,
    /// The nodes with an active or standby MDS.
    pub mds: BTreeSet<NodeId>,
    /// Whether the file system lacks the flag that lets a standby MDS follow the active one's journal.
    pub lacks_standby_replay: bool,
    /// The number of different versions among the running MDSs.
    pub mds_versions: usize,
    /// The names of the running daemons' releases, such as `reef`.
    pub releases: BTreeSet<String>,
    /// The name of the oldest release that an OSD may have.
    pub osd_release_min: String,
    /// The number of the oldest release that a monitor may have, such as 18.
    pub monitor_release_min: u64,
    /// The nodes whose data is not rebuilt elsewhere while they are down.
    pub held: BTreeSet<NodeId>,
    pub data: Data,
    /// The codes of Ceph's health checks that fail.
    pub checks: BTreeSet<String>,
    /// Whether one of those checks means damage, or that a daemon is about to stop.
    pub has_error: bool,
    pub used_bytes: u64,
    pub free_bytes: u64,
    /// The copies of objects, and those that are missing or in the wrong place.
    pub objects: u64,
    pub objects_to_move: u64,
    pub rebuild_bytes_per_s: u64,
}

/// Why a host's release of Ceph cannot work with the cluster's.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReleaseMismatch {
    #[error(
        "Ceph {installed} is installed, but the cluster needs {cluster} or later; upgrade the packages"
    )]
    TooOld { installed: u64, cluster: u64 },
    #[error(
        "Ceph {installed} is installed, which is too new for the cluster's {cluster}; upgrade the other hosts first"
    )]
    TooNew { installed: u64, cluster: u64 },
}

impl Snapshot {
    /// The copies and the minimum of the file system's weaker pool.
    pub fn redundancy(&self) -> Pool {
        let [a, b] =
            [DATA_POOL, METADATA_POOL].map(|it| self.pools.get(it).copied().unwrap_or_default());
        Pool { copies: a.copies.min(b.copies), copies_min: a.copies_min.max(b.copies_min) }
    }

    /// The size of each host, counting only some of its OSDs.
    pub fn host_bytes(&self, counts: impl Fn(&Osd) -> bool) -> BTreeMap<NodeId, u64> {
        let mut hosts = BTreeMap::new();
        for (node, osd) in
            self.osds.iter().filter(|it| counts(it)).filter_map(|it| Some((it.node?, it)))
        {
            *hosts.entry(node).or_default() += osd.weight_bytes;
        }
        hosts
    }

    /// The space for more data. Ceph's own estimate is too high if the hosts differ in size.
    pub fn room_bytes(&self) -> u64 {
        let hosts =
            Vec::from_iter(self.host_bytes(|it| it.is_in && it.weight_bytes > 0).into_values());
        let copies = self.redundancy().copies.min(hosts.len() as u32);
        let fits = super::removal::usable_bytes(hosts, copies) / 100 * FULL_PERCENT;
        self.free_bytes.min(fits.saturating_sub(self.used_bytes))
    }

    /// The number of copies that the working disks allow.
    pub fn possible_copies(&self) -> u32 {
        super::COPIES_MAX.min(self.host_bytes(Osd::takes_data).len() as u32)
    }

    /// The nodes for which a new MDS may be waiting. Its predecessor's host had a monitor.
    pub fn awaited(&self) -> BTreeSet<NodeId> {
        if !self.is_reconnecting {
            return BTreeSet::new();
        }
        self.monitors.difference(&self.quorum).copied().collect()
    }

    /// Checks that the daemons of a node's packages can join.
    pub fn check_release(&self, report: &HostReport) -> Result<(), ReleaseMismatch> {
        let Some(installed) = report.release.map(u64::from) else { return Ok(()) };
        let cluster = self.monitor_release_min;
        if installed < cluster {
            return Err(ReleaseMismatch::TooOld { installed, cluster });
        }
        if installed > cluster + RELEASES_AHEAD_MAX {
            return Err(ReleaseMismatch::TooNew { installed, cluster });
        }
        Ok(())
    }

    pub fn rebuilt_percent(&self) -> Option<u32> {
        if self.objects_to_move == 0 {
            return None;
        }
        let done = self.objects.saturating_sub(self.objects_to_move);
        let percent = (done * 100).checked_div(self.objects)?;
        Some(percent as u32)
    }
}

/// The report of an online node.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct HostReport {
    /// The call has timed out or its connection has failed, and only `problems` is set. A refusal is an answer.
    pub is_unanswered: bool,
    pub address: String,
    pub can_run_monitor: bool,
    /// The number of the release that its packages have, if known.
    pub release: Option<u32>,
    pub has_disks: bool,
    /// Whether its agent connects with the node's own key.
    pub has_own_key: bool,
    /// Whether it has its own key, and no mount with the shared one.
    pub has_left_shared_key: bool,
    /// The node's boot, if it has mounted the file system.
    pub mounted_in: Option<BootId>,
    pub problems: Vec<String>,
    /// The nodes that have not answered its probes for long.
    pub unseen: Vec<NodeId>,
}

pub type Reports = BTreeMap<NodeId, HostReport>;
