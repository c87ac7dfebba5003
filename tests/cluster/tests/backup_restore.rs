//! Restores, and the policies that take backups.

use std::fs;
use std::process::Stdio;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{Backup, JOURNAL_BYTES, SOON, Site, Subject, same_bytes};
use bellwether_cluster_tests::journal::Journal;
use bellwether_cluster_tests::wait::wait_until;
use bellwether_cluster_tests::{Cases, Options, wait_for};
use bellwether_types::encryption::is_encrypted;
use tokio::process::Command;

#[tokio::test]
async fn backup_restores_in_every_mode() -> Result<()> {
    let timing = vec![("suspect_after_ms", 3_000)];
    let mut site = Site::start(Options { timing, ..Options::default() }).await?;
    let web = Subject::run(&site, "web").await?;
    let older = site.back_up("web").await?;
    web.change(&site, 5).await?;
    let latest = site.back_up_exactly(&web).await?;
    let disks = [site.export(&older).await?, site.export(&latest).await?];
    let mut cases = Cases::new();
    cases.run("under another name", as_copy(&site, &older, &disks[0])).await;
    cases.run("after its kernel has changed", old_kernel(&site)).await;
    cases.run("beside an unreadable manifest", warns(&site)).await;
    cases.run("over NBD", over_nbd(&site, &latest, &disks[1])).await;
    cases.run("after it was encrypted and deleted", encrypted_since(&site)).await;
    cases.run("in place", replaces(&site, &web, &disks[1])).await;
    cases.run("instantly, through a failover", instantly(&mut site, &disks[1])).await;
    cases.finish()?;
    drop(web);
    site.finish().await
}

async fn as_copy(site: &Site, backup: &Backup, expected: &[u8]) -> Result<()> {
    site.refused("backup restore web --latest", "--as").await?;
    site.bell(&format!("backup restore web --id {} --as old", backup.id())).await?;
    ensure!(site.cluster.admin().vm("old").await?.state == "stopped");
    ensure!(site.status("old").await?["last_at_ms"] == backup.0["at_ms"]);
    same_bytes(&Subject::restored(site, "old").await?.read()?, expected)
}

async fn encrypted_since(site: &Site) -> Result<()> {
    site.new_recovery_key().await?;
    let kernel = site.cluster.guest("any")?.kernel;
    let hardware = format!("--memory 64M --no-nic --disk size=4M --kernel {}", kernel.display());
    site.bell(&format!("vm create secret {hardware}")).await?;
    for line in [
        "pool create shop",
        "pool add shop secret",
        "backup create secret",
        "vm disk move secret --all --encrypt",
        "vm delete secret --delete-disks --yes",
        "backup restore secret --latest",
        "backup restore secret --latest --as beside",
    ] {
        site.bell(line).await?;
    }
    for (name, pool) in [("secret", "shop"), ("beside", "")] {
        let vm = site.cluster.admin().vm(name).await?;
        ensure!(vm.pool == pool, "{vm:?}");
        let disks = vm.spec.context("no specification")?.disks;
        ensure!(is_encrypted(&disks[0].path), "{disks:?}");
    }
    Ok(())
}

/// A restored VM uses the kernel file at its original path only if that file is unchanged and another VM still uses it.
/// Otherwise it gets a copy from the backup.
async fn old_kernel(site: &Site) -> Result<()> {
    let (kernel, name) = (site.cluster.storage().join("own-kernel"), "own");
    let mut spec = site.cluster.guest(name)?.spec();
    fs::copy(&spec.kernel, &kernel)?;
    spec.kernel = kernel.display().to_string();
    site.cluster.admin().create_vm(&spec, false).await?;
    let backup = site.back_up(name).await?;
    let kernel_of = async |copy: &str| -> Result<String> {
        site.bell(&format!("backup restore {name} --id {} --as {copy}", backup.id())).await?;
        Ok(site.cluster.admin().vm(copy).await?.spec.context("no specification")?.kernel)
    };
    ensure!(kernel_of("same").await? == spec.kernel);
    let original = fs::read(&kernel)?;
    for vm in [name, "same"] {
        site.bell(&format!("vm delete {vm} --yes")).await?;
    }
    let copy = kernel_of("alone").await?;
    ensure!(copy != spec.kernel, "a file that only the backup names was attached");
    same_bytes(&fs::read(copy)?, &original)?;
    site.cluster.admin().create_vm(&spec, false).await?;
    fs::write(&kernel, [&original[..], b"upgraded"].concat())?;
    same_bytes(&fs::read(kernel_of("other").await?)?, &original)
}

