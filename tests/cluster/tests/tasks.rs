//! Tests that long work, such as a clone or a backup, survives the loss of its client and of the leader. It can be
//! awaited and cancelled, and it blocks conflicting work.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Site, files_below, reach};
use bellwether_cluster_tests::dr::{EAST, Pair, WEST};
use bellwether_cluster_tests::encryption::RECOVERY_KEY;
use bellwether_cluster_tests::wan::Shape;
use bellwether_cluster_tests::{Options, wait_for};
use bellwether_proto::v1;
use bellwether_proto::v1::machines_client::MachinesClient;
use bellwether_proto::v1::storages_client::StoragesClient;
use serde_json::Value;

use crate::recovery::restore_site;

/// A leader reaches one of these failpoints after each commit of a task.
const STEPS: [&str; 3] = ["task.begun", "task.step", "task.committed"];
/// The size of a test disk. It is large enough that a restore runs a separate job for each disk, instead of one job for
/// all small files.
const DISK_BYTES: usize = 16 << 20;

/// A site with the image `base`, and the stopped VM `web` with two disks from it.
async fn site_with_vm(nodes: usize) -> Result<(Site, Vec<u8>)> {
    let site = Site::start(Options::patient(nodes)).await?;
    let contents = Vec::from_iter((0..DISK_BYTES).map(|at| (at % 251 + 1) as u8));
    let (image, kernel) = (site.cluster.root().join("base.raw"), site.cluster.guest("any")?.kernel);
    fs::write(&image, &contents)?;
    site.bell(&format!("image import {} --name base", image.display())).await?;
    site.bell(&format!(
        "vm create web --image base --memory 64M --no-nic --no-cloud-init --kernel {}",
        kernel.display()
    ))
    .await?;
    site.bell("vm disk add web image=base").await?;
    Ok((site, contents))
}

/// Runs a command, and kills the leader after every step of its task. Returns the command's result, and the number of
/// kills.
///
/// Also checks that no disk file that was already complete at a kill is written again afterwards. That check is skipped
/// if `replaces_disks` is set.
pub async fn through_kills(
    site: &mut Site,
    line: &str,
    replaces_disks: bool,
) -> Result<(Value, usize)> {
    let holds =
        STEPS.iter().map(|it| site.cluster.failpoints()?.hold(it)).collect::<Result<Vec<_>>>()?;
    site.timeout = 8 * SOON;
    let mut command = std::pin::pin!(site.spawn_json(line).json());
    let (mut killed, mut complete) = (BTreeSet::new(), BTreeMap::new());
    let result = loop {
        let held = wait_for("the next step", site.timeout, async || {
            Ok(holds.iter().filter_map(|it| it.reached()).find(|pid| !killed.contains(pid)))
        });
        let pid = tokio::select! {
            result = &mut command => break result.with_context(|| format!("bell {line}"))?,
            pid = held => pid?,
        };
        killed.insert(pid);
        ensure!(killed.len() <= 25, "`bell {line}` repeats its steps");
        inodes(site)
            .into_iter()
            .for_each(|(path, inode)| _ = complete.entry(path).or_insert(inode));
        let leader = site.cluster.leader().await?;
        site.cluster.node(leader).kill_controller();
        site.cluster.ensure_running()?;
    };
    drop(holds);
    site.cluster.wait_whole().await?;
    for (path, inode) in inodes(site).into_iter().filter(|_| !replaces_disks) {
        ensure!(
            complete.get(&path).is_none_or(|first| *first == inode),
            "{path:?} was written again"
        );
    }
    Ok((result, killed.len()))
}

fn inodes(site: &Site) -> BTreeMap<PathBuf, u64> {
    let files = files_below(site.cluster.storage()).into_iter();
    let disks = files.filter(|path| path.extension().is_some_and(|it| it == "raw"));
    disks.filter_map(|path| Some((path.clone(), fs::metadata(path).ok()?.ino()))).collect()
}

