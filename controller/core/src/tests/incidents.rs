//! Incidents: one for each lost host, with its VMs, and what a mail target gets of it.

use bellwether_types::vm::DiskSpec;
use bellwether_types::{NodeId, RestartPolicy, VmId};

use super::model::Model;
use crate::command::Change;
use crate::incidents::{ENDED_MAX, Incident, IncidentCause, VmOutcome};
use crate::maintenance::shutdown::{ShutdownChange, ShutdownMode};
use crate::notifications::mail::{AFTERMATH_MS, SETTLE_MS};
use crate::notifications::{
    Channel, Delivery, EventFilter, MailSettings, NotificationChange, Target, TargetSettings,
};
use crate::readiness::{Finding, Protection, ReadinessChange};
use crate::recovery::RecoveryChange;
use crate::state::Level;
use crate::tasks::task::TaskRequest;
use crate::version;
use crate::{HardwareChange, Outcome, TaskKind};

/// The node on the host of the model's only controller.
const HOST: NodeId = NodeId(1);

fn cluster() -> (Model, [VmId; 2]) {
    let mut model = Model::new(3);
    model.state.version = version::INCIDENTS;
    // With the address of all nodes, the controller would count as being on the host of each.
    model.state.controllers.get_mut(&1).unwrap().address = "b".into();
    let vms = ["web", "db"].map(|name| model.create(name));
    for vm in vms {
        let request = TaskRequest { vm, kind: TaskKind::Start, node: Some(HOST), by: "ann".into() };
        model.apply(Change::BeginTask(request));
    }
    model.settle(4);
    (model, vms)
}

fn only(model: &Model) -> &Incident {
    let [incident] = &model.state.incidents.all[..] else { panic!("{:?}", model.state.incidents) };
    incident
}

fn note_controller(model: &mut Model, is_reachable: bool) {
    model.apply(Change::Notification(NotificationChange::NoteController { id: 1, is_reachable }));
}

fn announce(model: &mut Model, vm: VmId) {
    let (protection, lost) = (Protection::Failover, vec![(vm, "why".into())]);
    model.apply(Change::Readiness(ReadinessChange::Announce {
        protection,
        lost,
        regained: vec![],
        ended: vec![],
    }));
}

#[test]
fn a_dead_host_is_one_incident_until_its_node_and_its_controller_are_back() {
    let (mut model, vms) = cluster();
    let (died_at, first_event) = (model.now, model.state.next_event);
    model.power_off(HOST);
    model.settle(40);
    note_controller(&mut model, false);
    announce(&mut model, vms[0]);

    let incident = only(&model);
    assert_eq!(
        (incident.cause, incident.last_contact),
        (IncidentCause::Unreachable, Some(died_at))
    );
    for vm in vms {
        let affected = &incident.vms[&vm];
        let task = &model.state.tasks[&affected.task.unwrap()];
        assert_eq!((affected.outcome, &affected.proof), (VmOutcome::Recovered, &task.proof));
        assert_eq!(affected.downtime_ms(), Some(task.ended_at - died_at));
        assert_eq!(affected.node, model.state.node_name(model.running(vm)[0].0));
        assert!((incident.detected_at..=affected.settled_at).contains(&affected.proven_at));
    }
    let events = model.state.events.iter().filter(|it| it.seq >= first_event);
    assert!(events.clone().all(|it| it.incident == Some(1)), "{:?}", Vec::from_iter(events));

    model.power_on(HOST);
    model.settle(4);
    assert!(only(&model).is_open());
    note_controller(&mut model, true);
    assert_eq!(only(&model).ended_at, Some(model.now));
    assert_eq!(only(&model).log.len(), 4, "{:?}", only(&model).log);
}

#[test]
fn a_vm_that_never_left_has_no_downtime() {
    let (mut model, vms) = cluster();
    for is_connected in [false, true] {
        model.hosts.get_mut(&HOST).unwrap().connected = is_connected;
        model.settle(20);
        // The locks are held, so a confirmation would not help.
        assert!(!model.state.awaits_confirmation(HOST));
    }
    let affected = &only(&model).vms[&vms[0]];
    assert_eq!((affected.outcome, affected.downtime_ms()), (VmOutcome::Stayed, None));
    assert!(!only(&model).is_open());
}

#[test]
fn a_failover_that_leaves_its_vm_stopped_has_a_warning() {
    let (mut model, [web, db]) = cluster();
    model.state.vms.get_mut(&db).unwrap().spec.restart = RestartPolicy::Never;
    model.power_off(HOST);
    model.settle(40);
    let outcome = |vm| {
        let affected = &only(&model).vms[&vm];
        (affected.outcome, model.state.tasks[&affected.task.unwrap()].warning.as_str())
    };
    assert_eq!(outcome(web), (VmOutcome::Recovered, ""));
    assert_eq!(
        outcome(db),
        (VmOutcome::Stopped, "the VM did not restart: its restart policy is `never`")
    );
}

