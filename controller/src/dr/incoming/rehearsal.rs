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
    let (mut rehearsal, incoming) = (Rehearsal::default(), &controller.part::<Incoming>());
    loop {
        rehearsal.read_points(&controller).await;
        let outdated = incoming.take_outdated();
        rehearsal.tests.retain(|probe, _| !outdated.contains(&probe.vm));
        let (planning, mut round, mut work) =
            (Arc::clone(&controller), Round::default(), Duration::ZERO);
        if !rehearsal.points.is_empty() {
            let planned = tokio::task::spawn_blocking(move || {
                (with_cpu_time(|| rehearsal.plan(&planning)), rehearsal)
            });
            ((round, work), rehearsal) = planned.await.unwrap_or_default();
        }
        let versioned = |(id, result): (ReplicationId, Readiness)| {
            let version = rehearsal.points.get(&id)?.version;
            Some((id, (version, result)))
        };
        incoming.set_readiness(round.results.into_iter().filter_map(versioned).collect());
        let is_settled = round.due.is_empty();
        rehearsal.test(&controller, round.due).await;
        sleep(work * SLEEP_FACTOR).await;
        if is_settled {
            let _due_or_changed = timeout(INTERVAL, incoming.changed.notified()).await;
        }
    }
}

impl Rehearsal {
    async fn read_points(&mut self, controller: &Arc<Controller>) {
        let (begun, now_ms) = (Instant::now(), controller.clock.now_ms());
        let mut due = Vec::new();
        {
            let (state, mut known) = (controller.state(), std::mem::take(&mut self.points));
            for replica in state.dr.replications.values().filter(|it| it.role == Role::Replica) {
                let version = controller.part::<Incoming>().version(replica);
                let read = known.remove(&replica.id).filter(|it| it.version == version);
                let due_ms = read.as_ref().map_or(0, |it| it.due_ms);
                due.extend((due_ms <= now_ms).then(|| (due_ms, version, replica.clone())));
                self.points.extend(read.map(|it| (replica.id.clone(), it)));
            }
        }
        due.sort_by_key(|(due_ms, ..)| *due_ms);
        let newest = v1::PointChoice::default();
        for batch in due.chunks(JOBS_AT_ONCE) {
            let reads =
                Vec::from_iter(batch.iter().map(|it| points::point(controller, &it.2, &newest)));
            for ((_, version, replica), point) in batch.iter().zip(join_all(reads).await) {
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
        let (mut round, mut by_site) = (Round::default(), BTreeMap::<ClusterId, Vec<_>>::new());
        let mut without_backups = BTreeMap::new();
        for (id, read) in &self.points {
            let state = controller.state();
            let Some(replica) = state.dr.replications.get(id) else { continue };
            let point = read.point.as_ref().map_err(Clone::clone);
            match point.and_then(|point| arriving(&state, replica, point, None)) {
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
        for Arriving { replication, id, vm, runs, needs_node } in &vms {
            let on = |node| Probe { vm: *id, node };
            let tests = self.tests.range(on(NodeId(0))..).take_while(|(it, _)| it.vm == *id);
            let tests =
                tests.filter(|(_, it)| it.spec == vm.spec).map(|(probe, it)| (probe.node, it));
            let tests = BTreeMap::from_iter(tests);
            let failed = |(node, test): (&NodeId, &&Tested)| match &test.result {
                ProbeResult::Failed(why) => Some((*node, why.clone())),
                _ => None,
            };
            let failures = BTreeMap::from_iter(tests.iter().filter_map(failed));
            let tried = BTreeSet::from_iter(failures.keys().copied());
            // A VM that may wait for a node must still have a usable key and files, which any node can test.
            let untried = BTreeSet::new();
            let anywhere =
                PlacementRequest { vm, wanted: None, tried: &untried, leaving: None, task: None };
            let mut tester = None;
            if !*needs_node && planner.choose(&anywhere).is_err() {
                let mut online = state.compute_nodes().filter(|it| it.is_online()).map(|it| it.id);
                tester = online.find(|node| !tried.contains(node));
            }
            let chosen = planner.choose(&PlacementRequest {
                vm,
                wanted: None,
                tried: &tried,
                leaving: None,
                task: None,
            });
            let node = chosen.as_ref().ok().map(|choice| choice.node);
            let is_due = |node: &NodeId| tests.get(node).is_none_or(|it| self.due_ms(it) <= now_ms);
            let due = tried.iter().copied().chain(node).chain(tester).filter(is_due);
            round.due.extend(due.map(|node| (on(node), vm.clone())));
            let result = match (chosen, failures.first_key_value()) {
                (Ok(choice), _) => match tests.get(&choice.node).map(|it| &it.result) {
                    Some(ProbeResult::Passed) => Readiness::Ready(String::new()),
                    Some(ProbeResult::StorageFull(why)) => Readiness::NotReady(why.clone()),
                    Some(ProbeResult::Unanswered(why)) => Readiness::Unknown(format!(
                        "{} could not test VM {}: {why}",
                        state.node_name(choice.node),
                        vm.spec.name
                    )),
                    _ => untested(),
                },
                (Err(none), _) if tester.is_some() => {
                    match tester.and_then(|node| tests.get(&node)).map(|it| &it.result) {
                        Some(ProbeResult::StorageFull(why)) => Readiness::NotReady(why.clone()),
                        _ if *runs => Readiness::Unknown(none.to_string()),
                        _ => continue,
                    }
                }
                (Err(_), Some((node, why))) => Readiness::NotReady(format!(
                    "VM {} could not start on {}: {why}",
                    vm.spec.name,
                    state.node_name(*node)
                )),
                (Err(_), None) if !*needs_node && !*runs => continue,
                (Err(none), None) if !*needs_node => Readiness::Unknown(none.to_string()),
                (Err(none), None) => Readiness::NotReady(none.to_string()),
            };
            round.note(replication, result);
            if let Some(node) = node.filter(|_| *runs) {
                planner.take(node, vm);
            }
        }
    }

    fn retest_ms(&self) -> u64 {
        RETEST_MS_MIN.max(self.tests.len() as u64 * RETEST_MS_PER_TEST)
    }

    fn due_ms(&self, test: &Tested) -> u64 {
        let times = if test.result == ProbeResult::Passed { 1 } else { RETRIES_PER_RETEST };
        test.at_ms + self.retest_ms() / times
    }

    pub(super) async fn test(&mut self, controller: &Controller, mut due: Vec<(Probe, Vm)>) {
        let (begun, now_ms) = (Instant::now(), controller.clock.now_ms());
        let oldest_ms = now_ms.saturating_sub(3 * self.retest_ms());
        let is_online =
            |node: NodeId| controller.state().nodes.get(&node).is_some_and(Node::is_online);
        self.tests.retain(|probe, it| it.at_ms >= oldest_ms && is_online(probe.node));
        due.sort_by_key(|(probe, _)| self.tests.get(probe).map(|it| it.at_ms));
        for batch in due.chunks(JOBS_AT_ONCE) {
            let tests = Vec::from_iter(
                batch.iter().map(|(probe, vm)| test_start(controller, probe.node, vm)),
            );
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
    let one = |id: VmId| {
        let sent = points::vm_of(replica, point, id)?;
        reported::check(state, replica, sent)?;
        let (mut vm, _) = Arrival::of(state, replica, plan).draft(sent)?;
        vm.spec = local_vm(state, replica, sent, &points::paths(sent), plan)?.spec;
        // Keep only the start dependencies on VMs that this site owns. Any other VM that this one depends on either
        // fails over together with it, or stays at the other site.
        vm.rules.start_after.retain(|other| state.is_owned(*other));
        Ok(Arriving { replication: replica.id.clone(), id, vm, runs: sent.runs, needs_node: true })
    };
    replica.joined().map(one).collect()
}
