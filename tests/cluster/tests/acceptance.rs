//! `bell cluster validate --live`, `bell support-bundle`, and the settings of machine revision 2.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Site};
use bellwether_cluster_tests::{Cases, Options, wait_for};
use bellwether_types::capability::SECURE_BOOT;
use serde_json::{Value, json};

const SECRET: &str = "hunter2";

#[tokio::test]
async fn a_cluster_is_validated_and_described_beside_a_growing_vm() -> Result<()> {
    let site = Site::start(Options::patient(2)).await?;
    let mut cases = Cases::new();
    cases.run("growth", grows(&site)).await;
    cases.run("the live validation", validates(&site)).await;
    cases.run("the support bundle", collects(&site)).await;
    cases.finish()?;
    site.finish().await
}

#[tokio::test]
async fn stopped_vms_take_the_settings_of_revision_2() -> Result<()> {
    let site = Site::start(Options::patient(1)).await?;
    let mut cases = Cases::new();
    cases.run("hardware for Windows", suits_windows(&site)).await;
    cases.run("two CD drives", moves_cds(&site)).await;
    cases.run("large sectors", keeps_sector_size(&site)).await;
    cases.run("a pool's operator", suits_a_pool(&site)).await;
    cases.finish()?;
    site.finish().await
}

async fn grows(site: &Site) -> Result<()> {
    let kernel = site.cluster.binaries().guest.display();
    let boot = format!("--kernel {kernel} --cmdline tick_ms=500 --oem-string {SECRET}");
    site.bell(&format!("vm create db --memory 64M --max-memory 1G --max-vcpus 2 {boot} --start"))
        .await?;
    site.bell("vm checkpoint create db --name small").await?;
    site.refused("vm set db --memory 100M", "steps of 128 mib").await?;
    site.bell("vm set db --memory 192M --vcpus 2").await?;
    has_size(site, 2, 192).await?;
    site.bell("vm migrate db").await?;
    has_size(site, 2, 192).await?;
    site.bell("vm checkpoint restore db small --stop --yes").await?;
    has_size(site, 1, 64).await?;

    // This guest has no agent.
    site.bell(&format!(
        "vm set db --monitor {SECRET} --monitor-failures 1 --monitor-start-period 0s"
    ))
    .await?;
    site.event(&["the application in VM db has failed", "cannot run"]).await
}

/// Waits until the VMM reports this size.
async fn has_size(site: &Site, vcpus: u32, mib: u64) -> Result<()> {
    wait_for("the VM's size", SOON, async || {
        let machine = site.cluster.admin().vm("db").await?.guest.and_then(|it| it.machine);
        Ok(machine.filter(|it| (it.vcpus, it.memory_mib) == (vcpus, mib)).map(drop))
    })
    .await
}

async fn validates(site: &Site) -> Result<()> {
    let epoch = site.cluster.admin().vm("db").await?.epoch;
    let answer = site.spawn_json("cluster validate --live").answer().await?;
    let found: Value = answer.out.parse().context(answer.err)?;
    let checks = found["live"].as_array().with_context(|| found.to_string())?;
    ensure!(checks.len() == 8 && checks.iter().all(|it| it["verdict"] == "ok"), "{checks:?}");
    ensure!(site.cluster.admin().vm("db").await?.epoch == epoch, "another VM was touched");
    for list in ["vm list", "disk list"] {
        let listed = site.bell(list).await?.to_string();
        ensure!(!listed.contains("validate-"), "{listed}");
    }
    wait_for("the test VM's files to go", SOON, async || {
        let files = bellwether_cluster_tests::backup::files_below(site.cluster.storage());
        Ok((!files.iter().any(|it| it.to_string_lossy().contains("/validate-"))).then_some(()))
    })
    .await
}

async fn collects(site: &Site) -> Result<()> {
    let file = site.cluster.root().join("bundle.tar.gz");
    let line = format!("support-bundle --to {}", file.display());
    site.bell(&line).await?;
    site.refused(&line, "already exists").await?;
    let text = String::from_utf8(Command::new("zcat").arg(file).output()?.stdout)?;
    for part in ["node1/controller-", "node2/agent-", "migrate-network", "the application in VM db"]
    {
        ensure!(text.contains(part), "the bundle lacks {part}");
    }
    let key = std::fs::read_to_string(site.key_file())?;
    for secret in [SECRET, "PRIVATE KEY", key.trim()] {
        ensure!(!text.contains(secret), "the bundle has {secret}");
    }
    Ok(())
}

