//! Checks of managed Ceph for maintenance, shutdowns and failover.

use std::path::Path;

use bellwether_types::NodeId;

use super::{CephCondition, Health};
use crate::state::{Node, Place, State, Vm};
use crate::version;

/// The length of a stripe of a large file (ADR 0058).
const STRIPE_BYTES: u64 = 2 << 30;

/// Why Ceph could stop if a host went down.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CephRisk {
    #[error("{summary}")]
    Unhealthy { summary: String },
    #[error("Ceph stops without {node}; it needs three hosts, or two and a witness")]
    HostNeeded { node: String },
    #[error("{node} runs Ceph too, and is in maintenance; run `bell node resume {node}` first")]
    OtherHostDrained { node: String },
}

impl Health {
    /// Whether a node has mounted Ceph in its present boot.
    fn is_mounted_on(&self, node: &Node) -> bool {
        node.boot_id.is_some_and(|boot| self.mounted.contains(&(node.id, boot)))
    }

    /// Whether a node had Ceph mounted when it last answered in its present boot.
    pub(crate) fn was_last_mounted_on(&self, node: &Node) -> bool {
        self.is_mounted_on(node)
            || node.boot_id.is_some_and(|boot| self.unconfirmed.contains(&(node.id, boot)))
    }
}

impl State {
    fn ceph_health(&self) -> Option<&Health> {
        self.ceph.as_ref().map(|it| &it.health)
    }

    pub fn is_on_ceph(&self, path: &Path) -> bool {
        self.ceph.as_ref().is_some_and(|it| path.starts_with(&it.path))
    }

    /// Whether a revert of a disk to a copy must replace the disk's file. A file keeps its stripes when it shrinks, and
    /// Ceph extends one that is shorter than a stripe after the loss of its host.
    pub fn revert_needs_new_file(&self, disk: &Path, copy: &Path) -> bool {
        let (Some(now), Some(then)) = (self.volume_at(disk), self.volume_at(copy)) else {
            return false;
        };
        self.is_on_ceph(disk) && shrinks_below_a_stripe(now.bytes, then.bytes)
    }

    pub fn is_default_on_ceph(&self) -> bool {
        self.cluster.as_ref().is_some_and(|it| self.is_on_ceph(&it.storage))
    }

    pub fn uses_ceph(&self, vm: &Vm) -> bool {
        self.is_default_on_ceph() || vm.spec.disks.iter().any(|it| self.is_on_ceph(&it.path))
    }

    /// All nodes except the witnesses.
    pub fn compute_nodes(&self) -> impl Iterator<Item = &Node> + Clone {
        self.nodes.values().filter(|it| !it.is_witness())
    }

    /// Whether a node has a disk or a monitor of Ceph.
    pub fn serves_ceph(&self, node: NodeId) -> bool {
        self.ceph_health().is_some_and(|it| it.serving.contains(&node))
    }

    /// Whether a node is online, and has mounted Ceph in its present boot.
    pub fn has_ceph(&self, node: NodeId) -> bool {
        let node = self.nodes.get(&node).filter(|it| it.is_online());
        self.ceph_health().zip(node).is_some_and(|(it, node)| it.is_mounted_on(node))
    }

    /// Ceph's health, if only the nodes that have mounted it may get a VM.
    ///
    /// A failover tries the others too. After a power cut, the first node to mount would otherwise get all VMs.
    pub(crate) fn ceph_to_place(&self, vm: &Vm) -> Option<&Health> {
        let is_failover = matches!(vm.place, Place::Revoked(_));
        if self.version < version::PLACEMENT_AWAITS_CEPH || is_failover || !self.uses_ceph(vm) {
            return None;
        }
        self.ceph_health()
    }

    /// Whether a VM's start must wait for Ceph: on `node` if that is given, and otherwise on any node.
    pub(crate) fn awaits_ceph(&self, vm: &Vm, node: Option<NodeId>) -> bool {
        let is_ready = |it: &Health| {
            let mut nodes = it.mounted.iter().map(|it| it.0);
            it.condition.serves()
                && nodes.any(|it| node.is_none_or(|node| node == it) && self.has_ceph(it))
        };
        self.uses_ceph(vm) && !self.ceph_health().is_some_and(is_ready)
    }

