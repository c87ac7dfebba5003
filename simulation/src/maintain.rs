//! Rolling maintenance: its requests, and a model of the commands on the hosts.
//!
//! Every command takes [`COMMAND_MS`], and restarts the host's agent and controller as a package upgrade does. The
//! command `flaky` fails in the first attempt on a task's first host. No command or reboot may begin on a host that
//! has a VM.

use std::collections::BTreeMap;
use std::rc::Rc;

use bellwether_controller_steps::{CommandState, HostCommand};
use bellwether_core::State;
use bellwether_core::command::Change;
use bellwether_core::maintenance::rolling::{
    Controllers, HostWork, MaintainChange, STEP_TIMEOUT_MS, order,
};
use bellwether_core::members::voters::Voters;
use bellwether_types::{BootId, NodeId, TaskId};

use crate::kernel::{HostId, MS, Nanos};
use crate::net::Address;
use crate::rng::Rng;
use crate::script::words::{self, Words, duration_ms};
use crate::world::{Shared, World};
use crate::{Fault, faults, provisioning, run};

pub const GROUP: &str = "maintain";
pub const CASES: &[&str] = &[
    "begin",
    "resume",
    "cancel",
    "check",
    "move-leadership",
    "drain",
    "run",
    "reboot",
    "validate",
    "return",
];

const COMMAND_MS: u64 = 2_000;
const SHUTDOWN_MS: u64 = 500;
const REBOOT_MS: u64 = 6_000;

/// The host's boot ID and the start time, for each command that has started. The key is the node, the task, the
/// attempt, and whether the command is the reboot.
pub type Started = BTreeMap<(NodeId, TaskId, u32, bool), (BootId, Nanos)>;

/// `bell cluster maintain`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Maintain {
    command: Option<String>,
    reboot: bool,
    resume: bool,
    step_timeout_ms: Option<u64>,
}

impl Maintain {
    pub(crate) fn rebooting() -> Self {
        Self { reboot: true, ..Self::default() }
    }

    pub(crate) fn parse(words: &mut Words<'_>) -> words::Result<Self> {
        let mut request = Self::default();
        while let Some(word) = words.next() {
            match word {
                "--run" => request.command = Some(words.take("a command")?.to_owned()),
                "--reboot" => request.reboot = true,
                "--resume" => request.resume = true,
                "--step-timeout" => {
                    request.step_timeout_ms = Some(duration_ms(words.take("a duration")?)?)
                }
                "--yes" | "-y" | "--no-wait" => {}
                other => {
                    return Err(format!(
                        "the simulator does not support `{other}` for `bell cluster maintain`"
                    ));
                }
            }
        }
        Ok(request)
    }

    pub(crate) fn change(&self, world: &World) -> Change {
        let controllers = controllers(world, world.leader.get().unwrap_or(1));
        world.committed(|state| self.change_of(state, &controllers))
    }

    fn change_of(&self, state: &State, controllers: &Controllers) -> Change {
        let Self { command, reboot, resume, step_timeout_ms } = self.clone();
        let by = "admin".to_owned();
        if resume {
            return Change::Maintain(MaintainChange::Resume { step_timeout_ms, by });
        }
        let work = HostWork {
            command,
            reboot,
            step_timeout_ms: step_timeout_ms.unwrap_or(STEP_TIMEOUT_MS),
        };
        let hosts = order(state, &state.nodes.keys().copied().collect(), controllers);
        Change::Maintain(MaintainChange::Begin { work, hosts, by })
    }
}

impl std::fmt::Display for Maintain {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let options = [
            self.command.as_ref().map(|name| format!(" --run {name}")),
            self.reboot.then(|| " --reboot".into()),
            self.resume.then(|| " --resume".into()),
            self.step_timeout_ms.map(|ms| format!(" --step-timeout {}s", ms / 1_000)),
        ];
        write!(f, "bell cluster maintain{}", String::from_iter(options.into_iter().flatten()))
    }
}

pub fn controllers(world: &World, leader: u64) -> Controllers {
    let ids = || 1..=world.cluster.controllers;
    let can_reach = |id| world.net.can_reach(HostId(leader), Address::Controller(id));
    let voters = Voters(ids().map(|id| (id, id == leader || can_reach(id))).collect());
    Controllers { leader, voters, by_node: ids().map(|id| (NodeId(id), id)).collect() }
}

/// Why an agent does not run a command.
#[derive(Debug, thiserror::Error)]
pub enum CommandRefusal {
    #[error("the node has seen a newer term")]
    StaleTerm,
    #[error("the host has rebooted since the request")]
    Rebooted,
}

