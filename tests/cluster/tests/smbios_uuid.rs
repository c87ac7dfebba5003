//! The setting `smbios_uuid`, from the command line and the API to the SMBIOS table in the guest's memory.

use std::fs;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Site};
use bellwether_cluster_tests::rest::Rest;
use bellwether_cluster_tests::{Options, process, wait_for};
use bellwether_pki::IdentityFiles;
use bellwether_statefile::{AlignedBuf, CHUNK_SIZE, Expect, Known, StateFile, StateKey};
use bellwether_types::StateFileRef;
use serde_json::{Value, json};

const FIRST: &str = "00112233-4455-6677-8899-aabbccddeeff";
const SECOND: &str = "4c4c4544-0042-3510-8054-b4c04f4d3732";
/// Where a directly booted guest scans for the tables.
const SMBIOS_START: u64 = 0xf_0000;
/// How the structure of type 1 begins. The UUID follows.
const SYSTEM_HEAD: [u8; 8] = [1, 27, 0, 1, 1, 2, 0, 3];

async fn create(site: &Site, options: &str) -> Result<Value> {
    let kernel = site.cluster.guest("any")?.kernel;
    let hardware = format!("--memory 32M --no-nic --disk size=1M --kernel {}", kernel.display());
    site.bell(&format!("vm create web {hardware} {options}")).await
}

async fn setting(site: &Site, vm: &str) -> Result<Option<String>> {
    let spec = site.cluster.admin().vm(vm).await?.spec.unwrap_or_default();
    Ok(spec.settings.get("smbios_uuid").cloned())
}

/// The saved VM's memory, from the SMBIOS tables to the end of their chunk.
async fn saved_tables(site: &Site) -> Result<Vec<u8>> {
    let vm = site.cluster.admin().vm("web").await?;
    let saved = StateFileRef::try_from(vm.state_file.context("it is not saved")?)?;
    let identity = IdentityFiles::load(&site.cluster.nodes()[0].controller_dir())?;
    let key = StateKey::new(*identity.ca().context("no CA")?.state_key());
    let expect =
        Expect { vm_id: vm.id.parse()?, epoch: saved.epoch, generation: None, hash: saved.hash };
    let file = StateFile::open_knowing(saved.path.as_ref(), &expect, Some(&key), Known::default())?;
    let mut chunk = AlignedBuf::new(CHUNK_SIZE as usize);
    file.read_group(SMBIOS_START / CHUNK_SIZE, 1, &mut chunk).map_err(|it| it.error)?;
    Ok(chunk.as_slice()[(SMBIOS_START % CHUNK_SIZE) as usize..].to_vec())
}

/// The UUID in the memory of the running VM, decoded as `dmidecode` does it.
async fn seen_by_guest(site: &Site) -> Result<String> {
    site.bell("vm save web").await?;
    let memory = saved_tables(site).await?;
    site.bell("vm restore web").await?;
    let system = memory.windows(24).find(|it| it[..8] == SYSTEM_HEAD).context("no table")?;
    let mut bytes = system[8..].to_vec();
    for little_endian in [0..4, 4..6, 6..8] {
        bytes[little_endian].reverse();
    }
    let parts = [0..4, 4..6, 6..8, 8..10, 10..16];
    Ok(parts.map(|part| bellwether_types::hex::encode(&bytes[part])).join("-"))
}

/// Kills the agent and the VMM on the VM's node, and waits until the VM runs on another node.
async fn fail_over(site: &mut Site) -> Result<()> {
    let cluster = &mut site.cluster;
    let home = cluster.home_of("web").await?;
    let mut victims = process::processes_of(cluster.node(home).dir());
    victims.retain(|found| found.program != "bellwether-controller");
    victims.iter().for_each(process::freeze);
    victims.iter().for_each(process::kill);
    wait_for("the failover", SOON, async || {
        Ok((cluster.home_of("web").await? != home).then_some(()))
    })
    .await?;
    cluster.admin().settled("web", &["running"], SOON).await?;
    cluster.ensure_running()?;
    cluster.wait_whole().await
}

/// Backs a new PC up, deletes it and restores it. Returns its old ID, and what the restore printed.
async fn restore_deleted_pc(site: &Site, name: &str, options: &str) -> Result<(String, String)> {
    let hardware = "--machine pc-1 --memory 32M --no-nic --disk size=1M";
    site.bell(&format!("vm create {name} {hardware} {options}")).await?;
    let id = site.cluster.admin().vm(name).await?.id;
    site.back_up(name).await?;
    site.bell(&format!("vm delete {name} --delete-disks --yes")).await?;
    let answer = site.spawn(&format!("backup restore {name} --latest")).answer().await?;
    ensure!(answer.code == 0, "{answer:?}");
    Ok((id, answer.out + &answer.err))
}

