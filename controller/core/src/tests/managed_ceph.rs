//! Managed Ceph: its health, its growth, removals, and what waits for it.

use std::collections::BTreeSet;

use bellwether_types::capability::{CEPH_HOST_KEY, MANAGED_CEPH};
use bellwether_types::{MemberRole, NodeId};

use super::model::Model;
use crate::access::auth::Secret;
use crate::command::Change;
use crate::fencing::eviction::{CephChange, CephClient, CephReport, Evictions};
use crate::state::{Member, Node};
use crate::storage::ceph::health::Watch;
use crate::storage::ceph::keys::{self, KeyChanges};
use crate::storage::ceph::plan::Order;
use crate::storage::ceph::removal::Removal;
use crate::storage::ceph::snapshot::{
    DATA_POOL, Data, HostReport, METADATA_POOL, Osd, Pool, Reports, Snapshot,
};
use crate::storage::ceph::{CephCondition, Health, ManagedChange};
use crate::{TaskKind, version};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

struct Cluster {
    model: Model,
    watch: Watch,
    seen: Snapshot,
    /// Nodes that do not answer in a round.
    silent: BTreeSet<NodeId>,
}

impl Cluster {
    /// Three hosts with a disk each, and a running VM.
    fn with(copies: u32) -> Self {
        let mut model = Model::new(3);
        let vm = model.create("web");
        model.begin(vm, TaskKind::Start);
        model.settle(3);
        model.apply(Change::ManagedCeph(ManagedChange::Create {
            fsid: "f".into(),
            keys: Secret(vec![0; 48]),
            path: "/".into(),
            network: None,
        }));
        let osd = |node: NodeId| Osd {
            id: node.0 as u32,
            uuid: node.to_string(),
            node: Some(node),
            is_up: true,
            is_in: true,
            up_from: 1,
            weight_bytes: 1000,
        };
        let pool = Pool { copies, copies_min: copies.div_ceil(2) };
        let seen = Snapshot {
            monitors: NODES.into(),
            quorum: NODES.into(),
            mds: NODES.into(),
            osds: NODES.map(osd).into(),
            pools: [DATA_POOL, METADATA_POOL].map(|it| (it.into(), pool)).into(),
            has_file_system: true,
            has_active_mds: true,
            data: Data::Complete,
            ..Snapshot::default()
        };
        let mut cluster = Self { model, watch: Watch::default(), seen, silent: BTreeSet::new() };
        cluster.rounds(6);
        cluster
    }

    fn reports(&self) -> Reports {
        let report = |node: &Node| {
            if self.silent.contains(&node.id) {
                return HostReport { is_unanswered: true, ..HostReport::default() };
            }
            HostReport { address: "a".into(), mounted_in: node.boot_id, ..HostReport::default() }
        };
        self.model.state.nodes.values().map(|it| (it.id, report(it))).collect()
    }

    /// A cluster of the version in which a node must report its mount again after a loss.
    fn awaiting_mounts() -> Self {
        let mut cluster = Self::with(3);
        cluster.model.state.version = version::PLACEMENT_AWAITS_CEPH;
        cluster
    }

    /// Makes a node unknown, and then online again.
    fn lose_briefly(&mut self, node: NodeId) {
        let boot_id = self.model.state.nodes[&node].boot_id.unwrap();
        self.model.apply(Change::NodeUnknown { node, boot_id, last_contact: None });
        self.model.apply(Change::NodeOnline { node, boot_id });
        assert!(self.model.state.nodes[&node].is_online());
    }

    fn gets_vms(&self, node: NodeId) -> bool {
        self.health().was_last_mounted_on(&self.model.state.nodes[&node])
    }

    fn judge(&mut self, losses: u64, reports: &Reports) -> (Option<ManagedChange>, Vec<Order>) {
        self.watch.round(&self.model.state, losses, reports, Some(&self.seen), self.model.now)
    }

    /// Returns the orders of the last round.
    fn rounds(&mut self, count: usize) -> Vec<Order> {
        let mut last = Vec::new();
        for _ in 0..count {
            self.model.now += 2_000;
            let (change, orders) = self.judge(self.health().losses, &self.reports());
            if let Some(change) = change {
                self.model.apply(Change::ManagedCeph(change));
            }
            last = orders;
        }
        last
    }

