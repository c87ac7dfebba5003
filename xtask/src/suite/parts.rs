//! The full suite, in parts that are each meant to take at most 25 minutes on two cores, after the builds.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use self::Machine::{Here, Lab, LabWithoutKvm, NoVms};
use self::Work::{Simulator, Tests, Xtask};
use super::record::{self, Pass, Platform, Record};
use super::retry;
use super::runner::Scope;
use crate::{command, kvm, prerequisites, setup, sim};

/// The time budget of a part. The summary points out each part that exceeds it.
const PART_TIME_MAX: Duration = Duration::from_secs(25 * 60);

/// A part of the suite: its name, where its VMs run, and the work that it does.
struct Part(&'static str, Machine, Work);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Machine {
    /// On this machine's KVM, or else on the emulation.
    Here,
    Lab,
    /// In the lab, for the tests that the emulation skips. They need not run again if they have run on KVM.
    LabWithoutKvm,
    NoVms,
}

enum Work {
    Tests(Scope),
    Simulator {
        seeds: u32,
    },
    /// Command lines of `cargo xtask`.
    Xtask(&'static [&'static str]),
}

#[rustfmt::skip]
const PARTS: &[Part] = &[
    Part("crates", Here, Tests(Scope::Crates)),
    Part("clusters", Here, Tests(Scope::Clusters)),
    Part("slow-crates", Here, Tests(Scope::SlowCrates)),
    Part("slow-migrations", Here, Tests(Scope::SlowMigrations)),
    Part("slow-protection", Here, Tests(Scope::SlowProtection)),
    Part("slow-scale", Here, Tests(Scope::SlowScale)),
    Part("slow-clusters", Here, Tests(Scope::SlowClusters)),
    Part("servers", Here, Tests(Scope::Servers)),
    Part("managed-ceph", Here, Tests(Scope::OtherCeph)),
    Part("managed-ceph-faults", Here, Tests(Scope::CephFaults)),
    Part("managed-ceph-disks", Here, Tests(Scope::CephDisks)),
    Part("simulator-1", NoVms, Simulator { seeds: 5_000 }),
    Part("simulator-2", NoVms, Xtask(&["sim --from 5001 --seeds 5000"])),
    Part("simulator-3", NoVms, Xtask(&["sim --from 10001 --seeds 5000"])),
    Part("simulator-4", NoVms, Xtask(&["sim --from 15001 --seeds 5000"])),
    Part("soak", Here, Xtask(&["soak --minutes 20"])),
    Part("torture-backup", Here, Xtask(&["torture backup"])),
    Part("torture-migrate", Here, Xtask(&["torture migrate"])),
    Part("torture-standby", Here, Xtask(&["torture standby"])),
    Part("torture-dr-source", Here, Xtask(&[
        "torture dr --step dr.send", "torture dr --step dr.switchover", "torture dr --step dr.leaving",
    ])),
    Part("torture-dr-target", Here, Xtask(&[
        "torture dr --step dr.receive", "torture dr --step dr.arrival", "torture dr --step dr.promote",
    ])),
    Part("demos", Here, Xtask(&["demo", "demo --dr"])),
    Part("lab-vms-1", LabWithoutKvm, Xtask(&["lab --profile dev tests --share 1/4"])),
    Part("lab-vms-2", LabWithoutKvm, Xtask(&["lab --profile dev tests --share 2/4"])),
    Part("lab-vms-3", LabWithoutKvm, Xtask(&["lab --profile dev tests --share 3/4"])),
    Part("lab-vms-4", LabWithoutKvm, Xtask(&["lab --profile dev tests --share 4/4"])),
    Part("lab-clusters", LabWithoutKvm, Xtask(&["lab --profile dev clusters --real-kvm"])),
    Part("lab-vlans", Lab, Xtask(&["lab --profile dev tests --vlans"])),
    Part("upgrade-0.1", Lab, Xtask(&["upgrade-test --from 0.1"])),
    Part("upgrade-0.2", Here, Xtask(&["upgrade-test --from 0.2"])),
    Part("upgrade-0.3", Here, Xtask(&["upgrade-test --from 0.3"])),
    Part("lab-power", Lab, Xtask(&["lab run power-loss leader-and-node two-nodes two-nodes-lost host-reboot freeze-and-thaw"])),
    Part("lab-restarts", Lab, Xtask(&["lab run cold-start cluster-shutdown rolling-restart maintain"])),
    Part("lab-controllers", Lab, Xtask(&["lab run no-controllers lost-quorum"])),
    Part("lab-processes", Lab, Xtask(&[
        "lab run demo agent-killed fencer-killed vmm-killed agent-and-fencer-stopped stuck-vmm stuck-vmm-under-lease clock-jump",
    ])),
    Part("lab-network", Lab, Xtask(&["lab run both-networks-cut management-cut one-way-cut flapping-cable handover lease-hiccup"])),
    Part("lab-design", Lab, Xtask(&["lab run design"])),
    Part("lab-storage", Lab, Xtask(&["lab run storage-cut storage-frozen storage-full storage-lost nfs-restart disk-move"])),
    Part("lab-checkpoints", Lab, Xtask(&["lab run thin-checkpoints", "lab run --storage ceph thin-checkpoints"])),
    Part("lab-locks", Lab, Xtask(&["lab run locks long-lease nfs-revoked shut-out"])),
    Part("lab-luns", Lab, Xtask(&["lab run lun lun-multipath lun-power-loss"])),
    Part("lab-fencing", Lab, Xtask(&["lab run fire-drill no-watchdog watchdog-hang watchdog-partition switch-lies switched-off"])),
    Part("lab-migrations", Lab, Xtask(&[
        "lab run migrate migrate-and-destination-loss migrate-and-power-loss migrate-and-faults migrate-direct huge-pages",
    ])),
    Part("lab-migration-streams", Lab, Xtask(&["lab run migrate-streams"])),
    Part("lab-migration-cuts", Lab, Xtask(&["lab run migrate-and-cuts migrate-and-outages"])),
    Part("lab-migration-stops", Lab, Xtask(&["lab run migrate-and-stops migrate-and-takeovers"])),
    Part("lab-ceph", Lab, Xtask(&["lab run --storage ceph power-loss freeze-and-thaw both-networks-cut storage-frozen handover"])),
    Part("lab-ceph-migrations", Lab, Xtask(&["lab run --storage ceph migrate-and-takeovers migrate-and-outages"])),
    Part("lab-ceph-daemons", Lab, Xtask(&["lab run --storage ceph ceph-daemons disk-move"])),
    Part("lab-ceph-host-lost", Lab, Xtask(&["lab run --storage own ceph-host-lost"])),
    Part("lab-ceph-encrypted", Lab, Xtask(&["lab run --storage ceph encrypted"])),
    Part("lab-own-disks", Lab, Xtask(&["lab run --storage own --nodes 1 own-disks"])),
    Part("lab-13-own-disks", Lab, Xtask(&["lab --hosts debian-13 run --storage own --nodes 1 own-disks"])),
    Part("lab-san-hosts", Lab, Xtask(&["lab run --storage lun san-power-loss san-frozen san-cold-start"])),
    Part("lab-san-links", Lab, Xtask(&["lab run --storage lun san-paths san-cuts"])),
    Part("lab-san-leader", Lab, Xtask(&["lab run --storage lun san-leader"])),
    Part("lab-san-leader-off", Lab, Xtask(&["lab run --storage lun san-leader-off"])),
    Part("lab-san-moves", Lab, Xtask(&["lab run --storage lun san-moves san-rolling san-client-lost"])),
    Part("lab-san-space", Lab, Xtask(&["lab run --storage lun san-second san-memory san-lost-quorum"])),
    Part("lab-san-others", Lab, Xtask(&["lab run --storage lun san-link san-cable san-snapshot san-full"])),
    Part("lab-san-maintain", Lab, Xtask(&["lab run --storage lun maintain"])),
    Part("lab-san-server", Lab, Xtask(&["lab run --storage lun san-hung san-killed san-shutdown"])),
    Part("lab-san-features", Lab, Xtask(&["lab run --storage lun san-copies san-protection san-standby"])),
    Part("lab-debian", Lab, Xtask(&["lab run debian"])),
    Part("lab-import", Lab, Xtask(&["lab run --nodes 1 import-warm"])),
    Part("lab-import-faults", Lab, Xtask(&["lab run --nodes 1 import-restarted import-crashed"])),
    Part("lab-encrypted", Lab, Xtask(&["lab run encrypted"])),
    Part("lab-standby", Lab, Xtask(&["lab run standby", "lab run --storage ceph standby"])),
    Part("lab-standby-debian", Lab, Xtask(&["lab run standby-debian"])),
    Part("lab-uefi", Lab, Xtask(&["lab run uefi"])),
    Part("lab-uefi-encrypted", Lab, Xtask(&["lab run uefi-encrypted"])),
    Part("lab-first-vm", Lab, Xtask(&["lab run first-vm"])),
    Part("lab-acceptance", Lab, Xtask(&["lab run acceptance linux-grows"])),
    Part("lab-13", Lab, Xtask(&["lab --hosts debian-13 run power-loss", "lab --hosts mixed run acceptance"])),
    Part("lab-13-san", Lab, Xtask(&["lab --hosts debian-13 run --storage lun san-power-loss san-client-lost"])),
    Part("lab-13-uefi", Lab, Xtask(&["lab --hosts debian-13 run uefi"])),
    Part("lab-13-first-vm", Lab, Xtask(&["lab --hosts debian-13 run first-vm"])),
    Part("packages", NoVms, Xtask(&["package --debug --apt"])),
    Part("lab-backup", Lab, Xtask(&["lab run backup"])),
    Part("lab-dr", Lab, Xtask(&["lab run dr"])),
    Part("linux-boot", Lab, Xtask(&["linux-guest boot-1 boot-4 boot-pvh reboot power-button hvc0 no-bridge"])),
    Part("linux-restore", Lab, Xtask(&["linux-guest restore-1 restore-4 day watchdog"])),
    Part("linux-devices", Lab, Xtask(&["linux-guest disk net hotplug agent vsock"])),
    Part("linux-firmware", Lab, Xtask(&["linux-guest ipxe disk-image"])),
    Part("pc-chipset", Lab, Xtask(&["linux-guest chipset chipset-firmware tpm hyperv"])),
    Part("pc-boot", Lab, Xtask(&["linux-guest uefi netboot cd-bios cd-uefi"])),
    Part("pc-revision", Lab, Xtask(&["linux-guest secure-boot revision"])),
    Part("pc-devices", Lab, Xtask(&["linux-guest display input e1000 legacy"])),
    Part("pc-installer", Lab, Xtask(&["linux-guest installer"])),
];

