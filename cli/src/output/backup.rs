//! Renders backups, repositories and policies.

use std::collections::BTreeMap;

use bellwether_proto::v1;
use bellwether_types::size::describe;

use super::escape;
use super::table::{Sheet, Table, or_dash};
use super::time::{ago, coarse, duration_us, local, local_exact};

/// The table of backups. Times are shown precisely enough that `--at` can select each backup.
pub fn backups(backups: &[v1::Backup]) -> Table {
    let mut per_second = BTreeMap::<_, usize>::new();
    for backup in backups {
        *per_second.entry((vm_name(backup), backup.at_ms / 1000)).or_default() += 1;
    }
    let header = ["ID", "VM", "TAKEN", "CONSISTENCY", "SIZE", "ADDED", "POLICY", "REPOSITORY"];
    let mut table = Table::new(&header);
    for backup in backups {
        let mut taken =
            local_exact(backup.at_ms, per_second[&(vm_name(backup), backup.at_ms / 1000)] > 1);
        if backup.is_in_future {
            taken.push_str(" (in the future)");
        }
        table.row(vec![
            backup.id.clone(),
            vm_name(backup).clone(),
            taken,
            if backup.is_damaged { "DAMAGED".into() } else { backup.consistency.clone() },
            describe(backup.files.iter().fold(0, |sum, file| file.bytes.saturating_add(sum))),
            describe(backup.stored_bytes),
            or_dash(&backup.policy),
            backup.repository.clone(),
        ]);
    }
    table
}

/// The current name of a backup's VM. If the repository is read without a cluster, this is the name at backup time.
fn vm_name(backup: &v1::Backup) -> &String {
    if backup.vm_name.is_empty() { &backup.vm } else { &backup.vm_name }
}

pub fn backup(backup: &v1::Backup, now_ms: u64) -> String {
    let taken = format!("{} ({})", local_exact(backup.at_ms, true), ago(backup.at_ms, now_ms));
    let mut sheet = Sheet::new();
    sheet
        .add("Backup", &backup.id)
        .add("Repository", &backup.repository)
        .add("VM", vm_name(backup))
        .add("Its name then", if *vm_name(backup) == backup.vm { "" } else { &backup.vm })
        .add("VM ID", &backup.vm_id)
        .add("Taken", taken)
        .add("Consistency", with_note(&backup.consistency, &backup.consistency_note))
        .add("Damaged", if backup.is_damaged { "yes; it cannot be restored" } else { "" })
        .add("Locked until", unless_zero(backup.locked_until_ms, local))
        .add("Copy of", &backup.copy_of)
        .add("Group", &backup.group)
        .add("Policy", &backup.policy)
        .add("Read", describe(backup.read_bytes))
        .add("Added", describe(backup.stored_bytes))
        .add("Guest paused", unless_zero(backup.pause_us, duration_us))
        .add("Duration", coarse(backup.duration_ms));
    for file in &backup.files {
        let method = with_note(&file.method, &file.method_note);
        sheet.add("File", format!("{}, {}, {method}", file.name, describe(file.bytes)));
    }
    sheet.render()
}

/// The line for a new backup.
pub fn created(backup: &v1::Backup) -> String {
    let v1::Backup { id, vm, consistency, .. } = backup;
    let read = describe(backup.read_bytes);
    let added = describe(backup.stored_bytes);
    let time = coarse(backup.duration_ms);
    escape(&format!(
        "backup {id} of VM {vm} created in {time}: {read} read, {added} added, consistency {consistency}"
    )) + "\n"
}

pub fn damage(damaged: &[v1::BackupDamage]) -> Table {
    let mut table = Table::new(&["DAMAGED BACKUP", "VM", "TAKEN", "PROBLEM"]);
    for v1::BackupDamage { id, vm, at_ms, problem, .. } in damaged {
        table.row(vec![
            id.clone(),
            or_dash(vm),
            or_dash(&unless_zero(*at_ms, local)),
            problem.clone(),
        ]);
    }
    table
}

/// The table of each VM's backup status. VMs without a usable backup come first.
pub fn status(vms: &[v1::VmBackupStatus], now_ms: u64) -> Table {
    let mut table =
        Table::new(&["VM", "LAST BACKUP", "REPOSITORY", "CONSISTENCY", "POLICIES", "NOTE"]);
    let (without, with): (Vec<_>, Vec<_>) =
        vms.iter().partition(|vm| vm.last_at_ms == 0 || vm.state == "not_ready");
    for vm in without.into_iter().chain(with) {
        let note = match &vm.running {
            Some(work) if work.total_bytes == 0 => work.step.clone(),
            Some(work) => {
                format!("{}: {} of {}", work.step, describe(work.bytes), describe(work.total_bytes))
            }
            None => {
                let problem = match vm.state.as_str() {
                    "not_ready" => format!("NOT READY: {}", vm.problem),
                    "off" if vm.last_at_ms == 0 && vm.policies.is_empty() => String::new(),
                    _ => vm.problem.clone(),
                };
                let notes = [problem, failed("the last attempt", &vm.last_error)];
                Vec::from_iter(notes.into_iter().filter(|it| !it.is_empty())).join("; ")
            }
        };
        table.row(vec![
            vm.vm.clone(),
            if vm.last_at_ms == 0 { "NEVER".to_owned() } else { ago(vm.last_at_ms, now_ms) },
            or_dash(&vm.repository),
            or_dash(&vm.consistency),
            or_dash(&vm.policies.join(", ")),
            note,
        ]);
    }
    table
}

