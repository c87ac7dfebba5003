//! Chaos tests of openraft on this crate's store and network.
//!
//! Controllers run in one thread under tokio's paused clock, on in-memory devices that lose unflushed writes, with
//! the product's gRPC over in-memory connections. Time advances in steps of 10 ms, and only when every writer and
//! task is idle, so a slow machine causes no timeouts. The test's random choices come from the seed. openraft
//! randomises its own election timeouts and the writer is a thread, so a seed reproduces the schedule of faults and
//! requests, but not the exact run.
//!
//! `cargo xtask sim --openraft --minutes N` runs seed after seed.

mod history;
mod net;
mod partitions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::Command;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Server;

use self::history::History;
use self::net::Net;
use crate::store::tests::device::{Device, Fault};
use crate::store::{Store, StoreOptions};
use crate::testing::command;
use crate::{ControllerNode, RaftConfig, RaftHandle};

const STEP: Duration = Duration::from_millis(10);
/// The number of initial controllers, whose IDs start at 1. IDs are never reused.
const FOUNDERS: u64 = 3;
const MEMBERS_MAX: usize = 5;
const WRITERS: u64 = 3;
const READERS: u64 = 1;

/// A small RNG (SplitMix64).
pub struct Rng(u64);

impl Rng {
    pub fn of(seed: u64, purpose: u64) -> Self {
        Self(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ purpose.rotate_left(32))
    }

    pub fn below(&mut self, n: u64) -> u64 {
        crate::store::tests::disk::random(&mut self.0) % n.max(1)
    }

    fn ms(&mut self, low: u64, high: u64) -> Duration {
        Duration::from_millis(low + self.below(high - low))
    }
}

struct Running {
    handle: RaftHandle,
    store: Store,
    device: Device,
    server: JoinHandle<()>,
}

#[derive(Default)]
struct World {
    running: BTreeMap<u64, Running>,
    /// The disk images of the controllers that are down.
    down: BTreeMap<u64, Vec<u8>>,
    history: History,
    next_id: u64,
    faults: BTreeMap<&'static str, u64>,
    over: bool,
}

#[derive(Clone)]
struct Group {
    world: Arc<Mutex<World>>,
    net: Net,
}

fn node(id: u64) -> ControllerNode {
    ControllerNode { name: format!("host-{id}"), address: "memory".into(), ..Default::default() }
}

impl Group {
    fn new(seed: u64) -> Self {
        let world = World { next_id: FOUNDERS + 1, ..World::default() };
        Self { world: Arc::new(Mutex::new(world)), net: Net::new(seed) }
    }

    /// Starts a controller from a disk image.
    async fn start(&self, id: u64, image: Vec<u8>) {
        let device = Device::holding(&image);
        let options = StoreOptions {
            node_id: id,
            cache_bytes: 1 << 20,
            write_queue: 64,
            commit_gap: Duration::ZERO,
            on_fatal: Arc::new(|_| {}),
        };
        let backend = device.clone();
        let opened = tokio::task::spawn_blocking(move || Store::open_backend(backend, options));
        let store = opened.await.unwrap().unwrap();
        let mut config = RaftConfig::new(id, "/nowhere");
        (config.limits.snapshot_entries, config.limits.kept_entries) = (60, 10);
        config.on_fatal = Arc::new(|_| {});
        let net = self.net.clone();
        let connector = move |to: u64, _: ControllerNode| net.clone().connect(id, to);
        let incoming = UnboundedReceiverStream::new(self.net.listen(id));
        let handle = RaftHandle::start_on(config, connector, store.clone()).await.unwrap();
        let service = handle.service().into_server();
        let server = tokio::spawn(async move {
            let incoming = incoming.map(Ok::<_, std::io::Error>);
            // The server ends with the controller.
            let _ = Server::builder().add_service(service).serve_with_incoming(incoming).await;
        });
        self.world.lock().running.insert(id, Running { handle, store, device, server });
    }

