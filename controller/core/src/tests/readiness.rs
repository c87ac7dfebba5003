//! The conditions under which a VM is ready to fail over, and how the planner and the forecast use the findings.

use bellwether_types::{Arbiter, NodeId, PreCopy, RestartLimit, RestartPolicy, VmId, VmPatch};

use super::fence::{BOUND, running};
use super::model::Model;
use crate::access::auth::Secret;
use crate::command::Change;
use crate::fencing::power::FenceDeviceStatus;
use crate::members::voters::Quorum;
use crate::placement::forecast::{Forecast, Pace, Scenario, forecast};
use crate::readiness::{
    Host, NodeLossPlan, Probe, ProbeResult, Protection, ReadinessChange, Status, Survey,
};
use crate::saga::direct::Via;
use crate::storage::ceph::{CephCondition, ManagedChange};
use crate::{TaskKind, Timing, version};

const NO_DISK: &str = "its disk does not exist";

struct Tested {
    model: Model,
    survey: Survey,
    host: Host,
    vm: VmId,
    home: NodeId,
    others: [NodeId; 2],
}

impl Tested {
    fn new() -> Self {
        let mut model = Model::new(3);
        model.state.version = version::READINESS;
        let vm = model.create("web");
        model.begin(vm, TaskKind::Start);
        model.settle(4);
        let home = model.state.vms[&vm].runs_on().unwrap();
        let others = Vec::from_iter(model.state.nodes.keys().copied().filter(|it| *it != home));
        let (survey, host) = (Survey::default(), Host::default());
        Self { model, survey, host, vm, home, others: others.try_into().unwrap() }
    }

    /// Repeats all readiness tests, making them fail on the `failing` nodes. Returns the number of tests.
    fn test(&mut self, failing: &[NodeId]) -> usize {
        self.model.now += 1;
        let (since, mut count) = (self.model.now, 0);
        let result = |probe: &Probe| {
            let fails = failing.contains(&probe.node);
            (*probe, if fails { ProbeResult::Failed(NO_DISK.into()) } else { ProbeResult::Passed })
        };
        loop {
            let state = &self.model.state;
            let mut visit = NodeLossPlan::plan(state, &self.model.observed, self.home, self.host);
            self.survey.add_probes(state, &mut visit, since, since);
            count += visit.probes.len();
            let results = visit.probes.iter().map(result).collect();
            let Some(change) = self.survey.record(state, visit, &results) else { return count };
            self.model.apply(Change::Readiness(change));
        }
    }

    fn status(&self, vm: VmId) -> Status {
        let state = &self.model.state;
        self.survey.status(state, &state.vms[&vm], self.host, self.model.now)
    }

    fn assert_not_ready(&self, vm: VmId, words: &str) {
        let status = self.status(vm);
        assert!(matches!(&status, Status::NotReady(why) if why.contains(words)), "{status:?}");
    }

    fn what_if(&self) -> Forecast {
        let lost = Scenario::NodesDown([self.home].into());
        forecast(&self.model.state, &Timing::default(), &Pace::default(), lost, self.model.now)
    }

    /// Forecasts a scenario in which a full storage stops the only move.
    fn blocked(&self, scenario: Scenario, full: &[&str]) -> Forecast {
        let mut state = self.model.state.clone();
        let full = full.iter().map(|name| (*name).to_owned()).collect();
        self.survey.note_full_storages(&mut state, &scenario, &full);
        let result =
            forecast(&state, &Timing::default(), &Pace::default(), scenario, self.model.now);
        assert!(result.moves.is_empty() && result.stuck.len() == 1, "{result:?}");
        assert!(result.nodes.iter().all(|node| node.after.vms <= node.before.vms), "{result:?}");
        result
    }

    fn set(&mut self, vm: VmId, patch: VmPatch) {
        self.model.apply(Change::SetVm { vm, patch });
    }
}

