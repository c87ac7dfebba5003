//! `bell backup` against a mock controller.

mod mock;
mod reading;
mod secrets;
mod tasks;

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use bellwether_proto::v1::*;
use rustix::process::{Pid, Signal, kill_process};
use tonic::Status;

use crate::support::Ran;
use crate::terminal::Terminal;

const ID: &str = "5f1c9a0e7b3d2c48";
/// 2026-03-01 13:33:20.123 UTC.
const AT_MS: u64 = 1_772_372_000_123;
const DISK_BYTES: usize = 6 << 20;

/// The test disk's contents: data at both ends, and zeros between them.
fn disk() -> Vec<u8> {
    let mut disk = vec![0; DISK_BYTES];
    for start in [0, (2 << 20) - 100, DISK_BYTES - 5000] {
        (start..start + 5000).for_each(|at| disk[at] = (at % 251) as u8 + 1);
    }
    disk
}

fn specification() -> BackedUpVm {
    let disk =
        Disk { path: "/m/web".into(), format: "raw".into(), slot: Some(0), ..Default::default() };
    let spec = VmSpec {
        name: "web".into(),
        vcpus: 2,
        memory_mib: 512,
        disks: vec![disk],
        nics: vec![Nic { bridge: "br0".into(), ..Default::default() }],
        possible_owners: vec![7],
        ..Default::default()
    };
    BackedUpVm {
        spec: Some(spec),
        rules: Some(VmRules { restarts_max: 3, restarts_period_s: 600, ..Default::default() }),
        networks: vec![NicNetwork { mac: "02:00:00:00:00:01".into(), ..Default::default() }],
        disks: vec![BackedUpDisk { file: "disk-0".into(), ..Default::default() }],
        ..Default::default()
    }
}

fn backup(repository: &str, at_ms: u64) -> Backup {
    let file = BackupFile { name: "disk-0".into(), bytes: DISK_BYTES as u64, ..Default::default() };
    Backup {
        id: ID.into(),
        vm: "web".into(),
        at_ms,
        consistency: "crash".into(),
        files: vec![file],
        repository: repository.into(),
        ..Default::default()
    }
}

/// A VM whose ID equals its name.
fn vm(name: &str, tags: &[&str]) -> Vm {
    let spec = Some(VmSpec { name: name.into(), ..Default::default() });
    let tags = tags.iter().map(|tag| ((*tag).to_owned(), String::new())).collect();
    Vm { id: name.into(), spec, tags, ..Default::default() }
}

fn step(step: &str) -> BackupProgress {
    BackupProgress { step: step.into(), bytes: 1, total_bytes: 2, ..Default::default() }
}

fn done(backups: Vec<Backup>) -> BackupProgress {
    BackupProgress { done: true, backup_count: backups.len() as u64, backups, ..Default::default() }
}

#[track_caller]
fn expect(ran: &Ran, code: i32, text: &str) {
    let has_text = ran.stdout.contains(text) || ran.stderr.contains(text);
    assert!(ran.code == code && has_text, "expected {code} and `{text}`: {ran:?}");
}

/// Starts a command, and waits for a text on its standard error.
fn start(mut command: Command, text: &str) -> Child {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.as_mut().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains(text)), "no `{text}`");
    child
}

fn interrupt(child: Child) -> Ran {
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    child.wait_with_output().unwrap().into()
}

#[test]
fn named_and_tagged_vms_are_backed_up_as_one_group() {
    let (lab, state) = mock::serve();
    let unfrozen =
        Backup { consistency_note: "it has no guest agent".into(), ..backup("nas", AT_MS) };
    state.lock().vms = vec![vm("db", &["shop"]), vm("mail", &[]), vm("web", &["shop"])];
    state.lock().progress = vec![Ok(step("backing up")), Ok(done(vec![unfrozen]))];
    let ran = lab.bell("backup create web --tag shop --bandwidth 50M --compare");
    for text in [ID, "backing up: 50 %", "VM web was not frozen: it has no guest agent"] {
        expect(&ran, 0, text);
    }
    let request: CreateBackupRequest = state.lock().last();
    let vms = vec!["web".into(), "db".into()];
    assert_eq!(
        request,
        CreateBackupRequest {
            vms,
            bytes_per_s: 50 << 20,
            compare: true,
            keep_running: true,
            ..Default::default()
        }
    );
    assert_eq!(lab.bell("backup create web -o json").json()["backups"][0]["at_ms"], AT_MS);
    expect(&lab.bell("backup create web --tag none"), 3, "no VM matches --tag none");
}

