//! Backups, policies and disks follow a VM, however its name changes.

use std::fs;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{Backup, Site};
use bellwether_cluster_tests::rest::Rest;
use bellwether_cluster_tests::{Cases, Options};
use serde_json::{Value, json};

#[tokio::test]
async fn backups_and_disks_follow_a_vm_and_not_its_name() -> Result<()> {
    let site = Site::start(Options::patient(1)).await?;
    let mut cases = Cases::new();
    cases.run("a name that another VM has taken", reused_name(&site)).await;
    cases.run("the names of disks", disk_names(&site)).await;
    cases.run("a user called cluster", user_called_cluster(&site)).await;
    cases.run("a failed verification", failed_verification(&site, "db")).await;
    cases.run("a lost repository", lost_repository(&site)).await;
    cases.finish()?;
    site.finish().await
}

#[tokio::test]
async fn a_failed_verification_counts_at_cluster_version_2() -> Result<()> {
    let site = Site::start(Options { max_cluster_version: Some(2), ..Options::patient(1) }).await?;
    ensure!(site.bell("cluster status").await?["cluster_version"] == 2);
    apply(&site, "db", "root").await?;
    failed_verification(&site, "db").await?;
    site.finish().await
}

async fn failed_verification(site: &Site, vm: &str) -> Result<()> {
    site.back_up(vm).await?;
    // Make the index unreadable: a symlink that points to itself cannot be listed.
    let index = site.repository().join("index");
    std::os::unix::fs::symlink("index", &index)?;
    site.refused("backup verify", "index").await?;
    fs::remove_file(&index)?;
    site.refused(&format!("protection {vm}"), "a verification of repository main failed").await?;
    site.bell(&format!("backup verify {vm}")).await?;
    ensure!(site.status(vm).await?["state"] == "not_ready");
    site.bell("backup verify").await?;
    ensure!(site.status(vm).await?["state"] == "ready");
    Ok(())
}

/// Applies a file that defines a VM, its disk, and a policy with the same name as the disk. Returns the changes.
async fn apply(site: &Site, vm: &str, disk: &str) -> Result<Value> {
    let file = site.cluster.root().join("site.toml");
    let disks = format!("disks = [{{ name = \"{disk}\", size = \"8M\" }}]");
    let policy = format!("name = \"{disk}\"\nvms = [\"{vm}\"]\nschedule = \"0 0 29 2 *\"");
    fs::write(
        &file,
        format!("[[vms]]\nname = \"{vm}\"\nmemory = 64\n{disks}\n[[backup_policies]]\n{policy}"),
    )?;
    Ok(site.bell(&format!("apply -f {} --yes", file.display())).await?["changes"].take())
}

/// The path and the name of a VM's disk.
async fn disk(site: &Site, vm: &str) -> Result<(String, String)> {
    site.cluster.admin().vm(vm).await?.managed_disks.into_iter().next().context("it has no disk")
}

async fn reused_name(site: &Site) -> Result<()> {
    apply(site, "db", "old-root").await?;
    let backup = site.back_up("db").await?;
    site.bell("vm set db --name db-old").await?;
    apply(site, "db", "new-root").await?;
    let (old, new) = (disk(site, "db-old").await?, disk(site, "db").await?);
    site.bell(&format!("backup restore {} --latest --replace", backup.text("vm_id"))).await?;
    ensure!(disk(site, "db").await? == new, "the namesake's disk was replaced");
    ensure!(disk(site, "db-old").await?.0 != old.0);
    site.refused("backup restore db --latest --replace", "no backup of vm db").await?;
    site.refused(&format!("backup restore db --id {} --replace", backup.id()), "another vm")
        .await?;
    ensure!(site.list("db").await?.is_empty());
    ensure!(site.list("db-old").await?.iter().map(Backup::id).eq([backup.id()]));
    ensure!(site.status("db-old").await?["policies"] == json!(["old-root"]));
    ensure!(site.status("db").await?["policies"] == json!(["new-root"]));

    site.bell("backup restore db-old --latest --as db --replace").await?;
    ensure!(disk(site, "db").await?.1 == "new-root" && disk(site, "db").await?.0 != new.0);
    site.back_up("db-old").await?;
    site.bell("vm set db-old --name last").await?;
    ensure!(site.bell("backup prune last --keep-last 1").await?["backups"][0]["id"] == backup.id());
    site.bell("vm delete last --yes").await?;
    ensure!(site.list("last").await?.len() == 1);
    site.bell("backup restore last --latest").await?;
    ensure!(site.status("last").await?["policies"] == json!(["old-root"]));
    ensure!(disk(site, "last").await?.1 == "old-root");
    Ok(())
}

