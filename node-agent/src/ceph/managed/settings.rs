//! Writes Ceph's configuration file, and budgets the daemons' memory.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bellwether_ceph::Result;
use bellwether_ceph::host::{check_monitor_ports, installed_release, monitor_addresses};
use bellwether_types::ceph::{SHARED_MOUNT_USER, host_name};
use tokio::time::Instant;

use super::Managed;
use crate::capacity::host_memory_mib;

/// Timers in seconds, which let the monitors elect a leader and spread its decisions quickly. The timeouts after which
/// Ceph gives up on an OSD or MDS keep their defaults, so that load does not trigger them.
const FAST_TIMERS: [(&str, f64); 11] = [
    ("mon_lease", 1.0),
    // A monitor whose clock is a lease ahead serves nothing, so `MON_CLOCK_SKEW` must come soon.
    ("mon_timecheck_interval", 30.0),
    ("mon_election_timeout", 1.0),
    ("mon_elector_ping_timeout", 1.0),
    ("mon_tick_interval", 1.0),
    ("paxos_propose_interval", 0.1),
    ("mon_client_hunt_interval", 0.5),
    ("mon_client_ping_interval", 0.5),
    ("mon_client_ping_timeout", 1.5),
    ("mds_beacon_interval", 1.0),
    ("mds_tick_interval", 1.0),
];
/// An OSD's read lease as a share of `osd_heartbeat_grace`, 20 s. Its successor must wait until the lease has ended.
const READ_LEASE_RATIO: f64 = 0.15;
/// By default these subsystems format several messages for each request, which only a crash would write to the log.
const LOG_LEVELS: [(&str, u8); 8] = [
    ("auth", 1),
    ("bluefs", 1),
    ("bluestore", 1),
    ("client", 0),
    ("mds", 1),
    ("mon", 1),
    ("osd", 1),
    ("paxos", 1),
];
/// How soon an upgrade of Ceph's packages is noticed.
const RELEASE_INTERVAL: Duration = Duration::from_secs(30);

/// The memory target of an OSD. The other daemons are sized from it.
fn osd_target_mib() -> u64 {
    (host_memory_mib().unwrap_or(0) / 16).clamp(1024, 4096)
}

impl Managed {
    pub(super) fn reserve_memory(&self, osds: usize) {
        let target = osd_target_mib();
        // An OSD exceeds its target during a recovery.
        self.known.lock().reserved_mib =
            osds as u64 * (target * 5 / 4) + u64::from(self.is_monitor()) * (target * 3 / 2);
    }

    pub(super) fn monitors(&self) -> Vec<IpAddr> {
        self.config
            .borrow()
            .hosts
            .iter()
            .filter(|it| it.is_monitor)
            .flat_map(|it| it.address.parse())
            .collect()
    }

    /// Writes the files that have changed. A daemon reads them at its next start.
    pub(super) fn write_settings(&self) -> Result<()> {
        let address = self.address(&self.config().network)?;
        let can_run_monitor = self.dir.check_host().is_ok()
            && (self.is_monitor() || check_monitor_ports(address).is_ok());
        self.note_release();
        self.known.lock().can_run_monitor = can_run_monitor;
        self.known.lock().address = Some(address);
        if self.monitors().is_empty() {
            return Err(bellwether_ceph::Error::NoMonitor);
        }
        self.write_keyrings()?;
        self.dir.write("ceph.conf", self.conf(address).as_bytes(), 0o640).map(drop)
    }

    fn note_release(&self) {
        if self.known.lock().release_read.is_some_and(|at| at.elapsed() < RELEASE_INTERVAL) {
            return;
        }
        let release = installed_release();
        let mut known = self.known.lock();
        known.release = release;
        known.release_read = release.map(|_| Instant::now());
    }

    /// The directory of the daemons' logs. Ceph's packages rotate those in `/var/log/ceph`.
    pub(super) fn log_dir(&self) -> String {
        if crate::daemon::uses_systemd(&self.settings) {
            "/var/log/ceph".into()
        } else {
            format!("{}/run", self.dir.path().display())
        }
    }

    fn conf(&self, address: IpAddr) -> String {
        let (fsid, dir, logs) = (self.config().fsid, self.dir.path().display(), self.log_dir());
        let monitors = Vec::from_iter(self.monitors().into_iter().map(monitor_addresses)).join(",");
        let (host, target) = (host_name(self.node.id), osd_target_mib() << 20);
        let (monitor, cache) = (target / 2, target / 4);
        let (ipv4, ipv6) = (address.is_ipv4(), address.is_ipv6());
        let own = SocketAddr::new(address, 0);
        let timers = timer_lines(self.settings.ceph_fast_failover, self.settings.patience);
        let levels = LOG_LEVELS.map(|(name, it)| format!("debug_{name} = {it}/{it}")).join("\n");
        let daemon = format!("keyring = {dir}/$name.keyring\npublic_addr = {own}");
        format!(
            "# The Bellwether agent rewrites this file. Change other settings with `ceph config set`.
[global]
fsid = {fsid}
mon_host = {monitors}
ms_bind_ipv4 = {ipv4}
ms_bind_ipv6 = {ipv6}
run_dir = {dir}/run
crash_dir = {dir}/run
log_file = {logs}/bellwether-$name.log
mgr_stats_period = 2
{levels}
{timers}
[mon]
mon_data = {dir}/$name
mon_cluster_log_file = {logs}/bellwether-$channel.log
mon_cluster_log_file_level = info
mon_memory_target = {monitor}
rocksdb_cache_size = {cache}
mon_allow_pool_size_one = true
mon_data_avail_warn = 15
mgr_initial_modules = iostat
auth_allow_insecure_global_id_reclaim = false
[mgr]
{daemon}
mgr_data = {dir}/run
[mds]
{daemon}
mds_data = {dir}/run
mds_cache_memory_limit = {cache}
[osd]
{daemon}
cluster_addr = {own}
osd_data = {dir}/$name
osd_memory_target = {target}
crush_location = root=default host={host}
[client]
keyring = {dir}/$name.keyring
admin_socket =
log_file =
# With either cache, ceph-fuse can return old data after a direct write.
fuse_disable_pagecache = true
client_oc = false
[{SHARED_MOUNT_USER}]
log_file = {logs}/bellwether-$name.log
[client.{host}]
log_file = {logs}/bellwether-$name.log
"
        )
    }
}

/// The lines of `ceph.conf` that shorten Ceph's timers.
fn timer_lines(is_fast: bool, patience: u32) -> String {
    if !is_fast {
        return String::new();
    }
    // With five times these timers, little is left of the difference from Ceph's defaults.
    let factor = f64::from(patience.min(5));
    let all =
        FAST_TIMERS.into_iter().chain([("osd_pool_default_read_lease_ratio", READ_LEASE_RATIO)]);
    let lines = all.map(|(name, it)| format!("{name} = {}", it * factor));
    Vec::from_iter(lines).join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_monitor_lease_comes_with_frequent_clock_checks() {
        let text = timer_lines(true, 1);
        for expected in ["mon_lease = 1", "mon_timecheck_interval = 30"] {
            assert!(text.lines().any(|line| line == expected), "{text}");
        }
        assert_eq!(timer_lines(false, 1), "");
    }
}