#[tokio::test]
async fn the_guest_sees_its_smbios_uuid_until_it_is_stopped() -> Result<()> {
    let mut site = Site::without_repository(Options::patient(2)).await?;
    create(&site, &format!("--smbios-uuid {} --start", FIRST.to_uppercase())).await?;
    ensure!(seen_by_guest(&site).await? == FIRST);
    site.bell("vm checkpoint create web --name first").await?;

    site.bell(&format!("vm set web --smbios-uuid {SECOND}")).await?;
    let shown = site.spawn("vm show web").answer().await?.out;
    ensure!(shown.contains(FIRST) && shown.contains(&format!("SMBIOS UUID {SECOND}")), "{shown}");
    site.bell("vm migrate web").await?;
    ensure!(seen_by_guest(&site).await? == FIRST, "a migration applies no pending change");
    fail_over(&mut site).await?;
    ensure!(seen_by_guest(&site).await? == FIRST, "a failover boots with the same UUID");
    site.bell("vm reboot web --stop --yes").await?;
    ensure!(seen_by_guest(&site).await? == SECOND);

    site.bell("vm checkpoint restore web first --stop --yes").await?;
    ensure!(setting(&site, "web").await?.as_deref() == Some(FIRST));
    ensure!(seen_by_guest(&site).await? == FIRST);

    site.bell("vm set web --smbios-uuid default").await?;
    site.bell("vm reboot web --stop --yes").await?;
    ensure!(seen_by_guest(&site).await? == site.cluster.admin().vm("web").await?.id);
    site.cluster.finish()
}

#[tokio::test]
async fn only_the_same_vm_keeps_its_smbios_uuid() -> Result<()> {
    let site = Site::start(Options::patient(1)).await?;
    create(&site, &format!("--smbios-uuid {FIRST}")).await?;
    site.back_up("web").await?;
    site.bell("vm clone web twin").await?;
    site.bell("backup restore web --latest --as copy").await?;
    ensure!(setting(&site, "twin").await?.is_none() && setting(&site, "copy").await?.is_none());
    site.bell("vm set web --name old").await?;
    site.bell("backup restore web --latest --no-nics").await?;
    ensure!(setting(&site, "web").await?.is_none(), "two VMs have one UUID");
    site.bell("vm delete web --delete-disks --yes").await?;
    site.bell("vm set old --name web").await?;
    site.bell("vm delete web --delete-disks --yes").await?;
    site.bell("backup restore web --latest --no-nics").await?;
    ensure!(setting(&site, "web").await?.as_deref() == Some(FIRST));

    let (old_id, printed) = restore_deleted_pc(&site, "pc", "").await?;
    ensure!(printed.contains(&format!("bell vm set pc --smbios-uuid {old_id}")), "{printed}");
    let (_, printed) =
        restore_deleted_pc(&site, "fixed", &format!("--smbios-uuid {SECOND}")).await?;
    ensure!(!printed.contains("SMBIOS UUID"), "{printed}");

    for (uuid, cause) in [
        ("0011", "is not a uuid; write it like"),
        ("00000000-0000-0000-0000-000000000000", "give another"),
        ("ffffffff-ffff-ffff-ffff-ffffffffffff", "all zeros or all ones"),
    ] {
        site.refused(&format!("vm set web --smbios-uuid {uuid}"), cause).await?;
    }
    site.finish().await
}

#[tokio::test]
async fn files_and_definitions_set_the_smbios_uuid() -> Result<()> {
    let site = Site::without_repository(Options::patient(1)).await?;
    let rest = Rest::new(&site.cluster, 1)?.with_token(&site.cluster.token("a", "admin").await?);
    let settings = json!({ "smbios_uuid": FIRST, "cpu_limit": "150%", "pre_copy": "never" });
    let disks = json!([{ "size_mib": 1 }]);
    let mut definition =
        json!({ "name": "web", "memory_mib": 64, "disks": disks, "settings": settings });
    for expected in [FIRST, r#""changes":[]"#] {
        let body = json!({ "definition": definition });
        let reply = rest.post("/api/v1/definitions/apply", body).await?;
        ensure!(reply.status == 200 && reply.text.contains(expected), "{}", reply.text);
    }
    ensure!(site.cluster.admin().vm("web").await?.cpu_limit_percent == 150);
    definition["settings"] = json!({ "colour": "red" });
    let reply = rest.post("/api/v1/definitions/apply", json!({ "definition": definition })).await?;
    ensure!(reply.status == 400 && reply.text.contains("no setting `colour`"), "{}", reply.text);

    let file = site.cluster.root().join("site.toml");
    let entry = "[[vms]]\nname = 'web'\nmemory = 64\ndisks = [{ size = 1 }]";
    fs::write(&file, format!("{entry}\nsmbios_uuid = '{SECOND}'"))?;
    site.bell(&format!("apply -f {} --yes", file.display())).await?;
    ensure!(setting(&site, "web").await?.as_deref() == Some(SECOND));
    ensure!(site.cluster.admin().vm("web").await?.cpu_limit_percent == 0);
    site.cluster.finish()
}

