//! Checks that the coverage tables in the failure model name only tests and scenarios that exist.

use std::fs;
use std::path::Path;

use crate::command::root;

const PAGE: &str = "docs/dev/fault-coverage.md";
/// The heading of the first coverage table in the failure model. The two coverage tables fill the rest of that page.
const SECTION: &str = "## Coverage";

#[test]
fn tests_named_in_the_failure_model_exist() {
    let page = fs::read_to_string(root().join(PAGE)).unwrap();
    let (_, tables) = page.split_once(SECTION).unwrap();
    let rows = tables.lines().filter(|line| line.starts_with("| "));
    let names: Vec<&str> = rows
        .filter_map(|row| row.split('|').nth(2))
        .flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .collect();
    assert!(names.len() > 80, "cannot parse the tables: {names:?}");
    let crates = [
        "controller",
        "crates",
        "demo",
        "hypervisor",
        "node-agent",
        "proto",
        "simulation",
        "tests",
    ];
    let mut source = String::new();
    crates.iter().for_each(|name| gather(&root().join(name), &mut source));
    let exists = |name: &str| match (name.strip_prefix("golden/"), name.ends_with(".scenario")) {
        (Some(file), _) => root().join("simulation/golden").join(file).is_file(),
        (None, true) => root().join("tests/lab/scenarios").join(name).is_file(),
        (None, false) => source.contains(&format!("fn {name}(")),
    };
    let missing: Vec<&str> = names.into_iter().filter(|name| !exists(name)).collect();
    assert!(missing.is_empty(), "{PAGE} names tests that do not exist: {missing:?}");
}

fn gather(path: &Path, source: &mut String) {
    if path.is_dir() && !path.ends_with("target") && !path.ends_with("node_modules") {
        let entries = fs::read_dir(path).unwrap();
        entries.for_each(|entry| gather(&entry.unwrap().path(), source));
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        source.push_str(&fs::read_to_string(path).unwrap());
    }
}
