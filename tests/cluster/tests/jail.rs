//! Tests a real VMM's jail as the kernel shows it, and the VMM's CPU weight and limit. Also tests that no VM can be
//! given the cluster's own files.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::process::{Found, jailer_of, pids, processes_of, status_field};
use bellwether_cluster_tests::{Cases, Cluster, Options, Watch, wait_for};

const SOON: Duration = Duration::from_secs(30);
const REFUSED: i32 = 1;
const USAGE: i32 = 2;
const CONFLICT: i32 = 4;
const VM: &str = "web";
const UID_BASE: u32 = 0x7000_0000;
const OWN_FILES: &str = "cluster's own files";

#[tokio::test]
async fn a_vmm_is_jailed_wherever_it_runs() -> Result<()> {
    let mut cluster = Cluster::start(Options::patient(2)).await?;
    let watch = cluster.run(&cluster.guest(VM)?).await?;
    let mut cases = Cases::new();
    cases.run("the node says whether it jails", reported(&cluster)).await;
    cases.run("the cluster's own files", own_files(&cluster, &watch)).await;
    if is_root() {
        cases.run("after a boot", is_confined(&cluster)).await;
        cases.run("CPU weight and limit", cpu(&cluster)).await;
        cases.run("after a migration", migrated(&cluster)).await;
        cases.run("after an agent restart", adopted(&mut cluster, &watch)).await;
        cases.run("a VM with a TPM", tpm(&mut cluster)).await;
        cases.run("with the jail off", unjailed(&mut cluster)).await;
    }
    cases.finish()?;
    watch.check()?;
    drop(watch);
    cluster.finish()
}

pub(crate) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

async fn vmm(cluster: &Cluster) -> Result<Found> {
    let mut found = processes_of(cluster.nodes()[cluster.home_of(VM).await? - 1].dir());
    found.retain(Found::is_vmm);
    ensure!(found.len() == 1, "not one VMM: {found:?}");
    Ok(found.remove(0))
}

/// Waits until the value of the `Jail` line in `bell node show` begins with `state`, and returns that value.
async fn jail_line(cluster: &Cluster, node: usize, state: &str) -> Result<String> {
    wait_for("the node's report", SOON, async || {
        let shown = cluster.bell().text(&["node", "show", &format!("node{node}")]).await?;
        let line = shown.lines().find_map(|line| line.strip_prefix("Jail"));
        let line = line.map(|line| line.trim_start_matches([':', ' ']));
        Ok(line.filter(|line| line.starts_with(state)).map(str::to_owned))
    })
    .await
}

async fn verdict(cluster: &Cluster, node: usize) -> Result<String> {
    let answer = cluster.bell().run(&["-o", "json", "cluster", "validate"]).await?;
    let found: serde_json::Value = serde_json::from_str(&answer.out)?;
    let (name, findings) = (format!("node{node}"), found["findings"].as_array());
    let mut findings = findings.into_iter().flatten();
    let finding = findings.find(|it| it["node"] == name.as_str() && it["check"] == "jail");
    Ok(finding.and_then(|it| it["verdict"].as_str()).context("no verdict on the jail")?.into())
}

async fn reported(cluster: &Cluster) -> Result<()> {
    let (state, expected) = if is_root() { ("on", "ok") } else { ("off: ", "warning") };
    jail_line(cluster, 1, state).await?;
    let verdict = verdict(cluster, 1).await?;
    ensure!(verdict == expected, "{verdict}");
    Ok(())
}

