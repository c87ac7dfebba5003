//! Tests of single crates, in the build that the whole workspace uses.

use std::fs;
use std::path::Path;

use anyhow::{Result, bail};

use super::runner::{self, WITH_SERVERS};
use crate::check_deps::{Member, members, rust_files};
use crate::command::{Profile, SAME_FEATURES, build_programs, cargo, root, run};
use crate::{cluster, web};

/// Build and run the tests of one crate.
///
/// Builds only that crate's tests and the programs that they start, and shares the build of `cargo xtask test`. Slow
/// tests run too. If FILTER can match only unit tests or only integration tests, the others are not built.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  cargo xtask t core placement\n  cargo xtask t controller backup::\n  \
                        cargo xtask t tests/cluster quorum::"
)]
pub struct OneCrate {
    /// The crate's name, with or without `bellwether-`, or its directory
    #[arg(value_name = "CRATE")]
    name: String,
    /// Run only the tests whose names contain this text
    #[arg(value_parser = parse_filter)]
    filter: Option<String>,
}

fn parse_filter(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || !text.chars().all(|c| c.is_alphanumeric() || c == '_' || c == ':') {
        return Err("give a part of a test's name, which has only letters, digits, `_` and `::`");
    }
    Ok(text.to_owned())
}

pub fn one_crate(args: &OneCrate) -> Result<()> {
    let member = find(&args.name)?;
    let text = args.filter.as_deref().unwrap_or_default();
    let package = format!("--package={}", member.name);
    let targets = targets(&member, text)?;
    if targets != "--lib" {
        build_started_programs(&member, text)?;
    }
    let mut filter = if text.is_empty() { "all()".to_owned() } else { format!("test(~{text})") };
    if !text.contains(WITH_SERVERS) {
        filter += &format!(" - test({WITH_SERVERS})");
    }
    runner::run_tests(&[&package, SAME_FEATURES, targets], &filter).map(drop)
}

fn find(name: &str) -> Result<Member> {
    let mut known = Vec::new();
    for member in members()? {
        let short = member.name.trim_start_matches("bellwether-");
        if name == member.name || name == short || root().join(name) == member.directory {
            return Ok(member);
        }
        known.push(short.to_owned());
    }
    known.sort();
    bail!("there is no crate `{name}`; choose one of {}", known.join(", "))
}

/// Cargo's option for the test programs in which this filter can match. Unit tests and integration tests each compile
/// the crate, so leaving out one kind halves the time.
fn targets(member: &Member, filter: &str) -> Result<&'static str> {
    let in_unit_tests = may_match(&member.directory.join("src"), filter)?;
    let in_integration_tests = may_match(&member.directory.join("tests"), filter)?;
    let is_library = member.directory.join("src/lib.rs").exists();
    Ok(match (in_unit_tests, in_integration_tests) {
        (true, false) if is_library && !member.has_tested_program => "--lib",
        (false, true) => "--test=*",
        _ => "--tests",
    })
}

/// Whether the files below this directory have each part of the filter. All but the last part end a module's name.
fn may_match(directory: &Path, filter: &str) -> Result<bool> {
    if !directory.is_dir() {
        return Ok(false);
    }
    let mut source = String::new();
    for file in rust_files(directory)? {
        source += &fs::read_to_string(file)?;
    }
    let (modules, rest) = filter.rsplit_once("::").unwrap_or(("", filter));
    for module in modules.split_terminator("::") {
        if !source.contains(&format!("{module};")) && !source.contains(&format!("{module} {{")) {
            return Ok(false);
        }
    }
    Ok(source.contains(rest))
}

/// Builds the programs of other crates, and the examples, that a crate's integration tests start.
fn build_started_programs(member: &Member, filter: &str) -> Result<()> {
    let build = |targets: &[&str]| run(cargo(&["build", "--workspace"]).args(targets));
    match member.name.as_str() {
        "bellwether-vmm" => cluster::build_guest(),
        "bellwether-jailer" => build(&["--example=intruder"]),
        "bellwether-agent" => {
            cluster::build_guest()?;
            build(&["--example=stand_in_vmm", "--bin=bellwether-vmm"])
        }
        "bellwether-cluster-tests" | "bellwether-golden-tests" | "bellwether-scale" => {
            if filter.contains("browser") {
                web::ensure_browser()?;
            }
            let others = ["bellwether-fencer", "bellwether-power", "terraform-provider-bellwether"];
            build_programs(Profile::Dev, &[&cluster::CLUSTER_PROGRAMS[..], &others].concat())
        }
        _ => Ok(()),
    }
}

/// Runs rustdoc only on the crates that have examples, since it takes seconds to find none.
pub fn documentation_tests() -> Result<()> {
    let mut test = cargo(&["test", "--quiet", "--doc", SAME_FEATURES]);
    for name in libraries_with_examples()? {
        test.args(["--package", &name]);
    }
    run(&mut test)
}

fn libraries_with_examples() -> Result<Vec<String>> {
    let mut names = Vec::new();
    for member in members()? {
        if !member.directory.join("src/lib.rs").exists() {
            continue;
        }
        for file in rust_files(&member.directory.join("src"))? {
            if has_example(&fs::read_to_string(file)?) {
                names.push(member.name);
                break;
            }
        }
    }
    Ok(names)
}

fn has_example(source: &str) -> bool {
    let mut languages = Vec::new();
    for line in source.lines().map(str::trim) {
        if let Some(comment) = line.strip_prefix("///").or(line.strip_prefix("//!")) {
            languages.extend(comment.trim().strip_prefix("```"));
        }
    }
    // Every second fence closes a block.
    languages.iter().step_by(2).any(|language| *language != "text")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crate_is_found_by_its_name_or_directory() {
        for name in ["vmm", "bellwether-vmm", "hypervisor/"] {
            assert_eq!(find(name).unwrap().name, "bellwether-vmm");
        }
        assert!(find("vm").is_err_and(|error| error.to_string().contains(", vmm, ")));
    }

    #[test]
    fn only_the_test_programs_that_can_match_are_built() {
        let vmm = find("vmm").unwrap();
        assert_eq!(targets(&vmm, "claim_watch::").unwrap(), "--lib");
        assert_eq!(targets(&vmm, "boot_loaders::grub").unwrap(), "--test=*");
        assert_eq!(targets(&vmm, "boot::").unwrap(), "--tests");
        assert_eq!(targets(&vmm, "").unwrap(), "--tests");
    }

    #[test]
    fn only_some_libraries_have_examples() {
        let names = libraries_with_examples().unwrap();
        assert!((1..10).contains(&names.len()), "{names:?}");
    }

    #[test]
    fn a_drawing_is_no_example() {
        let drawing = "//! ```text\n//! a -> b\n//! ```\n";
        assert!(!has_example(drawing));
        assert!(has_example(&format!("{drawing}    /// ```\n    /// f();\n    /// ```")));
    }
}