    /// A cluster whose agents can all use keys of their own.
    fn with_host_keys() -> Self {
        let mut cluster = Self::with(3);
        cluster.model.state.version = version::CEPH_HOST_KEYS;
        for node in NODES {
            cluster.set_capabilities(node, &[MANAGED_CEPH, CEPH_HOST_KEY]);
        }
        cluster
    }

    fn set_capabilities(&mut self, node: NodeId, names: &[&str]) {
        let node = self.model.state.nodes.get_mut(&node).unwrap();
        node.capabilities = names.iter().map(|it| (*it).to_owned()).collect();
    }

    fn key_changes(&self, reports: &Reports, users: &str) -> KeyChanges {
        let users = users.split(' ').map(str::to_owned).collect();
        keys::key_changes(&self.model.state, reports, &self.seen, &users)
    }

    fn health(&self) -> Health {
        self.model.state.current_ceph_health().unwrap()
    }

    fn refusal(&self, removal: &Removal) -> String {
        let checked = removal.check(&self.model.state, &Reports::new(), &self.seen);
        checked.err().map(|refusal| refusal.to_string()).unwrap_or_default()
    }
}

#[test]
fn copies_are_added_one_at_a_time_and_no_outage_lowers_them() {
    let mut it = Cluster::with(1);
    assert_eq!(
        it.rounds(1),
        [DATA_POOL, METADATA_POOL].map(|it| Order::SetCopies { pool: it.into(), copies: 2 })
    );
    assert!(!it.health().tolerates_host_loss());
    it.seen.data = Data::LacksCopies;
    assert_eq!(it.rounds(1), []);
    let mut it = Cluster::with(3);
    it.seen.osds.truncate(1);
    assert_eq!(it.rounds(10), []);
}

#[test]
fn clock_skew_is_named_with_its_remedy() {
    let mut it = Cluster::with(3);
    it.seen.checks = ["MON_CLOCK_SKEW".into()].into();
    it.rounds(6);
    let problems = it.health().problems;
    let names_clocks = |text: &String| text.contains("clocks differ") && text.contains("NTP");
    assert!(problems.iter().any(names_clocks), "{problems:?}");
}

#[test]
fn any_fault_ends_the_claim_that_a_host_can_fail() {
    let faults: [fn(&mut Snapshot); 7] = [
        |it| it.osds[2].is_up = false,
        |it| it.quorum.retain(|it| *it != NODES[2]),
        |it| it.mds = [NODES[0]].into(),
        |it| it.data = Data::Unknown,
        |it| it.has_active_mds = false,
        |it| it.has_error = true,
        |it| it.checks = ["OSD_FULL".into()].into(),
    ];
    for (index, fault) in faults.into_iter().enumerate() {
        let mut it = Cluster::with(3);
        assert_eq!(it.model.state.check_ceph_drain(NODES[0]), Ok(()));
        fault(&mut it.seen);
        it.rounds(1);
        assert!(!it.health().tolerates_host_loss(), "{index}");
        assert!(it.model.state.check_ceph_drain(NODES[0]).is_err(), "{index}");
    }
}

#[test]
fn a_lasting_outage_is_announced_and_delays_a_start() {
    let mut it = Cluster::with(3);
    let waits =
        |it: &Cluster| it.model.state.vms.values().all(|vm| it.model.state.awaits_ceph(vm, None));
    assert!(!waits(&it));
    it.seen.data = Data::Inactive;
    it.rounds(10);
    assert_eq!(it.health().condition, CephCondition::Unavailable);
    assert!(
        waits(&it)
            && it.model.state.events.iter().any(|it| it.text.starts_with("Ceph is unavailable"))
    );
}

/// Reboots the node of a VM for maintenance, and lets `rounds` pass. Returns that node, and the VM's present one.
fn node_after_a_reboot(version: u32, rounds: usize) -> (NodeId, NodeId) {
    let mut it = Cluster::with(3);
    it.model.state.version = version;
    let vm = *it.model.state.vms.keys().next().unwrap();
    let home = it.model.place(vm).runner().unwrap().node;
    it.model.reboot_for_maintenance(home);
    it.rounds(rounds);
    it.model.settle(20);
    (home, it.model.place(vm).runner().unwrap().node)
}

