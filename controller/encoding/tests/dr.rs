//! Disaster recovery in snapshots and in the log.

use std::collections::BTreeMap;

use bellwether_core::command::Change;
use bellwether_core::dr::{
    Automatic, DrChange, Install, Invitation, Memory, Prepared, ReplicaFile, ReplicaVm, Settings,
    Site, SiteEdit, SiteKey, Test, Vote,
};
use bellwether_core::{Command, Outcome, State, version};
use bellwether_encoding::{Convert, Encoding, decode, decode_state, encode, encode_state, pb};
use bellwether_types::{Arbiter, ClusterId, Epoch, StateFileRef, VmId};
use uuid::Uuid;

const ID: &str = "00000000-0000-0000-0000-0000000000aa";

fn cluster(number: u8) -> ClusterId {
    ClusterId::from_uuid(Uuid::from_u128(0xc00 + u128::from(number)))
}

fn site(number: u8) -> Site {
    Site {
        id: cluster(number),
        name: format!("site-{number}"),
        ca_pin: "pin".into(),
        public_key: vec![number],
        addresses: Vec::new(),
        has_fixed_addresses: false,
        quota_bytes: 0,
        bytes_per_s: 0,
        storages: BTreeMap::new(),
        networks: BTreeMap::new(),
        only_mapped_networks: false,
    }
}

/// Sample commands: two site pairings, a replicated VM whose switchover to this site succeeds at the second attempt,
/// and one of every other kind of change.
fn changes(state: &State) -> Vec<DrChange> {
    let (id, vm, hash) = (|| ID.to_owned(), VmId::from_uuid(Uuid::from_u128(99)), [4; 32]);
    let (name, addresses) = (String::new(), vec!["a:1".to_owned()]);
    let invitation = Invitation {
        name,
        quota_bytes: 0,
        expires_at: 9,
        addresses,
        used_by: None,
        only_mapped_networks: false,
    };
    let addresses = Some((vec!["b:1".into()], true));
    let file = ReplicaFile { storage: "default".into(), path: "/s/r".into(), bytes: 512 };
    let files = [("disk-0".into(), file)].into();
    let replica = ReplicaVm { name: "db".into(), files, ..ReplicaVm::default() };
    let mut spec = state.vms.values().next().unwrap().spec.clone();
    (spec.name, spec.disks[0].path) = ("db".into(), "/s/r".into());
    let file = StateFileRef { path: "/s/state/f".into(), hash, epoch: Epoch(3), bytes: 1 };
    let install = Install {
        id: vm,
        spec,
        changes: vec![bellwether_core::HardwareChange::Vcpus(2)],
        rules: Default::default(),
        arbiter: Arbiter::Lease,
        profile: Default::default(),
        volumes: BTreeMap::new(),
        epoch: Epoch(4),
        memory: Some(Memory { file, shown: None, needs: ["state-2".into()].into() }),
        start: true,
    };
    let automatic = Some(Automatic { witness: cluster(2), fence_ms: 7 });
    let (plan, error) = ("all".into(), String::new());
    vec![
        DrChange::SetKey { key: SiteKey("hunter2".into()) },
        DrChange::Invite { hash, invitation },
        DrChange::Pair { site: site(1), invitation: Some(hash) },
        DrChange::Pair { site: site(2), invitation: None },
        DrChange::EditSite {
            site: cluster(1),
            edit: SiteEdit { addresses, only_mapped_networks: Some(true), ..SiteEdit::default() },
        },
        DrChange::Create {
            id: id(),
            name: "db".into(),
            peer: cluster(1),
            is_home: false,
            vms: [(vm, replica)].into(),
            settings: Settings::default(),
            seed_repository: String::new(),
        },
        DrChange::SetAutomatic { id: id(), generation: 1, automatic },
        // An empty `objection` or `point` must not be decoded as a missing one.
        DrChange::Accept { id: id(), generation: 1, attempt: 1, objection: Some(String::new()) },
        DrChange::Prepare {
            id: id(),
            generation: 1,
            prepared: Prepared { attempt: 2, point: vec![] },
        },
        DrChange::Accept { id: id(), generation: 1, attempt: 2, objection: None },
        DrChange::Install { id: id(), generation: 2, vm: Box::new(install) },
        DrChange::Arrived { id: id(), generation: 2 },
        DrChange::BeginSwitchover { id: id(), attempt: 3, by: "admin".into() },
        DrChange::Doubt,
        DrChange::Vote {
            id: id(),
            vote: Vote { generation: 1, owner: cluster(1), peer: cluster(2) },
        },
        DrChange::SetPlan { name: "all".into(), definition: vec![1] },
        DrChange::Report {
            number: 1,
            plan,
            is_drill: true,
            has_ended: true,
            error,
            report: vec![2],
        },
        DrChange::SetTest { name: "t".into(), test: Test { vms: [vm].into(), ..Test::default() } },
    ]
}