#[test]
fn a_vm_is_ready_only_while_its_test_is_current() {
    let mut it = Tested::new();
    assert!(matches!(it.status(it.vm), Status::Unknown(_)));
    assert_eq!(it.test(&[]), 1, "only the node that would take it is asked");
    assert!(it.status(it.vm).is_ready());
    it.model.state.vms.get_mut(&it.vm).unwrap().spec.kernel = Some("/other".into());
    assert!(matches!(it.status(it.vm), Status::Unknown(_)));
    it.test(&[]);
    it.model.now += 61_000;
    assert!(matches!(it.status(it.vm), Status::Unknown(_)));
}

#[test]
fn a_vm_that_a_disk_error_has_paused_is_not_ready_although_its_test_passes() {
    let mut it = Tested::new();
    let (vm, node) = (it.vm, it.home);
    it.test(&[]);
    let why = Some("disk-error: Disk quota exceeded".to_owned());
    it.model.apply(Change::GuestHeld { vm, node, why });
    it.test(&[]);
    it.assert_not_ready(vm, "Disk quota exceeded");
    it.assert_not_ready(vm, "raise the quota");
    it.model.apply(Change::GuestHeld { vm, node, why: None });
    assert!(it.status(vm).is_ready());
    it.model.apply(Change::GuestHeld { vm, node, why: Some("storage-silent".into()) });
    assert!(it.status(vm).is_ready(), "another node may still reach the storage");
}

#[test]
fn a_vm_whose_disk_no_other_node_has_is_not_ready_and_the_forecast_agrees() {
    let mut it = Tested::new();
    it.test(&it.others.clone());
    it.assert_not_ready(it.vm, NO_DISK);
    let result = it.what_if();
    assert!(result.moves.is_empty() && result.stuck[0].reason.contains(NO_DISK), "{result:?}");
    it.test(&[]);
    assert!(it.status(it.vm).is_ready() && it.model.state.readiness.findings.is_empty());
}

#[test]
fn a_full_storage_is_not_ready_and_rules_out_no_node() {
    let mut it = Tested::new();
    let (state, now) = (&it.model.state, it.model.now);
    let mut visit = NodeLossPlan::plan(state, &it.model.observed, it.home, it.host);
    it.survey.add_probes(state, &mut visit, now, now);
    let results = [(visit.probes[0], ProbeResult::StorageFull("it is full".into()))].into();
    assert_eq!(it.survey.record(state, visit, &results), None);
    it.assert_not_ready(it.vm, "it is full");
    let result = it.blocked(Scenario::NodesDown([it.home].into()), &[]);
    assert!(result.stuck[0].reason.contains("it is full"), "{result:?}");
}

#[test]
fn a_full_storage_stops_a_drain_and_a_new_vm_in_the_forecast() {
    let it = Tested::new();
    let (state, now) = (&it.model.state, it.model.now);
    let stuck = |scenario: Scenario| {
        let result = forecast(state, &Timing::default(), &Pace::default(), scenario.clone(), now);
        assert!(result.moves.len() == 1 && result.stuck.is_empty(), "{result:?}");
        let mut result = it.blocked(scenario, &["default"]);
        assert!(result.stuck[0].reason.contains("is full"), "{result:?}");
        result.stuck.remove(0)
    };
    let staying = stuck(Scenario::Drain([it.home].into()));
    assert!(
        staying.keeps_running && staying.reason.starts_with("keeps running on "),
        "{staying:?}"
    );
    let mut spec = state.vms[&it.vm].spec.clone();
    spec.name = "new".into();
    spec.disks.clear();
    let new = Box::new((spec, Default::default(), Default::default()));
    assert!(!stuck(Scenario::AddVm(new)).keeps_running);
}

#[test]
fn a_full_storage_stops_no_migration_over_the_network_in_the_forecast() {
    let mut it = Tested::new();
    it.model.state.policy.migrate_via = Via::Network;
    let drain = Scenario::Drain([it.home].into());
    let mut state = it.model.state.clone();
    it.survey.note_full_storages(&mut state, &drain, &["default".to_owned()].into());
    let result =
        forecast(&state, &Timing::default(), &Pace::default(), drain.clone(), it.model.now);
    assert!(result.moves.len() == 1 && result.stuck.is_empty(), "{result:?}");
    it.blocked(Scenario::NodesDown([it.home].into()), &["default"]);

    it.set(it.vm, VmPatch { pre_copy: Some(PreCopy::Never), ..VmPatch::default() });
    it.blocked(drain, &["default"]);
}