#[test]
fn a_vm_returns_to_a_rebooted_node_only_after_that_has_mounted_ceph() {
    let (home, node) = node_after_a_reboot(version::PLACEMENT_AWAITS_CEPH, 0);
    assert_ne!(node, home);
    let (home, node) = node_after_a_reboot(version::PLACEMENT_AWAITS_CEPH, 6);
    assert_eq!(node, home);
    let (home, node) = node_after_a_reboot(version::MANAGED_CEPH, 0);
    assert_eq!(node, home, "an older controller must apply the same placement");
}

#[test]
fn a_node_that_misses_rounds_still_gets_vms_but_does_not_count_for_redundancy() {
    let mut it = Cluster::awaiting_mounts();
    let vm = *it.model.state.vms.keys().next().unwrap();
    let home = it.model.place(vm).runner().unwrap().node;
    it.silent = NODES.into_iter().filter(|node| *node != home).collect();
    it.rounds(2);
    assert!(!it.health().tolerates_host_loss());
    it.model.apply(Change::Cordon { node: home, cordoned: true });
    let second = it.model.create("db");
    it.model.begin(second, TaskKind::Start);
    it.model.settle(3);
    assert!(it.silent.contains(&it.model.place(second).runner().unwrap().node));
}

#[test]
fn an_unreachable_node_must_report_its_mount_again() {
    let mut it = Cluster::awaiting_mounts();
    it.silent = [NODES[2]].into();
    it.rounds(1);
    assert_eq!(it.health().unconfirmed.len(), 1);
    it.model.power_off(NODES[2]);
    it.model.settle(120);
    it.rounds(1);
    assert_eq!(it.health().unconfirmed, []);
}

#[test]
fn a_failover_does_not_wait_for_a_round_that_reports_the_mounts() {
    let mut it = Cluster::awaiting_mounts();
    let vm = *it.model.state.vms.keys().next().unwrap();
    let home = it.model.place(vm).runner().unwrap().node;
    it.model.state.ceph.as_mut().unwrap().health.mounted.clear();
    it.model.power_off(home);
    it.model.settle(120);
    assert_ne!(it.model.place(vm).runner().unwrap().node, home);
}

#[test]
fn only_one_host_is_drained_and_its_data_stays() {
    let mut it = Cluster::with(3);
    it.model.apply(Change::Cordon { node: NODES[1], cordoned: true });
    assert_eq!(it.rounds(1), [Order::Hold { node: NODES[1], is_held: true }]);
    assert!(it.model.state.check_ceph_drain(NODES[2]).is_err());
    assert_eq!(
        NODES.map(|node| it.model.state.check_ceph_spares(node).is_ok()),
        [false, true, false]
    );
}

#[test]
fn a_removal_needs_permission_space_and_working_disks() {
    let mut it = Cluster::with(3);
    let strict = Removal {
        node: NODES[0],
        osds: ["1".into()].into(),
        is_whole_host: true,
        may_reduce: false,
    };
    let allowed = Removal { may_reduce: true, ..strict.clone() };
    assert!(it.refusal(&strict).contains("fall from 3 to 2"));
    assert!(
        it.refusal(&Removal { osds: BTreeSet::new(), ..strict.clone() })
            .contains("too few monitors")
    );
    assert_eq!(strict.emptying(&it.seen), [Order::SetWeight { osd: 1, bytes: 0 }]);
    assert!(strict.monitor(&it.seen).is_err());
    assert_eq!((it.refusal(&allowed).as_str(), allowed.emptying(&it.seen).len()), ("", 3));
    it.seen.used_bytes = 900;
    assert!(it.refusal(&allowed).contains("room for only"));
    it.seen.osds[1].is_up = false;
    assert!(it.refusal(&allowed).contains("other disks are down"));
}

#[test]
fn the_smallest_of_three_hosts_limits_the_free_space() {
    let mut seen = Cluster::with(3).seen;
    (seen.osds[0].weight_bytes, seen.used_bytes, seen.free_bytes) = (2000, 100, 1160);
    assert_eq!(seen.room_bytes(), 850);
}

