//! Deletes everything at the end of a round, and checks that the sites are then as they were at the start.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::backup::files_below;
use bellwether_cluster_tests::dr::{EAST, WEST};
use bellwether_cluster_tests::process::{Found, processes_of, status_field};
use bellwether_cluster_tests::{Cluster, wait_for};

use crate::compare::{items, text};
use crate::driver::{Scope, Soak};
use crate::model::Site;
use crate::operations::replication;
use crate::setup::{BASE_IMAGE, CD_IMAGE, STORAGES};

/// How much more of a resource a daemon may use at the end than any process of the same program used at the start.
/// Normal variation from connections and caches is smaller.
const DESCRIPTORS_MORE_MAX: u64 = 32;
const MEMORY_MORE_KIB_MAX: u64 = 128 << 10;
/// The directories whose files belong to no VM, and so are not leaks.
const OWN_DIRECTORIES: [&str; 2] = ["configuration", "heartbeats"];
/// The record of the last recovery from a lost quorum.
const RECOVERY_FILE: &str = "claims/recovery.json";

#[derive(Clone, Copy, Default, Debug)]
struct Usage {
    descriptors: u64,
    memory_kib: u64,
}

pub struct Baseline {
    files: BTreeSet<PathBuf>,
    /// Resource usage by program.
    usage: BTreeMap<String, Usage>,
}

impl Baseline {
    pub fn take(soak: &Soak) -> Self {
        let clusters = [EAST, WEST].map(|site| soak.pair.cluster(site));
        let mut usage = BTreeMap::<String, Usage>::new();
        for process in clusters.iter().flat_map(|it| processes_of(it.root())) {
            let (now, most) = (usage_of(&process), usage.entry(process.program).or_default());
            most.descriptors = most.descriptors.max(now.descriptors);
            most.memory_kib = most.memory_kib.max(now.memory_kib);
        }
        Self { files: clusters.into_iter().flat_map(files_of).collect(), usage }
    }

    pub async fn check(&self, soak: &Soak) -> Result<()> {
        for cluster in [EAST, WEST].map(|site| soak.pair.cluster(site)) {
            let what = format!("{} to be free of leaks", cluster.name());
            wait_for(&what, soak.timeout, async || self.check_now(cluster).map(Some)).await?;
            check_logs(cluster)?;
        }
        Ok(())
    }

    fn check_now(&self, cluster: &Cluster) -> Result<()> {
        let left = Vec::from_iter(files_of(cluster).filter(|file| !self.files.contains(file)));
        ensure!(left.is_empty(), "these files are left: {left:?}");
        let daemons = cluster.nodes().iter().flat_map(|it| [it.controller_pid(), it.agent_pid()]);
        let daemons = BTreeSet::from_iter(daemons.flatten());
        for process in processes_of(cluster.root()) {
            ensure!(daemons.contains(&process.pid), "this process is left: {process:?}");
            let (now, first) = (usage_of(&process), self.usage.get(&process.program));
            let first = first.copied().unwrap_or_default();
            ensure!(
                now.descriptors <= first.descriptors + DESCRIPTORS_MORE_MAX
                    && now.memory_kib <= first.memory_kib + MEMORY_MORE_KIB_MAX,
                "{process:?} has grown from {first:?} to {now:?}"
            );
        }
        Ok(())
    }
}

fn usage_of(process: &Found) -> Usage {
    let descriptors = fs::read_dir(format!("/proc/{}/fd", process.pid)).map_or(0, Iterator::count);
    let memory = status_field(process.pid, "RssAnon").unwrap_or_default();
    let memory_kib = memory.trim_end_matches(" kB").parse().unwrap_or_default();
    Usage { descriptors: descriptors as u64, memory_kib }
}

/// The files on the storages, the repository's data, and the files of VMMs.
fn files_of(cluster: &Cluster) -> impl Iterator<Item = PathBuf> {
    let root = cluster.root();
    let places =
        [cluster.storage().to_owned(), root.join(STORAGES[1]), root.join("repository/packs")];
    let of_vmms = cluster.nodes().iter().map(|node| node.runtime_dir().join("vms"));
    let files = places.into_iter().chain(of_vmms).flat_map(|place| files_below(&place));
    files.filter(|file| !file.ends_with(RECOVERY_FILE)).filter(|file| {
        !OWN_DIRECTORIES.iter().any(|own| file.parent().is_some_and(|it| it.ends_with(own)))
    })
}

/// Checks the daemons' logs for panics, because a tokio task can panic without ending its process.
fn check_logs(cluster: &Cluster) -> Result<()> {
    for log in cluster.nodes().iter().flat_map(|node| [node.log("controller"), node.log("agent")]) {
        let lines = String::from_utf8_lossy(&fs::read(&log)?).into_owned();
        let panic = lines.lines().find(|line| line.contains("panicked at"));
        ensure!(panic.is_none(), "{}: {panic:?}", log.display());
    }
    Ok(())
}

pub async fn delete_everything(soak: &mut Soak) -> Result<()> {
    soak.verify(EAST, Scope::BothSites).await?;
    soak.check_guests(|_| true).await?;
    (soak.may_kill, soak.scope) = (false, Scope::BothSites);
    while let Some(vm) = soak.model.vms.iter().find(|vm| vm.is_replicated()).cloned() {
        replication::disable_for(soak, &vm).await?;
    }
    for site in [EAST, WEST] {
        for line in deletions(soak, site).await? {
            soak.command(site, &line).await?;
        }
        let mut images = std::mem::take(&mut soak.model.sites[site].images);
        images.retain(|name, _| [BASE_IMAGE, CD_IMAGE].contains(&name.as_str()));
        soak.model.sites[site] = Site { images, ..Site::default() };
    }
    soak.model.vms.clear();
    soak.model.deleted.clear();
    soak.verify(EAST, Scope::BothSites).await
}

/// Returns the commands that delete everything at a site. The site must have no replications left.
async fn deletions(soak: &Soak, site: usize) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for vm in soak.model.vms_at(site) {
        let name = &vm.name;
        lines.extend(crate::operations::power::power_off_command(vm));
        let checkpoints = vm.local_checkpoints();
        lines
            .extend(checkpoints.map(|it| format!("vm checkpoint delete {name} {} --yes", it.name)));
        lines.push(format!("vm delete {name} --yes"));
    }
    let (disks, held) = (soak.query(site, "disk list").await?, &soak.model.sites[site]);
    lines.extend(items(&disks).iter().map(|it| format!("disk delete {} --yes", text(&it["name"]))));
    let images = held.images.keys().filter(|name| ![BASE_IMAGE, CD_IMAGE].contains(&name.as_str()));
    lines.extend(images.map(|name| format!("image delete {name} --yes")));
    lines.extend(held.policy.iter().map(|_| "backup policy delete nightly".into()));
    let backups = held.backups.iter().filter_map(|it| it.id.as_ref());
    lines.extend(backups.map(|id| format!("backup delete {id} --yes")));
    lines.push("backup prune".into());
    Ok(lines)
}