    /// The cause and the remedy, if a VM needs managed Ceph and that is full.
    pub fn full_ceph(&self, vm: &Vm) -> Option<&'static str> {
        let is_full = self.ceph_health().is_some_and(|it| it.condition == CephCondition::Full);
        if !is_full || !self.uses_ceph(vm) {
            return None;
        }
        Some("Ceph is full; add disks, or delete data")
    }

    /// The health to show and to rely on. The last round's verdict counts only if no host has gone down since.
    pub fn current_ceph_health(&self) -> Option<Health> {
        let mut health = self.ceph_health()?.clone();
        if let Some(node) = health.serving.iter().copied().find(|it| !self.has_ceph(*it)) {
            self.degrade_for_absence(&mut health, node);
        }
        Some(health)
    }

    /// Lowers a healthy verdict to degraded, because this host is absent.
    pub(super) fn degrade_for_absence(&self, health: &mut Health, node: NodeId) {
        if health.condition == CephCondition::Healthy {
            let name = self.node_name(node);
            health.problems.insert(0, format!("{name} is not online, or has not mounted Ceph yet"));
            health.condition = CephCondition::Degraded;
            health.needed = health.serving.clone();
        }
    }

    /// Checks that Ceph has all its copies and daemons.
    pub(crate) fn check_ceph_whole(&self) -> Result<(), CephRisk> {
        if let Some(health) = self.current_ceph_health()
            && health.condition != CephCondition::Healthy
        {
            return Err(CephRisk::Unhealthy { summary: health.summary() });
        }
        Ok(())
    }

    /// A warning about moving data to a storage on a Ceph that cannot lose a host.
    pub fn ceph_warning(&self, storage: &str) -> Option<String> {
        self.storage(storage).ok().filter(|it| self.is_on_ceph(&it.path))?;
        let health = self.current_ceph_health().filter(|it| !it.tolerates_host_loss())?;
        Some(format!(
            "storage {storage} cannot lose a host now. Redundancy: {}",
            health.redundancy()
        ))
    }

    /// Checks that Ceph's I/O would continue without a node's host.
    pub fn check_ceph_survives(&self, node: NodeId) -> Result<(), CephRisk> {
        let Some(health) = self.ceph_health() else { return Ok(()) };
        if self.serves_ceph(node) || !health.condition.serves() {
            self.check_ceph_whole()?;
        }
        if health.needed.contains(&node) {
            return Err(CephRisk::HostNeeded { node: self.node_name(node) });
        }
        Ok(())
    }

    fn runs_vms_on_ceph(&self) -> bool {
        self.vms.values().any(|vm| vm.place.runner().is_some() && self.uses_ceph(vm))
    }

    /// Checks that a host may go down for maintenance. A Ceph that is too small for that may stop if no VM needs it.
    pub(crate) fn check_ceph_spares(&self, node: NodeId) -> Result<(), CephRisk> {
        if !self.serves_ceph(node) {
            return Ok(());
        }
        if !self.runs_vms_on_ceph() {
            return self.check_ceph_whole();
        }
        // A drained host may be switched off at any time. The maintenance's own comes back before the next one goes.
        let own = self.maintenance.as_ref().and_then(|it| it.drained);
        self.check_none_drained(|it| it != node && Some(it) != own)?;
        self.check_ceph_survives(node)
    }

    fn check_none_drained(&self, counts: impl Fn(NodeId) -> bool) -> Result<(), CephRisk> {
        match self.nodes.values().find(|it| it.cordoned && counts(it.id) && self.serves_ceph(it.id))
        {
            Some(other) => Err(CephRisk::OtherHostDrained { node: other.name.clone() }),
            None => Ok(()),
        }
    }

    /// Checks a drain, after which an operator expects that the host can be switched off.
    pub fn check_ceph_drain(&self, node: NodeId) -> Result<(), CephRisk> {
        let is_in_service = self.nodes.get(&node).is_some_and(|it| it.is_online() && !it.cordoned);
        if !(is_in_service && self.serves_ceph(node) && self.runs_vms_on_ceph()) {
            return Ok(());
        }
        self.check_none_drained(|_| true)?;
        self.check_ceph_survives(node)
    }
}

fn shrinks_below_a_stripe(from_bytes: u64, to_bytes: u64) -> bool {
    from_bytes >= STRIPE_BYTES && to_bytes < STRIPE_BYTES
}

#[cfg(test)]
mod tests {
    use super::shrinks_below_a_stripe;

    #[test]
    fn only_a_revert_to_less_than_a_stripe_needs_a_new_file() {
        assert!(shrinks_below_a_stripe(16 << 30, 1 << 30));
        assert!(shrinks_below_a_stripe(4 << 30, 1 << 30), "it may have been larger before");
        assert!(!shrinks_below_a_stripe(16 << 30, 2 << 30));
        assert!(!shrinks_below_a_stripe(1 << 30, 1 << 29));
    }
}
