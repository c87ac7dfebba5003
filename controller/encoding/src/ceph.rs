//! Maps the nodes' Ceph clients and managed Ceph to the messages of `ceph.proto`.

use bellwether_core::fencing::eviction::{CephChange, CephClient};
use bellwether_core::storage::ceph::{CephCondition, CephHost, Health, ManagedCeph, ManagedChange};
use bellwether_types::{BootId, NodeId};

use crate::{Convert, pb};

message!(CephClient => CephClient { node, boot_id, fsid, id });
oneof!(CephChange => CephChange in ceph_change { Mounted(client), Evicted(client), Gone(client) });

enumeration!(CephCondition { Starting, Healthy, Degraded, Full, Unavailable });
pair!((NodeId, BootId) => CephMount { node, boot_id });
message!(CephHost => CephHost { node, address, is_monitor });
message!(Health => CephHealth {
    condition, copies, problems, mounted, serving, needed, unconfirmed, losses
});
message!(ManagedCeph => ManagedCeph { fsid, keys, path, network, is_new, hosts, retired, health });
oneof!(ManagedChange => ManagedCephChange in managed_ceph_change {
    Create { fsid, keys, path, network },
    Note { is_new, hosts, health },
    Retire { node, is_retired },
});

#[cfg(test)]
mod tests {
    use bellwether_core::State;
    use bellwether_types::{BootId, NodeId};

    use super::*;
    use crate::{Convert, decode_state, encode_state};

    #[test]
    fn clients_are_kept_in_commands_and_snapshots() {
        let client = CephClient { node: NodeId(2), boot_id: BootId::MIN, fsid: "f".into(), id: 7 };
        for change in [CephChange::Mounted, CephChange::Evicted, CephChange::Gone] {
            let change = change(client.clone());
            let wire: pb::CephChange = change.to_wire();
            assert_eq!(CephChange::from_wire(wire).unwrap(), change);
        }
        let version = bellwether_core::version::STORAGE_FENCING;
        let state = State { version, ceph_clients: [client].into(), ..State::default() };
        let (encoding, bytes) = encode_state(&state);
        assert_eq!(decode_state(encoding, &bytes).unwrap(), state);
    }
}
