//! The simulated administrator: sends requests to any controller and records the replies.

use bellwether_core::command::Change;
use bellwether_core::placement::policy::PolicyPatch;
use bellwether_core::placement::returns::PlacementChange;
use bellwether_core::state::{Member, Node};
use bellwether_core::vm::profile::Profile;
use bellwether_core::{Outcome, Place, TaskKind, Vm, version};
use bellwether_types::vm::{DiskSpec, Spec, VmSpec};
use bellwether_types::{
    Arbiter, ClusterId, ClusterPatch, MemberRole, NodeId, Ports, RestartPolicy, VmId, VmRules,
};

use crate::kernel::{HostId, MS, Nanos, SECOND};
use crate::net::Address;
use crate::scenario::{Request, VmSetup};
use crate::wire::{Api, ApiCall, ApiReply, CallError, Code, Response, disk_path};
use crate::world::Shared;

/// The administrator's own machine, which no fault affects.
pub const HOST: HostId = HostId(0);
const ANSWER_MAX: Nanos = 40 * SECOND;
/// The maximum number of tries of a request, each at a random controller. A request is tried again only if no
/// controller has started to execute it.
const TRIES: u32 = 8;
/// The time until a connection attempt fails.
const CONNECT_MAX: Nanos = SECOND;

/// The reply that the administrator received.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdminReply {
    Done(Outcome),
    Refused(String),
    /// The request may have been carried out.
    Unknown,
}

/// Retries the call until a controller has started it. The oracle counts each try as a separate operation.
pub async fn ask(world: &Shared, call: ApiCall) -> AdminReply {
    if let ApiCall::Change(change) = &call
        && world.committed(|state| state.version < change.min_version())
    {
        return AdminReply::Refused("this request needs a higher cluster version".into());
    }
    for _ in 0..TRIES {
        let controller = world.shared_rng.borrow_mut().within(1, world.cluster.controllers);
        let operation = world.oracle.borrow_mut().order.called();
        let api = Api { forwarded: false, operation: Some(operation), call: call.clone() };
        let request = crate::wire::Request::Api(Box::new(api));
        let to = Address::Controller(controller);
        if !world.net.can_reach(HOST, to) {
            // The connection fails, so the request is never sent.
            let checked = world.oracle.borrow_mut().order.undone(operation);
            world.oracle.borrow_mut().in_order(checked);
            world.sleep(HOST, CONNECT_MAX).await;
            continue;
        }
        let answer = world.net.clone().call(HOST, to, request, ANSWER_MAX).await;
        match answer {
            Ok(Response::Api(ApiReply::Done { outcome, index })) => {
                acknowledged(world, &call, operation, index, &outcome);
                return match outcome {
                    Outcome::Rejected(rejection) => AdminReply::Refused(rejection.text),
                    outcome => AdminReply::Done(outcome),
                };
            }
            Ok(Response::Api(ApiReply::Shown { vm, index })) => {
                shown(world, &call, operation, index, vm.as_deref());
                return AdminReply::Done(Outcome::Unchanged);
            }
            // The controller says that nothing was done.
            Err(CallError::Status(status)) if status.code == Code::Unavailable => {
                let checked = world.oracle.borrow_mut().order.undone(operation);
                world.oracle.borrow_mut().in_order(checked);
                world.sleep(HOST, 500 * MS).await;
            }
            Err(CallError::Status(status)) if status.code != Code::Unknown => {
                return AdminReply::Refused(status.message);
            }
            _ => return AdminReply::Unknown,
        }
    }
    AdminReply::Unknown
}

fn acknowledged(world: &Shared, call: &ApiCall, operation: u64, index: u64, outcome: &Outcome) {
    world.check_acknowledged(index, outcome);
    // Skip the linearizability check for a request to pause or resume a VM. Such a request commits a log entry and then
    // sends a command to the agent. The entry is not linked to the client's operation, so the check could not find it.
    if !matches!(call, ApiCall::SetPaused { .. }) {
        let mut oracle = world.oracle.borrow_mut();
        let checked = oracle.order.acknowledged(operation, index);
        oracle.in_order(checked);
    }
}

