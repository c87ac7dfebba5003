//! A node's fencer and its watchdog. The decisions are made by `bellwether_agent_core::fencing`.
//!
//! ```text
//!   fencer: arms the watchdog --> pets it while the lease is fresh, or while no VM depends on the lease
//!           --> if the fencer is killed, the watchdog stays armed
//!   device: not petted for its period (plus up to a tenth) --> resets the host within a second
//!           --> the host boots after a while; a software watchdog freezes together with its host
//! ```
//!
//! As with the kernel's watchdog devices, opening one pets it, and so does the exit of the process that holds it.

use std::rc::Rc;

use bellwether_agent_core::fencing::{self, Dependents, FencerDecision, Grant, Petting, Vmm};
use bellwether_types::{Arbiter, NodeId, WatchdogBound, WatchdogTiming};

use crate::faults;
use crate::kernel::{HostId, Kernel, MS, Nanos, ProcId, SECOND};
use crate::scenario::Watchdog;
use crate::world::{Facts, Shared, World};

/// The fencer's polling interval.
const TICK: Nanos = 250 * MS;
/// The maximum time from a watchdog's expiry to the reset of its host.
const RESET_MAX: Nanos = SECOND;
/// How long a host takes to boot after it was reset.
const BOOT: (Nanos, Nanos) = (20 * SECOND, 40 * SECOND);

/// An armed watchdog.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Armed {
    petted: Nanos,
    /// The actual period, which may differ from the reported one.
    period: Nanos,
    hardware: bool,
    /// Identifies this arming of the watchdog, to distinguish it from earlier and later ones.
    serial: u64,
}

struct Fencer {
    world: Shared,
    process: ProcId,
    node: NodeId,
    bound: WatchdogBound,
}

/// Starts the fencer of a node that has a watchdog.
pub fn start(world: &Shared, node: NodeId) {
    let Some(watchdog) = world.cluster.equipment_of(node.0).watchdog else { return };
    let process = world.kernel.start_process(HostId(node.0), format!("f{node}"));
    world.fencers.borrow_mut().insert(node, process);
    let WatchdogTiming { pet_ms, stop_ms, .. } = WatchdogTiming::default();
    let bound = WatchdogBound { watchdog_ms: watchdog.period_ms(), pet_ms, stop_ms };
    let fencer = Fencer { world: Rc::clone(world), process, node, bound };
    world.kernel.spawn(process, async move {
        fencer.world.sleep(HostId(node.0), 20 * MS).await;
        arm(&fencer.world, node, watchdog);
        let hardware = matches!(watchdog, Watchdog::Hardware { .. });
        let facts = Facts { bound, hardware };
        fencer.world.runtime(node, |runtime| runtime.facts = Some(facts));
        loop {
            fencer.step();
            fencer.world.sleep(HostId(node.0), TICK).await;
        }
    });
}

/// Ends a fencer as SIGKILL does: the kernel pets the watchdog once more and leaves it armed.
pub fn kill(world: &World, node: NodeId) {
    let process = world.fencers.borrow_mut().remove(&node);
    if process.is_some_and(|process| world.kernel.end_process(process)) {
        pet(world, node);
    }
}

/// Asks the fencer to disarm its watchdog and exit. It refuses while a VM depends on the watchdog.
pub fn disarm(world: &Shared, node: NodeId) {
    let process = world.fencers.borrow().get(&node).copied();
    let Some(process) = process.filter(|process| !world.kernel.is_standing(*process)) else {
        return;
    };
    let stop_ms = WatchdogTiming::default().stop_ms;
    if look(world, node, stop_ms * MS) != Dependents::None {
        world.hit("fencer", "not disarmed");
        return world
            .say("fencer", format!("the fencer of n{node} refuses to disarm the watchdog"));
    }
    world.hit("fencer", "disarmed");
    world.say("fencer", format!("the fencer of n{node} disarmed the watchdog"));
    // Clear the fencer's report first, so that nothing relies on the watchdog once it is disarmed.
    world.runtime(node, |runtime| runtime.facts = None);
    world.watchdogs.borrow_mut().remove(&node);
    world.fencers.borrow_mut().remove(&node);
    world.kernel.end_process(process);
}

impl Fencer {
    /// One iteration of the fencer's loop, in the same order as `bellwether-fencer`.
    fn step(&self) {
        let (world, node) = (&self.world, self.node);
        let now = world.kernel.boottime(HostId(node.0));
        let deadline = world.runtime(node, |runtime| runtime.grant.deadline_ns);
        let grant = fencing::grant(Some(deadline), now, self.bound.pet_ms * MS);
        if grant == Grant::Fresh {
            self.pet("pets: granted");
        }
        let dependents = look(world, node, self.bound.stop_ms * MS);
        match fencing::petting(grant, dependents) {
            Petting::Granted => {}
            Petting::NobodyDepends => self.pet("pets: nobody depends"),
            Petting::Held => world.hit("fencer", "holds"),
        }
    }

