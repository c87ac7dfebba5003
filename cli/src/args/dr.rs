//! `bell dr …`: switchover, failover and their tests.

mod plan;

use clap::{Args, Subcommand, value_parser};

pub use self::plan::*;
use super::ReplicationArg;
use crate::parse;

#[derive(Subcommand, Debug)]
pub enum DrCommand {
    /// Move a VM or group to the other site, without losing data
    ///
    /// Both sites must be up, and you can run it at either. The guests keep their memory and are paused briefly.
    /// Replication then continues in the other direction. Ctrl-C cancels a switchover only while it is still copying.
    #[command(after_help = "Examples:\n  bell dr switchover web-1 --to west\n  \
        bell dr switchover shop --cold")]
    Switchover {
        #[command(flatten)]
        args: SwitchoverArgs,
        /// Refuse unless the VMs would move to this site [default: the site that has the replica]
        #[arg(long, value_name = "SITE", value_parser = parse::name)]
        to: Option<String>,
    },
    Failover(FailoverArgs),
    /// Switch over to the site at which replication was enabled
    ///
    /// After a failover, that site becomes the replica when it returns, and receives only the differences. Run this
    /// once `bell replication status` shows that it has caught up.
    #[command(after_help = "Example:\n  bell dr failback web-1")]
    Failback(SwitchoverArgs),
    /// Let this site start its VMs although the other site does not answer
    ///
    /// After a site was down, it starts replicated VMs only when the other site says that it has not failed over.
    /// Use this command only if you know that it has not: otherwise the VMs run at both sites.
    #[command(after_help = "Example:\n  bell dr confirm web-1")]
    Confirm {
        #[command(flatten)]
        of: ReplicationArg,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    Test(RecoveryTestArgs),
    /// List the tests whose copies still exist
    #[command(after_help = "Example:\n  bell dr tests")]
    Tests,
    /// Remove the copies and networks of a test
    #[command(after_help = "Example:\n  bell dr end-test TEST")]
    EndTest {
        /// The test's name, from `bell dr tests`
        #[arg(value_parser = parse::name)]
        test: String,
    },
    /// Manage and run recovery plans, which start many VMs in order
    #[command(subcommand)]
    Plan(RecoveryPlanCommand),
}

#[derive(Args, Debug)]
pub struct SwitchoverArgs {
    #[command(flatten)]
    pub of: ReplicationArg,
    /// Shut the guests down and boot them at the destination, for sites whose CPUs or addresses differ
    #[arg(long)]
    pub cold: bool,
}

/// Start a VM or group here from its replica, when the other site is lost
///
/// Run it at the site that has the replica. It shows what would be lost, and asks. Without --at or --point it uses
/// the newest recovery point, which may be newer by then than the one that it showed.
///
/// If the other site is only cut off, its VMs keep running until it learns of the failover. It then stops them, and
/// keeps their unreplicated writes as a recovery point. If both sites are up, use `bell dr switchover` instead.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell dr failover web-1\n  \
    bell dr failover shop --at '10m ago' --frozen --dry-run\n  \
    bell dr failover web-1 --point 412 --yes")]
pub struct FailoverArgs {
    #[command(flatten)]
    pub point: PointArgs,
    /// Leave the VMs stopped
    #[arg(long)]
    pub no_start: bool,
    /// Fail over even if the VMs would not start here, or the other site has forgotten the replication
    #[arg(long)]
    pub force: bool,
    /// Only show what would be lost
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

/// Start copies of a replica on an isolated network, while replication continues
///
/// Run it at the site that has the replica. The copies are removed once they have passed the gate, unless you give
/// --keep. For this command, --timeout is the time that they have to pass it, 5m by default.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell dr test web-1 --gate heartbeat --timeout 2m\n  \
    bell dr test shop --at 14:30 --keep 1h")]
pub struct RecoveryTestArgs {
    #[command(flatten)]
    pub point: PointArgs,
    /// Leave the copies running for this long, or until `bell dr end-test`
    #[arg(long, value_name = "TIME", value_parser = parse::seconds, num_args = 0..=1, default_missing_value = "1h")]
    pub keep: Option<u64>,
    /// When a copy is healthy: `started`, `heartbeat` (its guest agent answers), or KEY=VALUE (its guest reports
    /// that value) [default: started]
    #[arg(long, value_name = "GATE")]
    pub gate: Option<String>,
}

#[derive(Args, Debug)]
pub struct PointArgs {
    #[command(flatten)]
    pub of: ReplicationArg,
    /// Use the newest recovery point at or before this time, such as '2026-03-01 14:30', 14:30 or '10m ago'
    #[arg(long, value_name = "TIME", value_parser = parse::instant_ms, conflicts_with = "number")]
    pub at: Option<u64>,
    /// Use this recovery point, from `bell replication points`
    #[arg(long = "point", value_name = "NUMBER", value_parser = value_parser!(u64).range(1..))]
    pub number: Option<u64>,
    /// Use only a point for which the guests were frozen or stopped
    #[arg(long)]
    pub frozen: bool,
}
