//! Checks the dependency rules between crates. The lists are in this file, so that changes to them show up in review.

mod features;
mod layers;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::command::{cargo, output, root};
use crate::source;

/// Check which crate may use what, and where unsafe code may be.
///
/// - The pure crates (bellwether-core, bellwether-agent-core, bellwether-lifecycle, bellwether-converge,
///   bellwether-planner, bellwether-screen, bellwether-types, and the two crates of steps) depend only on what their
///   allow-list names, and their source names no file system, network, clock or RNG.
/// - Controllers and agents meet only in proto; the VMM, the data mover and replicas know nothing of clusters.
/// - Only tests and benchmarks depend on crates below tests/.
/// - Nothing below crates/ depends on a crate outside it, except proto.
/// - The top-level modules of the controller and of the VMM use only those of lower layers.
/// - The controller's features do not name `AdminApi`, and few of its files name tonic's `Status`.
/// - Every crate forbids unsafe code but those that must have it.
/// - There is one version each of the crates whose types cross crate boundaries.
/// - Tests enable no dependency feature that programs lack, so both share one build.
/// - Each program, built alone as `cargo install` does, has the same dependency features as the others.
/// - No program but the demo contains the emulated KVM.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {}

/// The pure crates, and all that they may depend upon.
const PURE: [(&str, &[&str]); 9] = [
    (
        "bellwether-controller-steps",
        &["bellwether-core", "bellwether-types", "futures", "parking_lot", "tracing"],
    ),
    ("bellwether-agent-steps", &["bellwether-agent-core", "bellwether-types", "tracing"]),
    ("bellwether-types", &["serde", "sha2", "thiserror", "uuid"]),
    ("bellwether-core", &["bellwether-types", "bellwether-converge", "serde", "thiserror"]),
    ("bellwether-agent-core", &["bellwether-types", "serde", "thiserror"]),
    ("bellwether-lifecycle", &["thiserror"]),
    ("bellwether-converge", &[]),
    ("bellwether-planner", &["bellwether-proto", "bellwether-types", "thiserror"]),
    ("bellwether-screen", &["bellwether-proto", "miniz_oxide", "png", "thiserror"]),
];

/// Paths that a pure crate may not use. It receives time and randomness as arguments.
const IMPURE: [&str; 17] = [
    "std::fs",
    "std::net",
    "std::os",
    "std::process",
    "std::env",
    "std::thread",
    "std::time::Instant",
    "std::time::SystemTime",
    "std::time::UNIX_EPOCH",
    "tokio",
    "tonic",
    "prost",
    "openraft",
    "rand",
    "getrandom",
    "Uuid::new_v4",
    "Uuid::now_v7",
];

/// The crates that make decisions for a cluster, or hold its keys.
const CLUSTER_CRATES: &[&str] = &[
    "bellwether-agent",
    "bellwether-agent-core",
    "bellwether-controller",
    "bellwether-core",
    "bellwether-member",
    "bellwether-pki",
    "bellwether-raft",
];

/// Crates, each with the crates that it must not depend on.
const FORBIDDEN_DEPENDENCIES: [(&str, &[&str]); 6] = [
    ("bellwether-replica", CLUSTER_CRATES),
    ("bellwether-mover", CLUSTER_CRATES),
    (
        "bellwether-vmm",
        &[
            "bell",
            "bellwether-agent",
            "bellwether-controller",
            "bellwether-core",
            "bellwether-raft",
            "bellwether-agent-core",
            "bellwether-member",
            "bellwether-pki",
            "openraft",
        ],
    ),
    (
        "bellwether-agent",
        &[
            "bell",
            "bellwether-controller",
            "bellwether-core",
            "bellwether-raft",
            "bellwether-vmm",
            "openraft",
        ],
    ),
    (
        "bellwether-controller",
        &["bell", "bellwether-agent", "bellwether-agent-core", "bellwether-vmm", "kvm-ioctls"],
    ),
    (
        "bell",
        &[
            "bellwether-controller",
            "bellwether-agent",
            "bellwether-core",
            "bellwether-raft",
            "bellwether-vmm",
        ],
    ),
];