fn shown(world: &Shared, call: &ApiCall, operation: u64, index: u64, vm: Option<&Vm>) {
    let ApiCall::Show { vm: id } = call else { return };
    world.hit("admin", "read");
    let mut oracle = world.oracle.borrow_mut();
    let checked = oracle.order.read(operation, index, *id, vm);
    oracle.in_order(checked);
}

/// Creates the cluster, its nodes and its VMs. With `wait`, it waits until all nodes are online before it creates any
/// VM. It then also waits after each VM, until that VM has no task or the cluster has recorded why it cannot run yet.
pub async fn found(world: &Shared, wait: bool) {
    let id = ClusterId::from_uuid(world.shared_rng.borrow_mut().uuid());
    let first =
        Member { id: 1, name: "n1".into(), address: "127.0.0.1".into(), ports: Ports::default() };
    // A LUN is added to a running cluster, and the default storage then moves to it.
    let has_lun = world.lun.borrow().is_some();
    let storage = if has_lun { "/local" } else { "/s" };
    insist(world, Change::InitCluster { id, name: "sim".into(), storage: storage.into(), first })
        .await;
    for node in 1..=world.cluster.nodes {
        join(world, MemberRole::Agent, node).await;
    }
    // The simulated Raft knows all controllers from the start. Add them to the replicated state only in runs that need
    // them there: those that test upgrades, CA rotation, readiness or a LUN.
    let is_listed = world.identities.borrow().is_some() || world.readiness.borrow().is_some();
    if !world.cluster.installs.is_empty() || is_listed || has_lun {
        for id in 2..=world.cluster.controllers {
            join(world, MemberRole::Controller, id).await;
        }
    }
    let patch = world.cluster.settings;
    if patch != ClusterPatch::default() {
        insist(world, Change::SetCluster { patch }).await;
    }
    while world.cluster.is_latest && world.committed(|state| state.version < version::LATEST) {
        world.sleep(HOST, 100 * MS).await;
    }
    if world.cluster.policy != PolicyPatch::default() {
        insist(world, Change::Placement(PlacementChange::SetPolicy(world.cluster.policy))).await;
    }
    if wait {
        settle_nodes(world).await;
    }
    if has_lun {
        crate::lun::add(world).await;
    }
    for setup in &world.cluster.vms {
        create(world, setup).await;
        if wait {
            let begun = |vm: &Vm| vm.task.is_none() || vm.pending.is_some();
            let id = world.find_vm(&setup.name);
            while !world.committed(|state| id.and_then(|id| state.vms.get(&id)).is_none_or(begun)) {
                world.sleep(HOST, 100 * MS).await;
            }
        }
    }
    // Wait for the agents' reports.
    world.sleep(HOST, 2 * SECOND).await;
    world.founded.set(true);
}

async fn join(world: &Shared, role: MemberRole, node: u64) {
    let mut hash = [u8::try_from(node).unwrap_or(0); 32];
    hash[0] += u8::from(role == MemberRole::Controller);
    insist(world, Change::CreateToken { hash, role, expires_at: u64::MAX }).await;
    let (name, address) = (format!("n{node}"), "127.0.0.1".to_owned());
    let ports = Ports::default();
    insist(world, Change::RedeemToken { hash, role, name, address, ports }).await;
}

/// Waits until every node has registered.
async fn settle_nodes(world: &Shared) {
    while !world.committed(|state| state.nodes.values().all(Node::is_online)) {
        world.sleep(HOST, 100 * MS).await;
    }
}

async fn insist(world: &Shared, change: Change) {
    while !matches!(
        ask(world, ApiCall::Change(change.clone())).await,
        AdminReply::Done(_) | AdminReply::Refused(_)
    ) {
        world.sleep(HOST, 300 * MS).await;
    }
}

