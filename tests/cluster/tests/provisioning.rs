//! Storages, managed disks, images, clones and checkpoints of stopped VMs, through `bell`.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::journal::Journal;
use bellwether_cluster_tests::wait::wait_for;
use bellwether_cluster_tests::{Cluster, Options, StorageKind};
use bellwether_pki::{ServerIdentity, client_config, connect_channel};
use bellwether_proto::v1::{self, machines_client::MachinesClient};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);
const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl a@b\n";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

async fn bell(cluster: &Cluster, line: &str) -> Result<Value> {
    cluster.bell().json(&words(line)).await
}

async fn refused(cluster: &Cluster, line: &str, cause: &str) -> Result<()> {
    let answer = cluster.bell().run(&words(line)).await?;
    ensure!(answer.code != 0 && answer.err.contains(cause), "bell {line}: {answer:?}");
    Ok(())
}

async fn wait_until(
    what: &str,
    timeout: Duration,
    condition: impl AsyncFn() -> Result<bool>,
) -> Result<()> {
    wait_for(what, timeout, async || Ok(condition().await?.then_some(()))).await
}

/// Starts a cluster, and waits until its nodes have reported that they can perform file operations on the storage.
async fn start(options: Options) -> Result<Cluster> {
    let nodes = options.nodes;
    let cluster = Cluster::start(options).await?;
    wait_until("every node to check the storage", SOON, async || {
        let storage = bell(&cluster, "storage show default").await?;
        Ok(storage["checks"].as_array().is_some_and(|checks| checks.len() == nodes))
    })
    .await?;
    Ok(cluster)
}

/// A raw image of `mib` MiB, without a zero byte.
fn image(cluster: &Cluster, mib: usize) -> Result<String> {
    let path = cluster.root().join(format!("image-{mib}.raw"));
    fs::write(&path, Vec::from_iter((0..mib << 20).map(|at| (at % 251 + 1) as u8)))?;
    Ok(path.display().to_string())
}

/// The files of volumes on a storage, finished or not.
fn files(storage: &Path) -> Vec<PathBuf> {
    let directories = ["disks", "images", "seeds", "snapshots"].map(|name| storage.join(name));
    let entries = directories.iter().filter_map(|it| fs::read_dir(it).ok()).flatten();
    entries.filter_map(|entry| Some(entry.ok()?.path())).collect()
}

async fn nothing_is_left(cluster: &Cluster) -> Result<()> {
    wait_until("all volumes to be gone", SOON, async || {
        let listed = [bell(cluster, "disk list").await?, bell(cluster, "image list").await?];
        Ok(files(cluster.storage()).is_empty() && !json!(listed).to_string().contains(".raw"))
    })
    .await
}

async fn disk_of(cluster: &Cluster, vm: &str, index: usize) -> Result<PathBuf> {
    let vm = cluster.admin().vm(vm).await?;
    Ok(vm.spec.context("no spec")?.disks[index].path.clone().into())
}