/// The crates that may contain unsafe code.
const MAY_BE_UNSAFE: [&str; 10] = [
    "bellwether-emulated-kvm",
    "bellwether-broker",
    "bellwether-jail",
    "bellwether-tap",
    "bellwether-memory",
    "bellwether-vmm",
    "bellwether-claim",
    "bellwether-lease",
    "bellwether-fencer-kernel",
    "bellwether-schedule",
];

/// The dependencies that must have a single version. Their types cross crate boundaries, so two versions would be
/// incompatible.
const ONE_VERSION: [&str; 6] = ["vm-memory", "kvm-bindings", "tonic", "prost", "rustls", "zstd"];

/// The crates of the workspace.
pub fn members() -> Result<Vec<Member>> {
    Ok(load(&["--no-deps"])?.members)
}

fn load(options: &[&str]) -> Result<Workspace> {
    let text = output(cargo(&["metadata", "--format-version", "1", "--locked"]).args(options))?;
    Workspace::read(&serde_json::from_str(&text).context("read cargo's metadata")?)
}

pub fn run() -> Result<()> {
    let workspace = load(&[])?;
    let mut problems = workspace.forbidden_edges();
    problems.extend(workspace.shipped_test_code(&root()));
    problems.extend(workspace.upward_edges(&root()));
    problems.extend(layers::check(&root())?);
    problems.extend(workspace.double_versions());
    problems.extend(workspace.missing_forbids()?);
    problems.extend(workspace.impure_sources()?);
    problems.extend(features::test_only()?);
    problems.extend(features::unshared()?);
    problems.extend(features::of_single_crates()?);
    if problems.is_empty() {
        eprintln!("check-deps: {} crates keep the rules", workspace.members.len());
        Ok(())
    } else {
        bail!(
            "the rules of `cargo xtask check-deps --help` are broken:\n  {}",
            problems.join("\n  ")
        )
    }
}

/// The facts about a workspace crate that the checks need.
pub struct Member {
    pub name: String,
    pub directory: PathBuf,
    /// Whether one of its programs has unit tests.
    pub has_tested_program: bool,
    /// Only normal dependencies, because tests may use any crate.
    dependencies: BTreeSet<String>,
    /// The root files of its libraries and programs.
    roots: Vec<PathBuf>,
}

struct Workspace {
    members: Vec<Member>,
    versions: BTreeMap<String, BTreeSet<String>>,
}

impl Workspace {
    fn read(metadata: &Value) -> Result<Self> {
        let ids: BTreeSet<&str> =
            array(&metadata["workspace_members"]).iter().filter_map(Value::as_str).collect();
        let packages = array(&metadata["packages"]);
        let mut versions: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for package in packages {
            versions.entry(text(&package["name"])).or_default().insert(text(&package["version"]));
        }
        let is_ours = |package: &&Value| package["id"].as_str().is_some_and(|id| ids.contains(id));
        let members: Vec<Member> = packages.iter().filter(is_ours).map(Member::read).collect();
        if members.is_empty() {
            bail!("cargo's metadata has no workspace members")
        } else {
            Ok(Self { members, versions })
        }
    }

    fn forbidden_edges(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for member in &self.members {
            let name = member.name.as_str();
            let allowed = PURE.iter().find(|(pure, _)| *pure == name).map(|(_, allowed)| allowed);
            let strangers =
                FORBIDDEN_DEPENDENCIES.iter().find(|(who, _)| *who == name).map(|(_, whom)| whom);
            for dependency in &member.dependencies {
                if allowed.is_some_and(|allowed| !allowed.contains(&dependency.as_str())) {
                    problems.push(format!("{name} is pure and depends on {dependency}"));
                }
                if strangers.is_some_and(|strangers| strangers.contains(&dependency.as_str())) {
                    problems.push(format!("{name} must not know {dependency}"));
                }
            }
        }
        for (pure, _) in PURE {
            if !self.members.iter().any(|member| member.name == pure) {
                problems.push(format!("{pure} is not in the workspace any more; correct the list"));
            }
        }
        problems
    }

