//! Pools: their quotas, and what their users see and may use.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::bell::Bell;
use bellwether_cluster_tests::rest::{Reply, Rest};
use bellwether_cluster_tests::{Cluster, Options, wait_for};
use bellwether_proto::v1;
use bellwether_proto::v1::admin_client::AdminClient;
use bellwether_proto::v1::users_client::UsersClient;
use futures::future::try_join_all;
use serde_json::{Value, json};

use crate::start_in_process;

const SOON: Duration = Duration::from_secs(60);
const NOT_FOUND: i32 = 3;
const CONFLICT: i32 = 4;
const FORBIDDEN: i32 = 7;

pub async fn run(bell: &Bell, line: &str) -> Result<Value> {
    bell.json(&Vec::from_iter(line.split(' '))).await
}

async fn refused(bell: &Bell, line: &str, code: i32, cause: &str) -> Result<()> {
    bell.refused(&Vec::from_iter(line.split(' ')), code, &[cause]).await.map(drop)
}

/// A token with a role on the pool `dev`.
async fn token(cluster: &Cluster, role: &str) -> Result<String> {
    let (name, role, pool) = (format!("dev-{role}"), role.into(), "dev".into());
    let request = v1::CreateTokenRequest { name, role, pool, ..Default::default() };
    let create = |channel| {
        let request = request.clone();
        async move { UsersClient::new(channel).create_token(request).await }
    };
    Ok(cluster.admin().ask_over(create).await?.token)
}

fn names(page: &Reply) -> Vec<&str> {
    let vms = page.json["vms"].as_array().into_iter().flatten();
    vms.filter_map(|vm| vm["spec"]["name"].as_str()).collect()
}

#[tokio::test]
async fn in_process_a_pools_user_sees_only_the_pool_and_uses_only_its_networks() -> Result<()> {
    // Without agents, nothing checks that files and bridges exist.
    let cluster = start_in_process(1).await?;
    let admin = cluster.bell();
    let create = "vm create --memory 64M --kernel /k --nic network=lan";
    for line in [
        "network create lan --kind bridge --bridge br0",
        "network create dmz --kind bridge --bridge br1",
        "pool create dev --vms 3 --memory 256M --network lan",
        "pool create other",
        &format!("{create} web --pool dev --tag tier=Front --oem-string hunter2"),
        &format!("{create} payroll --pool other --tag tier=front"),
    ] {
        run(admin, line).await?;
    }
    let rest = Rest::new(&cluster, 1)?;
    let operator = rest.with_token(&token(&cluster, "operator").await?);
    let viewer = rest.with_token(&token(&cluster, "viewer").await?);

    let lines = ["a", "b", "c", "d"].map(|name| format!("{create} vm-{name} --pool dev"));
    let words = lines.each_ref().map(|line| Vec::from_iter(line.split(' ')));
    let answers = try_join_all(words.iter().map(|words| admin.run(words))).await?;
    let over = answers.iter().filter(|it| it.code == CONFLICT && it.err.contains("quota"));
    ensure!(over.count() == 2, "{answers:?}");
    ensure!(run(admin, "pool show dev").await?["used"]["vms"] == 3);
    refused(admin, "pool add dev payroll", CONFLICT, "quota").await?;

    pages(&viewer).await?;
    hidden(admin, &viewer).await?;
    changes(&operator).await?;
    ensure!(operator.get("/api/v1/vms/web").await?.text.contains("hunter2"));
    ensure!(!viewer.get("/api/v1/vms/web").await?.text.contains("hunter2"));

    run(admin, "pool remove dev web").await?;
    ensure!(viewer.get("/api/v1/vms/web").await?.status == 404);
    refused(admin, "pool delete dev --yes", CONFLICT, "it has VMs").await?;
    cluster.finish()
}

async fn pages(viewer: &Rest) -> Result<()> {
    let first = viewer.get("/api/v1/vms?page_size=2").await?;
    ensure!(first.json["total"] == 3 && names(&first).len() == 2, "{first:?}");
    let token = first.json["next_page_token"].as_str().context("no token")?;
    let last = viewer.get(&format!("/api/v1/vms?page_size=2&page_token={token}")).await?;
    ensure!(names(&last) == ["web"] && last.json["next_page_token"] == "", "{last:?}");
    let found = viewer.get("/api/v1/vms?search=FRONT&pool=dev&state=stopped").await?;
    ensure!(names(&found) == ["web"] && found.json["total"] == 1, "{found:?}");
    ensure!(viewer.get("/api/v1/vms?search=payroll").await?.json["total"] == 0);
    ensure!(viewer.get("/api/v1/vms?pool=other").await?.status == 404);
    Ok(())
}

