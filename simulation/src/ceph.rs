//! Managed Ceph. The leader runs the product's rounds on a model of Ceph, whose statistics are late. No host may reboot
//! before the last one's data is rebuilt. The first host has the active MDS, whose successor waits for that host's client.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bellwether_controller_steps::Leader;
use bellwether_core::State;
use bellwether_core::access::auth::Secret;
use bellwether_core::command::Change;
use bellwether_core::storage::ceph::health::Watch;
use bellwether_core::storage::ceph::snapshot::{
    DATA_POOL, Data, HostReport, METADATA_POOL, Osd, Pool, Reports, Snapshot,
};
use bellwether_core::storage::ceph::{Health, ManagedChange};
use bellwether_types::NodeId;

use crate::controller::Leadership;
use crate::kernel::{HostId, Nanos, ProcId, SECOND};
use crate::maintain::Maintain;
use crate::rng::Rng;
use crate::run::{Run, run_in};
use crate::scenario::{Cluster, Event, Fault, Opening, Request, Scenario, Timed};
use crate::world::{Shared, World};

/// From a reboot until the statistics show it, which is after the host is back, and until its data is rebuilt.
const NOTICED_AFTER: Nanos = 12 * SECOND;
const REBUILT_AFTER: Nanos = 40 * SECOND;
const END_MS: u64 = 300_000;

/// In a rolling reboot, some node misses one in this many rounds.
const ROUNDS_PER_MISS: u64 = 8;

#[derive(Default)]
pub(crate) struct Model {
    /// The times of the reboots.
    reboots: Vec<Nanos>,
    /// Chooses the rounds that a node misses, if any do.
    misses: Option<Rng>,
}

/// Runs a rolling reboot, while controllers are killed and nodes miss rounds.
pub fn rolling_reboot(seed: u64) -> (Run, usize) {
    let mut rng = Rng::of(seed, "ceph");
    let mut events = vec![Timed {
        at_ms: 1_000,
        event: Event::Request(Request::Maintain(Maintain::rebooting())),
    }];
    events.extend((1..8).map(|turn| Timed {
        at_ms: turn * 20_000 + rng.below(10_000),
        event: Event::Fault(Fault::KillController { id: rng.within(1, 3), for_ms: 2_000 }),
    }));
    let cluster = Cluster { is_latest: true, ..Cluster::of(3, &["a", "b"]) };
    let scenario = Scenario {
        seed,
        cluster,
        events,
        opening: Opening::WhenReady,
        heal_at_ms: END_MS,
        settle_ms_max: None,
    };
    run_with(&scenario, Model { misses: Some(rng), ..Model::default() })
}

/// Runs a scenario of three hosts on managed Ceph. Returns the run, and how many hosts have rebooted.
pub fn run(scenario: &Scenario) -> (Run, usize) {
    run_with(scenario, Model::default())
}

fn run_with(scenario: &Scenario, model: Model) -> (Run, usize) {
    let world = World::new(scenario.seed, &scenario.cluster);
    *world.ceph.borrow_mut() = Some(model);
    let run = run_in(Rc::clone(&world), scenario, |_| {});
    (run, world.ceph.take().unwrap_or_default().reboots.len())
}

pub(crate) fn note_reboot(world: &World, node: NodeId) {
    let (mut model, now) = (world.ceph.borrow_mut(), world.kernel.now());
    let Some(Model { reboots, .. }) = &mut *model else { return };
    if reboots.last().is_some_and(|at| now < at + REBUILT_AFTER) {
        world
            .oracle
            .borrow_mut()
            .fail(format!("maintenance: n{node} reboots while Ceph lacks copies"));
    }
    reboots.push(now);
}

pub(crate) fn start(world: &Shared, leader: &Leadership, process: ProcId) {
    if world.ceph.borrow().is_some() {
        world.kernel.spawn(process, reconcile(Rc::clone(world), leader.clone()));
    }
}

