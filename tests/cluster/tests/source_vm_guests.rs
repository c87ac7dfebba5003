//! Tests what an import changes in a guest: the names of its NICs, and `--convert`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Site, files_below};
use bellwether_cluster_tests::{Options, wait_for};
use bellwether_test_support::guests::{NIC_RULE, StandInV2v, debugfs, write_linux};

/// Makes an agent find the bridge `br0`, for a VM that never starts.
const WITH_BRIDGE: &str =
    "mount -t tmpfs none /sys/class/net; mkdir -p /sys/class/net/br0/bridge; exec \"$@\"";

/// Describes a Proxmox VM `web` with a SATA disk. Returns the command that imports it, and where that disk belongs.
fn proxmox_vm(site: &Site, more: &str) -> Result<(String, PathBuf)> {
    let directory = site.cluster.root().join("pve");
    fs::create_dir_all(directory.join("images/100"))?;
    let config =
        format!("name: web\nmemory: 64\nostype: l26\nsata0: local:100/vm-100-disk-0.raw\n{more}");
    fs::write(directory.join("100.conf"), config)?;
    let import = format!("vm import {} --yes", directory.display());
    Ok((import, directory.join("images/100/vm-100-disk-0.raw")))
}

async fn disk_of(site: &Site, vm: &str) -> Result<bellwether_proto::v1::Disk> {
    let spec = site.cluster.admin().vm(vm).await?.spec.context("no spec")?;
    spec.disks.into_iter().next().context("no disk")
}

async fn leaves_only(site: &Site, v2v: &StandInV2v, disks: usize) -> Result<()> {
    let count = |name: &str| files_below(&site.cluster.storage().join(name)).len();
    wait_for("the conversion's files and processes to be gone", SOON, async || {
        Ok((count("uploads") == 0 && count("disks") == disks && !v2v.is_running()).then_some(()))
    })
    .await
}

#[tokio::test]
#[ignore = "needs guestfish with libguestfs-xfs"]
async fn a_linux_guest_keeps_the_name_of_its_nic() -> Result<()> {
    let agent_wrapper =
        ["unshare", "--mount", "sh", "-ec", WITH_BRIDGE, "sh"].map(String::from).into();
    let options = Options { agent_wrapper, manage_networks: false, ..Options::patient(1) };
    let mut site = Site::without_repository(options).await?;
    site.timeout = 10 * SOON;
    let (import, source) =
        proxmox_vm(&site, "machine: q35\nnet0: virtio=BC:24:11:00:00:01,bridge=vmbr0\n")?;
    write_linux(&source, "enp6s18");
    let before = fs::read(&source)?;

    let import = format!("{import} --map-network vmbr0=bridge:br0");
    let answer = site.spawn(&import).answer().await?;
    ensure!(answer.code == 0 && format!("{answer:?}").contains(NIC_RULE), "{answer:?}");
    let disk = disk_of(&site, "web").await?;
    let rule = debugfs(Path::new(&disk.path), &[], &format!("cat {NIC_RULE}"));
    ensure!(rule.contains("bc:24:11:00:00:01") && rule.contains("NAME=\"enp6s18\""), "{rule}");
    ensure!(fs::read(&source)? == before, "the source was changed");
    site.cluster.finish()
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn a_conversion_is_applied_only_if_it_succeeds() -> Result<()> {
    let programs = tempfile::tempdir()?;
    let v2v = StandInV2v::new(programs.path());
    let agent_wrapper = vec!["env".into(), format!("PATH={}", v2v.search_path())];
    let site = Site::without_repository(Options { agent_wrapper, ..Options::patient(1) }).await?;
    let (import, source) = proxmox_vm(&site, "")?;
    let import = format!("{import} --convert");
    let mut expected = vec![1; 2 << 20];
    fs::write(&source, &expected)?;

    v2v.set(StandInV2v::SUCCEED);
    if !Path::new("/usr/bin/guestfish").exists() {
        site.refused(&format!("{import} --dry-run"), "install virt-v2v, nbdkit and guestfish")
            .await?;
    }
    // The disk has no system, so this is not run.
    std::os::unix::fs::symlink("/bin/false", programs.path().join("guestfish"))?;

    v2v.set("say error 'no root device was found'; exit 1");
    site.refused(&import, "no root device was found").await?;
    leaves_only(&site, &v2v, 0).await?;

    site.bell(&format!("{import} --warm")).await?;
    site.refused("vm cutover web --yes", "no root device was found").await?;
    site.bell("vm cutover web --yes --no-convert").await?;
    let disk = disk_of(&site, "web").await?;
    ensure!(fs::read(&disk.path)? == expected && disk.bus == "sata", "{disk:?}");
    site.bell("vm delete web --delete-disks --yes").await?;
    leaves_only(&site, &v2v, 0).await?;

    v2v.set(r#"tail -n 0 -f "$0""#);
    let running = site.spawn(&import);
    wait_for("the conversion to begin", SOON, async || Ok(v2v.is_running().then_some(()))).await?;
    let task = site.bell("task list").await?[0]["id"].clone();
    site.bell(&format!("--no-wait task cancel {task}")).await?;
    ensure!(running.answer().await?.code != 0);
    leaves_only(&site, &v2v, 0).await?;

    v2v.set(&format!("qemu-io -c 'write -P 9 1M 512' $1; {}", StandInV2v::SUCCEED));
    site.bell(&import).await?;
    ensure!(fs::read(&source)? == expected, "the source was changed");
    expected[1 << 20..][..512].fill(9);
    let disk = disk_of(&site, "web").await?;
    ensure!(fs::read(&disk.path)? == expected, "the conversion was not applied");
    ensure!(matches!(disk.bus.as_str(), "" | "virtio"), "{disk:?}");
    leaves_only(&site, &v2v, 1).await?;
    site.cluster.finish()
}