#[test]
fn a_full_ceph_stops_a_migration_over_the_network_in_the_forecast() {
    let mut it = Tested::new();
    it.model.state.policy.migrate_via = Via::Network;
    it.model.apply(Change::ManagedCeph(ManagedChange::Create {
        fsid: "f".into(),
        keys: Secret(vec![0; 48]),
        path: "/".into(),
        network: None,
    }));
    let state = &mut it.model.state;
    state.ceph.as_mut().unwrap().health.condition = CephCondition::Full;
    let drain = Scenario::Drain([it.home].into());
    it.survey.note_full_storages(state, &drain, &["default".to_owned()].into());
    assert!(!state.readiness.on_full_storage[&it.vm].can_migrate);
}

#[test]
fn a_failover_avoids_a_node_with_a_finding() {
    let mut it = Tested::new();
    let [first, second] = it.others;
    assert_eq!(it.what_if().moves[0].to, first);
    it.test(&[first]);
    assert_eq!(it.status(it.vm), Status::Ready(format!("on n{second}")));
    it.model.power_off(it.home);
    it.model.settle(20);
    assert_eq!(it.model.state.vms[&it.vm].runs_on(), Some(second));
}

#[test]
fn findings_that_are_out_of_date_keep_no_vm_down() {
    let mut it = Tested::new();
    it.test(&it.others.clone());
    it.model.power_off(it.home);
    it.model.settle(20);
    assert_eq!(it.model.running(it.vm).len(), 1);
    assert_eq!(it.model.state.obsolete_findings(), None);
    it.model.begin(it.vm, TaskKind::Stop);
    it.model.settle(4);
    it.model.apply(Change::Readiness(it.model.state.obsolete_findings().unwrap()));
    assert!(it.model.state.readiness.findings.is_empty());
}

#[test]
fn an_older_cluster_version_reports_readiness_but_commits_no_findings() {
    let mut it = Tested::new();
    it.model.state.version = version::READINESS - 1;
    it.test(&it.others.clone());
    it.assert_not_ready(it.vm, NO_DISK);
    assert!(it.model.state.readiness.findings.is_empty());
}

#[test]
fn readiness_reflects_quorum_suspension_and_the_restart_limit_at_once() {
    let mut it = Tested::new();
    it.test(&[]);
    it.host.quorum_without = Some(Quorum { left: 1, voters: 3 });
    it.assert_not_ready(it.vm, "1 of 3 controllers would remain");
    it.host.quorum_without = Some(Quorum { left: 2, voters: 3 });
    let restart_limit = Some(Some(RestartLimit { times: 1, period_s: 60 }));
    it.set(it.vm, VmPatch { restart_limit, ..VmPatch::default() });
    assert!(it.status(it.vm).is_ready());
    it.model.state.vms.get_mut(&it.vm).unwrap().restarts.push(it.model.now);
    it.assert_not_ready(it.vm, "restart limit");
    super::ha::suspend(&mut it.model, None, 60_000);
    it.assert_not_ready(it.vm, "suspended");
}

#[test]
fn a_vm_is_not_ready_if_one_that_it_starts_after_would_not_run() {
    let mut it = Tested::new();
    let db = it.model.create("db");
    it.set(db, VmPatch { possible_owners: Some([it.home].into()), ..VmPatch::default() });
    it.set(it.vm, VmPatch { start_after: Some([db].into()), ..VmPatch::default() });
    it.test(&[]);
    it.assert_not_ready(it.vm, "db, which is stopped");
    it.model.begin(db, TaskKind::Start);
    it.model.settle(4);
    it.test(&[]);
    it.assert_not_ready(it.vm, "VM db, which would not restart");
    it.set(db, VmPatch { possible_owners: Some([].into()), ..VmPatch::default() });
    it.test(&[]);
    assert!(it.status(it.vm).is_ready() && it.status(db).is_ready());
    super::ha::suspend(&mut it.model, Some(db), 60_000);
    it.test(&[]);
    it.assert_not_ready(it.vm, "VM db, which would not restart");
}