/// Checks that listing and restoring backups warn about an unreadable manifest. That manifest may belong to a backup
/// that is newer than the one that `--latest` chooses.
async fn warns(site: &Site) -> Result<()> {
    let manifest = site.repository().join("backups/00000000000000ff");
    fs::write(&manifest, [7; 200])?;
    for line in ["backup list web", "backup restore web --latest --as warned"] {
        let answer = site.spawn(line).answer().await?;
        ensure!(answer.code == 0 && answer.err.contains("ff cannot be read"), "{answer:?}");
    }
    Ok(fs::remove_file(manifest)?)
}

async fn over_nbd(site: &Site, backup: &Backup, expected: &[u8]) -> Result<()> {
    let [socket, copy] = ["web.sock", "web.raw"].map(|name| site.cluster.root().join(name));
    let _server = site.spawn(&format!("backup serve web --latest --socket {}", socket.display()));
    wait_until("the socket", SOON, || socket.exists()).await?;
    let url = format!("nbd+unix:///{}?socket={}", backup.disk()?.text("name"), socket.display());
    let mut convert = Command::new("qemu-img");
    convert.args(["convert", "-f", "raw", "-O", "raw", &url]).arg(&copy).stdin(Stdio::null());
    let output = tokio::time::timeout(SOON, convert.kill_on_drop(true).output()).await??;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    same_bytes(&fs::read(copy)?, expected)
}

/// Restores a backup over its VM. The VM keeps its identity, and changed-block tracking does not mistake the restored
/// disk for the old one.
async fn replaces(site: &Site, web: &Subject, expected: &[u8]) -> Result<()> {
    web.change(site, 5).await?;
    site.refused("backup restore web --latest --replace", "stop").await?;
    site.bell("vm stop web --yes").await?;
    let detached = web.read()?;
    let newer = site.back_up("web").await?;
    let wanted = site.list("web").await?[1].id().to_owned();
    site.bell(&format!("backup restore web --id {wanted} --replace")).await?;
    let restored = Subject::restored(site, "web").await?;
    ensure!(restored.watch.vm_id() == web.watch.vm_id() && restored.disk != web.disk);
    same_bytes(&restored.read()?, expected).and(same_bytes(&web.read()?, &detached))?;
    site.bell("vm start web").await?;
    restored.boots(0).await?;
    let after = site.back_up_exactly(&restored).await?;
    site.bell("vm stop web --yes").await?;
    for backup in [newer, after] {
        site.bell(&format!("backup delete {} --yes", backup.id())).await?;
    }
    Ok(())
}

async fn instantly(site: &mut Site, expected: &[u8]) -> Result<()> {
    // Hold the restore halfway. The guest can still boot, because its journal is in the first half of the disk.
    let half = site.cluster.failpoints()?.hold("mover-fed-half")?;
    site.bell("backup restore web --latest --as fast --start --no-wait").await?;
    let fast = Subject::restored(site, "fast").await?;
    fast.boots(0).await?;
    ensure!(fast.watch.acknowledged() > Journal::of(expected).last, "the journal began again");
    let map = fast.disk.with_added_extension("restoring");
    ensure!(map.exists(), "the restore has ended already");
    site.refused("vm delete fast", "--delete-disks").await?;
    let source = site.list("web").await?.pop().context("no backup")?;
    site.refused(&format!("backup delete {} --yes", source.id()), "being restored").await?;
    let pins = site.repository().join("pins");
    let pin = fs::read_dir(&pins)?.next().context("the repository has no pin")??.file_name();
    ensure!(pin.to_string_lossy().starts_with(source.id()), "{pin:?}");
    ensure!(site.status("fast").await?["last_at_ms"] == source.0["at_ms"]);

    let (home, mark) = (site.cluster.home_of("fast").await?, fast.watch.mark());
    site.cluster.node(home).power_off();
    let acknowledged = fast.watch.acknowledged();
    half.release();
    fast.boots(mark).await?;
    site.idle("fast").await?;
    ensure!(!map.exists(), "the map of missing blocks is left");
    wait_until("the pin to be removed", SOON, || !pins.join(&pin).exists()).await?;
    let disk = fast.read()?;
    ensure!(Journal::of(&disk).lost(acknowledged) == 0, "broken promise: new records are lost");
    same_bytes(&disk[JOURNAL_BYTES..], &expected[JOURNAL_BYTES..])?;
    fast.noticed_nothing()
}

