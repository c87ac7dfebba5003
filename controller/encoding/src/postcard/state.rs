//! The replicated state in the postcard formats 1 to 8. Only format 8 is written.
//!
//! The fields that nodes and VMs gained after format 2 are stored in maps at the end of the state. Each format added
//! some maps, so an earlier format is decoded as format 8 with empty maps appended.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::read;
use super::spec::{FirstVmSpec, VmSpec};
use super::values::{
    Arbiter, Dirtying, FenceProof, HardwareChange, Id, Measures, Member, MemberRole, NodeWatchdog,
    Processor, StateFileRef, TaskKind, VmRules,
};
use crate::{Convert, DecodeError, Stored, pb};

const FORMAT: u32 = 8;
/// For each of the formats 2 to 8, the number of trailing maps that it lacks compared with format 8.
const MISSING_MAPS: [usize; 7] = [10, 8, 4, 3, 2, 1, 0];

frozen_struct!(Cluster { id: Id, name: String, storage: String });
frozen_struct!(ClusterSettings {
    reserve_nodes: u32,
    quarantine_exits: u32,
    quarantine_window_s: u64,
    quarantine_s: u64,
    pre_copy_mib_s: u32,
});
frozen_struct!(RemovedMember { role: MemberRole, id: u64 });
frozen_struct!(TokenEntry { hash: [u8; 32], token: Token });
frozen_struct!(Token { role: MemberRole, expires_at: u64, used_by: Option<String> });
frozen_enum!(Liveness in liveness { Joining, Online, Unknown { since: u64 }, Fenced { proof: FenceProof } });
frozen_struct!(StorageAccess { lost: Option<String>, beats: bool, trial: Option<Result<String, String>> });
frozen_struct!(Node {
    id: u64, name: String, address: String, agent_port: u16, liveness: Liveness, cordoned: bool, boot_id: Option<Id>,
    past_boots: Vec<Id>, memory_mib: u64, vcpus: u32, version: String, losses: Vec<u64>,
    quarantined_until: Option<u64>, watchdog: Option<NodeWatchdog>,
});
frozen_enum!(Desired { Running, Stopped, Saved });
frozen_struct!(Runner { node: u64, epoch: u64, boot_id: Id });
frozen_enum!(Place in place {
    Stopped, Runner(runner: Runner), Sealed { file: StateFileRef, sealer: Option<Runner> }, Revoked(runner: Runner),
});
frozen_struct!(Placed { node: u64, at: u64, task: u64, kind: TaskKind, by: String, why: String });
frozen_struct!(Taken { at: u64, file: StateFileRef, bytes: u64, spec: VmSpec, shown: Option<Processor> });
frozen_struct!(Checkpoint { name: String, task: u64, by: String, taken: Option<Taken>, is_coming_back: bool });
frozen_struct!(Vm {
    id: Id, spec: VmSpec, desired: Desired, paused: bool, epoch: u64, place: Place, task: Option<u64>,
    last_proof: Option<FenceProof>, pending: Option<String>, failures: u32, retry_at: u64, changed_at: u64,
    rules: VmRules, restarts: Vec<u64>, halted: Option<String>, placed: Option<Placed>, arbiter: Arbiter,
});
frozen_struct!(Attempt { node: u64, epoch: u64 });
frozen_enum!(Then { Retry, Fail, Done });
frozen_enum!(Step in step {
    Choose,
    Prepare(attempt: Attempt),
    TakeOver(attempt: Attempt),
    Seal(attempt: Option<Attempt>),
    Load(attempt: Attempt),
    Activate { attempt: Attempt, from: Option<Runner>, file: Option<StateFileRef> },
    Reap { attempt: Attempt, error: String },
    ClaimBack { source: Attempt, sealed: u64, file: StateFileRef, error: String },
    Abandon { attempt: Attempt, error: String, then: Then },
    AskGuest,
    AwaitGuest { until: u64 },
    Release(runner: Runner),
    Purge(node: u64),
    PreCopy(attempt: Option<Attempt>),
    Plug { ask: bool },
    Checkpoint,
    BringBack(attempt: Attempt),
    Resume { attempt: Attempt, from: Runner, file: StateFileRef, term: u64 },
});
frozen_struct!(Task {
    id: u64, kind: TaskKind, vm: Id, vm_name: String, by: String, step: Step, step_no: u32, retry_at: u64,
    wanted: Option<u64>, tried: Vec<u64>, failures: u32, source: Option<u64>, destination: Option<u64>,
    proof: Option<FenceProof>, outcome: Option<Result<(), String>>, since: u64, created_at: u64, ended_at: u64,
    measures: Measures, log: Vec<(u64, String)>,
});
frozen_enum!(Level { Info, Warn, Error });
frozen_struct!(Event {
    seq: u64, at: u64, level: Level, vm: Option<String>, node: Option<String>, task: Option<u64>, text: String,
});

