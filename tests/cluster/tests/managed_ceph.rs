//! Managed Ceph with real daemons on loop devices. Processes that lock and write files stand for the VMs.

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::Cases;
use bellwether_cluster_tests::ceph_hosts::{CEPH, DISK, Hosts, SETUP, STORAGE, eventually, now_ms};
use serde_json::Value;

#[tokio::test]
async fn with_servers_three_hosts_survive_each_fault() -> Result<()> {
    let (hosts, mut cases) = (Hosts::boot("")?, Cases::new());
    hosts.form().await?;
    cases.run("a cut of the management network", keeps_its_locks(&hosts)).await;
    cases.run("a stall of Ceph", evicts_nobody_in_a_stall(&hosts)).await;
    cases.run("a cut of the storage network", goes_on_without_daemons(&hosts)).await;
    for host in 1..=3 {
        cases.run("a power cut", fails_over(&hosts, host, ["off", "boot"])).await;
    }
    cases.run("a freeze", fails_over(&hosts, 2, ["freeze", "thaw"])).await;
    cases.run("a power cut of all hosts", starts_cold(&hosts)).await;
    cases.run("a rolling reboot", reboots_in_turn(&hosts)).await;
    cases.finish()?;
    hosts.finish()
}

#[tokio::test]
async fn with_servers_two_hosts_and_a_witness_change_their_disks() -> Result<()> {
    let (hosts, mut cases) = (Hosts::boot("")?, Cases::new());
    grows(&hosts).await?;
    cases.run("sparse copies", async { copies_only_the_data(&hosts) }).await;
    cases.run("a power cut", fails_over(&hosts, 2, ["off", "boot"])).await;
    cases.run("a dead disk", replaces_a_disk(&hosts)).await;
    cases.run("a full storage", reports_full(&hosts)).await;
    cases.run("the removal of a host", removes_a_host(&hosts)).await;
    cases.finish()?;
    hosts.finish()
}

fn has(value: &Value, text: &str) -> bool {
    value.to_string().contains(text)
}

async fn starts(hosts: &Hosts, host: usize, journal: &str) -> Result<u64> {
    let since_ms = now_ms();
    hosts.write(host, journal)?;
    Ok(hosts.written(host, journal, since_ms).await? - since_ms)
}

async fn is_unknown(hosts: &Hosts, host: usize) -> Result<()> {
    eventually("the node to be unknown", || {
        ensure!(hosts.bell(&format!("node show n{host}"))?["phase"] == "unknown");
        Ok(())
    })
    .await
}

async fn grows(hosts: &Hosts) -> Result<()> {
    let setup = format!("{SETUP} {DISK}");
    hosts.on(1, "mkfs.ext4 -q /dev/sdb && mount /dev/sdb /mnt")?;
    hosts.refuses(1, &format!("{setup} --erase /dev/sdb"), "is in use")?;
    hosts.on(1, "umount /mnt")?;
    hosts.refuses(1, &setup, "holds data (ext4)")?;
    hosts.refuses(1, &format!("{setup} --erase /dev/sdc"), "names no --ceph-disk")?;
    hosts.on(1, &format!("{setup} --erase /dev/sdb && echo kept >{STORAGE}/mark"))?;
    hosts.on(1, &format!("{setup} --erase /dev/sdb"))?;
    hosts.status("one copy", |it| it["health"] == "healthy" && has(it, "loses all data")).await?;
    hosts.join(2, DISK)?;
    hosts.status("two copies", |it| has(it, "I/O stops while one is down")).await?;
    hosts.join(3, "--witness")?;
    hosts.whole(2).await?;
    ensure!(hosts.on(2, &format!("cat {STORAGE}/mark"))? == "kept");
    ensure!(hosts.bell("protection")?["ceph"]["copies"] == 2);
    ensure!(hosts.bell("node show n3")?["memory_mib"] == 0);
    let total_mib: u64 =
        hosts.on(2, "awk '/MemTotal/ { print int($2 / 1024) }' /proc/meminfo")?.parse()?;
    ensure!(
        hosts.bell("node show n2")?["memory_mib"].as_u64().context("no memory")? + 3072 < total_mib
    );
    hosts.refuses(1, "bell storage ceph add-disk n3 /dev/sdb", "is a witness")
}

