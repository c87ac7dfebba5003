//! Keeps a VM on one NUMA node if it fits there.
//!
//! Only the VMM's threads are bound. The kernel takes memory from the node of the thread that first touches it, and from
//! other nodes when that one is full, so a wrong choice costs speed and never the VM.

use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::guests::newest_homes;
use crate::recovery::hardware;
use crate::runtime_dir::{Home, RuntimeDir};

pub const NODES: &str = "/sys/devices/system/node";

#[derive(Debug)]
struct NumaNode {
    name: String,
    cpus: CpuSet,
    memory_mib: u64,
}

/// The NUMA nodes that have CPUs which the agent may use. It is locked while one VM is placed.
#[derive(Debug, Default)]
pub struct Numa(Mutex<Vec<NumaNode>>);

impl Numa {
    pub fn read(directory: &Path) -> Self {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        let mut nodes = Vec::from_iter(entries.filter_map(|entry| read_node(&entry.path())));
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        Self(Mutex::new(nodes))
    }

    /// Binds a new VMM to the node with the most memory that no VM has taken. Threads that it starts later inherit that.
    pub fn place(&self, runtime: &RuntimeDir, home: &Home, pid: u32) -> io::Result<()> {
        let nodes = self.0.lock();
        if nodes.len() < 2 {
            return Ok(());
        }
        let Some(spec) = hardware::read(home).0 else { return Ok(()) };
        let mut free = free_memory(&nodes, runtime, home)?;
        let vcpus = spec.vcpus.max(spec.max_vcpus);
        free.retain(|(node, mib)| spec.memory_mib <= *mib && vcpus <= node.cpus.count());
        let Some((node, _)) = free.into_iter().max_by_key(|(_, mib)| *mib) else { return Ok(()) };
        for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
            if let Ok(id) = thread?.file_name().to_string_lossy().parse()
                && let Some(id) = Pid::from_raw(id)
            {
                sched_setaffinity(Some(id), &node.cpus)?;
            }
        }
        tracing::info!(pid, numa = node.name, "bound a VMM to a NUMA node");
        fs::write(record(home), &node.name)
    }
}

/// Each node with the memory, in MiB, that no VM other than that of `home` has taken. A VM that is not bound takes an
/// equal share from every node.
fn free_memory<'a>(
    nodes: &'a [NumaNode],
    runtime: &RuntimeDir,
    home: &Home,
) -> io::Result<Vec<(&'a NumaNode, u64)>> {
    let mut free = Vec::from_iter(nodes.iter().map(|node| (node, node.memory_mib)));
    for (vm, epoch) in newest_homes(&runtime.homes())? {
        let other = runtime.home(vm, epoch);
        if other.dir() == home.dir() {
            continue;
        }
        let Some(spec) = hardware::read(&other).0 else { continue };
        let bound_to = fs::read_to_string(record(&other)).ok();
        for (node, free_mib) in &mut free {
            let taken_mib = match &bound_to {
                Some(name) if *name == node.name => spec.memory_mib,
                Some(_) => 0,
                None => spec.memory_mib / nodes.len() as u64,
            };
            *free_mib = free_mib.saturating_sub(taken_mib);
        }
    }
    Ok(free)
}

fn record(home: &Home) -> PathBuf {
    home.dir().join("numa")
}

fn read_node(directory: &Path) -> Option<NumaNode> {
    let read = |name| fs::read_to_string(directory.join(name)).ok();
    let allowed = sched_getaffinity(None).ok()?;
    let mut cpus = CpuSet::new();
    for range in read("cpulist")?.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let first: usize = first.parse().ok()?;
        let last: usize = last.parse().ok()?;
        for id in first..=last.min(CpuSet::MAX_CPU - 1) {
            if allowed.is_set(id) {
                cpus.set(id);
            }
        }
    }
    let kib: u64 =
        read("meminfo")?.split_once("MemTotal:")?.1.split_whitespace().next()?.parse().ok()?;
    let name = directory.file_name()?.to_str()?.to_owned();
    if cpus.count() == 0 {
        return None;
    }
    Some(NumaNode { name, cpus, memory_mib: kib >> 10 })
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use bellwether_proto::v1;
    use bellwether_types::{Epoch, VmId};

    use super::*;

    #[test]
    fn a_vm_is_bound_to_the_emptiest_node_that_it_fits() {
        let (sysfs, run) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let allowed = sched_getaffinity(None).unwrap();
        let cpus = Vec::from_iter((0..CpuSet::MAX_CPU).filter(|id| allowed.is_set(*id)));
        let (first, last) = (cpus[0], cpus[cpus.len() - 1]);
        for (id, list, mib) in [
            (0, format!("{first}-{first}"), 4096),
            (1, last.to_string(), 3072),
            (2, String::new(), 9000),
        ] {
            let node = sysfs.path().join(format!("node{id}"));
            fs::create_dir(&node).unwrap();
            fs::write(node.join("cpulist"), list + "\n").unwrap();
            fs::write(node.join("meminfo"), format!("Node {id} MemTotal:   {} kB\n", mib << 10))
                .unwrap();
        }
        let (numa, runtime) =
            (Numa::read(sysfs.path()), RuntimeDir::open(&run.path().join("r")).unwrap());
        let cases = [
            (1, 2048, vec![first]),
            (1, 2048, vec![last]),
            (2, 2, cpus.clone()),
            (1, 2560, cpus.clone()),
        ];
        for (id, (vcpus, memory_mib, expected)) in cases.into_iter().enumerate() {
            let vm: VmId = format!("{id:032}").parse().unwrap();
            let spec = v1::VmSpec {
                name: "a".into(),
                kernel: "/k".into(),
                vcpus,
                memory_mib,
                ..<_>::default()
            };
            let home = runtime.home(vm, Epoch(1));
            home.create().unwrap();
            hardware::note_start(&home, &spec.try_into().unwrap(), &[], &[]);
            let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
            numa.place(&runtime, &home, child.id()).unwrap();
            let bound = sched_getaffinity(Some(Pid::from_child(&child))).unwrap();
            child.wait().unwrap();
            assert_eq!(
                Vec::from_iter(cpus.iter().copied().filter(|id| bound.is_set(*id))),
                expected
            );
        }
    }
}