pub fn names() -> impl Iterator<Item = &'static str> {
    PARTS.iter().map(|Part(name, ..)| *name)
}

pub fn list() {
    for Part(name, machine, work) in PARTS {
        let condition = if *machine == LabWithoutKvm { " (only without /dev/kvm)" } else { "" };
        println!("{name:<20} {work}{condition}");
    }
}

/// Runs the parts with these names, or all if there are none. With `since`, it leaves out those that have passed at or
/// after that revision.
pub fn run(chosen: &[String], since: Option<&str>) -> Result<()> {
    let record = Record::of(&command::root());
    // Find a damaged record now, and not after the first part.
    record.read()?;
    let passed = match since {
        Some(revision) => record.passes_since(revision)?,
        None => BTreeMap::new(),
    };
    let is_all_on_kvm =
        kvm::is_real() && !passed.values().any(|pass| pass.platform == Platform::Emulation);
    let mut outcomes = Vec::new();
    for part @ Part(name, machine, _) in PARTS {
        if !chosen.is_empty() && !chosen.iter().any(|it| it == name) {
            continue;
        }
        let outcome = if passed.contains_key(*name) {
            Outcome::Skipped("it has passed already")
        } else if *machine == LabWithoutKvm && is_all_on_kvm && chosen.is_empty() {
            Outcome::Skipped("its tests run natively on /dev/kvm")
        } else {
            eprintln!("\n=== part {name}");
            let started = Instant::now();
            let result = run_and_record(part, &record);
            Outcome::Ran(started.elapsed(), result)
        };
        eprintln!("=== part {name}: {outcome}");
        outcomes.push((*name, outcome));
    }
    println!("\n{}", summary(&outcomes));
    let failed: Vec<&str> =
        outcomes.iter().filter(|(_, it)| it.has_failed()).map(|(name, _)| *name).collect();
    ensure!(
        failed.is_empty(),
        "to repeat what failed: cargo xtask test --part {}",
        failed.join(",")
    );
    Ok(())
}

