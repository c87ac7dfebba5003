//! Crash injection tests for each kind of task. A new kind of task causes a compile error until it is listed here or in
//! `work/kinds.rs`.

use std::rc::Rc;

use bellwether_core::command::Change;
use bellwether_core::tasks::cluster_task::ClusterTaskKind;
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::tasks::work::Operation;
use bellwether_core::vm::profile::ProfileChange;
use bellwether_core::{HardwareChange, State, TaskKind, version};
use bellwether_types::VmId;
use bellwether_types::vm::DiskSpec;

use super::{ALL, At, Crash, LEADER, PREPARATION_MS, Played, Sweep, WORK, play_in, sweep_with};
use crate::admin::{self, HOST};
use crate::kernel::MS;
use crate::run::spawn_admin;
use crate::scenario::{Cluster, Opening, Scenario};
use crate::script::Script;
use crate::wire::ApiCall;
use crate::world::{Shared, World};
use crate::{rotation, sites, work};

/// Builds a list with a value for each variant of an enum. A missing variant is a compile error.
macro_rules! each_kind {
    ($kinds:ident { $($kind:ident => $value:expr,)* }) => {{
        let _is_exhaustive = |kind: $kinds| match kind { $($kinds::$kind => (),)* };
        vec![$(($kinds::$kind, $value)),*]
    }};
}

pub(crate) use each_kind;

/// A scenario file of `simulation/crashes/`.
macro_rules! in_file {
    ($name:literal) => {
        How::File(include_str!(concat!("../../crashes/", $name, ".scenario")))
    };
}

