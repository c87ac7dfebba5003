//! Finds the cgroup in which this process may create groups.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::{Directories, PROCS, create_directory, write};

/// The name of the child cgroup that takes its parent's processes. Under v2, a cgroup cannot have both processes and
/// children with limits.
const LEAF: &str = "main";
const MOVE_ATTEMPTS: usize = 8;

/// Moves a process that has no cgroup of its own, such as a jailer, into `guests_group`. If that cgroup has a child
/// named `main`, the process goes into the child instead.
pub fn join_guests_group(guests_group: &Path, pid: u32) -> io::Result<()> {
    let leaf = guests_group.join(LEAF);
    write(if leaf.exists() { &leaf } else { guests_group }, PROCS, pid)
}

/// Why this process cannot create cgroups.
#[derive(Debug, thiserror::Error)]
pub enum NoGroups {
    #[error("cannot prepare a cgroup: {0}")]
    Unusable(io::Error),
    #[error("cannot write to `{directory}`: {error}")]
    Unwritable { directory: PathBuf, error: io::Error },
    #[error(
        "the agent has no cgroup with the memory and pids controllers; start bellwether-guests.service, or name a \
         delegated cgroup with --guests-group"
    )]
    NotDelegated,
}

pub fn parent(guests_group: Option<&Path>) -> Result<Directories, NoGroups> {
    if let Some(directory) = guests_group.filter(|directory| has_controllers(directory)) {
        return delegated(directory).map_err(NoGroups::Unusable);
    }
    let cgroups = fs::read_to_string("/proc/self/cgroup").map_err(NoGroups::Unusable)?;
    let mounts = fs::read("/proc/self/mountinfo").map_err(NoGroups::Unusable)?;
    let mounts = String::from_utf8_lossy(&mounts);
    let own = |controller| own_directory(&cgroups, &mounts, Hierarchy::V1 { controller });
    if let (Some(memory), Some(pids)) = (own("memory"), own("pids")) {
        let directories = Directories { is_v2: false, memory, pids, cpu: own("cpu") };
        for directory in directories.all() {
            rustix::fs::access(directory, rustix::fs::Access::WRITE_OK).map_err(|error| {
                NoGroups::Unwritable { directory: directory.to_path_buf(), error: error.into() }
            })?;
        }
        return Ok(directories);
    }
    // Under v2, a cgroup cannot have both processes and children with limits. Only the root cgroup is exempt, so this
    // process's own cgroup is usable only if it is the root. The root is recognised by its lack of `cgroup.type`.
    let unified = own_directory(&cgroups, &mounts, Hierarchy::V2);
    match unified.filter(|own| has_controllers(own) && !own.join("cgroup.type").exists()) {
        Some(root) => enable_controllers(&root).map_err(NoGroups::Unusable),
        None => Err(NoGroups::NotDelegated),
    }
}

fn has_controllers(directory: &Path) -> bool {
    let offered = fs::read_to_string(directory.join("cgroup.controllers")).unwrap_or_default();
    ["memory", "pids"].iter().all(|name| offered.split_whitespace().any(|it| it == *name))
}

/// Prepares a cgroup that systemd has delegated, by moving its processes into the child `main`. Those processes are the
/// unit's own sleeping process, and any VMMs that an earlier release started.
fn delegated(directory: &Path) -> io::Result<Directories> {
    let leaf = directory.join(LEAF);
    create_directory(&leaf)?;
    for _ in 0..MOVE_ATTEMPTS {
        let processes = fs::read_to_string(directory.join(PROCS))?;
        if processes.is_empty() {
            break;
        }
        for pid in processes.lines() {
            let _has_exited = write(&leaf, PROCS, pid);
        }
    }
    enable_controllers(directory)
}

fn enable_controllers(directory: &Path) -> io::Result<Directories> {
    write(directory, "cgroup.subtree_control", "+memory +pids")?;
    let has_cpu = write(directory, "cgroup.subtree_control", "+cpu").is_ok();
    let cpu = if has_cpu { Some(directory.to_owned()) } else { None };
    Ok(Directories { is_v2: true, memory: directory.to_owned(), pids: directory.to_owned(), cpu })
}

#[derive(Clone, Copy)]
enum Hierarchy {
    V1 { controller: &'static str },
    V2,
}

impl Hierarchy {
    /// Whether a line of `/proc/self/cgroup` with these controllers is about this hierarchy.
    fn has_controllers(self, controllers: &str) -> bool {
        match self {
            Self::V1 { controller } => controllers.split(',').any(|name| name == controller),
            Self::V2 => controllers.is_empty(),
        }
    }

    /// Whether a mount shows this hierarchy. `file_system` has the mount's type, source and options.
    fn is_shown_by(self, file_system: &str) -> bool {
        let fields: Vec<&str> = file_system.split(' ').collect();
        match (self, &fields[..]) {
            (Self::V1 { .. }, ["cgroup", _, options, ..]) => self.has_controllers(options),
            (Self::V2, ["cgroup2", ..]) => true,
            _ => false,
        }
    }
}

/// The directory of this process's cgroup in `hierarchy`.
fn own_directory(cgroups: &str, mounts: &str, hierarchy: Hierarchy) -> Option<PathBuf> {
    let own = own_path(cgroups, hierarchy)?;
    for line in mounts.lines() {
        let Some((mount, file_system)) = line.split_once(" - ") else { continue };
        let fields: Vec<&str> = mount.split(' ').collect();
        if let [_, _, _, root, mount_point, ..] = fields[..]
            && hierarchy.is_shown_by(file_system)
            && let Ok(below) = own.strip_prefix(root)
        {
            return Some(Path::new(mount_point).join(below));
        }
    }
    None
}

fn own_path(cgroups: &str, hierarchy: Hierarchy) -> Option<&Path> {
    for line in cgroups.lines() {
        let fields: Vec<&str> = line.splitn(3, ':').collect();
        if let [_, controllers, path] = fields[..]
            && hierarchy.has_controllers(controllers)
        {
            return Some(Path::new(path));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_cgroups_are_found_below_their_mounts() {
        let cgroups = "4:memory:/box/agent\n2:cpu,cpuacct:/\n0::/system.slice\n";
        let mounts = "30 1 0:3 / /sys/fs/cgroup/cpuset rw - cgroup cgroup rw,cpuset\n\
                      31 1 0:4 / /sys/fs/cgroup/cpu,cpuacct rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n\
                      32 1 0:5 /box /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
                      33 1 0:6 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
        let own = |controller| own_directory(cgroups, mounts, Hierarchy::V1 { controller });
        assert_eq!(own("memory"), Some("/sys/fs/cgroup/memory/agent".into()));
        assert_eq!(own("cpu"), Some("/sys/fs/cgroup/cpu,cpuacct".into()));
        assert_eq!(
            own_directory(cgroups, mounts, Hierarchy::V2),
            Some("/sys/fs/cgroup/unified/system.slice".into())
        );
        assert_eq!(own("pids"), None);
    }

    #[test]
    fn processes_join_the_leaf_once_it_exists() {
        let guests = tempfile::tempdir().unwrap();
        let (guests, leaf) = (guests.path(), guests.path().join(LEAF));
        fs::write(guests.join(PROCS), "").unwrap();
        join_guests_group(guests, 7).unwrap();
        fs::create_dir(&leaf).unwrap();
        fs::write(leaf.join(PROCS), "").unwrap();
        join_guests_group(guests, 8).unwrap();
        let members = [guests, &leaf].map(|it| fs::read_to_string(it.join(PROCS)).unwrap());
        assert_eq!(members, ["7", "8"]);
    }
}
