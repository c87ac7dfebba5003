//! Thin checkpoints together with the other features, and VMs that start before their images are copied.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{
    JOURNAL_BYTES, SOON, Site, Subject, files_below, reach, same_bytes,
};
use bellwether_cluster_tests::dr::{DATA_BYTES, EAST, Pair, WEST, append_random};
use bellwether_cluster_tests::encryption::{RECOVERY_KEY, read_disk};
use bellwether_cluster_tests::rest::Rest;
use bellwether_cluster_tests::wan::Shape;
use bellwether_cluster_tests::{Options, wait_for};
use bellwether_proto::v1;
use bellwether_types::thin::is_thin;

use crate::recovery::restore_site;
use crate::tasks::through_kills;

async fn run(site: &Site, lines: &[&str]) -> Result<()> {
    for line in lines {
        site.bell(line).await?;
    }
    Ok(())
}

async fn data(site: &Site) -> Result<Vec<u8>> {
    Ok(Subject::restored(site, "web").await?.read()?.split_off(JOURNAL_BYTES))
}

/// Changes a tenth of the running guest's data, and returns all of it.
async fn change(site: &Site) -> Result<Vec<u8>> {
    let web = Subject::restored(site, "web").await?;
    web.writes().await?;
    web.change(site, 10).await?;
    data(site).await
}

async fn reverts(site: &Site, name: &str, expected: &[u8]) -> Result<()> {
    site.bell(&format!("vm checkpoint restore web {name} --stop --yes")).await?;
    same_bytes(&data(site).await?, expected).with_context(|| format!("checkpoint {name}"))
}

