//! Programs that run whole clusters: the demonstration and the benchmarks.

use anyhow::{Result, bail};

use crate::command::{cargo, guest_cargo, options, options_with_values, run, target_dir};
use crate::{lab, scale, setup};

const DEMO_HELP: &str = "\
Three nodes on this machine run, move and rescue a real VM.

Usage: cargo xtask demo [--json] [--keep] [--debug]

Builds what is needed, starts a cluster of three nodes (each with a controller and an agent of its
own, mutual TLS between all of them, a shared directory as storage), and then creates a VM, moves
it, kills its node, kills the leader, brings the node back, and saves and restores the VM. Each
claim is checked; the exit status is 0 only if all of them hold. It leaves nothing behind.
Where this machine offers no KVM, the same is done on emulated hosts (`cargo xtask lab`).

Options:
  --json   Print the measurements as one JSON object on standard output
  --keep   Leave the cluster running at the end, and print how to talk to it
  --debug  Use the debug build, which is quicker to make and slower to run";

const BENCH_HELP: &str = "\
Measurements.

Usage: cargo xtask bench migrate [--json] [--sizes MIB,..] [--dirty PART,..] [--moves N]
                                 [--baseline-moves N] [--saves N] [--in-use MIB] [--storage DIR]
                                 [--quick] [--debug]
       cargo xtask bench scale --help

migrate: how long a guest stands still when it is moved. 30 moves each with 256 MiB, 1, 4 and
12 GiB of filled memory, rewritten at 0, 10, 50 and 90 % of what the same storage gives to a plain
direct writer in the same run; two without pre-copy; checkpoints, saves and restores. All of that takes
hours. A size that this machine's memory does not hold twice is left out.

Options:
  --json              Print the result as one JSON object on standard output
  --sizes 256,1024    Other sizes of the VMs' memory, MiB
  --dirty 0,0.5       Other parts of the plain writer's rate at which it is rewritten
  --moves N           Other moves of each cell
  --baseline-moves N  Other moves of each cell without pre-copy
  --saves N           Checkpoints, saves and restores of each size (4)
  --in-use MIB        Guests use only so much, at most half of each size: for VMs larger than this machine
  --storage DIR       The storage to measure [default: a directory in /tmp]
  --quick             4 moves each with 128 MiB and 256 MiB: only to see that it works
  --debug             Use the debug build: only to see that it works";

const TORTURE_HELP: &str = "\
Faults at random moments of each step of moves and saves.

Usage: cargo xtask torture migrate [--minutes N] [--seed N] [--clusters N] [--debug]

Each round begins a move or a save of a busy VM. In one of its steps it kills or stops somebody, fills
the storage, tears the file, takes its directory away, or has it fail or stall (as root, with FUSE).
Then it heals, and checks: one VMM runs the guest, its memory and its journal are whole, a new attempt
succeeds, no file is left over. Each fault meets each step before any meets one again. The first
failure ends it and prints the seed and the round. It runs a release build of its own, which can be held at a step.

Options:
  --minutes N   How long to go on (10)
  --seed N      Chooses the faults and their moments (from the time of day)
  --clusters N  Clusters side by side, which share the rounds out (1). A round waits for much of its
                time: on two processors three get more done than one, and than six
  --debug       Use the debug build, which the tests have made already; for one cluster";

pub fn torture(arguments: &[&str]) -> Result<()> {
    let Some(("migrate", rest)) = arguments.split_first().map(|(name, rest)| (*name, rest)) else {
        println!("{TORTURE_HELP}");
        let asked = arguments.iter().any(|word| matches!(*word, "-h" | "--help"));
        return if asked { Ok(()) } else { bail!("say what is to be tortured: migrate") };
    };
    match options_with_values(
        rest,
        &["--minutes", "--seed", "--clusters", "--debug"],
        TORTURE_HELP,
    )? {
        true => launch("bellwether-torture-migrate", "torture", rest),
        false => Ok(()),
    }
}

pub fn demo(arguments: &[&str]) -> Result<()> {
    if !options(arguments, &["--json", "--keep", "--debug"], DEMO_HELP)? {
        return Ok(());
    }
    if let Err(error) = setup::check_kvm() {
        println!(
            "{error:#}\n\nSo the demonstration runs on emulated hosts, whose processors have AMD-V: it takes \
             minutes, and its times mean nothing. docs/lab.md tells more.\n"
        );
        return demo_in_lab(arguments);
    }
    launch("bellwether-demo", "release", arguments)
}

/// The same on hosts of the lab; they need no KVM of this machine.
fn demo_in_lab(arguments: &[&str]) -> Result<()> {
    if arguments.contains(&"--keep") {
        return lab::run_command(&["up", "--keep"]);
    }
    let mut words = vec!["run", "demo"];
    words.extend(arguments.iter().filter(|word| **word == "--json"));
    lab::run_command(&words)
}

pub fn bench(arguments: &[&str]) -> Result<()> {
    let (name, rest) = match arguments.split_first() {
        Some((name, rest)) if !name.starts_with('-') => (*name, rest),
        _ => ("", arguments),
    };
    if name == "scale" {
        return scale::bench(rest);
    }
    let known = [
        "--json",
        "--quick",
        "--debug",
        "--sizes",
        "--in-use",
        "--dirty",
        "--moves",
        "--baseline-moves",
        "--saves",
        "--storage",
    ];
    if !options_with_values(rest, &known, BENCH_HELP)? {
        return Ok(());
    }
    match name {
        "migrate" => launch("bellwether-bench-migrate", "release", rest),
        "" => bail!("which benchmark?\n\n{BENCH_HELP}"),
        other => bail!("there is no benchmark `{other}`\n\n{BENCH_HELP}"),
    }
}

/// Builds in this profile, unless the arguments ask for the debug build.
fn launch(program: &str, profile: &str, arguments: &[&str]) -> Result<()> {
    setup::ensure_packages()?;
    setup::check_kvm()?;
    build_guest()?;
    let debug = arguments.contains(&"--debug");
    let mut words = vec!["build", "--bins"];
    for package in PROGRAM_PACKAGES {
        words.extend(["-p", package]);
    }
    let mut built = target_dir(debug);
    if !debug {
        words.extend(["--profile", profile]);
        built.set_file_name(profile);
    }
    run(&mut cargo(&words))?;
    let rest: Vec<&str> = arguments.iter().copied().filter(|word| *word != "--debug").collect();
    run(std::process::Command::new(built.join(program)).args(rest))
}

/// The packages whose programs a cluster consists of.
const PROGRAM_PACKAGES: [&str; 6] = [
    "bellwether-bench-migrate",
    "bellwether-controller",
    "bellwether-agent",
    "bellwether-vmm",
    "bell",
    "bellwether-cluster-tests",
];

pub fn build_guest() -> Result<()> {
    run(&mut guest_cargo(&["build", "--release", "--bin", "bellwether-guest"]))
}
