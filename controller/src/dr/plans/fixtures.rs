//! States for the unit tests.

use bellwether_core::dr::{ReplicaVm, Replication, Site};
use bellwether_core::network::{Network, Overlay};
use bellwether_core::state::Index;
use bellwether_core::{State, Vm};
use bellwether_proto::v1;
use bellwether_types::{ClusterId, VmId, VmRules};
use uuid::Uuid;

pub const PEER: ClusterId = ClusterId::from_uuid(Uuid::from_u128(1));

/// The other site, `main`.
pub fn peer() -> Site {
    Site {
        id: PEER,
        name: "main".into(),
        ca_pin: String::new(),
        public_key: Vec::new(),
        addresses: Vec::new(),
        has_fixed_addresses: false,
        quota_bytes: 0,
        bytes_per_s: 0,
        storages: <_>::default(),
        networks: <_>::default(),
        only_mapped_networks: false,
    }
}

pub fn id(number: u128) -> VmId {
    VmId::from_uuid(Uuid::from_u128((number << 64) | number))
}

pub fn vm(number: u128, name: &str) -> Vm {
    let (name, kernel) = (name.into(), "/k".into());
    let spec = v1::VmSpec { name, vcpus: 1, memory_mib: 64, kernel, ..Default::default() };
    Vm::new(id(number), spec.try_into().unwrap(), VmRules::default(), 0)
}

/// Adds a replica whose ID is its name.
pub fn add_replica(state: &mut State, name: &str, vms: &[(u128, &str)]) {
    let member = |(number, name): &(u128, &str)| {
        (id(*number), ReplicaVm { name: (*name).into(), ..Default::default() })
    };
    state.dr.sites.insert(PEER, peer());
    let first = Replication::new(name.into(), PEER, false);
    let replication =
        Replication { name: name.into(), vms: vms.iter().map(member).collect(), ..first };
    state.dr.replications.insert(name.into(), replication);
    state.index = Index::of(state);
}

/// Adds an isolated network. Its bridge has the same name as the network.
pub fn add_network(state: &mut State, name: &str, subnet: &str) {
    let overlay = Some(Overlay::new(false, subnet.parse().unwrap(), None, 1_450).unwrap());
    let network = Network { bridge: name.into(), overlay, ..Default::default() };
    state.catalog.networks.insert(name.into(), network);
}
