//! Replications at a site that recovers from a lost quorum.

use bellwether_types::{Arbiter, Epoch, StateFileRef};

use super::*;
use crate::dr::{Automatic, PeerView, Role};
use crate::recovery::{ClaimSeen, EPOCH_MARGIN, FoundFile, WitnessRecord, reconcile};
use crate::storage::catalog::Storage;
use crate::tests::recovery::Case;
use crate::{Desired, Runner};

fn runner(model: &Model, vm: VmId) -> Runner {
    model.place(vm).runner().unwrap().clone()
}

#[test]
fn a_recovered_owner_starts_nothing_until_the_other_site_has_answered() {
    for has_failed_over in [false, true] {
        let (a, mut b, vm) = two_sites();
        if has_failed_over {
            take_over(&a, &mut b, vm);
        }
        let runner = runner(&a, vm);
        let mut case = Case::of(a, vm, runner.clone());
        case.runs(vm, &runner, None);
        assert_eq!(case.settle(), (Place::Runner(runner), Desired::Running));
        let a = &mut case.model;
        assert!(a.state.barred(vm).unwrap().contains("bell dr confirm"));
        a.learn(&b);
        assert_eq!(a.state.barred(vm).is_some(), has_failed_over);
        if has_failed_over {
            a.leave(vm, DISK_AT_A);
        }
        assert_eq!(a.running(vm).is_empty(), has_failed_over);
    }
}

/// Site `b` has taken the VM over and runs it, but is recovered from a state before that.
fn arrived_in_lost_log(a: Model, mut b: Model, vm: VmId) -> (Case, Runner) {
    let old = b.state.clone();
    take_over(&a, &mut b, vm);
    let (runner, spec) = (runner(&b, vm), b.state.vms[&vm].spec.clone());
    b.state = old;
    let mut case = Case::of(b, vm, runner.clone());
    case.runs(vm, &runner, Some(spec));
    (case, runner)
}

#[test]
fn a_vm_that_arrived_in_the_lost_log_is_adopted_and_its_replication_ends() {
    let (a, b, vm) = two_sites();
    let (mut case, runner) = arrived_in_lost_log(a, b, vm);
    assert_eq!(case.settle(), (Place::Runner(runner), Desired::Running));
    assert!(case.model.state.dr.replications.is_empty());
    assert_eq!(case.model.events(Level::Error, "no longer replicated"), 1);
}

#[test]
fn recovery_drops_a_replica_whose_vm_has_already_run_at_this_site() {
    for has_run in [false, true] {
        let (a, mut b, vm) = two_sites();
        let old = b.state.clone();
        take_over(&a, &mut b, vm);
        let runner = runner(&b, vm);
        b.state = old;
        let mut case = Case::of(b, vm, runner.clone());
        if has_run {
            case.claim(vm, &runner, false, None);
        }
        for change in reconcile(&case.model.state, &case.survey) {
            case.model.apply(change);
        }
        assert_eq!(case.model.state.dr.replications.is_empty(), has_run);
        assert_eq!(case.model.events(Level::Error, DISK_AT_B), usize::from(has_run));
    }
}

#[test]
fn recovery_drops_a_replica_whose_vm_arrived_saved_and_names_its_memory() {
    for has_arrived in [false, true] {
        let (a, b, vm) = upgraded_sites();
        let replication = b.state.replication_of(vm).unwrap().clone();
        let mut case = Case::of(b, vm, runner(&a, vm));
        let generation = replication.generation + u64::from(has_arrived);
        case.survey.storage.contents.owned_generations.insert(replication.id, generation);
        let memory = format!("/s/state/{vm}.5.14.state");
        case.survey.storage.state_files.insert(memory.clone().into());
        for change in reconcile(&case.model.state, &case.survey) {
            case.model.apply(change);
        }
        assert_eq!(case.model.state.dr.replications.is_empty(), has_arrived);
        assert_eq!(case.model.events(Level::Error, DISK_AT_B), usize::from(has_arrived));
        assert_eq!(case.model.events(Level::Warn, &memory), 1);
    }
}

#[test]
fn a_vm_that_came_back_saved_keeps_its_memory_unless_it_has_run_since() {
    for has_run in [false, true] {
        let (mut a, mut b, vm) = two_sites();
        let mut last = runner(&a, vm);
        switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
        let epoch = Epoch(runner(&b, vm).epoch.0 + 2 * EPOCH_MARGIN);
        let directory = a.state.cluster.as_ref().unwrap().storage.join("state");
        let path = directory.join(format!("{vm}.{epoch}.1.state"));
        let file = StateFileRef { path, hash: [7; 32], epoch, bytes: 1 };
        let generation = a.replication().generation + 1;
        if has_run {
            last.epoch = epoch.next();
        }
        let mut case = Case::of(a, vm, last.clone());
        case.claim(vm, &last, false, None);
        case.survey.storage.contents.owned_generations.insert(id(), generation);
        case.survey.storage.arrived_states.insert(vm, file.clone());
        let saved = (Place::Sealed { file, sealer: None }, Desired::Saved);
        assert_eq!(case.settle() == saved, !has_run);
        assert!(case.model.state.vms[&vm].epoch > epoch);
    }
}

