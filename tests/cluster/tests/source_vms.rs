//! Tests importing the VMs of other products: by a copy on a node, by an upload, and by adoption.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Site, files_below, reach};
use bellwether_cluster_tests::rest::Rest;
use bellwether_cluster_tests::{Options, wait_for};
use bellwether_proto::v1;
use serde_json::json;

use crate::tasks::through_kills;

const UUID: &str = "6f1c2b9e-53a1-4c0d-9a57-0e6b7d3f8a21";
const FLAT_DESCRIPTOR: &str = "# Disk DescriptorFile\nversion=1\nCID=0a0b0c0d\nparentCID=ffffffff\n\
                               createType=\"vmfs\"\nRW 4096 VMFS \"db-flat.vmdk\"\n";

/// The 2 MiB of a disk. Each seed gives other contents.
pub fn contents(seed: usize) -> Vec<u8> {
    Vec::from_iter((0..2 << 20).map(|at| ((at + seed) % 251 + 1) as u8))
}

/// Writes a Proxmox VM `web` with a qcow2 disk and a raw one into a new directory.
fn proxmox_vm(directory: &Path, more: &str) -> Result<()> {
    let images = directory.join("images/100");
    fs::create_dir_all(&images)?;
    let raw = images.join("vm-100-disk-1.raw");
    fs::write(&raw, contents(0))?;
    let mut convert = Command::new("qemu-img");
    convert.args(["convert", "-O", "qcow2"]).arg(&raw).arg(images.join("vm-100-disk-0.qcow2"));
    ensure!(convert.status()?.success());
    fs::write(&raw, contents(1))?;
    let config = format!(
        "#The shop\nname: web\ncores: 2\nmemory: 96\nostype: l26\ntags: prod\nsmbios1: uuid={UUID}\n\
         virtio0: local:100/vm-100-disk-0.qcow2,serial=WD-1\nvirtio1: local:100/vm-100-disk-1.raw\n{more}"
    );
    Ok(fs::write(directory.join("100.conf"), config)?)
}

/// Writes a VMware VM `db` with a flat disk below the storage, and returns that disk's data file.
fn vmware_vm(site: &Site) -> Result<PathBuf> {
    let directory = site.cluster.storage().join("staging/db");
    fs::create_dir_all(&directory)?;
    let vmx = "displayName = \"db\"\nguestOS = \"debian12-64\"\nmemSize = \"64\"\nscsi0.present = \"TRUE\"\n\
               scsi0.virtualDev = \"pvscsi\"\nscsi0:0.present = \"TRUE\"\nscsi0:0.fileName = \"db.vmdk\"\n";
    fs::write(directory.join("db.vmx"), vmx)?;
    fs::write(directory.join("db.vmdk"), FLAT_DESCRIPTOR)?;
    let flat = directory.join("db-flat.vmdk");
    fs::write(&flat, contents(2))?;
    Ok(flat)
}

pub async fn spec_of(site: &Site, vm: &str) -> Result<v1::VmSpec> {
    site.cluster.admin().vm(vm).await?.spec.context("no spec")
}

async fn has_disks(site: &Site, vm: &str, seeds: &[usize]) -> Result<()> {
    let disks = spec_of(site, vm).await?.disks;
    ensure!(disks.len() == seeds.len(), "VM {vm} has the disks {disks:?}");
    for (disk, seed) in disks.iter().zip(seeds) {
        ensure!(fs::read(&disk.path)? == contents(*seed), "{} differs", disk.path);
    }
    Ok(())
}

pub async fn leaves_only(site: &Site, disks: usize) -> Result<()> {
    let count = |name: &str| files_below(&site.cluster.storage().join(name)).len();
    wait_for("the unfinished files to be gone", SOON, async || {
        Ok((count("uploads") == 0 && count("disks") == disks).then_some(()))
    })
    .await
}

async fn cancel_newest_task(site: &Site) -> Result<()> {
    let id = site.bell("task list").await?[0]["id"].clone();
    site.bell(&format!("--no-wait task cancel {id}")).await.map(drop)
}

#[tokio::test]
async fn a_vm_is_copied_or_uploaded_with_its_settings() -> Result<()> {
    let mut site = Site::without_repository(Options::patient(1)).await?;
    let directory = site.cluster.root().join("pve");
    let import = format!("vm import {} --yes", directory.display());

    proxmox_vm(&directory, "net0: virtio=BC:24:11:00:00:01,bridge=vmbr0\n")?;
    site.refused(&format!("{import} --dry-run"), "--map-network vmbr0=network").await?;
    let answer =
        site.refused(&format!("{import} --map-network vmbr0=bridge:gone7"), "gone7").await?;
    ensure!(!answer.err.contains(": VM "), "the VM is named twice: {answer:?}");
    proxmox_vm(&directory, "virtio2: local:100/vm-100-disk-2.raw\n")?;
    site.refused(&import, "vm-100-disk-2.raw").await?;
    proxmox_vm(&directory, "")?;
    a_source_that_changes_or_runs_is_refused(&site, &directory).await?;

    let (_, kills) = through_kills(&mut site, &import, false).await?;
    ensure!(kills >= 3, "the leader was killed only {kills} times");
    has_disks(&site, "web", &[0, 1]).await?;
    let (vm, spec) = (site.cluster.admin().vm("web").await?, spec_of(&site, "web").await?);
    ensure!((spec.vcpus, spec.memory_mib, spec.disks[0].serial.as_str()) == (2, 96, "WD-1"));
    ensure!(spec.settings["smbios_uuid"] == UUID, "{spec:?}");
    ensure!(vm.description == "The shop" && vm.tags.contains_key("prod"), "{vm:?}");
    site.refused(&import, "already exists").await?;

    // No node looks into a directory that holds the cluster's own files, so `bell` uploads these disks.
    let root = site.cluster.root();
    proxmox_vm(root, "")?;
    let upload = format!("vm import {}/100.conf --yes --name uploaded", root.display());
    let plan = site.bell(&format!("{upload} --dry-run")).await?.to_string();
    ensure!(plan.contains("\"upload\""), "{plan}");
    site.bell(&upload).await?;
    has_disks(&site, "uploaded", &[0, 1]).await?;
    leaves_only(&site, 4).await?;
    only_a_user_with_host_paths_reads_in_place(&site, &directory).await?;
    site.cluster.finish()
}

