//! `cargo xtask bench scale`: how the controllers scale, in memory and as processes under load.

use anyhow::Result;

use crate::command::{cargo, forwarded, run, target_dir};

/// Measure how the controllers scale with nodes and VMs.
///
/// core: ten in-memory clusters of up to 1,000 nodes and 100,000 VMs, each in its own process. Measures the state's
/// memory, commands per second, a snapshot's size and the time to write and read it, recovery time of a restarted
/// controller (a snapshot and up to 5,000 later commands), an idle planning round, the failover readiness of all VMs,
/// the first round of draining a tenth of the nodes, and all planning when a tenth of the nodes fails at once. Times
/// are CPU time on one core.
///
/// packing: fills random clusters until no more VMs fit. The VMs must then use at least 95 percent of the capacity; no
/// plan can exceed 100 percent.
///
/// grpc: three real controllers with mutual TLS and their logs in /tmp, and one process of simulated hosts. The hosts
/// join, register, renew and report as agents do, and answer commands as if their VMMs had executed them; they load the
/// controllers and do not test agents. For each size it measures joining; creating and starting all VMs, 32 requests at
/// a time; idle CPU and memory; rebuilding a killed controller's snapshot in a separate process; that controller's
/// restart until it has caught up; and the failover of all VMs after a tenth of the hosts lose power. CPU time covers
/// only the controllers; wall time covers everything on this machine.
///
/// listing: the time of a filtered page of VMs over REST, with 100,000 VMs.
///
/// Two growth exponents are fitted for each measure: one for more VMs on a fixed number of nodes, and one for more
/// nodes with a fixed number of VMs. An exponent of 1 means linear growth.
#[derive(clap::Args)]
pub struct Args {
    /// Print one JSON object on standard output. Its keys include `cells` (the results for each cluster size), `growth`
    /// (the exponents), `packing`, and `grpc`, which has its own `cells` and `growth`
    #[arg(long)]
    json: bool,
    /// Smoke test with small clusters; takes a minute or two
    #[arg(long)]
    quick: bool,
    /// Run only this part of the benchmark: core, packing, grpc or listing
    #[arg(long, value_name = "PART")]
    only: Option<String>,
    /// Sizes of the clusters with real controllers, such as 50x1000
    #[arg(long, value_name = "NODESxVMS,..")]
    grpc: Option<String>,
    /// Number of VMs in the `listing` part of the benchmark [default: 100000]
    #[arg(long, value_name = "N")]
    listing_vms: Option<String>,
    /// Leave the cluster of the `listing` benchmark running, and print a login for its web console
    #[arg(long)]
    keep: bool,
}

/// The packages of the benchmark and of the programs that it needs to run a group of controllers.
const PROGRAM_PACKAGES: [&str; 4] =
    ["bellwether-scale", "bellwether-controller", "bell", "bellwether-demo"];

pub fn bench(args: &Args) -> Result<()> {
    let flags = [("json", args.json), ("quick", args.quick), ("keep", args.keep)];
    let arguments = forwarded(
        &flags,
        &[("only", &args.only), ("grpc", &args.grpc), ("listing-vms", &args.listing_vms)],
    );
    let mut build = vec!["build", "--release", "--bins"];
    build.extend(PROGRAM_PACKAGES.iter().flat_map(|package| ["-p", package]));
    run(&mut cargo(&build))?;
    let program = target_dir(false).join("bellwether-bench-scale");
    run(std::process::Command::new(program).args(arguments))
}
