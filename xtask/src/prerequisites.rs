//! Tests with prerequisites that not every machine meets.
//!
//! Rust's test harness cannot skip a test at run time. So such a test is marked `#[ignore = "needs WHAT"]`, and
//! fails if it is run where that is missing. This module finds these tests, and says which can run here.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use self::Probe::{RealKvm, Shell};
use crate::command::{output, root};
use crate::kvm;

const MARK: &str = "#[ignore = \"needs ";

#[derive(PartialEq, Eq, Debug)]
pub struct Prerequisite {
    /// The text that follows "needs" in a test's `#[ignore = "needs …"]` attribute.
    pub name: &'static str,
    probe: Probe,
}

#[derive(PartialEq, Eq, Debug)]
enum Probe {
    /// A command without side effects that succeeds if the prerequisite is met.
    Shell(&'static str),
    RealKvm,
}

const CGROUP_V1: &str = "root and cgroup v1";
const VLAN_FILTERING: &str = "a kernel with VLAN filtering";

static PREREQUISITES: [Prerequisite; 15] = [
    Prerequisite {
        name: "the right to mount",
        probe: Shell("unshare --mount mount -t tmpfs tmpfs /tmp"),
    },
    Prerequisite { name: "root and loop devices", probe: Shell("test -w \"$(losetup --find)\"") },
    Prerequisite {
        name: VLAN_FILTERING,
        probe: Shell("unshare --map-root-user --net ip link add br0 type bridge vlan_filtering 1"),
    },
    Prerequisite {
        name: "a kernel with isolated bridge ports",
        probe: Shell(
            "unshare --map-root-user --mount --net sh -ec 'mount -t sysfs none /sys; \
                ip link add br0 type bridge; ip tuntap add tap0 mode tap; \
                ip link set tap0 master br0; test -e /sys/class/net/tap0/brport/isolated'",
        ),
    },
    Prerequisite {
        name: "root and the network programs",
        probe: Shell(
            "PATH=$PATH:/usr/sbin unshare --net sh -ec 'ip link add vx0 type vxlan id 1 dstport 4789; \
                nft add table bridge probe; dnsmasq --version; busybox udhcpc --help; ping -V'",
        ),
    },
    Prerequisite {
        name: "root and namespaces",
        probe: Shell("unshare --mount --net --pid --fork setpriv --reuid 1879048193 true"),
    },
    Prerequisite {
        name: "user namespaces and udev",
        probe: Shell(
            "test -x /lib/systemd/systemd-udevd && unshare --map-root-user --mount --net --pid --fork \
                --mount-proc sh -ec 'mount -t sysfs none /sys; ip link add a type veth peer name b'",
        ),
    },
    Prerequisite {
        name: "a kernel with egress filters",
        probe: Shell(
            "PATH=$PATH:/usr/sbin unshare --map-root-user --net sh -ec 'python3 -V; ip link add a type veth peer name b; \
                nft \"table netdev t { chain c { type filter hook egress device lo priority 0; }; }\"'",
        ),
    },
    Prerequisite {
        name: "loop devices and XFS",
        // The mount fails, but makes the kernel load its module.
        probe: Shell(
            "unshare --mount mount -t xfs /dev/null /tmp; \
                test -w \"$(losetup --find)\" && grep -qw xfs /proc/filesystems",
        ),
    },
    Prerequisite { name: CGROUP_V1, probe: Shell("test -w /sys/fs/cgroup/pids/tasks") },
    Prerequisite {
        name: "guestfish with libguestfs-xfs",
        probe: Shell("command -v guestfish && test -x /sbin/mkfs.xfs && ls /boot/vmlinuz-*"),
    },
    Prerequisite {
        name: "virt-v2v and mmdebstrap",
        probe: Shell(
            "command -v virt-v2v && command -v nbdkit && command -v mmdebstrap && ls /boot/vmlinuz-*",
        ),
    },
    Prerequisite {
        name: "the package fence-agents",
        probe: Shell("test -x /usr/sbin/fence_dummy"),
    },
    Prerequisite {
        name: "the S3 server MinIO",
        probe: Shell("test -x target/minio/bin/minio || command -v minio"),
    },
    Prerequisite { name: "a real KVM", probe: RealKvm },
];

impl Prerequisite {
    pub fn is_real_kvm(&self) -> bool {
        self.probe == RealKvm
    }

    pub fn is_vlan_filtering(&self) -> bool {
        self.name == VLAN_FILTERING
    }

    /// Whether a part passes without the tests that need this. Parts in the lab run those of KVM and VLANs, and current
    /// distributions do not mount cgroup v1.
    fn is_excused(&self) -> bool {
        self.is_real_kvm() || self.is_vlan_filtering() || self.name == CGROUP_V1
    }