#[test]
fn a_lost_host_counts_before_the_next_round() {
    let mut it = Cluster::with(3);
    assert_eq!(it.model.state.ceph_warning("default"), None);
    let refusal =
        |it: &Cluster| format!("{:?}", it.model.state.check_default_movable("/new".as_ref()));
    assert!(refusal(&it).contains("is not stopped"));
    let boot_id = it.model.state.nodes[&NODES[2]].boot_id.unwrap();
    it.model.apply(Change::NodeUnknown { node: NODES[2], boot_id, last_contact: None });
    assert_eq!(
        (it.health().condition, it.health().tolerates_host_loss()),
        (CephCondition::Degraded, false)
    );
    assert!(it.model.state.ceph_warning("default").is_some());
    assert!(refusal(&it).contains("is not online"));
}

#[test]
fn a_host_that_is_back_before_the_next_round_does_not_count_yet() {
    let mut it = Cluster::awaiting_mounts();
    it.lose_briefly(NODES[2]);
    assert!(!it.health().tolerates_host_loss());
    assert!(it.model.state.check_ceph_drain(NODES[0]).is_err());
    it.rounds(1);
    assert!(it.health().tolerates_host_loss());
}

#[test]
fn an_evicted_host_counts_only_after_the_next_round() {
    let mut it = Cluster::awaiting_mounts();
    let (node, boot_id) = (NODES[2], it.model.state.nodes[&NODES[2]].boot_id.unwrap());
    let client = CephClient { node, boot_id, fsid: "f".into(), id: 7 };
    it.model.apply(Change::Ceph(CephChange::Mounted(client.clone())));
    it.model.apply(Change::Ceph(CephChange::Evicted(client)));
    assert!(!it.health().tolerates_host_loss());
    it.rounds(1);
    assert!(it.health().tolerates_host_loss());
}

#[test]
fn a_recovery_forgets_all_mounts() {
    let mut it = Cluster::awaiting_mounts();
    let state = &mut it.model.state;
    let sole = Member { id: state.restored_member_id(), ..state.controllers[&1].clone() };
    state.begin_recovery(it.model.now, sole, 9);
    assert_eq!(it.health().mounted, []);
}

#[test]
fn a_missing_mount_counts_while_the_maps_settle() {
    let mut it = Cluster::awaiting_mounts();
    it.seen.osds[0].up_from += 1;
    it.silent = [NODES[2]].into();
    it.rounds(1);
    assert!(!it.health().tolerates_host_loss());
    it.silent.clear();
    it.rounds(1);
    assert!(!it.health().tolerates_host_loss());
    assert!(it.gets_vms(NODES[2]));
    it.rounds(4);
    assert!(it.health().tolerates_host_loss());
}

#[test]
fn a_round_that_began_before_a_loss_does_not_count_that_host() {
    for was_counted in [true, false] {
        let mut it = Cluster::awaiting_mounts();
        if !was_counted {
            it.lose_briefly(NODES[2]);
        }
        let (losses, reports) = (it.health().losses, it.reports());
        it.lose_briefly(NODES[2]);
        let note = it.judge(losses, &reports).0.unwrap();
        it.model.apply(Change::ManagedCeph(note));
        assert_eq!(NODES.map(|node| it.gets_vms(node)), [true, true, false]);
        assert!(!it.health().tolerates_host_loss());
        it.rounds(1);
        assert!(it.health().tolerates_host_loss());
    }
}

#[test]
fn a_note_that_is_committed_after_a_loss_does_not_count_that_host() {
    for is_silent in [false, true] {
        let mut it = Cluster::awaiting_mounts();
        it.seen.checks = ["MON_CLOCK_SKEW".into()].into();
        if is_silent {
            it.silent = [NODES[2]].into();
        }
        let note = it.judge(it.health().losses, &it.reports()).0.unwrap();
        it.lose_briefly(NODES[2]);
        it.model.apply(Change::ManagedCeph(note));
        assert_eq!(NODES.map(|node| it.gets_vms(node)), [true, true, false]);
        assert!(!it.health().tolerates_host_loss());
    }
}