async fn disks_of(site: &Site, vm: &str) -> Result<Vec<PathBuf>> {
    let disks = site.cluster.admin().vm(vm).await?.spec.context("no spec")?.disks;
    Ok(disks.into_iter().map(|disk| disk.path.into()).collect())
}

async fn has_both_disks(site: &Site, vm: &str, contents: &[u8]) -> Result<()> {
    let disks = disks_of(site, vm).await?;
    ensure!(disks.len() == 2, "VM {vm} has the disks {disks:?}");
    for disk in disks {
        ensure!(fs::read(&disk)? == contents, "{disk:?} of VM {vm} differs");
    }
    Ok(())
}

#[tokio::test]
async fn clone_checkpoint_revert_and_disk_move_survive_leader_loss_at_every_step() -> Result<()> {
    let (mut site, contents) = site_with_vm(1).await?;
    let (_, kills) = through_kills(&mut site, "vm clone web twin", false).await?;
    ensure!(kills == 4, "the beginning, two disks and the commit are {kills} steps");
    has_both_disks(&site, "twin", &contents).await?;
    let clone = site.bell("task list --all").await?.to_string();
    ensure!(clone.contains("clone of VM web as twin is resumed by a new leader"), "{clone}");

    through_kills(&mut site, "vm checkpoint create web --name clean", false).await?;
    for disk in disks_of(&site, "web").await? {
        fs::write(disk, vec![7; DISK_BYTES])?;
    }
    through_kills(&mut site, "vm checkpoint restore web clean --yes", true).await?;
    has_both_disks(&site, "web", &contents).await?;
    a_revert_continues_its_own_copy_and_no_other(&mut site, &contents).await?;

    let fast = site.cluster.root().join("fast");
    fs::create_dir(&fast)?;
    site.bell(&format!("storage add fast --path {}", fast.display())).await?;
    through_kills(&mut site, "vm disk move twin --all --to fast", false).await?;
    has_both_disks(&site, "twin", &contents).await?;
    ensure!(disks_of(&site, "twin").await?.iter().all(|disk| disk.starts_with(&fast)));
    let disks = site.bell("disk list").await?;
    ensure!(disks.as_array().is_some_and(|it| it.len() == 4), "disks are left over: {disks}");
    a_move_of_the_default_storage_keeps_its_complete_files(&mut site, &contents).await?;
    site.finish().await
}