async fn create(world: &Shared, setup: &VmSetup) -> AdminReply {
    let id = VmId::from_uuid(world.shared_rng.borrow_mut().uuid());
    let patch = setup.rules.patch(|name| world.find_vm(name));
    let mut spec = Spec::from(VmSpec {
        name: setup.name.clone(),
        vcpus: setup.vcpus,
        memory_mib: setup.memory_mib,
        kernel: Some("/s/kernel".into()),
        initrd: None,
        nics: vec![],
        cmdline: String::new(),
        disks: vec![DiskSpec::raw(format!("/s/{}", disk_path(id)))],
        possible_owners: patch.possible_owners.clone().unwrap_or_default(),
        priority: patch.priority.unwrap_or(0),
        restart: patch.restart.unwrap_or(RestartPolicy::Restart),
        options: Default::default(),
    });
    crate::pc::equip(world, &mut spec).await;
    let mut rules = VmRules::default();
    rules.change(patch);
    let arbiter = if setup.lease_arbiter { Arbiter::Lease } else { Arbiter::Storage };
    let change = match setup.rules.affinity.clone() {
        None => Change::CreateVm { id, spec, rules, arbiter },
        Some(affinity) => {
            let (profile, volumes) = (Profile { affinity, ..Profile::default() }, <_>::default());
            Change::Provision { id, spec, rules, arbiter, profile, volumes, copied: None }
        }
    };
    let created = ask(world, ApiCall::Change(change)).await;
    if setup.start && matches!(created, AdminReply::Done(_)) {
        return ask(
            world,
            ApiCall::Begin { vm: id, kind: TaskKind::Start, node: setup.on.map(NodeId) },
        )
        .await;
    }
    created
}

/// Carries out one request of the scenario.
pub async fn request(world: Shared, request: Request) {
    let reads = matches!(request, Request::Show { .. });
    if !reads {
        world.say("admin", request.to_string());
    }
    let reply = match call(&world, &request) {
        Some(call) => ask(&world, call).await,
        None => match &request {
            Request::Balance => crate::availability::balance(&world).await,
            Request::MoveDisk { vm } => crate::disk_move::move_disk(&world, vm).await,
            Request::Create { vm } => create(&world, vm).await,
            _ => AdminReply::Refused("there is no such VM".into()),
        },
    };
    if reads {
        return;
    }
    let (word, answer) = match &reply {
        AdminReply::Done(Outcome::Unchanged) => ("done", Some("nothing to do".to_owned())),
        AdminReply::Done(_) => ("done", None),
        AdminReply::Refused(text) => ("refused", Some(format!("refused: {text}"))),
        AdminReply::Unknown => ("unknown", Some("outcome unknown".to_owned())),
    };
    world.hit("admin", word);
    if let Some(answer) = answer {
        world.say("answer", format!("{request}: {answer}"));
    }
}