async fn disk_names(site: &Site) -> Result<()> {
    apply(site, "a", "a-root").await?;
    site.back_up("a").await?;
    let restored = site.bell("backup restore a --latest --replace").await?;
    ensure!(apply(site, "a", "a-root").await? == json!([]), "the replaced disk was attached again");
    ensure!(restored["notes"].to_string().contains("disk delete a-root-replaced"), "{restored}");
    site.refused("disk rename a-root-replaced a-root", "already exists").await?;
    ensure!(site.bell("disk rename a-root boot").await?["used_by"] == json!(["a"]));

    // A request to delete a disk can give the disk's path as well as its name. If another disk has taken the name
    // meanwhile, that other disk must not be deleted.
    let chosen = site.bell("disk create scratch --size 1M").await?["path"].take();
    site.bell("disk rename scratch chosen").await?;
    site.bell("disk create scratch --size 1M").await?;
    let rest =
        Rest::new(&site.cluster, 1)?.with_token(&site.cluster.token("admin", "admin").await?);
    let url = format!("/api/v1/volumes/disk/scratch?path={}", chosen.as_str().context("no path")?);
    ensure!(rest.send("DELETE", &url, None).await?.status == 200);
    ensure!(rest.send("DELETE", &url, None).await?.status == 404);
    site.bell("disk delete scratch --yes").await?;

    site.bell("vm delete a --yes").await?;
    apply(site, "a", "a-root").await?;
    ensure!(site.status("a").await?["policies"] == json!(["a-root"]));
    Ok(())
}

/// The cluster's own tasks are exempt from the failover reserve. A user whose name is `cluster` must not be.
async fn user_called_cluster(site: &Site) -> Result<()> {
    site.cluster.admin().create_vm(&site.cluster.guest("spare")?.spec(), false).await?;
    site.bell("cluster set --reserve-nodes 1").await?;
    site.cluster.wait_for_web().await?;
    let (file, password) = (site.cluster.root().join("password"), "correct horse battery");
    fs::write(&file, password)?;
    site.bell(&format!("user create cluster --role operator --password-file {}", file.display()))
        .await?;
    let rest = Rest::new(&site.cluster, 1)?;
    let login =
        rest.post("/api/v1/login", json!({ "user": "cluster", "password": password })).await?;
    let user = rest.with_token(login.json["token"].as_str().context("the login failed")?);
    let start = user.post("/api/v1/vms/spare/start", json!({})).await?;
    ensure!(start.status >= 400 && start.text.contains("the loss of 1 node"), "{}", start.text);
    Ok(())
}

async fn lost_repository(site: &Site) -> Result<()> {
    let health =
        async || Ok::<_, anyhow::Error>(site.bell("backup repo list").await?[0]["health"].take());
    let backup = site.back_up("db").await?;
    ensure!(health().await? == "ok" && site.status("db").await?["state"] == "ready");
    let away = site.cluster.root().join("away");
    fs::rename(site.repository(), &away)?;
    site.refused("protection db", "is unreachable").await?;
    site.refused("backup verify", "repository").await?;
    ensure!(health().await? == "unreachable" && site.status("db").await?["state"] == "not_ready");

    fs::rename(&away, site.repository())?;
    let manifest = site.repository().join("backups").join(backup.id());
    fs::remove_file(&manifest)?;
    site.bell("backup verify").await?;
    ensure!(health().await? == "ok" && site.status("db").await?["state"] == "not_ready");
    site.back_up("db").await?;
    ensure!(site.status("db").await?["state"] == "ready");

    // Damage the manifest, so that the VM has no readable backup.
    fs::write(&manifest, [7; 200])?;
    site.refused("backup verify spare", "cannot be restored").await?;
    Ok(())
}
