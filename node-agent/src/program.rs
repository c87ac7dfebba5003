//! The entry point of `bellwether-agent`.

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use bellwether_log::EscapedFields;
use bellwether_types::text::Escaped;
use clap::Parser;
use tokio::runtime::Runtime;
use tracing_subscriber::EnvFilter;

use crate::cli::{Cli, Command, LeaveArgs, RunArgs, config_file, join};
use crate::config::AgentConfig;
use crate::host_commands::runner;
use crate::{agent, launch};

/// How long unfinished work may delay the exit.
const SHUTDOWN_MAX: Duration = Duration::from_secs(1);

pub fn main() -> ExitCode {
    bellwether_log::abort_on_panic();
    bellwether_manual::print_if_asked::<Cli>();
    match Cli::parse().command {
        // This process is about to exec the VMM, so nothing else may be set up first.
        Command::ExecVmm { command } => report(Err(launch::become_vmm(&command).into())),
        Command::Jailer => bellwether_jailer::main(),
        Command::RunHostCommand { dir } => {
            report(runner::main(dir).context("run a maintenance command"))
        }
        // A mover has its own runtime, whose threads have no raised priority.
        Command::Mover(settings) => {
            set_up();
            report(bellwether_mover::process::main(settings).context("run a data mover"))
        }
        Command::ServeLun(settings) => {
            set_up();
            report(crate::luns::server::main(settings).context("serve a LUN"))
        }
        other => report(start(other)),
    }
}

fn set_up() {
    bellwether_pki::install_crypto_provider();
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(std::io::stderr().is_terminal())
        .fmt_fields(EscapedFields)
        .with_writer(|| bellwether_log::Stderr)
        .init();
}

fn start(command: Command) -> anyhow::Result<()> {
    set_up();
    if bellwether_failpoint::active() {
        tracing::warn!("failpoints are active; this is for testing only");
    }
    let runtime = bellwether_member::start_runtime().context("start the async runtime")?;
    let result = carry_out(&runtime, command);
    // A thread that waits for dead storage must not keep the agent from ending.
    runtime.shutdown_timeout(SHUTDOWN_MAX);
    result
}

fn carry_out(runtime: &Runtime, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Join(args) => {
            let data_dir = args.data_dir.clone();
            let member = runtime.block_on(join(args)).map_err(|error| {
                let remedy = error.remedy().map(|remedy| format!("; {remedy}")).unwrap_or_default();
                anyhow::anyhow!("{error}{remedy}")
            })?;
            tracing::info!(
                node_id = %member.id,
                name = member.name,
                cluster = member.cluster_name,
                "joined the cluster; to start the agent, run: {}",
                member.start_command(&data_dir)
            );
            Ok(())
        }
        Command::Run(args) => runtime.block_on(run(args)),
        Command::Leave(args) => runtime.block_on(leave(args)),
        Command::RunHostCommand { .. } | Command::ServeLun(_) => Ok(()),
        Command::ExecVmm { .. } | Command::Jailer | Command::Mover(_) => Ok(()),
    }
}

async fn run(args: RunArgs) -> anyhow::Result<()> {
    let config = AgentConfig::load(args.config_file().as_deref())?;
    let config =
        AgentConfig { file: args.config_file(), guests_group: args.guests_group, ..config };
    agent::run(&args.data_dir, config).await
}

async fn leave(args: LeaveArgs) -> anyhow::Result<()> {
    let config = AgentConfig::load(config_file(&args.data_dir, args.config.as_deref()).as_deref())?;
    let limit = Duration::from_secs(args.timeout_s);
    crate::leave::run(&args.data_dir, config.boot_id()?, limit).await
}

#[allow(clippy::print_stderr, reason = "the last word of a command to whoever started it")]
fn report(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bellwether-agent: {}", Escaped(format_args!("{error:#}")));
            ExitCode::FAILURE
        }
    }
}
