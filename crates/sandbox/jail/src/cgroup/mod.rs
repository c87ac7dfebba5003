//! A cgroup for each jailed process, under cgroup v2 or v1 (`cgroups(7)`).
//!
//! Groups are named `bellwether-NAME`, and are created in a cgroup that already belongs to the agent, so the limits of
//! that parent keep applying. Several agents may share that parent, so the clean-up of leftover groups (`sweep`)
//! removes only those that are empty and unlocked. A group's creator protects it by holding a `flock` on its
//! directories until it drops the [`Group`].

mod cpu;
mod find;

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use cpu::Cpu;
pub use find::{NoGroups, join_guests_group};
use serde::{Deserialize, Serialize};

const PREFIX: &str = "bellwether-";
const PROCS: &str = "cgroup.procs";
/// The kernel's PID_MAX_LIMIT.
const TASKS_MAX: u32 = 1 << 22;
const CREATE_ATTEMPTS: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The memory limit. It includes the page cache, which the kernel reclaims first.
    pub memory_bytes: u64,
    /// The limit on threads and processes. It includes the kernel's workers for io_uring and KVM.
    pub tasks: u32,
    pub cpu: Cpu,
}

/// One cgroup's directory in the hierarchy of each cgroup controller. Under cgroup v2 they are all the same directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Directories {
    is_v2: bool,
    memory: PathBuf,
    pids: PathBuf,
    cpu: Option<PathBuf>,
}

impl Directories {
    fn all(&self) -> Vec<&Path> {
        let mut all = vec![self.memory.as_path(), self.pids.as_path()];
        all.extend(self.cpu.as_deref());
        all.sort();
        all.dedup();
        all
    }
}

/// The parent cgroup, in which an agent creates the cgroups (*groups*) of its jailed processes.
#[derive(Clone, Debug)]
pub struct Groups(Directories);

impl Groups {
    /// Finds and prepares the parent cgroup, and removes abandoned groups from it. The error says why no usable parent
    /// exists.
    ///
    /// Under cgroup v2 the parent is `guests_group`. A v2 cgroup cannot have both processes and children with limits,
    /// so the parent's processes are moved into a child cgroup: see [`join_guests_group`].
    pub fn find(guests_group: Option<&Path>) -> Result<Self, NoGroups> {
        let groups = Self(find::parent(guests_group)?);
        groups.sweep();
        Ok(groups)
    }

    /// Creates a group. Its name must be unique on this machine, also among agents. An empty group of that name is
    /// reused.
    pub fn create(&self, name: &str, limits: &Limits) -> io::Result<Group> {
        let mut group = self.open(name);
        let Directories { memory, pids, cpu, .. } = &group.directories;
        let mut locks = vec![create_locked(memory)?, create_locked(pids)?];
        if !fs::read(pids.join(PROCS))?.is_empty() {
            let text = format!("the cgroup `{}` is in use by another process", pids.display());
            return Err(io::Error::new(ErrorKind::AlreadyExists, text));
        }
        write(memory, group.memory_file(), limits.memory_bytes)?;
        write(pids, "pids.max", limits.tasks.min(TASKS_MAX))?;
        // If the host has no cpu controller, skip the CPU weight, so that the process can still start. A CPU limit is
        // never skipped.
        if cpu.is_some() || limits.cpu.limit_percent.is_some() {
            locks.extend(cpu::set(&group.directories, limits.cpu)?);
        }
        group._locks = Arc::new(locks);
        Ok(group)
    }

    /// The group of this name, which need not exist.
    pub fn open(&self, name: &str) -> Group {
        let name = format!("{PREFIX}{}", name.replace('/', "-"));
        let Directories { is_v2, memory, pids, cpu } = &self.0;
        let directories = Directories {
            is_v2: *is_v2,
            memory: memory.join(&name),
            pids: pids.join(&name),
            cpu: cpu.as_ref().map(|cpu| cpu.join(&name)),
        };
        Group { directories, _locks: Arc::default() }
    }

    /// Removes the groups that killed jailers left behind.
    pub fn sweep(&self) {
        let entries = self.0.all().into_iter().flat_map(fs::read_dir).flatten().flatten();
        for path in entries.map(|entry| entry.path()).filter(|path| is_ours(path)) {
            let Ok(directory) = File::open(&path) else { continue };
            if directory.try_lock().is_ok() {
                let _has_processes = fs::remove_dir(&path);
            }
        }
    }
}

/// Whether a cgroup is one of ours. Those of systemd units, such as `bellwether-agent.service`, are not.
fn is_ours(path: &Path) -> bool {
    let is_unit =
        path.extension().is_some_and(|it| it == "service" || it == "slice" || it == "scope");
    !is_unit
        && path.file_name().is_some_and(|it| it.as_encoded_bytes().starts_with(PREFIX.as_bytes()))
}

/// The cgroup of one jailed process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Group {
    directories: Directories,
    #[serde(skip)]
    _locks: Arc<Vec<File>>,
}

