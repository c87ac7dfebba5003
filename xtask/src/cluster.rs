//! Programs that run whole clusters: the demo and the benchmarks.

use std::process::Command;

use anyhow::{Result, ensure};

use crate::command::{Profile, build_programs, forwarded, guest_cargo, run};
use crate::{bench_ft, bench_overhead, bench_san, bench_vmm, kvm, lab, scale, setup};

/// Run, live-migrate and fail over a real VM on a three-node cluster on this machine.
///
/// Builds the programs and starts three nodes, each with a controller and an agent, with mutual TLS and a directory
/// as shared storage. It then creates a VM, migrates it, kills its node, kills the leader, restarts the node,
/// saves and restores the VM, backs it up, deletes it and restores it from the backup. The exit status is 0 only if
/// every check passes. It leaves nothing behind.
/// It needs no root, and installs nothing. Without access to /dev/kvm it emulates the VM's CPU, and says so.
#[derive(clap::Args)]
pub struct Demo {
    /// Print the measurements as one JSON object on standard output
    #[arg(long)]
    json: bool,
    /// Leave the cluster running at the end, and print how to connect to it
    #[arg(long)]
    keep: bool,
    /// Show disaster recovery instead: replication to a second cluster, a test, switchovers, a failover and a failback
    #[arg(long)]
    dr: bool,
    /// Emulate the VM's CPU even if this machine has KVM
    #[arg(long)]
    emulate: bool,
    /// Run on the lab's emulated hosts, with their own kernels and NFS. That installs packages, and takes much longer
    #[arg(long, conflicts_with_all = ["emulate", "release", "debug"])]
    lab: bool,
    /// Use the release build, which takes twice as long to compile and migrates faster
    #[arg(long)]
    release: bool,
    /// Use the debug build (the default)
    #[arg(long, conflicts_with = "release")]
    debug: bool,
}

/// Measure the downtime of live migration
///
/// Runs 30 migrations each with 256 MiB, 1, 4 and 12 GiB of filled memory, at dirty rates of 0, 10, 50 and 90 % of
/// the storage's direct I/O write throughput, measured in the same run. Also runs two migrations without pre-copy,
/// and checkpoints, saves and restores. A full run takes hours. Sizes that do not fit twice into this machine's
/// memory are skipped.
///
/// It also compares both migration paths with QEMU's live migration, in turns, with 1 and 4 GiB. That part takes a few
/// minutes, and needs room for three VMs of each size. QEMU is installed if it is missing.
#[derive(clap::Args)]
pub struct BenchMigrate {
    /// Print the result as one JSON object on standard output
    #[arg(long)]
    json: bool,
    /// VM memory sizes to measure
    #[arg(long, value_name = "MIB,..")]
    sizes: Option<String>,
    /// Dirty rates, as fractions of the storage's write throughput, such as 0,0.5
    #[arg(long, value_name = "PART,..")]
    dirty: Option<String>,
    /// Migrations for each size and dirty rate
    #[arg(long, value_name = "N")]
    moves: Option<String>,
    /// Migrations without pre-copy for each size and dirty rate
    #[arg(long, value_name = "N")]
    baseline_moves: Option<String>,
    /// Checkpoints, saves and restores of each size [default: 4]
    #[arg(long, value_name = "N")]
    saves: Option<String>,
    /// Guests use only this many MiB (at most half of each VM's memory), which allows VMs larger than this machine
    #[arg(long, value_name = "MIB")]
    in_use: Option<String>,
    /// The storage to measure [default: a directory in /tmp]
    #[arg(long, value_name = "DIR")]
    storage: Option<String>,
    /// The connections of a migration over the network [default: 4]
    #[arg(long, value_name = "N")]
    streams: Option<String>,
    /// Run only the comparison with QEMU
    #[arg(long, conflicts_with_all = ["dirty", "moves", "baseline_moves", "saves"])]
    only_comparison: bool,
    /// Migrations of each contender in the comparison; 0 skips the comparison [default: 5]
    #[arg(long, value_name = "N")]
    turns: Option<String>,
    /// The most migrations by QEMU with its default settings, whose bandwidth limit makes each one slow [default: 1]
    #[arg(long, value_name = "N")]
    qemu_default_turns: Option<String>,
    /// Dirty rates of the comparison, in MiB/s [default: 50]
    #[arg(long, value_name = "RATE,..")]
    dirty_mib_s: Option<String>,
    /// Contenders of the comparison [default: storage,network,qemu-default,qemu-tuned,qemu-tls,qemu-multifd]
    #[arg(long, value_name = "NAME,..")]
    contenders: Option<String>,
    /// Smoke test: 4 migrations each with 128 MiB and 256 MiB
    #[arg(long)]
    quick: bool,
    /// Use the debug build; only for smoke tests
    #[arg(long)]
    debug: bool,
}