/// Models the agent's handling of `RunCommand` in `node-agent/src/host_commands.rs`.
pub fn run_command(
    world: &Shared,
    term: u64,
    request: HostCommand<'_>,
) -> Result<CommandState, CommandRefusal> {
    let HostCommand { maintenance, node, boot_id, name } = request;
    if world.runtime(node, |runtime| runtime.term > term) {
        return Err(CommandRefusal::StaleTerm);
    }
    let key = (node, maintenance.task, maintenance.attempt, name.is_none());
    let started = world.host_commands.borrow().get(&key).copied();
    let Some((boot, at)) = started else {
        if boot_id != world.boot(node) {
            return Err(CommandRefusal::Rebooted);
        }
        world.host_commands.borrow_mut().insert(key, (boot_id, world.kernel.now()));
        start(world, node, name);
        return Ok(CommandState::Starting);
    };
    let has_ended = world.kernel.now() >= at + COMMAND_MS * MS;
    let is_first = maintenance.hosts_done == 0 && maintenance.attempt == 1;
    Ok(match name {
        _ if boot != world.boot(node) => CommandState::Interrupted {
            error: "the command was interrupted".into(),
            output: Vec::new(),
        },
        _ if !has_ended => CommandState::Running,
        Some("flaky") if is_first => CommandState::Failed {
            error: "command flaky exited with status 1".into(),
            output: Vec::new(),
        },
        _ => CommandState::Succeeded,
    })
}

fn start(world: &Shared, id: NodeId, name: Option<&str>) {
    if name.is_none() {
        crate::ceph::note_reboot(world, id);
    }
    if let Some(vm) =
        world.committed(|state| state.vms_of(id).next().map(|vm| vm.spec.name.clone()))
    {
        world
            .oracle
            .borrow_mut()
            .fail(format!("maintenance: n{id} is worked on while it runs VM {vm}"));
    }
    world.say(
        "host",
        format!("n{id} runs {}, and has no VMs", name.unwrap_or("its reboot command")),
    );
    let (node, for_ms) = (id.0, SHUTDOWN_MS);
    let effects = match name {
        Some(_) => {
            vec![Fault::KillAgent { node, for_ms }, Fault::KillController { id: node, for_ms }]
        }
        None => vec![Fault::Power { node, for_ms: REBOOT_MS }],
    };
    soon(world, effects);
}

/// Makes the leader step down. The simulated Raft has no leadership transfer, so the leader is stopped for longer than
/// an election takes.
pub fn step_down(world: &Shared, id: u64) {
    soon(world, vec![Fault::KillController { id, for_ms: 3_000 }]);
}

fn soon(world: &Shared, effects: Vec<Fault>) {
    let there = Rc::clone(world);
    world
        .kernel
        .after(SHUTDOWN_MS * MS, move |_| effects.iter().for_each(|it| faults::cause(&there, it)));
}

/// In every eighth seed, an administrator begins, resumes and cancels rolling maintenance until the faults end.
pub fn plan(world: &Shared, seed: u64, heal_at_ms: u64) {
    if seed % 8 != 3 {
        return;
    }
    let world = Rc::clone(world);
    run::spawn_admin(&Rc::clone(&world), async move {
        provisioning::send(Rc::clone(&world), heal_at_ms, GROUP, request).await;
        provisioning::send(world, u64::MAX / MS, GROUP, wind_up).await;
    });
}

fn request(state: &State, rng: &mut Rng) -> Option<(&'static str, Change)> {
    if state.running_maintenance().is_some() {
        return cancel(state).filter(|_| rng.below(150) == 0);
    }
    let request = Maintain {
        command: [None, Some("upgrade"), Some("flaky")][rng.index(3)].map(String::from),
        reboot: rng.below(4) > 0,
        resume: state.maintenance.is_some() && rng.below(4) > 0,
        step_timeout_ms: Some(20_000),
    };
    // The administrator does not know the leader, so the leader's host can be anywhere in the maintenance order.
    let unknown = Controllers { leader: 0, voters: Voters::default(), by_node: BTreeMap::new() };
    let name = if request.resume { "resume" } else { "begin" };
    (rng.below(8) == 0).then(|| (name, request.change_of(state, &unknown)))
}

fn cancel(state: &State) -> Option<(&'static str, Change)> {
    let task = state.running_maintenance()?.task;
    Some(("cancel", Change::CancelTask { task, by: "admin".into() }))
}

/// Returns the next request needed to end a maintenance. The first is a cancellation, which is not repeated because one
/// must be enough. The second resumes the node that was left drained, if any.
fn wind_up(state: &State, _: &mut Rng) -> Option<(&'static str, Change)> {
    match state.running_maintenance() {
        Some(it) => cancel(state).filter(|_| it.cancelled_by.is_none()),
        None => {
            let node = state.maintenance.as_ref()?.drained?;
            Some(("node resumed", Change::Cordon { node, cordoned: false }))
        }
    }
}

/// Describes the maintenance that keeps the cluster from converging, if any.
pub fn why_not_converged(state: &State) -> Option<String> {
    let it = state.running_maintenance()?;
    Some(format!("the maintenance is stuck at {}", it.step.as_str()))
}
