//! Each VM's network, in a separate network namespace. It is a bridge with two taps: the VM's and the benchmark's.
//!
//! Frames that the guest sends end at the benchmark's tap, which drops them. Frames for the guest are queued in the
//! VM's tap beforehand, and the benchmark then times how fast they are delivered. A sender that ran at the same time
//! would need a CPU of its own, and its speed would be part of the result.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_guest_logic::bench::{HOST_MAC, NET_HEADER_BYTES, headers};
use bellwether_tap::{TUN_F_CSUM, TUN_F_TSO4, Tap};
use bellwether_test_support::wait::retry_every;
use bellwether_types::Mac;

pub const GUEST_MAC: Mac = Mac([2, 0, 0, 0, 0, 2]);
/// The most frames that can be queued for a guest. Recent kernels allow a queue of at most 32,767.
pub const BACKLOG_MAX: u64 = 32_000;
const INSIDE: &str = "BELLWETHER_BENCH_OWN_NETWORK";
const FORWARDING_MAX: Duration = Duration::from_secs(10);

/// Executes this program again in a new network namespace, and returns only in the new program. It uses no user
/// namespace, because the jail needs the real root user.
pub fn enter_own_namespace() -> Result<()> {
    let id = std::process::id().to_string();
    if std::env::var(INSIDE).as_ref() != Ok(&id) {
        let mut again = Command::new("unshare");
        again.arg("--net").arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
        return Err(again.env(INSIDE, id).exec()).context("start unshare; install util-linux");
    }
    // Disable IPv6, because the guest treats any frame other than the benchmark's as an error.
    let _has_no_ipv6 = fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1");
    Ok(())
}

pub struct Network {
    /// The name of the VM's tap.
    pub tap: String,
    own: Tap,
}

impl Network {
    pub fn create(name: &str) -> Result<Self> {
        let [bridge, tap, own] = ["br", "vm", "host"].map(|prefix| format!("{prefix}-{name}"));
        ip(&format!("link add {bridge} up type bridge forward_delay 0 mcast_snooping 0"))?;
        for (port, queue) in [(&tap, BACKLOG_MAX), (&own, 1)] {
            ip(&format!("tuntap add {port} mode tap"))?;
            ip(&format!("link set {port} txqueuelen {queue} master {bridge} up"))?;
        }
        let own = Tap::take(&own)?;
        // Enable offloads on our tap. Otherwise the bridge would segment the guest's long frames, on the VMM's thread.
        own.set_offloads(TUN_F_CSUM | TUN_F_TSO4)?;
        Ok(Self { tap, own })
    }

    /// Waits until both bridge ports forward frames. A port begins to do so only some time after its tap is opened.
    pub fn await_forwarding(&self) -> Result<()> {
        for port in [self.tap.as_str(), self.own.name()] {
            let what = format!("the bridge does not forward on {port}");
            retry_every(Duration::ZERO, &what, FORWARDING_MAX, || {
                let shown = ip(&format!("-details link show {port}"))?;
                Ok(shown.contains("state forwarding").then_some(()))
            })?;
        }
        Ok(())
    }

    /// Queues frames for the guest.
    pub fn queue(&self, frames: u64, frame_bytes: u64) -> Result<()> {
        let mut packet = headers(HOST_MAC, GUEST_MAC.0, frame_bytes).to_vec();
        packet.resize(NET_HEADER_BYTES + frame_bytes as usize, 0x5a);
        (0..frames).try_for_each(|_| self.own.send(&packet)).context("send a frame to the guest")
    }

    /// How many of the guest's frames the host has accepted so far.
    pub fn frames_from_guest(&self) -> Result<f64> {
        let (table, name) = (fs::read_to_string("/proc/net/dev")?, format!("{}:", self.tap));
        let counters = table.lines().find_map(|line| line.trim_start().strip_prefix(&name));
        let frames = counters.and_then(|it| it.split_whitespace().nth(1)?.parse().ok());
        frames.with_context(|| format!("/proc/net/dev has no counters of {}", self.tap))
    }
}

fn ip(arguments: &str) -> Result<String> {
    let output = Command::new("ip").args(arguments.split(' ')).output();
    let output = output.context("start ip; install iproute2")?;
    ensure!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