/// The leading fields of the state, which all formats share.
#[derive(Serialize, Deserialize)]
struct Head<N, V> {
    format: u32,
    cluster: Option<Cluster>,
    controllers: BTreeMap<u64, Member>,
    nodes: BTreeMap<u64, N>,
    tokens: Vec<TokenEntry>,
    vms: BTreeMap<Id, V>,
    tasks: BTreeMap<u64, Task>,
    events: Vec<Event>,
    next_event: u64,
    next_member: u64,
    next_task: u64,
}

/// The fields that follow `Head` in format 2 and later.
#[derive(Serialize, Deserialize)]
struct Tail {
    settings: ClusterSettings,
    dirtying: BTreeMap<Id, Dirtying>,
    access: BTreeMap<u64, StorageAccess>,
    changes: BTreeMap<Id, Vec<HardwareChange>>,
    processors: BTreeMap<u64, Processor>,
    shown: BTreeMap<Id, Processor>,
    to_show: BTreeMap<Id, Processor>,
    checkpoints: BTreeMap<Id, Vec<Checkpoint>>,
    untouched: BTreeMap<Id, VmSpec>,
    removed: Vec<RemovedMember>,
    to_place: BTreeMap<Id, Placed>,
}

impl Stored for pb::State {
    fn to_postcard(&self) -> Option<Vec<u8>> {
        postcard::to_vec(&(Head::of(self).ok()?, Tail::of(self).ok()?)).ok()
    }

    fn from_postcard(bytes: &[u8]) -> Result<Self, DecodeError> {
        match postcard::take_from_bytes::<u32>(bytes)?.0 {
            1 => Ok(read::<Head<FirstNode, FirstVm>>(bytes)?
                .to_wire_with(FirstNode::to_wire, FirstVm::to_wire)),
            format @ 2..=FORMAT => {
                let padded = [bytes, &vec![0; MISSING_MAPS[format as usize - 2]]].concat();
                let (head, tail) = read::<(Head<Node, Vm>, Tail)>(&padded)?;
                Ok(Self {
                    settings: tail.settings.to_wire(),
                    removed: tail.removed.to_wire(),
                    ..head.to_wire_with(|node| tail.node(node), |vm| tail.vm(vm))
                })
            }
            format => Err(DecodeError::StateFormat(format)),
        }
    }
}

impl<N, V> Head<N, V> {
    fn to_wire_with(&self, node: impl Fn(&N) -> pb::Node, vm: impl Fn(&V) -> pb::Vm) -> pb::State {
        let (quarantine_exits, quarantine_window_s, quarantine_s) = (3, 3_600, 3_600);
        pb::State {
            version: 1,
            cluster: self.cluster.to_wire(),
            controllers: self.controllers.values().map(Convert::to_wire).collect(),
            nodes: self.nodes.values().map(node).collect(),
            tokens: self.tokens.to_wire(),
            vms: self.vms.values().map(vm).collect(),
            tasks: self.tasks.values().map(Convert::to_wire).collect(),
            events: self.events.to_wire(),
            next_event: self.next_event,
            next_member: self.next_member,
            next_task: self.next_task,
            settings: Some(pb::ClusterSettings {
                quarantine_exits,
                quarantine_window_s,
                quarantine_s,
                ..Default::default()
            }),
            ..Default::default()
        }
    }
}

impl Head<Node, Vm> {
    fn of(state: &pb::State) -> Result<Self, DecodeError> {
        Ok(Self {
            format: FORMAT,
            cluster: Convert::from_wire(state.cluster.clone())?,
            controllers: map(&state.controllers, |it| (it.id, Some(it.clone())))?,
            nodes: map(&state.nodes, |it| (it.id, Some(it.clone())))?,
            tokens: Convert::from_wire(state.tokens.clone())?,
            vms: map(&state.vms, |it| (it.id.clone(), Some(it.clone())))?,
            tasks: map(&state.tasks, |it| (it.id, Some(it.clone())))?,
            events: Convert::from_wire(state.events.clone())?,
            next_event: state.next_event,
            next_member: state.next_member,
            next_task: state.next_task,
        })
    }
}