async fn shows(site: &Site, name: &str, is_so: impl Fn(&v1::Checkpoint) -> bool) -> Result<()> {
    wait_for("the checkpoint's state", SOON, async || {
        let all = site.cluster.admin().vm("web").await?.checkpoints;
        ensure!(all.iter().any(|it| it.name == name && is_so(it)), "{all:?}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn thin_checkpoints_survive_whatever_happens_to_their_vm() -> Result<()> {
    let mut pair = Pair::start([Options::default(), Options::patient(1)], Shape::NEAR).await?;
    let web = pair.run(&pair.guest("web", DATA_BYTES)?).await?;
    let east = &pair.sites[EAST];
    let first = data(east).await?;
    run(east, &["vm checkpoint create web --name full", "cluster set --thin-checkpoints on"])
        .await?;
    let second = change(east).await?;
    east.bell("vm checkpoint create web --name warm").await?;
    change(east).await?;
    east.bell("vm migrate web").await?;
    change(east).await?;
    pair.crash_host(&web).await?;
    drop(web);
    let east = &mut pair.sites[EAST];
    let third = change(east).await?;
    east.bell("vm stop web --yes").await?;
    through_kills(east, "vm checkpoint create web --name cold", false).await?;
    shows(east, "full", |it| !it.thin).await?;
    shows(east, "cold", |it| it.thin && it.bytes == 0).await?;
    reverts(east, "warm", &second).await?;
    reverts(east, "full", &first).await?;
    east.bell("vm stop web --yes").await?;
    through_kills(east, "vm checkpoint restore web cold --yes", true).await?;
    same_bytes(&data(east).await?, &third)?;

    east.new_recovery_key().await?;
    run(
        east,
        &[
            "vm start web",
            "vm disk move web --all --encrypt",
            "vm checkpoint create web --name secret",
        ],
    )
    .await?;
    shows(east, "warm", |it| !it.thin && it.invalid.is_empty()).await?;
    reverts(east, "warm", &second).await?;
    reverts(east, "secret", &third).await?;
    change(east).await?;
    reverts(east, "cold", &third).await?;

    run(east, &["vm start web", "vm checkpoint create web --name home"]).await?;
    pair.sites[WEST].new_recovery_key().await?;
    pair.enable("web").await?;
    let [east, west] = &pair.sites;
    east.bell("dr switchover web --to west").await?;
    change(west).await?;
    east.refused("vm set web --name other", "cannot rename").await?;
    east.bell("dr failback web").await?;
    reverts(east, "home", &third).await?;
    for name in ["warm", "cold", "secret", "home"] {
        east.bell(&format!("vm checkpoint delete web {name} --yes")).await?;
    }
    let are_gone =
        async || Ok((!files_below(east.cluster.storage()).iter().any(is_thin)).then_some(()));
    wait_for("the copies to be removed", SOON, are_gone).await?;
    pair.finish()
}

#[tokio::test]
async fn an_invalid_checkpoint_is_reported_and_writes_nothing() -> Result<()> {
    let site = Site::without_repository(Options::patient(1)).await?;
    let disk = Subject::run(&site, "web").await?.disk;
    site.bell("vm checkpoint create web --name damaged --thin").await?;
    change(&site).await?;
    let copies = files_below(site.cluster.storage());
    let copy = copies
        .iter()
        .find(|it| is_thin(it) && it.extension().is_some_and(|it| it == "raw"))
        .context("no copy")?;
    run(&site, &["vm stop web --yes", "vm checkpoint create web --name cold --thin"]).await?;
    let before = fs::read(&disk)?;
    fs::write(copy, vec![5; before.len()])?;
    site.refused("vm checkpoint restore web damaged --yes", "its files are damaged").await?;
    same_bytes(&fs::read(&disk)?, &before)?;
    shows(&site, "damaged", |it| it.invalid.contains("damaged")).await?;

    File::options().write(true).open(&disk)?.write_all_at(&before[..512], 0)?;
    site.refused("vm checkpoint restore web cold --yes", "something other than the vm").await?;
    site.event(&["checkpoint cold of VM web is invalid"]).await?;
    site.bell("vm start web").await?;
    site.refused("vm checkpoint restore web cold --stop --yes", "is invalid").await?;
    change(&site).await?;

    // The guest continues to write its journal.
    site.bell("vm checkpoint create web --name busy --thin").await?;
    wait_for("the other writer to be noticed", SOON, async || {
        File::options().write(true).open(&disk)?.write_all_at(&[7; 512], JOURNAL_BYTES as u64)?;
        let all = site.cluster.admin().vm("web").await?.checkpoints;
        Ok(all.into_iter().find(|it| it.name == "busy" && it.invalid.contains("other than the VM")))
    })
    .await?;
    change(&site).await?;
    site.finish().await
}

#[tokio::test]
async fn a_vm_runs_and_migrates_before_its_image_is_copied() -> Result<()> {
    let site = Site::without_repository(Options::patient(2)).await?;
    let guest = site.cluster.guest("image")?;
    let image = guest.disk.context("the guest has no disk")?;
    append_random(&image, (40 << 20) + 512)?;
    site.new_recovery_key().await?;
    run(
        &site,
        &[
            "cluster set --thin-checkpoints on",
            &format!("image import {} --name big", image.display()),
        ],
    )
    .await?;
    let half = site.cluster.failpoints()?.hold("mover-fed-half")?;
    // An encrypted disk cannot be a reflink, whatever the file system.
    let create = site.spawn_json(&format!(
        "vm create web --image big --disk-size 64M --encrypt --memory 64M --no-nic --no-cloud-init --start --kernel {}",
        guest.kernel.display()
    ));
    let create = reach(&half, create).await?;
    let web = Subject::restored(&site, "web").await?;
    web.watch.ticks_on(SOON).await?;
    ensure!(site.bell("vm show web").await?["filling_image"] == "big");
    site.refused("image delete big --yes", "web").await?;
    site.refused("vm checkpoint create web", "filled from image big").await?;
    site.refused(
        &format!("disk import {} --format raw --name half", web.disk.display()),
        "still being filled",
    )
    .await?;
    site.bell("vm migrate web").await?;
    half.release();
    create.json().await?;
    let mut expected = fs::read(&image)?;
    expected.resize(64 << 20, 0);
    same_bytes(&read_disk(&web.disk)?[JOURNAL_BYTES..], &expected[JOURNAL_BYTES..])?;
    run(&site, &["vm checkpoint create web", "image delete big --yes"]).await?;
    drop(web);
    site.finish().await
}

#[tokio::test]
async fn a_restored_configuration_follows_the_storage() -> Result<()> {
    let mut site = Site::without_repository(Options::patient(1)).await?;
    stale_mark_is_removed(&mut site).await?;
    drop(Subject::run(&site, "web").await?);
    let guest = site.cluster.guest("image")?;
    let image = guest.disk.context("the guest has no disk")?;
    append_random(&image, 40 << 20)?;
    site.new_recovery_key().await?;
    let token = site.cluster.token("ci", "viewer").await?;
    let root = site.cluster.root().display().to_string();
    run(
        &site,
        &["cluster set --thin-checkpoints on", &format!("cluster backup --to {root}/before")],
    )
    .await?;

    let first = data(&site).await?;
    run(
        &site,
        &["vm checkpoint create web", &format!("image import {} --name big", image.display())],
    )
    .await?;
    change(&site).await?;
    let half = site.cluster.failpoints()?.hold("mover-fed-half")?;
    let create = site.spawn_json(&format!(
        "vm create new --image big --encrypt --memory 64M --no-nic --no-cloud-init --start --kernel {}",
        guest.kernel.display()
    ));
    drop(reach(&half, create).await?);
    site.bell(&format!("cluster backup --to {root}/during")).await?;
    restore_site(&mut site, "before", RECOVERY_KEY).await?;

    site.refused("image delete big --yes", "vm new").await?;
    half.release();
    site.event(&["VM new was filled from image big"]).await?;
    let disk = Subject::restored(&site, "new").await?.disk;
    same_bytes(&read_disk(&disk)?[JOURNAL_BYTES..], &fs::read(&image)?[JOURNAL_BYTES..])?;
    let checkpoints = site.cluster.admin().vm("web").await?.checkpoints;
    let name = &checkpoints.first().context("the checkpoint is in no list")?.name;
    site.bell("vm stop web --yes").await?;
    reverts(&site, name, &first).await?;
    run(&site, &[&format!("vm checkpoint delete web {name} --yes"), "image delete big --yes"])
        .await?;
    let are_gone = async || {
        let files = files_below(site.cluster.storage());
        Ok((!files
            .iter()
            .any(|it| is_thin(it) || it.parent().is_some_and(|it| it.ends_with("images"))))
        .then_some(()))
    };
    wait_for("the copy and the image to be removed", SOON, are_gone).await?;

    site.cluster.wait_for_web().await?;
    let rest = Rest::new(&site.cluster, 1)?.with_token(&token);
    let refused = rest.get("/api/v1/vms").await?;
    ensure!(refused.status == 401 && refused.text.contains("confirm-access"), "{refused:?}");
    ensure!(site.bell("cluster confirm-access").await?["tokens"][0] == "ci");
    site.bell("cluster confirm-access --token ci").await?;
    ensure!(rest.get("/api/v1/vms").await?.status == 200);

    site.bell("vm checkpoint create new --full").await?;
    restore_site(&mut site, "during", RECOVERY_KEY).await?;
    reverts_to_adopted(&site, "new").await?;
    site.bell("vm checkpoint create new").await?;
    site.finish().await
}

/// Reverts a VM to its only checkpoint, which is full and encrypted, and which a recovery has adopted.
async fn reverts_to_adopted(site: &Site, vm: &str) -> Result<()> {
    let checkpoints = site.cluster.admin().vm(vm).await?.checkpoints;
    let name = &checkpoints.first().context("the checkpoint is in no list")?.name;
    let disk = Subject::restored(site, vm).await?.disk;
    site.bell(&format!("vm stop {vm} --yes")).await?;
    let expected = read_disk(&disk)?.split_off(JOURNAL_BYTES);
    let file = File::options().write(true).open(&disk)?;
    file.write_all_at(&[7; 512], file.metadata()?.len() - 512)?;
    drop(file);
    site.bell(&format!("vm checkpoint restore {vm} {name} --yes")).await?;
    same_bytes(&read_disk(&disk)?[JOURNAL_BYTES..], &expected)
}

/// The mark of a move whose node or leader was gone when it was aborted would refuse every recovery.
async fn stale_mark_is_removed(site: &mut Site) -> Result<()> {
    let mark = site.cluster.storage().join("storage-moved-to");
    site.cluster.node(1).kill_controller();
    fs::write(&mark, "/elsewhere")?;
    site.cluster.ensure_running()?;
    wait_for("the mark to be removed", SOON, async || Ok((!mark.exists()).then_some(()))).await
}