async fn own_files(cluster: &Cluster, watch: &Watch) -> Result<()> {
    let (bell, storage, node) = (cluster.bell(), cluster.storage(), &cluster.nodes()[0]);
    let text = |path: &Path| path.display().to_string();
    let claim = storage.join(format!("claims/{}.claim", watch.vm_id()));
    let (soft, hard) = (storage.join("soft.raw"), storage.join("hard.raw"));
    symlink(node.controller_dir().join("key.pem"), &soft)?;
    fs::hard_link(&claim, &hard)?;
    let kernel = text(&cluster.binaries().guest);
    let create = ["vm", "create", "other", "--memory", "64M", "--kernel"];
    for path in [&claim, &soft, &hard, &node.agent_dir().join("key.pem")] {
        let (path, disk) = (text(path), format!("path={},format=raw,readonly", text(path)));
        let words = [path.as_str(), OWN_FILES];
        bell.refused(&[&create[..], &[path.as_str()]].concat(), REFUSED, &words).await?;
        bell.refused(&["vm", "set", VM, "--initrd", &path], REFUSED, &words).await?;
        bell.refused(&["vm", "disk", "add", VM, &disk], REFUSED, &words).await?;
    }
    fs::remove_file(hard)?;

    // This file is harmless when the VM is created, and is then replaced by a symlink. The node must check it again at
    // the start.
    let initrd = storage.join("initrd");
    fs::write(&initrd, "harmless")?;
    bell.text(&[&create[..], &[kernel.as_str(), "--initrd", text(&initrd).as_str()]].concat())
        .await?;
    fs::rename(soft, initrd)?;
    bell.refused(&["vm", "start", "other", "--on", "node1"], REFUSED, &[OWN_FILES]).await?;
    cluster.remove("other").await?;

    // Like the initrd above, a disk file can be replaced by a symlink after the VM was created. So cloning a stopped VM
    // must check the file again.
    let disk = storage.join("swapped.raw");
    fs::write(&disk, [0; 4096])?;
    let option = format!("path={},format=raw", text(&disk));
    bell.text(&[&create[..], &[kernel.as_str(), "--disk", option.as_str()]].concat()).await?;
    fs::remove_file(&disk)?;
    symlink(node.agent_dir().join("key.pem"), &disk)?;
    bell.refused(&["vm", "clone", "other", "copy"], CONFLICT, &[OWN_FILES]).await?;
    cluster.remove("other").await
}

async fn is_confined(cluster: &Cluster) -> Result<()> {
    is_jailed(&vmm(cluster).await?, "4097")
}

/// Checks that a process is jailed. The process is a VMM, or a data mover that needs no network.
pub(crate) fn is_jailed(process: &Found, tasks_max: &str) -> Result<()> {
    let jailer = jailer_of(process).context("it has no jailer")?;
    let directory = PathBuf::from(format!("/proc/{}", process.pid));
    let (uid, none) = ((UID_BASE + jailer).to_string(), "0000000000000000");
    let expected = [
        ("Uid", uid.as_str()),
        ("Gid", uid.as_str()),
        ("CapInh", none),
        ("CapPrm", none),
        ("CapEff", none),
        ("CapBnd", none),
        ("NoNewPrivs", "1"),
        ("Seccomp", "2"),
    ];
    // Credentials and filters belong to threads, not to the process.
    for thread in fs::read_dir(directory.join("task"))? {
        let thread = thread?.file_name().to_string_lossy().parse()?;
        for (name, value) in expected {
            let Some(found) = status_field(thread, name) else { continue };
            ensure!(found.split('\t').all(|it| it == value), "thread {thread}: {name}: {found}");
        }
    }
    let pids = status_field(process.pid, "NSpid").context("it is gone")?;
    ensure!(pids.ends_with("\t1"), "not the first process of a PID namespace: {pids}");
    for kind in ["mnt", "pid", "net"] {
        let of = |process: &Path| fs::read_link(process.join("ns").join(kind));
        ensure!(of(&directory)? != of(Path::new("/proc/self"))?, "it shares the {kind} namespace");
    }
    let visible: Vec<_> = fs::read_dir(directory.join("root"))?.collect();
    ensure!(visible.is_empty(), "its root directory has {visible:?}");
    for descriptor in fs::read_dir(directory.join("fd"))? {
        let file = fs::read_link(descriptor?.path()).unwrap_or_default();
        ensure!(file.extension().is_none_or(|it| it != "claim"), "it has the claim open");
    }
    let memory = setting(process.pid, "memory", "memory.max", "memory.limit_in_bytes")?;
    ensure!(memory.parse::<u64>()? < 1 << 40, "no memory limit: {memory}");
    let tasks = setting(process.pid, "pids", "pids.max", "pids.max")?;
    ensure!(tasks == tasks_max, "the limit for tasks is {tasks}");
    Ok(())
}