/// Inject faults at random moments of each step of migrations and saves.
///
/// Each round starts a migration or a save of a busy VM. In one of its steps it kills or stops a process, fills the
/// storage, truncates the state file, removes its directory, or makes its I/O fail or stall (needs root and FUSE).
/// It then heals the fault and checks that one VMM runs the guest, its memory and journal are intact, a retry
/// succeeds, and no file is left behind. Every fault is tried at every step before any is repeated. The first
/// failure stops the run and prints the seed and the round.
#[derive(clap::Args)]
pub struct TortureMigrate {
    /// How long to run, in minutes [default: 10]
    #[arg(long, value_name = "N")]
    minutes: Option<String>,
    /// Seed for the faults and their timing [default: derived from the current time]
    #[arg(long, value_name = "N")]
    seed: Option<String>,
    /// Number of clusters that are tested in parallel; three is best on two CPUs [default: 1]
    #[arg(long, value_name = "N")]
    clusters: Option<String>,
    /// Use the debug build, which the tests have already built; meant for a run with one cluster
    #[arg(long)]
    debug: bool,
}

/// Kill the mover, the VMM, the agent and the leader at each step of backups and restores.
///
/// After each kill it checks that the guest is thawed and has seen no error, that every listed backup restores to the
/// right bytes, and that the next backup succeeds and is incremental. It takes about five minutes.
#[derive(clap::Args)]
pub struct TortureBackup {
    /// Only the steps whose names contain this text, such as `frozen`
    #[arg(long, value_name = "TEXT")]
    step: Option<String>,
}

/// Measure backups and restores, beside restic and borg
///
/// Measures full and incremental backups, also after a failover, full and instant restores, the repository's size,
/// the guest's pause and write rate, and the mover's memory. Installs restic and borg if they are missing.
#[derive(clap::Args)]
pub struct BenchBackup {
    /// Measure copies beside `restic copy`, and single files, instead; needs guestfish
    #[arg(long)]
    recovery: bool,
    /// Measure thin checkpoints of that disk, and of one ten times as large, instead
    #[arg(long, conflicts_with = "recovery")]
    checkpoints: bool,
    /// Measure only the guest's write rates: with tracking, during a backup, and under a thin checkpoint
    #[arg(long, conflicts_with_all = ["recovery", "checkpoints"])]
    writes: bool,
    /// Print the result as one JSON object on standard output
    #[arg(long)]
    json: bool,
    /// The disk's size; /tmp needs twelve times as much free space [default: 4096]
    #[arg(long, value_name = "MIB")]
    size: Option<String>,
    /// The build to measure; `lab` compiles in half the time, but its programs run more slowly
    #[arg(long, default_value = "release", value_parser = ["release", "lab"])]
    profile: String,
}

/// Cut the link, and kill either site's leader, at each step of replication, a switchover and a failover.
///
/// After each fault it checks that the VM runs at exactly one site, with its memory and journal, that it never ran at
/// both, and that the other site's replica catches up.
#[derive(clap::Args)]
pub struct TortureDr {
    /// Only the steps whose names contain this text, such as `arrival`
    #[arg(long, value_name = "TEXT")]
    step: Option<String>,
}

