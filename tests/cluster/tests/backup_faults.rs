//! A fault during a backup loses at most that backup. `cargo xtask torture backup` kills each process at each step.

use std::fs;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::faults::{self, Victim};
use bellwether_cluster_tests::backup::{
    Backup, SOON, Site, Subject, files_below, reach, same_bytes,
};
use bellwether_cluster_tests::storage::mount_tmpfs;
use bellwether_cluster_tests::{Cases, Options, wait_for};
use tokio::time::timeout;

#[tokio::test]
async fn a_killed_process_leaves_the_guest_thawed_and_every_backup_whole() -> Result<()> {
    faults::run(&[
        ("mover-frozen", Victim::Mover),
        ("mover-frozen", Victim::Agent),
        ("backup-frozen", Victim::Leader),
        ("mover-uploading", Victim::Vmm),
    ])
    .await
}

#[tokio::test]
async fn backups_tolerate_cancellation_migration_and_pruning_and_corruption_is_detected()
-> Result<()> {
    let site = Site::start(Options::patient(2)).await?;
    let web = Subject::run(&site, "web").await?;
    site.back_up("web").await?;
    let mut cases = Cases::new();
    cases.run("a stalled target, and a cancel", stalls_and_is_cancelled(&site, &web)).await;
    cases.run("a migration", migrates(&site, &web)).await;
    cases.run("a prune", is_pruned(&site, &web)).await;
    cases.run("the wrong key", wrong_key(&site)).await;
    cases.run("a flipped bit", flipped_bit(&site, &web)).await;
    cases.finish()?;
    web.noticed_nothing()?;
    ensure!(web.watch.record().boots() == 1, "the guest rebooted");
    drop(web);
    site.finish().await
}

/// Cancels a backup that is limited to 1 KiB/s, and so would take half an hour.
async fn stalls_and_is_cancelled(site: &Site, web: &Subject) -> Result<()> {
    web.change(site, 5).await?;
    let mark = web.watch.mark();
    let running = site.spawn("backup create web --bandwidth 1K");
    web.thaws(mark).await?;
    web.change(site, 10).await?;
    ensure!(!site.status("web").await?["running"].is_null(), "the backup is not shown");
    site.bell("backup cancel web").await?;
    let answer = running.answer().await?;
    ensure!(answer.code != 0 && answer.err.contains("cancel"), "{answer:?}");
    wait_for("the mover to end", SOON, async || Ok(site.movers().is_empty().then_some(()))).await?;
    ensure!(site.list("web").await?.len() == 1, "the cancelled backup is listed");
    site.back_up_exactly(web).await?.expect("file-system", "tracked")
}

/// The VM migrates during its backup, so the leader has its disks captured again on the destination node.
async fn migrates(site: &Site, web: &Subject) -> Result<()> {
    web.change(site, 5).await?;
    let (before, cut) = (web.read()?, site.cluster.failpoints()?.hold("mover-cut")?);
    let running = reach(&cut, site.spawn_json("backup create web")).await?;
    site.bell("vm migrate web").await?;
    cut.release();
    let backup = Backup::only(&running.json().await?)?;
    web.is_in(site, &backup, &before).await?;
    web.writes().await
}

/// Deletes all the backups on which a running backup builds, and frees their space.
async fn is_pruned(site: &Site, web: &Subject) -> Result<()> {
    web.change(site, 5).await?;
    let (before, older) = (web.read()?, site.list("web").await?);
    let uploaded = site.cluster.failpoints()?.hold("mover-uploaded")?;
    let running = reach(&uploaded, site.spawn_json("backup create web")).await?;
    let pruned = Backup::all(&site.bell("backup prune web --keep-last 1").await?);
    ensure!(pruned.len() + 1 == older.len(), "{pruned:?}");
    site.bell(&format!("backup delete {} --yes", older.last().context("no backup")?.id())).await?;
    site.bell("backup prune").await?;
    uploaded.release();
    let backup = Backup::only(&running.json().await?)?;
    site.bell("backup prune").await?;
    ensure!(site.list("web").await?.len() == 1);
    web.is_in(site, &backup, &before).await?;
    site.bell("backup verify").await.map(drop)
}

async fn wrong_key(site: &Site) -> Result<()> {
    let other = site.cluster.root().join("other.key");
    site.bell(&format!("backup key generate {}", other.display())).await?;
    let access = format!("--path {} --key-file {}", site.repository().display(), other.display());
    site.refused(&format!("backup repo add again {access}"), "key").await?;
    site.refused(&format!("backup list {access}"), "key").await?;
    ensure!(!site.bell("backup repo list").await?.to_string().contains("again"));
    Ok(())
}

