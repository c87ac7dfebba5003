//! Runs this machine's test programs in a lab host, which has KVM even if this machine does not.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde::Deserialize;

use crate::lab::{Lab, Plan};

const HOST: &str = "tests";
/// A script that mounts the test programs' files at the same paths as on the build machine, because tests find their
/// build artifacts by absolute path. The files are on an extra disk. Whatever the tests write under those paths goes to
/// that disk, and is visible only to this lab host.
const PREPARE: &str = "
    set -e
    mkdir /tests
    mount -t ext4 /dev/vdd /tests
    while read -r directory; do
        mkdir -p \"$directory\"
        mount --bind \"/tests$directory\" \"$directory\"
    done </tests/directories
    chmod 1777 /tmp
    cp -an /tests/tools/. /
    modprobe -a kvm-amd tun loop
    test -c /dev/kvm
";
const PREPARATION: Duration = Duration::from_secs(60);
/// The timeout for a test program with all its tests, meant only to catch a hang. It is long because emulated CPUs are
/// slow.
const LONGEST: Duration = Duration::from_secs(1800);
/// The prefix with which tests report that a guest lost data or ran twice.
const BROKEN_PROMISE: &str = "broken promise: ";

/// A test program that cargo has built, and which of its tests to run.
#[derive(Clone, Debug, Deserialize)]
pub struct Program {
    pub name: String,
    /// Its package's directory, in which cargo would run it.
    pub directory: PathBuf,
    pub path: PathBuf,
    /// The full names of the tests to run.
    pub tests: Vec<String>,
}

/// The result of a program.
#[derive(Clone, Debug)]
pub struct Ended {
    pub passed: bool,
    pub seconds: f64,
    /// The program's complete output.
    pub text: String,
}

/// The lab host that runs test programs. They are on a disk that is attached to it.
pub struct TestHost {
    lab: Lab,
}

impl TestHost {
    pub fn boot(plan: &Plan, disk: &Path) -> Result<Self> {
        let mut lab = Lab::for_tests(plan, HOST, disk)?;
        lab.switch_on(HOST)?;
        lab.await_boot(HOST)?;
        lab.exec_ok(HOST, &["sh", "-c", PREPARE], PREPARATION).context("prepare the host")?;
        Ok(Self { lab })
    }

    /// Runs the tests one after the other.
    pub fn run(&self, program: &Program) -> Result<Ended> {
        let (Some(directory), Some(path)) = (program.directory.to_str(), program.path.to_str())
        else {
            bail!("the path {} is not valid UTF-8", program.path.display());
        };
        let started = self.lab.timeline.now();
        let script = "cd \"$1\" && shift && exec \"$@\" 2>&1";
        let mut argv = vec!["sh", "-c", script, "sh", directory, path];
        argv.extend(["--test-threads=1", "--include-ignored", "--exact"]);
        argv.extend(program.tests.iter().map(String::as_str));
        let outcome = self.lab.exec(HOST, &argv, "", LONGEST)?;
        Ok(Ended {
            passed: outcome.code == 0,
            seconds: (self.lab.timeline.now() - started).as_secs_f64(),
            text: outcome.stdout + &outcome.stderr,
        })
    }

    /// Powers the host off, and removes all its files.
    pub fn end(self) {
        self.lab.forget_timeline();
    }
}

impl Ended {
    /// The test harness's summary line.
    pub fn summary(&self) -> &str {
        let counted = self.text.lines().rev().find_map(|line| line.strip_prefix("test result: "));
        counted.unwrap_or("it ended without a result")
    }

    /// Fails if a guest lost data or ran twice. Unlike a timeout, such a failure is never retried.
    pub fn check_promises(&self) -> Result<()> {
        match self.text.lines().find(|line| line.contains(BROKEN_PROMISE)) {
            None => Ok(()),
            Some(line) => bail!("{}", line.trim()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_test_output_is_summarised_as_having_no_result() {
        let ended = |text: &str| Ended { passed: false, seconds: 1.0, text: text.to_owned() };
        let whole = ended("test a ... ok\ntest result: ok. 1 passed; 0 failed\n\n");
        assert_eq!(whole.summary(), "ok. 1 passed; 0 failed");
        assert_eq!(ended("test a ... ").summary(), "it ended without a result");
        assert!(whole.check_promises().is_ok());
        assert!(ended("  broken promise: FATAL memory").check_promises().is_err());
    }
}
