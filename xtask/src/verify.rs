//! `cargo xtask verify`: the static checks, and the tests.

use std::process::Command;

use anyhow::Result;

use crate::command::{cargo, guest_cargo, root, run};
use crate::{check_deps, setup, suite, web};

/// What CI runs, read-only: formatting, lints, types, web/dist, dependency rules, licences, and `cargo xtask test`.
///
/// Installs cargo-deny if it is missing.
#[derive(clap::Args)]
pub struct Args {
    /// Leave the tests out
    #[arg(long = "static")]
    only_static: bool,
}

pub fn run_command(args: &Args) -> Result<()> {
    if args.only_static { quick_checks().and_then(|()| clippy()) } else { suite::standard(true) }
}

/// All static checks but clippy.
pub fn quick_checks() -> Result<()> {
    setup::ensure_packages()?;
    setup::ensure_components();
    run(&mut cargo(&["fmt", "--all", "--check"]))?;
    run(&mut guest_cargo(&["fmt", "--all", "--check"]))?;
    check_deps::run()?;
    check_licences()?;
    check_python()?;
    web::verify()
}

/// The Python modules of Ceph and Ansible have no type hints, and need not be installed.
fn check_python() -> Result<()> {
    for (program, requirement, arguments) in [
        ("ruff", "ruff>=0.17,<0.18", "check --no-cache"),
        (
            "mypy",
            "mypy>=2.5,<3",
            "--strict --explicit-package-bases --ignore-missing-imports --cache-dir=target/tools/mypy",
        ),
    ] {
        let mut check = Command::new(web::ensure_python_tool(program, requirement)?.join(program));
        run(check
            .args(arguments.split(' '))
            .args(["node-agent/src", "ansible_collections", "tests/golden/public_items.py"])
            .current_dir(root()))?;
    }
    Ok(())
}

/// Runs cargo-deny, but skips the advisories: their database is in no package registry, and it changes independently of
/// the code.
fn check_licences() -> Result<()> {
    let mut deny = Command::new(setup::ensure_cargo_tool(setup::DENY)?);
    run(deny.args(["--locked", "check", "licenses", "bans", "sources"]).current_dir(root()))
}

pub fn clippy() -> Result<()> {
    let all = ["clippy", "--workspace", "--all-targets"];
    let strict = ["--", "-D", "warnings"];
    run(cargo(&all).args(strict))?;
    run(guest_cargo(&all).arg("--release").args(strict))
}
