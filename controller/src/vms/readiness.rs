//! Runs the tests of [`bellwether_core::readiness`]: whether each running VM would restart if its node failed.
//!
//! The cost of planning grows with the number of VMs multiplied by the number of nodes. So planning runs in the
//! background, and pauses long enough to use only a small share of one CPU. The tests are rate-limited too.

use std::collections::BTreeMap;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::readiness::{Host, NodeLossPlan, Probe, ProbeResult, ReadinessChange, Survey};
use bellwether_core::{Outcome, State, Vm};
use bellwether_types::NodeId;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::base::agents;
use crate::base::controller::Controller;
use crate::base::pace::{Changes, with_cpu_time};
use crate::network::nodes;

const INTERVAL: Duration = Duration::from_millis(500);
/// The interval between checks while nothing changes. Such a check runs only the tests that have become due.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// The sleep after planning lasts its CPU time multiplied by this factor.
const SLEEP_FACTOR: u32 = 50;
const SLEEP_PER_PROBE: Duration = Duration::from_millis(10);
/// The shortest sleep. Shorter delays are added up until they reach it, because timers are not that precise.
const SLEEP_MIN: Duration = Duration::from_millis(20);
const PROBES_AT_ONCE: usize = 4;
/// How many times in a row the loss of one node is planned again after new test results. Any remaining work is done the
/// next time that the node is checked.
const PLANS_MAX: usize = 4;
/// In a cluster with more VMs than this, an API request cannot make the leader run all readiness tests again.
const ON_REQUEST_VMS_MAX: usize = 500;
/// A readiness test that takes this long is assumed to be stuck on a hung storage, where it blocks one of the agent's
/// threads.
const HUNG_AFTER: Duration = Duration::from_secs(9);
/// How many readiness tests may hang on a node before the leader pauses that node's tests. Each further hung test
/// causes a pause that is a minute longer than the previous pause. Without these pauses, agents of release 0.2 would
/// run out of threads.
const HUNG_TESTS_FREE: u32 = 16;
const PAUSE_PER_HUNG_TEST: Duration = Duration::from_secs(60);
const HUNG_FORGOTTEN_AFTER: Duration = Duration::from_secs(3_600);

/// The leader's in-memory state of its readiness tests.
#[derive(Default)]
pub struct Readiness {
    pub survey: Mutex<Survey>,
    /// A lock that is held from planning a node's loss until the results are recorded, so that older results never
    /// replace newer ones.
    surveying: tokio::sync::Mutex<()>,
    hung_tests: Mutex<HungTests>,
}

/// For each node, the number of hung tests, and the time until which its tests are paused.
#[derive(Default)]
struct HungTests(BTreeMap<NodeId, (u32, Instant)>);

impl HungTests {
    fn note(&mut self, node: NodeId, now: Instant) {
        self.0.retain(|_, (_, until)| now < *until + HUNG_FORGOTTEN_AFTER);
        let (count, until) = self.0.entry(node).or_insert((0, now));
        *count += 1;
        *until = now + PAUSE_PER_HUNG_TEST * count.saturating_sub(HUNG_TESTS_FREE);
    }

    fn is_paused(&self, node: NodeId, now: Instant) -> bool {
        self.0.get(&node).is_some_and(|(_, until)| now < *until)
    }
}

pub async fn run_tests(controller: &Controller) {
    let mut last: Option<(u64, Instant)> = None;
    let mut changes = Changes::of(controller);
    loop {
        let revision = controller.revision();
        if last.is_none_or(|(known, at)| known != revision || at.elapsed() >= IDLE_INTERVAL) {
            last = Some((revision, Instant::now()));
            visit_all_paced(controller).await;
        }
        let limit = if controller.state().vms.is_empty() { IDLE_INTERVAL } else { Duration::ZERO };
        changes.wait(limit, INTERVAL).await;
    }
}

/// Runs all readiness tests again, for at most `limit`, and returns the time at which they began. If the cluster has
/// more than `ON_REQUEST_VMS_MAX` VMs, it runs no test and returns 0.
pub async fn test_now(controller: &Controller, limit: Duration) -> u64 {
    if controller.state().vms.len() > ON_REQUEST_VMS_MAX {
        return 0;
    }
    let since = controller.clock.now_ms();
    let visit_all = async {
        for node in nodes(controller) {
            visit(controller, node, since).await;
        }
    };
    if timeout(limit, visit_all).await.is_err() {
        tracing::debug!("the readiness tests have not finished in time");
    }
    since
}

/// The leader's view of each node's host.
pub fn hosts(controller: &Controller) -> BTreeMap<NodeId, Host> {
    let state = controller.state();
    state.nodes.keys().map(|node| (*node, host(controller, &state, *node))).collect()
}

fn host(controller: &Controller, state: &State, node: NodeId) -> Host {
    Host::of(state, &controller.observed(), &controller.timing, node)
}

fn nodes(controller: &Controller) -> Vec<NodeId> {
    controller.state().nodes.keys().copied().collect()
}

