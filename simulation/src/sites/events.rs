//! Generates the clusters, faults and requests of a two-site run from a random seed.

use std::rc::Rc;

use bellwether_core::dr::{DrChange, Role};
use bellwether_core::tasks::work::Operation;

use super::jobs::COLD;
use super::pair::{PEER_LINK, Pair};
use crate::kernel::MS;
use crate::rng::Rng;
use crate::scenario::{Cluster, Fault, Request, Watchdog};
use crate::storage::StorageKind;
use crate::{faults, random, run, scenario, work};

pub const FAULTS_MS: u64 = 90_000;
pub const VM: &str = "web";
pub const ADDED_VM: &str = "db";

/// An event at one site.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "a run has few events")]
pub enum Event {
    Local(scenario::Event),
    Switchover {
        is_cold: bool,
        keeps_running: bool,
    },
    /// Cancels the newest task.
    Cancel,
    AddVm,
    Failover,
    Confirm,
    Cut {
        link: usize,
        for_ms: u64,
    },
    /// All hosts lose power.
    Outage {
        for_ms: u64,
    },
    ElectionAtWitness,
}

/// The first site's cluster. The second site gets the same cluster, without the VMs.
pub fn cluster(rng: &mut Rng, has_witness: bool) -> Cluster {
    let mut cluster = Cluster::of(3, if has_witness { &[VM] } else { &[VM, ADDED_VM] });
    cluster.drift_ppm = i64::try_from(rng.below(40_000)).unwrap_or(0);
    if has_witness {
        cluster.equipment.watchdog = Some(Watchdog::Hardware { period_ms: 5_000 });
        cluster.vms.iter_mut().for_each(|vm| vm.lease_arbiter = true);
    } else if rng.below(2) == 0 {
        cluster.storage = StorageKind::Network { lease_ms: rng.within(4_000, 12_000) };
    }
    cluster
}

/// Generates random events. Returns each with its time in milliseconds and the index of its site.
pub fn random(rng: &mut Rng, cluster: &Cluster) -> Vec<(u64, usize, Event)> {
    let mut events = Vec::new();
    for _ in 0..rng.within(3, 8) {
        let (at_ms, is_cold) = (rng.below(FAULTS_MS - 5_000), rng.below(4) == 0);
        // The request goes to both sites, but only the one that owns the VMs starts the switchover.
        let keeps_running = rng.below(3) > 0;
        events
            .extend([0, 1].map(|site| (at_ms, site, Event::Switchover { is_cold, keeps_running })));
        let for_ms = rng.within(500, 12_000);
        let fault = match rng.below(6) {
            0 => Event::Cut { link: PEER_LINK, for_ms },
            1 => Event::Local(scenario::Event::Fault(Fault::KillLeader { for_ms })),
            2 => Event::Local(scenario::Event::Fault(random::fault(rng, cluster))),
            3 => Event::Cancel,
            _ => continue,
        };
        events.push((
            at_ms + rng.below(if matches!(fault, Event::Cancel) { 500 } else { 4_000 }),
            rng.index(2),
            fault,
        ));
    }
    for _ in 0..rng.within(1, 6) {
        let (at_ms, site) = (rng.below(FAULTS_MS - 20_000), rng.index(2));
        let for_ms = rng.within(2_000, 45_000);
        let mut add = |after_ms: u64, site, event| events.push((at_ms + after_ms, site, event));
        match rng.below(8) {
            0 | 1 => add(0, site, Event::Outage { for_ms }),
            2 | 3 => [site, PEER_LINK].into_iter().for_each(|link| {
                add(0, site, Event::Cut { link, for_ms });
            }),
            4 => add(0, site, Event::Cut { link: rng.index(3), for_ms }),
            5 => add(0, site, Event::ElectionAtWitness),
            6 => add(0, site, Event::Local(scenario::Event::Fault(random::fault(rng, cluster)))),
            _ => {
                let start = Request::Start { vm: VM.into(), node: None };
                add(0, site, Event::Local(scenario::Event::Request(start)));
            }
        }
        match rng.below(8) {
            0..=2 => add(rng.below(20_000), 1 - site, Event::Failover),
            3 => add(rng.below(20_000), site, Event::Confirm),
            _ => {}
        }
    }
    // Try to add a VM to the replication just before each failover, so that the failover happens during that VM's first
    // copy.
    let failovers = events.iter().filter(|(.., event)| matches!(event, Event::Failover));
    let mut times =
        Vec::from_iter(failovers.map(|(at_ms, ..)| at_ms.saturating_sub(rng.below(1_000))));
    times.extend([rng.below(FAULTS_MS), rng.below(FAULTS_MS)]);
    events.extend(times.into_iter().map(|at_ms| (at_ms, 0, Event::AddVm)));
    events.sort_by_key(|(at_ms, ..)| *at_ms);
    events
}

pub fn happen(pair: &Rc<Pair>, index: usize, event: Event) {
    let site = &pair.sites[index];
    let (world, now) = (&site.world, site.world.kernel.now());
    if !matches!(event, Event::Local(_)) {
        world.say("site", format!("{event:?}"));
    }
    let request = |operation, message: &str, keeps_running| {
        if let Some(lead) = world.work_lead() {
            lead.request(operation, message.into(), keeps_running);
        }
    };
    match (event, site.lead()) {
        (Event::Local(event), _) => run::happen(world, event),
        (Event::Cut { link, for_ms }, _) => {
            pair.cut_until[link].set(pair.cut_until[link].get().max(now + for_ms * MS));
        }
        (Event::Outage { for_ms }, _) => {
            site.was_down.set(true);
            for node in 1..=world.cluster.nodes {
                faults::inject(world, &Fault::Power { node, for_ms });
            }
        }
        (Event::ElectionAtWitness, _) => {
            pair.witness.elections.set(pair.witness.elections.get() + 1)
        }
        (Event::Switchover { is_cold, keeps_running }, Some(lead)) => {
            if lead.own().is_ok_and(|own| own.role == Role::Owner) {
                request(Operation::Switchover, if is_cold { COLD } else { "" }, keeps_running);
            }
        }
        (Event::Cancel, _) => {
            let there = Rc::clone(world);
            run::spawn_admin(world, async move { work::cancel(&there, |count| count - 1).await });
        }
        (Event::AddVm, Some(lead)) => lead.spawn(async |lead| lead.add_vm().await),
        (Event::Failover, _) => request(Operation::SiteFailover, "", true),
        (Event::Confirm, Some(lead)) => lead.spawn(async |lead| {
            lead.part.pair.has_confirmed.set(true);
            lead.commit(DrChange::Confirm { id: super::ID.into(), by: "admin".into() }).await
        }),
        (_, None) => {}
    }
}
