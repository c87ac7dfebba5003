//! Tests whether the replicated VMs would start at this site. It runs only those steps of a failover that change
//! nothing.
//!
//! Each round builds the VMs that a failover to the newest points would create. It chooses nodes for all VMs of one
//! owner site at once, and asks each chosen node whether it could start its VMs. The points and the nodes' answers are
//! cached between rounds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::dr::{Replication, ReplicationId, Role};
use bellwether_core::maintenance::shutdown::SHUT_DOWN;
use bellwether_core::placement::planner::{PlacementRequest, Planner, urgency};
use bellwether_core::readiness::{Probe, ProbeResult, Status as Readiness};
use bellwether_core::{Node, State, Vm};
use bellwether_proto::v1;
use bellwether_types::vm::Spec;
use bellwether_types::{ClusterId, NodeId, VmId};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::arrival::stand_in;
use super::local::{Arrival, local_vm};
use super::reception::Version;
use super::{points, reported};
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::pace::with_cpu_time;
use crate::dr::incoming::Incoming;
use crate::vms::readiness::test_start;

const INTERVAL: Duration = Duration::from_secs(1);
/// The sleep after planning lasts its CPU time multiplied by this factor.
const SLEEP_FACTOR: u32 = 10;
const JOBS_AT_ONCE: usize = 4;
/// How long one pass over the replicas may spend on reading recovery points. Its start tests get the same time again.
/// Whatever is left waits for the next pass.
const JOBS_TIME_MAX: Duration = Duration::from_secs(1);
/// How long a replica's newest point stays cached. After that it is read again, even if the descriptions of its VMs
/// have not changed.
const REREAD_MS: u64 = 300_000;
const RETEST_MS_MIN: u64 = 20_000;
/// Each test of whether a VM could start is repeated after an interval of at least this value times the number of
/// cached tests. That limits the rate to about ten tests a second, however many replicas there are.
const RETEST_MS_PER_TEST: u64 = 100;
/// The retry interval after a failure is the normal retest interval divided by this number.
const RETRIES_PER_RETEST: u64 = 10;

#[derive(Default)]
pub(super) struct Rehearsal {
    points: BTreeMap<ReplicationId, Read>,
    tests: BTreeMap<Probe, Tested>,
}

/// The cached result of reading a replica's newest recovery point. It is read again at `due_ms`.
struct Read {
    version: Version,
    due_ms: u64,
    point: Result<v1::ReplicaPoint, Error>,
}

/// A replica whose newest point has to be read.
struct DueRead {
    /// `None` if this version of the replica was never read, which sorts first.
    due_ms: Option<u64>,
    version: Version,
    replica: Replication,
}

struct Tested {
    spec: Spec,
    at_ms: u64,
    result: ProbeResult,
}

/// A VM as a failover would create it.
#[derive(Clone)]
pub(super) struct Arriving {
    replication: ReplicationId,
    id: VmId,
    pub vm: Vm,
    pub runs: bool,
    /// Whether the VM is not ready if no node is eligible for it. Otherwise that is only a doubt, if it runs.
    pub needs_node: bool,
}

/// One round of readiness tests of the replicas: the results so far, and the start tests that the nodes still have to
/// run.
#[derive(Default)]
pub(super) struct Round {
    pub results: BTreeMap<ReplicationId, Readiness>,
    pub due: Vec<(Probe, Vm)>,
}

pub fn untested() -> Readiness {
    Readiness::Unknown("its replica has not been tested since its last change".into())
}

