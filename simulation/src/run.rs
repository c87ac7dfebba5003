//! One run: builds the world of a scenario, injects the faults, ends them, and requires the cluster to converge.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bellwether_core::state::Desired;
use bellwether_core::{Place, State, Task, Vm};
use bellwether_types::{BootId, NodeId, Strength, VmId};

use crate::coverage::Coverage;
use crate::kernel::{Host, MS, Nanos};
use crate::scenario::{Event, Opening, Request, Scenario};
use crate::timeline::{Begun, Timeline};
use crate::world::{Shared, World};
use crate::{access, admin, agent, backups, controller, faults, fencer, provisioning};

/// How often a run checks for a violation or for convergence.
const CHECK_INTERVAL: Nanos = 100 * MS;
/// How long the cluster must stay converged.
const CONVERGED_MS_MIN: u64 = 5_000;
/// The timeout for the cluster's startup.
const OPENING_MS_MAX: u64 = 120_000;

/// One line of the decision log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Line {
    pub at_ms: u64,
    /// The origin of the line: `cluster`, `task`, a controller, `admin` or `fault`.
    pub source: String,
    pub text: String,
}

impl std::fmt::Display for Line {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { at_ms, source, text } = self;
        write!(f, "{:>4}.{:03}  {source:<8} {text}", at_ms / 1_000, at_ms % 1_000)
    }
}

/// How a run ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RunResult {
    /// All invariants held, and the cluster converged.
    Held,
    Broken {
        at_ms: u64,
        what: String,
    },
}

/// The result of a run.
#[derive(Clone, PartialEq, Debug)]
pub struct Run {
    pub verdict: RunResult,
    pub log: Vec<Line>,
    /// A hash of all events in order. The same scenario always gives the same hash.
    pub trace_hash: u64,
    pub coverage: Coverage,
    pub events: u64,
    pub virtual_ms: u64,
    /// The history of VM and node states, if the scenario starts with a running cluster.
    pub timeline: Timeline,
}

/// Runs a scenario to its end.
pub fn run(scenario: &Scenario) -> Run {
    run_in(World::new(scenario.seed, &scenario.cluster), scenario, |_| ())
}

/// Runs a scenario in this world. `plan` adds events at the scenario's time zero.
pub(crate) fn run_in(world: Shared, scenario: &Scenario, plan: impl FnOnce(&Shared)) -> Run {
    let mut timeline = Timeline::default();
    begin(&world, scenario);
    let opened = open(&world, scenario, plan);
    let broken = opened.and_then(|()| drive(&world, scenario, &mut timeline)).err();
    timeline.begun = begun(&world);
    let verdict = match broken {
        None => RunResult::Held,
        Some(what) => RunResult::Broken { at_ms: world.kernel.now() / MS, what },
    };
    let (revoked, late, torn) =
        world.storage.server(|server| (server.revoked, server.late_refused, server.torn));
    for (name, count) in
        [("lock-revoked", revoked), ("late-write-refused", late), ("torn-or-lost", torn)]
    {
        (0..count).for_each(|_| world.hit("storage", name));
    }
    let result = Run {
        verdict,
        log: world.log.borrow().clone(),
        trace_hash: world.kernel.trace_hash(),
        coverage: world.coverage.borrow().clone(),
        events: world.kernel.events(),
        virtual_ms: world.kernel.now() / MS,
        timeline,
    };
    world.dispose();
    result
}

pub(crate) fn begin(world: &Shared, scenario: &Scenario) {
    let admin_host = Host {
        up: true,
        frozen: false,
        boot_id: BootId::from_uuid(uuid::Uuid::nil()),
        booted_at: 0,
        drift_ppm: 0,
        wall_ahead_ms: 0,
        suspended_ns: 0,
        suspended_since: None,
    };
    world.kernel.add_host(admin::HOST, admin_host);
    for id in 1..=scenario.cluster.controllers {
        controller::start(world, id);
    }
    for node in 1..=scenario.cluster.nodes {
        agent::start(world, NodeId(node));
        fencer::start(world, NodeId(node));
    }
    let founder = Rc::clone(world);
    let wait = scenario.opening == Opening::WhenReady;
    spawn_admin(world, async move { admin::found(&founder, wait).await });
}