    /// Simulates a power failure: flushed data survives, and so does an arbitrary part of the rest.
    async fn crash(&self, id: u64, rng: &mut Rng) {
        let Some(running) = self.world.lock().running.remove(&id) else { return };
        // Fail the device first, so that nothing is flushed after its image is taken.
        running.device.fail_at(0, Fault::Forever);
        self.net.close(id);
        let mut images = running.device.after_power_failure(rng.below(u64::MAX));
        let taken = images.swap_remove(rng.below(images.len() as u64) as usize);
        running.server.abort();
        // Wait for the shutdown, and ignore its error: the disk is gone.
        let _ = running.handle.shutdown().await;
        let mut world = self.world.lock();
        world.down.insert(id, taken);
        *world.faults.entry("crash").or_default() += 1;
    }

    async fn restart(&self, id: u64) {
        let image = self.world.lock().down.remove(&id);
        if let Some(image) = image {
            self.start(id, image).await;
        }
    }

    /// A random running controller.
    fn any(&self, rng: &mut Rng) -> Option<(u64, RaftHandle)> {
        let world = self.world.lock();
        let at = rng.below(world.running.len() as u64) as usize;
        world.running.iter().nth(at).map(|(id, running)| (*id, running.handle.clone()))
    }

    fn leader(&self) -> Option<(u64, RaftHandle)> {
        let world = self.world.lock();
        let leads = |running: &&Running| running.handle.status().is_leader();
        let (id, running) = world.running.iter().find(|(_, running)| leads(running))?;
        Some((*id, running.handle.clone()))
    }

    fn is_over(&self) -> bool {
        self.world.lock().over
    }

    /// Advances the virtual time by `time`, one `STEP` at a time. Before each step it waits until all tasks and writers
    /// are idle.
    async fn pass(&self, time: Duration) {
        let end = tokio::time::Instant::now() + time;
        while tokio::time::Instant::now() < end {
            self.settle().await;
            tokio::time::advance(STEP).await;
        }
    }

    /// Waits until all tasks and writers are idle.
    async fn settle(&self) {
        let mut before = u64::MAX;
        loop {
            for _ in 0..16 {
                tokio::task::yield_now().await;
            }
            let stores: Vec<(Store, Device)> = {
                let world = self.world.lock();
                let running = world.running.values();
                running.map(|it| (it.store.clone(), it.device.clone())).collect()
            };
            // The test has paused tokio's clock, which does not auto-advance while this blocking task runs.
            let operations = tokio::task::spawn_blocking(move || {
                let settle = |(store, device): &(Store, Device)| {
                    store.settle();
                    device.operations()
                };
                stores.iter().map(settle).sum::<u64>()
            });
            let operations = operations.await.unwrap();
            if operations == before {
                return;
            }
            before = operations;
        }
    }
}

/// Proposes writes one after another, with a short random pause after each.
async fn write(group: Group, mut rng: Rng) {
    while !group.is_over() {
        let target = if rng.below(4) == 0 { group.any(&mut rng) } else { group.leader() };
        let Some((_, handle)) = target else {
            tokio::time::sleep(rng.ms(20, 200)).await;
            continue;
        };
        let number = group.world.lock().history.called();
        let proposal = Command { at: number, ..command(number) };
        let answer = handle.propose(proposal).await;
        {
            let mut world = group.world.lock();
            match answer {
                Ok(_) => world.history.done(number),
                Err(error) if error.is_outcome_unknown() => world.history.unknown += 1,
                Err(_) => world.history.nothing_done(number),
            }
        }
        tokio::time::sleep(rng.ms(20, 250)).await;
    }
}

/// Keeps asking a random controller to confirm that it leads, and then checks that controller's view of the replicated
/// state.
async fn read(group: Group, mut rng: Rng) {
    while !group.is_over() {
        if let Some((id, handle)) = group.any(&mut rng) {
            let asked = group.world.lock().history.now();
            let confirmed = handle.confirm_leadership().await;
            let view = handle.view();
            let history = &mut group.world.lock().history;
            match confirmed {
                Ok(confirmed) => {
                    history.led(confirmed.term, id);
                    assert!(view.includes(confirmed.read_index));
                    history.read(asked, &view);
                }
                Err(_) => history.look(&view),
            }
        }
        tokio::time::sleep(rng.ms(30, 300)).await;
    }
}

