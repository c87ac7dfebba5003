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
    let earlier = all_in(chosen);
    let mut later = all_in(newest);
    later.retain(|id, _| !earlier.contains_key(id));
    later
}

/// The quarantines that a point records. Descriptions that cannot be read are skipped.
fn all_in(point: &v1::ReplicaPoint) -> Quarantines {
    let mut quarantines = Quarantines::new();
    for vm in &point.vms {
        if let Ok(described) = Described::of(vm)
            && let Ok(Some(quarantine)) = record::quarantine(&described.record)
        {
            quarantines.insert(described.id, quarantine);
        }
    }
    quarantines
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
