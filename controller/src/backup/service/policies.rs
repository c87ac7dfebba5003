//! RPCs that set, list and delete backup policies. The leader runs them in `backup/policies.rs`.

use std::collections::BTreeSet;
use std::sync::Arc;

use bellwether_core::State;
use bellwether_core::backup::{
    BackupChange, Policy, PolicyJob, PolicySettings, Retention, SecondCopy,
};
use bellwether_proto::v1;
use bellwether_types::VmId;

use crate::backup::mover::Access;
use crate::backup::{self, repository, schedule};
use crate::base::clock::wall_ms;
use crate::base::commit::require_catalog;
use crate::base::controller::Controller;
use crate::base::error::{Error, in_field};
use crate::scope::listing::{COMPLETE_LISTS, run_listing, scan};
use crate::scope::lookup::find_vm;
use crate::scope::{Requester, Scope};

pub(super) async fn set_backup_policy(
    controller: &Controller,
    requester: &Requester,
    wanted: v1::BackupPolicy,
) -> Result<v1::BackupPolicy, Error> {
    require_catalog(controller)?;
    let zone = schedule::time_zone(&wanted.time_zone).map_err(in_field("time_zone"))?;
    let now = wall_ms();
    schedule::check(&wanted.schedule, &zone, now).map_err(in_field("schedule"))?;
    for (field, optional) in
        [("verify_schedule", &wanted.verify_schedule), ("test_schedule", &wanted.test_schedule)]
    {
        if !optional.is_empty() {
            schedule::check(optional, &zone, now).map_err(in_field(field))?;
        }
    }
    let copy_keep = repository::retention(wanted.copy_keep);
    let mut copy = None;
    if !wanted.copy_to.is_empty() {
        copy = Some(SecondCopy { repository: wanted.copy_to, keep: copy_keep });
    } else if copy_keep != Retention::default() {
        return Err(Error::invalid("a retention for copies needs a repository to copy to")
            .with_field("copy_to"));
    }
    let (vm_ids, vms) = policy_vms(controller, &requester.scope, &wanted.name, wanted.vms)
        .map_err(in_field("vms"))?;
    let settings = PolicySettings {
        vm_ids,
        vms,
        repository: Access::to(controller, &wanted.repository)
            .map_err(in_field("repository"))?
            .name,
        tags: wanted.tags.into_iter().collect(),
        pools: wanted.pools.into_iter().collect(),
        all_vms: wanted.all_vms,
        schedule: wanted.schedule,
        time_zone: wanted.time_zone,
        keep: repository::retention(wanted.keep),
        bytes_per_s: wanted.bytes_per_s,
        verify_schedule: wanted.verify_schedule,
        together: wanted.together,
        no_freeze: wanted.no_freeze,
        copy,
        test_schedule: wanted.test_schedule,
        test_wait_s: wanted.test_wait_s,
    };
    if settings.copies_or_tests() {
        backup::require_recovery(controller)?;
    }
    let name = wanted.name;
    backup::change(controller, BackupChange::SetPolicy { name: name.clone(), settings, now })
        .await?;
    let state = controller.state();
    let Some(policy) = state.backups.policies.get(&name) else {
        return Err(Error::aborted(format!("backup policy {name} was deleted meanwhile")));
    };
    let covered = policy.settings.covered_vms(&state);
    Ok(view(&state, &name, policy, covered.iter().map(|vm| vm.spec.name.clone()).collect()))
}

/// Resolves the VM names that an operator gave for a policy. Returns the IDs of the resolved VMs, and the names
/// that the policy has to store without an ID. A VM that is new to the policy must exist, so that a misspelling
/// does not leave a VM unprotected.
fn policy_vms(
    controller: &Controller,
    scope: &Scope,
    policy: &str,
    typed: Vec<String>,
) -> Result<(BTreeSet<VmId>, BTreeSet<String>), Error> {
    let state = controller.state();
    let old = state.backups.policies.get(policy).map(|it| it.settings.clone()).unwrap_or_default();
    let (ids, rest) = state.resolve_vms(typed, &old.vm_ids);
    let mut names = BTreeSet::new();
    for word in rest {
        if old.vms.contains(&word) {
            names.insert(word);
        } else {
            names.insert(find_vm(controller, scope, &word)?.spec.base.name);
        }
    }
    Ok((ids, names))
}

pub(super) async fn list_backup_policies(
    controller: &Arc<Controller>,
    requester: &Requester,
    _: v1::ListBackupPoliciesRequest,
) -> Result<v1::ListBackupPoliciesReply, Error> {
    run_listing(controller, &requester.scope, &COMPLETE_LISTS, |controller, scope| {
        let all = controller.state().backups.policies.clone();
        let mut policies = Vec::new();
        for (name, policy) in &all {
            let covered = covered_by(controller, scope, policy);
            policies.push(view(&controller.state(), name, policy, covered));
        }
        v1::ListBackupPoliciesReply { policies }
    })
    .await
}

/// The names of the VMs that a policy covers, in order.
fn covered_by(controller: &Controller, scope: &Scope, policy: &Policy) -> Vec<String> {
    let mut names = Vec::<String>::new();
    scan(controller, scope, |state, chunk| {
        for vm in chunk {
            if policy.settings.covers(state, vm) {
                names.push(vm.spec.name.clone());
            }
        }
    });
    names.sort_unstable();
    names
}

pub(super) async fn delete_backup_policy(
    controller: &Controller,
    _: &Requester,
    v1::BackupPolicyRequest { name }: v1::BackupPolicyRequest,
) -> Result<v1::Done, Error> {
    backup::change(controller, BackupChange::DeletePolicy { name }).await?;
    Ok(v1::Done {})
}

fn view(state: &State, name: &str, policy: &Policy, covered: Vec<String>) -> v1::BackupPolicy {
    let Policy { settings, backups, verifications, tests } = policy.clone();
    let tests = tests.unwrap_or_default();
    let labels = settings.vm_ids.iter().map(|id| state.vm_label(*id));
    let vms = BTreeSet::from_iter(labels.chain(settings.vms));
    v1::BackupPolicy {
        name: name.into(),
        repository: settings.repository,
        vms: vms.into_iter().collect(),
        tags: settings.tags.into_iter().collect(),
        pools: settings.pools.into_iter().collect(),
        all_vms: settings.all_vms,
        schedule: settings.schedule,
        time_zone: settings.time_zone,
        keep: Some(repository::retention_to_wire(settings.keep)),
        bytes_per_s: settings.bytes_per_s,
        verify_schedule: settings.verify_schedule,
        together: settings.together,
        no_freeze: settings.no_freeze,
        next_run_ms: schedule::due_at(policy, PolicyJob::Backup).unwrap_or(0),
        last_run_ms: backups.last_at,
        last_error: backups.last_error.unwrap_or_default(),
        last_verify_ms: verifications.last_at,
        last_verify_error: verifications.last_error.unwrap_or_default(),
        running: backups.is_running,
        verifying: verifications.is_running,
        covered,
        copy_keep: settings.copy.as_ref().map(|it| repository::retention_to_wire(it.keep)),
        copy_to: settings.copy.map(|it| it.repository).unwrap_or_default(),
        test_schedule: settings.test_schedule,
        test_wait_s: settings.test_wait_s,
        last_test_ms: tests.last_at,
        last_test_error: tests.last_error.unwrap_or_default(),
        testing: tests.is_running,
    }
}
