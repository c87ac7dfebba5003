//! West loses its only controller, and gets it back from a backup of its configuration, which may be out of date.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::faults::FEEDING;
use bellwether_cluster_tests::dr::{EAST, WEST};
use bellwether_cluster_tests::encryption::RECOVERY_KEY;
use bellwether_cluster_tests::rest::Rest;
use bellwether_cluster_tests::wait_for;
use serde_json::{Value, json};

use super::crashes::recover;
use super::readiness::{self, PROBE};
use super::replication::enable_for;
use super::{Need, Operation};
use crate::choice::{Choose, require};
use crate::compare::{items, same, text};
use crate::driver::{Scope, Soak};
use crate::release::{V0_3, V0_4};

const SCOPE: Scope = Scope::Site;

pub const OPERATIONS: &[Operation] = &[
    operation!("cluster restore", 1, restore_current),
    operation!("cluster restore from before a backup", 1, forget_backup, Need::Release(V0_3)),
    operation!(
        "cluster restore from before a checkpoint",
        1,
        forget_checkpoint,
        Need::Release(V0_3)
    ),
    operation!("cluster restore around an instant restore", 2, forget_copy, Need::Release(V0_3)),
    operation!(
        "cluster restore from before a replication",
        1,
        forget_replication,
        Need::Release(V0_4)
    ),
    operation!("cluster confirm-access", 1, confirm_access, Need::Release(V0_4)),
];

async fn save(soak: &mut Soak) -> Result<PathBuf> {
    let file = soak.new_directory(WEST, "controller-backup")?.join("west.bwconfig");
    soak.command(WEST, &format!("cluster backup --to {}", file.display())).await?;
    Ok(file)
}

async fn restore(soak: &mut Soak, configuration: &Path) -> Result<()> {
    soak.log(WEST, "# the controller and its data are lost");
    let key = soak.file(WEST, RECOVERY_KEY);
    let node = soak.cluster(WEST).node(1);
    node.kill_controller();
    fs::remove_dir_all(node.controller_dir())?;
    let line = format!(
        "cluster restore {} --yes --name node1 --data-dir {} --key-file {} --address {}",
        configuration.display(),
        node.controller_dir().display(),
        key.display(),
        node.address,
    );
    soak.command(WEST, &line).await?;
    soak.cluster(WEST).ensure_running()?;
    soak.disrupted_site = Some(WEST);
    let has_ended = |it: Value| same("recovering", &json!(false), &it["recovery"]["recovering"]);
    soak.until(WEST, "cluster status", has_ended).await
}

async fn restore_current(soak: &mut Soak) -> Result<()> {
    require(soak.may_kill)?;
    let configuration = save(soak).await?;
    restore(soak, &configuration).await?;
    recover(soak, WEST).await
}

/// A token that was revoked after the backup must not work again. Another works once it is confirmed.
async fn confirm_access(soak: &mut Soak) -> Result<()> {
    require(soak.may_kill)?;
    let kept = soak.command(WEST, "token create kept --role viewer").await?;
    let revoked = soak.command(WEST, "token create revoked --role viewer").await?;
    let (kept, revoked) = (text(&kept["token"]), text(&revoked["token"]));
    let configuration = save(soak).await?;
    soak.command(WEST, "token revoke revoked").await?;
    restore(soak, &configuration).await?;
    let suspended = soak.command(WEST, "cluster confirm-access").await?;
    same("the suspended tokens", &json!(["kept", "revoked"]), &suspended["tokens"])?;
    same("the status with an unconfirmed token", 401, status_with(soak, kept).await?)?;
    let suspended = soak.command(WEST, "cluster confirm-access --token kept").await?;
    same("the suspended tokens", &json!(["revoked"]), &suspended["tokens"])?;
    same("the status with a confirmed token", 200, status_with(soak, kept).await?)?;
    same("the status with a revoked token", 401, status_with(soak, revoked).await?)?;
    for name in ["kept", "revoked"] {
        soak.command(WEST, &format!("token revoke {name}")).await?;
    }
    let suspended = soak.command(WEST, "cluster confirm-access").await?;
    same("the suspended tokens", &json!([]), &suspended["tokens"])?;
    recover(soak, WEST).await
}

/// The HTTP status of a query to west with this API token.
async fn status_with(soak: &Soak, token: &str) -> Result<u16> {
    wait_for("west's web port to answer", soak.timeout, async || {
        let rest = Rest::new(soak.pair.cluster(WEST), 1)?.with_token(token);
        let reply = rest.get("/api/v1/vms").await?;
        ensure!(reply.status < 500, "{}", reply.text);
        Ok(Some(reply.status))
    })
    .await
}

