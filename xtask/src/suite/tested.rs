//! The manual's table of what was tested where. It is generated from the record of passes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::parts;
use super::record::{Pass, Platform};

pub const PAGE: &str = "docs/reference/tested.md";

const INTRODUCTION: &str = "\
# What was tested where

<!-- `cargo xtask test --full` writes this page. -->

Bellwether has not run on physical servers. The table counts the parts of its test suite that have a recorded pass, and
gives the commits that they last passed at. VMs ran on one of these:

- **KVM:** that of the test machine. The nodes are processes, and share a kernel and a local disk.
- **Emulation:** the same processes on an [emulated CPU](../tutorial/demo.md#without-kvm), which runs only the test guest.
- **Lab:** QEMU machines under software emulation, each with Debian's kernel, its KVM, a watchdog and its own network.

| subject | parts passed | VMs ran on | commits |
|---|---|---|---|
";

struct Subject {
    title: &'static str,
    /// A part belongs to the first subject that has a prefix of its name.
    prefixes: &'static [&'static str],
}

#[rustfmt::skip]
const SUBJECTS: &[Subject] = &[
    Subject { title: "the VMM, the agent and the other programs, each alone", prefixes: &["crates", "slow-crates"] },
    Subject { title: "clusters, the console and the demos", prefixes: &["clusters", "slow-", "demos"] },
    Subject { title: "random operations, and faults at each step", prefixes: &["soak", "torture-"] },
    Subject { title: "simulated clusters", prefixes: &["simulator-"] },
    Subject { title: "directories, monitoring and automation, against the real programs", prefixes: &["servers"] },
    Subject { title: "packages, and upgrades from each release", prefixes: &["packages", "upgrade-"] },
    Subject { title: "Ceph", prefixes: &["managed-ceph", "lab-ceph", "lab-own-disks"] },
    Subject { title: "Debian 13 hosts", prefixes: &["lab-13"] },
    Subject { title: "the reference design's bonds, VLANs and bridge", prefixes: &["lab-design"] },
    Subject { title: "LUNs as disks", prefixes: &["lab-luns"] },
    Subject { title: "a SAN LUN as a storage", prefixes: &["lab-san"] },
    Subject { title: "Linux guests, firmware and PC devices", prefixes: &["linux-", "pc-", "lab-debian", "lab-uefi", "lab-first-vm"] },
    Subject { title: "the tests that the emulation skips", prefixes: &["lab-vms-", "lab-clusters"] },
    Subject { title: "other features and faults, mostly with NFS", prefixes: &["lab-"] },
];

pub fn write(checkout: &Path, passes: &BTreeMap<String, Pass>) -> Result<()> {
    fs::write(checkout.join(PAGE), page(passes)).with_context(|| format!("write {PAGE}"))
}

fn page(passes: &BTreeMap<String, Pass>) -> String {
    let mut text = INTRODUCTION.to_owned();
    for subject in SUBJECTS {
        text += &row(subject.title, passes);
    }
    text
}

fn row(title: &str, passes: &BTreeMap<String, Pass>) -> String {
    let (mut total, mut passed) = (0, 0);
    let (mut platforms, mut commits) = (BTreeSet::new(), BTreeSet::new());
    for part in parts::names() {
        if subject_of(part) != Some(title) {
            continue;
        }
        total += 1;
        let Some(pass) = passes.get(part) else { continue };
        passed += 1;
        commits.insert(format!("`{:.8}`", pass.commit));
        platforms.insert(match pass.platform {
            Platform::Kvm => "KVM",
            Platform::Emulation => "emulation",
            Platform::Lab => "lab",
            Platform::Nothing => "no VMs",
        });
    }
    let platforms = Vec::from_iter(platforms).join(", ");
    let commits = Vec::from_iter(commits).join(", ");
    format!("| {title} | {passed} of {total} | {platforms} | {commits} |\n")
}

fn subject_of(part: &str) -> Option<&'static str> {
    for subject in SUBJECTS {
        if subject.prefixes.iter().any(|prefix| part.starts_with(prefix)) {
            return Some(subject.title);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::super::record::Record;
    use super::*;
    use crate::command::root;

    #[test]
    fn every_part_has_a_subject() {
        for part in parts::names() {
            assert!(subject_of(part).is_some(), "add {part} to SUBJECTS");
        }
    }

    #[test]
    fn a_row_counts_the_passes_of_its_parts() {
        let pass = |commit: &str, platform| Pass { commit: commit.repeat(40), platform };
        let passes = BTreeMap::from([
            ("clusters".to_owned(), pass("a", Platform::Emulation)),
            ("demos".to_owned(), pass("b", Platform::Kvm)),
            ("slow-crates".to_owned(), pass("c", Platform::Kvm)),
        ]);
        let expected = "and the demos | 2 of 6 | KVM, emulation | `aaaaaaaa`, `bbbbbbbb` |\n";
        assert!(page(&passes).contains(expected), "{}", page(&passes));
    }

    #[test]
    fn the_page_matches_the_record() {
        let passes = Record::of(&root()).read().unwrap();
        if std::env::var_os("BELLWETHER_BLESS").is_some() {
            write(&root(), &passes).unwrap();
        }
        let written = fs::read_to_string(root().join(PAGE)).unwrap();
        assert!(written == page(&passes), "run `BELLWETHER_BLESS=1 cargo xtask t xtask tested::`");
    }
}
