//! The commands that set up a site: a one-node cluster that is paired with the other site.

use bellwether_core::command::{Change, Registration};
use bellwether_core::dr::{DrChange, Install, Memory, ReplicaVm, Site};
use bellwether_core::{Member, State};
use bellwether_types::vm::{Spec, VmSpec};
use bellwether_types::{
    Arbiter, BootId, Epoch, MemberRole, NodeId, RestartPolicy, StateFileRef, VmId,
};
use uuid::Uuid;

use super::cluster_id;

pub const ID: &str = "00000000-0000-0000-0000-000000000001";
pub const VM: VmId = VmId::from_uuid(Uuid::from_u128(1));
pub const NODE: NodeId = NodeId(1);

/// The commands that set up one site. Only site 0 gets the VM.
pub fn commands(site: usize) -> Vec<Change> {
    let (name, address) = (|| "n1".to_owned(), || "127.0.0.1".to_owned());
    let (hash, role, ports) = ([1; 32], MemberRole::Agent, <_>::default());
    let first = Member { id: 1, name: name(), address: address(), ports };
    let peer = Site {
        id: cluster_id(1 - site),
        name: "other".into(),
        ca_pin: "pin".into(),
        public_key: vec![1],
        addresses: vec!["127.0.0.1:1".into()],
        has_fixed_addresses: false,
        quota_bytes: 0,
        bytes_per_s: 0,
        storages: <_>::default(),
        networks: <_>::default(),
        only_mapped_networks: false,
    };
    let mut commands = vec![
        Change::InitCluster { id: cluster_id(site), name: "c".into(), storage: "/s".into(), first },
        Change::CreateToken { hash, role, expires_at: u64::MAX },
        Change::RedeemToken { hash, role, name: name(), address: address(), ports },
        boot(&State::default()),
        Change::Dr(DrChange::Pair { site: peer, invitation: None }),
    ];
    if site == 0 {
        let Install { id, spec, rules, arbiter, .. } = install(None, true);
        commands.push(Change::CreateVm { id, spec, rules, arbiter });
    }
    let create = DrChange::Create {
        id: ID.into(),
        name: "vm".into(),
        peer: cluster_id(1 - site),
        is_home: site == 0,
        vms: [(VM, ReplicaVm { name: "vm".into(), ..<_>::default() })].into(),
        settings: <_>::default(),
        seed_repository: String::new(),
    };
    commands.extend([create, DrChange::Announced { id: ID.into() }].map(Change::Dr));
    commands
}

/// The node registers in a new boot.
pub fn boot(state: &State) -> Change {
    let replaces = state.nodes.get(&NODE).and_then(|node| node.boot_id);
    let number = replaces.map_or(1, |boot| boot.uuid().as_u128() + 1);
    Change::RegisterNode(Registration {
        node: NODE,
        name: "n1".into(),
        boot_id: BootId::from_uuid(Uuid::from_u128(number)),
        address: "127.0.0.1".into(),
        agent_port: 1,
        memory_mib: 4_096,
        vcpus: 4,
        version: String::new(),
        replaces,
    })
}

pub fn state_file(epoch: Epoch) -> StateFileRef {
    StateFileRef { path: "/s/state".into(), hash: [1; 32], epoch, bytes: 1 }
}

pub fn install(file: Option<StateFileRef>, start: bool) -> Install {
    let spec = Spec::from(VmSpec {
        name: "vm".into(),
        vcpus: 1,
        memory_mib: 256,
        kernel: Some("/s/kernel".into()),
        initrd: None,
        nics: Vec::new(),
        cmdline: String::new(),
        disks: Vec::new(),
        possible_owners: <_>::default(),
        priority: 0,
        restart: RestartPolicy::Restart,
        options: <_>::default(),
    });
    Install {
        id: VM,
        spec,
        changes: Vec::new(),
        rules: <_>::default(),
        arbiter: Arbiter::Storage,
        profile: <_>::default(),
        volumes: <_>::default(),
        epoch: Epoch(1),
        memory: file.map(|file| Memory { file, shown: None, needs: <_>::default() }),
        start,
    }
}
