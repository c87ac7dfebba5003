//! Which migrations the balancer plans. `simulation/tests/balance.rs` runs it over days.

use bellwether_types::{ClusterPatch, NodeId, Strength, VmId, VmPatch};

use super::ha::suspend;
use super::model::Model;
use super::placement::join;
use crate::command::Change;
use crate::placement::balance::{self, COOL_DOWN_MS, Loads, Mode, Plan, SMOOTHING_MS, Usage};
use crate::state::Dirtying;
use crate::tasks::task::TaskRequest;
use crate::{TaskKind, Timing, version};

/// A test cluster. Each VM is specified by its node, its memory, and its CPU use as a percentage of a node's CPU.
struct Cluster {
    model: Model,
    vms: Vec<(VmId, u64)>,
}

impl Cluster {
    fn of(nodes: u64, vms: &[(u64, u64, u64)]) -> Self {
        let mut model = Model::new(nodes);
        model.state.version = version::MAINTENANCE;
        let start = |(index, (node, memory_mib, cpu)): (usize, &(u64, u64, u64))| {
            let vm = model.create_of(&format!("vm{index}"), *memory_mib, 1);
            let (kind, node, by) = (TaskKind::Start, Some(NodeId(*node)), "ann".into());
            model.apply(Change::BeginTask(TaskRequest { vm, kind, node, by }));
            model.settle(3);
            (vm, *cpu)
        };
        let vms = vms.iter().enumerate().map(start).collect();
        Self { model, vms }
    }

    /// The loads that result from measuring the VMs for the last `minutes`. The guests touch almost no memory.
    fn loads(&self, minutes: u64) -> Loads {
        let (mut loads, state) = (Loads::default(), &self.model.state);
        for at in (0..=minutes).rev().map(|ago| self.model.now - ago * 60_000) {
            for node in state.nodes.keys() {
                let here = self.vms.iter().filter(|(vm, _)| state.vms[vm].runs_on() == Some(*node));
                let used =
                    here.map(|(vm, cpu)| (*vm, Usage { cpu_us: cpu * 10_000, memory_kib: 1 }));
                loads.record_report(*node, 1, used, at, 15_000);
            }
        }
        loads
    }

    fn plan(&self) -> Plan {
        balance::plan(&self.model.state, &self.loads(0), Mode::Requested, self.model.now)
    }

    /// The planned migrations, as pairs of the VM's index and its destination.
    fn moves(&self) -> Vec<(usize, u64)> {
        let index = |id| self.vms.iter().position(|(vm, _)| *vm == id).unwrap();
        self.plan().moves.iter().map(|it| (index(it.vm), it.to.0)).collect()
    }
}

#[test]
fn balancing_migrates_one_suitable_vm_rather_than_several_small_ones() {
    let mut cluster = Cluster::of(2, &[(1, 64, 10), (1, 64, 30), (1, 64, 10), (1, 64, 10)]);
    assert_eq!(cluster.moves(), [(1, 2)]);
    let plan = cluster.plan();
    assert_eq!(plan.moves[0].why, "CPU load goes from 60% to 30% on n1, and from 0% to 30% on n2");
    cluster.model.apply(plan.moves[0].begin(Some("ann")));
    assert!(cluster.plan().obstacle.unwrap().contains("migration of VM vm1 is under way"));
    cluster.model.settle(5);
    assert!(cluster.moves().is_empty() && cluster.plan().is_balanced);
}

/// Puts the first two VMs into one hard affinity group.
fn with_pair(mut cluster: Cluster) -> Cluster {
    for index in [0, 1] {
        join(&mut cluster.model, cluster.vms[index].0, &["pair"], VmPatch::default());
    }
    cluster
}

#[test]
fn balancing_migrates_a_hard_affinity_group_as_one() {
    let mut cluster = with_pair(Cluster::of(2, &[(1, 64, 20), (1, 64, 20), (1, 64, 50)]));
    let patch = VmPatch { preferred_owners: Some(vec![NodeId(1)]), ..VmPatch::default() };
    cluster.model.apply(Change::SetVm { vm: cluster.vms[2].0, patch });
    assert_eq!(cluster.moves(), [(0, 2)]);
    let step = cluster.plan().moves.remove(0);
    assert_eq!(step.followers, [cluster.vms[1].0]);
    assert!(step.why.starts_with("CPU load goes from 90% to 50% on n1"), "{}", step.why);
    cluster.model.apply(step.begin(None));
    cluster.model.settle(5);
    assert_eq!(cluster.model.state.vms_of(NodeId(2)).count(), 2);
    assert!(cluster.moves().is_empty() && cluster.plan().is_balanced);
}

