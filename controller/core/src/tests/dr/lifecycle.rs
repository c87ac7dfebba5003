//! Site pairing, quotas, names, the end of a replication, a witness site's votes, and recovery reports.

use bellwether_types::VmPatch;

use super::*;
use crate::dr::{Invitation, REPORTS_MAX, SiteEdit, SiteKey, Vote};
use crate::storage::catalog::{CatalogChange, Storage};
use crate::tasks::task::TaskRequest;
use crate::tests::catalog::assert_refused;

const OTHER_ID: &str = "00000000-0000-0000-0000-0000000000bb";

fn invite(model: &mut Model, secret: u8, name: &str) {
    let invitation = Invitation {
        name: name.into(),
        quota_bytes: GIB,
        expires_at: model.now + 1_000,
        addresses: Vec::new(),
        used_by: None,
        only_mapped_networks: false,
    };
    model.once(DrChange::Invite { hash: [secret; 32], invitation });
}

fn redeem(secret: u8, site: Site) -> DrChange {
    DrChange::Pair { site, invitation: Some([secret; 32]) }
}

fn unknown_vm() -> VmId {
    VmId::from_uuid(Uuid::from_u128(0xffff_ffff))
}

#[test]
fn an_invitation_works_once_and_expires() {
    let mut model = Model::new(1);
    invite(&mut model, 1, "branch");
    invite(&mut model, 2, "");
    model.once(redeem(1, site(5, "theirs")));
    assert_eq!(model.state.find_site("branch").unwrap().quota_bytes, GIB);
    assert_refused(model.dr(redeem(1, site(6, "other"))), "already been used");
    assert_refused(model.dr(redeem(2, site(6, "branch"))), "already exists");
    model.now += 1_000;
    assert_refused(model.dr(redeem(2, site(6, "other"))), "has expired");
    invite(&mut model, 3, "");
    assert_eq!(
        model.state.dr.invitations.len(),
        2,
        "the new one, and the one that site 5 may repeat"
    );
}

#[test]
fn rekeying_a_site_needs_an_invitation_for_its_name_and_keeps_its_mappings() {
    let (_, mut b, _) = two_sites();
    let networks = [("lan".into(), "dr-lan".into())].into();
    b.once(DrChange::EditSite {
        site: cluster(1),
        edit: SiteEdit { networks, only_mapped_networks: Some(true), ..SiteEdit::default() },
    });
    let rekeyed = Site { public_key: vec![9], ..site(1, "a") };
    invite(&mut b, 1, "");
    assert_refused(b.dr(redeem(1, rekeyed.clone())), "other credentials");
    invite(&mut b, 2, "a");
    b.once(redeem(2, rekeyed));
    assert_eq!(b.state.find_site("a").unwrap().networks["lan"], "dr-lan");
    assert!(b.state.find_site("a").unwrap().only_mapped_networks);
    assert_refused(b.dr(DrChange::Pair { site: site(2, "me"), invitation: None }), "with itself");
}

#[test]
fn the_site_key_is_set_only_once_and_never_printed() {
    let mut model = Model::new(1);
    let set = |pem: &str| DrChange::SetKey { key: SiteKey(pem.into()) };
    model.once(set("hunter1"));
    assert_eq!(model.dr(set("hunter2")), Outcome::Unchanged);
    assert!(!format!("{:?}", model.state).contains("hunter"));
}

#[test]
fn a_vm_is_in_one_replication_and_no_site_can_name_a_foreign_one() {
    let (mut a, mut b, vm) = two_sites();
    let other = |peer, is_home, vm| create(OTHER_ID.into(), peer, is_home, files(vm, "/s/x", GIB));
    assert_refused(a.dr(other(2, true, vm)), "already in replication web");
    assert_refused(b.dr(other(1, false, vm)), "already has a VM or replica");
    let local = b.create("db");
    assert_refused(b.dr(other(1, false, local)), "already has a VM or replica");
    assert_refused(b.dr(other(1, false, unknown_vm())), "named web");
    assert_refused(b.dr(other(7, false, unknown_vm())), "not a paired site");
    assert_refused(
        b.dr(create("../x".into(), 1, false, BTreeMap::new())),
        "not a valid replication ID",
    );
    let vms = files(local, DISK_AT_B, GIB);
    assert_refused(b.dr(DrChange::SetFiles { id: id(), generation: 1, vms }), "cannot change");
}

