//! `bell cluster shutdown` and `bell cluster start`.

use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::parse;

#[derive(Args, Debug)]
pub struct ClusterShutdownArgs {
    /// What happens to running VMs. Paused VMs are always saved
    #[arg(long, value_enum, default_value = "save")]
    pub mode: ShutdownMode,
    /// How long a guest may take to shut down before it is powered off; at most 1h
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse::duration)]
    pub guest_timeout: Duration,
    /// Start the cluster again when its hosts have rebooted, as after a power outage
    #[arg(long)]
    pub auto_start: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
pub enum ShutdownMode {
    /// Write their memory to the shared storage. A VM whose save fails is shut down
    Save,
    /// Ask the guests to shut down
    Shutdown,
}

#[derive(Args, Debug)]
pub struct ClusterStartArgs {
    /// How long a VM waits for the node on which it ran before it starts on another; at most 1h
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse::duration)]
    pub node_timeout: Duration,
}
