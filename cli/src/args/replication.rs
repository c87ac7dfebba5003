//! `bell replication …`: copies of VMs at another site.

use std::time::Duration;

use bellwether_proto::v1;
use clap::{ArgGroup, Args, Subcommand, value_parser};

use crate::parse;

#[derive(Subcommand, Debug)]
pub enum ReplicationCommand {
    Enable(ReplicationEnableArgs),
    Set(ReplicationSetArgs),
    /// End a replication, and delete the replica with its recovery points
    ///
    /// Run it at the site that owns the VMs. They keep running. A VM that has checkpoints at the other site stays
    /// there too, stopped. The name of a VM in a consistency group ends the replication of the whole group.
    #[command(after_help = "Examples:\n  bell replication disable web-1\n  \
        bell replication disable web-1 --force --yes")]
    Disable {
        #[command(flatten)]
        of: ReplicationArg,
        /// Remove this site's part even if the other site does not answer, or is the owner
        #[arg(long)]
        force: bool,
        /// With a witness: the other site is permanently lost. If it is only cut off, it will start the VMs too
        #[arg(long, requires = "force")]
        site_lost: bool,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Stop sending changes; they are still tracked, so resuming needs no full copy
    #[command(after_help = "Example:\n  bell replication pause web-1")]
    Pause(ReplicationArg),
    /// Send the changes since a pause, and continue to replicate
    #[command(after_help = "Example:\n  bell replication resume web-1")]
    Resume(ReplicationArg),
    /// Show the achieved RPO, the backlog and the link's rate, for both directions
    ///
    /// RPO is the age of the newest recovery point, which is the most that a failover would lose now. BACKLOG is what
    /// has changed and has not been committed by the replica.
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  bell replication status\n  bell replication status web-1"
    )]
    Status {
        /// Show the details of this VM or group
        #[arg(value_parser = parse::name)]
        name: Option<String>,
    },
    /// List the recovery points that this site holds, the oldest first
    ///
    /// Points of the kind `journal` expire by themselves. An `unreplicated` point holds the disks that this site had
    /// when the other site failed over, and stays until you delete it.
    #[command(after_help = "Examples:\n  bell replication points web-1\n  \
        bell replication points web-1 --delete 412")]
    Points {
        #[command(flatten)]
        of: ReplicationArg,
        /// Delete this `unreplicated` point
        #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u64).range(1..))]
        delete: Option<u64>,
        /// Do not ask for confirmation on a terminal
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
pub struct ReplicationArg {
    /// A replicated VM or group; write SITE/NAME if two sites use the name
    #[arg(value_parser = parse::name)]
    pub name: String,
}

/// Replicate a VM or a consistency group to another site
///
/// The first copy runs in the background, and after it only changes are sent. With --wait, the command shows the
/// first copy's progress, and returns when the replica has a recovery point.
///
/// The VMs of a group share their recovery points, and always move between sites together. If the group exists,
/// the VMs are added to it, and only they are copied.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell replication enable web-1 --to west --wait\n  \
    bell replication enable db-1 app-1 --group shop --to west --freeze-every 1h\n  \
    bell replication enable app-2 --group shop --to west\n  \
    bell replication enable files --to west --rpo 5m --bandwidth 2M --seed nas")]
pub struct ReplicationEnableArgs {
    /// Names or IDs of the VMs; more than one need --group
    #[arg(value_name = "VM", required = true, value_parser = parse::name)]
    pub vms: Vec<String>,
    /// The site that keeps the replica
    #[arg(long, value_name = "SITE", value_parser = parse::name)]
    pub to: String,
    /// The name of a new or an existing consistency group
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    pub group: Option<String>,
    #[command(flatten)]
    pub settings: ReplicationSettingsArgs,
    /// Start from the newest backups in this repository of the other site, and send only the differences
    #[arg(long, value_name = "REPOSITORY", value_parser = parse::name)]
    pub seed: Option<String>,
}

/// Change a replication, at the site that owns its VMs
#[derive(Args, Debug)]
#[command(
    group = ArgGroup::new("change")
        .args(["rpo", "limit", "journal", "journal_size", "freeze_every", "require_backups"])
        .args(["witness", "no_witness", "compare"])
        .required(true)
        .multiple(true),
    after_help = "Examples:\n  bell replication set web-1 --rpo 30s --journal 1d\n  \
    bell replication set shop --witness north"
)]
pub struct ReplicationSetArgs {
    #[command(flatten)]
    pub of: ReplicationArg,
    #[command(flatten)]
    pub settings: ReplicationSettingsArgs,
    /// Fail over automatically, with this third site as the witness; the VMs need the lease arbiter
    #[arg(long, value_name = "SITE", value_parser = parse::name, conflicts_with = "no_witness")]
    pub witness: Option<String>,
    /// Leave failover to an operator
    #[arg(long)]
    pub no_witness: bool,
    /// Compare all data with the replica by hash once, instead of relying on changed-block tracking
    #[arg(long)]
    pub compare: bool,
}

#[derive(Args, Debug)]
pub struct ReplicationSettingsArgs {
    /// The recovery point objective: how far the replica may be behind, from 2s to 1d [initially: 5s]
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    pub rpo: Option<Duration>,
    /// Limit what is sent, in bytes per second: 10M is 10 MiB/s, and 0 is no limit [initially: 0]
    #[arg(long = "bandwidth", alias = "limit", value_name = "RATE", value_parser = parse::bytes_per_s)]
    pub limit: Option<u64>,
    /// How long the replica keeps older recovery points [initially: 1h]
    #[arg(long, value_name = "TIME", value_parser = parse::seconds)]
    pub journal: Option<u64>,
    /// How much space they may take; 0 is a fifth of the disks, but at least 1 GiB [initially: 0]
    #[arg(long, value_name = "SIZE", value_parser = parse::bytes_or_none)]
    pub journal_size: Option<u64>,
    /// How often to freeze the guests for an application-consistent point, or `off` [initially: off]
    #[arg(long, value_name = "TIME", value_parser = parse::seconds_or_off)]
    pub freeze_every: Option<u64>,
    /// Whether a VM that is in a backup policy at one site is not ready until it is in one at the other [initially: on]
    #[arg(long, value_name = "on|off", value_parser = parse::on_off)]
    pub require_backups: Option<bool>,
}

impl ReplicationSettingsArgs {
    /// `None` if no option was given.
    pub fn settings(&self) -> Option<v1::ReplicationSettings> {
        let settings = v1::ReplicationSettings {
            rpo_ms: self.rpo.map(|rpo| rpo.as_millis() as u64),
            bytes_per_s: self.limit,
            journal_s: self.journal,
            journal_bytes: self.journal_size,
            freeze_interval_s: self.freeze_every,
            require_backups: self.require_backups,
        };
        if settings == v1::ReplicationSettings::default() { None } else { Some(settings) }
    }
}
