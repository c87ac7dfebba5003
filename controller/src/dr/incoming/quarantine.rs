//! Keeps a VM quarantined when it fails over to a recovery point from before the quarantine, because that point may
//! contain whatever caused the quarantine.

use std::collections::BTreeMap;

use bellwether_core::vm::profile::Quarantine;
use bellwether_proto::v1;
use bellwether_types::VmId;
use prost::Message;

use super::described::Described;
use crate::backup::record;

pub(super) type Quarantines = BTreeMap<VmId, Quarantine>;

/// The quarantines that are in the newest point but not in the chosen point.
pub(super) fn later(chosen: &v1::ReplicaPoint, newest: &v1::ReplicaPoint) -> Quarantines {
    let all = |point: &v1::ReplicaPoint| -> Quarantines {
        let described = point.vms.iter().filter_map(|vm| Described::of(vm).ok());
        described.filter_map(|vm| Some((vm.id, record::quarantine(&vm.record).ok()??))).collect()
    };
    let (earlier, mut later) = (all(chosen), all(newest));
    later.retain(|id, _| !earlier.contains_key(id));
    later
}

/// Marks the VMs that `quarantines` lists as quarantined, in their descriptions in a recovery point.
pub(super) fn add(point: &mut v1::ReplicaPoint, quarantines: &Quarantines) {
    for vm in &mut point.vms {
        if let Ok(Described { id, mut record, .. }) = Described::of(vm)
            && let Some(quarantine) = quarantines.get(&id)
        {
            record::add_quarantine(&mut record, quarantine);
            vm.description = record.encode_to_vec();
        }
    }
}
