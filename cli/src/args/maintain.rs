//! `bell cluster maintain`.

use std::time::Duration;

use bellwether_types::host_command::check_command_name;
use clap::{ArgGroup, Args};

use crate::parse;

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("work").required(true).multiple(true))]
pub struct MaintainArgs {
    /// Run this command on each host; it is the NAME of a table `[commands.NAME]` in the host's agent.toml
    #[arg(long, value_name = "COMMAND", group = "work", value_parser = command_name)]
    pub run: Option<String>,
    /// Reboot each host, after the command
    #[arg(long, group = "work")]
    pub reboot: bool,
    /// Maintain only these nodes, separated by commas [default: all]
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    pub nodes: Vec<String>,
    /// Continue the maintenance that has failed, with the host at which it stopped
    #[arg(long, group = "work", conflicts_with_all = ["run", "reboot", "nodes"])]
    pub resume: bool,
    /// How long a drain, a reboot or a return may take, from 1s to 24h; a command has its own timeout [default: 30m]
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    pub step_timeout: Option<Duration>,
    /// Only show the plan; the exit code is 4 if a host cannot be maintained
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

fn command_name(text: &str) -> Result<String, String> {
    check_command_name(text).map(|()| text.to_owned())
}