/// Waits for the moment from which the scenario's event times count (see `Opening`), and schedules the events.
fn open(world: &Shared, scenario: &Scenario, plan: impl FnOnce(&Shared)) -> Result<(), String> {
    if scenario.opening == Opening::WhenReady {
        while !world.founded.get() {
            step(world)?;
            if world.kernel.now() > OPENING_MS_MAX * MS {
                return Err("the cluster did not finish starting".to_owned());
            }
        }
        world.log.borrow_mut().clear();
        world.placements.borrow_mut().clear();
        world.opened_at.set(world.kernel.now());
        crate::narrate::opening(world);
    }
    for timed in &scenario.events {
        let (there, event) = (Rc::clone(world), timed.event.clone());
        world.kernel.at(world.opened_at.get() + timed.at_ms * MS, move |_| happen(&there, event));
    }
    crate::upgrade::plan(world);
    plan(world);
    // Send random background requests (disk moves, provisioning, backups and others) only if the cluster has the latest
    // version and no recovery will truncate the log. The checks of those requests need the whole log.
    let is_busy = scenario.cluster.installs.is_empty() && !world.recovery.borrow().is_planned;
    if scenario.settle_ms_max.is_some() {
        if scenario.cluster.tpm_nodes > 0 {
            let (there, until_ms) = (Rc::clone(world), scenario.heal_at_ms);
            spawn_admin(world, provisioning::send(there, until_ms, "machines", crate::pc::request));
        }
        if crate::disk_move::takes_part(scenario.seed) && is_busy {
            spawn_admin(world, crate::disk_move::run(Rc::clone(world), scenario.heal_at_ms));
        }
        if provisioning::takes_part(scenario.seed) && is_busy {
            crate::maintain::plan(world, scenario.seed, scenario.heal_at_ms);
            spawn_admin(world, provisioning::run(Rc::clone(world), scenario.heal_at_ms));
            let (there, until_ms) = (Rc::clone(world), scenario.heal_at_ms);
            spawn_admin(world, provisioning::send(there, until_ms, "backups", backups::request));
            let there = Rc::clone(world);
            spawn_admin(world, provisioning::send(there, until_ms, "access", access::request));
            let (there, request) = (Rc::clone(world), crate::availability::request);
            spawn_admin(world, provisioning::send(there, until_ms, "availability", request));
        }
        let (there, heal_at) = (Rc::clone(world), world.opened_at.get() + scenario.heal_at_ms * MS);
        world.kernel.at(heal_at, move |_| {
            faults::heal(&there);
            ask_for_each_node(&there, |node| Request::Undrain { node });
        });
        // Repeat the undrain request, because the first one can be lost, or undone by a drain that was still in
        // progress.
        let there = Rc::clone(world);
        world.kernel.at(heal_at + 60_000 * MS, move |_| {
            ask_for_each_node(&there, |node| Request::Undrain { node });
        });
        // End the quarantine of nodes that were lost too often. Do so again a minute later, because work that was still
        // in progress can cause another quarantine.
        for after_ms in [1_000, 60_000] {
            let there = Rc::clone(world);
            world.kernel.at(heal_at + after_ms * MS, move |_| {
                ask_for_each_node(&there, |node| Request::Unquarantine { node });
                crate::shutdown::start_if_down(&there);
            });
        }
    }
    Ok(())
}

pub(crate) fn ask_for_each_node(world: &Shared, request: impl Fn(u64) -> Request) {
    (1..=world.cluster.nodes).for_each(|node| happen(world, Event::Request(request(node))));
}

/// The guests that have started since the scenario's time zero.
fn begun(world: &Shared) -> Vec<Begun> {
    let oracle = world.oracle.borrow();
    let since = oracle.begun.iter().filter(|(at, ..)| *at >= world.opened_at.get());
    let begun = since.map(|(at, vm, node, resumed)| Begun {
        at_ms: world.since_opening(*at),
        vm: oracle.reference().vm_name(*vm),
        node: node.0,
        resumed: *resumed,
    });
    begun.collect()
}

pub(crate) fn spawn_admin(world: &Shared, work: impl Future<Output = ()> + 'static) {
    let process = world.kernel.start_process(admin::HOST, "admin");
    world.kernel.spawn(process, work);
}

pub(crate) fn happen(world: &Shared, event: Event) {
    match event {
        Event::Fault(fault) => faults::inject(world, &fault),
        Event::Request(request) => spawn_admin(world, admin::request(Rc::clone(world), request)),
    }
}

