//! `bell audit …`.

use std::path::PathBuf;

use bellwether_types::audit::OUTCOMES;
use clap::{Args, Subcommand};

use crate::parse;

#[derive(Subcommand, Debug)]
pub enum AuditCommand {
    /// List changes, logins and refusals, newest first
    #[command(
        after_help = "Examples:\n  bell audit list --target web-1\n  bell audit list --outcome refused --since '2h ago' --all -o json"
    )]
    List(AuditList),
    /// Write the hash chain as JSON lines, oldest first
    #[command(
        after_help = "Examples:\n  bell audit export --to audit.jsonl\n  bell audit export --after 1200 >> audit.jsonl"
    )]
    Export {
        /// Write to this new file instead of standard output
        #[arg(long, value_name = "FILE")]
        to: Option<PathBuf>,
        /// Export only entries with a number greater than N
        #[arg(long, value_name = "N", default_value_t = 0)]
        after: u64,
    },
    /// Check that no entry of the chain was altered or removed
    #[command(after_help = "Examples:\n  bell audit verify\n  bell audit verify audit.jsonl")]
    Verify {
        /// An export to check without a cluster [default: the cluster's log]
        file: Option<PathBuf>,
    },
}

#[derive(Args, Debug)]
pub struct AuditList {
    /// Show only this caller, such as ann or token:ci
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Show only this operation, such as StartVm or Login
    #[arg(long, value_name = "NAME")]
    pub action: Option<String>,
    /// Show only requests for this VM or other object
    #[arg(long, value_name = "NAME")]
    pub target: Option<String>,
    /// Show only requests with this outcome
    #[arg(long, value_parser = OUTCOMES)]
    pub outcome: Option<String>,
    /// Show only entries from this time on, such as '2026-03-01 14:30' or '2h ago'
    #[arg(long, value_name = "TIME", value_parser = parse::first_instant_ms)]
    pub since: Option<u64>,
    /// Show only entries up to this time
    #[arg(long, value_name = "TIME", value_parser = parse::instant_ms)]
    pub until: Option<u64>,
    /// Show at most N entries
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: u32,
    /// Show all entries
    #[arg(long, conflicts_with = "limit")]
    pub all: bool,
    /// Continue an earlier list, which has printed this token
    #[arg(long, value_name = "TOKEN")]
    pub page: Option<String>,
}