#[test]
fn a_vm_that_waits_for_a_node_is_not_ready() {
    let mut it = Tested::new();
    it.set(it.vm, VmPatch { possible_owners: Some([it.home].into()), ..VmPatch::default() });
    it.model.power_off(it.home);
    it.model.settle(20);
    it.assert_not_ready(it.vm, "should be running");
}

#[test]
fn the_findings_of_one_vm_do_not_use_up_the_reserve() {
    let mut it = Tested::new();
    let owners = it.model.state.nodes.keys().copied().collect();
    it.set(it.vm, VmPatch { possible_owners: Some(owners), ..VmPatch::default() });
    it.test(&it.others.clone());
    it.model.state.settings.reserve_nodes = 1;
    let other = it.model.create("other");
    assert_eq!(
        crate::placement::planner::admit(&it.model.state, &it.model.state.vms[&other]),
        Ok(())
    );
}

#[test]
fn the_findings_of_a_vm_that_never_restarts_are_removed() {
    let mut it = Tested::new();
    it.test(&it.others.clone());
    it.model.state.vms.get_mut(&it.vm).unwrap().spec.restart = RestartPolicy::Never;
    assert!(it.model.state.obsolete_findings().is_some());
}

#[test]
fn the_forecast_predicts_a_failover_only_if_a_fence_proof_is_available() {
    let (model, _, node) = running(Arbiter::Lease, &Ok(BOUND));
    let what_if = |fence_proof_ms| {
        let (pace, lost) = (Pace { fence_proof_ms, ..Pace::default() }, [node].into());
        forecast(&model.state, &Timing::default(), &pace, Scenario::NodesDown(lost), model.now)
    };
    assert_eq!(what_if(None).stuck.len(), 1);
    let result = what_if(Some(9_000));
    assert!(result.stuck.is_empty() && result.moves[0].downtime_ms >= 9_000, "{result:?}");
}

#[test]
fn a_bmc_alone_gives_no_proof_after_a_power_cut() {
    let mut it = Tested::new();
    let mut has_proof = |agent: &str| {
        it.model.observed.fence_devices.insert(it.home, FenceDeviceStatus::new(agent.into()));
        let host = Host::of(&it.model.state, &it.model.observed, &Timing::default(), it.home);
        host.fence_proof_ms.is_some()
    };
    assert!(has_proof("fence_apc_snmp") && !has_proof("fence_ipmilan"));
}

#[test]
fn each_change_is_announced_once_and_many_vms_share_an_event() {
    let mut model = Model::new(1);
    let vms = Vec::from_iter((0..12).map(|n| model.create(&format!("vm{n}"))));
    let first = model.state.events.len();
    let mut announce = |lost: &[VmId], regained: &[VmId]| {
        let lost = lost.iter().map(|vm| (*vm, NO_DISK.to_owned())).collect();
        let (protection, regained, ended) = (Protection::Failover, regained.to_vec(), Vec::new());
        model.apply(Change::Readiness(ReadinessChange::Announce {
            protection,
            lost,
            regained,
            ended,
        }));
    };
    announce(&vms[..1], &vms[1..]);
    announce(&vms, &[]);
    announce(&vms, &vms[..1]);
    let texts = Vec::from_iter(model.state.events.iter().skip(first).map(|it| it.text.as_str()));
    let expected = [
        "VM vm0 is not ready to fail over: its disk does not exist",
        "the VMs vm1, vm2, vm3 and 8 more are not ready to fail over; `bell protection` says why",
        "VM vm0 is ready to fail over again",
    ];
    assert_eq!(texts, expected);
}
