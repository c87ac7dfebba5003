//! `bell dr plan …`.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};

use crate::parse;

#[derive(Subcommand, Debug)]
pub enum RecoveryPlanCommand {
    /// Create a plan from a TOML file, or replace the one of that name
    ///
    /// Apply it at the site where the VMs are to start. A tier starts when the one before has
    /// passed its gate: `started` (the default), `heartbeat`, or KEY=VALUE from the guest.
    ///
    ///     name = "shop"
    ///     drill = "0 3 * * 0"          # optional: run it as a test on this schedule
    ///     time_zone = "Europe/Berlin"  # of the schedule; UTC by default
    ///
    ///     [networks]                   # the other site's name = this site's
    ///     lan = "dr-lan"
    ///
    ///     [addresses]                  # the new address of a VM's first NIC
    ///     db-1 = "10.2.0.10"
    ///
    ///     [[tier]]
    ///     name = "database"
    ///     vms = ["db-1"]
    ///     gate = "heartbeat"
    ///     timeout = "5m"
    ///
    ///     [[tier]]
    ///     name = "web"
    ///     vms = ["web-1", "web-2"]
    #[command(verbatim_doc_comment, after_help = "Example:\n  bell dr plan apply shop.toml")]
    Apply {
        /// The plan file
        file: PathBuf,
    },
    /// List the plans, with their next drills
    #[command(after_help = "Example:\n  bell dr plan list")]
    List,
    /// Show a plan's tiers, networks and addresses
    #[command(after_help = "Example:\n  bell dr plan show shop")]
    Show {
        /// The plan's name
        #[arg(value_parser = parse::name)]
        name: String,
    },
    /// Delete a plan; its reports stay
    #[command(after_help = "Example:\n  bell dr plan delete shop")]
    Delete {
        /// The plan's name
        #[arg(value_parser = parse::name)]
        name: String,
    },
    Run(RecoveryPlanRunArgs),
    /// List the reports of the last 100 runs and drills, or show one with each VM's RTO and RPO
    #[command(after_help = "Examples:\n  bell dr plan reports shop\n  \
        bell dr plan reports --number 7")]
    Reports {
        /// Only those of this plan
        #[arg(value_parser = parse::name)]
        name: Option<String>,
        /// Show this report in full
        #[arg(long, value_name = "N")]
        number: Option<u64>,
    },
}

/// Bring a plan's VMs to this site, or test that
///
/// A failover shows what would be lost, and asks. A run that was interrupted can be repeated.
#[derive(Args, Debug)]
#[command(
    group = ArgGroup::new("mode").args(["switchover", "failover", "test"]).required(true),
    after_help = "Examples:\n  bell dr plan run shop --test --keep 1h\n  \
    bell dr plan run shop --switchover\n  bell dr plan run shop --failover"
)]
pub struct RecoveryPlanRunArgs {
    /// The plan's name
    #[arg(value_parser = parse::name)]
    pub name: String,
    /// Move the VMs without loss, as `bell dr switchover` does
    #[arg(long, conflicts_with_all = ["at", "frozen", "dry_run", "keep", "force"])]
    pub switchover: bool,
    /// Start the VMs from their replicas, as `bell dr failover` does
    #[arg(long, conflicts_with_all = ["cold", "keep"])]
    pub failover: bool,
    /// Start copies on isolated networks, as `bell dr test` does
    #[arg(long, conflicts_with_all = ["cold", "at", "frozen", "dry_run", "force"])]
    pub test: bool,
    /// With --switchover: shut the guests down, and boot them here
    #[arg(long)]
    pub cold: bool,
    /// With --failover: use the newest recovery points at or before this time, such as 14:30 or '10m ago'
    #[arg(long, value_name = "TIME", value_parser = parse::instant_ms)]
    pub at: Option<u64>,
    /// With --failover: use only points for which the guests were frozen or stopped
    #[arg(long)]
    pub frozen: bool,
    /// With --failover: also take over VMs that would not start here, or whose replication the other site has forgotten
    #[arg(long)]
    pub force: bool,
    /// With --failover: only show what would be lost
    #[arg(long)]
    pub dry_run: bool,
    /// With --failover: do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// With --test: leave the copies running for this long, or until `bell dr end-test`
    #[arg(long, value_name = "TIME", value_parser = parse::seconds, num_args = 0..=1, default_missing_value = "1h")]
    pub keep: Option<u64>,
}
