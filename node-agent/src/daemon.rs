//! Starts a storage daemon, which outlives the agent. Under systemd it gets a transient unit.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use bellwether_ceph::host::{command, run};
use bellwether_ceph::{Context, Result};

use crate::config::AgentConfig;

/// At a host's shutdown, the daemons must stop after the VMs and the mounts, and before the network and the SAN.
const UNIT_PROPERTIES: [&str; 6] = [
    "After=network-online.target iscsid.service open-iscsi.service multipathd.service",
    "Before=remote-fs-pre.target bellwether-guests.service",
    "Wants=remote-fs-pre.target",
    "LimitNOFILE=1048576",
    "TasksMax=infinity",
    "OOMScoreAdjust=-600",
];

pub fn uses_systemd(settings: &AgentConfig) -> bool {
    // Only the packaged unit gives the agent a cgroup for its guests.
    settings.guests_group.is_some() && Path::new("/run/systemd/system").is_dir()
}

/// The command that starts a daemon's unit. `name` is part of the unit's. `properties` add to the usual ones.
pub fn unit(name: &str, properties: &[&str], daemon: &Command) -> Command {
    let mut start = command("systemd-run");
    start.args([&format!("--unit=bellwether-{name}.service"), "--collect"]);
    for property in UNIT_PROPERTIES.iter().chain(properties) {
        start.arg(format!("--property={property}"));
    }
    for (variable, value) in daemon.get_envs() {
        let value = value.unwrap_or_default().display();
        start.arg(format!("--setenv={}={value}", variable.display()));
    }
    start.arg(daemon.get_program()).args(daemon.get_args());
    start
}

/// Blocks. Call it within the async runtime, which reaps a plain process.
pub fn start(settings: &AgentConfig, name: &str, mut daemon: Command) -> Result<()> {
    if uses_systemd(settings) {
        return run(&mut unit(name, &[], &daemon)).map(drop);
    }
    let program = daemon.get_program().to_owned();
    daemon.process_group(0).stdout(Stdio::null()).stderr(Stdio::null());
    tokio::process::Command::from(daemon).spawn().map(drop).context("run", program.as_ref())
}