impl Group {
    fn memory_file(&self) -> &'static str {
        if self.directories.is_v2 { "memory.max" } else { "memory.limit_in_bytes" }
    }

    /// Raises the memory limit to `bytes`, unless it is higher.
    pub fn raise_memory(&self, bytes: u64) -> io::Result<()> {
        let (directory, file) = (&self.directories.memory, self.memory_file());
        let now = fs::read_to_string(directory.join(file))?.trim().parse().unwrap_or(u64::MAX);
        if now < bytes { write(directory, file, bytes) } else { Ok(()) }
    }

    /// Moves a process into this group. The process must not have real-time threads yet.
    pub fn add(&self, pid: u32) -> io::Result<()> {
        self.used().try_for_each(|path| write(path, PROCS, pid))
    }

    /// Makes the process of `command` move itself into this group before it executes its program. Returns false under
    /// v2, where the caller must use [`Self::add`] instead.
    ///
    /// Moving another process takes a global lock, which waits for an RCU grace period. Since Linux 6.0, a thread that
    /// moves only itself avoids that wait.
    pub fn join_at_spawn(&self, command: &mut std::process::Command) -> io::Result<bool> {
        if self.directories.is_v2 {
            return Ok(false);
        }
        let open = |path: &Path| {
            let tasks = File::options().write(true).open(path.join("tasks"));
            tasks.map_err(|error| about("open", path, &error))
        };
        crate::spawn::join_cgroups(command, self.used().map(open).collect::<Result<_, _>>()?);
        Ok(true)
    }

    fn used(&self) -> impl Iterator<Item = &Path> {
        let Directories { memory, pids, .. } = &self.directories;
        // Under cgroup v1, the group's directory for the `cpu` controller may not exist: see `cpu::set`.
        let is_used = move |path: &&Path| *path == memory || *path == pids || path.exists();
        self.directories.all().into_iter().filter(is_used)
    }

    /// Changes the CPU weight and limit, with immediate effect.
    pub fn set_cpu(&self, cpu: Cpu) -> io::Result<()> {
        cpu::set(&self.directories, cpu).map(drop)
    }

    /// Removes the group. Fails while it contains a process.
    pub fn remove(&self) -> io::Result<()> {
        self.directories.all().into_iter().try_for_each(|path| match fs::remove_dir(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(about("remove", path, &error)),
            _ => Ok(()),
        })
    }
}

/// Creates and locks a group's directory. Until the returned lock is dropped, the clean-up of abandoned groups does not
/// remove the directory.
fn create_locked(path: &Path) -> io::Result<File> {
    for _ in 0..CREATE_ATTEMPTS {
        create_directory(path)?;
        let Ok(directory) = File::open(path) else { continue };
        directory.lock_shared()?;
        // The clean-up of abandoned groups may have removed the directory before it was locked.
        if path.exists() {
            return Ok(directory);
        }
    }
    Err(io::Error::other(format!("something keeps removing the cgroup `{}`", path.display())))
}

fn create_directory(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            Err(about("create", path, &error))
        }
        _ => Ok(()),
    }
}

/// Writes a cgroup file in one write, as the kernel requires. The file is never created, because only the kernel does
/// that.
fn write(directory: &Path, file: &str, value: impl ToString) -> io::Result<()> {
    let path = directory.join(file);
    let opened = File::options().write(true).open(&path);
    opened
        .and_then(|mut file| file.write_all(value.to_string().as_bytes()))
        .map_err(|error| about("write", &path, &error))
}

fn about(operation: &str, path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{operation} `{}`: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use bellwether_test_support::wait::eventually;

    use super::*;

    const LIMITS: Limits =
        Limits { memory_bytes: 64 << 20, tasks: 9, cpu: Cpu { weight: 100, limit_percent: None } };

    fn read(directory: &Path, file: &str) -> String {
        fs::read_to_string(directory.join(file)).unwrap().trim().to_owned()
    }

    #[test]
    fn the_cgroups_of_units_are_never_swept() {
        assert!(is_ours(Path::new("/cpu/bellwether-n1-web.3")));
        assert!(!is_ours(Path::new("/cpu/bellwether-guests.service")));
        assert!(!is_ours(Path::new("/cpu/main")));
    }

    #[test]
    #[ignore = "needs root and cgroup v1"]
    fn a_cgroup_limits_its_process_and_is_removed_only_when_abandoned() {
        let (groups, name) = (Groups::find(None).unwrap(), format!("test-{}", std::process::id()));
        // Start the child before the cgroup exists, so that the child never inherits the `flock`s on the cgroup's
        // directories.
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let created = groups.create(&name, &LIMITS).unwrap();
        groups.sweep();
        created.add(child.id()).unwrap();
        drop(created);
        groups.sweep();

        let group = groups.open(&name);
        let Directories { memory, pids, cpu, .. } = &group.directories;
        assert_eq!(read(memory, "memory.limit_in_bytes"), LIMITS.memory_bytes.to_string());
        assert_eq!(read(pids, "pids.max"), "9");
        assert_eq!(groups.create(&name, &LIMITS).unwrap_err().kind(), ErrorKind::AlreadyExists);

        group.set_cpu(Cpu { weight: 200, limit_percent: Some(50) }).unwrap();
        let cpu = cpu.as_ref().unwrap();
        let values = ["cpu.shares", "cpu.cfs_quota_us", PROCS].map(|file| read(cpu, file));
        assert_eq!(values, ["2048", "50000", child.id().to_string().as_str()]);
        group.set_cpu(LIMITS.cpu).unwrap();
        assert_eq!(read(cpu, "cpu.cfs_quota_us"), "-1");

        child.wait().unwrap();
        // Retry, because a process stays in its cgroup for a moment after it exits, and the group cannot be removed
        // until it is empty.
        eventually("the group was not swept", || {
            groups.sweep();
            !group.directories.all().iter().any(|path| path.exists())
        });
    }
}
