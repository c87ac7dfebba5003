//! Gives a program's clusters a network namespace with the bridge `br0`. There is no user namespace, so the jail works.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::binaries::BIN_DIR_ENV;

/// The environment variable that is set when this program re-executes itself. Its value says whether the new process
/// has its own network namespace with the bridge `br0`.
const INSIDE: &str = "BELLWETHER_TEST_HAS_BRIDGE";
/// The script that sets up the network namespace. Agents look for the bridge in /sys, so /sys must show this namespace.
/// Only the network directories of /sys are replaced, because the jail needs the cgroups in /sys/fs.
const OWN_NETWORK: &str = "PATH=$PATH:/usr/sbin; mount -t sysfs none /mnt; \
    mount --bind /mnt/class/net /sys/class/net; \
    mount --bind /mnt/devices/virtual/net /sys/devices/virtual/net; umount /mnt; \
    ip link set lo up; ip link add br0 up type bridge; exec \"$@\"";

/// Re-executes this program, and passes the directory of the programs under test in the environment. If permitted, the
/// new process runs in a network namespace with the bridge `br0`. In that process, this function returns whether the
/// bridge exists.
pub fn enter(programs: Option<&Path>) -> Result<bool> {
    if let Ok(has_bridge) = std::env::var(INSIDE) {
        return Ok(has_bridge.parse()?);
    }
    let in_namespace = |program: &Path| {
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "sh", "-ec", OWN_NETWORK, "sh"]).arg(program);
        command
    };
    let has_bridge = in_namespace(Path::new("true")).output().is_ok_and(|it| it.status.success());
    let own = std::env::current_exe()?;
    let mut again = if has_bridge { in_namespace(&own) } else { Command::new(&own) };
    again.args(std::env::args_os().skip(1)).env(INSIDE, has_bridge.to_string());
    // Most errors only mean that a wait is not over yet, and capturing a backtrace for each would be slow.
    again.env("RUST_LIB_BACKTRACE", "0");
    Err(again.envs(programs.map(|it| (BIN_DIR_ENV, it))).exec()).context("start this program again")
}