#[test]
fn a_failed_hotplug_has_a_warning() {
    let (mut model, [web, _]) = cluster();
    let mut plug = |change, is_clinging| {
        model.clinging = is_clinging;
        let Outcome::Task(task) = super::hardware::reconfigure_now(&mut model, web, vec![change])
        else {
            panic!()
        };
        model.settle(2);
        model.state.tasks[&task].warning.clone()
    };
    assert_eq!(plug(HardwareChange::AddDisk(DiskSpec::raw("/a")), false), "");
    assert!(plug(HardwareChange::RemoveDisk("/a".into()), true).ends_with("next stop: it clings"));
}

#[test]
fn a_confirmation_is_awaited_only_while_vms_wait_for_it() {
    let (mut model, _) = cluster();
    super::ha::suspend(&mut model, None, 600_000);
    model.power_off(HOST);
    model.power_off(NodeId(2));
    model.settle(20);
    assert!(model.state.awaits_confirmation(HOST) && !model.state.awaits_confirmation(NodeId(2)));
    model.apply(Change::ConfirmDown { node: HOST, who: "ann".into() });
    model.settle(10);
    assert!(!model.state.awaits_confirmation(HOST));
    assert_eq!(model.state.incidents.open().flat_map(Incident::waiting).count(), 0);
}

#[test]
fn maintenance_is_no_incident_and_ends_one() {
    let (mut model, _) = cluster();
    model.apply(Change::Cordon { node: NodeId(2), cordoned: true });
    model.power_off(NodeId(2));
    model.power_off(NodeId(3));
    model.settle(20);
    assert_eq!((only(&model).host.as_str(), only(&model).is_open()), ("n3", true));
    model.apply(Change::Cordon { node: NodeId(3), cordoned: true });
    assert!(!only(&model).is_open());
}

#[test]
fn a_node_that_is_resumed_while_it_is_down_has_an_incident() {
    let (mut model, _) = cluster();
    model.apply(Change::Cordon { node: NodeId(2), cordoned: true });
    model.power_off(NodeId(2));
    model.settle(20);
    model.apply(Change::Cordon { node: NodeId(2), cordoned: false });
    model.settle(3);
    assert_eq!((only(&model).host.as_str(), only(&model).is_open()), ("n2", true));
}

#[test]
fn a_host_that_stays_off_after_a_cluster_start_has_an_incident() {
    let (mut model, _) = cluster();
    let (mode, by) = (ShutdownMode::Save, String::from("ann"));
    let stop =
        ShutdownChange::Stop { mode, guest_timeout_ms: 5_000, by: by.clone(), auto_start: false };
    model.apply(Change::Shutdown(stop));
    model.settle(10);
    model.power_off(HOST);
    model.settle(20);
    model.apply(Change::Shutdown(ShutdownChange::Start { node_timeout_ms: 10_000, by }));
    assert!(model.state.incidents.all.is_empty(), "the start still waits for the host");
    model.settle(60);
    assert!(model.state.shutdown.cluster.is_none());
    assert_eq!((only(&model).node, only(&model).cause), (Some(HOST), IncidentCause::Unreachable));
    let reports = model.state.events.iter().filter(|it| it.text.contains("has not come back"));
    assert_eq!(Vec::from_iter(reports.map(|it| it.level)), [Level::Warn]);
}

#[test]
fn a_host_that_stays_away_after_a_recovery_has_an_incident_with_its_vms() {
    let (mut model, vms) = cluster();
    let old = model.state.controllers[&1].clone();
    let sole = crate::Member { id: model.state.restored_member_id(), ..old };
    model.state.begin_recovery(model.now, sole, 9);
    for node in [NodeId(2), NodeId(3)] {
        model.apply(Change::NodeOnline { node, boot_id: model.hosts[&node].boot });
    }
    assert!(model.state.incidents.all.is_empty());
    model.apply(Change::Recovery(RecoveryChange::Surveyed {
        nodes: [NodeId(2), NodeId(3)].into(),
        spared: [].into(),
        arrived: Default::default(),
        next_task: 0,
        summary: String::new(),
    }));
    assert_eq!(only(&model).node, Some(HOST));
    assert!(vms.iter().all(|vm| only(&model).vms.contains_key(vm)));
}