#[test]
fn a_name_that_two_sites_use_needs_the_site() {
    let (_, mut b, vm) = two_sites();
    for name in [ID, "web", "a/web", vm.to_string().as_str()] {
        assert_eq!(b.state.find_replication(name).unwrap().id, ID);
    }
    b.once(DrChange::Pair { site: site(3, "c"), invitation: None });
    b.once(create(OTHER_ID.into(), 3, false, files(unknown_vm(), "/s/x", GIB)));
    assert!(b.state.find_replication("web").unwrap_err().text.contains("c/web"));
    assert_eq!(b.state.find_replication("c/web").unwrap().id, OTHER_ID);
    assert!(b.state.find_replication("db").is_err());
}

#[test]
fn the_quota_covers_disks_and_journals() {
    let (a, mut b, vm) = two_sites();
    assert_eq!(
        (a.state.site_used_bytes(cluster(2)), b.state.site_used_bytes(cluster(1))),
        (0, 2 * GIB)
    );
    let quota = |bytes| {
        let edit = SiteEdit { quota_bytes: Some(bytes), ..SiteEdit::default() };
        DrChange::EditSite { site: cluster(1), edit }
    };
    let resize =
        |bytes| DrChange::SetFiles { id: id(), generation: 1, vms: files(vm, DISK_AT_B, bytes) };
    b.once(quota(12 * GIB));
    b.once(resize(10 * GIB));
    assert_refused(b.dr(resize(10 * GIB + 512)), "exceeds its quota");
    let configure = |settings| DrChange::Configure {
        id: id(),
        generation: 1,
        name: "web".into(),
        settings,
        is_paused: false,
    };
    let large = Settings { journal_bytes: 3 * GIB, ..Settings::default() };
    assert_refused(b.dr(configure(large)), "exceeds its quota");
    assert_refused(b.dr(configure(Settings { rpo_ms: 1, ..large })), "from 2 s");
    b.once(quota(GIB));
    b.once(resize(5 * GIB));
}

#[test]
fn a_vm_that_has_arrived_counts_against_the_quota_of_its_first_site() {
    let (mut a, mut b, vm) = two_sites();
    let used = |a: &Model, b: &Model| {
        (a.state.site_used_bytes(cluster(2)), b.state.site_used_bytes(cluster(1)))
    };
    let edit = SiteEdit { quota_bytes: Some(3 * GIB), ..SiteEdit::default() };
    b.once(DrChange::EditSite { site: cluster(1), edit });
    switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
    assert_eq!(used(&a, &b), (2 * GIB, 2 * GIB));
    let mut second = create(OTHER_ID.into(), 1, false, files(unknown_vm(), "/s/x", GIB));
    if let DrChange::Create { name, .. } = &mut second {
        *name = "db".into();
    }
    assert_refused(b.dr(second), "exceeds its quota");
    switch(&mut b, &mut a, vm, [DISK_AT_B, DISK_AT_A]);
    assert_eq!(used(&a, &b), (0, 2 * GIB));
}

#[test]
fn a_storage_or_site_cannot_be_removed_while_a_replica_needs_it() {
    let (_, mut b, vm) = two_sites();
    let storage = Storage { path: "/fast".into(), marker: "m".into() };
    b.apply(Change::Catalog(CatalogChange::AddStorage { name: "fast".into(), storage }));
    let mut vms = files(vm, "/fast/web", GIB);
    vms.get_mut(&vm).unwrap().files.get_mut("disk-0").unwrap().storage = "fast".into();
    b.once(DrChange::SetFiles { id: id(), generation: 1, vms });
    let remove = Change::Catalog(CatalogChange::RemoveStorage { name: "fast".into() });
    assert_refused(b.apply(remove.clone()), "holds the replica of web");
    assert_refused(b.dr(DrChange::RemoveSite { site: cluster(1) }), "replication web uses it");
    b.once(DrChange::Remove { id: id(), generation: 1 });
    assert_eq!((b.duty(), b.replication().files().count()), (Duty::RemoveFiles, 1));
    b.once(DrChange::Removed { id: id() });
    assert_eq!(b.apply(remove), Outcome::Done);
    b.once(DrChange::RemoveSite { site: cluster(1) });
}