#[test]
fn an_agent_cannot_give_a_vm_that_came_back_another_state_file() {
    for name in ["OTHER.EPOCH.1.state", "VM.1.1.state", "VM.EPOCH.1.accepted", ".."] {
        let (mut a, mut b, vm) = two_sites();
        let last = runner(&a, vm);
        switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
        let epoch = Epoch(runner(&b, vm).epoch.0 + 2 * EPOCH_MARGIN);
        let other = VmId::from_uuid(uuid::Uuid::from_u128(u128::MAX));
        let name = name
            .replace("OTHER", &other.to_string())
            .replace("VM", &vm.to_string())
            .replace("EPOCH", &epoch.to_string());
        let path = a.state.cluster.as_ref().unwrap().storage.join("state").join(&name);
        let file = StateFileRef { path, hash: [7; 32], epoch, bytes: 1 };
        let generation = a.replication().generation + 1;
        let mut case = Case::of(a, vm, last.clone());
        case.claim(vm, &last, false, None);
        case.survey.storage.contents.owned_generations.insert(id(), generation);
        case.survey.storage.arrived_states.insert(vm, file.clone());
        assert_ne!(case.settle().0, Place::Sealed { file, sealer: None }, "{name}");
    }
}

#[test]
fn a_vm_that_came_back_to_its_former_owner_and_was_stopped_keeps_its_disks() {
    for is_damaged in [false, true] {
        let (mut a, mut b, vm) = two_sites();
        switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
        let old = a.state.clone();
        switch(&mut b, &mut a, vm, [DISK_AT_B, DISK_AT_A]);
        let last = runner(&a, vm);
        a.state = old;
        let mut case = Case::of(a, vm, last.clone());
        case.claim(vm, &last, false, None);
        case.node(&last).floors.insert(vm, last.epoch);
        if is_damaged {
            case.survey.storage.claims.insert(vm, ClaimSeen::Damaged);
        }
        assert_eq!(case.settle(), (Place::Stopped, Desired::Stopped));
        assert!(case.model.state.dr.replications.is_empty());
    }
}

#[test]
fn a_former_owner_stays_a_replica_unless_the_claim_shows_that_the_vm_came_back() {
    for came_back in [false, true] {
        let (mut a, mut b, vm) = two_sites();
        let mut last = runner(&a, vm);
        switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
        if came_back {
            let old = a.state.clone();
            switch(&mut b, &mut a, vm, [DISK_AT_B, DISK_AT_A]);
            last = runner(&a, vm);
            a.state = old;
        }
        let mut case = Case::of(a, vm, last.clone());
        case.claim(vm, &last, came_back, None);
        let place = if came_back { Place::Revoked(last) } else { Place::Stopped };
        assert_eq!(case.settle(), (place, Desired::Stopped));
        let role = case.model.state.replication_of(vm).map(|it| it.role.clone());
        assert_eq!(role, (!came_back).then_some(Role::Replica));
    }
}

/// The storage's record that the VM's replication has cluster 3 as its witness.
fn witnessed(vm: VmId) -> WitnessRecord {
    WitnessRecord { vm, replication: id(), witness: cluster(3) }
}

fn set_witness(model: &mut Model, vm: VmId, witness: u8) {
    model.once(DrChange::Pair { site: site(witness, "w"), invitation: None });
    model.state.vms.get_mut(&vm).unwrap().arbiter = Arbiter::Lease;
    model.state.index = crate::state::Index::of(&model.state);
    let automatic = Some(Automatic { witness: cluster(witness), fence_ms: 9_000 });
    model.once(DrChange::SetAutomatic { id: id(), generation: 1, automatic });
}

fn forget_replication(model: &mut Model) {
    model.state.dr.replications.clear();
    model.state.index = crate::state::Index::of(&model.state);
}

/// Recovers a site on whose storage `record` is found, while the VM's VMM is alive.
fn recover_with(model: Model, record: WitnessRecord) -> (Case, Desired) {
    let (vm, runner) = (record.vm, runner(&model, record.vm));
    let mut case = Case::of(model, vm, runner.clone());
    case.runs(vm, &runner, None);
    case.survey.storage.contents.witnesses.push(record);
    let (_, desired) = case.settle();
    (case, desired)
}

