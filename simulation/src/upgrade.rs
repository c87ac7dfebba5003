//! Upgrades and rollbacks of hosts, and the checks of the cluster version.

use std::collections::BTreeSet;
use std::rc::Rc;

use bellwether_core::version::{self, Support};
use bellwether_types::capability::{
    ADDRESS_FILTER, FAULT_TOLERANCE, IDENTITY, MOVED_CHECKPOINT, NETWORKS, PAUSED_START, STANDBY,
    STATE_DISK_FILES, THIN_CHECKPOINTS, THIN_FILES,
};

use crate::kernel::{HostId, MS};
use crate::net::Address;
use crate::raft::Applied;
use crate::world::{Shared, World};
use crate::{controller, faults};

/// A host gets another release, and its controller is restarted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Install {
    pub at_ms: u64,
    pub host: u64,
    /// The highest cluster version that the release supports.
    pub version: u32,
}

pub fn plan(world: &Shared) {
    for install in world.cluster.installs.iter().copied() {
        let there = Rc::clone(world);
        world.kernel.at(world.opened_at.get() + install.at_ms * MS, move |_| {
            let Install { host, version, .. } = install;
            there.say("admin", format!("n{host} gets a release of cluster version {version}"));
            there.installed.borrow_mut().insert(host, version);
            controller::kill(&there, host);
            faults::start_controller(&there, host);
        });
    }
}

impl World {
    fn installed_on(&self, host: u64) -> u32 {
        // The first release cannot fence by ownership, so a cluster that uses ownership begins with the latest release.
        let is_new = self.cluster.ownership_nodes > 0 || self.cluster.is_latest;
        let is_new = is_new && self.cluster.installs.is_empty();
        let initial = if is_new { version::LATEST } else { version::FIRST };
        self.installed.borrow().get(&host).copied().unwrap_or(initial)
    }

    /// The cluster versions that the controllers support, as the leader would learn them from those it can reach now.
    pub fn support(&self, leader: u64) -> Support {
        let answers = |id: &u64| self.net.can_reach(HostId(leader), Address::Controller(*id));
        (1..=self.cluster.controllers)
            .filter(answers)
            .map(|id| (id, self.installed_on(id)))
            .collect()
    }

    pub fn capabilities_of(&self, host: u64) -> BTreeSet<String> {
        let is_new = self.installed_on(host) > version::FIRST;
        [STATE_DISK_FILES, PAUSED_START, NETWORKS, MOVED_CHECKPOINT, STANDBY, FAULT_TOLERANCE]
            .into_iter()
            .chain([ADDRESS_FILTER, THIN_CHECKPOINTS, THIN_FILES])
            .chain(self.identities.borrow().is_some().then_some(IDENTITY))
            .chain(crate::pc::capabilities(&self.cluster, host).iter().copied())
            .filter(|_| is_new)
            .map(String::from)
            .collect()
    }

    /// Checks that no controller is left with a log that its release cannot read.
    pub fn check_version(&self, applied: &Applied<'_>) {
        let command = applied.entry.command.as_ref();
        let needed = command.map_or(version::FIRST, |it| it.change.min_version());
        let version = applied.after.version;
        let too_old = (1..=self.cluster.controllers).find(|id| self.installed_on(*id) < version);
        let mut oracle = self.oracle.borrow_mut();
        if let Some(id) = too_old {
            oracle.fail(format!(
                "2: the cluster has version {version}, which c{id} does not support"
            ));
        }
        if needed > version {
            oracle.fail(format!("2: a command of version {needed} was committed at {version}"));
        }
    }
}