/// Reading a TiB would exceed the time limit of a command, and reserving space for it would fail.
fn copies_only_the_data(hosts: &Hosts) -> Result<()> {
    let disk_of = |vm| {
        anyhow::Ok(hosts.bell(&format!("vm show {vm}"))?["spec"]["disks"][0]["path"].to_string())
    };
    hosts.bell("vm create big --memory 64M --disk size=1T")?;
    // The write is not flushed, and is made on another host than the copy.
    hosts.on(2, &format!("printf far | dd of={} bs=1 seek=900G conv=notrunc", disk_of("big")?))?;
    hosts.bell("vm clone big twin")?;
    hosts.on(1, "mkdir /srv/bw/cephfs/backups && bell backup key generate /srv/key")?;
    hosts.bell("backup repo add local --path /srv/bw/cephfs/backups --key-file /srv/key")?;
    hosts.bell("backup create big")?;
    hosts.bell("backup restore big --latest --as restored")?;
    for vm in ["twin", "restored"] {
        ensure!(
            hosts.on(2, &format!("dd if={} bs=1 skip=900G count=3", disk_of(vm)?))? == "far",
            "{vm}"
        );
    }
    Ok(())
}

async fn keeps_its_locks(hosts: &Hosts) -> Result<()> {
    starts(hosts, 3, "stays").await?;
    hosts.act("cut management", 3)?;
    is_unknown(hosts, 3).await?;
    hosts.written(3, "stays", now_ms() + 15_000).await?;
    hosts.act("heal management", 3)?;
    ensure!(hosts.evictions()? == 0);
    hosts.whole(3).await
}

async fn evicts_nobody_in_a_stall(hosts: &Hosts) -> Result<()> {
    let signal = |name| {
        (1..=3).try_for_each(|it| {
            hosts.on(it, &format!("kill -{name} $(pidof ceph-mon ceph-osd ceph-mds)")).map(drop)
        })
    };
    signal("STOP")?;
    hosts.act("cut management", 3)?;
    is_unknown(hosts, 3).await?;
    hosts.status("the outage to be reported", |it| it["health"] == "unavailable").await?;
    signal("CONT")?;
    hosts.written(3, "stays", now_ms() + 10_000).await?;
    hosts.act("heal management", 3)?;
    hosts.whole(3).await?;
    ensure!(hosts.evictions()? == 0);
    Ok(())
}

async fn goes_on_without_daemons(hosts: &Hosts) -> Result<()> {
    hosts.act("cut storage", 2)?;
    hosts.status("the disk to be down", |it| has(it, "on n2 is down")).await?;
    hosts.written(3, "stays", now_ms()).await?;
    ensure!(hosts.evictions()? == 0);
    hosts.act("heal storage", 2)?;
    hosts.whole(3).await
}

async fn fails_over(hosts: &Hosts, host: usize, [lose, restore]: [&str; 2]) -> Result<()> {
    let (journal, successor) = (format!("{lose}{host}"), if host == 1 { 2 } else { 1 });
    let evictions = hosts.evictions()?;
    starts(hosts, host, &journal).await?;
    hosts.act(lose, host)?;
    let taken_over = starts(hosts, successor, &journal).await;
    hosts.act(restore, host)?;
    taken_over?;
    hosts.status("the host to be back", |it| it["tolerates_host_loss"] == true).await?;
    ensure!(hosts.evictions()? == evictions + 1, "the cluster did not evict exactly this host");
    hosts.written(successor, &journal, now_ms()).await?;
    // The host can lock the file again.
    hosts.on(successor, "kill $(pidof bellwether-lock-writer)")?;
    starts(hosts, host, &journal).await?;
    hosts.on(host, "kill $(pidof bellwether-lock-writer)").map(drop)
}