async fn a_source_that_changes_or_runs_is_refused(site: &Site, directory: &Path) -> Result<()> {
    let import = format!("vm import {} --yes", directory.display());
    let raw = directory.join("images/100/vm-100-disk-1.raw");
    let hold = site.cluster.failpoints()?.hold("mover-importing")?;
    let running = reach(&hold, site.spawn(&import)).await?;
    File::options().write(true).open(&raw)?.set_modified(std::time::UNIX_EPOCH)?;
    drop(hold);
    let answer = running.answer().await?;
    ensure!(answer.code != 0 && answer.err.contains("changed"), "{answer:?}");
    leaves_only(site, 0).await?;

    let file = bellwether_claim::DiskLock::open(&raw, false, 0)?;
    let _lock = bellwether_claim::DiskLock::acquire(&file, &raw, false, None)?;
    site.refused(&import, "running").await.map(drop)
}

async fn only_a_user_with_host_paths_reads_in_place(site: &Site, directory: &Path) -> Result<()> {
    let token = site.cluster.token("helpdesk", "operator").await?;
    let rest = Rest::new(&site.cluster, 1)?.with_token(&token);
    let bytes = fs::read(directory.join("100.conf"))?;
    let description = Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).concat();
    let source =
        json!({"file_name": "100.conf", "description": description, "directories": [directory]});
    let body = Some(json!({ "source": source, "name": "other" }));
    let plan = rest.send("POST", "/api/v1/vm-import-plan", body.clone()).await?.json;
    ensure!(plan["method"] == "upload" && plan["disks"] == json!([]), "{plan}");
    let refusal = rest.send("POST", "/api/v1/vm-import", body).await?.json.to_string();
    ensure!(refusal.contains("host.paths"), "{refusal}");
    Ok(())
}

#[tokio::test]
async fn an_adoption_never_loses_the_only_copy() -> Result<()> {
    let mut site = Site::without_repository(Options::patient(1)).await?;
    let flat = vmware_vm(&site)?;
    let directory = flat.parent().context("no directory")?;
    let adopt = format!("vm import {} --adopt --yes", directory.display());
    let is_intact = || Ok::<_, anyhow::Error>(fs::read(&flat)? == contents(2));

    let outside = site.cluster.root().join("pve");
    proxmox_vm(&outside, "")?;
    let line = format!("vm import {} --adopt --yes", outside.display());
    let answer = site.refused(&line, "qcow2").await?;
    ensure!(format!("{answer:?}").contains("not on storage default"), "{answer:?}");
    site.create_with("owner", std::slice::from_ref(&flat)).await?;
    site.refused(&adopt, "vm owner").await?;
    site.bell("vm delete owner --yes").await?;
    let (mut create, overlay) = (Command::new("qemu-img"), directory.join("overlay"));
    create.args(["create", "-q", "-f", "qcow2", "-F", "vmdk", "-b", "db.vmdk"]).arg(&overlay);
    ensure!(create.status()?.success());
    site.refused(&adopt, "older than the snapshot").await?;
    fs::remove_file(overlay)?;

    let hold = site.cluster.failpoints()?.hold("import.adopted")?;
    let running = reach(&hold, site.spawn(&adopt)).await?;
    cancel_newest_task(&site).await?;
    drop(hold);
    ensure!(running.answer().await?.code != 0);
    leaves_only(&site, 0).await?;
    ensure!(is_intact()?);

    // The source is started after its file was taken.
    let hold = site.cluster.failpoints()?.hold("import.adopted")?;
    let running = reach(&hold, site.spawn(&adopt)).await?;
    fs::create_dir(directory.join("db.vmdk.lck"))?;
    drop(hold);
    let answer = running.answer().await?;
    ensure!(answer.code != 0 && answer.err.contains("running"), "{answer:?}");
    leaves_only(&site, 0).await?;
    ensure!(is_intact()?);
    fs::remove_dir(directory.join("db.vmdk.lck"))?;

    let inode = fs::metadata(&flat)?.ino();
    through_kills(&mut site, &adopt, false).await?;
    has_disks(&site, "db", &[2]).await?;
    let adopted = fs::metadata(&spec_of(&site, "db").await?.disks[0].path)?;
    // Which of the two happens depends on this machine's file system.
    let is_moved = adopted.ino() == inode && adopted.nlink() == 1 && !flat.exists();
    ensure!(is_moved || (adopted.ino() != inode && is_intact()?));
    site.cluster.finish()
}
