//! Tests the packages: installs them into a scratch directory, and verifies their units there.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use super::contents::PACKAGES;
use crate::command::{is_installed, output, root, run};
use crate::setup;

/// Installs, verifies and removes the packages.
pub fn check(packages: &[PathBuf], scratch: &Path) -> Result<()> {
    let _ = fs::remove_dir_all(scratch);
    prepare(scratch)?;
    output(dpkg(scratch).arg("--install").args(packages))?;
    verify_units(scratch)?;
    run_programs(scratch)?;
    let names = PACKAGES.map(|package| package.name);
    output(dpkg(scratch).arg("--purge").args(names))?;
    fs::remove_dir_all(scratch).with_context(|| format!("remove {}", scratch.display()))?;
    if is_installed("lintian") {
        lint(packages)
    } else {
        eprintln!("lintian is not installed (apt-get install lintian): its checks are left out");
        Ok(())
    }
}

/// Installs, upgrades and purges the packages with apt, on each supported Debian release.
pub fn with_apt(packages: &[PathBuf]) -> Result<()> {
    setup::ensure(&[("mmdebstrap", &["mmdebstrap"])])?;
    ["bookworm", "trixie"].iter().try_for_each(|suite| {
        run(Command::new(root().join("tests/packages/apt.sh")).arg(suite).args(packages))
    })
}

/// Creates the minimal system layout that dpkg needs.
fn prepare(scratch: &Path) -> Result<()> {
    for directory in ["var/lib/dpkg/info", "var/lib/dpkg/updates", "etc"] {
        fs::create_dir_all(scratch.join(directory))?;
    }
    for file in ["var/lib/dpkg/status", "var/lib/dpkg/available"] {
        fs::write(scratch.join(file), "")?;
    }
    Ok(())
}

/// A dpkg command that needs neither root nor the packages' dependencies. Maintainer scripts find the scratch directory
/// in DPKG_ROOT.
fn dpkg(scratch: &Path) -> Command {
    let mut command = Command::new("dpkg");
    command
        .arg(format!("--root={}", scratch.display()))
        .args(["--force-not-root", "--force-script-chrootless", "--force-depends"])
        .args(["--force-bad-path", "--log=/dev/null"]);
    command
}

fn verify_units(scratch: &Path) -> Result<()> {
    if !is_installed("systemd-analyze") {
        bail!("`systemd-analyze` is missing; apt-get install systemd");
    }
    let units = scratch.join("usr/lib/systemd/system");
    let mut paths: Vec<PathBuf> = Vec::new();
    for entry in fs::read_dir(&units)? {
        paths.push(with_programs_of(scratch, &entry?.path())?);
    }
    paths.sort();
    let verified =
        Command::new("systemd-analyze").args(["verify", "--man=no"]).args(&paths).output()?;
    let stderr = String::from_utf8_lossy(&verified.stderr);
    // The tool also reads this machine's units, so ignore its complaints about those.
    let ours: Vec<&str> = stderr.lines().filter(|line| line.contains("bellwether")).collect();
    if ours.is_empty() { Ok(()) } else { bail!("systemd-analyze verify:\n{}", ours.join("\n")) }
}

/// Writes a copy of the unit whose program paths point into the scratch directory. `systemd-analyze verify` checks that
/// those programs exist.
fn with_programs_of(scratch: &Path, unit: &Path) -> Result<PathBuf> {
    let text = fs::read_to_string(unit)?;
    let here = |program: &str| format!("={}{program}", scratch.display());
    let text = text.replace("=/usr/bin/", &here("/usr/bin/"));
    let text = text.replace("=/usr/lib/bellwether/", &here("/usr/lib/bellwether/"));
    fs::write(unit, text)?;
    Ok(unit.to_owned())
}

/// Checks that each program prints its version.
fn run_programs(scratch: &Path) -> Result<()> {
    for name in PACKAGES.iter().flat_map(|package| package.programs()) {
        let version = output(Command::new(scratch.join("usr/bin").join(name)).arg("--version"))?;
        if !version.contains(env!("CARGO_PKG_VERSION")) {
            bail!("`{name} --version` says {version:?}");
        }
    }
    Ok(())
}

fn lint(packages: &[PathBuf]) -> Result<()> {
    let mut lintian = Command::new("lintian");
    lintian.args(["--fail-on", "error,warning", "--allow-root"]).args(packages);
    match lintian.output()? {
        linted if linted.status.success() => Ok(()),
        linted => bail!("lintian:\n{}", String::from_utf8_lossy(&linted.stdout)),
    }
}