/// Advances time until an invariant is violated or the cluster has converged.
fn drive(world: &Shared, scenario: &Scenario, timeline: &mut Timeline) -> Result<(), String> {
    let watched = scenario.opening == Opening::WhenReady;
    while world.kernel.now() < world.opened_at.get() + scenario.heal_at_ms * MS {
        if watched {
            timeline.look(world);
        }
        step(world)?;
    }
    if watched {
        timeline.look(world);
    }
    let Some(settle_ms_max) = scenario.settle_ms_max else { return Ok(()) };
    await_convergence(world, settle_ms_max)?;
    // A fault can leave stale state files, which are deleted at the VM's next start. So restart such VMs. This loops
    // because a start can unblock a dependent VM, which may have stale files too.
    let mut restarted = BTreeSet::new();
    loop {
        let stale = stale_files(world);
        if let Some((_, path)) = stale.iter().find(|(vm, _)| restarted.contains(vm)) {
            return Err(format!("liveness: unused state file {path} was not removed"));
        }
        let vms: BTreeSet<VmId> = stale.iter().map(|(vm, _)| *vm).collect();
        if vms.is_empty() {
            return Ok(());
        }
        restart(world, &vms, settle_ms_max)?;
        restarted.extend(vms);
    }
}

/// Restarts VMs that have stale state files, and waits for the cluster to converge.
fn restart(world: &Shared, vms: &BTreeSet<VmId>, settle_ms_max: u64) -> Result<(), String> {
    world.say("heal", "VMs with old state files are restarted");
    let restarts = admin::restart_vms(Rc::clone(world), vms.iter().copied().collect());
    let done = Rc::new(Cell::new(false));
    let set_done = Rc::clone(&done);
    spawn_admin(world, async move {
        restarts.await;
        set_done.set(true);
    });
    let end = world.kernel.now() + settle_ms_max * MS;
    while !done.get() && world.kernel.now() < end {
        step(world)?;
    }
    await_convergence(world, settle_ms_max)
}

/// Advances time until the cluster has stayed converged for a while.
fn await_convergence(world: &Shared, ms_max: u64) -> Result<(), String> {
    let end = world.kernel.now() + ms_max * MS;
    let mut rests_since = None;
    loop {
        step(world)?;
        let now = world.kernel.now();
        match why_not_converged(world).or_else(|| world.committed(provisioning::why_not_converged))
        {
            None if now - *rests_since.get_or_insert(now) >= CONVERGED_MS_MIN * MS => return Ok(()),
            None => {}
            Some(why) if now >= end => {
                let waited = ms_max / 1_000;
                return Err(format!("liveness: {waited} s after all faults ended: {why}"));
            }
            Some(_) => rests_since = None,
        }
    }
}

/// The state files that no VM refers to.
fn stale_files(world: &Shared) -> Vec<(VmId, String)> {
    let files: Vec<(VmId, String)> = world.storage.server(|server| {
        server.states.iter().map(|(path, file)| (file.vm, path.clone())).collect()
    });
    world.committed(|state| {
        let named = |vm: &VmId, path: &str| match state.vms.get(vm).map(|vm| &vm.place) {
            Some(Place::Sealed { file, .. }) => file.path.display().to_string() == path,
            _ => false,
        };
        // Skip a VM that is down because it depends on a stopped VM. Only a restart would delete its stale files, and
        // it cannot be restarted now.
        let idle = |vm: &VmId| state.vms.get(vm).is_some_and(|vm| waits(state, vm));
        files.into_iter().filter(|(vm, path)| !named(vm, path) && !idle(vm)).collect()
    })
}

fn step(world: &Shared) -> Result<(), String> {
    world.kernel.run_until(world.kernel.now() + CHECK_INTERVAL);
    world.take_writes();
    match world.oracle.borrow().violation() {
        Some(violation) => Err(violation.to_owned()),
        None => Ok(()),
    }
}