/// Keeps testing whether the replicas would start here. Runs while this controller leads.
pub async fn rehearse(controller: Arc<Controller>) {
    let mut rehearsal = Rehearsal::default();
    let incoming = &controller.part::<Incoming>();
    loop {
        rehearsal.read_points(&controller).await;
        let outdated = incoming.take_outdated();
        rehearsal.tests.retain(|probe, _| !outdated.contains(&probe.vm));
        let planning = Arc::clone(&controller);
        let mut round = Round::default();
        let mut work = Duration::ZERO;
        if !rehearsal.points.is_empty() {
            let planned = tokio::task::spawn_blocking(move || {
                (with_cpu_time(|| rehearsal.plan(&planning)), rehearsal)
            });
            ((round, work), rehearsal) = planned.await.unwrap_or_default();
        }
        let mut readiness = BTreeMap::new();
        for (id, result) in round.results {
            if let Some(read) = rehearsal.points.get(&id) {
                readiness.insert(id, (read.version, result));
            }
        }
        incoming.set_readiness(readiness);
        let is_settled = round.due.is_empty();
        rehearsal.test(&controller, round.due).await;
        sleep(work * SLEEP_FACTOR).await;
        if is_settled {
            let _due_or_changed = timeout(INTERVAL, incoming.changed.notified()).await;
        }
    }
}

impl Rehearsal {
    /// Forgets the cached points that are outdated, and returns the replicas to read, the most overdue first.
    fn due_reads(&mut self, controller: &Controller, now_ms: u64) -> Vec<DueRead> {
        let state = controller.state();
        let mut known = std::mem::take(&mut self.points);
        let mut due = Vec::new();
        for replica in state.dr.replications.values() {
            if replica.role != Role::Replica {
                continue;
            }
            let version = controller.part::<Incoming>().version(replica);
            let mut due_ms = None;
            if let Some(read) = known.remove(&replica.id)
                && read.version == version
            {
                due_ms = Some(read.due_ms);
                self.points.insert(replica.id.clone(), read);
            }
            if due_ms.is_none_or(|due_ms| due_ms <= now_ms) {
                due.push(DueRead { due_ms, version, replica: replica.clone() });
            }
        }
        drop(state);
        due.sort_by_key(|read| read.due_ms);
        due
    }

    async fn read_points(&mut self, controller: &Arc<Controller>) {
        let begun = Instant::now();
        let now_ms = controller.clock.now_ms();
        let due = self.due_reads(controller, now_ms);
        let newest = v1::PointChoice::default();
        for batch in due.chunks(JOBS_AT_ONCE) {
            let mut reads = Vec::new();
            for read in batch {
                reads.push(points::point(controller, &read.replica, &newest));
            }
            for (DueRead { version, replica, .. }, point) in batch.iter().zip(join_all(reads).await)
            {
                let wait_ms = match &point {
                    Err(error) if error.kind() != ErrorKind::NotFound => {
                        RETEST_MS_MIN / RETRIES_PER_RETEST
                    }
                    _ => REREAD_MS,
                };
                let read = Read { version: *version, due_ms: now_ms + wait_ms, point };
                self.points.insert(replica.id.clone(), read);
            }
            if begun.elapsed() > JOBS_TIME_MAX {
                break;
            }
        }
    }

    fn plan(&self, controller: &Controller) -> Round {
        let mut round = Round::default();
        let mut by_site = BTreeMap::<ClusterId, Vec<Arriving>>::new();
        let mut without_backups = BTreeMap::new();
        for (id, read) in &self.points {
            let state = controller.state();
            let Some(replica) = state.dr.replications.get(id) else { continue };
            let vms = match &read.point {
                Ok(point) => arriving(&state, replica, point, None),
                Err(error) => Err(error.clone()),
            };
            match vms {
                Ok(vms) => {
                    if let Some(why) = vms.iter().find_map(|it| state.missing_backup_policy(&it.vm))
                    {
                        without_backups.insert(id, why);
                    }
                    by_site.entry(replica.peer).or_default().extend(vms);
                }
                Err(error) if error.kind() == ErrorKind::Aborted => {
                    round.note(id, Readiness::Unknown(error.message().into()));
                }
                Err(error) => round.note(id, Readiness::NotReady(error.message().into())),
            }
        }
        for vms in by_site.into_values() {
            self.place(&controller.state(), vms, controller.clock.now_ms(), &mut round);
        }
        // This is noted last, so that it does not hide why a VM would not start.
        for (id, why) in without_backups {
            round.note(id, Readiness::NotReady(why));
        }
        round
    }