#[tokio::test]
async fn a_vm_is_made_from_an_image_checkpointed_cloned_exported_and_deleted() -> Result<()> {
    let cluster = start(Options::patient(2)).await?;
    let (source, root) = (image(&cluster, 2)?, cluster.root().display().to_string());
    fs::write(format!("{root}/key.pub"), KEY)?;
    let wrong = format!("image import {source} --name base --checksum sha256:{}", "0".repeat(64));
    refused(&cluster, &wrong, "checksum").await?;
    bell(&cluster, &format!("image import {source} --name base")).await?;
    let create = format!(
        "vm create web --image base --memory 64M --ssh-key {root}/key.pub --tag tier=web --disk-size"
    );
    refused(&cluster, &format!("{create} 1M"), "smaller than the image").await?;
    bell(&cluster, &format!("{create} 8M")).await?;
    let (disk, original) = (disk_of(&cluster, "web", 0).await?, fs::read(&source)?);
    ensure!(fs::read(&disk)?[..2 << 20] == original && fs::metadata(&disk)?.len() == 8 << 20);
    refused(&cluster, "disk delete web-0 --yes", "VM web").await?;

    bell(&cluster, "vm checkpoint create web --name clean").await?;
    fs::File::options().write(true).open(&disk)?.write_all_at(b"changed", 0)?;
    bell(&cluster, "disk resize web-0 --size 16M").await?;
    ensure!(fs::metadata(&disk)?.len() == 16 << 20);
    bell(&cluster, "vm checkpoint restore web clean --yes").await?;
    ensure!(fs::read(&disk)?[..2 << 20] == original && fs::metadata(&disk)?.len() == 8 << 20);
    bell(&cluster, "vm checkpoint delete web clean --yes").await?;

    bell(&cluster, "vm clone web copy").await?;
    ensure!(fs::read(disk_of(&cluster, "copy", 0).await?)? == fs::read(&disk)?);
    let copy = cluster.admin().vm("copy").await?;
    let seed = String::from_utf8_lossy(&fs::read(&copy.seed)?).into_owned();
    ensure!(seed.contains(&copy.id) && seed.contains(KEY.trim()), "the clone's seed is wrong");
    ensure!(
        !seed.contains(&cluster.admin().vm("web").await?.id),
        "the clone has the old instance ID"
    );

    bell(&cluster, &format!("vm export web --to {root}/web.ova")).await?;
    bell(&cluster, &format!("vm import {root}/web.ova --name again")).await?;
    ensure!(fs::read(disk_of(&cluster, "again", 0).await?)? == fs::read(&disk)?);

    let again = cluster.admin().vm("again").await?;
    let seed = String::from_utf8_lossy(&fs::read(&again.seed)?).into_owned();
    ensure!(seed.contains(&again.id), "the imported VM has no identity of its own");

    let answer = cluster.bell().run(&words("vm delete again")).await?;
    ensure!(format!("{answer:?}").contains("bell disk delete again-0"), "{answer:?}");
    bell(&cluster, "disk delete again-0 --yes").await?;
    bell(&cluster, "vm delete --tag tier=web --delete-disks --yes").await?;
    bell(&cluster, "image delete base --yes").await?;
    nothing_is_left(&cluster).await?;
    cluster.finish()
}

#[tokio::test]
async fn a_running_vm_is_cloned_to_another_storage_and_keeps_running() -> Result<()> {
    let cluster = start(Options::patient(1)).await?;
    let fast = cluster.root().join("fast");
    let add = format!("storage add fast --path {}", fast.display());
    refused(&cluster, &add, "fast").await?;
    fs::create_dir(&fast)?;
    bell(&cluster, &add).await?;
    let watch = cluster.run(&cluster.guest("web")?).await?;
    let disk = disk_of(&cluster, "web", 0).await?;
    wait_until("the guest to write", SOON, async || Ok(Journal::scan(&disk)?.records > 2)).await?;
    let before = Journal::scan(&disk)?.last;
    bell(&cluster, "vm clone web copy --storage fast").await?;
    let copied = disk_of(&cluster, "copy", 0).await?;
    let journal = Journal::scan(&copied)?;
    ensure!(
        copied.starts_with(&fast) && journal.lost(before) == 0 && journal.bad == 0,
        "broken promise: {journal:?}"
    );
    ensure!(cluster.admin().vm("web").await?.checkpoints.is_empty(), "the checkpoint was left");
    watch.ticks_on(SOON).await?;
    ensure!(watch.record().boots() == 1);
    watch.check()?;
    drop(watch);

    bell(&cluster, "vm disk add web size=4M").await?;
    bell(&cluster, "disk resize web-0 --size 8M").await?;
    ensure!(fs::metadata(disk_of(&cluster, "web", 1).await?)?.len() == 8 << 20);
    refused(&cluster, "storage remove fast", "copy-0").await?;
    cluster.finish()
}

