//! Lists the tests that need KVM for a lab host, which reads their programs from this machine.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use crate::cluster::build_guest;
use crate::command::{Profile, output, root};
use crate::prerequisites::{self, Prerequisite};
use crate::sim;
use crate::suite::{self, WITH_SERVERS};

/// Which of the tests that need KVM run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The tests that start VMs without a cluster. They run in real time.
    Vms,
    /// The clusters of processes, built with this profile. Their timeouts hold only if the host's clock counts
    /// instructions.
    Clusters(Profile),
    /// No tests: the host of `Clusters` runs another command.
    None,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Selection {
    /// This includes the tests with prerequisites, because an emulated host meets them all.
    Runnable,
    /// The tests that need a real KVM.
    RealKvm,
    /// The tests that need a kernel with VLAN filtering.
    Vlans,
}

/// The modules that do not run, and why.
const SKIPPED: [(&str, &str); 3] = [
    ("fencing", "emulated hosts are too slow for its leases"),
    ("browser", "emulated hosts are too slow for Chromium"),
    ("host_networks", "its tests need no KVM, and run on this machine"),
];

/// The most tests that are timed, reported and retried together.
const BATCH_TESTS_MAX: usize = 8;

/// Writes the list of a host's tests, and returns its path. The list has the tests in `names`, or all if `names`
/// is empty.
pub fn list(place: &Path, kind: Kind, names: &[&str]) -> Result<PathBuf> {
    build_guest()?;
    let path = env::var("PATH").context("read PATH")?;
    let mut environment = vec![format!("PATH={path}")];
    let (selection, names) = match names {
        ["--real-kvm", rest @ ..] => (Selection::RealKvm, rest),
        ["--vlans", rest @ ..] => (Selection::Vlans, rest),
        _ => (Selection::Runnable, names),
    };
    let (clock, modules) = match kind {
        Kind::Vms if selection == Selection::Vlans => {
            let modules = modules_of(&build(&["crates/networking/tap"], "lib")?, selection)?;
            ensure!(!modules.is_empty(), "no test of taps needs VLAN filtering");
            ("real", modules)
        }
        Kind::Vms => {
            ("real", modules_of(&build(&["hypervisor", "node-agent"], "test")?, selection)?)
        }
        Kind::None => ("instructions", Vec::new()),
        Kind::Clusters(profile) => {
            environment.push(format!("BELLWETHER_BIN_DIR={}", profile.directory().display()));
            let modules = modules_of(&build(&["tests/cluster"], "test")?, selection)?;
            ("instructions", one_by_one(&modules))
        }
    };
    let suite = json!({
        "clock": clock,
        // The second is where cargo lets tests write: CARGO_TARGET_TMPDIR.
        "scratch": [PathBuf::from("/tmp"), sim::target()?.join("tmp")],
        "environment": environment,
        "programs": in_batches(named(modules, names)?),
    });
    let list = place.join("tests.json");
    fs::write(&list, serde_json::to_vec(&suite)?)?;
    Ok(list)
}

/// Gives each test an entry of its own, because the lab's time limit applies to an entry. Leaves out the tests against
/// real servers.
fn one_by_one(modules: &[Value]) -> Vec<Value> {
    let mut entries = Vec::new();
    for module in modules {
        let tests = module["tests"].as_array().into_iter().flatten().filter_map(Value::as_str);
        for test in tests.filter(|test| !test.contains(WITH_SERVERS)) {
            let mut entry = module.clone();
            (entry["name"], entry["tests"]) = (json!(test), json!([test]));
            entries.push(entry);
        }
    }
    entries
}

/// Splits the large modules, so that they show progress and a retry repeats little.
fn in_batches(modules: Vec<Value>) -> Vec<Value> {
    let mut entries = Vec::new();
    for module in modules {
        let tests = module["tests"].as_array().cloned().unwrap_or_default();
        let count = tests.len().div_ceil(BATCH_TESTS_MAX);
        for (index, batch) in tests.chunks(BATCH_TESTS_MAX).enumerate() {
            let mut entry = module.clone();
            entry["tests"] = json!(batch);
            if count > 1 {
                let name = module["name"].as_str().unwrap_or_default();
                entry["name"] = json!(format!("{name} {}/{count}", index + 1));
            }
            entries.push(entry);
        }
    }
    entries
}