#[tokio::test]
async fn the_smbios_uuid_needs_cluster_version_4() -> Result<()> {
    let options = Options { max_cluster_version: Some(3), ..Options::patient(1) };
    let site = Site::without_repository(options).await?;
    create(&site, "").await?;
    site.refused(&format!("vm set web --smbios-uuid {FIRST}"), "cluster version 4").await?;
    let rest = Rest::new(&site.cluster, 1)?.with_token(&site.cluster.token("a", "admin").await?);
    let definition = json!({ "name": "web", "settings": { "smbios_uuid": FIRST } });
    let reply = rest.post("/api/v1/definitions/apply", json!({ "definition": definition })).await?;
    ensure!(reply.text.contains("cluster version 4"), "{}", reply.text);
    let definition = json!({ "name": "web", "machine": "pc-1" });
    let reply = rest.post("/api/v1/definitions/apply", json!({ "definition": definition })).await?;
    ensure!(reply.text.contains("machine needs cluster version 4"), "{}", reply.text);
    let reply = rest.post("/api/v1/definitions/plan", json!({ "vm": "web" })).await?;
    ensure!(reply.status == 200 && !reply.text.contains("smbios_uuid"), "{}", reply.text);
    let current = serde_json::from_str::<Value>(&reply.text)?["current"].take();
    let reply = rest.post("/api/v1/definitions/apply", json!({ "definition": current })).await?;
    ensure!(reply.text.contains(r#""changes":[]"#), "{}", reply.text);
    site.cluster.finish()
}

#[tokio::test]
async fn a_shared_smbios_uuid_gets_a_note() -> Result<()> {
    let site = Site::without_repository(Options::patient(1)).await?;
    create(&site, &format!("--smbios-uuid {FIRST}")).await?;
    let line = format!("vm create twin --memory 32M --no-nic --disk size=1M --smbios-uuid {FIRST}");
    let answer = site.spawn(&line).answer().await?;
    let printed = answer.out + &answer.err;
    ensure!(printed.contains("VM web has the same SMBIOS UUID"), "{printed}");
    let twin_id = site.cluster.admin().vm("twin").await?.id;
    site.bell("vm set twin --smbios-uuid default").await?;
    let answer = site.spawn(&format!("vm set web --smbios-uuid {twin_id}")).answer().await?;
    let printed = answer.out + &answer.err;
    ensure!(printed.contains("VM twin has the same SMBIOS UUID"), "{printed}");
    site.cluster.finish()
}

#[tokio::test]
async fn a_clone_does_not_miss_a_pending_smbios_uuid() -> Result<()> {
    let site = Site::without_repository(Options::patient(1)).await?;
    create(&site, "--start").await?;
    site.bell(&format!("vm set web --smbios-uuid {FIRST} --memory 64M")).await?;
    let answer = site.spawn("vm clone web twin").answer().await?;
    let printed = answer.out + &answer.err;
    ensure!(printed.contains("lacks the pending changes: 64 MiB of memory"), "{printed}");
    ensure!(!printed.contains("SMBIOS UUID"), "{printed}");
    site.cluster.finish()
}

#[tokio::test]
async fn the_notes_of_a_plan_have_ignored_settings_and_no_replaced_changes() -> Result<()> {
    let site = Site::without_repository(Options::patient(1)).await?;
    create(&site, "--start").await?;
    site.bell(&format!("vm set web --smbios-uuid {FIRST} --memory 64M")).await?;
    let rest = Rest::new(&site.cluster, 1)?.with_token(&site.cluster.token("a", "admin").await?);
    let settings = json!({ "smbios_uuid": SECOND, "clock_offset_minutes": "60" });
    let request = json!({ "definition": { "name": "web", "settings": settings } });
    let plan = rest.post("/api/v1/definitions/plan", request).await?;
    let expected = json!([
        "waits for the VM's next stop: 64 MiB of memory",
        "ignoring `clock_offset_minutes`, which only a new VM takes",
    ]);
    ensure!(plan.json["notes"] == expected, "{}", plan.text);
    site.cluster.finish()
}
