//! Encrypted disks together with the other features, and with damaged or wrong keys.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{
    JOURNAL_BYTES, SOON, Site, Subject, files_below, same_bytes,
};
use bellwether_cluster_tests::dr::{EAST, Pair, WEST};
use bellwether_cluster_tests::encryption::{RECOVERY_KEY, key_of, read_disk};
use bellwether_cluster_tests::process::processes_of;
use bellwether_cluster_tests::torture::standby::protect;
use bellwether_cluster_tests::wan::Shape;
use bellwether_cluster_tests::{Options, tool, wait_for};
use bellwether_types::encryption::{is_encrypted, key_path};

use crate::tasks::through_kills;

/// The guest begins each record on its disk with this.
const MARKER: &str = "BWJRNL02";

fn output(command: &mut Command) -> Result<Vec<u8>> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}

/// Lists the files that contain a text, apart from the guest's own program.
fn files_with(text: &str, places: &[PathBuf]) -> Result<String> {
    let options =
        ["-rlaF", "--exclude=*guest*", "--exclude=*kernel*", "--exclude-dir=kernels", text];
    Ok(String::from_utf8(
        Command::new("grep").env("LC_ALL", "C").args(options).args(places).output()?.stdout,
    )?)
}

fn plaintext(pair: &Pair) -> Result<String> {
    files_with(MARKER, &[EAST, WEST].map(|it| pair.cluster(it).root().to_owned()))
}

async fn is_sound(pair: &Pair, site: usize, web: &Subject) -> Result<()> {
    pair.runs_at(site, web).await?;
    let found = plaintext(pair)?;
    ensure!(found.is_empty(), "broken promise: plaintext in {found}");
    Ok(())
}

async fn disk_of(site: &Site, vm: &str) -> Result<PathBuf> {
    let disk = Subject::restored(site, vm).await?.disk;
    ensure!(is_encrypted(&disk), "{disk:?} is plain");
    Ok(disk)
}

#[tokio::test]
async fn no_storage_of_either_site_gets_plaintext() -> Result<()> {
    let mut pair = Pair::start([Options::default(), Options::patient(1)], Shape::NEAR).await?;
    let mut web = pair.run(&pair.guest("web", 1 << 20)?).await?;
    let [east, west] = &pair.sites;
    east.refused("vm disk move web --all --encrypt", "bell cluster recovery-key").await?;
    east.new_recovery_key().await?;
    east.bell("vm checkpoint create web --name plain").await?;
    let moved = east.spawn("vm disk move web --all --encrypt").answer().await?;
    ensure!(
        moved.code == 0 && moved.out.contains("checkpoint plain") && moved.out.contains("web.raw"),
        "{moved:?}"
    );
    ensure!(plaintext(&pair)?.lines().count() == 2, "{:?}", plaintext(&pair));
    east.bell("vm checkpoint delete web plain --yes").await?;
    let data = web.read()?.split_off(JOURNAL_BYTES);
    fs::remove_file(&web.disk)?;
    web.disk = disk_of(east, "web").await?;

    east.refused("replication enable web --to west --wait", "recovery key").await?;
    west.new_recovery_key().await?;
    pair.enable("web").await?;
    east.add_repository("main", &east.repository()).await?;
    east.back_up_exactly(&web).await?;
    for line in [
        "vm migrate web",
        "vm checkpoint create web --name first",
        "vm clone web twin",
        "backup restore web --latest --as fast --start",
    ] {
        east.bell(line).await?;
    }
    east.back_up_exactly(&web).await?;
    Subject::restored(east, "fast").await?.writes().await?;
    for vm in ["twin", "fast"] {
        let disk = disk_of(east, vm).await?;
        same_bytes(&read_disk(&disk)?[JOURNAL_BYTES..], &data)?;
        ensure!(key_of(&disk)?.id() != key_of(&web.disk)?.id(), "{vm} has the key of its source");
    }
    keeps_secret(east, &web.disk).await?;
    east.bell("vm stop fast --yes").await?;
    let (test, disks) = pair.test(WEST, "web").await?;
    same_bytes(&disks[0][JOURNAL_BYTES..], &data)?;
    is_sound(&pair, EAST, &web).await?;
    west.bell(&format!("dr end-test {test}")).await?;

    let standby = protect(&east.cluster, "web").await?;
    ensure!(east.cluster.kill_vmm(standby.home, web.watch.vm_id()) == 1);
    let has_taken_over =
        async || Ok((east.cluster.home_of("web").await? == standby.to).then_some(()));
    wait_for("the takeover", SOON, has_taken_over).await?;
    east.bell("vm unprotect web").await?;
    for (line, site) in [("dr switchover web --to west", WEST), ("dr failback web", EAST)] {
        east.bell(line).await?;
        is_sound(&pair, site, &web).await?;
    }
    ensure!(web.watch.record().boots() == 1, "the guest has booted again");
    pair.crash_host(&web).await?;
    is_sound(&pair, EAST, &web).await?;
    same_bytes(&web.read()?[JOURNAL_BYTES..], &data)?;
    drop(web);
    pair.finish()
}

