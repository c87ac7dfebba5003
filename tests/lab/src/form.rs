//! Forms the lab's cluster, with the commands that a user runs.

use std::time::Duration;

use anyhow::{Context, Result};

use crate::ceph::Storage;
use crate::cluster::{
    COMMAND, DATA, LUN_WWID, SAN, STORAGE_PATH, await_fencing, await_online, bell, bell_within,
    default_storage, retry,
};
use crate::lab::Lab;
use crate::releases;

/// How long a node may take to mount the storage. One that boots before the storage host keeps retrying.
const MOUNT: Duration = Duration::from_secs(120);
/// The timeout for `bell setup` and `bell join`, which start two services and wait for both.
const SETUP: Duration = Duration::from_secs(420);
/// The same on managed Ceph, whose daemons are emulated too.
const CEPH_SETUP: Duration = Duration::from_secs(1260);
/// The number of hosts that become controllers by default. `bell join` makes further hosts controllers only on request.
const DEFAULT_CONTROLLERS: usize = 3;

/// Forms a cluster of all nodes of the lab, with a controller and an agent on each.
pub fn cluster(lab: &mut Lab, with_network: bool) -> Result<()> {
    let nodes = lab.nodes();
    let (first, others) = nodes.split_first().context("a lab without nodes")?;
    let is_released = releases::begin_with_released(lab)?;
    await_mounts(lab, &nodes)?;
    let is_on_managed_ceph = lab.storage() == Storage::Own;
    if is_on_managed_ceph {
        // The monitors' clocks must agree, and that of an idle host is set more exactly than at its boot.
        for node in &nodes {
            lab.set_clock(node)?;
        }
    }
    if is_released {
        form_by_role(lab, first, &nodes)?
    } else {
        form_by_host(lab, first, others, with_network)?
    }
    bell(lab, first, &["context", "refresh"])?;
    hand_out_identity(lab, first, others)?;
    await_online(lab, nodes.len(), Duration::from_secs(120))?;
    // Every node can read the guests' kernel there.
    lab.exec_ok(first, &["cp", "/usr/share/lab/guest.elf", default_storage(lab)], COMMAND)?;
    if is_released || others.is_empty() {
        return Ok(());
    }
    // Wait until the nodes have probed which fencing the storage supports. A VM that starts before its node's probe is
    // fenced only by locks.
    let limit = if is_on_managed_ceph { CEPH_SETUP } else { COMMAND };
    nodes.iter().try_for_each(|node| await_fencing(lab, node, &["ownership", "eviction"], limit))
}

fn await_mounts(lab: &Lab, nodes: &[String]) -> Result<()> {
    for node in nodes {
        let is_there: &[&str] = match lab.storage() {
            Storage::Lun => &[SAN, "ready"],
            _ => &["mountpoint", "-q", STORAGE_PATH],
        };
        retry(&format!("{node} to reach the storage"), MOUNT, || {
            lab.exec_ok(node, is_there, COMMAND).map(Some)
        })?;
    }
    Ok(())
}

/// Forms the cluster with `bell setup` and `bell join`. The addresses are passed explicitly, because the hosts have no
/// default route from which `bell` could derive them.
fn form_by_host(lab: &Lab, first: &str, others: &[String], with_network: bool) -> Result<()> {
    let own = address(first)?;
    let disk = (lab.storage() == Storage::Own).then_some(["--ceph-disk", "/dev/loop0"]);
    let mut setup = vec!["setup", "--address", &own];
    if lab.storage() == Storage::Lun {
        setup.extend(["--lun", LUN_WWID, "--lun-network", "10.71.0.0/24"]);
    } else {
        setup.extend(disk.unwrap_or(["--storage", STORAGE_PATH]));
    }
    setup.extend((!with_network).then_some("--no-network"));
    set_up_host(lab, first, &setup)?;
    lab.note(&format!("{first} is set up"));
    for (members, node) in (1..).zip(others) {
        let (token, own) = (bell(lab, first, &["cluster", "join-token"])?, address(node)?);
        let mut join = vec!["join", token.trim(), "--address", &own];
        join.extend(disk.into_iter().flatten());
        join.extend((members >= DEFAULT_CONTROLLERS).then_some("--controller"));
        set_up_host(lab, node, &join)?;
        lab.note(&format!("{node} has joined"));
    }
    Ok(())
}

