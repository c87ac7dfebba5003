//! Finds dependencies that would be compiled twice, with different features.

use std::collections::BTreeSet;

use anyhow::Result;

use crate::command::{cargo, output};

/// The packages that share a build under `cargo install`.
const PROGRAMS: [&str; 5] =
    ["bell", "bellwether-agent", "bellwether-controller", "bellwether-demo", "bellwether-vmm"];

/// The dependencies that would be compiled again for the tests, with more features.
pub fn test_only() -> Result<Vec<String>> {
    let programs = resolved("--workspace", "normal,no-proc-macro")?;
    let tests = resolved("--workspace", "normal,dev,no-proc-macro")?;
    let problem = |it| format!("the tests need more features of {it}; add them to tests/features");
    Ok(programs.difference(&tests).map(problem).collect())
}

/// The common dependencies that `cargo install` would compile again for one program, with more features.
pub fn unshared() -> Result<Vec<String>> {
    let of = |package: &str| resolved(&format!("--package={package}"), "normal,build");
    let (shared, mut problems) = (of("bellwether-features")?, Vec::new());
    for program in PROGRAMS {
        let problem =
            |it| format!("{program} needs more features of {it}; add them to crates/features");
        problems.extend(shared.difference(&of(program)?).map(problem));
    }
    Ok(problems)
}

/// Each crate that the selected packages need, with its version and features.
fn resolved(selection: &str, edges: &str) -> Result<BTreeSet<String>> {
    let mut tree = cargo(&["tree", "--locked", selection, "--prefix=none", "--edges", edges]);
    // With `--target`, cargo lists the crates for build scripts and macros separately from those that go into the
    // programs.
    let text = output(tree.args(["--target=x86_64-unknown-linux-gnu", "--format={p} [{f}]"]))?;
    Ok(text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
}
