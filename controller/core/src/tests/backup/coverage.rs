//! Policies that cover all VMs, or pools.

use super::*;
use crate::access::pools::{Pool, PoolChange};
use crate::backup::SELECTORS_MAX;
use crate::dr::Test;
use crate::version::WIDE_POLICIES;

const POLICY: &str = "nightly";

fn cluster() -> Model {
    let mut model = with_repository(1);
    let raise = Change::RaiseVersion { to: WIDE_POLICIES, supported_by: [1].into() };
    assert_eq!(model.apply(raise), Outcome::Done);
    let create = PoolChange::Set { name: "dev".into(), pool: Pool::default() };
    assert_eq!(model.apply(Change::Pool(create)), Outcome::Done);
    model
}

fn of_pool(pool: &str) -> PolicySettings {
    PolicySettings { tags: [].into(), pools: [pool.into()].into(), ..settings("@daily") }
}

fn of_all() -> PolicySettings {
    PolicySettings { tags: [].into(), all_vms: true, ..settings("@daily") }
}

fn setting(settings: PolicySettings) -> Change {
    Change::Backup(BackupChange::SetPolicy { name: POLICY.into(), settings, now: 0 })
}

fn assign(model: &mut Model, vm: VmId, pool: &str) {
    let assign = PoolChange::Assign { vm, pool: pool.into() };
    assert_eq!(model.apply(Change::Pool(assign)), Outcome::Done);
}

fn covered(model: &Model) -> Vec<&str> {
    let vms = model.state.backups.policies[POLICY].settings.covered_vms(&model.state);
    vms.iter().map(|vm| vm.spec.name.as_str()).collect()
}

#[test]
fn a_policy_for_all_vms_covers_later_ones_but_not_those_of_tests() {
    let mut model = cluster();
    assert_eq!(model.apply(setting(of_all())), Outcome::Done);
    let [_, restored, rehearsed] = ["db", "restored", "rehearsed"].map(|name| model.create(name));
    assert_eq!(covered(&model), ["db", "rehearsed", "restored"]);
    model.state.vms.get_mut(&restored).unwrap().profile.test_task = Some("1".into());
    model
        .state
        .dr
        .tests
        .insert("drill".into(), Test { vms: [rehearsed].into(), ..Test::default() });
    assert_eq!(covered(&model), ["db"]);
}

#[test]
fn a_policy_for_a_pool_follows_its_members_and_keeps_the_pool_from_being_deleted() {
    let mut model = cluster();
    assert_eq!(model.apply(setting(of_pool("dev"))), Outcome::Done);
    let [db, _] = ["db", "other"].map(|name| model.create(name));
    assign(&mut model, db, "dev");
    assert_eq!(covered(&model), ["db"]);
    assign(&mut model, db, "");
    assert!(covered(&model).is_empty());

    let delete = || Change::Pool(PoolChange::Delete { name: "dev".into() });
    assert_refused(model.apply(delete()), "backup policy nightly covers it");
    assert_eq!(model.apply(setting(of_all())), Outcome::Done);
    assert_eq!(model.apply(delete()), Outcome::Done);
}

#[test]
fn a_wrong_selection_is_refused_with_its_field() {
    let mut model = cluster();
    let too_many = (0..=SELECTORS_MAX).map(|number| format!("t{number}")).collect();
    for (field, settings) in [
        ("pools", of_pool("misspelt")),
        ("pools", of_pool("")),
        ("all_vms", PolicySettings { all_vms: true, ..of_pool("dev") }),
        ("vms", PolicySettings { all_vms: false, ..of_all() }),
        ("tags", PolicySettings { tags: too_many, ..of_pool("dev") }),
    ] {
        let Outcome::Rejected(rejection) = model.apply(setting(settings)) else {
            panic!("a policy with wrong `{field}` was accepted");
        };
        assert_eq!(rejection.field, Some(field), "{rejection}");
    }
}

#[test]
fn only_a_policy_for_all_vms_or_pools_needs_cluster_version_4() {
    assert_eq!(setting(of_all()).min_version(), WIDE_POLICIES);
    assert_eq!(setting(of_pool("dev")).min_version(), WIDE_POLICIES);
    assert!(setting(settings("@daily")).min_version() < WIDE_POLICIES);
}