/// Runs `bell setup` or `bell join`.
fn set_up_host(lab: &Lab, node: &str, words: &[&str]) -> Result<()> {
    if lab.storage() != Storage::Own {
        return bell_within(lab, node, words, SETUP).map(drop);
    }
    // Ceph's start can starve an emulated host, and the manual says to repeat the command.
    if let Err(error) = bell_within(lab, node, words, CEPH_SETUP) {
        lab.note(&format!("repeating the setup of {node}: {error:#}"));
        bell_within(lab, node, words, CEPH_SETUP)?;
    }
    Ok(())
}

/// Forms the cluster one role at a time, because the released programs have neither `bell setup` nor `bell join`.
fn form_by_role(lab: &Lab, first: &str, nodes: &[String]) -> Result<()> {
    init_controller(lab, first)?;
    nodes[1..].iter().try_for_each(|node| join_role(lab, first, node, "controller"))?;
    nodes.iter().try_for_each(|node| join_role(lab, first, node, "agent"))
}

fn init_controller(lab: &Lab, node: &str) -> Result<()> {
    let data = format!("{DATA}/controller");
    let address = address(node)?;
    lab.exec_ok(node, &["mkdir", "-p", &format!("{DATA}/admin")], COMMAND)?;
    bell(
        lab,
        node,
        &[
            "cluster",
            "init",
            "--data-dir",
            &data,
            "--name",
            node,
            "--address",
            &address,
            "--storage",
            STORAGE_PATH,
        ],
    )?;
    start_unit(lab, node, "controller")?;
    await_leader(lab, node, Duration::from_secs(60))
}

fn join_role(lab: &Lab, first: &str, node: &str, role: &str) -> Result<()> {
    let token = bell(lab, first, &["cluster", "join-token", "--role", role])?;
    let program = format!("bellwether-{role}");
    let data = format!("{DATA}/{role}");
    let address = address(node)?;
    lab.exec_ok(
        node,
        &[
            &program,
            "join",
            "--token",
            token.trim(),
            "--data-dir",
            &data,
            "--name",
            node,
            "--address",
            &address,
        ],
        COMMAND,
    )?;
    start_unit(lab, node, role)?;
    lab.note(&format!("{role} of {node} has joined"));
    Ok(())
}

fn start_unit(lab: &Lab, node: &str, role: &str) -> Result<()> {
    let unit = format!("bellwether-{role}");
    lab.exec_ok(node, &["systemctl", "start", &unit], COMMAND).map(drop)
}

/// Copies the administrator's identity and context, so that `bell` works on the other hosts too.
pub fn hand_out_identity(lab: &Lab, first: &str, others: &[String]) -> Result<()> {
    let pack = format!("busybox tar -C {DATA} -c admin | base64");
    let packed = lab.exec_ok(first, &["sh", "-c", &pack], COMMAND)?;
    let unpack = format!("base64 -d | busybox tar -C {DATA} -x");
    others.iter().try_for_each(|node| {
        lab.exec_input(node, &["sh", "-c", &unpack], &packed, COMMAND).map(drop)
    })
}

/// A node's management address, which ends in the number in its name.
fn address(node: &str) -> Result<String> {
    let index = node.strip_prefix("node").with_context(|| format!("{node} is not a node"))?;
    Ok(format!("10.70.0.{index}"))
}

fn await_leader(lab: &Lab, node: &str, limit: Duration) -> Result<()> {
    retry("a leader", limit, || bell(lab, node, &["cluster", "status"]).map(|_| Some(())))
}
