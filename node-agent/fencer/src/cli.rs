//! The command line.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

/// The introduction in `--help`.
const ABOUT: &str = "\
The Bellwether fencer. It fences this node when the agent, the controllers or the network fail.

It kills VMMs that keep running after their lease has expired. If that fails and a watchdog is
configured, the watchdog resets the host. VMs under the storage arbiter depend on neither: they keep
running without a lease. The watchdog is disabled unless you enable it in fencer.toml.

The fencer is a separate process, locked into memory and scheduled in real time. It handles no signals:
however it exits, an armed watchdog stays armed and resets the host unless a new fencer starts in time.";

/// The command line of `bellwether-fencer`.
#[derive(Debug, Parser)]
#[command(name = "bellwether-fencer", version, about = ABOUT, long_about = ABOUT, max_term_width = 100)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the fencer. Only `stop` shuts it down cleanly. Logs go to standard error.
    #[command(after_help = "Example:\n  bellwether-fencer run")]
    Run(Config),
    /// Check the configuration and this host's watchdog support, without arming the watchdog.
    #[command(after_help = "Example:\n  bellwether-fencer check --json")]
    Check(Report),
    /// Show the running fencer's status, and whether this node can provide a watchdog fence proof.
    #[command(after_help = "Example:\n  bellwether-fencer status --json")]
    Status(Report),
    /// Test the watchdog by letting it reset this host.
    ///
    /// Refused while the host has VMs: drain it first. The fencer stops petting the watchdog, which must reset the
    /// host within its timeout. If it does not, the watchdog stops counting as a fence proof, and the controllers
    /// are informed. `status` shows the result of the last drill.
    #[command(after_help = "Example:\n  bell node drain node3\n  bellwether-fencer drill --yes")]
    Drill {
        #[command(flatten)]
        config: Config,
        /// Confirm that this host may be reset.
        #[arg(long, required = true)]
        yes: bool,
    },
    /// Disarm the watchdog and stop the fencer. Refused while VMs on this host depend on the lease.
    #[command(after_help = "Example:\n  bellwether-fencer stop")]
    Stop(Config),
}

#[derive(Debug, Args)]
pub struct Config {
    /// Configuration file (TOML). All settings are optional.
    #[arg(long, value_name = "FILE", default_value = "/etc/bellwether/fencer.toml")]
    pub config: PathBuf,
}

#[derive(Debug, Args)]
pub struct Report {
    #[command(flatten)]
    pub config: Config,
    /// Print one JSON object on standard output.
    #[arg(long)]
    pub json: bool,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}