/// How the crash tests start a task of one kind.
#[derive(Clone, Copy)]
enum How {
    /// The task is started by a scenario file. Every such file already gets its own crash test, so the test for this
    /// task kind only checks that the file does start such a task.
    File(&'static str),
    /// The task is started by these requests, which scenario files cannot express. The requests act on a running VM,
    /// and crashes are injected only during the last one.
    Requests(&'static [fn(VmId) -> Change]),
    Rotation,
    /// The deletion of a thin checkpoint that the leader has found invalid.
    InvalidCheckpoint,
    /// The task is long work. Each of its operations, such as a clone, has its own crash test (`work/kinds.rs`).
    ByOperation,
}

fn vm_tasks() -> Vec<(TaskKind, How)> {
    each_kind!(TaskKind {
        Start => in_file!("start"),
        Stop => in_file!("stop"),
        Shutdown => in_file!("shutdown"),
        Migrate => in_file!("migration"),
        Save => in_file!("save-restore"),
        Restore => in_file!("save-restore"),
        Failover => in_file!("failover"),
        Settle => in_file!("guest-halts"),
        Delete => in_file!("delete"),
        Discard => in_file!("discard"),
        SavePacked => How::Requests(&[|vm| Change::BeginTask(request(vm, TaskKind::SavePacked))]),
        Plug => How::Requests(&[plug]),
        Checkpoint => How::Requests(&[take_checkpoint]),
        DeleteCheckpoint => How::Requests(&[take_checkpoint, delete_checkpoint]),
        MoveDisk => in_file!("disk-move"),
        Protect => in_file!("protect"),
    })
}

fn cluster_tasks() -> Vec<(ClusterTaskKind, How)> {
    each_kind!(ClusterTaskKind {
        Maintain => in_file!("maintain"),
        ClusterShutdown => in_file!("cluster-save"),
        ClusterStart => in_file!("cluster-save"),
        RotateCa => How::Rotation,
        Work => How::ByOperation,
    })
}

fn request(vm: VmId, kind: TaskKind) -> TaskRequest {
    TaskRequest { vm, kind, node: None, by: "admin".into() }
}

fn plug(vm: VmId) -> Change {
    let hardware = vec![HardwareChange::AddDisk(DiskSpec::raw("/s/disks/second.raw"))];
    let request = request(vm, TaskKind::Plug);
    Change::ReconfigureNow { request, name: None, patch: <_>::default(), hardware }
}

fn take_checkpoint(vm: VmId) -> Change {
    Change::BeginCheckpoint { request: request(vm, TaskKind::Checkpoint), name: "before".into() }
}

fn take_thin_checkpoint(vm: VmId) -> Change {
    Change::BeginThinCheckpoint {
        request: request(vm, TaskKind::Checkpoint),
        name: "before".into(),
    }
}

fn delete_checkpoint(vm: VmId) -> Change {
    let request = request(vm, TaskKind::DeleteCheckpoint);
    Change::BeginCheckpoint { request, name: "before".into() }
}

/// The crash test of one kind of task.
pub struct Case {
    pub name: String,
    crashes: &'static [Crash],
    play: Box<dyn Fn(At) -> Played + Send + Sync>,
}

impl Case {
    pub(crate) fn new(
        name: String,
        crashes: &'static [Crash],
        play: impl Fn(At) -> Played + Send + Sync + 'static,
    ) -> Self {
        Self { name, crashes, play: Box::new(play) }
    }

    pub fn sweep(&self) -> Sweep {
        sweep_with(self.crashes, &self.play)
    }
}

/// The crash tests of every kind of task, and of the operations between two sites.
pub fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for (kind, how) in vm_tasks() {
        let is_done = move |state: &State| {
            state.tasks.values().any(|it| it.kind == kind && it.outcome == Some(Ok(())))
        };
        cases.extend(how.case(format!("task/{kind:?}"), is_done));
    }
    for (kind, how) in cluster_tasks() {
        let is_done = move |state: &State| {
            state.cluster_tasks.values().any(|it| it.kind == kind && it.outcome == Some(Ok(())))
        };
        cases.extend(how.case(format!("task/{kind:?}"), is_done));
    }
    let is_deleted = |state: &State| {
        state.events.iter().any(|it| it.text.contains("is invalid"))
            && state.vms.values().all(|it| it.checkpoints.is_empty())
            && state.tasks.values().all(|it| it.kind != TaskKind::Restore)
    };
    cases.extend(How::InvalidCheckpoint.case("checkpoint/invalid".into(), is_deleted));
    let of_work = |(it, _)| work_case(format!("work/{it:?}"), it, version::LATEST, true);
    cases.extend(work::kinds().into_iter().map(of_work));
    cases.push(work_case("work/bound".into(), Operation::Clone, version::LATEST, false));
    cases.push(work_case("work/version-2".into(), Operation::Clone, version::CATALOG, true));
    cases.extend(sites::crash_cases());
    cases
}

/// A script for this cluster, without faults. Shortly after the tested operation starts, the cluster is required to
/// converge.
fn calm(cluster: Cluster) -> Script {
    let (opening, heal_at_ms) = (Opening::WhenReady, PREPARATION_MS + 1_000);
    let scenario = Scenario { opening, heal_at_ms, ..Scenario::calm(cluster) };
    Script { title: String::new(), scenario, expectations: Vec::new(), recorded: None }
}

impl How {
    /// Builds the test case. `is_done` must hold at the end, unless the crash is allowed to fail the task.
    fn case(
        self,
        name: String,
        is_done: impl Fn(&State) -> bool + Send + Sync + 'static,
    ) -> Option<Case> {
        let latest = |vms: &[&str]| calm(Cluster { is_latest: true, ..Cluster::of(3, vms) });
        let (script, crashes) = match self {
            // Ignore a parse error here. Each scenario file is also run as a crash test of its own, which reports the
            // error.
            Self::File(text) => (Script::parse(text).ok()?, &[][..]),
            Self::Requests(_) | Self::InvalidCheckpoint => (latest(&["web"]), ALL),
            Self::Rotation => (latest(&[]), LEADER),
            Self::ByOperation => return None,
        };
        Some(Case::new(name, crashes, move |at| {
            let world = World::new(script.scenario.seed, &script.scenario.cluster);
            if matches!(self, Self::Rotation) {
                rotation::enable(&world, script.scenario.seed);
            }
            let plan = |world: &Shared| match self {
                Self::Requests(all) => spawn_admin(world, send(Rc::clone(world), all)),
                Self::InvalidCheckpoint => spawn_admin(world, invalidate(Rc::clone(world))),
                Self::Rotation => spawn_admin(world, rotate(Rc::clone(world))),
                Self::File(_) | Self::ByOperation => {}
            };
            play_in(world, &script, at, plan, &is_done)
        }))
    }
}

async fn await_preparation(world: &World) {
    let left_ms = PREPARATION_MS.saturating_sub(world.since_opening(world.kernel.now()));
    world.sleep(HOST, (left_ms + 1) * MS).await;
}

async fn send(world: Shared, requests: &'static [fn(VmId) -> Change]) {
    let Some(vm) = world.find_vm("web") else { return };
    for (number, request) in (1..).zip(requests) {
        if number == requests.len() {
            await_preparation(&world).await;
        }
        admin::ask(&world, ApiCall::Change(request(vm))).await;
    }
}

async fn invalidate(world: Shared) {
    let Some(vm) = world.find_vm("web") else { return };
    let ask = async |change| {
        admin::ask(&world, ApiCall::Change(change)).await;
        while world.committed(|state| state.tasks.values().any(|it| it.outcome.is_none())) {
            world.sleep(HOST, 10 * MS).await;
        }
    };
    ask(take_thin_checkpoint(vm)).await;
    let copies = world.committed(|state| state.thin_copies(&state.vms[&vm]));
    let reasons = copies.into_iter().map(|it| (it.path, "its files are damaged".into())).collect();
    ask(Change::Profile { vm, change: ProfileChange::NoteInvalidCopies { reasons } }).await;
    ask(Change::BeginTask(request(vm, TaskKind::Stop))).await;
    ask(Change::BeginCheckpoint { request: request(vm, TaskKind::Restore), name: "before".into() })
        .await;
    await_preparation(&world).await;
    ask(delete_checkpoint(vm)).await;
}

async fn rotate(world: Shared) {
    await_preparation(&world).await;
    rotation::rotate_once(&world).await;
}

/// Builds the crash test of one operation. An operation that is meant to survive a change of leader must succeed,
/// unless the operation is cancelled.
fn work_case(name: String, operation: Operation, version: u32, keeps_running: bool) -> Case {
    Case::new(name, WORK, move |at| {
        let mut script = calm(Cluster::of(3, &[]));
        let world = work::world(&mut script.scenario, version, 0);
        let ask = move |world: Shared| async move {
            await_preparation(&world).await;
            work::request(&world, operation, 0, keeps_running);
        };
        let must_succeed = at.is_none() || (keeps_running && version >= version::TASKS);
        let is_done = |state: &State| {
            !must_succeed || state.cluster_tasks.values().any(|it| it.outcome == Some(Ok(())))
        };
        play_in(world, &script, at, |world| spawn_admin(world, ask(Rc::clone(world))), is_done)
    })
}