/// Returns the directory of a process's cgroup for this cgroup controller, and whether the hierarchy is cgroup v2.
fn cgroup(pid: u32, controller: &str) -> Result<(PathBuf, bool)> {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let lists = |names: &str| names.split(',').any(|name| name == controller);
    let mut rows = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let v1 = rows.clone().find(|(names, _)| lists(names));
    let (names, path) = v1.or_else(|| rows.find(|it| it.0.is_empty())).context("no cgroup")?;
    let is_v2 = names.is_empty();
    let directory = mounts.lines().find_map(|line| {
        let (mount, system) = line.split_once(" - ")?;
        let (kind, options) = (system.split(' ').next()?, system.rsplit(' ').next()?);
        let is_it = if is_v2 { kind == "cgroup2" } else { kind == "cgroup" && lists(options) };
        let mut fields = mount.split(' ').skip(3);
        let (root, point) = (fields.next()?, fields.next().filter(|_| is_it)?);
        Some(Path::new(point).join(Path::new(path).strip_prefix(root).ok()?))
    });
    Ok((directory.with_context(|| format!("the {controller} cgroup is not mounted"))?, is_v2))
}

fn setting(pid: u32, controller: &str, in_v2: &str, in_v1: &str) -> Result<String> {
    let (directory, is_v2) = cgroup(pid, controller)?;
    Ok(fs::read_to_string(directory.join(if is_v2 { in_v2 } else { in_v1 }))?.trim().into())
}

/// Checks that the VMM's cgroup has this CPU weight, and this CPU limit in percent.
async fn has_cpu(cluster: &Cluster, weight: u64, limit: Option<u64>) -> Result<()> {
    // Under cgroup v1 the real-time threads may be in another group than the vCPUs.
    let threads = fs::read_dir(format!("/proc/{}/task", vmm(cluster).await?.pid))?.flatten();
    let mut threads = threads.filter_map(|it| it.file_name().to_str()?.parse().ok());
    let pid = threads.find(|id| status_field(*id, "Name").is_some_and(|name| name == "vcpu0"));
    let pid = pid.context("the VMM has no vCPU")?;
    let weight = if cgroup(pid, "cpu")?.1 { weight } else { weight * 1024 / 100 };
    let found = setting(pid, "cpu", "cpu.weight", "cpu.shares")?;
    ensure!(found == weight.to_string(), "the weight is {found}, not {weight}");
    let quota = setting(pid, "cpu", "cpu.max", "cpu.cfs_quota_us")?;
    let period = setting(pid, "cpu", "cpu.max", "cpu.cfs_period_us")?;
    let period_us: u64 = period.rsplit(' ').next().unwrap_or_default().parse()?;
    let quota_us = quota.split(' ').next().and_then(|it| it.parse::<u64>().ok());
    ensure!(quota_us.map(|it| it * 100 / period_us) == limit, "the quota is {quota}");
    Ok(())
}

async fn cpu(cluster: &Cluster) -> Result<()> {
    let bell = cluster.bell();
    has_cpu(cluster, 100, None).await?;
    bell.refused(&["vm", "set", VM, "--cpu-limit", "2"], USAGE, &["150%"]).await?;
    bell.refused(&["vm", "set", VM, "--cpu-weight", "10001"], REFUSED, &["1 to 10000"]).await?;
    let vm = bell.json(&["vm", "set", VM, "--cpu-weight", "200", "--cpu-limit", "150%"]).await?;
    ensure!(vm["cpu_weight"] == 200 && vm["cpu_limit_percent"] == 150, "{vm}");
    let shown = bell.text(&["vm", "show", VM]).await?;
    ensure!(shown.contains("150% of one host CPU"), "{shown}");
    has_cpu(cluster, 200, Some(150)).await
}

async fn migrated(cluster: &Cluster) -> Result<()> {
    let (home, old) = (cluster.home_of(VM).await?, vmm(cluster).await?);
    let (jailer, group) = (jailer_of(&old).context("no jailer")?, cgroup(old.pid, "pids")?.0);
    cluster.migrate(VM, cluster.other_than(&[home])?).await?;
    is_confined(cluster).await?;
    has_cpu(cluster, 200, Some(150)).await?;
    wait_for("the source's processes and cgroup to be removed", SOON, async || {
        let is_left = |pid| status_field(pid, "State").is_some();
        Ok((!is_left(old.pid) && !is_left(jailer) && !group.exists()).then_some(()))
    })
    .await
}

