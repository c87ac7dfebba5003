//! Which Ceph clients are evicted, and by which node.

use bellwether_types::{Arbiter, NodeId};

use super::fence::running;
use super::model::{Delivery, Model};
use crate::command::Change;
use crate::fencing::eviction::{CLIENTS_MAX, CephReport, Eviction, Watch};
use crate::fencing::storage_access::AccessUpdate;
use crate::{Step, StepEvent, TaskKind, Timing, version};

/// Three nodes, whose Ceph client IDs are 101, 102 and 103.
fn cluster() -> Model {
    on_ceph(Model::new(3))
}

fn on_ceph(mut model: Model) -> Model {
    model.state.version = version::STORAGE_FENCING;
    (1..=3).for_each(|node| report(&mut model, node, 100 + node, true));
    model
}

fn report(model: &mut Model, node: u64, client: u64, can_evict: bool) {
    let boot_id = model.state.nodes[&NodeId(node)].boot_id.unwrap();
    let report = CephReport { boot_id, fsid: "f".into(), clients: vec![client], can_evict };
    model.observed.evictions.record_report(NodeId(node), Some(report));
    let updates = model.observed.evictions.client_updates(&model.state);
    commit(model, updates);
}

fn commit(model: &mut Model, changes: Vec<Change>) {
    for change in changes {
        model.apply(change);
    }
}

fn lose(model: &mut Model, node: u64) {
    let boot_id = model.state.nodes[&NodeId(node)].boot_id.unwrap();
    model.apply(Change::NodeUnknown { node: NodeId(node), boot_id, last_contact: None });
}

fn begin(model: &mut Model) -> Vec<Eviction> {
    model.observed.evictions.begin(&model.state, &Timing::default(), model.now)
}

fn begin_one(model: &mut Model) -> Eviction {
    let [eviction] = begin(model).try_into().unwrap();
    eviction
}

#[test]
fn an_unreachable_node_is_watched_with_its_own_claims_and_evicted_once() {
    let mut model = cluster();
    let vms = ["a", "b"].map(|name| model.create(name));
    for vm in vms {
        model.begin(vm, TaskKind::Start);
        model.settle(5);
    }
    assert_eq!(begin(&mut model), []);
    let [home, other] = vms.map(|vm| model.place(vm).runner().unwrap().node.0);
    assert_ne!(home, other);
    lose(&mut model, home);
    let eviction = begin_one(&mut model);
    assert_eq!(eviction.clients, [100 + home]);
    assert_eq!(
        eviction.watch,
        Some(Watch { quiet_ms: 2_000, vms: vec![vms[0]], is_online: false })
    );
    assert_eq!(begin(&mut model), [], "it is under way");
    commit(&mut model, eviction.changes(&eviction.clients));
    model.observed.evictions.end(&eviction, model.now);
    assert!(model.state.events.back().unwrap().text.contains("evicted and blocklisted"));
    assert_eq!(
        model.observed.evictions.client_updates(&model.state),
        [],
        "its last report is outdated"
    );
    assert_eq!(begin(&mut model), []);

    // A readmitted client keeps its ID.
    model.apply(Change::NodeOnline { node: eviction.node, boot_id: eviction.boot_id });
    report(&mut model, home, 100 + home, true);
    lose(&mut model, home);
    assert_eq!(begin_one(&mut model).clients, [100 + home]);
}

#[test]
fn attempts_back_off_and_rotate_among_the_nodes_that_can_evict() {
    let mut model = cluster();
    lose(&mut model, 2);
    let attempt = |model: &mut Model| {
        let eviction = begin_one(model);
        model.observed.evictions.end(&eviction, model.now);
        eviction.by.0
    };
    assert_eq!([attempt(&mut model), attempt(&mut model)], [3, 1]);
    assert_eq!(begin(&mut model), []);
    model.now += 500;
    report(&mut model, 3, 103, false);
    assert_eq!(attempt(&mut model), 1);
    model.now += 5_000;
    report(&mut model, 1, 101, false);
    assert_eq!(begin(&mut model), []);
}