async fn a_move_of_the_default_storage_keeps_its_complete_files(
    site: &mut Site,
    contents: &[u8],
) -> Result<()> {
    let to = site.cluster.root().join("moved");
    fs::create_dir(&to)?;
    let disk = disks_of(site, "web").await?.remove(0);
    let disk = to.join(disk.strip_prefix(site.cluster.storage())?);
    let line = format!("storage move default --to {} --detach", to.display());
    // A change of the cluster after the copy makes the last commit fail.
    let hold = site.cluster.failpoints()?.hold("storage.copied")?;
    let task = site.bell(&line).await?["task_id"].clone();
    hold.wait_reached(SOON).await?;
    let mark = site.cluster.storage().join("storage-moved-to");
    ensure!(mark.exists(), "a recovery would accept the old directory right after the commit");
    let spare = site.cluster.root().join("spare");
    fs::create_dir(&spare)?;
    site.bell(&format!("storage add spare --path {}", spare.display())).await?;
    hold.release();
    site.refused(&format!("task wait {task}"), "the cluster changed").await?;
    ensure!(files_below(&to).is_empty() && !mark.exists(), "the rejected move left its files");
    // The same holds for a client of release 0.2, which does not set `keep_running`.
    let hold = site.cluster.failpoints()?.hold("storage.copied")?;
    let request = v1::MoveStorageRequest { path: to.display().to_string(), ..Default::default() };
    let start = |channel| {
        let request = request.clone();
        async move { StoragesClient::new(channel).move_default_storage(request).await }
    };
    let mut stream = site.cluster.admin().ask_over(start).await?;
    let task = stream.message().await?.context("no progress")?.task;
    hold.wait_reached(SOON).await?;
    let other = site.cluster.root().join("other-spare");
    fs::create_dir(&other)?;
    site.bell(&format!("storage add other-spare --path {}", other.display())).await?;
    hold.release();
    site.refused(&format!("task wait {task}"), "the cluster changed").await?;
    ensure!(files_below(&to).is_empty(), "the rejected move of an older client left its files");
    drop(stream);
    for is_cancelled in [true, false] {
        let hold = site.cluster.failpoints()?.hold("copy.begun")?;
        let task = site.bell(&line).await?["task_id"].clone();
        hold.wait_reached(SOON).await?;
        // The node copies the storage while the leader is held at the failpoint, and writes the marker file last.
        let is_complete = async || Ok(to.join("cluster.id").exists().then_some(()));
        wait_for("the copy", SOON, is_complete).await?;
        if is_cancelled {
            site.refused(&line, &format!("storage default is busy with task {task}")).await?;
            site.bell(&format!("task cancel {task}")).await?;
            hold.release();
            ensure!(files_below(&to).is_empty(), "the cancelled move left its files");
            continue;
        }
        // Keep the copy open, so that no other file can reuse its inode number.
        let copy = fs::File::open(&disk)?;
        site.cluster.node(1).kill_controller();
        hold.release();
        site.cluster.ensure_running()?;
        site.cluster.wait_whole().await?;
        site.bell(&format!("task wait {task}")).await?;
        ensure!(fs::metadata(&disk)?.ino() == copy.metadata()?.ino(), "it was copied again");
    }
    ensure!(disks_of(site, "web").await?[0] == disk && !to.join("storage-move.journal").exists());
    ensure!(mark.exists() && !to.join("storage-moved-to").exists(), "only the old one is marked");
    has_both_disks(site, "web", contents).await
}

async fn a_revert_continues_its_own_copy_and_no_other(
    site: &mut Site,
    contents: &[u8],
) -> Result<()> {
    let disks = disks_of(site, "web").await?;
    let staged = Vec::from_iter(disks.iter().map(|disk| disk.with_added_extension("revert")));
    for path in &staged {
        fs::write(path, "left by an earlier revert")?;
    }
    let hold = site.cluster.failpoints()?.hold("copy.begun")?;
    let revert = site.bell("vm checkpoint restore web clean --yes --detach").await?;
    hold.wait_reached(SOON).await?;
    // The node copies the disk while the leader is held at the failpoint. Keep the copy open, so that no other file can
    // reuse its inode number.
    let (index, copy) = wait_for("the first copy", SOON, async || {
        let index = staged.iter().position(|it| fs::read(it).is_ok_and(|data| data == contents));
        Ok(index.and_then(|index| Some((index, fs::File::open(&staged[index]).ok()?))))
    })
    .await?;
    site.cluster.node(1).kill_controller();
    hold.release();
    site.cluster.ensure_running()?;
    site.cluster.wait_whole().await?;
    site.bell(&format!("task wait {}", revert["task_id"])).await?;
    ensure!(fs::metadata(&disks[index])?.ino() == copy.metadata()?.ino(), "it was copied again");
    has_both_disks(site, "web", contents).await
}