    fn is_met(&self) -> bool {
        let Shell(probe) = self.probe else { return kvm::is_real() };
        let mut shell = Command::new("sh");
        shell.args(["-c", probe]).current_dir(root());
        shell.stdout(Stdio::null()).stderr(Stdio::null());
        shell.status().is_ok_and(|status| status.success())
    }
}

/// A test function with a prerequisite.
#[derive(PartialEq, Eq, Debug)]
pub struct Test {
    pub function: String,
    pub needs: &'static Prerequisite,
}

/// Finds all tests in the workspace that have a prerequisite.
pub fn tests() -> Result<Vec<Test>> {
    let mut grep = Command::new("grep");
    grep.args([
        "-rlF",
        "--include=*.rs",
        "--exclude-dir=target",
        "--exclude-dir=node_modules",
        "--exclude-dir=xtask",
        MARK,
        ".",
    ]);
    let mut tests = Vec::new();
    for file in output(grep.current_dir(root()))?.lines() {
        let source =
            fs::read_to_string(root().join(file)).with_context(|| format!("read {file}"))?;
        tests.extend(tests_in(&source).with_context(|| file.to_owned())?);
    }
    Ok(tests)
}

/// An ignored test that does not run here.
pub struct LeftOut {
    pub name: String,
    /// `None` for a test that is always ignored, such as a measurement.
    pub lacks: Option<&'static Prerequisite>,
}

/// Of these ignored tests, returns those that cannot run here, and prints those that only lack a prerequisite.
pub fn not_runnable(ignored: Vec<String>) -> Result<Vec<LeftOut>> {
    let met: Vec<&Prerequisite> = PREREQUISITES.iter().filter(|it| it.is_met()).collect();
    let marked = tests()?;
    let mut left_out = Vec::new();
    for name in ignored {
        let lacks = needs_of(&marked, &name);
        if let Some(needs) = lacks {
            if met.contains(&needs) {
                continue;
            }
            eprintln!("SKIPPED {name}: needs {}", needs.name);
        }
        left_out.push(LeftOut { name, lacks });
    }
    Ok(left_out)
}

/// Fails if a part of the full suite cannot count as passed without these tests.
pub fn require_none_missing(left_out: &[LeftOut]) -> Result<()> {
    let lacking = left_out.iter().filter_map(|test| test.lacks).filter(|it| !it.is_excused());
    let names = Vec::from_iter(BTreeSet::from_iter(lacking.map(|it| it.name)));
    ensure!(
        names.is_empty(),
        "tests were SKIPPED that need {}; provide that, and repeat the part",
        names.join(", and ")
    );
    Ok(())
}

/// The prerequisite of the test with this full name.
pub fn needs_of(marked: &[Test], name: &str) -> Option<&'static Prerequisite> {
    let function = name.rsplit("::").next()?;
    Some(marked.iter().find(|test| test.function == function)?.needs)
}

fn tests_in(source: &str) -> Result<Vec<Test>> {
    source.split(MARK).skip(1).map(marked_test).collect()
}

/// Parses the source text that follows a [`MARK`], to find the prerequisite and the test's name.
fn marked_test(rest: &str) -> Result<Test> {
    let (name, rest) = rest.split_once('"').context("an attribute has no end")?;
    let needs = PREREQUISITES.iter().find(|known| known.name == name).with_context(|| {
        format!("a test needs `{name}`: add a probe for that to xtask/src/prerequisites.rs")
    })?;
    let function = rest.split_once("fn ").and_then(|(_, rest)| rest.split_once('('));
    let (function, _) = function.context("no function follows `#[ignore]`")?;
    Ok(Test { function: function.to_owned(), needs })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marked_test_is_found_with_its_prerequisite() {
        let source = "#[ignore = \"a measurement\"]\nfn slow() {}\n\
                      #[ignore = \"needs the right to mount\"]\nasync fn full() {}";
        let full = Test { function: "full".into(), needs: &PREREQUISITES[0] };
        assert_eq!(tests_in(source).unwrap(), [full]);
    }

    #[test]
    fn a_prerequisite_without_a_probe_is_an_error() {
        let error = tests_in("#[ignore = \"needs a tape drive\"]\nfn rewinds() {}").unwrap_err();
        assert!(error.to_string().contains("`a tape drive`"), "{error}");
    }

    #[test]
    fn a_part_does_not_pass_if_it_skipped_a_test_for_a_missing_program() {
        let without = |name: &str| {
            let lacks = PREREQUISITES.iter().find(|it| it.name == name);
            require_none_missing(&[LeftOut { name: "test".into(), lacks }])
        };
        for name in ["a measurement", "a real KVM", VLAN_FILTERING, CGROUP_V1] {
            assert!(without(name).is_ok(), "{name}");
        }
        let error = without("the S3 server MinIO").unwrap_err().to_string();
        assert!(error.contains("need the S3 server MinIO;"), "{error}");
    }

    #[test]
    fn every_prerequisite_has_a_test() {
        let tests = tests().unwrap();
        for known in &PREREQUISITES {
            assert!(tests.iter().any(|test| test.needs == known), "{}", known.name);
        }
    }
}