/// Injects one temporary fault after another.
async fn break_things(group: Group, mut rng: Rng) {
    while !group.is_over() {
        tokio::time::sleep(rng.ms(300, 3_000)).await;
        let lasts = rng.ms(100, 6_000);
        let kind = rng.below(8);
        match kind {
            0..=2 => crash_some(&group, &mut rng, lasts).await,
            3 | 4 => cut_some(&group, &mut rng, lasts).await,
            5 => {
                group.net.set_delay_ms_max(400);
                tokio::time::sleep(lasts).await;
                group.net.heal();
                count(&group, "slow");
            }
            6 => hand_over(&group, &mut rng).await,
            _ => change_members(&group, &mut rng).await,
        }
    }
}

fn count(group: &Group, what: &'static str) {
    *group.world.lock().faults.entry(what).or_default() += 1;
}

/// One, two or all controllers lose power, and restart one after another.
async fn crash_some(group: &Group, rng: &mut Rng, lasts: Duration) {
    let many = [1, 1, 1, 2, 9][rng.below(5) as usize];
    let ids: Vec<u64> = group.world.lock().running.keys().copied().collect();
    let first = rng.below(ids.len() as u64) as usize;
    let chosen: Vec<u64> =
        ids.iter().cycle().skip(first).take(many.min(ids.len())).copied().collect();
    for id in &chosen {
        group.crash(*id, rng).await;
    }
    tokio::time::sleep(lasts).await;
    for id in chosen {
        group.restart(id).await;
        tokio::time::sleep(rng.ms(0, 500)).await;
    }
}

/// Cuts one controller off from the others, in one direction or both.
async fn cut_some(group: &Group, rng: &mut Rng, lasts: Duration) {
    let Some((id, _)) = group.any(rng) else { return };
    let id = group.leader().filter(|_| rng.below(2) == 0).map_or(id, |(leader, _)| leader);
    let ways = rng.below(3);
    for other in 1..group.world.lock().next_id {
        if ways != 1 {
            group.net.cut(id, other);
        }
        if ways != 2 {
            group.net.cut(other, id);
        }
    }
    count(group, "cut");
    tokio::time::sleep(lasts).await;
    group.net.heal();
}

async fn hand_over(group: &Group, rng: &mut Rng) {
    let (Some((_, leader)), Some((to, _))) = (group.leader(), group.any(rng)) else { return };
    // Failures are expected here.
    let _ = leader.transfer_leadership(to).await;
    let _ = leader.trigger_snapshot().await;
    count(group, "handover");
}

/// Adds a new controller, or removes one permanently.
async fn change_members(group: &Group, rng: &mut Rng) {
    let Some((_, leader)) = group.leader() else { return };
    let voters: Vec<u64> = leader.status().voters.keys().copied().collect();
    if voters.len() < MEMBERS_MAX && rng.below(2) == 0 {
        let id = {
            let mut world = group.world.lock();
            world.next_id += 1;
            world.next_id - 1
        };
        group.start(id, Vec::new()).await;
        let _ = leader.add_voter(id, node(id)).await;
        count(group, "join");
    } else if voters.len() > 3 {
        let id = voters[rng.below(voters.len() as u64) as usize];
        if leader.remove_member(id).await.is_ok() {
            count(group, "leave");
        }
    }
}

/// The statistics of a run.
#[derive(Debug)]
struct RunStats {
    acknowledged: u64,
    unknown: u64,
    refused: u64,
    reads: u64,
    terms: u64,
    faults: BTreeMap<&'static str, u64>,
}

/// Runs one seed: `seconds` of virtual time with faults, then heals everything and checks that no acknowledged write
/// was lost.
fn run(seed: u64, seconds: u64) -> RunStats {
    paused_runtime().block_on(live(seed, Duration::from_secs(seconds)))
}

