//! `bell vm protect`.

use clap::Args;

/// Keep a standby of a VM on another node, so that the guest continues without a reboot if its host fails
///
/// The standby has the guest's memory. The guest's network frames, serial output and disk writes wait until the
/// standby has the state that caused them, so nothing that others have seen is taken back. This adds latency to every
/// reply and write, and reserves the VM's memory a second time. --dry-run estimates the cost.
///
/// The command returns when the standby is ready; repeating it only waits. With --no-wait it returns at once, without
/// a task ID. The setting stays with the VM: the cluster
/// makes a new standby after each start, migration or failure.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell vm protect db --dry-run\n  bell vm protect db\n  \
    bell vm protect db --when-outrun drop")]
pub struct ProtectArgs {
    /// VM name or ID
    pub vm: String,
    /// The policy if the guest changes its memory faster than the link carries it [default: unchanged, or slow-down]
    ///
    /// `slow-down` stops the guest until the link has caught up. `drop` gives the standby up with a warning, and tries
    /// a new one later. A change of the policy replaces the standby.
    #[arg(long, value_name = "POLICY", value_parser = ["slow-down", "drop"])]
    pub when_outrun: Option<String>,
    /// Show where the standby would go and what it would cost, without changing anything
    ///
    /// This measures the guest's dirty rate for one second, which slows the guest as a migration does.
    #[arg(long)]
    pub dry_run: bool,
}