    /// Simulates the placement of the VMs on this site's nodes, as if their whole owner site were lost.
    pub(super) fn place(
        &self,
        state: &State,
        mut vms: Vec<Arriving>,
        now_ms: u64,
        round: &mut Round,
    ) {
        for (number, it) in (1..).zip(&mut vms) {
            it.vm.id = stand_in(number);
        }
        // Place the stopped VMs first. Each must fit on some node, but takes no capacity away from the VMs after it.
        vms.sort_by_key(|it| (it.runs, urgency(&it.vm)));
        let draft = state.with_groups_of(vms.iter().filter(|it| it.runs).map(|it| &it.vm));
        let mut planner = Planner::new(&draft);
        for arriving in &vms {
            let Arriving { replication, id, vm, runs, needs_node } = arriving;
            let tests = self.tests_of(arriving);
            let mut failed_on = BTreeSet::new();
            for (node, test) in &tests {
                if matches!(test.result, ProbeResult::Failed(_)) {
                    failed_on.insert(*node);
                }
            }

            // A VM that may wait for a node must still have a usable key and files, which any node can test.
            let mut tester = None;
            if !*needs_node && planner.choose(&request(vm, &BTreeSet::new())).is_err() {
                tester = any_online_node(state, &failed_on);
            }
            let chosen = planner.choose(&request(vm, &failed_on));
            let chosen_node = chosen.as_ref().ok().map(|choice| choice.node);
            for node in failed_on.iter().copied().chain(chosen_node).chain(tester) {
                if tests.get(&node).is_none_or(|test| self.due_ms(test) <= now_ms) {
                    round.due.push((Probe { vm: *id, node }, vm.clone()));
                }
            }

            match chosen {
                Ok(choice) => {
                    round.note(replication, readiness_on(state, vm, choice.node, &tests));
                    if *runs {
                        planner.take(choice.node, vm);
                    }
                }
                Err(no_node) => {
                    let why = no_node.to_string();
                    if let Some(result) =
                        readiness_without_node(state, arriving, why, tester, &tests)
                    {
                        round.note(replication, result);
                    }
                }
            }
        }
    }

    /// The cached tests of a VM that were made with its present specification.
    fn tests_of(&self, arriving: &Arriving) -> BTreeMap<NodeId, &Tested> {
        let mut tests = BTreeMap::new();
        for (probe, test) in self.tests.range(Probe { vm: arriving.id, node: NodeId(0) }..) {
            if probe.vm != arriving.id {
                break;
            }
            if test.spec == arriving.vm.spec {
                tests.insert(probe.node, test);
            }
        }
        tests
    }

    fn retest_ms(&self) -> u64 {
        RETEST_MS_MIN.max(self.tests.len() as u64 * RETEST_MS_PER_TEST)
    }

    fn due_ms(&self, test: &Tested) -> u64 {
        let times = if test.result == ProbeResult::Passed { 1 } else { RETRIES_PER_RETEST };
        test.at_ms + self.retest_ms() / times
    }

    pub(super) async fn test(&mut self, controller: &Controller, mut due: Vec<(Probe, Vm)>) {
        let begun = Instant::now();
        let now_ms = controller.clock.now_ms();
        let oldest_ms = now_ms.saturating_sub(3 * self.retest_ms());
        let is_online =
            |node: NodeId| controller.state().nodes.get(&node).is_some_and(Node::is_online);
        self.tests.retain(|probe, it| it.at_ms >= oldest_ms && is_online(probe.node));
        due.sort_by_key(|(probe, _)| self.tests.get(probe).map(|it| it.at_ms));
        for batch in due.chunks(JOBS_AT_ONCE) {
            let mut tests = Vec::new();
            for (probe, vm) in batch {
                tests.push(test_start(controller, probe.node, vm));
            }
            for ((probe, vm), result) in batch.iter().zip(join_all(tests).await) {
                self.record(*probe, vm, now_ms, result);
            }
            if begun.elapsed() > JOBS_TIME_MAX {
                break;
            }
        }
    }

