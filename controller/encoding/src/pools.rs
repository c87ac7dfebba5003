//! Maps pools to the messages of `pools.proto`.

use bellwether_core::access::pools::{Amounts, Pool, PoolChange, Pools};

use crate::pb;

message!(Pools => Pools { all });
message!(Pool => Pool { description, quota, networks, images, storages });
message!(Amounts => PoolAmounts { vms, vcpus, memory_mib, disk_bytes });
oneof!(PoolChange => PoolChange in pool_change {
    Set { name, pool },
    Delete { name },
    Assign { vm, pool },
    Reserve { path, bytes },
});

#[cfg(test)]
mod tests {
    use bellwether_core::command::Change;
    use bellwether_core::{Command, Outcome, State};
    use bellwether_types::VmId;

    use super::*;
    use crate::{Convert, decode_state, encode_state};

    fn pool() -> Pool {
        let quota = Amounts { vms: 1, vcpus: 2, memory_mib: 3, disk_bytes: 4 };
        Pool { description: "tests".into(), quota, ..Pool::default() }
    }

    #[test]
    fn every_change_survives_its_encoding() {
        let [networks, images, storages] = ["lan", "debian", "fast"].map(|it| [it.into()].into());
        for change in [
            PoolChange::Set {
                name: "dev".into(),
                pool: Pool { networks, images, storages, ..pool() },
            },
            PoolChange::Delete { name: "dev".into() },
            PoolChange::Assign { vm: VmId::MIN, pool: "dev".into() },
            PoolChange::Reserve { path: "/s/disks/a.raw".into(), bytes: 512 },
        ] {
            let wire: pb::PoolChange = change.to_wire();
            assert_eq!(PoolChange::from_wire(wire).unwrap(), change);
        }
    }

    #[test]
    fn a_state_keeps_its_pools_and_the_pools_of_its_events() {
        let mut state = State { version: bellwether_core::version::ACCESS, ..State::default() };
        let change = Change::Pool(PoolChange::Set { name: "dev".into(), pool: pool() });
        assert_eq!(state.apply(Command { at: 1, change }), Outcome::Done);
        let (encoding, bytes) = encode_state(&state);
        assert_eq!(decode_state(encoding, &bytes).unwrap(), state);
    }
}