fn is_granted(case: &Case) -> bool {
    let Runner { node, boot_id, .. } = case.recorded;
    crate::reconcile::grants(&case.model.state, node, boot_id).iter().any(|it| it.0 == case.vm)
}

#[test]
fn a_vm_whose_automatic_failover_the_state_lacks_is_stopped_until_an_operator_starts_it() {
    for lost in ["replication", "witness", "new witness", "new replication"] {
        let (mut a, _, vm) = upgraded_sites();
        let mut record = witnessed(vm);
        match lost {
            "replication" => forget_replication(&mut a),
            "new witness" => set_witness(&mut a, vm, 4),
            "new replication" => {
                set_witness(&mut a, vm, 3);
                record.replication = "another".into();
            }
            _ => {}
        }
        let (mut case, desired) = recover_with(a, record);
        assert_eq!(desired, Desired::Stopped, "{lost}");
        assert!(!is_granted(&case), "{lost}");
        let a = &mut case.model;
        assert_eq!(a.events(Level::Error, "the other site may be running it"), 1, "{lost}");
        assert!(a.state.needs_earlier_witness_records());
        a.settle(8);
        assert!(a.running(vm).is_empty(), "{lost}");
        assert!(a.state.vms[&vm].halted.as_ref().unwrap().contains("automatic failover"));
        if lost == "replication" {
            a.begin(vm, TaskKind::Start);
            a.settle(8);
            assert_eq!((a.running(vm).len(), &a.state.vms[&vm].halted), (1, &None));
        }
    }
}

#[test]
fn a_state_that_knows_the_witness_leaves_its_vm_to_the_site_lease() {
    let (mut a, _, vm) = upgraded_sites();
    set_witness(&mut a, vm, 3);
    assert_eq!(Vec::from_iter(a.state.witness_records()), [witnessed(vm)]);
    let (case, desired) = recover_with(a, witnessed(vm));
    assert_eq!(desired, Desired::Running);
    assert!(is_granted(&case));
}

#[test]
fn a_state_of_an_earlier_cluster_version_respects_the_recorded_witness_too() {
    let (a, _, vm) = two_sites();
    let (case, desired) = recover_with(a, witnessed(vm));
    assert_eq!(desired, Desired::Stopped);
    assert!(!is_granted(&case));
}

#[test]
fn a_witnessed_vm_that_arrived_in_the_lost_log_is_stopped() {
    let (a, b, vm) = upgraded_sites();
    let (mut case, runner) = arrived_in_lost_log(a, b, vm);
    case.survey.storage.contents.witnesses.push(witnessed(vm));
    assert_eq!(case.settle(), (Place::Runner(runner), Desired::Stopped));
    assert!(!is_granted(&case));
}

#[test]
fn a_witnessed_vm_on_a_node_that_returns_late_gets_no_lease() {
    let (mut a, _, vm) = upgraded_sites();
    forget_replication(&mut a);
    let runner = runner(&a, vm);
    let mut case = Case::of(a, vm, runner.clone());
    case.claim(vm, &runner, true, None);
    case.survey.storage.contents.witnesses.push(witnessed(vm));
    assert_eq!(case.settle(), (Place::Revoked(runner.clone()), Desired::Stopped));
    case.runs(vm, &runner, None);
    assert_eq!(case.settle().1, Desired::Stopped);
    for _ in 0..8 {
        case.model.settle(1);
        assert!(!is_granted(&case));
    }
    assert!(case.model.running(vm).is_empty());
    assert!(case.model.state.vms[&vm].halted.is_some());
}

#[test]
fn a_recovered_site_reports_once_that_it_has_lost_replications() {
    for unknown in [0, 2] {
        let (a, _, vm) = upgraded_sites();
        let runner = runner(&a, vm);
        let mut case = Case::of(a, vm, runner.clone());
        case.runs(vm, &runner, None);
        case.settle();
        case.model.once(DrChange::CompareSite { site: cluster(2), unknown });
        let events = case.model.events(Level::Error, "site b has replications");
        assert_eq!(events, usize::from(unknown > 0));
    }
}