async fn hidden(admin: &Bell, viewer: &Rest) -> Result<()> {
    for path in [
        "all-vms",
        "events",
        "tasks?all=true",
        "networks",
        "pools",
        "overview",
        "incidents",
        "load/vms",
        "load/vms?vms=payroll",
    ] {
        let reply = viewer.get(&format!("/api/v1/{path}")).await?;
        let leaks = ["payroll", "dmz", "\"other\""].iter().any(|it| reply.text.contains(it));
        ensure!(reply.status == 200 && !leaks, "{path}: {reply:?}");
    }
    ensure!(viewer.get("/api/v1/events").await?.text.contains("VM web was created"));
    ensure!(viewer.get("/api/v1/load/vms?vms=web").await?.json["items"][0]["vm"] == "web");
    ensure!(viewer.get("/api/v1/vms/web/history").await?.status == 200);
    ensure!(viewer.get("/api/v1/vms/payroll/history").await?.status == 404);
    let hidden = viewer.get("/api/v1/vms/payroll").await?;
    run(admin, "vm set payroll --name salaries").await?;
    let missing = viewer.get("/api/v1/vms/payroll").await?;
    ensure!(hidden.status == 404 && hidden.text == missing.text, "{hidden:?} {missing:?}");

    // Give a VM of the pool the name of an earlier VM. The viewer must not see that earlier VM's events.
    run(admin, "vm set web --name payroll").await?;
    let events = viewer.get("/api/v1/events").await?.text;
    ensure!(events.contains("renamed to payroll") && !events.contains("VM payroll was created"));
    run(admin, "vm set payroll --name web").await.map(drop)
}

async fn changes(operator: &Rest) -> Result<()> {
    let nic = |nic: Value| json!({ "hardware": { "add_nics": [nic] } });
    for (change, status) in [
        (nic(json!({ "network": "lan" })), 200),
        (nic(json!({ "network": "dmz" })), 404),
        (nic(json!({ "bridge": "br1" })), 403),
        (json!({ "hardware": { "add_disks": [{ "path": "/srv/a.raw", "format": "raw" }] } }), 403),
        (json!({ "hardware": { "kernel": "/k2" } }), 403),
        (json!({ "hardware": { "arbiter": "lease" } }), 403),
        (json!({ "hardware": { "memory_mib": 128 } }), 200),
        (json!({ "changes": { "priority": 9 } }), 403),
        (json!({ "changes": { "start_after": { "vms": ["salaries"] } } }), 404),
    ] {
        let reply = operator.send("PATCH", "/api/v1/vms/web", Some(change.clone())).await?;
        ensure!(reply.status == status, "{change}: {reply:?}");
    }
    let more = json!({ "hardware": { "memory_mib": 130 } });
    let reply = operator.send("PATCH", "/api/v1/vms/web", Some(more)).await?;
    ensure!(reply.text.contains("quota of pool dev for memory"), "{reply:?}");
    let networks = &operator.get("/api/v1/vms/web").await?.json["networks"];
    ensure!(networks[1]["network"] == "lan", "{networks}");
    Ok(())
}

/// `bell` for an operator of the pool `dev`.
pub async fn log_in(cluster: &Cluster) -> Result<Bell> {
    let bell = Bell::new(&cluster.binaries().bell, &cluster.root().join("dev/contexts.toml"));
    let file = cluster.root().join("token");
    fs::write(&file, token(cluster, "operator").await?)?;
    let (url, ca) = (cluster.nodes()[0].web_url(), cluster.ca_file());
    run(&bell, &format!("login {url} --ca {} --token-file {}", ca.display(), file.display()))
        .await?;
    Ok(bell)
}