fn run_and_record(part: &Part, record: &Record) -> Result<()> {
    let Part(name, machine, work) = part;
    let platform = match machine {
        Here if kvm::is_real() => Platform::Kvm,
        Here => Platform::Emulation,
        Lab | LabWithoutKvm => Platform::Lab,
        NoVms => Platform::Nothing,
    };
    let before = record.clean_commit();
    work.run(*machine)?;
    if before == record.clean_commit()
        && let Some(commit) = before
    {
        return record.add(name, Pass { commit, platform });
    }
    eprintln!(
        "not recorded in {}: the checkout has uncommitted changes, or changed meanwhile",
        record::FILE
    );
    Ok(())
}

impl Work {
    fn run(&self, machine: Machine) -> Result<()> {
        match self {
            Tests(scope) => {
                if *scope == Scope::Crates {
                    setup::ensure(&[("/usr/sbin/fence_dummy", &["fence-agents"])])?;
                }
                prerequisites::require_none_missing(&super::only(*scope)?)
            }
            Simulator { seeds } => sim::seeds_and_scenarios(*seeds),
            Xtask(lines) => {
                let mut result = Ok(());
                for line in *lines {
                    let words: Vec<&str> = ["xtask"].into_iter().chain(line.split(' ')).collect();
                    // `lab tests` and `lab clusters` retry each test themselves.
                    let next = if machine == Lab {
                        retry::run(|| command::cargo(&words)).context(*line)
                    } else {
                        command::run(&mut command::cargo(&words))
                    };
                    result = result.and(next);
                }
                result
            }
        }
    }
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Tests(scope) => f.write_str(scope.description()),
            Simulator { seeds } => write!(f, "the scenario files, the crashes and {seeds} seeds"),
            Xtask(lines) => write!(f, "cargo xtask {}", lines.join("; ")),
        }
    }
}

