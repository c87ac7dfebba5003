//! Builds a disk from which a lab host runs the tests that start VMs.
//!
//! ```text
//! cargo test --no-run   test programs, stripped    ->  <target>/lab-hosts/tests.ext4
//!                       files that the tests read  ->    on that disk, each at the path that it has on this machine
//!                       tools that the tests run   ->    on that disk, with their libraries, under `tools`
//!                       the tests' names           ->  <target>/lab-hosts/tests.json
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use crate::cluster::build_guest;
use crate::command::{cargo, find, output, root, run, target_dir};
use crate::{prerequisites, sim};

/// Packages whose tests start VMs without a cluster. The lab's scenarios cover clusters.
const PACKAGES: [&str; 2] = ["hypervisor", "node-agent"];
/// The test module that is skipped. Its leases last a tenth of a second, which is too short for an emulated host. The
/// lab's scenarios that use `under lease` cover leases instead.
const IN_REAL_TIME: &str = "fencing";
/// The programs that the tests of `PACKAGES` start.
const PROGRAMS: [&str; 3] = ["bellwether-vmm", "bellwether-agent", "examples/stand_in_vmm"];
const GUEST: &str = "demo/guest/target/release/bellwether-guest";
const FIRMWARE: &str = "/usr/share/seabios";
/// The tools that build images and boot loaders for the tests. The lab's hosts do not have them, so they are copied to
/// the test disk.
const TOOLS: [&str; 2] = ["qemu-img", "grub-mkimage"];
const BOOT_LOADER: &str = "/usr/lib/grub/i386-pc";
/// Free space for the tests' files. The disk image is sparse.
const FREE_SPACE_MIB: u64 = 16 << 10;

/// Builds the disk, and a list of the test modules to run. Returns the paths of both. The list has the modules in
/// `names`, or all modules if `names` is empty.
pub fn make(place: &Path, names: &[&str]) -> Result<[PathBuf; 2]> {
    build_guest()?;
    let programs = build()?;
    let modules = named(modules_of(&programs)?, names)?;
    let tree = place.join("tests");
    if tree.exists() {
        fs::remove_dir_all(&tree)?;
    }
    let stage = Stage { tree: &tree };
    for program in &programs {
        stage.strip(text(program, "path")?.as_ref())?;
    }
    for name in PROGRAMS {
        stage.strip(&target_dir(true).join(name))?;
    }
    // Copy each package's whole directory, because tests read files next to their source. Those files are all small.
    for name in PACKAGES {
        stage.copy(&root().join(name))?;
    }
    stage.copy(&root().join(GUEST))?;
    stage.copy(Path::new(FIRMWARE))?;
    let tools = Stage { tree: &tree.join("tools") };
    tools.copy(Path::new(BOOT_LOADER))?;
    TOOLS.iter().try_for_each(|name| tools.copy_tool(name))?;
    // Where cargo lets tests write: CARGO_TARGET_TMPDIR.
    let scratch = sim::target()?.join("tmp");
    for empty in [&scratch, Path::new("/tmp")] {
        fs::create_dir_all(stage.place_of(empty)?)?;
    }
    // The order matters: these directories are mounted in turn, and an earlier one may contain later ones.
    let roots = ["/tmp".into(), root(), target_dir(true), scratch, FIRMWARE.into()];
    let roots = roots.map(|path| path.display().to_string() + "\n");
    fs::write(tree.join("directories"), roots.concat())?;
    let (disk, list) = (place.join("tests.ext4"), place.join("tests.json"));
    stage.into_disk(&disk)?;
    fs::write(&list, serde_json::to_vec(&modules)?)?;
    Ok([disk, list])
}

/// Selects the modules with these names, which must all exist, or all modules if there are no names. `--share I/N`
/// selects every Nth module, beginning with the Ith.
fn named(mut modules: Vec<Value>, names: &[&str]) -> Result<Vec<Value>> {
    if let ["--share", share] = names {
        let numbers = share.split_once('/').and_then(|(i, n)| i.parse().ok().zip(n.parse().ok()));
        let (first, step): (usize, usize) = numbers
            .filter(|(first, step)| (1..=*step).contains(first))
            .with_context(|| format!("`{share}` is not a share; write one like 2/4"))?;
        return Ok(modules.into_iter().skip(first - 1).step_by(step).collect());
    }
    let known: Vec<&str> = modules.iter().filter_map(|module| module["name"].as_str()).collect();
    if let Some(unknown) = names.iter().find(|name| !known.contains(name)) {
        bail!("there are no tests named `{unknown}`; available: {}", known.join(", "));
    }
    modules.retain(|module| names.is_empty() || names.iter().any(|name| module["name"] == **name));
    Ok(modules)
}