    fn shipped_test_code(&self, root: &Path) -> Vec<String> {
        let is_below = |member: &Member, name| member.directory.starts_with(root.join(name));
        let ships = |member: &&Member| !is_below(member, "tests") && !is_below(member, "benches");
        let mut problems = Vec::new();
        for member in self.members.iter().filter(ships) {
            let used = self.members.iter().filter(|it| member.dependencies.contains(&it.name));
            for test in used.filter(|it| is_below(it, "tests")) {
                problems.push(format!("{} depends on the test crate {}", member.name, test.name));
            }
            for name in ["bellwether-demo", "bellwether-emulated-kvm"] {
                if member.dependencies.contains(name) {
                    problems.push(format!(
                        "{} depends on {name}, and so on the emulated KVM",
                        member.name
                    ));
                }
            }
        }
        problems
    }

    fn upward_edges(&self, root: &Path) -> Vec<String> {
        let is_shared = |it: &&Member| {
            ["crates", "proto"].iter().any(|name| it.directory.starts_with(root.join(name)))
        };
        let mut problems = Vec::new();
        for member in self.members.iter().filter(is_shared) {
            let used = self.members.iter().filter(|it| member.dependencies.contains(&it.name));
            for above in used.filter(|it| !is_shared(it)) {
                problems
                    .push(format!("the shared crate {} depends on {}", member.name, above.name));
            }
        }
        problems
    }

    fn double_versions(&self) -> Vec<String> {
        let found = ONE_VERSION.iter().filter_map(|name| Some((name, self.versions.get(*name)?)));
        found
            .filter(|(_, versions)| versions.len() > 1)
            .map(|(name, versions)| format!("{name} is there in several versions: {versions:?}"))
            .collect()
    }

    fn missing_forbids(&self) -> Result<Vec<String>> {
        let mut problems = Vec::new();
        let bound = self.members.iter().filter(|m| !MAY_BE_UNSAFE.contains(&m.name.as_str()));
        for root in bound.flat_map(|member| &member.roots) {
            if !read(root)?.contains("#![forbid(unsafe_code)]") {
                problems.push(format!("{} lacks #![forbid(unsafe_code)]", root.display()));
            }
        }
        Ok(problems)
    }

    fn impure_sources(&self) -> Result<Vec<String>> {
        let mut problems = Vec::new();
        for member in &self.members {
            if PURE.iter().any(|(pure, _)| *pure == member.name) {
                for file in rust_files(&member.directory.join("src"))? {
                    let found = impurities(&read(&file)?);
                    problems.extend(
                        found.iter().map(|path| format!("{} names {path}", file.display())),
                    );
                }
            }
        }
        Ok(problems)
    }
}

impl Member {
    fn read(package: &Value) -> Self {
        let manifest = PathBuf::from(text(&package["manifest_path"]));
        let normal = |dependency: &&Value| dependency["kind"].is_null();
        let is_root = |target: &&Value| {
            array(&target["kind"]).iter().any(|kind| matches!(kind.as_str(), Some("lib" | "bin")))
        };
        Self {
            name: text(&package["name"]),
            directory: manifest.parent().unwrap_or(Path::new(".")).to_owned(),
            has_tested_program: array(&package["targets"])
                .iter()
                .any(|target| target["kind"][0] == "bin" && target["test"] == true),
            dependencies: array(&package["dependencies"])
                .iter()
                .filter(normal)
                .map(|dependency| text(&dependency["name"]))
                .collect(),
            roots: array(&package["targets"])
                .iter()
                .filter(is_root)
                .map(|target| PathBuf::from(text(&target["src_path"])))
                .collect(),
        }
    }
}