async fn adopted(cluster: &mut Cluster, watch: &Watch) -> Result<()> {
    let (home, before) = (cluster.home_of(VM).await?, vmm(cluster).await?);
    cluster.node(home).kill_agent();
    watch.ticks_on(SOON).await?;
    cluster.node(home).start_agent()?;
    cluster.wait_whole().await?;
    let set = ["vm", "set", VM, "--cpu-weight", "default", "--cpu-limit", "off"];
    cluster.bell().text(&set).await?;
    wait_for("the new agent to lift the limit", SOON, async || {
        Ok(has_cpu(cluster, 100, None).await.ok())
    })
    .await?;
    ensure!(vmm(cluster).await? == before, "the VMM was replaced");
    is_confined(cluster).await
}

/// Each VMM has an swtpm in its cgroup. The swtpm outlives the agent, and exits with the VMM.
async fn tpm(cluster: &mut Cluster) -> Result<()> {
    let kernel = cluster.binaries().guest.display().to_string();
    let create = ["vm", "create", "sealed", "--memory", "64M", "--tpm", "--kernel", &kernel];
    let home = cluster.home_of(VM).await?;
    let away = cluster.other_than(&[home])?;
    cluster.bell().text(&create).await?;
    cluster.bell().text(&["vm", "start", "sealed", "--on", &format!("node{away}")]).await?;
    let first = swtpm(cluster, away)?;
    let group = cgroup(first, "pids")?.0;
    cluster.node(away).kill_agent();
    cluster.node(away).start_agent()?;
    cluster.wait_whole().await?;
    ensure!(swtpm(cluster, away)? == first, "swtpm was replaced");

    cluster.migrate("sealed", home).await?;
    let second = swtpm(cluster, home)?;
    cluster.remove("sealed").await?;
    wait_for("both swtpms and the first cgroup to be removed", SOON, async || {
        let is_left = |pid| status_field(pid, "State").is_some();
        Ok((!is_left(first) && !is_left(second) && !group.exists()).then_some(()))
    })
    .await
}

/// The swtpm that shares its jailer and its cgroup with a VMM of this node.
fn swtpm(cluster: &Cluster, node: usize) -> Result<u32> {
    let vmms = processes_of(cluster.nodes()[node - 1].dir());
    let is_beside = |pid: u32, vmm: &Found| {
        status_field(pid, "PPid") == status_field(vmm.pid, "PPid")
            && cgroup(pid, "pids").ok() == cgroup(vmm.pid, "pids").ok()
    };
    let mut swtpms =
        pids().filter(|pid| status_field(*pid, "Name").is_some_and(|it| it == "swtpm"));
    let found = swtpms.find(|pid| vmms.iter().any(|vmm| is_beside(*pid, vmm)));
    found.context("no VMM has an swtpm beside it")
}

/// Migrates the VM from an adopted, jailed VMM to a node whose agent has the jail turned off. That agent is then
/// restarted with the jail on, and adopts the unjailed VMM.
async fn unjailed(cluster: &mut Cluster) -> Result<()> {
    let home = cluster.home_of(VM).await?;
    let other = cluster.other_than(&[home])?;
    let file = cluster.node(other).dir().join("agent.toml");
    let settings = fs::read_to_string(&file)?;
    restart_agent(cluster, other, &file, &format!("{settings}\njail = false\n")).await?;
    let line = jail_line(cluster, other, "off: ").await?;
    ensure!(line.contains("agent.toml") && verdict(cluster, other).await? == "warning", "{line}");
    cluster.migrate(VM, other).await?;
    ensure!(jailer_of(&vmm(cluster).await?).is_none(), "it is jailed");
    restart_agent(cluster, other, &file, &settings).await?;
    jail_line(cluster, other, "on").await?;
    cluster.migrate(VM, home).await?;
    is_confined(cluster).await
}

async fn restart_agent(cluster: &mut Cluster, node: usize, file: &Path, text: &str) -> Result<()> {
    fs::write(file, text)?;
    cluster.node(node).restart_agent_gracefully()?;
    cluster.wait_whole().await
}