async fn forget_backup(soak: &mut Soak) -> Result<()> {
    require(soak.may_kill)?;
    let vm = soak.vm(|vm| vm.site == WEST)?;
    let earlier = readiness::back_up(soak, &vm).await?;
    let configuration = save(soak).await?;
    if vm.is_running() {
        soak.write(&vm).await?;
    }
    let later = readiness::back_up(soak, &vm).await?;
    restore(soak, &configuration).await?;
    recover(soak, WEST).await?;
    readiness::is_ready_and_restores(soak, &vm).await?;
    readiness::delete_backups(soak, WEST, |it| it.id == earlier.id || it.id == later.id).await
}

/// A thin checkpoint that the configuration does not know must be listed, usable and deletable.
async fn forget_checkpoint(soak: &mut Soak) -> Result<()> {
    require(soak.may_kill)?;
    let vm = soak.vm(|vm| vm.site == WEST && vm.is_stopped())?;
    let configuration = save(soak).await?;
    soak.command(WEST, &format!("vm checkpoint create {} --name later --thin", vm.name)).await?;
    restore(soak, &configuration).await?;
    let find_new = |shown: Value| {
        let is_known = |name: &str| vm.local_checkpoints().any(|it| it.name == name);
        let mut names = items(&shown["checkpoints"]).iter().map(|it| text(&it["name"]));
        names.find(|name| !is_known(name)).map(String::from).context("the checkpoint is in no list")
    };
    let name = soak.until(WEST, &format!("vm show {}", vm.name), find_new).await?;
    for verb in ["restore", "delete"] {
        soak.command(WEST, &format!("vm checkpoint {verb} {} {name} --yes", vm.name)).await?;
    }
    recover(soak, WEST).await
}

/// Either the configuration is from before an instant restore that is under way, or it is from the middle of one that
/// has ended. In both cases the disk must end up complete, and count as complete.
async fn forget_copy(soak: &mut Soak) -> Result<()> {
    require(soak.may_kill && soak.has_failpoints)?;
    let vm = soak.vm(|vm| vm.site == WEST && vm.can_run())?;
    let backup = readiness::back_up(soak, &vm).await?;
    let source = format!("{} --id {}", vm.name, backup.id());
    let hold = soak.pair.cluster(WEST).failpoints()?.hold(FEEDING)?;
    if soak.rng.one_in(2) {
        let configuration = save(soak).await?;
        readiness::restore_probe_instantly(soak, WEST, &source).await?;
        hold.wait_reached(soak.timeout).await?;
        restore(soak, &configuration).await?;
        hold.release();
    } else {
        readiness::restore_probe_instantly(soak, WEST, &source).await?;
        hold.wait_reached(soak.timeout).await?;
        let configuration = save(soak).await?;
        hold.release();
        readiness::check_probe(soak, WEST, &backup.vm).await?;
        soak.command(WEST, &format!("backup delete {} --yes", backup.id())).await?;
        soak.model.sites[WEST].backups.retain(|it| it.id != backup.id);
        restore(soak, &configuration).await?;
    }
    readiness::check_probe(soak, WEST, &backup.vm).await?;
    // A VM with an incomplete disk cannot be backed up.
    let taken = soak.command(WEST, &format!("backup create {PROBE}")).await?;
    soak.command(WEST, &format!("backup delete {} --yes", text(&taken["backups"][0]["id"])))
        .await?;
    readiness::delete_probe(soak, WEST).await?;
    readiness::delete_backups(soak, WEST, |it| it.id == backup.id).await?;
    recover(soak, WEST).await
}

/// West owns a VM, and forgets that it is replicated. Both sites must say so, and east must refuse a failover.
async fn forget_replication(soak: &mut Soak) -> Result<()> {
    require(soak.may_kill)?;
    let vm = soak.vm(|vm| vm.site == WEST && !vm.is_replicated())?;
    let configuration = save(soak).await?;
    enable_for(soak, std::slice::from_ref(&vm), None).await?;
    restore(soak, &configuration).await?;
    let status = format!("replication status {}", vm.name);
    for (site, line, words) in
        [(WEST, "event list", "has replications that"), (EAST, status.as_str(), "no longer knows")]
    {
        let has_words = |shown: Value| {
            ensure!(shown.to_string().contains(words), "`{words}` is not in {shown}");
            Ok(())
        };
        soak.until(site, line, has_words).await?;
    }
    let line = format!("dr failover {} --yes", vm.name);
    ensure!(!soak.attempt(EAST, &line).await?, "`bell {line}` was not refused");
    soak.command(EAST, &format!("replication disable {} --force --yes", vm.name)).await?;
    soak.model.vm(vm.key).replication = None;
    recover(soak, WEST).await?;
    soak.verify(WEST, Scope::Replicas).await
}
