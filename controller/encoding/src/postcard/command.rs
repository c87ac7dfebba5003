//! The replicated commands in the frozen postcard encoding.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::spec::{FirstVmSpec, VmSpec};
use super::values::{
    Arbiter, Dirtying, Failback, FenceProof, HardwareChange, Id, LinkState, Measures, Member,
    MemberRole, NodeWatchdog, Ports, PreCopy, Processor, RestartLimit, RestartPolicy, StateFileRef,
    Strength, TaskKind, VmRules,
};
use crate::{Convert, pb};

frozen_struct!(Command { at: u64, change: Change });

#[derive(Serialize, Deserialize)]
pub(super) enum Change {
    InitCluster {
        id: Id,
        name: String,
        storage: String,
        first: Member,
    },
    CreateToken {
        hash: [u8; 32],
        role: MemberRole,
        expires_at: u64,
    },
    RedeemToken {
        hash: [u8; 32],
        role: MemberRole,
        name: String,
        address: String,
        ports: Ports,
    },
    RegisterNode(Registration),
    NodeUnknown {
        node: u64,
        boot_id: Id,
    },
    NodeOnline {
        node: u64,
        boot_id: Id,
    },
    Cordon {
        node: u64,
        cordoned: bool,
    },
    ConfirmDown {
        node: u64,
        who: String,
    },
    CreateVmWithoutRules {
        id: Id,
        spec: FirstVmSpec,
    },
    BeginTask(TaskRequest),
    Advance {
        task: u64,
        step_no: u32,
        event: StepEvent,
    },
    SetPaused {
        vm: Id,
        paused: bool,
    },
    CreateVmWithoutArbiter {
        id: Id,
        spec: VmSpec,
        rules: VmRules,
    },
    SetVm {
        vm: Id,
        patch: VmPatch,
    },
    SetCluster {
        patch: ClusterPatch,
    },
    LiftQuarantine {
        node: u64,
        by: String,
    },
    Begin {
        request: TaskRequest,
        because: String,
    },
    NoteWatchdog {
        node: u64,
        said: NodeWatchdog,
    },
    CreateVm {
        id: Id,
        spec: VmSpec,
        rules: VmRules,
        arbiter: Arbiter,
    },
    SwitchedOff {
        node: u64,
        boot_id: Id,
        device: String,
    },
    Stays {
        vm: Id,
        node: u64,
        why: String,
    },
    GuestHeld {
        vm: Id,
        node: u64,
        why: Option<String>,
    },
    NoteDirtying {
        vm: Id,
        dirtying: Dirtying,
    },
    NoteAccess {
        node: u64,
        boot_id: Id,
        news: AccessNews,
    },
    Reconfigure {
        vm: Id,
        name: Option<String>,
        patch: VmPatch,
        hardware: Vec<HardwareChange>,
    },
    NoteProcessor {
        node: u64,
        boot_id: Id,
        processor: Processor,
    },
    SetLink {
        vm: Id,
        mac: [u8; 6],
        link: LinkState,
    },
    ReconfigureNow {
        request: TaskRequest,
        name: Option<String>,
        patch: VmPatch,
        hardware: Vec<HardwareChange>,
    },
    BeginCheckpoint {
        request: TaskRequest,
        name: String,
    },
    RemoveMember {
        role: MemberRole,
        id: u64,
        by: String,
    },
}

oneof!(Change => Change in change {
    InitCluster { id, name, storage, first }, CreateToken { hash, role, expires_at },
    RedeemToken { hash, role, name, address, ports }, RegisterNode(registration),
    NodeUnknown { node, boot_id }, NodeOnline { node, boot_id }, Cordon { node, cordoned },
    ConfirmDown { node, who }, BeginTask(request), Advance { task, step_no, event },
    SetPaused { vm, paused }, SetVm { vm, patch }, SetCluster { patch }, LiftQuarantine { node, by },
    Begin { request, because }, NoteWatchdog { node, said }, CreateVm { id, spec, rules, arbiter },
    SwitchedOff { node, boot_id, device }, Stays { vm, node, why }, GuestHeld { vm, node, why },
    NoteDirtying { vm, dirtying }, NoteAccess { node, boot_id, news },
    Reconfigure { vm, name, patch, hardware }, NoteProcessor { node, boot_id, processor },
    SetLink { vm, mac, link }, ReconfigureNow { request, name, patch, hardware },
    BeginCheckpoint { request, name }, RemoveMember { role, id, by },
} else {
    Self::CreateVmWithoutRules { id, spec } => create_vm(id, spec.to_wire(), &VmRules::none()),
    Self::CreateVmWithoutArbiter { id, spec, rules } => create_vm(id, spec.to_wire(), rules),
});

fn create_vm(id: &Id, spec: pb::VmSpec, rules: &VmRules) -> pb::change::Kind {
    pb::change::Kind::CreateVm(pb::change::CreateVm {
        id: id.clone(),
        spec: Some(spec),
        rules: rules.to_wire(),
        arbiter: Arbiter::Storage.to_wire(),
        ..Default::default()
    })
}

frozen_struct!(Registration {
    node: u64, name: String, boot_id: Id, address: String, agent_port: u16, memory_mib: u64, vcpus: u32,
    version: String, replaces: Option<Id>,
});
frozen_struct!(TaskRequest { vm: Id, kind: TaskKind, node: Option<u64>, by: String });
frozen_struct!(VmPatch {
    possible_owners: Option<Vec<u64>>, priority: Option<u32>, restart: Option<RestartPolicy>,
    preferred_owners: Option<Vec<u64>>, failback: Option<Failback>,
    anti_affinity: Option<BTreeMap<String, Strength>>, start_after: Option<Vec<Id>>,
    restart_limit: Option<Option<RestartLimit>>, pre_copy: Option<PreCopy>, downtime_ms: Option<u32>,
});
frozen_struct!(ClusterPatch {
    reserve_nodes: Option<u32>, quarantine_exits: Option<u32>, quarantine_window_s: Option<u64>,
    quarantine_s: Option<u64>, pre_copy_mib_s: Option<u32>,
});
frozen_enum!(AccessNews in access_news {
    Lost(why: String), Back, Beats, BeatsNoMore, Tried(result: Result<String, String>),
});
frozen_enum!(Retry { OtherNode, Never });
frozen_struct!(Devices { disks: Vec<String>, nics: Vec<[u8; 6]> });
frozen_enum!(StepEvent in step_event {
    Chosen { node: u64 },
    NoNode { reason: String },
    Proven(proof: FenceProof),
    Reinstated,
    Prepared,
    Held,
    Busy { holder: String },
    Sealed { file: StateFileRef, measures: Measures },
    Loaded { measures: Measures },
    Activated { measures: Measures },
    ClaimedBack { measures: Measures },
    Released { proof: FenceProof, reason: String },
    Asked { until: u64 },
    GuestEnded,
    Purged,
    Failed { error: String, retry: Retry },
    RunnerLost { node: u64 },
    TimedOut,
    Placed { node: u64, why: String },
    HeldWithState { file: StateFileRef },
    PreCopied { measures: Measures },
    Plugged { has: Devices, problems: Vec<String> },
    Kept { file: StateFileRef, bytes: u64, measures: Measures },
    BroughtBack,
    NotBroughtBack { error: String, retry: Retry },
    SealedFor { file: StateFileRef, term: u64, measures: Measures },
    Adopted,
    HeldUnresumed { file: StateFileRef },
});