#[tokio::test]
async fn a_pools_operator_runs_a_vm_from_an_image_within_the_quota() -> Result<()> {
    let cluster = Cluster::start(Options::patient(1)).await?;
    let admin = cluster.bell();
    cluster.wait_for_web().await?;
    wait_for("the node to check the storage", SOON, async || {
        let storage = run(admin, "storage show default").await?;
        Ok(storage["checks"].get(0).map(drop))
    })
    .await?;
    cluster.boot_image("guest").await?;
    cluster.boot_image("licensed").await?;
    let kernel = import_kernel(&cluster).await?;
    run(admin, "pool create dev --disk 100M --image guest,kernel").await?;
    run(admin, "disk create theirs --size 1M").await?;
    let user = &log_in(&cluster).await?;

    // The emulated KVM cannot boot the image's firmware.
    let boot = if cluster.is_emulated() { format!(" --kernel {kernel}") } else { String::new() };
    let create = format!("vm create web --memory 64M{boot} --no-cloud-init --image");
    refused(user, &format!("{create} licensed"), NOT_FOUND, "no image").await?;
    refused(user, &format!("{create} guest --disk-size 101M"), CONFLICT, "quota").await?;
    let created = run(user, &format!("{create} guest --disk-size 32M --start")).await?;
    ensure!(created["vm"]["pool"] == "dev" && created["task"]["outcome"] == "done", "{created}");
    for line in ["vm list", "vm show web", "task list --all", "disk list", "image list"] {
        let shown = run(user, line).await?.to_string();
        let leaks = ["node1", "theirs", "licensed"].iter().any(|it| shown.contains(it));
        ensure!(shown.len() > 2 && !leaks, "{line}: {shown}");
    }
    user.text(&["vm", "log", "web"]).await?;
    run(user, "vm disk resize web web-0 40M").await?;
    refused(user, "vm checkpoint create web", CONFLICT, "quota").await?;
    run(user, "vm stop web --yes").await?;
    refused(user, "vm start web --on node1", FORBIDDEN, "vm.migrate").await?;

    run(user, "vm clone web copy").await?;
    refused(user, "vm checkpoint create web", CONFLICT, "quota").await?;
    refused(user, "disk resize copy-0 --size 61M", CONFLICT, "quota").await?;
    resize_by_another_spelling(&cluster, &created["vm"]).await?;
    refused(user, "disk delete theirs --yes", NOT_FOUND, "no disk").await?;
    refused(user, "image delete guest --yes", FORBIDDEN, "volume.manage").await?;
    run(user, "vm disk add web size=20M").await?;
    refused(user, "disk create more --size 1M", CONFLICT, "quota").await?;
    ensure!(run(user, "pool show dev").await?["used"]["disk_bytes"] == 100 << 20);

    run(user, "vm delete web copy --delete-disks --yes").await?;
    run(admin, "pool delete dev --yes").await?;
    refused(user, "vm list", FORBIDDEN, "").await?;
    cluster.finish()
}

/// Imports the test guest as the image `kernel`, and returns its path. A pool's user may boot a kernel only if it is
/// one of the pool's images.
async fn import_kernel(cluster: &Cluster) -> Result<String> {
    let mut elf = fs::read(&cluster.binaries().guest)?;
    // An image consists of whole sectors.
    elf.resize(elf.len().next_multiple_of(512), 0);
    let file = cluster.root().join("kernel.raw");
    fs::write(&file, elf)?;
    let import = format!("image import {} --name kernel --format raw", file.display());
    let image = run(cluster.bell(), &import).await?;
    Ok(image["path"].as_str().context("the image has no path")?.to_owned())
}

/// Checks that the quota also applies when a disk's path is spelled with a doubled slash.
async fn resize_by_another_spelling(cluster: &Cluster, vm: &Value) -> Result<()> {
    let path = vm["spec"]["disks"][0]["path"].as_str().context("no disk")?.replace('/', "//");
    let disk = Some(v1::DiskSize { path, bytes: 200 << 20 });
    let request = v1::ResizeDiskRequest { vm: "web".into(), disk };
    let resize = |channel| {
        let request = request.clone();
        async move { AdminClient::new(channel).resize_disk(request).await }
    };
    let reply = format!("{:?}", cluster.admin().ask_over(resize).await);
    ensure!(reply.contains("quota of pool dev"), "{reply}");
    Ok(())
}
