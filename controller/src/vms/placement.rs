//! Converts the placement policy, affinity groups and rule violations between the API and the core.

use bellwether_core::placement::affinity::Groups;
use bellwether_core::placement::policy::{HostShutdown, Policy, PolicyPatch};
use bellwether_core::placement::violations::Violation;
use bellwether_core::saga::direct::Via;
use bellwether_core::{State, Vm, version};
use bellwether_proto::{rules, v1};
use bellwether_types::network::Cidr;
use bellwether_types::text::excerpt;

use crate::base::commit::{refusal, require_tasks};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Scope;

/// The value that the API uses for the migration network when none is set.
const NO_NETWORK: &str = "none";

/// The request's changes to the policy, if it has any. They are validated before anything is committed, so that a
/// refused request changes no setting at all.
pub fn checked_policy(
    controller: &Controller,
    request: &v1::SetClusterRequest,
) -> Result<Option<PolicyPatch>, Error> {
    let patch = PolicyPatch {
        return_after_drain: request.return_after_drain,
        enforce_rules: request.enforce_rules,
        balance: request.balance,
        thin_checkpoints: request.thin_checkpoints,
        balance_threshold_percent: request.balance_threshold_percent,
        host_shutdown: request.host_shutdown.as_deref().map(host_shutdown).transpose()?,
        migrate_via: request.migrate_via.as_deref().map(via).transpose()?,
        migration_network: request.migration_network.as_deref().map(network).transpose()?,
    };
    if patch == PolicyPatch::default() {
        return Ok(None);
    }
    Policy::default().patched(patch).map_err(refusal)?;
    if patch.thin_checkpoints.is_some() {
        require_tasks(controller)?;
    }
    require_placement(controller).map(|()| Some(patch))
}

/// Parses the migration's `via` option (network or storage), and checks that the VM and the cluster support it.
pub fn checked_via(controller: &Controller, vm: &Vm, word: &str) -> Result<Option<Via>, Error> {
    if word.is_empty() {
        return Ok(None);
    }
    let via = via(word)?;
    via.check(vm).map_err(refusal)?;
    let support = controller.support(None);
    let supported = version::require(&controller.state(), &support, version::DIRECT);
    match supported {
        Ok(()) => Ok(Some(via)),
        // A cluster of an older version always migrates through the storage.
        Err(_) if via == Via::Storage => Ok(None),
        Err(rejection) => Err(refusal(rejection)),
    }
}

/// Takes the affinity groups out of the changes to a VM.
pub fn affinity_of(
    controller: &Controller,
    changes: &mut v1::VmChanges,
) -> Result<Option<Groups>, Error> {
    let groups = changes.affinity.take().map(rules::affinity).transpose()?;
    if groups.as_ref().is_some_and(|groups| !groups.is_empty()) {
        require_placement(controller)?;
    }
    Ok(groups)
}

fn require_placement(controller: &Controller) -> Result<(), Error> {
    let support = controller.support(None);
    version::require(&controller.state(), &support, version::MAINTENANCE).map_err(refusal)
}

/// The placement rules that a VM violates. The causes name nodes and other VMs, so only a caller who may see all
/// VMs gets them.
pub fn violations_of(
    controller: &Controller,
    scope: &Scope,
    state: &State,
    vm: &Vm,
) -> Vec<v1::RuleViolation> {
    let (sees_all, now) = (scope.sees(""), controller.clock.now_ms());
    let shown = |violation: Violation| v1::RuleViolation {
        rule: violation.rule.as_str().into(),
        strength: violation.strength.as_str().into(),
        text: violation.to_string(),
        cause: if sees_all { state.cause_of(vm, &violation) } else { String::new() },
        remedy: state.remedy_for(vm, &violation, sees_all, now),
        group: violation.group,
    };
    state.violations(vm).into_iter().map(shown).collect()
}

/// The cluster settings and the placement policy, for the API. The failure domain for which capacity is reserved is not
/// filled in.
pub fn settings(state: &State) -> v1::ClusterSettings {
    let policy = state.policy;
    v1::ClusterSettings {
        return_after_drain: policy.return_after_drain,
        enforce_rules: policy.enforce_rules,
        balance: policy.balance,
        balance_threshold_percent: policy.balance_threshold(),
        host_shutdown: policy.host_shutdown.as_str().into(),
        thin_checkpoints: policy.thin_checkpoints,
        migrate_via: policy.migrate_via.as_str().into(),
        migration_network: policy.migration_network.map_or(NO_NETWORK.into(), |it| it.to_string()),
        ..state.settings.into()
    }
}

fn host_shutdown(word: &str) -> Result<HostShutdown, Error> {
    HostShutdown::from_word(word).ok_or_else(|| {
        Error::invalid(format!(
            "`{}` is not a host shutdown policy; give stop, migrate-or-save or migrate-or-shut-down",
            excerpt(word)
        )).with_field("host_shutdown")
    })
}

fn via(word: &str) -> Result<Via, Error> {
    Via::from_word(word).ok_or_else(|| {
        let word = excerpt(word);
        Error::invalid(format!("`{word}` is not a migration path; give storage or network"))
    })
}

fn network(text: &str) -> Result<Option<Cidr>, Error> {
    if text == NO_NETWORK {
        return Ok(None);
    }
    match text.parse() {
        Ok(subnet) if text.contains('/') => Ok(Some(subnet)),
        _ => Err(Error::invalid(format!(
            "`{}` is not a migration network; give a subnet such as 10.1.0.0/24, or {NO_NETWORK}",
            excerpt(text)
        ))
        .with_field("migration_network")),
    }
}
