//! The DHCP and DNS server of a `nat` or `isolated` network. It runs on the network's gateway node.
//!
//! dnsmasq runs as a daemon, so it survives a restart of the agent. It keeps no state: every lease is fixed, and
//! any node can serve it.

use std::ffi::OsString;
use std::fs;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::program::{DNSMASQ, await_exit};
use super::{Error, Lease, Overlay};

const CONFIG_FILE: &str = "dnsmasq.conf";
const PID_FILE: &str = "dnsmasq.pid";
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The length limit of a host name, and of a domain. Joined together, the two stay within the length limit of DNS.
const NAME_BYTES_MAX: usize = 126;
const LABEL_BYTES_MAX: usize = 63;

/// The settings that all networks share. `leasefile-ro` disables the lease file, in which the leases of deleted VMs
/// would block their addresses.
const COMMON: &str = "\
bind-interfaces
except-interface=lo
no-hosts
domain-needed
dhcp-authoritative
dhcp-ignore-names
dhcp-lease-max=65536
leasefile-ro
no-ping
quiet-dhcp";

/// Starts dnsmasq, unless it is already running with this configuration.
pub fn ensure(dir: &Path, overlay: &Overlay, bridge_index: u32) -> Result<(), Error> {
    let (path, wanted) = (dir.join(CONFIG_FILE), configuration(overlay, bridge_index));
    if find(dir).is_some() && fs::read_to_string(&path).is_ok_and(|text| text == wanted) {
        return Ok(());
    }
    stop(dir)?;
    fs::write(&path, wanted).map_err(Error::file("write", &path))?;
    // dnsmasq's parent process exits once the daemon is listening.
    DNSMASQ.run("start its DHCP and DNS server", &arguments(dir), "")?;
    tracing::info!(network = overlay.name, "started a network's DHCP and DNS server");
    Ok(())
}

pub fn stop(dir: &Path) -> Result<(), Error> {
    let Some(process) = find(dir) else { return Ok(()) };
    let end = |signal| {
        // If the signal fails because the process has already ended, the wait succeeds.
        let _ = pidfd_send_signal(&process, signal);
        await_exit(&process, STOP_TIMEOUT)
    };
    // Try SIGTERM first, because dnsmasq then also ends its child processes, which serve DNS over TCP.
    let ended = end(Signal::TERM).or_else(|_| end(Signal::KILL));
    ended.map_err(|error| DNSMASQ.failed("stop a DHCP and DNS server", &error.to_string()))
}

/// The command line of dnsmasq. With `--conf-file`, it does not read the host's configuration.
fn arguments(dir: &Path) -> [OsString; 2] {
    [("--conf-file=", CONFIG_FILE), ("--pid-file=", PID_FILE)].map(|(option, file)| {
        let mut argument = OsString::from(option);
        argument.push(dir.join(file));
        argument
    })
}

/// A pidfd of the running server. Its command line distinguishes it from a process that has reused its ID.
fn find(dir: &Path) -> Option<OwnedFd> {
    let id: u32 = fs::read_to_string(dir.join(PID_FILE)).ok()?.trim().parse().ok()?;
    let process = pidfd_open(Pid::from_raw(id.try_into().ok()?)?, PidfdFlags::empty()).ok()?;
    let command_line = fs::read(format!("/proc/{id}/cmdline")).ok()?;
    let [ours, _] = arguments(dir);
    command_line.split(|byte| *byte == 0).any(|it| it == ours.as_encoded_bytes()).then_some(process)
}

fn configuration(overlay: &Overlay, bridge_index: u32) -> String {
    let Overlay { subnet, gateway_address: gateway, mtu, .. } = overlay;
    let mask =
        Ipv4Addr::from(u32::MAX.checked_shl(32 - u32::from(subnet.prefix().min(32))).unwrap_or(0));
    let domain = Some(overlay.name.as_str()).filter(|name| is_dns_name(name));
    let mut lines = vec![
        // This comment line records the interface and addresses to which dnsmasq binds. A change to them then changes
        // the configuration file, which restarts dnsmasq.
        format!("# interface {bridge_index}, addresses {:?}", overlay.addresses()),
        COMMON.to_owned(),
        format!("interface={}", overlay.bridge()),
        format!("dhcp-range={},static,{mask},12h", subnet.address()),
        format!("dhcp-option-force=option:mtu,{mtu}"),
        format!("dhcp-option=option:dns-server,{gateway}"),
        if overlay.nat {
            format!("dhcp-option=option:router,{gateway}")
        } else {
            "dhcp-option=option:router\nno-resolv".to_owned()
        },
    ];
    lines.extend(domain.map(|domain| format!("domain={domain}\nlocal=/{domain}/")));
    lines.extend(overlay.leases.iter().flat_map(|lease| lease_lines(lease, domain)));
    lines.join("\n") + "\n"
}

fn lease_lines(Lease { mac, address, name }: &Lease, domain: Option<&str>) -> Vec<String> {
    // `id:*` ignores the client identifier, which changes when a guest is installed again.
    let mut lines = vec![format!("dhcp-host={mac},id:*,{address}")];
    if is_dns_name(name) {
        let full = domain.map(|domain| format!("{name}.{domain},")).unwrap_or_default();
        lines.push(format!("host-record={full}{name},{address}"));
    }
    lines
}

/// Whether the text is a valid DNS name with at least one letter. dnsmasq would misread a name without a letter as a
/// number or an address.
fn is_dns_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    text.len() <= NAME_BYTES_MAX
        && text.split('.').all(is_label)
        && text.bytes().any(|byte| byte.is_ascii_alphabetic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_host_name_stays_out_of_the_configuration() {
        let lines = |name: &str| {
            let (mac, address) = ("02:00:00:00:00:01".parse().unwrap(), [10, 88, 0, 2].into());
            lease_lines(&Lease { mac, address, name: name.into() }, Some("lan"))
        };
        assert_eq!(lines("web-1")[1], "host-record=web-1.lan,web-1,10.88.0.2");
        for name in ["", "a\nport=0", "a,b", "a b", "a..b", "42", "10.0.0.1", &"a".repeat(64)] {
            assert_eq!(lines(name), ["dhcp-host=02:00:00:00:00:01,id:*,10.88.0.2"], "{name}");
        }
    }
}
