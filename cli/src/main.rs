//! `bell`, the command-line client for administering a cluster.
//!
//! ```text
//! args      command-line definition and help       contexts  cluster endpoints and identities
//! commands  one function for each command          client    RPCs, with retry across controllers
//! output    everything that is printed             watch     waiting for tasks to finish
//! console   the serial console of a VM             exit      exit codes, errors, remedies
//! ```
#![forbid(unsafe_code)]

mod args;
mod client;
mod command_line;
mod commands;
mod console;
mod contexts;
mod exit;
mod legacy;
mod output;
mod parse;
mod spec_file;
mod watch;

use std::process::ExitCode;

use args::Cli;
use exit::{Exit, Failure};
use output::Output;

fn main() -> ExitCode {
    let cli = command_line::parse();
    let global_options = command_line::cluster_options(&cli.global);
    bellwether_pki::install_crypto_provider();
    let output = Output::new(cli.global.output);
    match run(cli, &output) {
        Ok(()) => Exit::Done.into(),
        Err(failure) => {
            let failure = failure.with_global_options(&global_options);
            output.failure(&failure);
            failure.exit.into()
        }
    }
}

fn run(cli: Cli, output: &Output) -> Result<(), Failure> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| {
            Failure::new(Exit::Refused, format!("cannot start the async runtime: {error}"))
        })?;
    runtime.block_on(commands::run(cli, output))
}