#[test]
fn a_backup_can_be_cancelled_detached_or_lost() {
    let (lab, state) = mock::serve();
    state.lock().vms = vec![vm("web", &[])];
    state.lock().progress = vec![Ok(step("backing up"))];
    expect(&interrupt(start(lab.command("backup create web"), "backing up")), 1, "cancelled");
    state.lock().ends = true;
    expect(&lab.bell("backup create web"), 6, "outcome unknown");
    expect(&lab.bell("backup create web --no-wait"), 0, "has begun");
    let request: CreateBackupRequest = state.lock().last();
    assert!(request.detach && !request.keep_running);
}

#[test]
fn every_listed_time_selects_its_backup() {
    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";
    // Two backups in one second, and one at each occurrence of 02:30 on the day on which the clocks go back.
    let times = [AT_MS - 5000, AT_MS, AT_MS + 400, 1_792_888_200_500, 1_792_891_800_500];
    let (lab, state) = mock::serve();
    state.lock().backups = times.map(|at_ms| backup("nas", at_ms)).into();
    state.lock().progress = vec![Ok(done(vec![]))];
    let list = Ran::from(lab.command("backup list --repo nas").env("TZ", BERLIN).output().unwrap());
    assert_eq!(list.stdout.lines().count(), 1 + times.len(), "{list:?}");
    for (line, at_ms) in list.stdout.lines().skip(1).zip(times) {
        let printed = line.split_whitespace().collect::<Vec<_>>()[2..4].join(" ");
        let mut restore = lab.command("backup restore web --at");
        assert!(
            restore.arg(&printed).env("TZ", BERLIN).output().unwrap().status.success(),
            "{printed}"
        );
        let limit = state.lock().last::<RestoreBackupRequest>().choice.unwrap().at_ms;
        assert_eq!(times.into_iter().rfind(|it| *it <= limit), Some(at_ms), "{printed}");
    }
}

#[test]
fn a_repository_that_is_offline_does_not_hide_the_others() {
    let (lab, state) = mock::serve();
    state.lock().repositories = vec!["a", "offline", "z"];
    state.lock().backups = vec![backup("a", AT_MS), backup("z", AT_MS - 1)];
    let ran = lab.bell("backup list -o json");
    expect(&ran, 1, "cannot list the backups in offline: it is not mounted");
    assert_eq!([&ran.json()[0]["repository"], &ran.json()[1]["repository"]], ["z", "a"]);
    expect(&lab.bell(&format!("backup show {ID}")), 0, "disk-0, 6 MiB");
    expect(&lab.bell("backup show 0000000000000000 --repo a"), 3, "there is no backup");
}

#[test]
fn verify_names_the_damaged_backups_and_fails() {
    let (lab, state) = mock::serve();
    let mut result = done(vec![backup("nas", AT_MS)]);
    state.lock().progress = vec![Ok(result.clone())];
    expect(&lab.bell("backup verify"), 0, "1 backup verified");
    result.damaged =
        vec![BackupDamage { id: ID.into(), problem: "bad pack".into(), ..Default::default() }];
    state.lock().progress = vec![Ok(result)];
    expect(&lab.bell("backup verify"), 1, ID);
    let ran = lab.bell("backup verify -o json");
    assert_eq!((ran.code, &ran.json()["damaged"][0]["problem"]), (1, &"bad pack".into()));
}

