//! The backup policies in a file for `bell apply`.

use std::collections::BTreeSet;

use bellwether_planner::Differences;
use bellwether_proto::v1;
use bellwether_types::duration::DurationError;
use serde::Deserialize;

use super::file::{Presence, Wanted, about};
use super::step::{Step, Work};
use crate::client::Cluster;
use crate::commands::access::require_version;
use crate::commands::backup::{policy, repository, retention};
use crate::commands::pool;
use crate::exit::Failure;
use crate::output::escape;
use crate::parse::{self, NameError, SizeError, TimeError};

const KIND: &str = "backup policy";
/// A fixed default, rather than this machine's time zone, so that a file means the same wherever it is applied.
const DEFAULT_TIME_ZONE: &str = "UTC";

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct PolicyEntry {
    pub name: String,
    state: Presence,
    repository: String,
    vms: BTreeSet<String>,
    tags: BTreeSet<String>,
    pools: BTreeSet<String>,
    all_vms: bool,
    schedule: String,
    time_zone: Option<String>,
    keep: Keep,
    bandwidth: Option<String>,
    verify_schedule: String,
    together: bool,
    no_freeze: bool,
    copy_to: String,
    copy_keep: Option<Keep>,
    test_schedule: String,
    agent_wait: Option<String>,
}

#[derive(Deserialize, Default, Clone, Copy)]
#[serde(deny_unknown_fields, default)]
struct Keep {
    last: u32,
    hourly: u32,
    daily: u32,
    weekly: u32,
    monthly: u32,
}