#[test]
fn balancing_respects_the_rules_of_every_member_of_a_group() {
    let apart = Some([("tier".to_owned(), Strength::Soft)].into());
    let soft_rule = VmPatch { anti_affinity: apart, ..VmPatch::default() };
    let preference = VmPatch { preferred_owners: Some(vec![NodeId(1)]), ..VmPatch::default() };
    for patch in [soft_rule.clone(), preference.clone()] {
        let vms = [(1, 64, 20), (1, 64, 20), (1, 64, 50), (2, 64, 0)];
        let mut cluster = with_pair(Cluster::of(2, &vms));
        cluster.model.apply(Change::SetVm { vm: cluster.vms[2].0, patch: preference.clone() });
        cluster.model.apply(Change::SetVm { vm: cluster.vms[3].0, patch: soft_rule.clone() });
        assert_eq!(cluster.moves(), [(0, 2)]);
        cluster.model.apply(Change::SetVm { vm: cluster.vms[1].0, patch });
        assert_eq!(cluster.moves(), []);
    }
}

#[test]
fn nothing_moves_within_the_threshold_or_without_a_gain() {
    assert_eq!(Cluster::of(2, &[(1, 64, 10), (1, 64, 9)]).moves(), []);
    let lone = Cluster::of(2, &[(1, 64, 80), (1, 64, 0)]);
    assert!(lone.moves().is_empty() && !lone.plan().is_balanced);
}

#[test]
fn a_vm_that_prefers_its_node_or_dirties_too_fast_or_is_suspended_stays() {
    let mut cluster = Cluster::of(2, &[(1, 64, 20), (1, 64, 20), (1, 64, 20), (1, 64, 5)]);
    let [liked, busy, suspended] = [0, 1, 2].map(|index| cluster.vms[index].0);
    let patch = VmPatch { preferred_owners: Some(vec![NodeId(1)]), ..VmPatch::default() };
    cluster.model.apply(Change::SetVm { vm: liked, patch });
    let dirtying = Dirtying { bytes_per_s: 9, bandwidth_bytes_per_s: 9, at: 0 };
    cluster.model.apply(Change::NoteDirtying { vm: busy, dirtying });
    suspend(&mut cluster.model, Some(suspended), 60_000);
    assert_eq!(cluster.moves(), [(3, 2)]);
}

#[test]
fn balancing_keeps_the_failover_reserve_for_a_large_vm() {
    let vms = [(1, 3_500, 30), (2, 1_024, 30), (2, 1_024, 30)];
    let mut cluster = Cluster::of(3, &vms);
    assert_eq!(cluster.moves().len(), 1);
    let patch = ClusterPatch { reserve_nodes: Some(1), ..ClusterPatch::default() };
    cluster.model.apply(Change::SetCluster { patch });
    assert_eq!(cluster.moves(), []);
}

#[test]
fn balancing_pauses_during_a_drain_or_suspension_and_without_measurements() {
    let cluster = || Cluster::of(3, &[(1, 64, 30), (1, 64, 30)]);
    let (mut drained, mut suspended, stale) = (cluster(), cluster(), cluster());
    drained.model.apply(Change::Cordon { node: NodeId(3), cordoned: true });
    suspend(&mut suspended.model, None, 60_000);
    let later = stale.model.now + 16_000;
    for (plan, why) in [
        (drained.plan(), "n3 is drained"),
        (suspended.plan(), "failover is suspended"),
        (balance::plan(&stale.model.state, &stale.loads(0), Mode::Requested, later), "no recent"),
    ] {
        assert!(plan.moves.is_empty() && plan.obstacle.unwrap().contains(why), "{why}");
    }
}

#[test]
fn automatic_balancing_needs_its_setting_a_load_history_and_the_cool_down() {
    let mut cluster = Cluster::of(2, &[(1, 64, 30), (1, 64, 30)]);
    let begun = |cluster: &Cluster, minutes| {
        let Model { state, now, .. } = &cluster.model;
        balance::automatic(state, &cluster.loads(minutes), &Timing::default(), *now).len()
    };
    let minutes = SMOOTHING_MS / 60_000;
    cluster.model.state.policy.balance = true;
    assert_eq!(begun(&cluster, minutes), 0, "they have just been placed");
    cluster.model.now += COOL_DOWN_MS;
    assert_eq!((begun(&cluster, minutes - 1), begun(&cluster, minutes)), (0, 1));
    cluster.model.state.policy.balance = false;
    assert_eq!(begun(&cluster, minutes), 0);
}