async fn starts_cold(hosts: &Hosts) -> Result<()> {
    starts(hosts, 2, "cold").await?;
    for verb in ["freeze", "off", "boot"] {
        // Another order gives the devices other names.
        [3, 1, 2].into_iter().try_for_each(|host| hosts.act(verb, host))?;
    }
    eventually("the mount", || hosts.on(3, &format!("test -d {STORAGE}"))).await?;
    hosts.whole(3).await?;
    starts(hosts, 3, "cold").await.map(drop)
}

async fn reboots_in_turn(hosts: &Hosts) -> Result<()> {
    hosts.bell("cluster maintain --reboot --yes --no-wait")?;
    for _ in 1..=3 {
        let asks = || {
            (1..=3).find(|it| std::fs::remove_file(hosts.dir.join(format!("{it}/reboot"))).is_ok())
        };
        let host = eventually("a host to reboot", || asks().context("none asks")).await?;
        let health = hosts.on(host, &format!("{CEPH} health detail"))?;
        ensure!(
            !["_DOWN", "PG_"].iter().any(|it| health.contains(it)),
            "host {host} reboots too early: {health}"
        );
        hosts.act("off", host)?;
        hosts.act("boot", host)?;
    }
    eventually("the maintenance to end", || {
        let nodes = hosts.bell("node list")?;
        ensure!(
            nodes.as_array().is_some_and(|all| all.iter().all(|it| it["phase"] == "online")),
            "{nodes}"
        );
        hosts.on(1, &format!("! {CEPH} osd dump | grep noout"))
    })
    .await?;
    hosts.whole(3).await?;
    starts(hosts, 1, "cold").await.map(drop)
}

async fn replaces_a_disk(hosts: &Hosts) -> Result<()> {
    starts(hosts, 1, "disk").await?;
    hosts.act("break sdb", 1)?;
    hosts.status("the disk to be down", |it| has(it, "osd.0 on n1 is down")).await?;
    hosts.refuses(1, "bell storage ceph remove-disk n1 osd.0", "would fall from 2 to 1")?;
    hosts.bell("storage ceph replace-disk n1 osd.0 --with /dev/sdc")?;
    hosts.whole(2).await?;
    ensure!(!has(&hosts.bell("storage ceph disks")?, "osd.0"));
    hosts.written(1, "disk", now_ms()).await?;
    hosts.on(1, "kill $(pidof bellwether-lock-writer)").map(drop)
}

async fn reports_full(hosts: &Hosts) -> Result<()> {
    let evictions = hosts.evictions()?;
    let limit = |ratio| {
        hosts.on(1, &format!("for it in nearfull backfillfull full; do {CEPH} osd set-$it-ratio {ratio} || exit; done"))
    };
    limit(0.001)?;
    hosts.status("Ceph to be full", |it| it["health"] == "full").await?;
    limit(0.95)?;
    hosts.whole(2).await?;
    ensure!(hosts.evictions()? == evictions && has(&hosts.bell("event list")?, "Ceph is full"));
    Ok(())
}

async fn removes_a_host(hosts: &Hosts) -> Result<()> {
    hosts.bell("node drain n2")?;
    hosts.refuses(1, "bell node remove n2", "it runs Ceph")?;
    hosts.refuses(1, "bell storage ceph remove-disk n2 --all", "would fall from 2 to 1")?;
    hosts.bell("storage ceph remove-disk n2 --all --reduce-redundancy")?;
    ensure!(hosts.on(2, "wipefs /dev/sdb")?.is_empty());
    hosts.bell("node remove n2")?;
    hosts.act("off", 2)?;
    hosts.refuses(
        1,
        "bell storage ceph remove-disk n1 --all --reduce-redundancy",
        "no disk left",
    )?;
    starts(hosts, 1, "disk").await.map(drop)
}
