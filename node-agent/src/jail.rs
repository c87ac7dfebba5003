//! Whether this node jails its VMMs and data movers, and the cgroups of the VMMs.
//!
//! The agent decides once, when it starts. After that, a VMM that cannot be jailed is not started.

use std::fmt;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use bellwether_jail::{Cpu, Group, Groups, Limits, NoGroups};
use bellwether_proto::v1;
use bellwether_types::vm::Spec;
use bellwether_types::{BootId, capability};

use crate::config::AgentConfig;
use crate::runtime_dir::Home;

const CPU_WEIGHT_DEFAULT: u32 = 100;
/// The base of a VMM's memory limit. It covers the VMM's code, threads and buffers, the kernel's page tables, video
/// memory, firmware and swtpm.
const MEMORY_BASE_BYTES: u64 = 1 << 30;
/// A VMM's cgroup may have this many threads, plus one for each vCPU. The limit is high because io_uring's workers
/// count towards it.
const TASKS_BASE: u32 = 4096;
const TMPFS_MAGIC: i128 = 0x0102_1994;

#[derive(Debug)]
pub enum Jail {
    /// VMMs are not jailed, for this reason.
    Off(String),
    /// VMMs are jailed. The value is their cgroups, or the reason why there are none.
    On(Result<Groups, NoGroups>),
}

impl Jail {
    /// Decides whether this node jails its VMMs. `capabilities` are those of the installed VMM.
    pub fn detect(config: &AgentConfig, capabilities: &[String]) -> Self {
        if !config.jail {
            return Self::Off("agent.toml has `jail = false`".into());
        }
        if let Err(reason) = bellwether_jail::check_host() {
            return Self::Off(reason.to_string());
        }
        if !capabilities.iter().any(|name| name == capability::JAIL) {
            return Self::Off("the installed VMM does not support it".into());
        }
        Self::On(Groups::find(config.guests_group.as_deref()))
    }

    pub fn logged(self) -> Self {
        if self.is_complete() {
            tracing::info!("the jail is {self}")
        } else {
            tracing::warn!("the jail is {self}")
        }
        self
    }

    pub fn is_on(&self) -> bool {
        matches!(self, Self::On(_))
    }

    /// Whether VMMs are both jailed and limited by cgroups.
    pub fn is_complete(&self) -> bool {
        self.groups().is_some()
    }

    pub fn groups(&self) -> Option<&Groups> {
        match self {
            Self::On(groups) => groups.as_ref().ok(),
            Self::Off(_) => None,
        }
    }

    /// Creates the cgroup for the VMM in `home`; None if this node has no cgroups.
    pub fn create_group(
        &self,
        home: &Home,
        boot: BootId,
        limits: &Limits,
    ) -> io::Result<Option<Group>> {
        self.groups().map(|groups| groups.create(&group_name(home, boot), limits)).transpose()
    }

    /// The cgroup of the VMM in `home`; None unless it is jailed and this node has cgroups.
    pub fn group(&self, home: &Home, boot: BootId) -> Option<Group> {
        let groups = self.groups()?;
        if !home.is_jailed() {
            return None;
        }
        Some(groups.open(&group_name(home, boot)))
    }

    /// Removes the cgroup of a VMM that has exited. Its jailer does that too, unless it is killed.
    pub fn remove_group(&self, home: &Home, boot: BootId) {
        if let Some(Err(error)) = self.group(home, boot).map(|group| group.remove()) {
            tracing::debug!(%error, "a cgroup stays until the agent's next start");
        }
    }
}

/// Formats the state as it appears in the API's field `Node.jail`.
impl fmt::Display for Jail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::On(Ok(_)) => f.write_str("on"),
            Self::On(Err(reason)) => {
                write!(f, "on: VMs have no limits for memory, tasks or CPU time ({reason})")
            }
            Self::Off(reason) => write!(
                f,
                "off: {reason}, so VMMs have the agent's privileges and the cluster's key, and no \
                 namespaces, seccomp filter or limits"
            ),
        }
    }
}

/// The name of a VMM's cgroup. It includes the boot ID, so that nodes that share a kernel get different names.
fn group_name(home: &Home, boot: BootId) -> String {
    format!("vm.{}.{boot}", home.dir().file_name().unwrap_or_default().display())
}

/// Whether this is the path of a cgroup that [`Jail::create_group`] made.
pub fn is_vmm_group(path: &str) -> bool {
    path.contains("/bellwether-vm.")
}

pub fn cpu(share: v1::CpuShare) -> Cpu {
    let given = |value: u32| (value > 0).then_some(value);
    let weight = given(share.weight).unwrap_or(CPU_WEIGHT_DEFAULT);
    Cpu { weight, limit_percent: given(share.limit_percent) }
}

/// Computes the resource limits of a VMM. They stop a runaway VMM, and a healthy one must never reach them. This
/// function examines the VM's disk files, so it may block on the storage.
pub fn limits(spec: &Spec, storage: &Path, share: v1::CpuShare) -> Limits {
    let disks = spec.disks.iter().filter(|disk| !disk.read_only).map(|disk| disk.path.as_path());
    let mut in_memory: Vec<_> = disks.chain([storage]).filter_map(tmpfs).collect();
    in_memory.sort_unstable();
    in_memory.dedup();
    // The limit is raised when the VM grows, but that does not count these file systems.
    let guest_mib = if in_memory.is_empty() { spec.memory_mib } else { spec.possible_memory_mib() };
    let sizes = in_memory.into_iter().map(|(_, bytes)| bytes);
    let memory_bytes = sizes.fold(memory_limit(guest_mib), u64::saturating_add);
    Limits {
        memory_bytes,
        tasks: TASKS_BASE.saturating_add(spec.possible_vcpus()),
        cpu: cpu(share),
    }
}

/// Allows twice the guest's memory: the page cache of a state file is charged to the VMM too, and cannot be reclaimed
/// while it is dirty.
pub fn memory_limit(guest_mib: u64) -> u64 {
    guest_mib.saturating_mul(2 << 20).saturating_add(MEMORY_BASE_BYTES)
}

/// If the file is on a tmpfs, returns that file system's device number and size. The kernel cannot reclaim the memory
/// that a VMM fills by writing there.
fn tmpfs(path: &Path) -> Option<(u64, u64)> {
    // Skip device nodes, although they are on a tmpfs too.
    let file = std::fs::metadata(path).ok().filter(|it| it.is_file() || it.is_dir())?;
    let system = rustix::fs::statfs(path).ok().filter(|it| i128::from(it.f_type) == TMPFS_MAGIC)?;
    let bytes = system.f_blocks.saturating_mul(u64::try_from(system.f_bsize).ok()?);
    Some((file.dev(), bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disabled_jail_reports_the_reason() {
        let capabilities = [capability::JAIL.to_owned()];
        let config = AgentConfig { jail: false, ..AgentConfig::default() };
        let off = Jail::detect(&config, &capabilities).to_string();
        assert!(off.starts_with("off: agent.toml has `jail = false`"), "{off}");
        assert!(!Jail::detect(&AgentConfig::default(), &[]).is_on());
    }

    #[test]
    fn zero_stands_for_the_default_weight_and_for_no_limit() {
        let Cpu { weight, limit_percent } = cpu(v1::CpuShare::default());
        assert_eq!((weight, limit_percent), (100, None));
        let Cpu { weight, limit_percent } = cpu(v1::CpuShare { weight: 1, limit_percent: 150 });
        assert_eq!((weight, limit_percent), (1, Some(150)));
    }
}