#[tokio::test]
async fn a_recovery_from_before_an_unfinished_revert_does_not_start_its_vm() -> Result<()> {
    let (mut site, contents) = site_with_vm(1).await?;
    let root = site.cluster.root().display().to_string();
    site.bell("vm checkpoint create web --name clean --full").await?;
    site.new_recovery_key().await?;
    site.bell(&format!("cluster backup --to {root}/before")).await?;
    let disks = disks_of(&site, "web").await?;
    for disk in &disks {
        fs::write(disk, vec![7; DISK_BYTES])?;
    }
    let hold = site.cluster.failpoints()?.hold("revert.replaced")?;
    site.bell("vm checkpoint restore web clean --yes --detach").await?;
    hold.wait_reached(SOON).await?;
    ensure!(fs::read(&disks[0])? != fs::read(&disks[1])?, "only one disk is reverted");
    restore_site(&mut site, "before", RECOVERY_KEY).await?;
    hold.release();

    site.refused("vm start web", "may be partly reverted").await?;
    site.bell("vm checkpoint restore web clean --yes").await?;
    has_both_disks(&site, "web", &contents).await?;
    let record = site.cluster.storage().join("claims/safeguards");
    wait_for("the record to be removed", SOON, async || Ok((!record.exists()).then_some(())))
        .await?;
    site.finish().await
}

#[tokio::test]
async fn an_import_survives_the_loss_of_its_leader_at_every_step() -> Result<()> {
    let (mut site, contents) = site_with_vm(1).await?;
    let ova = site.cluster.root().join("web.ova");
    let task = site.bell("vm export web --detach").await?["task_id"].clone();
    let exported = site.bell(&format!("task wait {task}")).await?;
    let name = exported["result"]["volume"]["name"].as_str().context("no export")?;
    // The download also continues with the next leader.
    let hold = site.cluster.failpoints()?.hold("task.begun")?;
    let line = format!("vm export --from {name} --to {}", ova.display());
    let download = reach(&hold, site.spawn_json(&line)).await?;
    let leader = site.cluster.leader().await?;
    site.cluster.node(leader).kill_controller();
    drop(hold);
    site.cluster.ensure_running()?;
    download.json().await?;

    let import = format!("vm import {} --name twin", ova.display());
    let (_, kills) = through_kills(&mut site, &import, false).await?;
    ensure!(kills > 4, "the beginning, the file, two disks and the commit are {kills} steps");
    has_both_disks(&site, "twin", &contents).await?;
    let disks = site.bell("disk list").await?;
    ensure!(disks.as_array().is_some_and(|it| it.len() == 4), "disks are left over: {disks}");
    site.finish().await
}

#[tokio::test]
async fn backup_restore_and_verify_survive_leader_loss() -> Result<()> {
    let (mut site, contents) = site_with_vm(3).await?;
    through_kills(&mut site, "backup create web", false).await?;
    ensure!(site.list("web").await?.len() == 1, "the backup was taken again");
    let (restored, _) =
        through_kills(&mut site, "backup restore web --latest --as copy", false).await?;
    ensure!(restored["vm_name"] == "copy", "{restored}");
    has_both_disks(&site, "copy", &contents).await?;
    site.bell("vm set copy --name renamed").await?;
    let tasks = site.bell("task list --all").await?;
    let restore = tasks.as_array().and_then(|it| it.last()).context("no task")?;
    let awaited = site.bell(&format!("task wait {}", restore["id"])).await?;
    ensure!(awaited["result"]["vm_name"] == "renamed", "{awaited}");
    let (verified, _) = through_kills(&mut site, "backup verify", false).await?;
    ensure!(verified["backup_count"] == 1, "{verified}");
    site.finish().await
}

#[tokio::test]
async fn recoveries_survive_the_loss_of_their_leader_at_every_step() -> Result<()> {
    // Give east three controllers. If a site's only controller is killed, the site counts as having been down, and
    // starts no replicated VM until the other site answers.
    let mut pair = Pair::start([Options::patient(3), Options::patient(1)], Shape::NEAR).await?;
    let web = pair.protected("web").await?;
    pair.apply_plan(WEST, "name = \"shop\"\n[[tier]]\nname = \"all\"\nvms = [\"web\"]\n").await?;
    let (tested, _) =
        through_kills(&mut pair.sites[WEST], "dr plan run shop --test", false).await?;
    ensure!(tested["number"] == 1 && tested["vms"][0]["rto_ms"] != 0, "{tested}");
    pair.tests_end(WEST).await?;

    let (report, _) = through_kills(&mut pair.sites[EAST], "dr switchover web", true).await?;
    let tasks = pair.sites[EAST].bell("task list --all").await?;
    let task = tasks.as_array().and_then(|it| it.iter().find(|it| it["kind"] == "switchover"));
    ensure!(report["begun_ms"] == task.context("no task")?["created_at_ms"], "{report}");
    pair.runs_at(WEST, &web).await?;
    pair.caught_up(EAST, "web").await?;
    ensure!(web.watch.record().boots() == 1, "the guest has rebooted");

    pair.sites[WEST].cluster.power_off();
    let (report, _) = through_kills(&mut pair.sites[EAST], "dr failover web --yes", true).await?;
    ensure!(!report["vms"][0]["point"].is_null(), "the report has lost its point: {report}");
    pair.runs_at(EAST, &web).await?;
    drop(web);
    pair.finish()
}