#[test]
fn the_loss_of_a_host_during_a_round_keeps_no_vms_from_another() {
    for answers_again in [true, false] {
        let mut it = Cluster::awaiting_mounts();
        it.silent = [NODES[0]].into();
        it.rounds(1);
        if answers_again {
            it.silent.clear();
        }
        let (losses, reports) = (it.health().losses, it.reports());
        it.lose_briefly(NODES[2]);
        let note = it.judge(losses, &reports).0.unwrap();
        it.model.apply(Change::ManagedCeph(note));
        assert_eq!(NODES.map(|node| it.gets_vms(node)), [true, true, false]);
        assert_eq!(it.health().losses, losses + 1);
    }
}

#[test]
fn ceph_is_not_announced_as_healthy_while_a_host_is_lost() {
    let mut it = Cluster::awaiting_mounts();
    it.seen.data = Data::LacksCopies;
    it.rounds(1);
    it.seen.data = Data::Complete;
    let note = it.judge(it.health().losses, &it.reports()).0.unwrap();
    let boot_id = it.model.state.nodes[&NODES[2]].boot_id.unwrap();
    it.model.apply(Change::NodeUnknown { node: NODES[2], boot_id, last_contact: None });
    it.model.apply(Change::ManagedCeph(note));
    let text = &it.model.state.events.iter().last().unwrap().text;
    assert!(text.starts_with("Ceph is degraded") && text.contains("is not online"), "{text}");

    it.rounds(1);
    assert!(it.judge(it.health().losses, &it.reports()).0.is_none(), "a round repeats its note");
    it.model.apply(Change::NodeOnline { node: NODES[2], boot_id });
    it.rounds(1);
    let text = &it.model.state.events.iter().last().unwrap().text;
    assert!(text.starts_with("Ceph is healthy"), "{text}");
}

#[test]
fn a_loss_leaves_the_health_of_an_older_cluster_version_unchanged() {
    let mut it = Cluster::with(3);
    it.model.state.version = version::MANAGED_CEPH;
    let before = it.model.state.ceph.clone();
    it.lose_briefly(NODES[2]);
    assert_eq!(it.model.state.ceph, before);
}

#[test]
fn placement_groups_follow_the_disks_but_shrink_late() {
    let mut it = Cluster::with(3);
    it.seen.osds = [&it.seen.osds[..]; 3].concat();
    assert_eq!(it.rounds(6), [Order::SetGroups(128)]);
    it.seen.groups = 256;
    assert_eq!(it.rounds(1), []);
    it.seen.groups = 512;
    assert_eq!(it.rounds(1), [Order::SetGroups(128)]);
}

#[test]
fn an_online_node_is_watched_only_while_a_new_mds_may_be_waiting_for_it() {
    let (mut it, mut evictions) = (Cluster::with(3), Evictions::default());
    it.model.state.version = version::MANAGED_CEPH;
    for node in it.model.state.nodes.values() {
        let report = CephReport {
            boot_id: node.boot_id.unwrap(),
            fsid: "f".into(),
            clients: vec![node.id.0],
            can_evict: true,
        };
        evictions.record_report(node.id, Some(report));
    }
    for change in evictions.client_updates(&it.model.state) {
        it.model.apply(change);
    }
    it.seen.quorum.remove(&NODES[0]);
    let mut due = |is_reconnecting| {
        evictions.awaited = Snapshot { is_reconnecting, ..it.seen.clone() }.awaited();
        let all = evictions.begin(&it.model.state, &crate::config::Timing::default(), it.model.now);
        Vec::from_iter(all.into_iter().map(|it| (it.node, it.by, it.watch.unwrap().quiet_ms)))
    };
    assert_eq!(due(false), []);
    assert_eq!(due(true), [(NODES[0], NODES[1], 10_000)]);
    it.model.state.ceph_clients.retain(|it| it.node != NODES[0]);
    assert!(evictions.client_updates(&it.model.state).is_empty(), "it would be evicted twice");
}

