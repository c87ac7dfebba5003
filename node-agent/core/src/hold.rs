//! Tracks how long an isolated node must not hand its VMs over, because failover is suspended.
//!
//! An isolated node cannot ask the leader, so every renewal's reply carries the remaining time, and the node counts it
//! down on its own clock.

use std::collections::BTreeMap;

use bellwether_types::VmId;

use crate::lease::Stamp;

/// For how much longer failover is suspended, as reported in the reply to the last lease renewal.
#[derive(Clone, Debug, Default)]
pub struct HandoverHold {
    pub received_at: Stamp,
    /// The remaining time of the suspension that applies to all VMs.
    pub all_ms: u64,
    pub vms_ms: BTreeMap<VmId, u64>,
}

impl HandoverHold {
    pub fn covers(&self, vm: VmId, now: Stamp) -> bool {
        let hold_ms = self.vms_ms.get(&vm).map_or(self.all_ms, |own| self.all_ms.max(*own));
        now.since(&self.received_at) / 1_000_000 < hold_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longer_of_global_and_per_vm_hold_applies_until_it_expires() {
        let at = |s: u64| Stamp { boot_ns: s * 1_000_000_000, raw_ns: s * 1_000_000_000 };
        let vm = VmId::MIN;
        assert!(!HandoverHold::default().covers(vm, at(0)));
        let mut hold =
            HandoverHold { received_at: at(100), all_ms: 5_000, vms_ms: BTreeMap::new() };
        assert!(hold.covers(vm, at(104)) && !hold.covers(vm, at(105)));
        hold.vms_ms.insert(vm, 9_000);
        assert!(hold.covers(vm, at(108)) && !hold.covers(vm, at(109)));
    }
}