#[tokio::test]
async fn a_policy_takes_backups_that_a_new_cluster_restores() -> Result<()> {
    let mut old = Site::start(Options { wall_clocks: true, ..Options::patient(1) }).await?;
    let web = Subject::run(&old, "web").await?;
    old.bell("vm set web --tag backup=nightly").await?;
    let manual = old.back_up("web").await?;
    let policy = "nightly --tag backup --schedule 30~2~*~*~* --time-zone UTC --keep-last 1";
    old.bell(&format!("backup policy set {policy}")).await?;
    let first = next_run(&old, "").await?;
    web.change(&old, 5).await?;
    let before = web.read()?;
    let second = next_run(&old, first.id()).await?;
    wait_for("the retention to be applied", SOON, async || {
        let listed = old.list("web").await?;
        Ok(listed.iter().map(Backup::id).eq([manual.id(), second.id()]).then_some(()))
    })
    .await?;
    let expected = web.is_in(&old, &second, &before).await?;
    drop(web);
    old.keeps_the_key_secret().await?;
    old.cluster.node(1).power_off();

    // Start a new cluster. Nothing of the old one is left but the repository and its key.
    let new = Site::without_repository(Options::patient(1)).await?;
    fs::rename(old.repository(), new.repository())?;
    old.cluster.finish()?;
    ensure!(new.add_repository("found", &new.repository()).await?["created"] == false);
    ensure!(new.list("").await?.len() == 2);
    new.bell("backup restore web --latest").await?;
    let web = Subject::restored(&new, "web").await?;
    same_bytes(&web.read()?, &expected)?;
    new.bell("vm start web").await?;
    web.boots(0).await?;
    ensure!(new.bell("vm show web").await?["tags"]["backup"] == "nightly");
    web.noticed_nothing()?;
    drop(web);
    new.finish().await
}

/// Sets the clock to the time of the policy's next run, and waits for a backup that is not `previous`.
async fn next_run(site: &Site, previous: &str) -> Result<Backup> {
    let policy = site.bell("backup policy show nightly").await?;
    let due_s = policy["next_run_ms"].as_i64().with_context(|| policy.to_string())? / 1000;
    let now_s = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())?;
    site.cluster.nodes()[0].set_clock(due_s - now_s)?;
    let backup = wait_for("the policy's backup", SOON, async || {
        let newest = site.list("web").await?.pop();
        Ok(newest.filter(|it| it.text("policy") == "nightly" && it.id() != previous))
    });
    let backup = backup.await?;
    site.idle("web").await?;
    Ok(backup)
}

#[tokio::test]
async fn clones_and_restores_keep_placement_rules_quarantine_and_start_order() -> Result<()> {
    let site = Site::start(Options::patient(1)).await?;
    let (admin, image) = (site.cluster.admin(), site.cluster.root().join("base.raw"));
    std::fs::write(&image, vec![1; 1 << 20])?;
    site.bell(&format!("image import {} --name base", image.display())).await?;
    site.bell("vm create web --image base --memory 64M --affinity near:soft --apart far:hard")
        .await?;
    let cloned = site.spawn("vm clone web twin").answer().await?;
    ensure!(cloned.code == 0 && cloned.err.contains("affinity group near"), "{cloned:?}");

    // The copy must be quarantined although its backup was taken before the quarantine.
    site.back_up("web").await?;
    site.bell("vm quarantine web").await?;
    site.bell("backup restore web --latest --as copy").await?;
    let (web, copy) = (admin.vm("web").await?, admin.vm("copy").await?);
    let seed = String::from_utf8_lossy(&std::fs::read(&copy.seed)?).into_owned();
    ensure!(seed.contains(&copy.id) && !seed.contains(&web.id), "the copy has the old identity");
    ensure!(copy.quarantined, "the copy is not quarantined");

    site.back_up("copy").await?;
    site.bell("vm quarantine copy --release").await?;
    site.bell("backup restore copy --latest --replace").await?;
    ensure!(admin.vm("copy").await?.quarantined, "the quarantine in the backup was lost");

    site.bell("vm delete web --delete-disks --yes").await?;
    site.bell("backup restore web --latest").await?;
    let again = admin.vm("web").await?;
    let seed = String::from_utf8_lossy(&std::fs::read(&again.seed)?).into_owned();
    ensure!(again.quarantined && seed.contains(&web.id), "{again:?}");

    site.bell("vm set twin --after web").await?;
    site.back_up("twin").await?;
    site.bell("backup restore twin --latest --as waiting --start --no-wait").await?;
    wait_for("the restore to say why it waits", SOON, async || {
        let step = site.status("waiting").await?["running"]["step"].to_string();
        Ok(step.contains("waits for VM web, which is stopped").then_some(()))
    })
    .await?;
    site.finish().await
}