#[test]
fn a_reboot_that_nobody_saw_claims_no_downtime() {
    let (mut model, vms) = cluster();
    model.power_off(HOST);
    model.power_on(HOST);
    model.settle(20);
    let (incident, affected) = (only(&model), &only(&model).vms[&vms[0]]);
    assert_eq!((incident.cause, incident.is_open()), (IncidentCause::Reboot, false));
    assert_eq!((affected.outcome, affected.downtime_ms()), (VmOutcome::Recovered, None));
}

#[test]
fn an_incident_explains_neither_an_earlier_problem_nor_a_failed_test() {
    let (mut model, [web, db]) = cluster();
    let other = model.create("other");
    announce(&mut model, web);
    model.power_off(NodeId(3));
    model.settle(20);
    let findings = vec![Finding { vm: db, node: NodeId(2), problem: Some("no disk".into()) }];
    model.apply(Change::Readiness(ReadinessChange::NoteFindings { findings }));
    announce(&mut model, db);
    announce(&mut model, other);
    let is_explained = |vm| model.state.incident_behind(vm, Protection::Failover).is_some();
    assert_eq!([web, db, other].map(is_explained), [false, false, true]);
}

#[test]
fn an_earlier_cluster_version_records_nothing() {
    let (mut model, _) = cluster();
    model.state.version = version::INCIDENTS - 1;
    model.power_off(HOST);
    model.settle(20);
    note_controller(&mut model, false);
    assert_eq!(model.state.incidents, Default::default());
}

#[test]
fn only_ended_incidents_are_forgotten() {
    let (mut model, _) = cluster();
    model.power_off(NodeId(3));
    model.settle(20);
    for _ in 0..ENDED_MAX + 5 {
        note_controller(&mut model, false);
        note_controller(&mut model, true);
    }
    let ids = Vec::from_iter(model.state.incidents.all.iter().map(|it| it.id));
    assert_eq!((ids.len(), ids[0], ids[1]), (ENDED_MAX + 1, 1, 7));
}

#[test]
fn a_mail_waits_for_the_consequences_and_later_ones_wait_for_the_end() {
    let (mut model, [web, _]) = cluster();
    let mut target = mail_target();
    model.power_off(HOST);
    model.settle(40);
    assert!(target.holds_mail(&model.state, model.now));
    assert!(!target.holds_mail(&model.state, model.now + SETTLE_MS));

    target.delivery = Delivery {
        cursor: model.state.next_event - 1,
        reported: [1].into(),
        ..Delivery::default()
    };
    announce(&mut model, web);
    assert!(!target.is_due(&model.state, model.now));
    assert!(
        target.is_due(&model.state, model.now + AFTERMATH_MS),
        "a warning must not wait for a repair"
    );

    model.power_on(HOST);
    model.settle(4);
    assert!(target.is_due(&model.state, model.now));
    assert_eq!(target.ended(&model.state).count(), 1);
}

fn mail_target() -> Target {
    let filter = EventFilter {
        level: Level::Warn,
        nodes: vec![],
        vm_ids: [].into(),
        vms: vec![],
        pools: vec![],
        text: String::new(),
    };
    let settings = TargetSettings {
        channel: Channel::Mail(MailSettings::default()),
        ca_pem: String::new(),
        filter,
    };
    Target { settings, delivery: Delivery::default() }
}

#[test]
fn the_death_of_a_host_is_mailed_although_the_loss_of_its_controller_was() {
    let (mut model, _) = cluster();
    note_controller(&mut model, false);
    let delivery = Delivery {
        cursor: model.state.next_event - 1,
        reported: [1].into(),
        ..Delivery::default()
    };
    model.state.notifications.targets.insert("ops".into(), Target { delivery, ..mail_target() });
    let began_at = model.now;
    model.settle(8);
    model.power_off(HOST);
    model.settle(20);
    assert!(model.state.notifications.targets["ops"].is_due(&model.state, model.now));
    assert_eq!(only(&model).began_at(), began_at);
}

#[test]
fn a_drain_does_not_end_the_incident_of_a_controller() {
    let (mut model, _) = cluster();
    note_controller(&mut model, false);
    model.apply(Change::Cordon { node: HOST, cordoned: true });
    model.settle(40);
    assert!(model.state.load_of(HOST) == 0 && only(&model).is_open());
}

#[test]
fn a_recovery_reuses_no_number_of_an_event_or_an_incident() {
    let (mut model, _) = cluster();
    let mut older = model.state.clone();
    model.power_off(HOST);
    model.settle(40);
    let sole = crate::Member { id: older.restored_member_id(), ..older.controllers[&1].clone() };
    older.begin_recovery(model.now, sole, 9);
    let announcement = older.events.iter().find(|it| it.text.contains("is recovering")).unwrap();
    assert!(announcement.seq >= model.state.next_event);
    assert!(older.incidents.last_id >= only(&model).id);
}