#[test]
fn the_client_of_an_earlier_boot_is_evicted_without_a_watch() {
    let mut model = cluster();
    model.power_off(NodeId(2));
    model.power_on(NodeId(2));
    model.register(NodeId(2));
    report(&mut model, 2, 202, true);
    let eviction = begin_one(&mut model);
    assert_eq!((&eviction.clients, &eviction.watch), (&vec![102], &None));
    let events = model.state.events.len();
    commit(&mut model, eviction.changes(&[]));
    assert_eq!(model.state.events.len(), events, "it had no session");
    assert_eq!(Vec::from_iter(model.state.ceph_clients.iter().map(|it| it.id)), [101, 202, 103]);
}

#[test]
fn a_client_that_an_online_node_shares_is_spared() {
    let mut model = cluster();
    report(&mut model, 2, 101, true);
    lose(&mut model, 2);
    assert_eq!(begin_one(&mut model).clients, [102]);
}

#[test]
fn recorded_ceph_clients_are_limited_and_need_a_newer_cluster_version() {
    let mut model = cluster();
    (200..240).for_each(|client| report(&mut model, 1, client, true));
    assert_eq!(model.state.ceph_clients.len(), CLIENTS_MAX + 2);
    assert!(model.state.ceph_clients.iter().any(|it| it.id == 239));
    let mut old = Model::new(1);
    old.state.version = version::FIRST;
    report(&mut old, 1, 101, true);
    assert!(old.state.ceph_clients.is_empty());
}

#[test]
fn a_node_is_spared_while_its_heartbeat_advances() {
    let (mut model, node) = (cluster(), NodeId(2));
    let boot_id = model.hosts[&node].boot;
    lose(&mut model, 2);
    model.apply(Change::NoteAccess { node, boot_id, news: AccessUpdate::Beats });
    assert_eq!(begin(&mut model), []);
    model.apply(Change::NoteAccess { node, boot_id, news: AccessUpdate::BeatsNoMore });
    assert_eq!(begin_one(&mut model).node, node);
}

#[test]
fn a_node_with_only_leased_vms_is_watched_until_it_could_be_powered_off() {
    let (model, _, node) = running(Arbiter::Lease, &Err("it has no watchdog".into()));
    let mut model = on_ceph(model);
    lose(&mut model, node.0);
    let watch = begin_one(&mut model).watch.unwrap();
    assert_eq!(watch.quiet_ms, Timing::default().switch_off_after_ms());
}

#[test]
fn a_takeover_blocked_by_locks_retries_at_once_during_an_eviction() {
    let (model, vm, node) = running(Arbiter::Storage, &Err("it has no watchdog".into()));
    let mut model = on_ceph(model);
    let old = model.place(vm).runner().unwrap().clone();
    lose(&mut model, node.0);
    model.plan();
    let id = model.state.vms[&vm].task.unwrap();
    model.step(id, Delivery::Done);
    for event in [StepEvent::Prepared, StepEvent::Busy { holder: "old".into() }] {
        let step_no = model.state.tasks[&id].step_no;
        model.apply(Change::Advance { task: id, step_no, event });
    }
    model.observed.holders.meet(vm, &old, false);
    model.step(id, Delivery::Done);
    model.plan();
    assert_eq!(model.state.tasks[&id].step, Step::Choose);
    begin_one(&mut model);
    model.plan();
    assert!(matches!(model.state.tasks[&id].step, Step::Prepare(_)));
}

#[test]
fn an_online_node_without_the_storage_is_evicted_once() {
    let (mut model, node) = (cluster(), NodeId(2));
    let boot_id = model.hosts[&node].boot;
    model.apply(Change::NoteAccess { node, boot_id, news: AccessUpdate::Lost("cut".into()) });
    assert_eq!(begin(&mut model), [], "an older leader would wait for the release");
    model.state.version = version::MANAGED_CEPH;
    let eviction = begin_one(&mut model);
    assert_eq!((eviction.node, eviction.by), (node, NodeId(3)));
    commit(&mut model, eviction.changes(&eviction.clients));
    model.observed.evictions.end(&eviction, model.now);
    report(&mut model, 2, 102, true);
    assert_eq!(begin(&mut model), []);
    model.apply(Change::NoteAccess { node, boot_id, news: AccessUpdate::Back });
    report(&mut model, 2, 102, true);
    assert_eq!(model.state.ceph_clients.len(), 3);
}
