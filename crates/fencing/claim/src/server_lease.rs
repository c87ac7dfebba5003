//! The NFS server's lease time: how long it keeps the locks of an unreachable client.
//!
//! An NFSv4 client asks for the server's lease when it mounts, and again for every new session, such as
//! after a restart of the server (`nfs4_setup_state_renewal` in Linux's fs/nfs). It shows the current
//! value in `/proc/self/mountstats` (since Linux 5.6):
//!
//! ```text
//! device server:/export mounted on /srv/bellwether with fstype nfs4 statvers=1.1
//!         nfsv4:  bm0=0xfdffbfff,...,sessions,pnfs=not configured,lease_time=90,lease_expired=0
//! ```

use std::time::Duration;

use bellwether_broker::fs::mount::{mount_point, mount_statistics, mount_table};
use bellwether_broker::is_runner;

use crate::service::{Request, ask};

/// The shortest lease that Linux's NFS server allows. Assumed when the client does not report one.
const LEASE_MIN: Duration = Duration::from_secs(10);

/// The current NFS lease time of the server behind a mount ([`crate::Claim::nfs_mount`]). Only reads `/proc`, so it
/// does not block while the server is unreachable.
pub fn server_lease(mount: u64) -> Duration {
    if is_runner() {
        return ask(&Request::ServerLease { mount }, None).unwrap_or(LEASE_MIN);
    }
    mount_point(&mount_table().unwrap_or_default(), mount)
        .and_then(|point| lease_time(&mount_statistics().ok()?, point))
        .unwrap_or(LEASE_MIN)
}

/// The lease time that `mountstats` shows for a mount point; the shortest if several mounts are stacked on it.
fn lease_time(statistics: &str, point: &str) -> Option<Duration> {
    let here = format!(" mounted on {point} with fstype nfs");
    let mounts = statistics
        .split("device ")
        .filter(|mount| mount.lines().next().is_some_and(|line| line.contains(&here)));
    let lease_seconds = |mount: &str| {
        let value = mount.split("lease_time=").nth(1)?;
        let digits = value.split(|it: char| !it.is_ascii_digit()).next()?;
        digits.parse().ok().filter(|seconds| *seconds > 0)
    };
    mounts.filter_map(lease_seconds).min().map(Duration::from_secs)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATISTICS: &str = "device proc mounted on /proc with fstype proc\n\
        device a:/ mounted on /srv/a with fstype nfs4 statvers=1.1\n\
        \topts:\trw,vers=4.2\n\
        \tnfsv4:\tbm0=0xfdffbfff,acl=0x3,sessions,pnfs=not configured,lease_time=10,lease_expired=0\n\
        device b:/ mounted on /srv/b with fstype nfs4 statvers=1.1\n\
        \tnfsv4:\tbm0=0xfdffbfff,acl=0x3,sessions,pnfs=not configured,lease_time=90,lease_expired=0\n\
        device c:/ mounted on /srv/c with fstype nfs4 statvers=1.1\n\
        \tnfsv4:\tbm0=0xfdffbfff,acl=0x3\n";

    #[test]
    fn each_mount_has_the_lease_of_its_own_server() {
        let seconds = |point| lease_time(STATISTICS, point).map(|it| it.as_secs());
        assert_eq!((seconds("/srv/a"), seconds("/srv/b")), (Some(10), Some(90)));
        assert_eq!((seconds("/srv/c"), seconds("/srv"), seconds("/proc")), (None, None, None));
    }

    #[test]
    fn an_unknown_mount_has_the_shortest_lease() {
        assert_eq!(server_lease(u64::MAX), LEASE_MIN);
    }
}