/// The reason why the cluster has not converged, if any.
pub(crate) fn why_not_converged(world: &Shared) -> Option<String> {
    let oracle = world.oracle.borrow();
    let state = oracle.reference();
    if state.is_recovering() || world.recovery.borrow().has_two_clusters() {
        return Some("the cluster is recovering".into());
    }
    let works = |task: &&Task| !state.vms.get(&task.vm).is_some_and(|vm| waits(state, vm));
    if let Some(task) = state.active_tasks().find(works) {
        return Some(format!(
            "task {} ({} of {}) is stuck at {}: {:?}",
            task.id,
            task.kind.as_str(),
            task.vm_name,
            task.step.name(),
            task.log.last()
        ));
    }
    if let Some(why) = crate::maintain::why_not_converged(state) {
        return Some(why);
    }
    if let Some(node) = state.nodes.values().find(|node| !node.is_online()) {
        return Some(format!("{} is {:?}", node.name, node.liveness));
    }
    let vms = state.vms.values();
    vms.filter_map(|vm| unrest_of(world, &oracle, vm))
        .next()
        .or_else(|| together(state))
        .or_else(|| crate::placement::why_not_converged(state))
        .or_else(|| crate::shutdown::why_not_converged(state))
        .or_else(|| crate::rotation::why_not_converged(world, state))
        .or_else(|| crate::work::why_not_converged(world, state))
        .or_else(|| crate::lun::why_not_converged(world, state))
        .or_else(|| crate::standby::why_not_converged(state))
        .or_else(|| crate::incidents::why_not_converged(state))
        .or_else(|| leftovers(world, &oracle))
}

/// Whether a VM is down because it depends on another VM that the operator keeps stopped.
fn waits(state: &State, vm: &Vm) -> bool {
    let is_down = |other: &Vm| other.desired != Desired::Running || waits(state, other);
    let others = vm.rules.start_after.iter().filter_map(|other| state.vms.get(other));
    vm.place.runner().is_none() && others.into_iter().any(is_down)
}

/// Finds VMs that run on the same node despite a hard anti-affinity rule.
fn together(state: &State) -> Option<String> {
    let hard = |vm: &Vm| vm.rules.anti_affinity.values().any(|how| *how == Strength::Hard);
    let homes = state.vms.values().filter(|vm| hard(vm));
    let mut seen = BTreeMap::new();
    for vm in homes {
        let Some(node) = vm.runs_on() else { continue };
        for group in vm.rules.anti_affinity.keys() {
            if let Some(other) = seen.insert((node, group), &vm.spec.name) {
                let name = &vm.spec.name;
                return Some(format!(
                    "{name} and {other} must be kept apart, but run on the same node"
                ));
            }
        }
    }
    None
}

fn unrest_of(world: &Shared, oracle: &crate::oracle::Oracle, vm: &Vm) -> Option<String> {
    let lives: Vec<_> = oracle
        .vmms
        .iter()
        .filter(|(process, fact)| fact.vm == vm.id && world.kernel.lives(**process))
        .map(|(_, fact)| (fact.node, fact.epoch, fact.open || fact.paused))
        .collect();
    let name = &vm.spec.name;
    match (vm.desired, &vm.place) {
        (Desired::Running, _) if waits(oracle.reference(), vm) => {
            (!lives.is_empty()).then(|| format!("{name} waits for another VM, VMMs: {lives:?}"))
        }
        (Desired::Running, Place::Runner(runner)) => {
            let mut wanted = vec![(runner.node, runner.epoch, true)];
            wanted.extend(vm.standby.iter().map(|it| (it.vmm.node, it.vmm.epoch, false)));
            (lives != wanted).then(|| format!("{name} should run as {wanted:?}, VMMs: {lives:?}"))
        }
        (Desired::Stopped, Place::Stopped) => {
            (!lives.is_empty()).then(|| format!("{name} is stopped, VMMs: {lives:?}"))
        }
        (Desired::Saved, Place::Sealed { file, .. }) => {
            let path = file.path.display().to_string();
            let kept = world.storage.server(|server| server.states.contains_key(&path));
            (!lives.is_empty() || !kept)
                .then(|| format!("{name} is saved, file exists: {kept}, VMMs: {lives:?}"))
        }
        (desired, place) => {
            Some(format!("{name} should be {}, but is {place:?}", desired.as_str()))
        }
    }
}

/// Describes a VMM or a state file that a deleted VM has left behind, if any.
fn leftovers(world: &Shared, oracle: &crate::oracle::Oracle) -> Option<String> {
    let state = oracle.reference();
    let orphan = oracle
        .vmms
        .iter()
        .find(|(process, fact)| world.kernel.lives(**process) && !state.vms.contains_key(&fact.vm));
    if let Some((process, _)) = orphan {
        return Some(format!("{} belongs to no VM", world.kernel.name_of(*process)));
    }
    let gone = world.storage.server(|server| {
        let mut files = server.states.values();
        // A recovery from a lost quorum does not delete the files of VMs that the recovered state lacks, so leftovers
        // are expected after such a recovery.
        files.find(|file| !state.vms.contains_key(&file.vm) && state.recovery.term == 0).cloned()
    });
    gone.map(|file| format!("a state file of a VM that was deleted: {file:?}"))
}
