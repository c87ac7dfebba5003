//! Finds dependencies that would be compiled twice, with different features.

use std::collections::BTreeSet;

use anyhow::Result;

use crate::command::{SAME_FEATURES, cargo, output};

/// The packages that share a build under `cargo install`.
const PROGRAMS: [&str; 6] = [
    "bell",
    "bellwether-agent",
    "bellwether-controller",
    "bellwether-demo",
    "bellwether-fencer",
    "bellwether-vmm",
];

/// The dependencies that would be compiled again for the tests, with more features.
pub fn test_only() -> Result<Vec<String>> {
    let programs = resolved(&["--workspace"], "normal,no-proc-macro")?;
    let tests = resolved(&["--workspace"], "normal,dev,no-proc-macro")?;
    let problem = |it| format!("the tests need more features of {it}; add them to tests/features");
    Ok(programs.difference(&tests).map(problem).collect())
}

/// The dependencies that `cargo install` would compile again for one program, with all that depends on them.
pub fn unshared() -> Result<Vec<String>> {
    let all: Vec<&str> = PROGRAMS.iter().flat_map(|program| ["--package", program]).collect();
    let together = resolved(&all, "normal,build")?;
    let mut problems = Vec::new();
    for program in PROGRAMS {
        for it in resolved(&["--package", program], "normal,build")?.difference(&together) {
            problems.push(format!("other programs need more features than {program} of {it}; add them to crates/support/features"));
        }
    }
    Ok(problems)
}

/// The dependencies that `cargo xtask t` would compile again for a program's tests.
pub fn of_single_crates() -> Result<Vec<String>> {
    let workspace = resolved(&["--workspace"], "normal,build,dev")?;
    let mut problems = Vec::new();
    for program in PROGRAMS {
        let selection = ["--package", program, SAME_FEATURES];
        for it in resolved(&selection, "normal,build,dev")?.difference(&workspace) {
            problems.push(format!(
                "other crates need more features than {program} of {it}; add them to tests/features"
            ));
        }
    }
    Ok(problems)
}

/// Each crate that the selected packages need, with its version and features.
fn resolved(selection: &[&str], edges: &str) -> Result<BTreeSet<String>> {
    let mut tree = cargo(&["tree", "--locked", "--prefix=none", "--edges", edges]);
    tree.args(selection);
    // With `--target`, cargo lists the crates for build scripts and macros separately from those that go into the
    // programs.
    let text = output(tree.args(["--target=x86_64-unknown-linux-gnu", "--format={p} [{f}]"]))?;
    Ok(text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
}
