//! Maintains, replaces and rebuilds hosts.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::dr::{EAST, WEST};
use serde_json::Value;

use super::Operation;
use super::crashes::recover;
use crate::choice::{Choose, require};
use crate::compare::{items, same, text};
use crate::driver::{Scope, Soak};
use crate::model::Vm;

const SCOPE: Scope = Scope::Site;
const NO_OP_COMMAND: &str = "[commands.nothing]\nargv = ['true']\n";

pub const OPERATIONS: &[Operation] = &[
    operation!("cluster maintain", 1, maintain),
    operation!("node drain and resume", 2, drain),
    operation!("node remove and join", 1, replace_host),
    operation!("node set-address", 1, change_address),
    operation!("storage move", 2, move_storage),
];

async fn maintain(soak: &mut Soak) -> Result<()> {
    require(soak.may_kill)?;
    let number = soak.rng.one_of(1..=3)?;
    let node = soak.cluster(EAST).node(number);
    if !node.has_agent_settings(NO_OP_COMMAND)? {
        node.add_agent_settings(NO_OP_COMMAND)?;
    }
    let line = format!("cluster maintain --run nothing --nodes node{number} --yes");
    soak.step(EAST, line).uninterrupted().changes_nothing().await?;
    soak.check_guests(|vm| vm.site == EAST).await
}

async fn drain_node(soak: &mut Soak, node: &str) -> Result<()> {
    soak.step(EAST, format!("node drain {node}")).uninterrupted().changes_nothing().await?;
    let shown = soak.query(EAST, &format!("node show {node}")).await?;
    same("the VMs of the drained node", Vec::new(), items(&shown["vms"]).iter().map(text).collect())
}

async fn drain(soak: &mut Soak) -> Result<()> {
    let node = format!("node{}", soak.rng.one_of(1..=3)?);
    drain_node(soak, &node).await?;
    let line = format!("node resume {node} {}", soak.rng.one_of(["--return", "--no-return"])?);
    soak.step(EAST, line).uninterrupted().changes_nothing().await?;
    soak.check_guests(|vm| vm.site == EAST).await
}

async fn replace_host(soak: &mut Soak) -> Result<()> {
    require(soak.may_kill)?;
    let number = soak.rng.one_of(2..=3)?;
    drain_node(soak, &format!("node{number}")).await?;
    soak.command(EAST, &format!("node remove node{number}")).await?;
    soak.command(EAST, &format!("cluster remove-controller node{number}")).await?;
    soak.log(EAST, &format!("# a new host joins as node{number}"));
    soak.cluster(EAST).node(number).replace()?;
    soak.leader(EAST).await?;
    soak.cluster(EAST).reconnect()?;
    soak.cluster(EAST).rejoin(number).await?;
    soak.wait_whole(EAST).await?;
    soak.verify(WEST, Scope::BothSites).await
}

/// Changes a host's address. Then changes it back, because the link between the sites points to the old address.
async fn change_address(soak: &mut Soak) -> Result<()> {
    require(soak.may_kill)?;
    let number = soak.rng.one_of(2..=3)?;
    let subnet = soak.cluster(EAST).subnet();
    for address in [subnet.address(10 + number), subnet.address(number)] {
        let node = soak.cluster(EAST).node(number);
        node.kill_controller();
        node.kill_agent();
        node.address = address;
        let dirs = [node.controller_dir(), node.agent_dir()];
        let options = dirs.map(|dir| format!("--data-dir={}", dir.display())).join(" ");
        soak.command(EAST, &format!("node set-address {address} {options}")).await?;
        soak.cluster(EAST).ensure_running()?;
        let ip_of = |it: &Value| text(&it["address"]).split(':').next().map(String::from);
        let is_recorded = |node: Value| same("address", Some(address.to_string()), ip_of(&node));
        soak.until(EAST, &format!("node show node{number}"), is_recorded).await?;
        soak.wait_whole(EAST).await?;
    }
    recover(soak, EAST).await
}

/// Moves West's default storage to another directory. Then moves it back, because the leak check looks in the original
/// directory.
async fn move_storage(soak: &mut Soak) -> Result<()> {
    let is_off = |vm: &Vm| vm.is_stopped() && vm.checkpoints.iter().all(|it| it.vm.is_stopped());
    require(soak.model.vms_at(WEST).all(is_off) && !soak.model.vms.iter().any(Vm::is_replicated))?;
    let (home, away) = (soak.cluster(WEST).storage().to_owned(), soak.file(WEST, "moved"));
    for to in [&away, &home] {
        let line = format!("storage move default --to {}", to.display());
        // The cluster refuses the move if it has recorded any event while the storage was copied, and the copy stays
        // behind. So empty the target directory and retry.
        let deadline = Instant::now() + soak.timeout;
        while !(empty(to).is_ok() && soak.attempt(WEST, &line).await?) {
            ensure!(Instant::now() < deadline, "`bell {line}` keeps failing");
        }
    }
    soak.verify(WEST, SCOPE).await
}

/// Creates or empties a directory, which may be a mount point.
fn empty(directory: &Path) -> std::io::Result<()> {
    fs::create_dir_all(directory)?;
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            fs::remove_dir_all(path)?;
        } else {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}
