//! The loss of the quorum. The cluster is recovered from one surviving controller whose log is outdated, and the lost
//! controllers later return.
//!
//! The loss happens in the middle of a random scenario, whose faults and checks still apply. The lost controllers form
//! a quorum of their own and lead with the ordinary code until all faults have ended.

pub(crate) mod agent;
pub(crate) mod lead;

use std::collections::BTreeMap;
use std::rc::Rc;

use bellwether_core::recovery::term_after;
use bellwether_core::{Member, Place};
use bellwether_types::vm::Spec;
use bellwether_types::{Epoch, NodeId, Ports, VmId};

use crate::kernel::{HostId, MS};
use crate::raft::{Applied, Image};
use crate::rng::Rng;
use crate::run::{Run, run_in, spawn_admin};
use crate::scenario::{Event, Fault, Request, Scenario, Timed};
use crate::world::{Shared, World};
use crate::{access, controller, faults, provisioning};

/// The timing of a quorum loss. Times are relative to the scenario's time zero.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QuorumLoss {
    pub survivor: u64,
    /// The surviving controller's log has no entries after this time.
    pub log_until_ms: u64,
    pub lost_at_ms: u64,
    pub recovered_at_ms: u64,
    pub others_return_at_ms: u64,
}

/// A record that the storage has for every VM, although the survivor's log lacks it.
#[derive(Clone, Copy)]
pub enum Safeguard {
    /// An automatic failover.
    Witness,
    /// A revert that has not ended.
    Revert,
}

/// The state of a world's recovery.
#[derive(Default)]
pub struct Recovery {
    /// Whether this run has a recovery from a lost quorum. Only then do agents check the storage for a recovery's
    /// notice, so other runs are unaffected.
    pub is_planned: bool,
    safeguard: Option<Safeguard>,
    /// The surviving controller, once it has been recovered.
    survivor: Option<u64>,
    /// The controllers that cannot start at present.
    down: Vec<u64>,
    /// The term of the recovered controller, as published in the recovery notice on the storage; 0 if there is no
    /// notice. `known` holds, for each node, the term of the latest recovery that its agent has recorded.
    on_storage: u64,
    known: BTreeMap<NodeId, u64>,
    /// The specification that each VMM was built from.
    specs: BTreeMap<(VmId, Epoch), Spec>,
}

impl Recovery {
    pub fn is_lost(&self, controller: u64) -> bool {
        self.survivor.is_some_and(|survivor| survivor != controller)
    }

    pub fn is_survivor(&self, controller: u64) -> bool {
        self.survivor == Some(controller)
    }

    /// Whether the lost controllers have returned, and run beside the controller from which the cluster was recovered.
    /// In that state the lost controllers may still accept an administrator's requests.
    pub fn has_two_clusters(&self) -> bool {
        self.survivor.is_some() && self.down.is_empty()
    }

    pub fn is_down(&self, controller: u64) -> bool {
        self.down.contains(&controller)
    }
}

/// Generates the random scenario of a seed, and the timing of its quorum loss.
pub fn random(seed: u64) -> (Scenario, QuorumLoss) {
    let (mut scenario, mut rng) = (Scenario::random(seed), Rng::of(seed, "quorum loss"));
    (scenario.cluster.controllers, scenario.cluster.is_latest) = (3, true);
    // The recovery may lose the end of the Raft log. Remove disk moves and maintenances, because their checks need the
    // whole log.
    scenario.events.retain(|it| {
        !matches!(it.event, Event::Request(Request::MoveDisk { .. } | Request::Maintain(_)))
    });
    let lost_at_ms = rng.within(16_000, scenario.heal_at_ms - 10_000);
    let recovered_at_ms = lost_at_ms + rng.within(500, 8_000);
    let loss = QuorumLoss {
        survivor: rng.within(1, 3),
        log_until_ms: rng.within(8_000, lost_at_ms),
        others_return_at_ms: recovered_at_ms + rng.below(12_000),
        lost_at_ms,
        recovered_at_ms,
    };
    if rng.below(5) == 0 {
        // Cut one node off from the surviving controller, so that the recovery has to proceed without that node.
        let (from, to, for_ms) = (loss.survivor, loss.survivor % 3 + 1, 30_000);
        let event = Event::Fault(Fault::Cut { from, to, both: true, for_ms });
        let index = scenario.events.partition_point(|it| it.at_ms <= lost_at_ms);
        scenario.events.insert(index, Timed { at_ms: lost_at_ms, event });
        scenario.heal_at_ms = scenario.heal_at_ms.max(lost_at_ms + for_ms);
    }
    (scenario, loss)
}