pub fn repositories(repositories: &[v1::Repository]) -> Table {
    let mut table = Table::new(&["NAME", "LOCATION", "ID", "LOCK", "HEALTH"]);
    for repository in repositories {
        let health = or_dash(&with_note(&repository.health, &repository.problem));
        table.row(vec![
            repository.name.clone(),
            place(repository),
            repository.id.clone(),
            or_dash(&lock(repository)),
            health,
        ]);
    }
    table
}

/// For how long a repository locks new backups; empty if it does not.
pub fn lock(repository: &v1::Repository) -> String {
    unless_zero(repository.location.as_ref().map_or(0, |it| it.lock_s.into()), period)
}

/// A number of seconds, as it would be typed.
pub fn period(seconds: u64) -> String {
    let mut units = [(86_400, "d"), (3_600, "h"), (60, "m")].into_iter();
    let (size, unit) = units.find(|it| seconds.is_multiple_of(it.0)).unwrap_or((1, "s"));
    format!("{}{unit}", seconds / size)
}

pub fn files(files: &[v1::GuestFile]) -> Table {
    let mut table = Table::new(&["TYPE", "SIZE", "MODIFIED", "NAME"]);
    for v1::GuestFile { name, kind, bytes, modified_ms, target } in files {
        let size = if kind == "file" { describe(*bytes) } else { "-".into() };
        let name = if target.is_empty() { name.clone() } else { format!("{name} -> {target}") };
        table.row(vec![kind.clone(), size, or_dash(&unless_zero(*modified_ms, local)), name]);
    }
    table
}

/// A repository's directory or URL.
pub fn place(repository: &v1::Repository) -> String {
    repository.location.iter().map(|it| format!("{}{}", it.path, it.s3_url)).collect()
}

pub fn policies(policies: &[v1::BackupPolicy]) -> Table {
    let header = ["NAME", "REPOSITORY", "SCHEDULE", "VMS", "KEEP", "LAST RUN", "NEXT RUN", "NOTE"];
    let mut table = Table::new(&header);
    for policy in policies {
        table.row(vec![
            policy.name.clone(),
            if policy.copy_to.is_empty() {
                policy.repository.clone()
            } else {
                format!("{} -> {}", policy.repository, policy.copy_to)
            },
            policy.schedule.clone(),
            policy.covered.len().to_string(),
            retention(policy.keep),
            or_dash(&unless_zero(policy.last_run_ms, local)),
            or_dash(&unless_zero(policy.next_run_ms, local)),
            [
                ("the last run", &policy.last_error),
                ("the last verification", &policy.last_verify_error),
                ("the last restore test", &policy.last_test_error),
            ]
            .into_iter()
            .map(|(what, error)| failed(what, error))
            .find(|it| !it.is_empty())
            .unwrap_or_default(),
        ]);
    }
    table
}

pub fn policy(policy: &v1::BackupPolicy) -> String {
    let outcome = |at_ms, is_running, error: &str| {
        let outcome = match error {
            _ if is_running => "running".into(),
            "" => "succeeded".into(),
            error => format!("failed: {error}"),
        };
        unless_zero(at_ms, |at_ms| format!("{}, {outcome}", local(at_ms)))
    };
    let mut sheet = Sheet::new();
    sheet
        .add("Policy", &policy.name)
        .add("Repository", &policy.repository)
        .add("VMs", if policy.all_vms { "all".into() } else { policy.vms.join(", ") })
        .add("Pools", policy.pools.join(", "))
        .add("Tags", policy.tags.join(", "))
        .add("Covers now", or_dash(&policy.covered.join(", ")))
        .add("Schedule", &policy.schedule)
        .add("Time zone", if policy.time_zone.is_empty() { "UTC" } else { &policy.time_zone })
        .add("Keep", retention(policy.keep))
        .add("Bandwidth", unless_zero(policy.bytes_per_s, |rate| format!("{}/s", describe(rate))))
        .add("Together", if policy.together { "all VMs at one instant" } else { "" })
        .add("Freeze", if policy.no_freeze { "no" } else { "" })
        .add("Verify", &policy.verify_schedule)
        .add("Copy to", &policy.copy_to)
        .add(
            "Keep copies",
            if policy.copy_to.is_empty() { String::new() } else { retention(policy.copy_keep) },
        )
        .add("Test restores", &policy.test_schedule)
        .add("Agent wait", unless_zero(policy.test_wait_s.into(), period))
        .add("Next run", unless_zero(policy.next_run_ms, local))
        .add("Last run", outcome(policy.last_run_ms, policy.running, &policy.last_error))
        .add(
            "Last verify",
            outcome(policy.last_verify_ms, policy.verifying, &policy.last_verify_error),
        )
        .add("Last test", outcome(policy.last_test_ms, policy.testing, &policy.last_test_error));
    sheet.render()
}

fn retention(keep: Option<v1::Retention>) -> String {
    let v1::Retention { last, hourly, daily, weekly, monthly } = keep.unwrap_or_default();
    let rules = [
        (last, "last"),
        (hourly, "hourly"),
        (daily, "daily"),
        (weekly, "weekly"),
        (monthly, "monthly"),
    ];
    let kept: Vec<_> = rules
        .iter()
        .filter(|rule| rule.0 > 0)
        .map(|(count, kind)| format!("{count} {kind}"))
        .collect();
    if kept.is_empty() { "all".to_owned() } else { kept.join(", ") }
}

fn failed(what: &str, error: &str) -> String {
    if error.is_empty() { String::new() } else { format!("{what} failed: {error}") }
}

fn with_note(text: &str, note: &str) -> String {
    if note.is_empty() { text.to_owned() } else { format!("{text} ({note})") }
}

pub(super) fn unless_zero(value: u64, show: impl FnOnce(u64) -> String) -> String {
    if value == 0 { String::new() } else { show(value) }
}