#[test]
fn a_restore_continues_after_ctrl_c_once_its_vm_exists() {
    let (lab, state) = mock::serve();
    let started = BackupProgress { vm_id: "42".into(), ..step("starting") };
    state.lock().progress = vec![Ok(started)];
    let instant = "backup restore web --latest --as copy --start";
    assert_eq!(lab.bell(&format!("{instant} --no-wait -o json")).json()["vm_id"], "42");
    expect(
        &interrupt(start(lab.command(instant), "in the background")),
        6,
        "the restore continues",
    );
    let copy_first = format!("{instant} --copy-first --no-wait");
    expect(&lab.bell(&copy_first), 0, "is starting");
    state.lock().progress = vec![Ok(step("restoring"))];
    expect(&interrupt(start(lab.command(&copy_first), "restoring")), 1, "cancelled");
    state.lock().progress = vec![Err(Status::already_exists("VM web exists"))];
    expect(&lab.bell("backup restore web --latest"), 4, "cannot restore web: VM web exists");
    expect(&lab.bell("backup restore web"), 2, "--latest");
}

#[test]
fn deleting_needs_confirmation_and_pruning_a_retention() {
    let (lab, state) = mock::serve();
    state.lock().progress = vec![Ok(done(vec![backup("nas", AT_MS)]))];
    expect(&lab.bell(&format!("backup delete {ID} --repo nas")), 2, "--repo nas --yes");
    assert!(state.lock().requests::<BackupChoice>().is_empty());
    expect(&lab.bell(&format!("backup delete {ID} --yes")), 0, "deleted");
    expect(&lab.bell("backup prune"), 0, "no backup is deleted");
    expect(&lab.bell("backup prune web --keep-daily 7 --dry-run"), 0, "1 backup would be deleted");
    let request: PruneBackupsRequest = state.lock().last();
    assert_eq!(request.keep, Some(Retention { daily: 7, ..Default::default() }));
    assert_eq!((request.dry_run, request.time_zone.as_str()), (true, "UTC"));
    expect(&lab.bell("backup prune --release-pins-of gone"), 0, "deleted");
    assert_eq!(state.lock().last::<PruneBackupsRequest>().release_pins_of, "gone");
}

#[test]
fn a_policy_takes_the_time_zone_of_this_machine() {
    let (lab, state) = mock::serve();
    let line = "backup policy add nightly --vm a b --tag t --schedule @daily --keep-last 3";
    let ran = Ran::from(lab.command(line).env("TZ", "Europe/Berlin").output().unwrap());
    expect(&ran, 0, "covers no VM");
    assert!(ran.stderr.contains("this machine's time zone, Europe/Berlin"), "{ran:?}");
    let policy: BackupPolicy = state.lock().last();
    assert_eq!((policy.time_zone.as_str(), policy.vms.len()), ("Europe/Berlin", 2));
    state.lock().policies = vec![BackupPolicy { last_error: "full".into(), ..policy }];
    expect(&lab.bell("backup policy list"), 0, "the last run failed: full");
    assert_eq!(lab.bell("backup policy show nightly -o json").json()["keep"]["last"], 3);
    expect(&lab.bell("backup policy show other"), 3, "policy list");
    expect(&lab.bell(&format!("{line} --time-zone Mars/Base")), 2, "not a time zone");
    let given = lab.bell(&format!("{line} --time-zone UTC"));
    assert!(given.code == 0 && !given.stderr.contains("time zone"), "{given:?}");
    assert!(!ran.stderr.contains("TZ"), "{ran:?}");
    let unknown = Ran::from(lab.command(line).env("TZ", "Mars/Base").output().unwrap());
    expect(&unknown, 0, "TZ is `Mars/Base`, which is not a known time zone, so UTC is used");
    assert!(!unknown.stderr.contains("this machine's time zone"), "{unknown:?}");
    assert_eq!(state.lock().last::<BackupPolicy>().time_zone, "UTC");
}

#[test]
#[ignore = "needs the right to mount"]
fn utc_needs_no_time_zone_database() {
    const HIDE: &str = "mount -t tmpfs none /usr/share/zoneinfo && exec \"$@\"";
    let (lab, state) = mock::serve();
    let set = |zone: &str| {
        let bell = lab
            .command(&format!("backup policy set p --vm a --schedule @daily --time-zone {zone}"));
        let mut hidden = std::process::Command::new("unshare");
        hidden.args(["--mount", "sh", "-c", HIDE, "sh"]);
        hidden.arg(bell.get_program()).args(bell.get_args());
        hidden.envs(bell.get_envs().filter_map(|(name, value)| Some((name, value?))));
        Ran::from(hidden.env_remove("TZDIR").output().unwrap())
    };
    expect(&set("Europe/Berlin"), 2, "tzdata");
    assert_eq!(set("utc").code, 0);
    assert_eq!(state.lock().last::<BackupPolicy>().time_zone, "UTC");
}