#[tokio::test]
async fn tasks_can_outlive_their_client_block_conflicting_requests_and_report_failures()
-> Result<()> {
    let (site, contents) = site_with_vm(1).await?;
    site.bell("vm checkpoint create web --name clean").await?;
    site.bell("vm clone web other").await?;
    a_request_keeps_its_target_until_it_commits(&site).await?;
    let hold = site.cluster.failpoints()?.hold("copy.begun")?;
    // Dropping the running command kills `bell`.
    drop(reach(&hold, site.spawn("vm clone web twin")).await?);
    let task = site.bell("task list").await?[0].clone();
    ensure!(task["operation"] == "clone" && task["activity"] == "copying to disk twin-0", "{task}");
    ensure!(task["vm_name"] == "web" && task["vm_id"] == site.cluster.admin().vm("web").await?.id);
    let shown = site.spawn("vm show web").answer().await?.out;
    ensure!(shown.contains(&format!("{} (clone of VM web as twin)", task["id"])), "{shown}");
    let being_created = format!("twin-0 is still being created by task {}", task["id"]);
    site.refused("disk delete twin-0 --yes", &being_created).await?;
    let in_the_way = format!("vm web is busy with task {} (clone of vm web as twin)", task["id"]);
    site.refused("vm checkpoint restore web clean --yes", &in_the_way).await?;
    a_released_client_cancels_by_disconnecting(&site).await?;
    site.refused("vm delete web --delete-disks --yes", &in_the_way).await?;
    let kernel = site.cluster.guest("any")?.kernel;
    let create = format!("vm create twin --memory 64M --no-nic --kernel {}", kernel.display());
    for taking_the_name in ["vm clone other twin", "vm set other --name twin", &create] {
        site.refused(taking_the_name, &format!("vm twin is busy with task {}", task["id"])).await?;
    }
    let doomed = site.bell("vm clone other doomed --detach").await?["task_id"].clone();
    site.bell("vm start other").await?;
    hold.release();

    let awaited = site.bell(&format!("task wait {}", task["id"])).await?;
    ensure!(awaited["result"]["vm_id"] == site.cluster.admin().vm("twin").await?.id, "{awaited}");
    has_both_disks(&site, "twin", &contents).await?;
    site.refused(&format!("task wait {doomed}"), "vm other was started").await?;
    site.event(&["clone of VM other as doomed failed"]).await?;
    let disks = site.bell("disk list").await?;
    ensure!(disks.as_array().is_some_and(|it| it.len() == 6), "disks are left over: {disks}");

    let hold = site.cluster.failpoints()?.hold("copy.begun")?;
    let revert =
        site.bell("vm checkpoint restore web clean --yes --detach").await?["task_id"].clone();
    hold.wait_reached(SOON).await?;
    let task = site.bell(&format!("task show {revert}")).await?;
    ensure!(task["activity"] == "copying disk web-0", "{task}");
    let in_the_way = format!("vm web is busy with task {revert}");
    site.refused("vm checkpoint delete web clean --yes", &in_the_way).await?;
    hold.release();
    site.bell(&format!("task wait {revert}")).await?;
    site.finish().await
}