#[test]
fn standby_replay_is_off_while_an_upgraded_mds_may_need_promotion() {
    let mut it = Cluster::with(3);
    it.seen.mds_versions = 2;
    assert_eq!(it.rounds(1), [Order::SetStandbyReplay(false)]);
    it.seen.lacks_standby_replay = true;
    assert_eq!(it.rounds(1), []);
    it.seen.mds_versions = 1;
    it.seen.has_active_mds = false;
    assert_eq!(it.rounds(1), []);
    it.seen.has_active_mds = true;
    assert_eq!(it.rounds(1), [Order::SetStandbyReplay(true)]);

    it.seen.lacks_standby_replay = false;
    it.seen.has_active_mds = false;
    assert_eq!(it.rounds(2), [], "an ordinary failover");
    assert_eq!(it.rounds(10), [Order::SetStandbyReplay(false)]);
}

#[test]
fn an_upgrade_of_ceph_is_finished_when_every_daemon_has_it() {
    let mut it = Cluster::with(3);
    it.seen.osd_release_min = "quincy".into();
    it.seen.releases = ["quincy".into(), "reef".into()].into();
    assert_eq!(it.rounds(1), []);
    it.seen.releases = ["reef".into()].into();
    it.seen.osds[0].is_up = false;
    assert_eq!(it.rounds(6), []);
    it.seen.osds[0].is_up = true;
    assert_eq!(it.rounds(6), [Order::RequireRelease("reef".into())]);
    it.seen.osd_release_min = "reef".into();
    assert_eq!(it.rounds(1), []);
}

#[test]
fn a_host_whose_ceph_may_not_fit_gets_no_monitor() {
    for (release, gets_monitor) in
        [(Some(16), false), (Some(18), true), (Some(20), true), (Some(21), false), (None, false)]
    {
        let mut it = Cluster::with(3);
        it.seen.monitors.remove(&NODES[2]);
        it.seen.monitor_release_min = 18;
        it.model.state.ceph.as_mut().unwrap().hosts.retain(|host| host.node != NODES[2]);
        let report = HostReport {
            address: "a".into(),
            can_run_monitor: true,
            release,
            mounted_in: it.model.state.nodes[&NODES[2]].boot_id,
            ..HostReport::default()
        };
        assert_eq!(it.seen.check_release(&report).is_ok(), gets_monitor || release.is_none());
        let reports = Reports::from([(NODES[2], report)]);
        let (change, _) = it.judge(0, &reports);
        let Some(ManagedChange::Note { hosts, .. }) = change else { panic!("nothing is noted") };
        assert_eq!(hosts[2].is_monitor, gets_monitor);
    }
}

#[test]
fn a_chosen_monitor_is_dropped_if_it_can_no_longer_join() {
    for has_joined in [false, true] {
        let mut it = Cluster::with(3);
        it.seen.monitor_release_min = 18;
        if !has_joined {
            it.seen.monitors.remove(&NODES[2]);
        }
        let report = HostReport { address: "a".into(), release: Some(16), ..HostReport::default() };
        let reports = Reports::from([(NODES[2], report)]);
        let (change, _) = it.judge(0, &reports);
        let Some(ManagedChange::Note { hosts, .. }) = change else { panic!("nothing is noted") };
        assert_eq!(hosts[2].is_monitor, has_joined);
    }
}

#[test]
fn two_dead_disks_do_not_block_each_others_replacement() {
    let mut it = Cluster::with(3);
    let [first, second, third] = NODES.map(|node| Removal {
        node,
        osds: [node.to_string()].into(),
        is_whole_host: false,
        may_reduce: false,
    });
    it.seen.osds[0].is_up = false;
    assert!(!first.describe_wait(&it.seen).contains("is down"));
    it.seen.osds[1].is_up = false;
    assert!(first.describe_wait(&it.seen).contains("osd.2 is down"));
    assert_ne!(first.target_of_replacement(&it.seen), second.target_of_replacement(&it.seen));
    assert_eq!(third.target_of_replacement(&it.seen), "ceph");
}

fn reports_of_own_keys() -> Reports {
    let report =
        HostReport { has_own_key: true, has_left_shared_key: true, ..HostReport::default() };
    NODES.map(|node| (node, report.clone())).into()
}