enum Outcome {
    Ran(Duration, Result<()>),
    Skipped(&'static str),
}

impl Outcome {
    fn has_failed(&self) -> bool {
        matches!(self, Self::Ran(_, Err(_)))
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (took, result) = match self {
            Self::Skipped(reason) => return write!(f, "SKIPPED: {reason}"),
            Self::Ran(took, result) => (*took, result),
        };
        let verdict = if result.is_ok() { "passed" } else { "FAILED" };
        write!(f, "{verdict} in {:.1} min", took.as_secs_f64() / 60.0)?;
        if took > PART_TIME_MAX {
            write!(f, " (over {} min)", PART_TIME_MAX.as_secs() / 60)?;
        }
        result.as_ref().err().map_or(Ok(()), |error| write!(f, ": {error:#}"))
    }
}

fn summary(outcomes: &[(&str, Outcome)]) -> String {
    let count = |is: fn(&Outcome) -> bool| outcomes.iter().filter(|(_, it)| is(it)).count();
    let (failed, skipped) =
        (count(Outcome::has_failed), count(|it| matches!(it, Outcome::Skipped(_))));
    let passed = outcomes.len() - failed - skipped;
    let rows: String =
        outcomes.iter().map(|(name, outcome)| format!("{name:<20} {outcome}\n")).collect();
    format!("{rows}parts: {passed} passed, {failed} failed, {skipped} skipped")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use anyhow::anyhow;
    use clap::Parser;

    use super::*;
    use crate::command::root;
    use crate::{Cli, linux};

    fn lines() -> impl Iterator<Item = &'static str> {
        PARTS.iter().flat_map(|Part(.., work)| match work {
            Xtask(lines) => lines.to_vec(),
            Tests(_) | Simulator { .. } => Vec::new(),
        })
    }

    /// The arguments of all `xtask` command lines in `PARTS` that begin with `command`.
    fn words_after(command: &str) -> BTreeSet<&'static str> {
        let rests = lines().filter_map(|line| line.strip_prefix(command));
        rests
            .flat_map(|rest| {
                rest.trim_start_matches("--storage ceph ")
                    .trim_start_matches("--storage own ")
                    .trim_start_matches("--storage lun ")
                    .trim_start_matches("--nodes 1 ")
                    .split(' ')
            })
            .collect()
    }

    #[test]
    fn names_are_unique_and_command_lines_are_valid() {
        assert_eq!(names().collect::<BTreeSet<_>>().len(), PARTS.len());
        for line in lines() {
            assert!(Cli::try_parse_from(format!("xtask {line}").split(' ')).is_ok(), "{line}");
        }
    }

    #[test]
    fn the_record_names_only_parts() {
        for part in Record::of(&root()).read().unwrap().keys() {
            assert!(names().any(|name| name == part), "{part}");
        }
    }

    #[test]
    fn every_scenario_job_and_step_is_in_a_part() {
        let files = fs::read_dir(root().join("tests/lab/scenarios")).unwrap();
        let files: Vec<_> =
            files.map(|it| it.unwrap().file_name().into_string().unwrap()).collect();
        let scenarios = files.iter().filter_map(|name| name.strip_suffix(".scenario"));
        assert_eq!(words_after("lab run "), scenarios.collect());
        assert_eq!(words_after("linux-guest "), linux::all_jobs().into_iter().collect());

        let source = fs::read_to_string(root().join("tests/cluster/src/dr/faults.rs")).unwrap();
        let prefixes = words_after("torture dr --step ");
        for step in source.split('"').filter(|text| text.starts_with("dr.")) {
            assert!(prefixes.iter().any(|prefix| step.starts_with(prefix)), "{step}");
        }
    }

    #[test]
    fn the_summary_shows_failed_skipped_and_overlong_parts() {
        let minutes = |count: u64| Duration::from_secs(60 * count);
        let outcomes = [
            ("soak", Outcome::Ran(minutes(26), Ok(()))),
            ("demos", Outcome::Ran(minutes(2), Err(anyhow!("exit 1")))),
            ("servers", Outcome::Skipped("it has passed already")),
        ];
        let expected = "soak                 passed in 26.0 min (over 25 min)\n\
                        demos                FAILED in 2.0 min: exit 1\n\
                        servers              SKIPPED: it has passed already\n\
                        parts: 1 passed, 1 failed, 1 skipped";
        assert_eq!(summary(&outcomes), expected);
    }
}