/// Measure replication, switchover and failover
///
/// Two clusters on this machine are paired over a link with 50 ms round trip and 100 Mbit/s. Measures the achieved
/// RPO, the bytes on the link, the data sent again after a host crash, the guest's write rate with the link cut, the
/// downtime of a switchover, and the failover of a plan with 20 VMs.
#[derive(clap::Args)]
pub struct BenchDr {
    /// Print the result as one JSON object on standard output
    #[arg(long)]
    json: bool,
    /// Measure only these rows: rpo, link, crash, cut, switchover, plan, leaders
    #[arg(long, value_name = "ROW,..")]
    only: Option<String>,
    /// The size of the replicated disk's data [default: 512]
    #[arg(long, value_name = "MIB")]
    size: Option<String>,
    /// How long the RPO and the bytes on the link are measured [default: 60]
    #[arg(long, value_name = "N")]
    seconds: Option<String>,
    /// The build to measure; `dev` is only for smoke tests
    #[arg(long, default_value = "release", value_parser = ["release", "lab", "dev"])]
    profile: String,
}

/// Drive two paired clusters with random operations, and compare them with a model
///
/// It renames things, reuses names, and kills clients, agents, leaders and hosts. It checks each VM's bytes and
/// settings, that a refusal changes nothing, that nothing stays stuck, and that nothing leaks. A failure prints the
/// commands that led to it. See docs/dev/soak.md.
#[derive(clap::Args, Default)]
pub struct Soak {
    /// Seed for the sequence of operations [default: derived from the current time]
    #[arg(long, value_name = "N")]
    pub seed: Option<String>,
    /// How long to run; from 10 minutes on, every kind of operation must succeed once [default: 10]
    #[arg(long, value_name = "N")]
    pub minutes: Option<String>,
    /// Test the programs in this directory, such as those of a release [default: those of this checkout]
    #[arg(long, value_name = "DIR")]
    pub programs: Option<String>,
    /// Leave out the operations whose names contain one of these texts
    #[arg(long, value_name = "TEXT,..")]
    pub skip: Option<String>,
    /// Run only the operations with these names, in this order, again and again
    #[arg(long, value_name = "NAME,..")]
    pub only: Option<String>,
    /// How long to retry a failing command, and how long to wait for the clusters to match the model [default: 120]
    #[arg(long, value_name = "SECONDS")]
    pub timeout: Option<String>,
    /// After how many operations everything is deleted, so that whatever remains is a leak [default: 200]
    #[arg(long, value_name = "N")]
    pub round: Option<String>,
    /// After a failure, continue on new clusters with the next seed
    #[arg(long)]
    pub keep_going: bool,
    /// Let every command run to its end; the sequence of operations stays the same
    #[arg(long)]
    pub no_interruptions: bool,
    /// Print each command as it ends
    #[arg(long)]
    pub verbose: bool,
}

#[derive(clap::Subcommand)]
pub enum Torture {
    Backup(TortureBackup),
    Dr(TortureDr),
    Migrate(TortureMigrate),
    /// Kill or stop the primary, the standby, their link, their hosts and the leader of a fault-tolerant VM at random instants
    Standby {
        /// Number of faults
        #[arg(long, value_name = "N", default_value = "300")]
        rounds: String,
        /// Seed for their timing [default: derived from the current time]
        #[arg(long, value_name = "N")]
        seed: Option<String>,
    },
}