/// Encodes and decodes the command as Raft replication does on a leader whose preferred encoding is postcard.
fn replicated(change: DrChange) -> Command {
    let command = Command { at: 1, change: Change::Dr(change) };
    assert_eq!(command.change.min_version(), version::DR);
    let (encoding, bytes) = encode::<pb::Command>(&command.to_wire(), Encoding::Postcard);
    let wire = decode::<pb::Command>(encoding, &bytes).unwrap();
    assert!(!format!("{wire:?}").contains("hunter2"));
    let read = Command::from_wire(wire).unwrap();
    assert_eq!((encoding, &read), (Encoding::Protobuf, &command));
    read
}

#[test]
fn adding_vms_to_a_consistency_group_needs_version_3_and_round_trips() {
    let mut state = decode_state(Encoding::Postcard, include_bytes!("golden/state-1.bin")).unwrap();
    state.version = version::BY_ID;
    for change in changes(&state).into_iter().take(6) {
        state.apply(replicated(change));
    }
    let (id, generation, vm) = (|| ID.to_owned(), 1, VmId::from_uuid(Uuid::from_u128(98)));
    let networks = ["lan".into()].into();
    let vms = [(vm, ReplicaVm { name: "app".into(), networks, ..ReplicaVm::default() })].into();
    let add = DrChange::AddVms { id: id(), generation, vms };
    let withdraw =
        DrChange::Withdraw { id: id(), generation, vms: [vm].into(), why: "full".into() };
    let joined = DrChange::Joined { id: id(), generation, vms: [vm].into() };
    for change in [add.clone(), withdraw, add, joined] {
        let command = Command { at: 1, change: Change::Dr(change) };
        assert_eq!(command.change.min_version(), version::BY_ID);
        let wire: pb::Command = command.to_wire();
        assert_eq!(Command::from_wire(wire).unwrap(), command);
        assert_eq!(state.apply(command), Outcome::Done);
        let (encoding, bytes) = encode_state(&state);
        assert_eq!(decode_state(encoding, &bytes).unwrap(), state);
    }
}

#[test]
fn commands_and_snapshots_lose_nothing_and_show_no_key() {
    let mut state = decode_state(Encoding::Postcard, include_bytes!("golden/state-1.bin")).unwrap();
    state.version = version::DR;
    for change in changes(&state) {
        let outcome = state.apply(replicated(change));
        assert!(matches!(outcome, Outcome::Done | Outcome::Task(_)), "{outcome:?}");
        let (encoding, bytes) = encode_state(&state);
        assert_eq!(decode_state(encoding, &bytes).unwrap(), state);
        assert!(
            !format!("{:?}", decode::<pb::State>(encoding, &bytes).unwrap()).contains("hunter2")
        );
    }
    replicated(DrChange::Surrender {
        id: ID.into(),
        attempt: 3,
        epochs: [(VmId::MIN, Epoch(4))].into(),
    });
}

#[test]
fn a_forgotten_replication_needs_version_4_and_round_trips() {
    let mut state = decode_state(Encoding::Postcard, include_bytes!("golden/state-1.bin")).unwrap();
    state.version = version::SITE_SAFEGUARDS;
    for change in changes(&state).into_iter().take(6) {
        state.apply(replicated(change));
    }
    let change = DrChange::NoteForgotten { id: ID.into(), generation: 1, is_forgotten: true };
    let command = Command { at: 1, change: Change::Dr(change) };
    assert_eq!(command.change.min_version(), version::SITE_SAFEGUARDS);
    let wire: pb::Command = command.to_wire();
    assert_eq!(Command::from_wire(wire).unwrap(), command);
    assert_eq!(state.apply(command), Outcome::Done);
    let (encoding, bytes) = encode_state(&state);
    assert_eq!(decode_state(encoding, &bytes).unwrap(), state);
}
