//! Runs this machine's test programs in a lab host, which has KVM even if this machine does not.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde::Deserialize;

use crate::lab::{Lab, Plan};
use crate::machine::Clock;
use crate::wire::Outcome;

const HOST: &str = "tests";
/// A script that mounts this machine's whole file system at `/tests`, because tests find their files and tools by
/// absolute path. Whatever they write goes to the host's own disk. The arguments are the directories for temporary
/// files, which become plain ext4 instead of an overlay.
const PREPARE: &str = r#"
    set -e
    modprobe -a 9p 9pnet_virtio kvm-amd tun loop fuse
    test -c /dev/kvm
    mkdir /machine /own /tests
    mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 machine /machine
    mount -t ext4 /dev/vdc /own
    mkdir /own/upper /own/work
    mount -t overlay -o lowerdir=/machine,upperdir=/own/upper,workdir=/own/work tests /tests
    for directory; do
        mkdir -p "/own/scratch$directory" "/tests$directory"
        chmod 1777 "/own/scratch$directory"
        mount --bind "/own/scratch$directory" "/tests$directory"
    done
    for directory in /dev /proc /sys /run /lib/modules; do
        mkdir -p "/tests$directory"
        mount --rbind "$directory" "/tests$directory"
    done
"#;
/// A script that runs a command with `/tests` as its root, in the directory that is its first argument. It cannot use
/// `chroot`, which forbids user namespaces.
const ENTER: &str = r#"cd /tests && busybox pivot_root . mnt && cd "$1" && shift && exec "$@""#;
/// A script that runs a command, and copies its standard error to the timeline while it runs.
const TEE: &str = r#"set -o pipefail; { "$@" 2>&1 >&3 | tee /dev/console >&2; } 3>&1"#;
const PREPARATION: Duration = Duration::from_secs(300);
/// The timeout for a test program with all its tests, meant only to catch a hang. It is long because emulated CPUs are
/// slow.
const LONGEST: Duration = Duration::from_secs(1800);
/// The prefix with which tests report that a guest lost data or ran twice.
pub(crate) const BROKEN_PROMISE: &str = "broken promise: ";

/// The test programs for one host, and the settings of that host.
#[derive(Clone, Debug, Deserialize)]
pub struct Suite {
    pub clock: Clock,
    /// The directories in which tests make temporary files.
    pub scratch: Vec<String>,
    /// Variables for the tests, as `NAME=VALUE`.
    pub environment: Vec<String>,
    pub programs: Vec<Program>,
}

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

/// The lab host that runs test programs.
pub struct TestHost {
    lab: Lab,
    environment: Vec<String>,
}

impl TestHost {
    pub fn boot(plan: &Plan, suite: &Suite) -> Result<Self> {
        let mut lab = Lab::for_tests(plan, HOST, suite.clock)?;
        lab.switch_on(HOST)?;
        lab.await_boot(HOST)?;
        let mut argv = vec!["sh", "-c", PREPARE, "sh"];
        argv.extend(suite.scratch.iter().map(String::as_str));
        lab.exec_ok(HOST, &argv, PREPARATION).context("prepare the host")?;
        Ok(Self { lab, environment: suite.environment.clone() })
    }

    /// Runs the tests one after the other.
    pub fn run(&self, program: &Program) -> Result<Ended> {
        let (Some(directory), Some(path)) = (program.directory.to_str(), program.path.to_str())
        else {
            bail!("the path {} is not valid UTF-8", program.path.display());
        };
        let started = self.lab.timeline.now();
        let mut argv = vec![path, "--test-threads=1", "--include-ignored", "--exact"];
        argv.extend(program.tests.iter().map(String::as_str));
        let outcome = self.exec(directory, &argv, LONGEST)?;
        Ok(Ended {
            passed: outcome.code == 0,
            seconds: (self.lab.timeline.now() - started).as_secs_f64(),
            text: outcome.stdout + &outcome.stderr,
        })
    }

    /// Runs any command of this machine, such as a benchmark.
    pub fn run_command(&self, command: &[String]) -> Result<Outcome> {
        let mut argv = vec!["bash", "-c", TEE, "bash"];
        argv.extend(command.iter().map(String::as_str));
        self.exec("/", &argv, 4 * LONGEST)
    }

    fn exec(&self, directory: &str, command: &[&str], timeout: Duration) -> Result<Outcome> {
        let mut argv = vec!["unshare", "--mount", "sh", "-c", ENTER, "sh", directory, "env"];
        argv.extend(self.environment.iter().map(String::as_str));
        argv.extend(command);
        self.lab.exec(HOST, &argv, "", timeout)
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
