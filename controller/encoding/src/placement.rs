//! Maps the placement policy and the pending migrations of VMs to the messages of `placement.proto`.

use std::collections::BTreeMap;

use bellwether_core::placement::policy::{HostShutdown, Policy, PolicyPatch};
use bellwether_core::placement::returns::{
    Follower, NotReturned, Origin, Placement, PlacementChange,
};
use bellwether_core::saga::direct::Via;
use bellwether_types::VmId;

use crate::{Convert, DecodeError, pb};

/// Converts between a map keyed by VM ID and a list of key-value messages.
macro_rules! by_vm {
    ($value:ty => $wire:ident { $field:ident }) => {
        pair!((VmId, $value) => $wire { vm, $field });

        impl Convert<Vec<pb::$wire>> for BTreeMap<VmId, $value> {
            fn to_wire(&self) -> Vec<pb::$wire> {
                Vec::from_iter(self.clone()).to_wire()
            }

            fn from_wire(wire: Vec<pb::$wire>) -> Result<Self, DecodeError> {
                Ok(Vec::<(VmId, $value)>::from_wire(wire)?.into_iter().collect())
            }
        }
    };
}

enumeration!(HostShutdown { Stop, MigrateOrSave, MigrateOrShutDown });
enumeration!(Via { Storage, Network });
message!(Policy => ClusterPolicy {
    return_after_drain, enforce_rules, balance, balance_threshold_percent, host_shutdown,
    migrate_via, migration_network, thin_checkpoints,
});
message!(PolicyPatch => PolicyPatch {
    return_after_drain, enforce_rules, balance, balance_threshold_percent, host_shutdown,
    migrate_via, migration_network, thin_checkpoints,
});
message!(Placement => Placement { origins, not_returned, progress_at, followers });
by_vm!(Vec<Origin> => OriginsEntry { origins });
message!(Origin => Origin { node, failures, is_automatic });
message!(NotReturned => NotReturned { node, vm, why });
by_vm!(Follower => FollowerEntry { follower });
message!(Follower => Follower { leader, node, since, failures });
oneof!(PlacementChange => PlacementChange in placement_change {
    SetPolicy(patch),
    Resume { node, return_vms },
    GiveUp { vm, node, why },
    Reconfigure { vm, affinity, name, patch, hardware, plug },
    Migrate { request, via },
});

#[cfg(test)]
mod tests {
    use bellwether_core::State;
    use bellwether_types::NodeId;

    use super::*;
    use crate::{decode_state, encode_state};

    #[test]
    fn the_policy_and_pending_migrations_are_kept_in_snapshots() {
        let (vm, node) = (VmId::MIN, NodeId(2));
        let placement = Placement {
            origins: [(vm, vec![Origin { node, failures: 1, is_automatic: true }])].into(),
            not_returned: vec![NotReturned { node, vm, why: "no room".into() }],
            progress_at: 7,
            followers: [(vm, Follower { leader: vm, node, since: 5, failures: 2 })].into(),
        };
        let host_shutdown = HostShutdown::MigrateOrShutDown;
        let policy = Policy {
            enforce_rules: true,
            host_shutdown,
            migrate_via: Via::Network,
            thin_checkpoints: true,
            migration_network: "10.1.0.0/24".parse().ok(),
            ..Policy::default()
        };
        let version = bellwether_core::version::MAINTENANCE;
        let state = State { version, policy, placement, ..State::default() };
        let (encoding, bytes) = encode_state(&state);
        assert_eq!(decode_state(encoding, &bytes).unwrap(), state);
    }
}
