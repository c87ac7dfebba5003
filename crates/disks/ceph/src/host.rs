//! The requirements of a host that runs Ceph: its programs, and an address.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Command, Stdio};

use bellwether_types::network::Cidr;

use crate::{Context, Error, Result};

/// The ports of a monitor's two protocol versions, newest first.
pub const MONITOR_PORTS: [u16; 2] = [3300, 6789];
const PROGRAM_DIRS: &str = "/usr/local/bin:/usr/bin:/usr/sbin:/bin:/sbin";

/// A command for a system program. Its environment is empty, so that `CEPH_ARGS` cannot aim it at another cluster.
pub fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", PROGRAM_DIRS).current_dir("/").stdin(Stdio::null());
    command
}

/// Runs a command, and returns its output.
pub fn run(command: &mut Command) -> Result<String> {
    let output = command.output().context("run", command.get_program().as_ref())?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let messages = String::from_utf8_lossy(&output.stderr);
    let last = messages.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("no message");
    Err(Error::ProgramFailed {
        program: command.get_program().into(),
        last_message: last.to_owned(),
    })
}

/// Whether [`command`] finds a program.
pub fn is_installed(program: &str) -> bool {
    PROGRAM_DIRS.split(':').any(|dir| Path::new(dir).join(program).exists())
}

/// Checks that Ceph's daemons are installed.
pub fn check_packages() -> Result<()> {
    let is_missing = |name: &&str| !is_installed(name);
    let missing = Vec::from_iter(
        ["ceph-mon", "ceph-mgr", "ceph-osd", "ceph-mds"].into_iter().filter(is_missing),
    );
    if missing.is_empty() {
        return Ok(());
    }
    Err(Error::NotInstalled { packages: missing })
}

/// The number of the installed release, such as 18.
pub fn installed_release() -> Option<u32> {
    parse_release(&run(command("ceph-mon").arg("--version")).ok()?)
}

fn parse_release(version: &str) -> Option<u32> {
    version.strip_prefix("ceph version ")?.split('.').next()?.parse().ok()
}

/// This host's address in the storage network, or `management` if there is no such network.
pub fn address(network: Option<Cidr>, management: IpAddr) -> Result<IpAddr> {
    let Some(network) = network else { return Ok(management) };
    let interfaces = if_addrs::get_if_addrs().map_err(Error::AddressesUnknown)?;
    interfaces
        .iter()
        .map(if_addrs::Interface::ip)
        .find(|it| network.contains(*it))
        .ok_or(Error::NoAddress { network })
}

/// A monitor's addresses, as Ceph writes them.
pub fn monitor_addresses(address: IpAddr) -> String {
    let [v2, v1] = MONITOR_PORTS.map(|port| SocketAddr::new(address, port));
    format!("[v2:{v2},v1:{v1}]")
}

/// Checks that a new monitor can listen at this address.
pub fn check_monitor_ports(address: IpAddr) -> Result<()> {
    MONITOR_PORTS.into_iter().try_for_each(|port| {
        TcpListener::bind((address, port)).map(drop).map_err(|error| Error::CannotListen {
            address,
            port,
            error,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::parse_release;

    #[test]
    fn the_release_is_the_first_number_of_a_version() {
        assert_eq!(parse_release("ceph version 16.2.15 (618f4408) pacific (stable)\n"), Some(16));
        assert_eq!(parse_release("ceph version Development (no_version) reef (dev)\n"), None);
    }
}
