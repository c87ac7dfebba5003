//! Tests the postcard formats that predate the first release, with a snapshot and commands in format 1.

use bellwether_core::backup::{Repository, Secrets};
use bellwether_core::command::{Change, Registration};
use bellwether_core::placement::topology::{DomainKind, TopologyChange};
use bellwether_core::tasks::task::{Measures, StepEvent, TaskRequest};
use bellwether_core::{Command, Member, State, TaskKind, version};
use bellwether_encoding::{Convert, DecodeError, Encoding, decode, decode_state, encode_state, pb};
use bellwether_types::vm::{DiskSpec, NicSpec, Spec, VmOptions, VmSpec};
use bellwether_types::{
    Arbiter, BootId, ClusterId, MemberRole, NodeId, Ports, RestartPolicy, TaskId, VmId, VmRules,
};

const STATE_1: &[u8] = include_bytes!("golden/state-1.bin");
/// A golden file: the number of commands, followed by each command in postcard.
const COMMANDS_1: &[u8] = include_bytes!("golden/commands-1.bin");

/// The commands from which the golden files were made.
fn commands() -> Vec<Command> {
    let uuid = |n: u128| uuid::Uuid::from_u128(n);
    let vm = VmId::from_uuid(uuid(7));
    let first = Member { id: 1, name: "n1".into(), address: "a".into(), ports: Ports::default() };
    let id = ClusterId::from_uuid(uuid(1));
    let role = MemberRole::Agent;
    let node = NodeId(1);
    let request = |kind| TaskRequest { vm, kind, node: None, by: "admin".into() };
    let step = |task, step_no, event| Change::Advance { task: TaskId(task), step_no, event };
    let changes = [
        Change::InitCluster { id, name: "c".into(), storage: "/s".into(), first },
        Change::CreateToken { hash: [3; 32], role, expires_at: u64::MAX },
        Change::RedeemToken {
            hash: [3; 32],
            role,
            name: "n1".into(),
            address: "a".into(),
            ports: Ports::default(),
        },
        Change::RegisterNode(Registration {
            node,
            name: "n1".into(),
            boot_id: BootId::from_uuid(uuid(5)),
            address: "a".into(),
            agent_port: 1,
            memory_mib: 4_096,
            vcpus: 8,
            version: "0".into(),
            replaces: None,
        }),
        Change::CreateVm {
            id: vm,
            spec: Spec::from(VmSpec {
                name: "web".into(),
                vcpus: 2,
                memory_mib: 512,
                kernel: Some("/k".into()),
                initrd: None,
                cmdline: "tick".into(),
                disks: vec![DiskSpec::raw("/d")],
                nics: vec![],
                possible_owners: [node].into(),
                priority: 3,
                restart: RestartPolicy::Restart,
                options: VmOptions::default(),
            }),
            rules: VmRules::default(),
            arbiter: Arbiter::Storage,
        },
        Change::BeginTask(request(TaskKind::Start)),
        step(1, 1, StepEvent::Chosen { node }),
        step(1, 2, StepEvent::Prepared),
        step(1, 3, StepEvent::Activated { measures: Measures::from([("lock_us".into(), 9)]) }),
        Change::SetPaused { vm, paused: true },
        Change::NodeUnknown { node, boot_id: BootId::from_uuid(uuid(5)), last_contact: None },
        Change::BeginTask(request(TaskKind::Failover)),
    ];
    changes.into_iter().zip(1_000..).map(|(change, at)| Command { at, change }).collect()
}

fn applied(commands: &[Command]) -> State {
    let mut state = State::default();
    for command in commands {
        state.apply(command.clone());
    }
    state
}

fn state_of(bytes: &[u8]) -> Result<State, DecodeError> {
    decode_state(Encoding::Postcard, bytes)
}

/// Blanks the text of events and task logs, whose wording may change. Their number, order and times stay.
fn without_messages(mut state: State) -> State {
    state.events.iter_mut().for_each(|event| event.text.clear());
    state.tasks.values_mut().flat_map(|task| &mut task.log).for_each(|line| line.text.clear());
    state
}

/// Takes one command from the front of the bytes.
fn take_command(bytes: &mut &[u8]) -> Command {
    let read =
        |length| Some((decode::<pb::Command>(Encoding::Postcard, &bytes[..length]).ok()?, length));
    let (command, length) = (1..=bytes.len()).find_map(read).unwrap();
    *bytes = &bytes[length..];
    Command::from_wire(command).unwrap()
}

