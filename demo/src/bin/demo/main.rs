//! The demo: three nodes on this machine run, live-migrate and fail over a real VM.
#![forbid(unsafe_code)]
// This program's output is meant for the terminal.
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod backup;
mod dr;
mod report;
mod steps;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use bellwether_demo::kvm::{self, Kvm};
use bellwether_demo::{Cluster, Options, reaper};
use clap::Parser;

use report::Report;

/// Commands to suggest for a cluster that is left running.
const COMMANDS: &[&str] =
    &["cluster status", "node list", "vm list", "vm console web-1", "event list --follow"];
const DR_COMMANDS: &[&str] = &["vm list", "replication status", "dr switchover web-1"];

/// Run, live-migrate and fail over a real VM on a three-node cluster on this machine.
///
/// Starts three nodes, each with a controller and an agent, on loopback addresses and in a directory below /tmp. It
/// then creates a VM, migrates it, kills its node, kills the leader, restarts the node, saves and restores the VM,
/// lets a standby take it over, backs it up, deletes it and restores it from the backup.
/// The exit status is 0 only if every check passes. `bell demo` runs this program.
///
/// It needs no root; without root the VM is not jailed. Without access to /dev/kvm it emulates the VM's CPU, and says
/// so. The programs bell, bellwether-controller, bellwether-agent and bellwether-vmm must be beside this one or in PATH.
#[derive(Parser)]
#[command(name = "bellwether-demo", version, max_term_width = 100)]
struct Cli {
    /// Print the measurements as one JSON object on standard output
    #[arg(long)]
    json: bool,
    /// Leave the cluster running at the end, and print how to connect to it
    #[arg(long)]
    keep: bool,
    /// Show disaster recovery instead: replication to a second cluster, a test, switchovers, a failover and a failback
    #[arg(long, conflicts_with = "stop")]
    dr: bool,
    /// Emulate the VM's CPU even if this machine has KVM; only the built-in guest runs on it
    #[arg(long, conflicts_with = "stop")]
    emulate: bool,
    /// Stop the cluster that --keep left in this directory, and remove its files
    #[arg(long, value_name = "DIR", conflicts_with = "keep")]
    stop: Option<PathBuf>,
    /// Act as the reaper of the cluster in this directory
    #[arg(long, value_name = "DIR", hide = true, exclusive = true)]
    reap: Option<PathBuf>,
}

fn main() -> ExitCode {
    bellwether_manual::print_if_asked::<Cli>();
    let cli = Cli::parse();
    let done = match (&cli.reap, &cli.stop) {
        (Some(root), _) => reaper::reap(root),
        (None, Some(root)) => stop(root, cli.json),
        (None, None) => return run(&cli),
    };
    if let Err(error) = &done {
        eprintln!("error: {error:#}");
    }
    if done.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn stop(root: &Path, json: bool) -> Result<()> {
    reaper::remove_cluster(root)?;
    if json {
        println!("{}", serde_json::json!({ "removed": root.to_string_lossy() }))
    } else {
        println!("Stopped the demo cluster and removed {}.", root.display())
    }
    Ok(())
}

#[tokio::main]
async fn run(cli: &Cli) -> ExitCode {
    let mut report = Report::new();
    let done = demonstrate(cli, &mut report).await;
    if let Err(error) = &done {
        report.fail(&format!("{error:#}"));
    }
    report.print_table();
    if let Ok(Some(kept)) = done {
        eprintln!("{kept}");
    }
    if cli.json {
        println!("{}", report.to_json());
    }
    if report.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the demo. With --keep, returns the instructions for using the cluster that is left running.
async fn demonstrate(cli: &Cli, report: &mut Report) -> Result<Option<String>> {
    let kvm = Kvm::probe();
    report.is_emulated = cli.emulate || !kvm.is_real();
    if report.is_emulated {
        eprintln!("The VM's CPU is emulated. The cluster, the VMM and its devices are real.");
    }
    if let Kvm::Unusable(error) = &kvm {
        eprintln!("Cannot open /dev/kvm: {error}. {}", kvm::remedy(error));
    }
    let options =
        Options { manage_networks: false, force_emulation: cli.emulate, ..Options::default() };
    let (clusters, commands) = if cli.dr {
        (Vec::from(dr::all(report, options, cli.keep).await?), DR_COMMANDS)
    } else {
        (vec![one_cluster(report, options).await?], COMMANDS)
    };
    if cli.keep {
        let mut text = String::new();
        for cluster in &clusters {
            text += &prepare_for_use(cluster, commands).await?;
        }
        clusters.into_iter().for_each(|cluster| drop(cluster.keep()));
        return Ok(Some(text));
    }
    clusters.into_iter().try_for_each(Cluster::finish)?;
    report.check("all processes are stopped and all files are removed", true)?;
    Ok(None)
}

async fn one_cluster(report: &mut Report, options: Options) -> Result<Cluster> {
    report.step("Start three nodes, each with a controller and an agent, connected by mutual TLS");
    let cluster = Cluster::start(options).await?;
    report.say(&format!("cluster directory: {}", cluster.root().display()));
    steps::all(cluster, report).await
}

/// Adds a user, and on KVM an image, to a cluster that is left running, and returns the instructions for using it.
async fn prepare_for_use(cluster: &Cluster, commands: &[&str]) -> Result<String> {
    let password = cluster.user("admin", "admin").await?;
    let (console, ca) = (cluster.nodes()[0].web_url(), cluster.ca_file());
    let words = cluster.bell().words();
    let (name, bell, root) = (cluster.name(), &cluster.binaries().bell, cluster.root());
    let mut lines = Vec::from_iter(commands.iter().map(|it| format!("  {words} {it}\n"))).concat();
    if cluster.is_emulated() {
        lines += &format!(
            "\nThe emulated CPU boots no images, and no kernel but the test guest. To add a VM:\n\n  \
             {words} vm create web-2 --memory 64M --kernel {} --start\n",
            cluster.binaries().guest.display()
        );
    } else {
        cluster.boot_image("test-guest").await?;
    }
    Ok(format!(
        "\nThe cluster {name} is still running. Open its web console:\n\n  \
         address   {console}\n  user      admin\n  password  {password}\n\n\
         The browser warns of the certificate unless it trusts {}. Or try:\n\n{lines}\n\
         To stop it and remove its files:\n\n  {} demo --stop {}\n",
        ca.display(),
        bell.display(),
        root.display()
    ))
}
