//! `bell cluster rotate-ca` and `bell node set-address`.

use std::net::IpAddr;
use std::path::PathBuf;

use bellwether_member::ControllerAddress;
use clap::Args;

#[derive(Args, Debug)]
pub struct RotateCaArgs {
    /// Only show the CA, the progress of its rotation, and who still uses the old one
    #[arg(long, conflicts_with_all = ["finish", "yes"])]
    pub status: bool,
    /// Retire the old CA, so that its certificates are refused
    #[arg(long)]
    pub finish: bool,
    /// Retire it although administrators or paired sites still use it
    #[arg(long, requires = "finish")]
    pub force: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(Args, Debug)]
pub struct SetAddressArgs {
    /// This host's new address; omit it if only other controllers have changed
    #[arg(value_name = "IP", required_unless_present = "controllers")]
    pub address: Option<IpAddr>,
    /// The new address of a controller, with its API port if that has changed; repeat for each
    #[arg(long = "controller", value_name = "NAME=IP[:PORT]")]
    pub controllers: Vec<ControllerAddress>,
    /// Data directory of a controller or agent on this host; repeat for both [default: those in /var/lib/bellwether]
    #[arg(long = "data-dir", value_name = "DIR")]
    pub data_dirs: Vec<PathBuf>,
}
