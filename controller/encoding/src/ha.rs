//! Maps the suspensions of failover to the messages of `ha.proto`.

use bellwether_core::fencing::ha::{Ha, HaChange, Suspension};
use bellwether_types::VmId;

use crate::{Convert, DecodeError, pb};

message!(Suspension => Suspension { since, until, by });
pair!((VmId, Suspension) => VmSuspension { vm, suspension });
oneof!(HaChange => HaChange in ha_change {
    Suspend { vm, duration_ms, by },
    Resume { vm, by },
    Expire { vm, until },
});

impl Convert<pb::Ha> for Ha {
    fn to_wire(&self) -> pb::Ha {
        pb::Ha { cluster: self.cluster.to_wire(), vms: Vec::from_iter(self.vms.clone()).to_wire() }
    }

    fn from_wire(wire: pb::Ha) -> Result<Self, DecodeError> {
        let vms = Vec::<(VmId, Suspension)>::from_wire(wire.vms)?.into_iter().collect();
        Ok(Self { cluster: Convert::from_wire(wire.cluster)?, vms })
    }
}
required!(Ha => pb::Ha);

#[cfg(test)]
mod tests {
    use bellwether_core::{State, version};

    use super::*;
    use crate::{decode_state, encode_state};

    #[test]
    fn suspensions_are_kept_in_commands_and_snapshots() {
        for vm in [None, Some(VmId::MIN)] {
            for change in [
                HaChange::Suspend { vm, duration_ms: 5_000, by: "ann".into() },
                HaChange::Resume { vm, by: "ann".into() },
                HaChange::Expire { vm, until: 7 },
            ] {
                let wire: pb::HaChange = change.to_wire();
                assert_eq!(HaChange::from_wire(wire).unwrap(), change);
            }
        }
        let suspension = Suspension { since: 1, until: 2, by: "ann".into() };
        let ha = Ha { cluster: Some(suspension.clone()), vms: [(VmId::MIN, suspension)].into() };
        let state = State { version: version::MAINTENANCE, ha, ..State::default() };
        let (encoding, bytes) = encode_state(&state);
        assert_eq!(decode_state(encoding, &bytes).unwrap(), state);
    }
}