/// Why an entry does not describe a policy.
#[derive(Debug, thiserror::Error)]
enum EntryError {
    #[error("give `schedule`, and `vms`, `tags`, `pools` or `all_vms`")]
    Incomplete,
    #[error("`all_vms` covers every VM; leave out `vms`, `tags` and `pools`")]
    MoreThanAll,
    #[error("`{key}` needs `{needed}`")]
    KeyNeeded { key: &'static str, needed: &'static str },
    #[error(transparent)]
    Tag(#[from] NameError),
    #[error(transparent)]
    TimeZone(#[from] TimeError),
    #[error(transparent)]
    Bandwidth(#[from] SizeError),
    #[error(transparent)]
    AgentWait(#[from] DurationError),
}

/// A note for each policy that names no time zone, because the default differs from that of `bell backup policy set`.
pub fn time_zone_notes(wanted: &Wanted) -> Vec<String> {
    let note = |entry: &PolicyEntry| {
        let name = escape(&entry.name);
        format!(
            "{KIND} {name}: the schedule uses {DEFAULT_TIME_ZONE}; set `time_zone` for another zone"
        )
    };
    let present = wanted.policies.iter().filter(|it| it.state == Presence::Present);
    present.filter(|it| it.time_zone.is_none()).map(note).collect()
}

/// A warning for each VM that a policy names although the file deletes it. Release 0.3 applied such a file, so it is not
/// refused.
pub fn absent_vm_warnings(wanted: &Wanted) -> Vec<String> {
    let mut warnings = Vec::new();
    for entry in &wanted.policies {
        for vm in &wanted.absent_vms {
            if entry.state == Presence::Present && entry.vms.contains(vm) {
                let name = &entry.name;
                warnings.push(format!(
                    "{KIND} {name} cannot back up VM {vm}, which the file declares absent; remove it from `vms`"
                ));
            }
        }
    }
    warnings
}

pub async fn plan(cluster: &Cluster, wanted: &Wanted) -> Result<Vec<Step>, Failure> {
    let entries = &wanted.policies;
    let vms = BTreeSet::from_iter(wanted.vms.iter().map(|(vm, _)| &vm.spec.name));
    if entries.is_empty() {
        return Ok(Vec::new());
    }
    let are_used = entries.iter().any(|it| !it.copy_to.is_empty() || !it.test_schedule.is_empty());
    require_version(cluster, 3, "copies and restore tests", are_used).await?;
    let is_wide = entries.iter().any(|it| it.all_vms || !it.pools.is_empty());
    require_version(cluster, 4, "`all_vms` and `pools`", is_wide).await?;
    check_pools(cluster, entries).await?;
    let existing = policy::all(cluster).await?;
    let repositories = if are_used { repository::all(cluster).await? } else { Vec::new() };
    let mut steps = Vec::new();
    for entry in entries {
        let is_target =
            |it: &v1::Repository| it.name == entry.copy_to && it.name != entry.repository;
        if entry.state == Presence::Present
            && !entry.copy_to.is_empty()
            && !repositories.iter().any(is_target)
        {
            let reason = "`copy_to` must name another repository of `bell backup repo list`";
            return Err(about(KIND, &entry.name, Failure::usage(reason)));
        }
        let existing = existing.iter().find(|policy| policy.name == entry.name);
        let step = step(entry, existing, &vms);
        steps.extend(
            step.map_err(|error| about(KIND, &entry.name, Failure::usage(error.to_string())))?,
        );
    }
    Ok(steps)
}

async fn check_pools(cluster: &Cluster, entries: &[PolicyEntry]) -> Result<(), Failure> {
    for entry in entries.iter().filter(|it| it.state == Presence::Present) {
        for name in &entry.pools {
            pool::get(cluster, name).await.map_err(|failure| about(KIND, &entry.name, failure))?;
        }
    }
    Ok(())
}

/// The step that makes a backup policy match `entry`, if one is needed. `vms` are the names of the VMs in the applied
/// file.
fn step(
    entry: &PolicyEntry,
    existing: Option<&v1::BackupPolicy>,
    vms: &BTreeSet<&String>,
) -> Result<Option<Step>, EntryError> {
    let step = |verb, work| Step::new(verb, KIND, &entry.name, work);
    if entry.state == Presence::Absent {
        return Ok(existing.map(|_| step("delete", Work::DeletePolicy)));
    }
    check_keys(entry)?;
    let is = existing.cloned().unwrap_or_default();
    let retention = |Keep { last, hourly, daily, weekly, monthly }| v1::Retention {
        last,
        hourly,
        daily,
        weekly,
        monthly,
    };
    let copy_keep = if entry.copy_to.is_empty() {
        None
    } else {
        Some(retention(entry.copy_keep.unwrap_or_default()))
    };
    let wanted = v1::BackupPolicy {
        name: entry.name.clone(),
        repository: if entry.repository.is_empty() { &is.repository } else { &entry.repository }
            .clone(),
        vms: entry.vms.iter().cloned().collect(),
        tags: entry.tags.iter().map(|tag| parse::tag_filter(tag)).collect::<Result<_, _>>()?,
        pools: entry.pools.iter().cloned().collect(),
        all_vms: entry.all_vms,
        schedule: entry.schedule.clone(),
        time_zone: parse::time_zone(entry.time_zone.as_deref().unwrap_or(DEFAULT_TIME_ZONE))?,
        keep: Some(retention(entry.keep)),
        bytes_per_s: entry.bandwidth.as_deref().map_or(Ok(0), parse::bytes_per_s)?,
        verify_schedule: entry.verify_schedule.clone(),
        together: entry.together,
        no_freeze: entry.no_freeze,
        copy_to: entry.copy_to.clone(),
        copy_keep,
        test_schedule: entry.test_schedule.clone(),
        test_wait_s: entry.agent_wait.as_deref().map_or(Ok(0), parse::whole_seconds)?,
        ..is.clone()
    };
    // The policy may still list the name of a deleted VM. If the applied file creates a new VM of that name, the policy
    // does not cover the new VM until the policy is set again.
    let mut differences = Differences::default();
    for vm in &entry.vms {
        if vms.contains(vm) && is.vms.contains(vm) && !is.covered.contains(vm) {
            differences.0.push(format!("cover the new VM {vm}"));
        }
    }
    Ok(match existing {
        None => {
            let details = [format!("{} ({})", wanted.schedule, wanted.time_zone)];
            Some(step("create", Work::SetPolicy(wanted.into())).with(details))
        }
        Some(is) if *is != wanted || !differences.0.is_empty() => {
            compare_fields(is, &wanted, &mut differences);
            let details =
                differences.0.iter().map(|it| it.replace("test_wait_s:", "agent_wait (s):"));
            let pruning = retention::warning(is, &wanted);
            Some(Step { pruning, ..step("change", Work::SetPolicy(wanted.into())).with(details) })
        }
        Some(_) => None,
    })
}

fn check_keys(entry: &PolicyEntry) -> Result<(), EntryError> {
    let has_selectors = !(entry.vms.is_empty() && entry.tags.is_empty() && entry.pools.is_empty());
    if entry.schedule.is_empty() || !(has_selectors || entry.all_vms) {
        return Err(EntryError::Incomplete);
    }
    if entry.all_vms && has_selectors {
        return Err(EntryError::MoreThanAll);
    }
    if entry.copy_keep.is_some() && entry.copy_to.is_empty() {
        return Err(EntryError::KeyNeeded { key: "copy_keep", needed: "copy_to" });
    }
    if entry.agent_wait.is_some() && entry.test_schedule.is_empty() {
        return Err(EntryError::KeyNeeded { key: "agent_wait", needed: "test_schedule" });
    }
    Ok(())
}

fn compare_fields(is: &v1::BackupPolicy, wanted: &v1::BackupPolicy, differences: &mut Differences) {
    let old = bellwether_schema::to_json(is);
    let new = bellwether_schema::to_json(wanted);
    for (key, value) in new.as_object().into_iter().flatten() {
        differences.shown_as(key, &old[key], value, |it| match it.as_str() {
            Some(text) => text.to_owned(),
            None => it.to_string(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::super::file::from_text;
    use super::absent_vm_warnings;

    #[test]
    fn a_policy_that_names_an_absent_vm_gets_a_warning() {
        let warnings = |policy: &str| {
            let text = format!(
                "[[vms]]\nname = 's'\nstate = 'absent'\n[[backup_policies]]\nname = 'p'\n{policy}"
            );
            absent_vm_warnings(&from_text(&text).unwrap())
        };
        assert!(warnings("vms = ['s', 't']")[0].contains("policy p cannot back up VM s"));
        assert!(warnings("vms = ['t']").is_empty());
        assert!(warnings("vms = ['s']\nstate = 'absent'").is_empty());
    }
}
