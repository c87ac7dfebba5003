//! The arguments that say which VMs a command is about.

use clap::Args;

use crate::parse;

const STATES: [&str; 10] = [
    "stopped",
    "starting",
    "running",
    "paused",
    "saving",
    "saved",
    "restoring",
    "stopping",
    "failed",
    "unknown",
];

#[derive(Args, Debug)]
pub struct VmName {
    /// VM name or ID
    pub vm: String,
}

#[derive(Args, Debug)]
pub struct ConfirmArgs {
    /// VM name or ID
    pub vm: String,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

#[derive(Args, Debug)]
pub struct VmSelection {
    /// Names or IDs of one or more VMs
    #[arg(value_name = "VM", required_unless_present = "tags", conflicts_with = "tags")]
    pub names: Vec<String>,
    /// Select the VMs that have this tag; if repeated, those that have all of them
    #[arg(long = "tag", value_name = "KEY[=VALUE]", value_parser = parse::tag_filter)]
    pub tags: Vec<String>,
}

impl VmSelection {
    /// The VM's name, if the command line names exactly one VM.
    pub fn single(&self) -> Option<&str> {
        match self.names.as_slice() {
            [name] => Some(name),
            _ => None,
        }
    }
}

#[derive(Args, Debug)]
pub struct ConfirmedSelection {
    #[command(flatten)]
    pub vms: VmSelection,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

#[derive(Args, Debug)]
pub struct OnNode {
    #[command(flatten)]
    pub vms: VmSelection,
    /// Destination node, by name or ID [default: chosen by the cluster]
    #[arg(long, value_name = "NODE")]
    pub on: Option<String>,
}

#[derive(Args, Debug)]
pub struct VmListArgs {
    /// List only the VMs that match all these terms: a text as for --search, or tag:KEY or tag:KEY=VALUE
    #[arg(value_name = "TERM")]
    pub terms: Vec<String>,
    /// List only the VMs that have this tag; if repeated, those that have all of them
    #[arg(long = "tag", value_name = "KEY[=VALUE]", value_parser = parse::tag_filter)]
    pub tags: Vec<String>,
    /// List only the VMs on this node, by name or ID
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// List only the VMs in this state
    #[arg(long, value_name = "STATE", value_parser = STATES)]
    pub state: Option<String>,
    /// List only the VMs of this pool
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    pub pool: Option<String>,
    /// List only the VMs with this text in their name, description, a tag or an address, in upper or lower case
    #[arg(long, value_name = "TEXT")]
    pub search: Option<String>,
    /// Also show what each VM uses now, its uptime and its protection
    #[arg(long)]
    pub wide: bool,
    /// Keep running, and show the list again whenever it changes
    #[arg(short, long)]
    pub watch: bool,
}
