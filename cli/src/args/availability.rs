//! `bell cluster ha …` and `bell cluster balance`.

use std::time::Duration;

use clap::{Args, Subcommand};

use crate::parse;

#[derive(Subcommand, Debug)]
pub enum HaCommand {
    /// Suspend failover and fencing for a time
    ///
    /// Use this before work on the network. VMs stay on unreachable nodes, and no host is powered off, evicted or
    /// quarantined. If a host really fails, its VMs stay down until the suspension ends or you run
    /// `bell node confirm-down`.
    ///
    /// Safety rules still apply. A guest under the lease arbiter pauses when its node loses the controllers, and its
    /// watchdog may reset the host. A guest on storage with fast fencing pauses when its node loses both the
    /// controllers and the storage.
    ///
    /// The suspension ends by itself. Run the command again to set a new end.
    #[command(after_help = "Examples:\n  bell cluster ha off --for 2h\n  \
        bell cluster ha off --for 30m --vm db")]
    Off {
        /// For how long, from 1s to 24h
        #[arg(long = "for", value_name = "TIME", value_parser = parse::duration)]
        duration: Duration,
        /// Suspend only this VM's failover; its host can still be fenced for other VMs
        #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        vm: Option<String>,
    },
    /// End a suspension now
    ///
    /// The VMs of dead nodes fail over at once. An isolated node cannot learn of the early end, and keeps its VMs
    /// until the original one. Suspensions of single VMs stay until you end them with --vm, or they expire.
    #[command(after_help = "Examples:\n  bell cluster ha on\n  bell cluster ha on --vm db")]
    On {
        /// End only this VM's own suspension
        #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        vm: Option<String>,
    },
}

#[derive(Args, Debug)]
pub struct BalanceArgs {
    /// Show the loads and the migrations, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}