async fn a_request_keeps_its_target_until_it_commits(site: &Site) -> Result<()> {
    site.bell("vm clone web spare").await?;
    for (request, task, in_the_way) in [
        ("vm set spare --name taken", "vm clone web taken", "vm taken is busy"),
        ("vm delete taken --delete-disks --yes", "vm clone taken late", "vm taken is busy"),
    ] {
        let hold = site.cluster.failpoints()?.hold("request.reserved")?;
        let request = reach(&hold, site.spawn_json(request)).await?;
        site.refused(task, in_the_way).await?;
        hold.release();
        request.json().await?;
    }
    Ok(())
}

async fn a_released_client_cancels_by_disconnecting(site: &Site) -> Result<()> {
    let request = v1::CloneRequest { vm: "web".into(), name: "gone".into(), ..Default::default() };
    let clone = |channel| {
        let request = request.clone();
        async move { MachinesClient::new(channel).clone_vm(request).await }
    };
    let mut stream = site.cluster.admin().ask_over(clone).await?;
    let task = stream.message().await?.context("no progress")?.task;
    drop(stream);
    let ended = site.cluster.admin().task_ended(task, SOON).await?;
    ensure!(ended.cancelled && site.cluster.admin().vm("gone").await.is_err(), "{ended:?}");
    Ok(())
}

#[tokio::test]
async fn a_cancelled_plan_waits_for_its_switchovers_and_reports_where_the_vms_are() -> Result<()> {
    let pair = Pair::small().await?;
    let (east, west, admin) = (&pair.sites[EAST], &pair.sites[WEST], pair.cluster(WEST).admin());
    let kernel = east.cluster.guest("any")?.kernel;
    for vm in ["db", "web"] {
        let create = format!("vm create {vm} --memory 64M --no-nic --kernel {}", kernel.display());
        east.bell(&create).await?;
        east.bell(&format!("vm disk add {vm} size=4M")).await?;
        pair.enable(vm).await?;
    }
    let tier = |vm: &str| format!("[[tier]]\nname = \"{vm}\"\nvms = [\"{vm}\"]\n");
    pair.apply_plan(WEST, &format!("name = \"shop\"\n{}{}", tier("db"), tier("web"))).await?;

    // Once the owner has surrendered the first tier, it is too late to keep that tier there.
    let hold = east.cluster.failpoints()?.hold("dr.switchover.surrendered")?;
    let begun = west.bell("dr plan run shop --switchover --detach").await?;
    let id = begun["task_id"].as_u64().context("no task")?;
    hold.wait_reached(SOON).await?;
    admin.ask(|mut it| async move { it.cancel_task(v1::TaskRequest { id }).await }).await?;
    hold.release();
    let ended = admin.task_ended(id, SOON).await?;
    ensure!(ended.cancelled, "{ended:?}");
    let report = west.bell("dr plan reports --number 1").await?.to_string();
    for words in ["too late", "it is at this site", "it is still at site east"] {
        ensure!(report.contains(words), "{report}");
    }
    ensure!(admin.vm("db").await.is_ok() && admin.vm("web").await.is_err());

    // A cancelled failover does not give back a VM that it has taken over.
    let hold = west.cluster.failpoints()?.hold("dr.arrival.promoted")?;
    let begun = west.bell("dr plan run shop --failover --yes --detach").await?;
    let id = begun["task_id"].as_u64().context("no task")?;
    hold.wait_reached(SOON).await?;
    admin.ask(|mut it| async move { it.cancel_task(v1::TaskRequest { id }).await }).await?;
    let ended = admin.task_ended(id, SOON).await?;
    ensure!(ended.cancelled, "{ended:?}");
    let report = west.bell("dr plan reports --number 2").await?.to_string();
    for words in ["it is at this site", "it is arriving at this site"] {
        ensure!(report.contains(words), "{report}");
    }
    hold.release();
    pair.finish()
}