#[derive(clap::Subcommand)]
pub enum Bench {
    Backup(BenchBackup),
    Dr(BenchDr),
    /// Measure the loss of a host that runs managed Ceph, beside Ceph's stock settings.
    ///
    /// Three hosts run in namespaces, with real daemons on loop devices. It needs root, and takes about 30 minutes.
    Failover {
        /// Print the result as one JSON object on standard output
        #[arg(long)]
        json: bool,
        /// How long to look for false failovers under CPU and disk load [default: 15]
        #[arg(long, value_name = "N")]
        load_minutes: Option<String>,
        /// Measure only these rows: managed, stock, managed_30, managed_1_tib
        #[arg(long, value_name = "ROW,..")]
        only: Option<String>,
    },
    Ft(bench_ft::Args),
    /// Measure imports of other products' VMs: adoption, a copy beside `qemu-img convert`, a cutover, and 100 VMs at once
    Import {
        /// Print the result as one JSON object on standard output
        #[arg(long)]
        json: bool,
        /// The data on the disk that is copied [default: 4096]
        #[arg(long, value_name = "MIB")]
        size: Option<String>,
        /// The build profile: release, lab or dev
        #[arg(long, value_name = "PROFILE", default_value = "release")]
        profile: String,
    },
    Migrate(BenchMigrate),
    Overhead(bench_overhead::Args),
    San(bench_san::Args),
    Scale(scale::Args),
    Vmm(bench_vmm::Args),
}

pub fn torture(args: &TortureMigrate) -> Result<()> {
    let options = [("minutes", &args.minutes), ("seed", &args.seed), ("clusters", &args.clusters)];
    let profile = if args.debug { Profile::Dev } else { Profile::Lab };
    launch("bellwether-torture-migrate", profile, &forwarded(&[], &options))
}

pub fn torture_standby(rounds: &str, seed: Option<&str>) -> Result<()> {
    setup::ensure_test_packages()?;
    let options = [("standby", &Some(rounds.to_owned())), ("seed", &seed.map(str::to_owned))];
    launch("bellwether-torture-migrate", Profile::Lab, &forwarded(&[], &options))
}

/// This test mostly waits, so the debug build that the tests have already made is fast enough.
pub fn torture_backup(args: &TortureBackup) -> Result<()> {
    launch("bellwether-torture-backup", Profile::Dev, &forwarded(&[], &[("step", &args.step)]))
}

pub fn torture_dr(args: &TortureDr) -> Result<()> {
    launch("bellwether-torture-dr", Profile::Dev, &forwarded(&[], &[("step", &args.step)]))
}

/// Builds the soak test, and returns the command that runs it.
pub fn soak(args: &Soak) -> Result<Command> {
    let flags = [
        ("keep-going", args.keep_going),
        ("no-interruptions", args.no_interruptions),
        ("verbose", args.verbose),
    ];
    let options = [
        ("seed", &args.seed),
        ("minutes", &args.minutes),
        ("programs", &args.programs),
        ("skip", &args.skip),
        ("only", &args.only),
        ("timeout", &args.timeout),
        ("round", &args.round),
    ];
    prepare("bellwether-soak", Profile::Dev, &forwarded(&flags, &options))
}

fn bench_dr(args: &BenchDr) -> Result<()> {
    let profile = Profile::parse(&args.profile).unwrap_or(Profile::Release);
    let options = [("only", &args.only), ("size", &args.size), ("seconds", &args.seconds)];
    launch("bellwether-bench-dr", profile, &forwarded(&[("json", args.json)], &options))
}

fn bench_backup(args: &BenchBackup) -> Result<()> {
    let path = setup::ensure_backup_peers()?;
    let profile = Profile::parse(&args.profile).unwrap_or(Profile::Release);
    let arguments = forwarded(
        &[
            ("json", args.json),
            ("recovery", args.recovery),
            ("checkpoints", args.checkpoints),
            ("writes", args.writes),
        ],
        &[("size", &args.size)],
    );
    run(prepare("bellwether-bench-backup", profile, &arguments)?.env("PATH", path))
}