impl Tail {
    fn of(state: &pb::State) -> Result<Self, DecodeError> {
        let (nodes, vms) = (&state.nodes, &state.vms);
        Ok(Self {
            settings: Convert::from_wire(state.settings.to_owned())?,
            dirtying: map(vms, |vm| (vm.id.clone(), vm.dirtying.to_owned()))?,
            access: map(nodes, |node| (node.id, node.access.clone()))?,
            changes: map(vms, |vm| (vm.id.clone(), unless_empty(&vm.changes)))?,
            processors: map(nodes, |node| (node.id, node.processor.clone()))?,
            shown: map(vms, |vm| (vm.id.clone(), vm.shown.clone()))?,
            to_show: map(vms, |vm| (vm.id.clone(), vm.to_show.clone()))?,
            checkpoints: map(vms, |vm| (vm.id.clone(), unless_empty(&vm.checkpoints)))?,
            untouched: map(vms, |vm| (vm.id.clone(), vm.untouched.clone()))?,
            removed: Convert::from_wire(state.removed.clone())?,
            to_place: map(vms, |vm| (vm.id.clone(), vm.to_place.clone()))?,
        })
    }

    fn node(&self, node: &Node) -> pb::Node {
        pb::Node {
            access: self.access.get(&node.id).map(Convert::to_wire),
            processor: self.processors.get(&node.id).map(Convert::to_wire),
            ..node.to_wire()
        }
    }

    fn vm(&self, vm: &Vm) -> pb::Vm {
        pb::Vm {
            dirtying: self.dirtying.get(&vm.id).map(Convert::to_wire),
            changes: self.changes.get(&vm.id).map(Convert::to_wire).unwrap_or_default(),
            shown: self.shown.get(&vm.id).map(Convert::to_wire),
            to_show: self.to_show.get(&vm.id).map(Convert::to_wire),
            checkpoints: self.checkpoints.get(&vm.id).map(Convert::to_wire).unwrap_or_default(),
            untouched: self.untouched.get(&vm.id).map(Convert::to_wire),
            to_place: self.to_place.get(&vm.id).map(Convert::to_wire),
            ..vm.to_wire()
        }
    }
}

/// Builds a map from `items`, skipping the items for which there is no value.
fn map<I, K: Ord, W, F: Convert<W>>(
    items: &[I],
    entry: impl Fn(&I) -> (K, Option<W>),
) -> Result<BTreeMap<K, F>, DecodeError> {
    let entries = items.iter().map(entry).filter_map(|(key, value)| Some((key, value?)));
    entries.map(|(key, value)| Ok((key, F::from_wire(value)?))).collect()
}

fn unless_empty<T: Clone>(list: &[T]) -> Option<Vec<T>> {
    (!list.is_empty()).then(|| list.to_vec())
}

/// A node in format 1.
#[derive(Deserialize)]
struct FirstNode {
    id: u64,
    name: String,
    address: String,
    agent_port: u16,
    liveness: Liveness,
    cordoned: bool,
    boot_id: Option<Id>,
    past_boots: Vec<Id>,
    memory_mib: u64,
    vcpus: u32,
    version: String,
}

impl FirstNode {
    fn to_wire(&self) -> pb::Node {
        pb::Node {
            id: self.id,
            name: self.name.clone(),
            address: self.address.clone(),
            agent_port: self.agent_port.into(),
            liveness: self.liveness.to_wire(),
            cordoned: self.cordoned,
            boot_id: self.boot_id.clone(),
            past_boots: self.past_boots.clone(),
            memory_mib: self.memory_mib,
            vcpus: self.vcpus,
            version: self.version.clone(),
            ..Default::default()
        }
    }
}

/// A VM in format 1.
#[derive(Deserialize)]
struct FirstVm {
    id: Id,
    spec: FirstVmSpec,
    desired: Desired,
    paused: bool,
    epoch: u64,
    place: Place,
    task: Option<u64>,
    last_proof: Option<FenceProof>,
    pending: Option<String>,
    failures: u32,
    retry_at: u64,
    changed_at: u64,
}

impl FirstVm {
    fn to_wire(&self) -> pb::Vm {
        pb::Vm {
            id: self.id.clone(),
            spec: Some(self.spec.to_wire()),
            desired: self.desired.to_wire(),
            paused: self.paused,
            epoch: self.epoch,
            place: self.place.to_wire(),
            task: self.task,
            last_proof: self.last_proof.to_wire(),
            pending: self.pending.clone(),
            failures: self.failures,
            retry_at: self.retry_at,
            changed_at: self.changed_at,
            rules: VmRules::none().to_wire(),
            ..Default::default()
        }
    }
}