fn call(world: &Shared, request: &Request) -> Option<ApiCall> {
    let begin = |name: &str, kind, node: Option<u64>| {
        let vm = world.find_vm(name)?;
        Some(ApiCall::Begin { vm, kind, node: node.map(NodeId) })
    };
    let paused = |name: &str, paused| Some(ApiCall::SetPaused { vm: world.find_vm(name)?, paused });
    let cordon =
        |node, cordoned| Some(ApiCall::Change(Change::Cordon { node: NodeId(node), cordoned }));
    match request {
        Request::Create { .. } => None,
        Request::Start { vm, node } => begin(vm, TaskKind::Start, *node),
        Request::Stop { vm } => begin(vm, TaskKind::Stop, None),
        Request::Shutdown { vm } => begin(vm, TaskKind::Shutdown, None),
        Request::Migrate { vm, node } => begin(vm, TaskKind::Migrate, *node),
        Request::Save { vm } => begin(vm, TaskKind::Save, None),
        Request::Restore { vm } => begin(vm, TaskKind::Restore, None),
        Request::MoveDisk { .. } => None,
        Request::Discard { vm } => begin(vm, TaskKind::Discard, None),
        Request::Delete { vm } => begin(vm, TaskKind::Delete, None),
        Request::Show { vm } => Some(ApiCall::Show { vm: world.find_vm(vm)? }),
        Request::Pause { vm } => paused(vm, true),
        Request::Resume { vm } => paused(vm, false),
        Request::Protect { vm, is_on } => {
            Some(ApiCall::Change(crate::standby::set(world.find_vm(vm)?, *is_on)))
        }
        Request::Cancel { vm } => {
            let id = world.find_vm(vm)?;
            let task = world.committed(|state| {
                state.tasks.values().rev().find(|task| task.vm == id).map(|task| task.id)
            })?;
            Some(ApiCall::Change(Change::CancelTask { task, by: "admin".into() }))
        }
        Request::ShutDownCluster { mode, auto_start } => {
            Some(ApiCall::Change(crate::shutdown::stop(*mode, *auto_start)))
        }
        Request::StartCluster => Some(ApiCall::Change(crate::shutdown::start())),
        Request::Drain { node } => cordon(*node, true),
        Request::Undrain { node } => cordon(*node, false),
        Request::ConfirmDown { node } => {
            let who = "admin".to_owned();
            Some(ApiCall::Change(Change::ConfirmDown { node: NodeId(*node), who }))
        }
        Request::Maintain(request) => Some(ApiCall::Change(request.change(world))),
        Request::Balance => None,
        Request::Ha { vm, off_for_ms } => {
            let vm = match vm {
                Some(name) => Some(world.find_vm(name)?),
                None => None,
            };
            Some(ApiCall::Change(crate::availability::change(vm, *off_for_ms)))
        }
        Request::Unquarantine { node } => {
            let by = "admin".to_owned();
            Some(ApiCall::Change(Change::LiftQuarantine { node: NodeId(*node), by }))
        }
        Request::SetVm { vm, rules, size } => {
            let patch = rules.patch(|name| world.find_vm(name));
            let (vm, hardware) = (world.find_vm(vm)?, size.changes());
            let (name, plug) = (None, None);
            Some(ApiCall::Change(match rules.affinity.clone() {
                None if hardware.is_empty() => Change::SetVm { vm, patch },
                None => Change::Reconfigure { vm, name, patch, hardware },
                Some(affinity) => Change::Placement(PlacementChange::Reconfigure {
                    vm,
                    affinity,
                    name,
                    patch,
                    hardware,
                    plug,
                }),
            }))
        }
        Request::SetPolicy { patch } => {
            Some(ApiCall::Change(Change::Placement(PlacementChange::SetPolicy(*patch))))
        }
        Request::ResumeNode { node, return_vms } => {
            let resume = PlacementChange::Resume { node: NodeId(*node), return_vms: *return_vms };
            Some(ApiCall::Change(Change::Placement(resume)))
        }
        Request::SetCluster { patch } => {
            Some(ApiCall::Change(Change::SetCluster { patch: *patch }))
        }
    }
}

/// Restarts VMs one by one: each is stopped and started, or restored.
pub async fn restart_vms(world: Shared, vms: Vec<VmId>) {
    for vm in vms {
        let place = world.committed(|state| state.vms.get(&vm).map(|vm| vm.place.clone()));
        match place {
            Some(Place::Runner(_)) => {
                until_done(&world, vm, TaskKind::Stop).await;
                until_done(&world, vm, TaskKind::Start).await;
            }
            Some(Place::Sealed { .. }) => until_done(&world, vm, TaskKind::Restore).await,
            Some(_) => until_done(&world, vm, TaskKind::Start).await,
            None => {}
        }
    }
}

/// Repeats the request for a task until the task has started, then waits for the task to end.
async fn until_done(world: &Shared, vm: VmId, kind: TaskKind) {
    while !matches!(ask(world, ApiCall::Begin { vm, kind, node: None }).await, AdminReply::Done(_))
    {
        world.sleep(HOST, 500 * MS).await;
    }
    while world.committed(|state| state.vms.get(&vm).is_some_and(|vm| vm.task.is_some())) {
        world.sleep(HOST, 100 * MS).await;
    }
}