async fn visit_all_paced(controller: &Controller) {
    let mut rest = Duration::ZERO;
    for node in nodes(controller) {
        let retest_ms = Survey::retest_ms(&controller.state());
        rest += visit(controller, node, controller.clock.now_ms().saturating_sub(retest_ms)).await;
        if rest >= SLEEP_MIN {
            sleep(std::mem::take(&mut rest)).await;
        }
    }
    let obsolete = {
        let state = controller.state();
        controller.part::<Readiness>().survey.lock().prune(&state, controller.clock.now_ms());
        state.obsolete_findings()
    };
    if let Some(change) = obsolete {
        commit(controller, change).await;
    }
}

/// Plans where a node's VMs would restart if the node were lost, and runs the tests that have not run since the time
/// `since`. Returns how long to sleep afterwards.
async fn visit(controller: &Controller, node: NodeId, since: u64) -> Duration {
    let _turn = controller.part::<Readiness>().surveying.lock().await;
    let (mut rest, changes) =
        (Duration::ZERO, controller.part::<Readiness>().survey.lock().changes());
    for _ in 0..PLANS_MAX {
        let (visit, cost) = with_cpu_time(|| plan(controller, node, since));
        rest += cost * SLEEP_FACTOR + SLEEP_PER_PROBE * visit.probes.len() as u32;
        let probes = stream::iter(visit.probes.clone()).map(|it| probe(controller, it));
        let results = probes.buffer_unordered(PROBES_AT_ONCE).collect().await;
        let change = {
            let state = controller.state();
            controller.part::<Readiness>().survey.lock().record(&state, visit, &results)
        };
        let Some(change) = change else { break };
        if !commit(controller, change).await {
            break;
        }
    }
    if controller.part::<Readiness>().survey.lock().changes() != changes {
        controller.note_volatile_change();
    }
    rest
}

fn plan(controller: &Controller, node: NodeId, since: u64) -> NodeLossPlan {
    let (state, now) = (controller.state(), controller.clock.now_ms());
    let host = host(controller, &state, node);
    let mut visit = NodeLossPlan::plan(&state, &controller.observed(), node, host);
    controller.part::<Readiness>().survey.lock().add_probes(&state, &mut visit, since, now);
    visit
}

async fn probe(controller: &Controller, probe: Probe) -> (Probe, ProbeResult) {
    let vm = controller.state().vms.get(&probe.vm).cloned();
    match vm {
        Some(vm) => (probe, test_start(controller, probe.node, &vm).await),
        None => (probe, ProbeResult::Unanswered("the VM was deleted".into())),
    }
}

/// Asks a node whether it could start a VM, which need not exist in the cluster.
pub async fn test_start(controller: &Controller, node: NodeId, vm: &Vm) -> ProbeResult {
    let node = {
        let state = controller.state();
        let Some(node) = state.nodes.get(&node).filter(|node| node.is_online()) else {
            return ProbeResult::Unanswered("it is not online".into());
        };
        if let Err(problem) = nodes::check_last_status(controller, &state, node.id, vm) {
            return ProbeResult::Failed(problem.to_string());
        }
        // A mount of a full Ceph can still report free space.
        if let Some(why) = state.full_ceph(vm) {
            return ProbeResult::StorageFull(why.into());
        }
        node.clone()
    };
    let begun = Instant::now();
    if controller.part::<Readiness>().hung_tests.lock().is_paused(node.id, begun) {
        let why = "many of its tests have timed out; check its storage mounts";
        return ProbeResult::Unanswered(why.into());
    }
    let answer = agents::test_start(controller, &node, &vm.spec).await;
    if answer.is_ok() && begun.elapsed() >= HUNG_AFTER {
        controller.part::<Readiness>().hung_tests.lock().note(node.id, Instant::now());
    }
    let reply = match answer {
        Ok(reply) => reply,
        Err(error) => return ProbeResult::Unanswered(error.message().to_owned()),
    };
    if let Some(problem) = reply.problems.first() {
        let label = format!("VM {}: ", vm.spec.name);
        return ProbeResult::Failed(problem.strip_prefix(&label).unwrap_or(problem).to_owned());
    }
    if reply.full_directory.is_empty() {
        return ProbeResult::Passed;
    }
    ProbeResult::StorageFull(format!(
        "the storage at `{}` is full; free space there, or enlarge it",
        reply.full_directory
    ))
}

/// Commits a readiness change, and returns whether it changed the state.
pub async fn commit(controller: &Controller, change: ReadinessChange) -> bool {
    let outcome = controller.propose(Change::Readiness(change)).await;
    if let Err(error) = &outcome {
        tracing::debug!(%error, "cannot record the readiness of VMs");
    }
    matches!(outcome, Ok(Outcome::Done))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readiness_tests_back_off_on_a_node_where_they_keep_hanging() {
        let (mut hung, node, now) = (HungTests::default(), NodeId(1), Instant::now());
        (0..HUNG_TESTS_FREE).for_each(|_| hung.note(node, now));
        assert!(!hung.is_paused(node, now));
        (0..2).for_each(|_| hung.note(node, now));
        assert!(hung.is_paused(node, now + PAUSE_PER_HUNG_TEST) && !hung.is_paused(NodeId(2), now));
        let later = now + 2 * HUNG_FORGOTTEN_AFTER;
        hung.note(node, later);
        assert!(!hung.is_paused(node, later));
    }
}
