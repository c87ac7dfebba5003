//! The cgroup of the VMMs (`cgroups(7)`).
//!
//! A VMM starts in the cgroup of the agent's unit, and a service manager that stops a unit kills every process in its
//! cgroup. `KillMode=process` prevents that, but stops applying after `systemctl mask`. VMMs are therefore moved to the
//! cgroup of a separate unit, which stays active until the host shuts down.

use std::path::PathBuf;

use crate::jail;
use crate::process::Process;

/// The cgroup to which VMMs are moved. With `None` they stay in the agent's cgroup.
#[derive(Clone, Debug, Default)]
pub struct GuestsGroup(Option<PathBuf>);

impl GuestsGroup {
    /// `directory` is the cgroup's directory in the cgroup file system.
    pub fn new(directory: Option<PathBuf>) -> Self {
        Self(directory)
    }

    /// Moves a VMM into the cgroup with all its threads. A failure is only logged: the VMM still runs, but may be
    /// killed together with the agent's unit.
    ///
    /// For a jailed VMM, only the jailer is moved. The VMM stays in its own cgroup, which enforces its resource limits.
    pub fn take_in(&self, process: &Process) {
        if let Some(jailer) = process.jailer() {
            self.add(jailer.pid());
        }
        if !has_own_group(process.pid()) {
            self.add(process.pid());
        }
    }

    fn add(&self, pid: u32) {
        let Some(directory) = &self.0 else { return };
        if let Err(error) = bellwether_jail::join_guests_group(directory, pid) {
            tracing::warn!(
                pid, %error, group = %directory.display(),
                "cannot move the VMM out of the agent's cgroup; systemd will kill it if it stops the \
                 agent's unit without applying KillMode. After an upgrade, this is expected until the \
                 next boot; otherwise check `systemctl status bellwether-guests`"
            );
        }
    }
}

/// Whether the process is in a per-VMM cgroup of the v2 hierarchy. Such a process must not be moved: v2 allows only one
/// cgroup per process, so it would lose its resource limits.
fn has_own_group(pid: u32) -> bool {
    let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    groups.lines().filter(|line| line.starts_with("0::")).any(jail::is_vmm_group)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_vmm_is_added_to_the_cgroup_and_the_cgroup_is_never_created() {
        let dir = tempfile::tempdir().unwrap();
        let own = Process::open(std::process::id()).unwrap();
        let members = dir.path().join("cgroup.procs");
        let group = GuestsGroup::new(Some(dir.path().into()));
        group.take_in(&own);
        assert!(!members.exists());
        std::fs::write(&members, "").unwrap();
        group.take_in(&own);
        assert_eq!(std::fs::read_to_string(&members).unwrap(), own.pid().to_string());
    }
}