pub fn demo(args: &Demo) -> Result<()> {
    if args.lab {
        ensure!(!(args.dr && args.keep), "the lab cannot keep two sites; omit --keep or --lab");
        return lab::run_command(match args {
            Demo { keep: true, .. } => &["up", "--keep"],
            Demo { dr: true, json: true, .. } => &["run", "dr", "--json"],
            Demo { dr: true, .. } => &["run", "dr"],
            Demo { json: true, .. } => &["run", "demo", "--json"],
            _ => &["run", "demo"],
        });
    }
    let profile = if args.release { Profile::Release } else { Profile::Dev };
    let minutes = if args.release { "10 to 20" } else { "4 to 9" };
    eprintln!(
        "On two cores, the first build takes {minutes} minutes. The demo then takes about a minute.\n\n\
         [1/2] Build the programs"
    );
    build_programs(profile, &CLUSTER_PROGRAMS)?;
    eprintln!("\n[2/2] Run the demo");
    let emulate = args.emulate || kvm::is_emulation_forced();
    let flags = [("json", args.json), ("keep", args.keep), ("dr", args.dr), ("emulate", emulate)];
    run(Command::new(profile.directory().join("bellwether-demo")).args(forwarded(&flags, &[])))
}

pub fn bench(which: &Bench) -> Result<()> {
    let args = match which {
        Bench::Backup(args) => return bench_backup(args),
        Bench::Dr(args) => return bench_dr(args),
        Bench::Failover { json, load_minutes, only } => {
            setup::ensure(&crate::web::CEPH)?;
            // Timers and Ceph decide these times, so a release build would only take longer.
            return launch(
                "bellwether-bench-failover",
                Profile::Lab,
                &forwarded(&[("json", *json)], &[("load-minutes", load_minutes), ("only", only)]),
            );
        }
        Bench::Ft(args) => return bench_ft::bench(args),
        Bench::Import { json, size, profile } => {
            return launch(
                "bellwether-bench-backup",
                Profile::parse(profile).unwrap_or(Profile::Release),
                &forwarded(&[("json", *json), ("imports", true)], &[("size", size)]),
            );
        }
        Bench::Overhead(args) => return bench_overhead::bench(args),
        Bench::San(args) => return bench_san::bench(args),
        Bench::Scale(args) => return scale::bench(args),
        Bench::Vmm(args) => return bench_vmm::bench(args),
        Bench::Migrate(args) => args,
    };
    let options = [
        ("sizes", &args.sizes),
        ("dirty", &args.dirty),
        ("moves", &args.moves),
        ("baseline-moves", &args.baseline_moves),
        ("saves", &args.saves),
        ("in-use", &args.in_use),
        ("turns", &args.turns),
        ("streams", &args.streams),
        ("qemu-default-turns", &args.qemu_default_turns),
        ("dirty-mib-s", &args.dirty_mib_s),
        ("contenders", &args.contenders),
        ("storage", &args.storage),
    ];
    let profile = if args.debug { Profile::Dev } else { Profile::Release };
    let flags =
        [("json", args.json), ("quick", args.quick), ("only-comparison", args.only_comparison)];
    if args.turns.as_deref() != Some("0") {
        kvm::require()?;
        setup::ensure_qemu()?;
    }
    launch("bellwether-bench-migrate", profile, &forwarded(&flags, &options))
}

/// Builds the programs of a cluster, and runs one of them.
pub fn launch(program: &str, profile: Profile, arguments: &[String]) -> Result<()> {
    run(&mut prepare(program, profile, arguments)?)
}

fn prepare(program: &str, profile: Profile, arguments: &[String]) -> Result<Command> {
    setup::ensure_packages()?;
    build_programs(profile, &[&CLUSTER_PROGRAMS[..], &[program]].concat())?;
    let mut command = Command::new(profile.directory().join(program));
    kvm::provide(&mut command)?;
    command.args(arguments);
    Ok(command)
}

pub const CLUSTER_PROGRAMS: [&str; 5] =
    ["bell", "bellwether-agent", "bellwether-controller", "bellwether-demo", "bellwether-vmm"];

/// Builds the guest for the VMM's tests and the lab. Clusters use the copy in `bellwether-demo`.
pub fn build_guest() -> Result<()> {
    run(&mut guest_cargo(&["build", "--release", "--bin", "bellwether-guest"]))
}
