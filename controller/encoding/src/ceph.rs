//! Maps the nodes' Ceph clients to the messages of `ceph.proto`.

use bellwether_core::fencing::eviction::{CephChange, CephClient};

use crate::pb;

message!(CephClient => CephClient { node, boot_id, fsid, id });
oneof!(CephChange => CephChange in ceph_change { Mounted(client), Evicted(client), Gone(client) });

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