/// Lists the programs' tests by module. Tests with prerequisites are included, because an emulated host meets them all.
fn modules_of(programs: &[Value]) -> Result<Vec<Value>> {
    let with_prerequisites = prerequisites::tests()?;
    let has_prerequisite = |test: &str| {
        with_prerequisites.iter().any(|it| test.rsplit("::").next() == Some(&it.function))
    };
    let mut modules = Vec::new();
    for program in programs {
        let list = |more: &[&str]| {
            output(Command::new(text(program, "path")?).args(["--list"]).args(more))
        };
        let (all, ignored) = (list(&[])?, list(&["--ignored"])?);
        let is_run =
            |test: &&str| has_prerequisite(test) || !listed(&ignored).any(|it| it == *test);
        modules.extend(by_module(program, listed(&all).filter(is_run))?);
    }
    modules.retain(|module| module["name"] != IN_REAL_TIME);
    eprintln!("SKIPPED {IN_REAL_TIME}: emulated hosts are too slow for its leases");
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

/// Builds the tests, and returns where cargo put them.
fn build() -> Result<Vec<Value>> {
    // Build the whole workspace, as everywhere else, because a subset would give the dependencies different features.
    let mut words = vec!["test", "--workspace", "--no-run", "--bins", "--tests", "--examples"];
    words.push("--message-format=json");
    let messages = output(&mut cargo(&words))?;
    let directories = PACKAGES.map(|name| root().join(name));
    let programs: Vec<Value> =
        messages.lines().filter_map(|line| test_program(line, &directories)).collect();
    if programs.is_empty() { bail!("cargo reported no test program") } else { Ok(programs) }
}

/// Parses a line of cargo's output, if it describes a test program of one of these packages.
fn test_program(line: &str, packages: &[PathBuf]) -> Option<Value> {
    let message: Value = serde_json::from_str(line).ok()?;
    let path = message["executable"].as_str()?;
    let directory = Path::new(message["manifest_path"].as_str()?).parent()?;
    let is_test =
        message["target"]["kind"][0] == "test" && packages.iter().any(|it| it == directory);
    is_test
        .then(|| json!({ "name": message["target"]["name"], "path": path, "directory": directory }))
}

fn text<'a>(program: &'a Value, key: &str) -> Result<&'a str> {
    program[key].as_str().with_context(|| format!("a test program without `{key}`"))
}

/// A staging directory in which each file has the same path as on this machine.
struct Stage<'a> {
    tree: &'a Path,
}

impl Stage<'_> {
    fn place_of(&self, path: &Path) -> Result<PathBuf> {
        let place = self.tree.join(path.strip_prefix("/").unwrap_or(path));
        let above = place.parent().unwrap_or(self.tree);
        fs::create_dir_all(above).with_context(|| format!("make {}", above.display()))?;
        Ok(place)
    }

    fn copy(&self, path: &Path) -> Result<()> {
        let place = self.place_of(path)?;
        output(Command::new("cp").arg("-a").arg("-T").arg(path).arg(place)).map(drop)
    }

    /// Copies a program from this machine's PATH, with its shared libraries.
    fn copy_tool(&self, name: &str) -> Result<()> {
        let program = find(name).with_context(|| format!("there is no {name} in PATH"))?;
        let libraries = output(Command::new("ldd").arg(&program))?;
        let libraries = libraries.split_whitespace().filter(|word| word.starts_with('/'));
        for file in libraries.map(Path::new).chain([program.as_path()]) {
            // Resolve symlinks in the library's directory, but not in its file name. The dynamic loader looks the
            // library up by that name.
            let (above, name) =
                (file.parent().unwrap_or(file), file.file_name().unwrap_or_default());
            let place = self.place_of(&above.canonicalize()?.join(name))?;
            fs::copy(file, place).with_context(|| format!("copy {}", file.display()))?;
        }
        Ok(())
    }

    /// Copies a program without its debug information, which is four fifths of its size.
    fn strip(&self, path: &Path) -> Result<()> {
        let place = self.place_of(path)?;
        output(Command::new("strip").arg("--strip-debug").arg("-o").arg(place).arg(path)).map(drop)
    }

    fn into_disk(self, disk: &Path) -> Result<()> {
        let used = output(Command::new("du").arg("-sm").arg(self.tree))?;
        let used = used.split_whitespace().next().and_then(|word| word.parse::<u64>().ok());
        let size = format!("{}M", used.context("du printed no size")? * 12 / 10 + FREE_SPACE_MIB);
        run(Command::new("mke2fs")
            .args(["-q", "-F", "-t", "ext4", "-m", "0", "-d"])
            .arg(self.tree)
            .arg(disk)
            .arg(size))?;
        Ok(fs::remove_dir_all(self.tree)?)
    }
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
        let found = test_program(&line("test"), &packages).unwrap();
        assert_eq!(found["directory"], "/w/hypervisor");
        assert_eq!(found["path"], "/w/target/debug/deps/boot-1");
        assert!(test_program(&line("test"), &[PathBuf::from("/w/cli")]).is_none());
        assert!(test_program(&line("bin"), &packages).is_none());
        assert!(test_program("warning: something", &packages).is_none());
    }
}