    pub(super) fn record(&mut self, probe: Probe, vm: &Vm, at_ms: u64, result: ProbeResult) {
        self.tests.insert(probe, Tested { spec: vm.spec.clone(), at_ms, result });
    }
}

fn request<'a>(vm: &'a Vm, tried: &'a BTreeSet<NodeId>) -> PlacementRequest<'a> {
    PlacementRequest { vm, wanted: None, tried, leaving: None, task: None }
}

fn any_online_node(state: &State, except: &BTreeSet<NodeId>) -> Option<NodeId> {
    let node = state.compute_nodes().find(|node| node.is_online() && !except.contains(&node.id))?;
    Some(node.id)
}

/// The readiness of a VM for which placement has chosen `node`.
fn readiness_on(
    state: &State,
    vm: &Vm,
    node: NodeId,
    tests: &BTreeMap<NodeId, &Tested>,
) -> Readiness {
    let Some(test) = tests.get(&node) else { return untested() };
    match &test.result {
        ProbeResult::Passed => Readiness::Ready(String::new()),
        ProbeResult::StorageFull(why) => Readiness::NotReady(why.clone()),
        ProbeResult::Unanswered(why) => Readiness::Unknown(format!(
            "{} could not test VM {}: {why}",
            state.node_name(node),
            vm.spec.name
        )),
        _ => untested(),
    }
}

/// The readiness of a VM for which placement has found no node, for the reason `why_no_node`. `tester` is the node that
/// tests the VM instead. Returns `None` if the VM does not affect the readiness of its replication.
fn readiness_without_node(
    state: &State,
    arriving: &Arriving,
    why_no_node: String,
    tester: Option<NodeId>,
    tests: &BTreeMap<NodeId, &Tested>,
) -> Option<Readiness> {
    if let Some(tester) = tester {
        if let Some(test) = tests.get(&tester)
            && let ProbeResult::StorageFull(why) = &test.result
        {
            return Some(Readiness::NotReady(why.clone()));
        }
    } else {
        for (node, test) in tests {
            if let ProbeResult::Failed(why) = &test.result {
                return Some(Readiness::NotReady(format!(
                    "VM {} could not start on {}: {why}",
                    arriving.vm.spec.name,
                    state.node_name(*node)
                )));
            }
        }
        if arriving.needs_node {
            return Some(Readiness::NotReady(why_no_node));
        }
    }
    if arriving.runs { Some(Readiness::Unknown(why_no_node)) } else { None }
}

impl Round {
    /// Records one VM's result. A group is only as ready as its least ready VM.
    fn note(&mut self, id: &str, result: Readiness) {
        let rank = |it: &Readiness| (matches!(it, Readiness::NotReady(_)), !it.is_ready());
        if self.results.get(id).is_none_or(|known| rank(known) < rank(&result)) {
            self.results.insert(id.to_owned(), result);
        }
    }
}

/// The VMs of a point, or why a failover to it would be refused.
pub(super) fn arriving(
    state: &State,
    replica: &Replication,
    point: &v1::ReplicaPoint,
    plan: Option<&v1::RecoveryPlan>,
) -> Result<Vec<Arriving>, Error> {
    if state.is_shut_down() {
        return Err(Error::refused(SHUT_DOWN));
    }
    let mut vms = Vec::new();
    for id in replica.joined() {
        let sent = points::vm_of(replica, point, id)?;
        reported::check(state, replica, sent)?;
        let (mut vm, _) = Arrival::of(state, replica, plan).draft(sent)?;
        vm.spec = local_vm(state, replica, sent, &points::paths(sent), plan)?.spec;
        // Keep only the start dependencies on VMs that this site owns. Any other VM that this one depends on either
        // fails over together with it, or stays at the other site.
        vm.rules.start_after.retain(|other| state.is_owned(*other));
        let replication = replica.id.clone();
        vms.push(Arriving { replication, id, vm, runs: sent.runs, needs_node: true });
    }
    Ok(vms)
}