#[test]
fn disabling_leaves_the_owners_vm_running() {
    let (mut a, _, vm) = two_sites();
    a.once(DrChange::Disable { id: id() });
    assert_eq!(a.duty(), Duty::Drop);
    a.once(DrChange::Remove { id: id(), generation: 1 });
    assert_eq!(a.do_duties(), Duty::RemoveFiles);
    a.once(DrChange::Removed { id: id() });
    assert_eq!((a.running(vm).len(), a.state.replication_of(vm)), (1, None));
}

#[test]
fn removing_a_replica_deletes_the_kept_vm_and_leaves_its_disk() {
    let (mut a, mut b, vm) = two_sites();
    let request = TaskRequest { vm, kind: TaskKind::Checkpoint, node: None, by: "admin".into() };
    a.apply(Change::BeginCheckpoint { request, name: "before".into() });
    a.settle(3);
    let app = a.create("app");
    let patch = VmPatch { start_after: Some([vm].into()), ..VmPatch::default() };
    a.apply(Change::SetVm { vm: app, patch });
    switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
    a.once(DrChange::Remove { id: id(), generation: 2 });
    assert_refused(a.dr(DrChange::Removed { id: id() }), "not complete");
    assert_eq!((a.do_duties(), a.replication().files().count()), (Duty::RemoveFiles, 0));
    a.once(DrChange::Removed { id: id() });
    assert_eq!(Vec::from_iter(a.state.vms.keys()), [&app]);
    assert_eq!(a.state.catalog.volumes[DISK_AT_A].state, VolumeState::Ready);
}

#[test]
fn a_paused_replication_sends_nothing_and_a_missed_rpo_raises_one_event() {
    let (mut a, ..) = two_sites();
    a.once(DrChange::NoteRpo { id: id(), is_missed: true, why: "the link is slow".into() });
    assert_eq!(a.events(Level::Warn, "misses its RPO: the link is slow"), 1);
    let (name, settings) = ("web".into(), Settings::default());
    a.once(DrChange::Configure { id: id(), generation: 1, name, settings, is_paused: true });
    assert_eq!(a.duty(), Duty::Wait);
}

#[test]
fn a_witness_never_votes_for_an_older_generation_or_a_third_site() {
    let mut witness = Model::new(1);
    for (number, name) in [(1, "a"), (2, "b"), (3, "c")] {
        witness.once(DrChange::Pair { site: site(number, name), invitation: None });
    }
    let vote = |generation, owner, peer| DrChange::Vote {
        id: id(),
        vote: Vote { generation, owner: cluster(owner), peer: cluster(peer) },
    };
    witness.once(vote(1, 1, 2));
    witness.once(vote(2, 2, 1));
    assert_refused(witness.dr(vote(1, 1, 2)), "has given generation 2");
    assert_refused(witness.dr(vote(2, 1, 2)), "has given generation 2");
    assert_refused(witness.dr(vote(3, 3, 2)), "between other sites");
    witness.once(DrChange::RemoveSite { site: cluster(2) });
    assert_eq!(witness.state.dr.votes.len(), 1);
    witness.once(DrChange::RemoveSite { site: cluster(1) });
    assert!(witness.state.dr.votes.is_empty());
}

#[test]
fn a_recovery_report_ends_once_and_only_the_newest_are_kept() {
    let mut model = Model::new(1);
    model.once(DrChange::SetPlan { name: "all".into(), definition: vec![1] });
    let report = |number, has_ended| DrChange::Report {
        number,
        plan: "all".into(),
        is_drill: true,
        has_ended,
        error: "web did not start".into(),
        report: vec![u8::from(has_ended)],
    };
    model.now += 5;
    model.once(report(1, false));
    assert_eq!(model.state.dr.plans["all"].drilled_at, model.now);
    model.once(report(1, true));
    assert_eq!(model.dr(report(1, false)), Outcome::Unchanged);
    assert_eq!(model.events(Level::Error, "drill 1 of recovery plan all failed"), 1);
    for number in (2..).take(REPORTS_MAX) {
        model.dr(report(number, true));
    }
    model.once(DrChange::DeletePlan { name: "all".into() });
    assert_eq!((model.state.dr.reports.len(), model.state.dr.reports[0].number), (REPORTS_MAX, 2));
}