pub fn run(scenario: &Scenario, loss: QuorumLoss) -> Run {
    run_with_loss(World::new(scenario.seed, &scenario.cluster), scenario, loss)
}

/// Like [`run`], but the survivor's log ends before the VMs got this safeguard.
pub fn run_with_safeguard(scenario: &Scenario, loss: QuorumLoss, safeguard: Safeguard) -> Run {
    let world = World::new(scenario.seed, &scenario.cluster);
    world.recovery.borrow_mut().safeguard = Some(safeguard);
    run_with_loss(world, scenario, loss)
}

fn run_with_loss(world: Shared, scenario: &Scenario, loss: QuorumLoss) -> Run {
    world.recovery.borrow_mut().is_planned = true;
    run_in(world, scenario, |world| {
        let at = |at_ms: u64, work: Box<dyn FnOnce(&Shared)>| {
            let there = Rc::clone(world);
            world.kernel.at(world.opened_at.get() + at_ms * MS, move |_| work(&there));
        };
        let end_ms = scenario.heal_at_ms.max(loss.others_return_at_ms) + 20_000;
        let (until_ms, request) =
            (world.opened_at.get() / MS + end_ms, access::request_around_recovery);
        spawn_admin(world, provisioning::send(Rc::clone(world), until_ms, "recovery", request));
        at(loss.log_until_ms, Box::new(move |world| cut_log(world, loss)));
        at(loss.lost_at_ms, Box::new(|world| lose(world, vec![1, 2, 3])));
        at(loss.others_return_at_ms + 1, Box::new(restart_lost_controllers));
        let others = (1..=3).filter(|id| *id != loss.survivor).collect();
        at(end_ms, Box::new(|world| lose(world, others)));
    })
}

fn cut_log(world: &Shared, loss: QuorumLoss) {
    let (image, there) = (world.disk(loss.survivor).borrow().image(), Rc::clone(world));
    let after = (loss.recovered_at_ms - loss.log_until_ms) * MS;
    world.kernel.after(after, move |_| recover(&there, loss.survivor, &image));
}

fn lose(world: &Shared, controllers: Vec<u64>) {
    world.say("fault", format!("controllers {controllers:?} are lost"));
    controllers.iter().for_each(|id| controller::kill(world, *id));
    world.recovery.borrow_mut().down = controllers;
}

fn restart_lost_controllers(world: &Shared) {
    world.say("fault", "the lost controllers return");
    world.recovery.borrow_mut().down.clear();
    (1..=3).for_each(|id| faults::start_controller(world, id));
}

fn recover(world: &Shared, id: u64, image: &Image) {
    let (mut state, term, index) = image.replay();
    let Some(cluster) = &mut state.cluster else {
        // The real `recover` command refuses a controller that never received the cluster's state.
        return restart_lost_controllers(world);
    };
    // The simulated storage names its files by relative paths.
    cluster.storage = "".into();
    let now_ms = world.kernel.wall_ms(HostId(id));
    let term = term_after(term, now_ms / 1_000);
    let (name, address) = (format!("n{id}"), "127.0.0.1".into());
    state.begin_recovery(now_ms, Member { id, name, address, ports: Ports::default() }, term);
    world.say("admin", format!("c{id} is recovered from log entry {index}"));
    world.disk(id).borrow_mut().replace(&state, term, index + 1);
    world.log_seen.set(state.next_event);
    world.oracle.borrow_mut().recovered(state);
    let mut recovery = world.recovery.borrow_mut();
    recovery.survivor = Some(id);
    recovery.down.retain(|other| *other != id);
    drop(recovery);
    faults::start_controller(world, id);
}

impl World {
    /// Records a log entry that a controller has applied. Returns true if that controller was lost when the cluster
    /// lost its quorum. The caller then does not check the entry.
    pub(crate) fn is_lost_entry(&self, applied: &Applied<'_>) -> bool {
        let mut recovery = self.recovery.borrow_mut();
        if !recovery.is_planned {
            return false;
        }
        let is_lost = recovery.is_lost(applied.controller);
        for vm in applied.after.vms.values() {
            if let Place::Runner(runner) = &vm.place {
                recovery.specs.entry((vm.id, runner.epoch)).or_insert_with(|| vm.spec.clone());
                if is_lost {
                    self.oracle.borrow_mut().allow(vm.id, runner);
                }
            }
        }
        is_lost
    }
}
