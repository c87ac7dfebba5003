//! `cargo xtask bench ft`: measures fault tolerance.

use anyhow::Result;

use crate::command::{Profile, build_programs, forwarded};
use crate::{cluster, kvm, lab, setup};

const PROGRAM: &str = "bellwether-bench-migrate";
/// The memory that the guest uses on an emulated host, which takes minutes to encrypt 1 GiB.
const EMULATED_IN_USE_MIB: &str = "32";

/// Measure fault tolerance, beside QEMU's COLO and the same VM without a standby
///
/// Measures the pause of a sync, the added latency of a network reply, the guest's speed, its flushed writes, and its
/// silence after a failure. It needs root, and QEMU 7.2 for COLO. Without /dev/kvm it runs on one of the lab's emulated
/// hosts, whose clock counts instructions.
#[derive(clap::Args)]
pub struct Args {
    /// Print the result as one JSON object on standard output
    #[arg(long)]
    json: bool,
    /// Measure only these rows: pause, cost, silence
    #[arg(long, value_name = "ROW,..")]
    only: Option<String>,
    /// The guest uses only this many MiB of its 1 GiB [default: all; 32 on an emulated host]
    #[arg(long, value_name = "MIB")]
    in_use: Option<String>,
    /// How often the guest's speed and each failure are measured [default: 3]
    #[arg(long, value_name = "N")]
    turns: Option<String>,
    /// The build to measure; `lab` compiles in half the time, but its programs run more slowly
    #[arg(long, default_value = "release", value_parser = ["release", "lab"])]
    profile: String,
}

pub fn bench(args: &Args) -> Result<()> {
    setup::ensure_qemu()?;
    setup::ensure(&[("ip", &["iproute2"]), ("unshare", &["util-linux"])])?;
    let (profile, kvm) = (Profile::parse(&args.profile).unwrap_or(Profile::Release), kvm::check());
    let in_use = args.in_use.clone().or(kvm.is_err().then(|| EMULATED_IN_USE_MIB.into()));
    let options = [("only", &args.only), ("in-use", &in_use), ("turns", &args.turns)];
    let arguments = [vec!["ft".into()], forwarded(&[("json", args.json)], &options)].concat();
    let Err(error) = kvm else { return cluster::launch(PROGRAM, profile, &arguments) };
    eprintln!(
        "{error:#}\n\nThe benchmark runs on an emulated host instead. See docs/dev/lab.md.\n"
    );
    build_programs(profile, &[&cluster::CLUSTER_PROGRAMS[..], &[PROGRAM]].concat())?;
    let program = std::path::absolute(profile.directory().join(PROGRAM))?.display().to_string();
    let mut words = vec!["--profile", profile.name(), "exec", &program];
    words.extend(arguments.iter().map(String::as_str));
    lab::run_command(&words)
}
