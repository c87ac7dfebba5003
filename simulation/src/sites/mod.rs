//! Two whole clusters that replicate one VM, optionally with a witness. In runs without a witness, a second VM later
//! joins the consistency group.
//!
//! Each site is an ordinary [`World`] with its own scheduler. The two worlds take turns to advance by [`STEP`]. Every
//! message between them takes at least that long, so neither can see the other's future.

mod calls;
mod crashes;
mod data;
mod events;
mod jobs;
mod lead;
mod oracle;
mod pair;
mod violation;
mod witness;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bellwether_core::command::Change;
use bellwether_core::dr::{self, Automatic, DrChange, ReplicaVm};
use bellwether_core::version;
use bellwether_types::{ClusterId, VmId, WatchdogTiming};
pub(crate) use crashes::cases as crash_cases;
pub(crate) use lead::{begin, lead_of, mirror, withhold_grants};
use oracle::Oracle;
pub(crate) use pair::Pair;
use pair::{Files, Site};
use violation::Violation;

use crate::admin::{self, AdminReply};
use crate::coverage::Coverage;
use crate::kernel::{MS, Nanos, SECOND};
use crate::rng::Rng;
use crate::run::{self, Line, Run, RunResult};
use crate::scenario::{Cluster, Opening, Request, Scenario};
use crate::wire::ApiCall;
use crate::world::World;

/// The group of the two-site cases in the coverage table.
pub const GROUP: &str = "sites";
/// The cases that the standard set of seeds must cover.
pub const CASES: &[&str] = &[
    "switched over",
    "arrived with memory",
    "arrived cold",
    "switchover aborted",
    "surrender refused",
    "forced failover",
    "automatic failover",
    "taken over in an outage",
    "owner superseded",
    "grant withheld",
    "VM added",
];

const ID: &str = "00000000-0000-0000-0000-000000000001";
const NAMES: [&str; 3] = ["east", "west", "witness"];
const STEP: Nanos = 25 * MS;
const WAIT_MAX: Nanos = 240 * SECOND;
const REST: Nanos = 5 * SECOND;

/// Whether this seed also gets a run with two sites.
pub fn takes_part(seed: u64) -> bool {
    seed.is_multiple_of(16)
}

/// Runs the two-site simulation of a seed. Only the two-site cases ([`GROUP`]) count towards coverage. Otherwise these
/// runs could hide that the single-site runs miss one of the other cases.
pub fn run(seed: u64) -> Run {
    let mut rng = Rng::of(seed, "sites");
    let has_witness = rng.below(2) == 0;
    let cluster = events::cluster(&mut rng, has_witness);
    run_with(seed, cluster, has_witness, |pair, oracle| drive(pair, oracle, &mut rng))
}

/// Runs two sites, and calls `drive` once the VM is replicated.
fn run_with(
    seed: u64,
    cluster: Cluster,
    has_witness: bool,
    drive: impl FnOnce(&Rc<Pair>, &mut Oracle) -> Result<(), Violation>,
) -> Run {
    let mut rng = Rng::of(seed, "worlds");
    let clusters = [cluster.clone(), Cluster { vms: Vec::new(), ..cluster }];
    let sites = clusters.map(|cluster| {
        let scenario = Scenario { opening: Opening::WhenReady, ..Scenario::calm(cluster) };
        let world = World::new(rng.next(), &scenario.cluster);
        let hosts = 1..=world.cluster.nodes;
        world.installed.borrow_mut().extend(hosts.map(|host| (host, version::LATEST)));
        world.enable_work(0);
        run::begin(&world, &scenario);
        Site::new(world)
    });
    sites[0].files.set(Files { generation: 1, are_live: true, point: None });
    let pair = Rc::new(Pair {
        sites,
        witness: <_>::default(),
        cut_until: <_>::default(),
        trouble_permille: Cell::new(0),
        has_refusals: Cell::new(false),
        rng: RefCell::new(Rng::of(seed, "link")),
        points: RefCell::default(),
        forced: RefCell::default(),
        has_confirmed: Cell::new(false),
    });
    for (index, site) in pair.sites.iter().enumerate() {
        site.world.pair.replace(Some((Rc::clone(&pair), index)));
    }
    let result = replicate(&pair, has_witness).and_then(|vm| drive(&pair, &mut Oracle::new(vm)));
    let report = report(&pair, result);
    for site in &pair.sites {
        site.leads.take();
        site.world.pair.take();
        site.world.dispose();
    }
    report
}

fn now(pair: &Pair) -> Nanos {
    pair.sites[0].world.kernel.now()
}

fn step(pair: &Pair) -> Result<(), Violation> {
    let end = now(pair) + STEP;
    for (Site { world, .. }, name) in pair.sites.iter().zip(NAMES) {
        world.kernel.run_until(end);
        world.take_writes();
        if let Some(violation) = world.oracle.borrow().violation() {
            return Err(Violation::AtSite { site: name, finding: violation.to_owned() });
        }
    }
    Ok(())
}

fn wait(pair: &Pair, is_done: impl Fn() -> bool) -> Result<(), Violation> {
    let end = now(pair) + WAIT_MAX;
    while !is_done() {
        step(pair)?;
        if now(pair) > end {
            return Err(Violation::SetupUnfinished);
        }
    }
    Ok(())
}