async fn reconcile(world: Shared, leader: Leadership) {
    let mut watch = Watch::default();
    while leader.still_leads() {
        let state = leader.state();
        let change = if let Some(ceph) = &state.ceph {
            let (losses, seen) = (ceph.health.losses, snapshot(&world));
            leader.this.await_ceph_clients(seen.awaited());
            let (mut reports, silent) = (reports(&state), choose_silent(&world));
            if let Some(report) = silent.and_then(|node| reports.get_mut(&node)) {
                *report = HostReport { is_unanswered: true, ..HostReport::default() };
            }
            let change = watch.round(&state, losses, &reports, Some(&seen), leader.now_ms()).0;
            if let (Some(node), Some(ManagedChange::Note { health, .. })) = (silent, &change) {
                check_mount_kept(&world, &state, node, health);
            }
            change
        } else {
            Some(ManagedChange::Create {
                fsid: "f".into(),
                keys: Secret(vec![1]),
                path: "/".into(),
                network: None,
            })
        };
        drop(state);
        if let Some(change) =
            change.map(Change::ManagedCeph).filter(|it| it.min_version() <= leader.state().version)
        {
            let _repeated_later = leader.propose(change).await;
        }
        leader.sleep(Duration::from_secs(2)).await;
    }
}

/// The node that misses this round, if any.
fn choose_silent(world: &World) -> Option<NodeId> {
    let mut model = world.ceph.borrow_mut();
    let rng = model.as_mut()?.misses.as_mut()?;
    if rng.below(ROUNDS_PER_MISS) != 0 {
        return None;
    }
    Some(NodeId(rng.within(1, 3)))
}

/// The health must remember the mount of an online node that only misses a round, because placement depends on it.
fn check_mount_kept(world: &World, state: &State, id: NodeId, new: &Health) {
    let (Some(ceph), Some(node)) = (&state.ceph, state.nodes.get(&id)) else { return };
    let Some(boot) = node.boot_id else { return };
    let has_mount =
        |it: &Health| it.mounted.contains(&(id, boot)) || it.unconfirmed.contains(&(id, boot));
    if node.is_online() && has_mount(&ceph.health) && !has_mount(new) {
        world.oracle.borrow_mut().fail(format!("ceph: n{id} loses its mount in a missed round"));
    }
}

fn reports(state: &State) -> Reports {
    let online = state.nodes.values().filter(|it| it.is_online());
    online
        .map(|it| {
            (
                it.id,
                HostReport {
                    address: it.name.clone(),
                    mounted_in: it.boot_id,
                    ..HostReport::default()
                },
            )
        })
        .collect()
}

fn snapshot(world: &World) -> Snapshot {
    let last_reboot = world.ceph.borrow().as_ref().and_then(|it| it.reboots.last().copied());
    let lacks_copies = last_reboot
        .is_some_and(|at| (NOTICED_AFTER..REBUILT_AFTER).contains(&(world.kernel.now() - at)));
    let all = BTreeSet::from([1, 2, 3].map(NodeId));
    let is_cut = |node: u64| world.storage.cut_from_ceph_at(HostId(node)).is_some();
    let is_up = |it: &NodeId| world.kernel.is_up(HostId(it.0)) && !is_cut(it.0);
    let up = BTreeSet::from_iter(all.iter().copied().filter(is_up));
    let osd = |node: &NodeId| Osd {
        node: Some(*node),
        is_up: up.contains(node),
        up_from: last_reboot.unwrap_or(1),
        ..Osd::default()
    };
    Snapshot {
        osds: all.iter().map(osd).collect(),
        monitors: all,
        mds: up.clone(),
        quorum: up,
        pools: [DATA_POOL, METADATA_POOL]
            .map(|it| (it.into(), Pool { copies: 3, copies_min: 2 }))
            .into(),
        has_active_mds: true,
        is_reconnecting: is_cut(1),
        data: if lacks_copies { Data::LacksCopies } else { Data::Complete },
        ..Snapshot::default()
    }
}