/// Flips a bit in data that two backups share. An older backup, which lacks that data, must not be reported as damaged.
async fn flipped_bit(site: &Site, web: &Subject) -> Result<()> {
    let (sound, old_files) = (site.back_up("web").await?, files_below(&site.repository()));
    web.change(site, 10).await?;
    let damaged = [site.back_up("web").await?, site.back_up("web").await?];
    let new_files =
        files_below(&site.repository()).into_iter().filter(|it| !old_files.contains(it));
    let pack = new_files.max_by_key(|file| fs::metadata(file).map_or(0, |it| it.len()));
    flip_a_bit(&pack.context("nothing was stored")?)?;

    // A restore finds the damage in one backup. The cluster then finds the other one, which is the newest.
    let restore = format!("backup restore web --id {} --as broken", damaged[0].id());
    fails_only_once_its_damage_is_recorded(site, &restore).await?;
    site.refused("protection web", "repository main").await?;
    site.event(&["verification of repository main", damaged[1].id()]).await?;
    site.add_repository("far", &site.cluster.root().join("far")).await?;
    let copy = site.bell("backup copy --from main --to far --detach").await?["task_id"].clone();
    site.refused(&format!("task wait {copy}"), "were not copied").await?;
    let task = site.cluster.admin().task(copy.as_u64().context("no task")?).await?;
    ensure!(task.outcome == "failed", "{task:?}");
    site.bell("backup repo remove far").await?;

    let answer = site.refused("backup verify", damaged[0].id()).await?;
    let output = format!("{}{}", answer.out, answer.err);
    ensure!(output.contains(damaged[1].id()) && !output.contains(sound.id()), "{output}");
    let listed = site.bell("backup list web").await?;
    let marked = listed.as_array().into_iter().flatten().filter(|it| it["is_damaged"] == true);
    let marked = Vec::from_iter(marked.filter_map(|it| it["id"].as_str()));
    ensure!(marked.contains(&damaged[1].id()) && !marked.contains(&sound.id()), "{listed}");
    site.export(&sound).await?;
    ensure!(site.export(&damaged[1]).await.is_err(), "damaged data was exported");
    // The next backup must not build on the damaged block.
    site.back_up_exactly(web).await.map(drop)
}

async fn fails_only_once_its_damage_is_recorded(site: &Site, restore: &str) -> Result<()> {
    let hold = site.cluster.failpoints()?.hold("damage.recording")?;
    let running = reach(&hold, site.spawn(restore)).await?;
    let mut answer = pin!(running.answer());
    // A read outside a task gives up waiting after 5 s.
    let early = timeout(Duration::from_secs(8), &mut answer).await;
    ensure!(early.is_err(), "the restore ended before its damage was recorded: {early:?}");
    hold.release();
    let answer = answer.await?;
    let output = format!("{}{}", answer.out, answer.err).to_lowercase();
    ensure!(answer.code != 0 && output.contains("damaged"), "{answer:?}");
    Ok(())
}

fn flip_a_bit(file: &Path) -> Result<()> {
    let mut contents = fs::read(file)?;
    let middle = contents.len() / 2;
    contents[middle] ^= 1;
    // The file may be read-only.
    fs::remove_file(file)?;
    Ok(fs::write(file, contents)?)
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn full_repository_fails_the_backup_without_harming_the_guest_or_older_backups() -> Result<()>
{
    let site = Site::without_repository(Options::patient(1)).await?;
    fs::create_dir(site.repository())?;
    mount_tmpfs(&site.repository(), "size=3m")?;
    site.add_repository("main", &site.repository()).await?;
    let web = Subject::run(&site, "web").await?;
    let first = site.back_up_exactly(&web).await?;
    let expected = site.export(&first).await?;
    web.change(&site, 20).await?;
    site.refused("backup create web", "space").await?;
    web.writes().await?;
    site.event(&["web", "space"]).await?;
    ensure!(site.list("web").await?.len() == 1);
    same_bytes(&site.export(&first).await?, &expected)?;

    let flags = rustix::mount::MountFlags::empty();
    rustix::mount::mount_remount(site.repository(), flags, c"size=32m")?;
    site.back_up_exactly(&web).await?.expect("file-system", "tracked")?;
    web.noticed_nothing()?;
    drop(web);
    site.finish().await
}