/// Selects the modules or tests with these names, which must all exist, or all if there are no names. `--share I/N`
/// selects every Nth entry, beginning with the Ith.
fn named(mut modules: Vec<Value>, names: &[&str]) -> Result<Vec<Value>> {
    if let ["--share", share] = names {
        let numbers = share.split_once('/').and_then(|(i, n)| i.parse().ok().zip(n.parse().ok()));
        let (first, step): (usize, usize) = numbers
            .filter(|(first, step)| (1..=*step).contains(first))
            .with_context(|| format!("`{share}` is not a share; write one like 2/4"))?;
        return Ok(modules.into_iter().skip(first - 1).step_by(step).collect());
    }
    let module_of = |entry: &Value| entry["name"].as_str()?.split("::").next().map(str::to_owned);
    let is_named = |entry: &Value, name: &str| {
        entry["name"] == name || module_of(entry).is_some_and(|module| module == name)
    };
    if let Some(unknown) = names.iter().find(|name| !modules.iter().any(|it| is_named(it, name))) {
        let mut known: Vec<String> = modules.iter().filter_map(module_of).collect();
        known.dedup();
        bail!("there are no tests named `{unknown}`; available: {}", known.join(", "));
    }
    modules.retain(|entry| names.is_empty() || names.iter().any(|name| is_named(entry, name)));
    Ok(modules)
}

/// Lists the programs' tests by module.
fn modules_of(programs: &[Value], selection: Selection) -> Result<Vec<Value>> {
    let marked = prerequisites::tests()?;
    let mut modules = Vec::new();
    for program in programs {
        let list = |more: &[&str]| {
            output(Command::new(text(program, "path")?).args(["--list"]).args(more))
        };
        let (all, ignored) = (list(&[])?, list(&["--ignored"])?);
        let is_run = |test: &&str| {
            let needs = prerequisites::needs_of(&marked, test);
            match selection {
                Selection::Runnable => needs.is_some() || !listed(&ignored).any(|it| it == *test),
                Selection::RealKvm => needs.is_some_and(Prerequisite::is_real_kvm),
                Selection::Vlans => needs.is_some_and(Prerequisite::is_vlan_filtering),
            }
        };
        modules.extend(by_module(program, listed(&all).filter(is_run))?);
    }
    for (name, reason) in SKIPPED {
        if modules.extract_if(.., |module| module["name"] == name).count() > 0 {
            eprintln!("SKIPPED {name}: {reason}");
        }
    }
    Ok(modules)
}

/// The names in the output of a test program's `--list`.
fn listed(list: &str) -> impl Iterator<Item = &str> {
    list.lines().filter_map(|line| line.strip_suffix(": test"))
}

/// Groups a program's tests by module. Tests outside any module are grouped under the program's name.
fn by_module<'a>(program: &'a Value, tests: impl Iterator<Item = &'a str>) -> Result<Vec<Value>> {
    let own_name = text(program, "name")?;
    let mut modules = BTreeMap::<&str, Vec<&str>>::new();
    for test in tests {
        let module = test.split_once("::").map_or(own_name, |(module, _)| module);
        modules.entry(module).or_default().push(test);
    }
    let (path, directory) = (&program["path"], &program["directory"]);
    let describe = |(name, tests)| json!({ "name": name, "path": path, "directory": directory, "tests": tests });
    Ok(modules.into_iter().map(describe).collect())
}

/// Builds the tests, and returns where cargo put those of the packages in these directories. `target_kind` is `test`
/// for integration tests, and `lib` for unit tests.
fn build(packages: &[&str], target_kind: &str) -> Result<Vec<Value>> {
    let messages = output(suite::build_command().arg("--message-format=json"))?;
    let directories: Vec<PathBuf> = packages.iter().map(|name| root().join(name)).collect();
    let programs: Vec<Value> =
        messages.lines().filter_map(|line| test_program(line, &directories, target_kind)).collect();
    if programs.is_empty() { bail!("cargo reported no test program") } else { Ok(programs) }
}