    fn pet(&self, why: &'static str) {
        let (world, node) = (&self.world, self.node);
        world.hit("fencer", why);
        pet(world, node);
        let boot = world.boot(node);
        let granted = world.granted.borrow().get(&boot).copied().unwrap_or(0);
        // The host's clock may run slow, so extend `pet_ms` by the drift that the `watchdog` fence proof allows.
        let latest = granted + self.bound.pet_ms * MS * 10 / 9;
        if world.kernel.now() > latest {
            world.oracle.borrow_mut().petted_without_grant(node, boot);
        }
        debug_assert!(world.kernel.lives(self.process));
    }
}

/// Checks the node's VMMs that use the lease arbiter, and kills those that are overdue.
fn look(world: &Shared, node: NodeId, stop_ns: Nanos) -> Dependents {
    let now = world.kernel.boottime(HostId(node.0));
    let found: Vec<(Option<ProcId>, Vmm)> = world.runtime(node, |runtime| {
        let may = runtime
            .incarnations
            .iter()
            .filter(|(_, record)| record.arbiter == Arbiter::Lease && record.may_have_run);
        may.map(|(at, record)| {
            let deadline_ns = runtime.pages.get(at).map(|page| page.deadline_ns);
            (record.process, Vmm { deadline_ns, held: runtime.held.contains(at) })
        })
        .collect()
    });
    let mut dependents = Dependents::None;
    for (process, vmm) in found {
        dependents = dependents.and(match process {
            None => Dependents::Unknown,
            Some(process) if world.has_ended(process) => Dependents::None,
            Some(process) => {
                let verdict = fencing::verdict(vmm, now, stop_ns);
                if verdict == FencerDecision::Kill && world.kernel.lives(process) {
                    world.hit("fencer", "kills a VMM");
                    let name = world.kernel.name_of(process);
                    world.say(
                        "fencer",
                        format!(
                            "the fencer of n{node} kills VMM {name}, which did not pause in time"
                        ),
                    );
                    world.end_vmm(process, None);
                }
                verdict.dependents()
            }
        });
    }
    dependents
}

// --- the device ---

/// Opens the watchdog device, which arms it unless it is armed already.
fn arm(world: &Shared, node: NodeId, watchdog: Watchdog) {
    if world.watchdogs.borrow().contains_key(&node) {
        return pet(world, node);
    }
    let late = world.shared_rng.borrow_mut().below(100);
    let (now, serial) = (world.kernel.now(), world.kernel.events());
    let period = watchdog.period_ms() * MS / 1_000 * (1_000 + late);
    let hardware = matches!(watchdog, Watchdog::Hardware { .. });
    let armed = Armed { petted: now, period, hardware, serial };
    world.watchdogs.borrow_mut().insert(node, armed);
    count(world, node, serial, now + period);
}

fn pet(world: &World, node: NodeId) {
    if let Some(armed) = world.watchdogs.borrow_mut().get_mut(&node) {
        armed.petted = world.kernel.now();
    }
}

/// Checks the watchdog at time `at`, and resets the host if it has expired.
fn count(world: &Shared, node: NodeId, serial: u64, at: Nanos) {
    let there = Rc::clone(world);
    world.kernel.at(at, move |kernel| {
        let armed = there.watchdogs.borrow().get(&node).copied();
        let Some(armed) = armed.filter(|armed| armed.serial == serial) else { return };
        let (now, due) = (kernel.now(), armed.petted + armed.period);
        // A software watchdog does not fire while its host is frozen.
        let stands = !armed.hardware && kernel.is_frozen(HostId(node.0));
        if now >= due && !stands {
            fire(&there, node, kernel)
        } else {
            count(&there, node, serial, due.max(now + TICK))
        }
    });
}

fn fire(world: &Shared, node: NodeId, kernel: &Kernel) {
    world.hit("fencer", "watchdog resets the host");
    world.say("fencer", format!("the watchdog of n{node} resets its host"));
    world.watchdogs.borrow_mut().remove(&node);
    let boot = world.boot(node);
    let (last, boots) = {
        let mut shared_rng = world.shared_rng.borrow_mut();
        (shared_rng.below(RESET_MAX), shared_rng.within(BOOT.0, BOOT.1))
    };
    let there = Rc::clone(world);
    kernel.after(last, move |kernel| {
        // The host may have lost power and rebooted in the meantime.
        if there.boot(node) != boot || !kernel.is_up(HostId(node.0)) {
            return;
        }
        faults::power_off(&there, node.0);
        let later = Rc::clone(&there);
        kernel.after(boots, move |_| {
            if !later.switched_off.borrow().contains(&node) {
                faults::power_on(&later, node.0);
            }
        });
    });
}