#[test]
fn a_policy_that_would_keep_less_warns_and_asks_on_a_terminal() {
    let (lab, state) = mock::serve();
    let set = "backup policy set nightly --vm a --schedule @daily --time-zone UTC";
    let created = lab.bell(&format!("{set} --keep-daily 7 --keep-monthly 12"));
    assert!(created.code == 0 && !created.stderr.contains("fewer"), "{created:?}");
    let old: BackupPolicy = state.lock().last();
    state.lock().policies = vec![old.clone()];
    let file = lab.file(
        "site.toml",
        "[[backup_policies]]\nname = 'nightly'\nvms = ['a']\nschedule = '@daily'\nkeep = { daily = 14 }\n",
    );
    let lines = [format!("{set} --keep-daily 14"), format!("apply -f {file}")];
    for line in &lines {
        let mut terminal = Terminal::new();
        let mut bell = terminal.start(&lab, line);
        terminal.expect("[y/N]");
        terminal.type_keys(b"n\n");
        assert_eq!(bell.wait().unwrap().code(), Some(2), "{line}");
        assert_eq!(state.lock().last::<BackupPolicy>(), old, "{line}");
    }
    for line in &lines {
        expect(&lab.bell(line), 0, "monthly 0 instead of 12");
        assert_eq!(state.lock().last::<BackupPolicy>().keep.unwrap().daily, 14);
        let terminal = Terminal::new();
        assert!(terminal.start(&lab, &format!("{line} --yes")).wait().unwrap().success());
    }
}

#[test]
fn apply_notes_that_a_schedule_without_a_time_zone_uses_utc() {
    let (lab, _state) = mock::serve();
    let policy = |name: &str, rest: &str| {
        format!("[[backup_policies]]\nname = '{name}'\nvms = ['a']\nschedule = '@daily'\n{rest}\n")
    };
    let policies = [
        policy("plain", ""),
        policy("zoned", "time_zone = 'UTC'"),
        policy("gone", "state = 'absent'"),
    ];
    let file = lab.file("site.toml", policies.concat());
    let ran = lab.bell(&format!("apply -f {file} --dry-run -o json"));
    expect(&ran, 0, "backup policy plain: the schedule uses UTC");
    assert_eq!(ran.stderr.matches("the schedule uses").count(), 1, "{ran:?}");
    assert_eq!(ran.json()["changes"][0]["name"], "plain");
}

#[test]
fn an_empty_task_list_suggests_all_only_if_it_was_not_given() {
    let (lab, _state) = mock::serve();
    expect(&lab.bell("task list"), 0, "--all");
    let all = lab.bell("task list --all");
    assert_eq!((all.code, all.stderr.as_str()), (0, "no tasks yet\n"));
}

#[test]
fn backup_status_highlights_vms_without_a_backup() {
    let (lab, state) = mock::serve();
    let status =
        |vm: &str, last_at_ms| VmBackupStatus { vm: vm.into(), last_at_ms, ..Default::default() };
    state.lock().status.vms = vec![status("db", 1000), status("web", 0)];
    let ran = lab.bell("backup status");
    expect(&ran, 0, "VMs without a backup (1 of 2): web");
    assert!(ran.stdout.lines().nth(1).unwrap().starts_with("web  NEVER"), "{ran:?}");
    let db = Vm { last_backup_ms: 1000, restoring_backup: ID.into(), ..vm("db", &[]) };
    state.lock().vms = vec![db];
    expect(&lab.bell("vm show db"), 0, " d ago (1970-01-01 00:00:01");
    expect(&lab.bell("vm show db"), 0, &format!("being filled from backup {ID}"));
    assert_eq!(lab.bell("vm show db -o json").json()["last_backup_ms"], 1000);
}