/// Parses a line of cargo's output, if it describes a test program of one of these packages.
fn test_program(line: &str, packages: &[PathBuf], target_kind: &str) -> Option<Value> {
    let message: Value = serde_json::from_str(line).ok()?;
    let path = message["executable"].as_str()?;
    let directory = Path::new(message["manifest_path"].as_str()?).parent()?;
    let is_test =
        message["target"]["kind"][0] == target_kind && packages.iter().any(|it| it == directory);
    is_test
        .then(|| json!({ "name": message["target"]["name"], "path": path, "directory": directory }))
}

fn text<'a>(program: &'a Value, key: &str) -> Result<&'a str> {
    program[key].as_str().with_context(|| format!("a test program without `{key}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_named_modules_are_run() {
        let programs = || vec![json!({ "name": "boot" }), json!({ "name": "plug" })];
        assert_eq!(named(programs(), &["plug"]).unwrap(), [json!({ "name": "plug" })]);
        assert_eq!(named(programs(), &[]).unwrap().len(), 2);
        let unknown = named(programs(), &["plug", "blug"]).unwrap_err().to_string();
        assert!(unknown.contains("`blug`") && unknown.contains("boot, plug"), "{unknown}");
    }

    #[test]
    fn cluster_tests_run_one_by_one_and_are_chosen_by_module_or_name() {
        let module = json!({ "name": "dr", "tests": ["dr::a", "dr::b", "dr::with_servers_c"] });
        let chosen = |name| {
            let entries = named(one_by_one(std::slice::from_ref(&module)), &[name]).unwrap();
            Value::from_iter(entries.iter().map(|it| it["tests"].clone()))
        };
        assert_eq!(chosen("dr"), json!([["dr::a"], ["dr::b"]]));
        assert_eq!(chosen("dr::b"), json!([["dr::b"]]));
    }

    #[test]
    fn share_option_partitions_the_test_modules() {
        let share = |text| named(vec![json!(1), json!(2), json!(3)], &["--share", text]);
        assert_eq!(share("1/2").unwrap(), [json!(1), json!(3)]);
        assert_eq!(share("2/2").unwrap(), [json!(2)]);
        assert!(["0/2", "3/2", "1/0", "half"].into_iter().all(|text| share(text).is_err()));
    }

    #[test]
    fn the_tests_of_a_program_are_grouped_by_module() {
        let program = json!({ "name": "vmm", "path": "/p", "directory": "/d" });
        let list = "boot::a: test\nalone: test\nboot::deep::b: test\n\n3 tests, 0 benchmarks\n";
        let modules = by_module(&program, listed(list)).unwrap();
        let found: Vec<_> = modules.iter().map(|it| json!([it["name"], it["tests"]])).collect();
        assert_eq!(
            found,
            [json!(["boot", ["boot::a", "boot::deep::b"]]), json!(["vmm", ["alone"]])]
        );
    }

    #[test]
    fn only_test_programs_are_taken_from_cargo_output() {
        let line = |kind: &str| {
            format!(
                r#"{{"reason":"compiler-artifact","manifest_path":"/w/hypervisor/Cargo.toml","target":{{"kind":["{kind}"],"name":"boot"}},"executable":"/w/target/debug/deps/boot-1"}}"#
            )
        };
        let packages = [PathBuf::from("/w/hypervisor")];
        let found = test_program(&line("test"), &packages, "test").unwrap();
        assert_eq!(found["directory"], "/w/hypervisor");
        assert_eq!(found["path"], "/w/target/debug/deps/boot-1");
        assert!(test_program(&line("test"), &[PathBuf::from("/w/cli")], "test").is_none());
        assert!(test_program(&line("bin"), &packages, "test").is_none());
        assert!(test_program("warning: something", &packages, "test").is_none());
    }
}
