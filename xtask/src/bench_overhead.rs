//! `cargo xtask bench overhead`: measures migrations against the work that they cannot avoid.

use anyhow::Result;

use crate::cluster;
use crate::command::{Profile, forwarded};

/// Measure the CPU time of a migration, the duration of a drain and the cost of several streams
///
/// The row `cpu` compares the CPU time of both VMMs for a paused guest with that of a program that only encrypts as
/// much memory, sends it and decrypts it. The row `drain` compares the drain of a node that has 20 VMs with one
/// migration of their total memory. Their guests are idle, so they need no /dev/kvm. The row `streams` compares a busy
/// guest's downtime and longest silence with the default number of streams and with one; it needs /dev/kvm.
#[derive(clap::Args)]
pub struct Args {
    /// Print the result as one JSON object on standard output
    #[arg(long)]
    json: bool,
    /// Measure only these rows: cpu, drain, streams [default: cpu,drain]
    #[arg(long, value_name = "ROW,..")]
    only: Option<String>,
    /// The memory that is migrated in each turn, at least 640; the machine needs four times as much [default: 1280]
    #[arg(long, value_name = "MIB")]
    size: Option<String>,
    /// How often each side of a ratio is measured [default: 5]
    #[arg(long, value_name = "N")]
    turns: Option<String>,
    /// The build to measure; `dev` is only for smoke tests
    #[arg(long, default_value = "release", value_parser = ["release", "dev"])]
    profile: String,
}

pub fn bench(args: &Args) -> Result<()> {
    let options = [("only", &args.only), ("size", &args.size), ("turns", &args.turns)];
    let arguments = [vec!["overhead".into()], forwarded(&[("json", args.json)], &options)].concat();
    let profile = Profile::parse(&args.profile).unwrap_or(Profile::Release);
    cluster::launch("bellwether-bench-migrate", profile, &arguments)
}
