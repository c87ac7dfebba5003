//! The rules for NICs with a trunk.
//!
//! A NIC's own firewall rules and its VM's quarantine apply to tagged frames as well. But a network's rules apply only to
//! the NICs that are on it, so no trunk may carry the VLAN of another network that has rules.

use bellwether_types::vm::NicSpec;

use super::Network;
use super::apply::{all_nics, past_nics};
use crate::command::Rejection;
use crate::state::{State, Vm};
use crate::vm::hardware::HardwareChange;
use crate::vm::hardware::needs::Need;

/// The VLAN of a network that names none, unless the bridge's `vlan_default_pvid` was changed.
const DEFAULT_VLAN: u16 = 1;

impl Network {
    /// Whether the NIC could send and receive this network's frames without passing its rules.
    fn is_bypassed_by(&self, nic: &NicSpec) -> bool {
        if self.firewall.is_empty() || nic.bridge != self.bridge || self.has(nic) {
            return false;
        }
        let vlan = if self.vlan == 0 { DEFAULT_VLAN } else { self.vlan };
        nic.trunk().is_some_and(|trunk| trunk.contains(vlan))
    }
}

impl State {
    /// Refuses a VM with a trunk that would bypass a network's firewall rules.
    pub(super) fn check_trunks(&self, vm: &Vm) -> Result<(), Rejection> {
        for (mac, nic) in all_nics(vm) {
            let mut networks = self.catalog.networks.iter();
            if let Some((name, _)) = networks.find(|(_, network)| network.is_bypassed_by(&nic)) {
                return Err(Rejection::conflict(format!(
                    "the trunk of NIC {mac} would bypass the firewall rules of network {name}; leave that \
                     network's VLAN out of the trunk, or remove its rules"
                )));
            }
        }
        Ok(())
    }

    /// Refuses a network with firewall rules that a trunk would bypass, now or after a revert to a checkpoint.
    pub(super) fn check_not_bypassed(&self, name: &str, new: &Network) -> Result<(), Rejection> {
        if new.firewall.is_empty() {
            return Ok(());
        }
        for vm in self.vms.values() {
            let mut nics = all_nics(vm).into_iter().chain(past_nics(vm));
            if let Some((mac, _)) = nics.find(|(_, nic)| new.is_bypassed_by(nic)) {
                return Err(Rejection::conflict(format!(
                    "NIC {mac} of VM {}, or of one of its checkpoints, has a trunk that would bypass the \
                     firewall rules of network {name}; remove that network's VLAN from the trunk first",
                    vm.spec.name
                )));
            }
        }
        Ok(())
    }

    /// Refuses to give a VM that is up another trunk while one of its nodes is of an earlier release. Placement ignores
    /// pending changes, so that node might be the one that hotplugs the NIC.
    pub(crate) fn check_can_plug_trunks(
        &self,
        vm: &Vm,
        changes: &[HardwareChange],
    ) -> Result<(), Rejection> {
        let is_new = |change: &HardwareChange| change.has_trunk() && !vm.changes.contains(change);
        if self.is_off(vm) || !changes.iter().any(is_new) {
            return Ok(());
        }
        let mut nodes = self.compute_nodes().filter(|node| node.boot_id.is_some());
        match nodes.find(|node| vm.spec.may_run_on(node.id) && !Need::Trunk.is_met_by(node)) {
            Some(node) => Err(Rejection::conflict(format!(
                "VM {} may run on {}, which has no trunk NICs; upgrade that node, or stop the VM first",
                vm.spec.name, node.name
            ))),
            None => Ok(()),
        }
    }
}