fn paused_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
}

async fn live(seed: u64, time: Duration) -> RunStats {
    let group = Group::new(seed);
    found(&group, FOUNDERS).await;
    let mut tasks = Vec::new();
    for lane in 0..WRITERS {
        tasks.push(tokio::spawn(write(group.clone(), Rng::of(seed, 10 + lane))));
    }
    for lane in 0..READERS {
        tasks.push(tokio::spawn(read(group.clone(), Rng::of(seed, 20 + lane))));
    }
    tasks.push(tokio::spawn(break_things(group.clone(), Rng::of(seed, 2))));
    group.pass(time).await;
    group.world.lock().over = true;
    finish(&group, tasks).await
}

/// Runs `work` while advancing the virtual time.
async fn while_time_passes<T: Send + 'static>(
    group: &Group,
    what: &str,
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    let work = tokio::spawn(work);
    for _ in 0..6_000 {
        if work.is_finished() {
            return work.await.unwrap();
        }
        group.pass(STEP).await;
    }
    panic!("{what} did not happen within a minute of virtual time");
}

async fn found(group: &Group, voters: u64) {
    let there = group.clone();
    let founding = async move {
        there.start(1, Vec::new()).await;
        let first = there.any(&mut Rng(1)).unwrap().1;
        first.initialize_single(node(1)).await.unwrap();
        first.watch_status().wait_for(|status| status.is_leader()).await.unwrap();
        for id in 2..=voters {
            there.start(id, Vec::new()).await;
            first.add_voter(id, node(id)).await.unwrap();
        }
    };
    while_time_passes(group, "the founding", founding).await;
}

/// Ends all faults, waits for a leader, and checks that it has every acknowledged write.
async fn finish(group: &Group, tasks: Vec<JoinHandle<()>>) -> RunStats {
    let there = group.clone();
    let ending = async move {
        for task in tasks {
            task.await.unwrap();
        }
        there.net.heal();
        let down: Vec<u64> = there.world.lock().down.keys().copied().collect();
        for id in down {
            there.restart(id).await;
        }
        loop {
            let number = there.world.lock().history.called();
            let Some((_, leader)) = there.leader() else {
                tokio::time::sleep(STEP).await;
                continue;
            };
            if leader.propose(Command { at: number, ..command(number) }).await.is_ok() {
                there.world.lock().history.done(number);
                return leader.view();
            }
        }
    };
    let view = while_time_passes(group, "a write after all faults", ending).await;
    let mut world = group.world.lock();
    world.history.finish(&view);
    RunStats {
        acknowledged: world.history.acknowledged,
        unknown: world.history.unknown,
        refused: world.history.refused,
        reads: world.history.reads,
        terms: view.last_applied.map_or(0, |at| at.term),
        faults: std::mem::take(&mut world.faults),
    }
}

#[test]
fn acknowledged_writes_survive_random_faults() {
    // The run is short, because test builds of openraft and gRPC are not optimised.
    let met = run(1, 10);
    assert!(met.acknowledged > 30 && met.reads > 3, "{met:?}");
    assert!(met.faults.values().sum::<u64>() > 0, "{met:?}");
}

/// The long chaos test, which `cargo xtask sim --openraft` runs.
#[test]
#[ignore = "runs for as long as it is told to"]
fn acknowledged_writes_survive_random_faults_over_many_seeds() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seconds = number("BELLWETHER_CHAOS_SECONDS").unwrap_or(60);
    let first = number("BELLWETHER_CHAOS_SEED").unwrap_or(1);
    let begun = std::time::Instant::now();
    for seed in first.. {
        if begun.elapsed().as_secs() >= seconds {
            break;
        }
        let RunStats { acknowledged, unknown, refused, reads, terms, faults } = run(seed, 60);
        println!(
            "seed {seed}: {acknowledged} writes acknowledged, {refused} refused, {unknown} unknown; \
             {reads} reads, {terms} terms, faults {faults:?}"
        );
    }
}
