//! The command line.

use std::path::PathBuf;

use clap::{Parser, Subcommand};

/// The introduction in `--help`.
const ABOUT: &str = "\
Tests a host's fence device the way the cluster uses it, through any ClusterLabs fence agent.

A settings file (mode 0600) names the agent and its parameters; secrets are passed on standard input
only. For example n2.toml:

    agent = \"fence_ipmilan\"       # in /usr/sbin, from the package fence-agents
    off_ms = 40000                # how long `off` may take; a timeout is a failure
    status_ms = 10000
    confirm_ms = 5000             # how long the status may still say on afterwards
    [parameters]
    ip = \"10.0.9.2\"
    username = \"bellwether\"
    password = \"...\"
    lanplus = true";

#[derive(Debug, Parser)]
#[command(name = "bellwether-power", version, about = ABOUT, long_about = ABOUT, max_term_width = 100)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
    /// Print one JSON object on standard output.
    #[arg(long, global = true)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show a fence agent's actions and parameters, from its metadata.
    #[command(after_help = "Example:\n  bellwether-power describe fence_ipmilan")]
    Describe {
        /// `fence_NAME` in /usr/sbin, or a path.
        agent: String,
    },
    /// Check the settings against the agent's metadata, and query the host's power state.
    #[command(after_help = "Example:\n  bellwether-power check n2.toml")]
    Check { settings: PathBuf },
    /// Power off the host and verify that it is off. Everything that runs on it is lost.
    #[command(after_help = "Example:\n  bellwether-power off n2.toml --yes")]
    Off {
        settings: PathBuf,
        /// Confirm the power-off.
        #[arg(long, required = true)]
        yes: bool,
    },
    /// Power on the host.
    #[command(after_help = "Example:\n  bellwether-power on n2.toml")]
    On { settings: PathBuf },
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn off_requires_the_yes_flag() {
        assert!(Cli::try_parse_from(["bellwether-power", "off", "n2.toml"]).is_err());
        assert!(Cli::try_parse_from(["bellwether-power", "off", "n2.toml", "--yes"]).is_ok());
    }
}