#[test]
fn both_sites_name_the_remedy_if_the_owner_was_recovered_from_before_two_switchovers() {
    let why = |own: &Model, other: &Model| {
        own.state.why_owner_outdated(own.replication(), other.replication().generation)
    };
    let (mut a, mut b, vm) = two_sites();
    let old = a.state.clone();
    switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
    // A site that has only missed the other's takeover learns of it in the ordinary way.
    assert_eq!(old.why_owner_outdated(&old.dr.replications[ID], 2), None);
    assert_eq!(b.state.why_owner_outdated(b.replication(), 1), None);
    switch(&mut b, &mut a, vm, [DISK_AT_B, DISK_AT_A]);
    assert_eq!((why(&a, &b), why(&b, &a)), (None, None));

    let last = runner(&a, vm);
    a.state = old;
    let mut case = Case::of(a, vm, last.clone());
    case.runs(vm, &last, None);
    case.settle();
    let a = &mut case.model;
    let command = format!("`bell replication disable {ID} --force`");
    let (at_a, at_b) = (why(a, &b).unwrap(), why(&b, a).unwrap());
    assert!(at_a.contains(&format!("{command} at site b, then {command} at this site")), "{at_a}");
    assert!(at_b.contains(&format!("{command} at this site, then {command} at site a")), "{at_b}");

    set_witness(a, vm, 3);
    assert!(why(a, &b).unwrap().contains("--force --site-lost` at this site"));
    b.once(DrChange::Remove { id: id(), generation: 3 });
    a.once(DrChange::Remove { id: id(), generation: 1 });
    assert_eq!(a.replication().role, Role::Removing { keeps_vms: true });
    assert_eq!((why(a, &b), why(&b, a)), (None, None));
}

#[test]
fn a_site_recovered_in_mid_switchover_gets_a_remedy_if_the_vm_has_come_back_since() {
    let (mut a, mut b, vm) = upgraded_sites();
    let last = runner(&a, vm);
    a.seal_for_switchover(vm);
    a.once(a.surrender(vm));
    // The VM has come back without running here, so the recovery finds no trace of that.
    let view = PeerView { generation: 3, ..PeerView::default() };
    b.once(DrChange::Learn { id: id(), view, is_fresh: true });
    let mut case = Case::of(a, vm, last);
    case.settle();
    let a = &mut case.model;
    a.learn(&b);
    assert!(matches!(a.replication().role, Role::Surrendered { .. }));
    for ordinary in [1, 2, 4] {
        assert_eq!(a.state.why_owner_outdated(a.replication(), ordinary), None);
    }

    let failover = format!("`bell dr failover {ID} --no-start`");
    let disable = format!("`bell replication disable {ID} --force`");
    let at_a = a.state.why_owner_outdated(a.replication(), 3).unwrap();
    let remedy = format!("{disable} at site b, then {failover} and {disable} at this site");
    assert!(at_a.contains(&remedy), "{at_a}");
    let at_b = b.state.why_owner_outdated(b.replication(), 1).unwrap();
    assert!(at_b.contains(&failover), "{at_b}");

    b.once(DrChange::Remove { id: id(), generation: 3 });
    a.once(DrChange::Failover {
        id: id(),
        generation: 1,
        number: 0,
        start: false,
        by: "admin".into(),
        quarantines: BTreeMap::new(),
        vms: <_>::default(),
    });
    a.once(DrChange::Remove { id: id(), generation: 3 });
    a.once(DrChange::Removed { id: id() });
    assert_eq!((a.state.barred(vm), a.state.vms[&vm].desired), (None, Desired::Stopped));
    a.once(create(
        "00000000-0000-0000-0000-0000000000bb".into(),
        2,
        true,
        files(vm, DISK_AT_A, GIB),
    ));
}

#[test]
fn a_recovery_does_not_name_a_replicas_file_that_a_listed_storage_lacks() {
    const KEPT: &str = "/listed/disks/kept-0000000a.raw";
    for (path, is_named) in [
        (KEPT, true),
        ("/listed/disks/gone-0000000b.raw", false),
        ("/listed/elsewhere/web.raw", true),
        ("/unlisted/disks/web-0000000c.raw", true),
    ] {
        let mut case = Case::after(|model, _| {
            model.state.version = crate::version::LATEST;
            for name in ["listed", "unlisted"] {
                let storage = Storage { path: format!("/{name}").into(), marker: name.into() };
                model.state.catalog.storages.insert(name.into(), storage);
            }
        });
        let contents = &mut case.survey.storage.contents;
        contents.files.insert("listed".into(), [(KEPT.to_owned(), FoundFile::default())].into());
        contents.unlisted.insert("unlisted".into(), "it does not answer".into());
        contents.replica_files.insert(path.into());
        case.settle();
        assert_eq!(case.model.events(Level::Warn, path), usize::from(is_named), "{path}");
    }
}

#[test]
fn a_recovery_forgets_a_backup_error_that_a_lost_backup_may_have_superseded() {
    let (mut a, _, vm) = upgraded_sites();
    a.state.vms.get_mut(&vm).unwrap().profile.backup_error = Some("full".into());
    let runner = runner(&a, vm);
    let case = Case::of(a, vm, runner);
    assert_eq!(case.model.state.vms[&vm].profile.backup_error, None);
}
