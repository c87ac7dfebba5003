//! `bellwether-vmm selftest`, whose JSON the agent reads.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

const PROGRAM: &str = env!("CARGO_BIN_EXE_bellwether-vmm");
const HOST_CHECKS: [&str; 6] = ["kvm", "guest", "userfaultfd", "io-uring", "huge-pages", "tpm"];

pub fn selftest(directory: &Path) -> Command {
    let mut command = Command::new(PROGRAM);
    command.args(["selftest", "--json", "--dir"]).arg(directory);
    command
}

/// The verdict and the text of one check.
pub fn finding(output: &Output, name: &str) -> (String, String) {
    let check = checks(output).into_iter().find(|check| check["check"] == name).unwrap();
    (check["verdict"].as_str().unwrap().into(), check["text"].as_str().unwrap().into())
}

fn checks(output: &Output) -> Vec<Value> {
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let checks = report["checks"].as_array().unwrap().clone();
    let ok = checks.iter().all(|check| check["verdict"] != "failed");
    assert_eq!((&report["ok"], output.status.code()), (&ok.into(), Some(i32::from(!ok))));
    checks
}

fn names(output: &Output) -> Vec<String> {
    checks(output).iter().map(|check| check["check"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn several_selftests_share_a_directory_and_leave_nothing_behind() {
    let storage = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let temporary = tempfile::tempdir().unwrap();
    let start = |_| {
        let mut command = selftest(storage.path());
        command.env("TMPDIR", temporary.path()).stdout(Stdio::piped()).spawn().unwrap()
    };
    for child in [0, 1, 2].map(start) {
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(names(&output), [&HOST_CHECKS[..], &["direct-io"]].concat());
        assert_eq!(finding(&output, "guest").0, "ok");
    }
    for directory in [storage, temporary] {
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
    }
}

#[test]
fn a_missing_directory_fails_only_its_own_check() {
    let directory = tempfile::tempdir().unwrap();
    let output = selftest(&directory.path().join("missing")).output().unwrap();
    let (verdict, text) = finding(&output, "direct-io");
    assert_eq!(verdict, "failed");
    assert!(text.contains("missing") && text.contains("mounted"), "{text}");
    assert_eq!(finding(&output, "guest").0, "ok");
}

#[test]
fn a_host_without_kvm_still_gets_a_report() {
    let mut hidden = Command::new("unshare");
    hidden.args(["--map-root-user", "--mount", "sh", "-c"]);
    hidden.args(["mount -t tmpfs none /dev && exec \"$0\" selftest --json", PROGRAM]);
    let output = hidden.env_remove("LD_PRELOAD").output().unwrap();
    assert_eq!(names(&output), HOST_CHECKS);
    let (verdict, text) = finding(&output, "kvm");
    assert_eq!(verdict, "failed");
    assert!(text.contains("/dev/kvm") && text.contains("kvm_intel"), "{text}");
    assert_eq!(finding(&output, "guest").0, "failed");
}

#[test]
fn the_table_has_a_line_for_each_check() {
    let output = Command::new(PROGRAM).arg("selftest").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let table = String::from_utf8(output.stdout).unwrap();
    let names: Vec<_> = table.lines().skip(1).filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(names, HOST_CHECKS);
}