async fn keeps_secret(site: &Site, disk: &Path) -> Result<()> {
    let (root, key) = (site.cluster.root(), key_of(disk)?.passphrase());
    let bundle = root.join("bundle.tar.gz");
    site.bell(&format!("support-bundle --to {}", bundle.display())).await?;
    output(Command::new("gunzip").arg(bundle))?;
    let mut places = vec![root.to_owned()];
    for process in processes_of(root) {
        places
            .extend(["cmdline", "environ"].map(|it| format!("/proc/{}/{it}", process.pid).into()));
    }
    let found = files_with(key.split('-').nth(2).context("the key has no secret")?, &places)?;
    ensure!(found.is_empty(), "the key is in {found}");
    Ok(())
}

#[tokio::test]
async fn crashes_damage_and_an_older_configuration_lose_nothing() -> Result<()> {
    let mut site = Site::without_repository(Options::patient(1)).await?;
    let root = site.cluster.root().to_owned();
    site.new_recovery_key().await?;
    fs::copy(root.join(RECOVERY_KEY), root.join("old.key"))?;
    site.bell(&format!("cluster backup --to {}/old.bwconfig", root.display())).await?;
    let data = [vec![0; JOURNAL_BYTES], b"a secret".repeat(1 << 17)].concat();
    fs::write(root.join("data.raw"), &data)?;
    site.bell(&format!("image import {}/data.raw --name data", root.display())).await?;
    let kernel = site.cluster.guest("any")?.kernel;
    let hardware = format!("--memory 64M --no-nic --no-cloud-init --kernel {}", kernel.display());
    site.bell(&format!("vm create web --image data {hardware}")).await?;
    for line in [
        "vm disk move web --all --encrypt",
        &format!("vm create db --encrypt --image data {hardware}"),
    ] {
        ensure!(through_kills(&mut site, line, false).await?.1 > 0);
    }
    let disk = disk_of(&site, "web").await?;
    site.bell("storage set default --encrypt on").await?;
    ensure!(
        site.bell(&format!("disk import {}/data.raw --name sent --format raw", root.display()))
            .await?["encrypted"]
            == true
    );
    site.bell("image delete data --yes").await?;
    let is_gone = async || {
        Ok(files_with("a secret", &[site.cluster.storage().into()])?.is_empty().then_some(()))
    };
    wait_for("the plain files to be deleted", SOON, is_gone).await?;

    let hold = site.cluster.failpoints()?.hold("keys.rewrapping")?;
    site.new_recovery_key().await?;
    hold.wait_reached(SOON).await?;
    site.refused("disk keys", "former").await?;
    site.cluster.node(1).kill_controller();
    drop(hold);
    site.cluster.ensure_running()?;
    site.keys_are_current().await?;
    let all = Vec::from_iter(
        files_below(site.cluster.storage()).into_iter().filter(|it| is_encrypted(it)),
    );
    ensure!(all.len() == 3, "{all:?}");
    all.iter().try_for_each(|it| same_bytes(&read_disk(it)?, &data))?;

    let export =
        |name| format!("disk export-key {} --to {}/{name}", disk.display(), root.display());
    site.bell(&export("disk.key")).await?;
    damage_and_repair(&site, &disk).await?;
    offline(&site, &disk, "copy --key-file disk.key --to full.luks")?;
    let convert = "convert --object secret,id=k,file=disk.key --image-opts \
                   driver=luks,key-secret=k,file.filename=full.luks plain.raw";
    output(Command::new(tool("qemu-img")?).current_dir(&root).args(convert.split(' ')))?;
    same_bytes(&fs::read(root.join("plain.raw"))?, &data)?;

    crate::recovery::restore_site(&mut site, "old.bwconfig", "old.key").await?;
    let is_refused = async || site.refused(&export("again.key"), "--from-file").await.map(Some);
    wait_for("the restored cluster to ask for the newer key", SOON, is_refused).await?;
    site.bell(&format!(
        "cluster recovery-key --replace --from-file {}/{RECOVERY_KEY}",
        root.display()
    ))
    .await?;
    site.bell(&export("again.key")).await?;
    ensure!(fs::read(root.join("again.key"))? == fs::read(root.join("disk.key"))?);
    site.create_with("found", &[disk]).await?;
    site.bell("vm start found").await?;
    site.cluster.finish()
}

fn offline(site: &Site, disk: &Path, line: &str) -> Result<Vec<u8>> {
    let mut command = Command::new(&site.cluster.binaries().controller);
    output(command.current_dir(site.cluster.root()).arg("disk").args(line.split(' ')).arg(disk))
}

async fn damage_and_repair(site: &Site, disk: &Path) -> Result<()> {
    let refusal = offline(site, disk, "repair --recovery-key-file old.key").err();
    ensure!(refusal.is_some_and(|it| it.to_string().contains("another recovery key")));
    for (file, cause) in [(disk, "header is damaged"), (&key_path(disk), "key file is damaged")] {
        File::options().write(true).open(file)?.write_all_at(b"damage", 40)?;
        site.refused("vm start web", cause).await?;
        site.bell("vm stop web --yes").await?;
        offline(site, disk, "repair --key-file disk.key --recovery-key-file recovery.key")?;
    }
    Ok(())
}
