//! Replicas that would not start or not be backed up, and what `bell protection` and `bell dr` say about them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Site, files_below};
use bellwether_cluster_tests::dr::{EAST, Pair, WEST};
use bellwether_cluster_tests::options::StorageKind;
use bellwether_cluster_tests::wan::Shape;
use bellwether_cluster_tests::{Options, wait_for};
use bellwether_proto::v1;
use bellwether_types::encryption::{is_encrypted, key_path};

const DAMAGED: &str = "key file is damaged";
const FULL: &str = "is full";
const NO_POLICY: &str = "in none at west";

/// Waits until `bell protection` shows this state and cause for one protection of a VM.
async fn shows(site: &Site, vm: &str, protection: &str, state: &str, cause: &str) -> Result<()> {
    wait_for(&format!("the {protection} of {vm} to be {state}"), SOON, async || {
        let answer = site.spawn_json(&format!("protection {vm}")).answer().await?;
        let all: serde_json::Value = serde_json::from_str(&answer.out)?;
        let status = &all["vms"][0][protection];
        ensure!(status["state"] == state && status.to_string().contains(cause), "{all}");
        Ok(Some(()))
    })
    .await
}

/// Damages a disk's key file, and returns what it contained.
fn damage_key(disk: &Path) -> Result<Vec<u8>> {
    let intact = fs::read(key_path(disk))?;
    File::options().write(true).open(key_path(disk))?.write_all_at(b"damage", 40)?;
    Ok(intact)
}

async fn nothing_moves(pair: &Pair, cause: &str) -> Result<()> {
    pair.apply_plan(WEST, "name = 'all'\n[[tier]]\nname = 'all'\nvms = ['web']").await?;
    for line in [
        "dr failover web --dry-run",
        "dr failover web --yes",
        "dr plan run all --failover --dry-run",
        "dr plan run all --failover --yes",
        "dr plan run all --switchover",
    ] {
        pair.sites[WEST].refused(line, cause).await?;
    }
    shows(&pair.sites[WEST], "web", "replication", "not_ready", cause).await?;
    ensure!(pair.sites[WEST].bell("replication status").await?[0]["role"] == "replica");
    Ok(())
}

/// Forces a failover, and waits until its task names what holds it up.
async fn force_failover(pair: &Pair, causes: &[&str]) -> Result<v1::Task> {
    let begun = pair.sites[WEST].bell("dr failover web --yes --force --detach").await?;
    let id = begun["task_id"].as_u64().context("no task")?;
    wait_for("the failover to name the cause", SOON, async || {
        let task = pair.cluster(WEST).admin().task(id).await?;
        let text = format!("{task:?}").to_lowercase();
        if causes.iter().any(|cause| text.contains(cause)) {
            return Ok(Some(task));
        }
        let tasks = pair.sites[WEST].bell("task list").await?;
        anyhow::bail!("{task:?} among {tasks}")
    })
    .await
}

#[tokio::test]
async fn a_damaged_key_refuses_a_takeover_and_a_missing_policy_is_not_ready() -> Result<()> {
    let pair = Pair::start([Options::patient(3), Options::patient(1)], Shape::NEAR).await?;
    let [east, west] = &pair.sites;
    let web = pair.run(&pair.guest("web", 1 << 20)?).await?;
    tokio::try_join!(east.new_recovery_key(), west.new_recovery_key())?;
    east.bell("vm disk move web --all --encrypt").await?;
    pair.enable("web").await?;
    backups_are_needed_at_both_sites(&pair).await.context("backup policies")?;

    let disk = pair.disk(EAST, "web").await?;
    let intact = damage_key(&disk)?;
    east.refused("protection web", DAMAGED).await?;
    fs::write(key_path(&disk), intact)?;

    let files = files_below(&west.cluster.storage().join("replicas"));
    damage_key(files.iter().find(|it| is_encrypted(it)).context("no encrypted replica")?)?;
    nothing_moves(&pair, DAMAGED).await?;
    east.refused("dr switchover web", DAMAGED).await?;
    west.refused("dr test web", DAMAGED).await?;
    let preview = west.bell("dr failover web --dry-run --force").await?.to_string();
    ensure!(preview.contains(DAMAGED) && preview.contains(NO_POLICY), "{preview}");

    web.watch.expect_forced_failover();
    let task = force_failover(&pair, &[DAMAGED]).await?;
    ensure!(task.outcome != "done", "{task:?}");
    shows(west, "web", "backup", "not_ready", NO_POLICY).await?;
    let task = pair.cluster(WEST).admin().task(task.id).await?;
    ensure!(task.outcome != "done", "{task:?}");
    drop(web);
    pair.finish()
}

/// Leaves `web` in a backup policy only at east.
async fn backups_are_needed_at_both_sites(pair: &Pair) -> Result<()> {
    let [east, west] = &pair.sites;
    for site in [east, west] {
        site.add_repository("main", &site.repository()).await?;
    }
    let create = "backup policy set nightly --repo main --vm web --schedule 0~0~29~2~*";
    for (site, line, state, cause) in [
        (east, create, "not_ready", NO_POLICY),
        (east, "replication set web --require-backups off", "ready", ""),
        (east, "replication set web --require-backups on", "not_ready", NO_POLICY),
        (west, create, "ready", ""),
        (west, "backup policy delete nightly", "not_ready", NO_POLICY),
    ] {
        site.bell(line).await?;
        shows(east, "web", "replication", state, cause).await.context(line)?;
    }
    Ok(())
}

/// Fills a site's storage, which must be small, and returns the file that fills it.
fn fill(site: &Site) -> Result<PathBuf> {
    let path = site.cluster.storage().join("ballast");
    let error = io::copy(&mut io::repeat(1), &mut File::create(&path)?).err();
    ensure!(error.is_some_and(|it| it.kind() == io::ErrorKind::StorageFull));
    Ok(path)
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn a_full_storage_is_not_ready_and_a_forced_failover_can_be_cancelled() -> Result<()> {
    let small =
        |nodes| Options { storage: StorageKind::Tmpfs { mib: 128 }, ..Options::patient(nodes) };
    let pair = Pair::start([small(3), small(1)], Shape::NEAR).await?;
    let [east, west] = &pair.sites;
    east.create_with("idle", &[]).await?;
    east.bell("vm start idle").await?;
    let ballast = fill(east)?;
    shows(east, "idle", "failover", "not_ready", FULL).await?;
    fs::remove_file(ballast)?;
    shows(east, "idle", "failover", "ready", "").await?;
    east.bell("vm stop idle --yes").await?;

    let web = pair.run(&pair.guest("web", 1 << 20)?).await?;
    pair.enable("web").await?;
    // Without a stream, the replica frees no space.
    east.bell("replication pause web").await?;
    pair.state(WEST, "web", &["disconnected"]).await?;
    let ballast = fill(west)?;
    west.refused("dr failover web --yes", FULL).await?;

    web.watch.expect_forced_failover();
    let id = force_failover(&pair, &["space", FULL]).await?.id;
    west.bell(&format!("task cancel {id}")).await?;
    let ended = west.cluster.admin().task_ended(id, SOON).await?;
    ensure!(ended.cancelled && ended.error.contains("already owns web"), "{ended:?}");
    fs::remove_file(ballast)?;
    pair.runs_at(WEST, &web).await?;
    drop(web);
    pair.finish()
}