#[test]
fn commands_of_format_1_are_read_and_still_mean_the_same() {
    let (count, mut rest) = COMMANDS_1.split_first().unwrap();
    let read: Vec<Command> = (0..*count).map(|_| take_command(&mut rest)).collect();
    assert_eq!((&read, rest), (&commands(), &[][..]));
    let mut state = applied(&read);
    assert_eq!(state.invariants(), Ok(()));
    // Format 1 did not count how often a node was lost.
    state.nodes.values_mut().for_each(|node| node.losses.clear());
    assert_eq!(without_messages(state), without_messages(state_of(STATE_1).unwrap()));
}

/// Formats 2 to 7 lack only the trailing maps, which are empty in this test's state.
#[test]
fn earlier_snapshot_formats_decode_without_their_missing_trailing_fields() {
    let mut state = applied(&commands());
    state.settings.reserve_nodes = 2;
    for (format, missing) in [(7, 1), (6, 2), (5, 3), (4, 4), (3, 8), (2, 10)] {
        let (encoding, mut bytes) = encode_state(&state);
        let rest = bytes.split_off(bytes.len() - missing);
        assert_eq!((encoding, bytes[0], rest), (Encoding::Postcard, 8, vec![0; missing]));
        bytes[0] = format;
        assert_eq!(state_of(&bytes).unwrap(), state, "format {format}");
    }
}

#[test]
fn newer_or_truncated_format_is_refused() {
    let mut bytes = STATE_1.to_vec();
    bytes[0] = 9;
    assert!(matches!(state_of(&bytes), Err(DecodeError::StateFormat(9))));
    assert!(state_of(&STATE_1[..STATE_1.len() - 1]).is_err());
}

#[test]
fn labels_and_the_reserve_are_kept_in_commands_and_snapshots() {
    let changes = [
        TopologyChange::Label { host: "n1".into(), site: Some("east".into()), rack: None },
        TopologyChange::Label { host: "n1".into(), site: None, rack: Some(String::new()) },
        TopologyChange::Reserve { kind: Some(DomainKind::Site), patch: Default::default() },
    ];
    let mut state = State { version: version::PROTOBUF, ..applied(&commands()) };
    for change in changes {
        let command = Command { at: 2_000, change: Change::Topology(change) };
        let (encoding, bytes) =
            bellwether_encoding::encode::<pb::Command>(&command.to_wire(), Encoding::Postcard);
        assert_eq!((encoding, command.change.min_version()), (Encoding::Protobuf, 2));
        let read = Command::from_wire(decode::<pb::Command>(encoding, &bytes).unwrap()).unwrap();
        assert_eq!(read, command);
        state.apply(read);
    }
    assert_eq!(state.topology.reserve, Some(DomainKind::Site));
    let (encoding, bytes) = encode_state(&state);
    assert_eq!(decode_state(encoding, &bytes).unwrap(), state);
}

#[test]
fn a_trunk_is_kept_in_the_encoding() {
    let nic: NicSpec = "bridge=br0,vlan=7,trunk=10+20-29".parse().unwrap();
    let wire: pb::NicSpec = nic.to_wire();
    assert_eq!(wire.options.as_ref().unwrap().tap, "trunk:10,20-29");
    assert_eq!(NicSpec::from_wire(wire).unwrap(), nic);
}

/// The types crate still exposes this serde encoding of `VmSpec`, although replicated data no longer uses it.
#[test]
fn vm_spec_without_newer_fields_keeps_its_postcard_bytes() {
    let mut spec = state_of(STATE_1).unwrap().vms.into_values().next().unwrap().spec.base;
    spec.options.oem_strings = vec!["a".into()];
    let bytes = postcard::to_vec(&spec).unwrap();
    // The tail is enum variant 2, the default restart policy, the `common` CPU model, and a list of one string.
    assert!(bytes.ends_with(&[2, 0, 0, 1, 1, b'a']), "{bytes:?}");
    assert_eq!(postcard::from_bytes::<VmSpec>(&bytes).unwrap(), spec);
}

#[test]
fn a_repository_keeps_its_secrets_in_a_snapshot_and_out_of_debug_output() {
    let secrets =
        Secrets { key: vec![7], s3_secret_access_key: "hunter2".into(), ..Secrets::default() };
    let mut state = State { version: version::CATALOG, ..applied(&commands()) };
    state
        .backups
        .repositories
        .insert("nas".into(), Repository { secrets, ..Repository::default() });
    let (encoding, bytes) = encode_state(&state);
    assert_eq!(decode_state(encoding, &bytes).unwrap(), state);
    let shown = format!("{:?}", decode::<pb::State>(encoding, &bytes).unwrap());
    assert!(shown.contains("nas") && !shown.contains("hunter2"));
}