#[test]
fn a_host_gets_only_the_shared_keys_that_it_needs() {
    let mut it = Cluster::with_host_keys();
    it.model.state.ceph.as_mut().unwrap().hosts[2].is_monitor = false;
    let lengths = |it: &Cluster| {
        let state = &it.model.state;
        NODES.map(|node| keys::initial_keys_for(state, state.ceph.as_ref().unwrap(), node).len())
    };
    assert_eq!(lengths(&it), [16, 16, 0]);
    it.model.state.ceph.as_mut().unwrap().is_new = true;
    assert_eq!(lengths(&it), [48, 48, 0]);
    it.model.state.ceph.as_mut().unwrap().is_new = false;
    it.set_capabilities(NODES[2], &[MANAGED_CEPH]);
    assert_eq!(lengths(&it), [16, 16, 48]);
    it.model.state.version = version::MANAGED_CEPH;
    assert_eq!(lengths(&it), [48, 48, 48]);
}

#[test]
fn the_keys_of_a_removed_host_are_revoked() {
    let (mut it, mut reports) = (Cluster::with_host_keys(), reports_of_own_keys());
    let users =
        "client.admin client.bw1 client.bw2 client.bw3 client.bw4 mds.bw4 mgr.bw4 client.bw5 osd.4";
    assert_eq!(it.key_changes(&reports, users), KeyChanges::default());
    it.model.state.removed.insert((MemberRole::Agent, 4));
    assert_eq!(it.key_changes(&reports, users).revoke, ["client.bw4", "mds.bw4", "mgr.bw4"]);

    it.seen.monitors.insert(NodeId(4));
    assert!(it.key_changes(&reports, users).revoke.is_empty(), "Ceph still counts on the host");
    it.seen.monitors.remove(&NodeId(4));
    reports.get_mut(&NODES[0]).unwrap().has_own_key = false;
    assert!(it.key_changes(&reports, users).revoke.is_empty(), "an agent would lose Ceph");
}

#[test]
fn the_shared_key_of_an_upgraded_cluster_is_revoked_when_no_mount_needs_it() {
    let (mut it, mut reports) = (Cluster::with_host_keys(), reports_of_own_keys());
    let old = "client.admin client.bellwether";
    it.model.state.version = version::MANAGED_CEPH;
    assert_eq!(it.key_changes(&reports, old), KeyChanges::default());
    it.model.state.version = version::CEPH_HOST_KEYS;
    let added = KeyChanges { add: NODES.into(), revoke: Vec::new() };
    assert_eq!(it.key_changes(&Reports::new(), old), added);

    let users = "client.admin client.bellwether client.bw1 client.bw2 client.bw3";
    assert_eq!(it.key_changes(&reports, users).revoke, ["client.bellwether"]);
    it.set_capabilities(NODES[2], &[MANAGED_CEPH]);
    assert_eq!(it.key_changes(&reports, users), KeyChanges::default());
    it.set_capabilities(NODES[2], &[MANAGED_CEPH, CEPH_HOST_KEY]);
    reports.get_mut(&NODES[2]).unwrap().has_left_shared_key = false;
    assert_eq!(it.key_changes(&reports, users), KeyChanges::default());
    reports.remove(&NODES[2]);
    it.seen.quorum.remove(&NODES[2]);
    assert_eq!(it.key_changes(&reports, users), KeyChanges::default());
}

#[test]
fn an_agent_that_needs_the_shared_keys_cannot_join() {
    use version::{CEPH_HOST_KEYS, MANAGED_CEPH as OLD};
    let mut state = Cluster::with_host_keys().model.state;
    let refused = keys::check_joining_agent(&state, "n4", OLD).unwrap_err().text;
    assert!(refused.starts_with("n4 is too old") && refused.contains("upgrade it"), "{refused}");
    assert!(keys::check_joining_agent(&state, "n4", CEPH_HOST_KEYS).is_ok());
    state.version = OLD;
    assert!(keys::check_joining_agent(&state, "n4", OLD).is_ok(), "the keys are still shared");
    state.version = CEPH_HOST_KEYS;
    state.ceph = None;
    assert!(keys::check_joining_agent(&state, "n4", OLD).is_ok());
}