/// Writes a file with this VM, and returns the command that applies it.
fn apply(site: &Site, vm: &Value) -> Result<String> {
    let file = site.cluster.root().join("apply.json");
    std::fs::write(&file, json!({"vms": [vm]}).to_string())?;
    Ok(format!("apply -f {}", file.display()))
}

async fn suits_windows(site: &Site) -> Result<()> {
    wait_for("the node to check its firmware", SOON, async || {
        Ok(site.bell("node show node1").await?.to_string().contains(SECURE_BOOT).then_some(()))
    })
    .await?;
    // Not every KVM has the enlightenments.
    let mut vm = json!({"name": "win", "os": "windows", "memory": "128M", "disks": [{"size": "4M"}],
        "hardware": {"hyperv": false}, "monitor": {"command": "Get-Service NTDS"}});
    let mut specs = Vec::new();
    for _ in 0..2 {
        site.bell(&apply(site, &vm)?).await?;
        specs.push(site.bell("vm show win").await?["spec"].take());
    }
    let hardware = &specs[0]["hardware"];
    ensure!(hardware["secure_boot"] == true && hardware["tpm"] == true, "{hardware}");
    ensure!(specs[0]["disks"][0]["bus"] == "sata" && specs[0] == specs[1], "{specs:?}");
    vm["hardware"]["secure_boot"] = false.into();
    let plan = site.bell(&format!("{} --dry-run", apply(site, &vm)?)).await?;
    ensure!(plan["changes"][0]["disruptive"] == true, "{plan}");
    vm["disks"] = json!([{"size": "4M", "sector_bytes": 4096, "bus": "virtio"}]);
    site.refused(&format!("{} --dry-run", apply(site, &vm)?), "depend on its sector size").await?;
    vm["monitor"]["failures"] = 101.into();
    site.refused(&format!("{} --dry-run", apply(site, &vm)?), "give 1 to 100").await?;
    site.refused("vm set win --machine pc-1.1", "secure boot needs revision 2").await.map(drop)
}

async fn moves_cds(site: &Site) -> Result<()> {
    let iso = crate::pc_hardware::import_iso(site).await?;
    site.bell(&format!("image import {} --name drivers", iso.display())).await?;
    for (first, second, machine) in
        [("rescue", "drivers", "pc-1.2"), ("drivers", "rescue", "pc-1.2"), ("rescue", "", "pc-1.1")]
    {
        let vm = json!({"name": "cds", "memory": "64M", "cdrom": first, "cdrom2": second,
            "hardware": {"machine": machine}});
        site.bell(&apply(site, &vm)?).await?;
        let shown = site.bell("vm show cds").await?;
        ensure!(shown["cdrom_image"] == first && shown["second_cdrom_image"] == second, "{shown}");
    }
    site.refused("vm set cds --update-firmware", "keeps no firmware").await.map(drop)
}

async fn keeps_sector_size(site: &Site) -> Result<()> {
    site.bell("vm create a --memory 64M --disk size=4M --disk size=4M,name=data,sector-size=4096")
        .await?;
    for (detach, attach, is_large) in [
        ("vm delete a --yes", "vm create b --memory 64M --disk size=4M --disk name=data", true),
        ("vm disk remove b data", "vm disk add b name=data", true),
        ("vm disk remove b data", "vm disk add b name=data,sector-size=512", false),
        ("vm disk remove b data", "vm disk add b name=data", false),
    ] {
        site.bell(detach).await?;
        site.bell(attach).await?;
        let disk = site.bell("vm show b").await?["spec"]["disks"][1].take();
        ensure!((disk["sector_bytes"] == 4096) == is_large, "{attach}: {disk}");
    }
    Ok(())
}

async fn suits_a_pool(site: &Site) -> Result<()> {
    site.cluster.wait_for_web().await?;
    site.bell("pool create dev").await?;
    let user = crate::pools::log_in(&site.cluster).await?;
    let line = "vm create own --os windows --hyperv=off --tpm=off --memory 128M --disk size=4M --max-vcpus 2";
    let spec = crate::pools::run(&user, line).await?["vm"]["spec"].take();
    ensure!(spec["max_vcpus"] == 2 && spec["hardware"]["tpm"] == false, "{spec}");
    Ok(())
}