/// The forbidden paths that a pure crate's source uses.
fn impurities(source: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let firsts: BTreeSet<&str> = IMPURE.iter().filter_map(|path| path.split("::").next()).collect();
    for first in firsts {
        for path in source::paths(source, first) {
            let is_below = |impure: &str| {
                path.strip_prefix(impure)
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
            };
            if IMPURE.iter().any(|impure| is_below(impure)) {
                found.insert(path);
            }
        }
    }
    found
}

pub fn rust_files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let entries = std::fs::read_dir(directory);
    for entry in entries.with_context(|| format!("read {}", directory.display()))? {
        let path = entry?.path();
        // Tests may read a seed from the environment, or the clock.
        if path.file_stem().is_some_and(|stem| stem == "tests") {
            continue;
        }
        if path.is_dir() {
            files.extend(rust_files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    Ok(files)
}

fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))
}

fn array(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn workspace(name: &str, dependencies: &[&str], versions: &[(&str, &str)]) -> Workspace {
        let deps: Vec<Value> =
            dependencies.iter().map(|name| json!({ "name": name, "kind": null })).collect();
        let dev = json!({ "name": "proptest", "kind": "dev" });
        let mut packages = vec![json!({
            "id": "ours", "name": name, "version": "0.1.0", "manifest_path": "/nowhere/Cargo.toml",
            "dependencies": deps.into_iter().chain([dev]).collect::<Vec<_>>(), "targets": [],
        })];
        packages.extend(
            versions
                .iter()
                .map(|(name, version)| json!({ "id": name, "name": name, "version": version })),
        );
        Workspace::read(&json!({ "workspace_members": ["ours"], "packages": packages })).unwrap()
    }

    #[test]
    fn pure_crate_that_depends_on_a_runtime_is_reported() {
        let problems = workspace("bellwether-core", &["serde", "tokio"], &[]).forbidden_edges();
        assert!(
            problems.contains(&"bellwether-core is pure and depends on tokio".to_owned()),
            "{problems:?}"
        );
        assert!(
            !problems
                .iter()
                .any(|problem| problem.contains("serde") || problem.contains("proptest"))
        );
    }

    #[test]
    fn forbidden_dependencies_and_duplicate_versions_are_reported() {
        let workspace =
            workspace("bellwether-vmm", &["openraft"], &[("tonic", "0.13.0"), ("tonic", "0.14.0")]);
        assert!(
            workspace
                .forbidden_edges()
                .contains(&"bellwether-vmm must not know openraft".to_owned())
        );
        assert_eq!(workspace.double_versions().len(), 1);
    }

    #[test]
    fn a_program_that_depends_on_test_code_is_found() {
        let member = |name: &str, directory: &str| Member {
            name: name.to_owned(),
            directory: Path::new("/w").join(directory),
            dependencies: ["support".to_owned()].into(),
            roots: Vec::new(),
            has_tested_program: false,
        };
        let members = [("support", "tests/support"), ("bench", "benches/a"), ("bell", "cli")];
        let members = members.map(|(name, directory)| member(name, directory)).into();
        let workspace = Workspace { members, versions: BTreeMap::new() };
        let problems = workspace.shipped_test_code(Path::new("/w"));
        assert_eq!(problems, ["bell depends on the test crate support"]);
    }

    #[test]
    fn clocks_and_randomness_in_pure_source_are_reported() {
        let source = "use std::time::{Duration, Instant};\nuse std::collections::BTreeMap;\nlet id = Uuid::new_v4();";
        let found: Vec<String> = impurities(source).into_iter().collect();
        assert_eq!(found, ["Uuid::new_v4", "std::time::Instant"]);
        assert!(impurities("use uuid::Uuid;\nlet d = std::time::Duration::ZERO;").is_empty());
    }
}