/// Commits a change that sets the sites up, before any fault is injected.
fn commit(pair: &Pair, index: usize, change: DrChange) -> Result<(), Violation> {
    let (world, reply) = (&pair.sites[index].world, Rc::new(RefCell::new(None)));
    let (there, answer) = (Rc::clone(world), Rc::clone(&reply));
    run::spawn_admin(world, async move {
        let reply = admin::ask(&there, ApiCall::Change(Change::Dr(change))).await;
        answer.replace(Some(reply));
    });
    wait(pair, || reply.borrow().is_some())?;
    match reply.take() {
        Some(AdminReply::Done(_)) => Ok(()),
        other => Err(Violation::SetupFailed(other.map(Box::new))),
    }
}

fn paired(id: ClusterId, name: &str) -> dr::Site {
    dr::Site {
        id,
        name: name.into(),
        ca_pin: name.into(),
        public_key: name.into(),
        addresses: vec!["127.0.0.1:1".into()],
        has_fixed_addresses: false,
        quota_bytes: 0,
        bytes_per_s: 0,
        storages: <_>::default(),
        networks: <_>::default(),
        only_mapped_networks: false,
    }
}

/// Pairs the sites, and enables the replication of the first one's VM.
fn replicate(pair: &Pair, has_witness: bool) -> Result<VmId, Violation> {
    wait(pair, || pair.sites.iter().all(|site| site.world.founded.get()))?;
    let id_of = |site: &Site| site.world.committed(|state| Some(state.cluster.as_ref()?.id));
    let [east, west] = pair.sites.each_ref().map(|site| id_of(site).unwrap_or(ClusterId::MIN));
    let ids = [east, west, ClusterId::from_uuid(pair.rng.borrow_mut().uuid())];
    let name = events::VM.to_owned();
    let vm = pair.sites[0].world.find_vm(&name).ok_or(Violation::VmNotCreated)?;
    for (index, peer) in [(1, 0), (0, 1)] {
        let site = paired(ids[index], NAMES[index]);
        pair.witness.state.borrow_mut().dr.sites.insert(site.id, site);
        for other in [peer, 2] {
            let site = paired(ids[other], NAMES[other]);
            commit(pair, index, DrChange::Pair { site, invitation: None })?;
        }
    }
    let vms = [(vm, ReplicaVm { name: name.clone(), ..<_>::default() })].into();
    commit(pair, 0, calls::create(ids[1], true, name, vms))?;
    wait(pair, || pair.sites[1].files.get().point.is_some())?;
    let fence_ms = WatchdogTiming::default().wait_ms;
    let automatic = has_witness.then_some(Automatic { witness: ids[2], fence_ms });
    // Wait, so that the owner site gets its first lease.
    let end = now(pair) + 2 * SECOND;
    wait(pair, || now(pair) >= end)?;
    for index in [0, 1] {
        commit(pair, index, DrChange::SetAutomatic { id: ID.into(), generation: 1, automatic })?;
    }
    Ok(vm)
}

/// Injects the faults, ends them, and requires the sites to converge.
fn drive(pair: &Rc<Pair>, oracle: &mut Oracle, rng: &mut Rng) -> Result<(), Violation> {
    let begun = now(pair);
    pair.has_refusals.set(true);
    pair.trouble_permille.set([0, 10, 50][rng.index(3)]);
    for (at_ms, index, event) in events::random(rng, &pair.sites[0].world.cluster) {
        let there = Rc::clone(pair);
        let kernel = &pair.sites[index].world.kernel;
        kernel.at(begun + at_ms * MS, move |_| events::happen(&there, index, event));
    }
    oracle.advance(pair, events::FAULTS_MS * MS)?;
    await_convergence(pair, oracle)
}

fn await_convergence(pair: &Pair, oracle: &mut Oracle) -> Result<(), Violation> {
    pair.trouble_permille.set(0);
    pair.cut_until.iter().for_each(|until| until.set(0));
    pair.sites.iter().for_each(|site| crate::faults::heal(&site.world));
    let end = now(pair) + WAIT_MAX;
    let mut was_at_rest = false;
    loop {
        oracle.advance(pair, REST)?;
        match oracle::why_not_converged(pair) {
            None if was_at_rest => return Ok(()),
            Some(why) if now(pair) >= end => return Err(Violation::NotConverged { why }),
            why_not_converged => was_at_rest = why_not_converged.is_none(),
        }
        if !was_at_rest {
            for site in &pair.sites {
                run::ask_for_each_node(&site.world, |node| Request::Unquarantine { node });
            }
        }
    }
}

fn report(pair: &Pair, result: Result<(), Violation>) -> Run {
    let virtual_ms = now(pair) / MS;
    let mut run = Run {
        verdict: match result {
            Ok(()) => RunResult::Held,
            Err(violation) => RunResult::Broken { at_ms: virtual_ms, what: violation.to_string() },
        },
        log: Vec::new(),
        trace_hash: 0,
        coverage: Coverage::default(),
        events: 0,
        virtual_ms,
        timeline: <_>::default(),
    };
    for (Site { world, .. }, name) in pair.sites.iter().zip(NAMES) {
        let lines = world.log.take().into_iter();
        run.log
            .extend(lines.map(|line| Line { source: format!("{name} {}", line.source), ..line }));
        run.trace_hash = run.trace_hash.rotate_left(1) ^ world.kernel.trace_hash();
        run.events += world.kernel.events();
        for (group, case, count) in world.coverage.borrow().rows() {
            if group != GROUP {
                continue;
            }
            for _ in 0..count {
                run.coverage.hit(GROUP, &case);
            }
        }
    }
    run.log.sort_by_key(|line| line.at_ms);
    run
}