#[tokio::test]
async fn the_default_storage_of_one_node_moves_while_its_vms_are_off() -> Result<()> {
    let cluster = start(Options::patient(1)).await?;
    let (guest, shared) = (cluster.guest("web")?, cluster.root().join("shared"));
    fs::create_dir(&shared)?;
    drop(cluster.run(&guest).await?);
    let command = format!("storage move default --to {}", shared.display());
    refused(&cluster, &command, "VM web is not stopped").await?;
    bell(&cluster, "vm stop web --yes").await?;
    bell(&cluster, &command).await?;
    fs::rename(cluster.storage(), cluster.root().join("old"))?;
    bell(&cluster, "vm start web").await?;
    let disk = disk_of(&cluster, "web", 0).await?;
    let before = Journal::scan(&disk)?.last;
    wait_until("the guest to write", SOON, async || Ok(Journal::scan(&disk)?.last > before))
        .await?;
    ensure!(
        disk.starts_with(&shared)
            && bell(&cluster, "cluster status").await?["storage"] == json!(shared)
    );
    cluster.finish()
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn full_storage_raises_a_warning_and_failed_requests_leave_no_files() -> Result<()> {
    let cluster =
        start(Options { storage: StorageKind::Tmpfs { mib: 16 }, ..Options::patient(1) }).await?;
    refused(&cluster, &format!("image import {} --name big", image(&cluster, 24)?), "space")
        .await?;
    nothing_is_left(&cluster).await?;
    bell(&cluster, &format!("image import {} --name base", image(&cluster, 15)?)).await?;
    refused(&cluster, "vm create web --image base --memory 64M", "space").await?;
    ensure!(files(cluster.storage()).len() == 1, "{:?}", files(cluster.storage()));
    refused(&cluster, "vm show web", "there is no VM").await?;
    wait_until("the warning", SOON, async || {
        Ok(cluster
            .bell()
            .text(&["event", "list"])
            .await?
            .contains("storage default is nearly full"))
    })
    .await?;
    cluster.finish()
}

#[tokio::test]
async fn an_upload_leaves_nothing_after_ctrl_c_and_is_continued_after_a_kill() -> Result<()> {
    let cluster = start(Options::patient(1)).await?;
    let source = image(&cluster, 128)?;
    for signal in [Signal::INT, Signal::KILL] {
        let mut import = tokio::process::Command::new(&cluster.binaries().bell);
        import.args(words("image import --name big")).arg(&source);
        let mut import =
            import.arg("--config").arg(cluster.bell().config()).kill_on_drop(true).spawn()?;
        let has_data = |file: &PathBuf| fs::metadata(file).is_ok_and(|it| it.blocks() > 4_096);
        wait_until("the upload to begin", SOON, async || {
            Ok(files(cluster.storage()).iter().any(has_data))
        })
        .await?;
        let pid =
            import.id().and_then(|id| Pid::from_raw(id.cast_signed())).context("it has ended")?;
        kill_process(pid, signal)?;
        import.wait().await?;
        if signal == Signal::INT {
            nothing_is_left(&cluster).await?;
        }
    }
    let waiting = wait_for("the upload to wait", SOON, async || {
        Ok(bell(&cluster, "task list")
            .await?
            .get(0)
            .filter(|it| it["activity"] == "waiting for the client")
            .cloned())
    });
    let task = waiting.await?["id"].clone();
    refused(&cluster, &format!("image import {} --name big", image(&cluster, 1)?), "big").await?;
    bell(&cluster, &format!("image import {source} --name big")).await?;
    ensure!(
        bell(&cluster, &format!("task show {task}")).await?["outcome"] == "done",
        "another task has done it"
    );
    let [file] = &files(cluster.storage())[..] else {
        anyhow::bail!("{:?}", files(cluster.storage()))
    };
    ensure!(fs::read(file)? == fs::read(&source)?, "the image differs");
    cluster.finish()
}

#[tokio::test]
async fn vms_are_selected_by_tag_and_listed_in_pages() -> Result<()> {
    let cluster = start(Options::patient(1)).await?;
    let kernel = cluster.guest("web")?.kernel.display().to_string();
    for (name, tier) in [("c", "web"), ("a", "web"), ("b", "db")] {
        bell(
            &cluster,
            &format!("vm create {name} --memory 64M --kernel {kernel} --tag tier={tier}"),
        )
        .await?;
    }
    bell(&cluster, "vm start --tag tier=web").await?;
    let listed = cluster.bell().text(&words("vm list --state running")).await?;
    let names: Vec<_> =
        listed.lines().skip(1).filter_map(|line| line.split_whitespace().next()).collect();
    ensure!(names == ["a", "c"], "{listed}");
    let status = cluster
        .admin()
        .ask(async |mut c| c.get_cluster_status(v1::ClusterStatusRequest {}).await)
        .await?;
    let member = status.controllers[0].member.clone().context("no controller")?;
    let endpoint = format!("{}:7400", member.address).parse()?;
    let tls = client_config(&cluster.admin_identity()?)?;
    let mut machines =
        MachinesClient::new(connect_channel(endpoint, tls, ServerIdentity::AnyController));
    let (mut request, mut pages) =
        (v1::FindVmsRequest { page_size: 2, ..Default::default() }, Vec::new());
    while pages.is_empty() || !request.page_token.is_empty() {
        let page = machines.find_vms(request.clone()).await?.into_inner();
        pages.push(Vec::from_iter(page.vms.into_iter().filter_map(|vm| Some(vm.spec?.name))));
        request.page_token = page.next_page_token;
    }
    ensure!(json!(pages) == json!([["a", "b"], ["c"]]), "{pages:?}");
    cluster.finish()
}
