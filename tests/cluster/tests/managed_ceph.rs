//! Managed Ceph with real daemons on loop devices, and running guests.
#![allow(clippy::print_stderr, reason = "the log shows when each fault came")]

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::ceph_hosts::{CEPH, DISK, Hosts, SETUP, STORAGE, eventually, writes};
use bellwether_cluster_tests::{Cases, Watch};
use serde_json::Value;

/// The first controller's settings. They keep the cluster at a version in which all hosts share Ceph's keys.
const VERSION_PIN: &str = "/srv/bw/controller/controller.toml";

#[tokio::test(flavor = "multi_thread")]
async fn with_servers_three_hosts_survive_each_fault() -> Result<()> {
    let (hosts, mut cases) = (Hosts::boot("")?, Cases::new());
    hosts.form().await?;
    let guests = [hosts.guest("one", 1).await?, hosts.guest("other", 3).await?];
    let guest = &guests[1];
    cases
        .run("a cut of the management network", unharmed(&guests, keeps_its_vm(&hosts, guest)))
        .await;
    cases.run("a stall of Ceph", unharmed(&guests, evicts_nobody_in_a_stall(&hosts, guest))).await;
    for has_mds in [false, true] {
        cases.run("a cut of the storage network", loses_storage(&hosts, &guests, has_mds)).await;
    }
    for host in 1..=3 {
        cases.run("a power cut", fails_over(&hosts, &guests, host, ["off", "boot"])).await;
    }
    cases.run("a freeze", fails_over(&hosts, &guests, 2, ["freeze", "thaw"])).await;
    cases.run("a power cut of all hosts", starts_cold(&hosts, &guests)).await;
    cases.run("a rolling reboot", unharmed(&guests, reboots_in_turn(&hosts))).await;
    cases.run("a shutdown", unharmed(&guests, shuts_down(&hosts))).await;
    cases.finish()?;
    guests.iter().try_for_each(|it| hosts.check_journal(it))?;
    hosts.finish()
}

#[tokio::test(flavor = "multi_thread")]
async fn with_servers_two_hosts_and_a_witness_change_their_disks() -> Result<()> {
    let (hosts, mut cases) = (Hosts::boot("")?, Cases::new());
    grows(&hosts).await?;
    cases.run("sparse copies", async { copies_only_the_data(&hosts) }).await;
    let guests = [hosts.guest("one", 2).await?, hosts.guest("other", 1).await?];
    hosts.refuses(1, "bell vm migrate one --to n3", "a witness")?;
    cases.run("a power cut", fails_over(&hosts, &guests, 2, ["off", "boot"])).await;
    cases.run("the failover of a large disk", async { has_failed_over(&hosts, "big") }).await;
    cases.run("a dead disk", unharmed(&guests, replaces_a_disk(&hosts))).await;
    cases.run("a full storage", unharmed(&guests, reports_full(&hosts))).await;
    cases.run("the removal of a host", unharmed(&guests, removes_a_host(&hosts))).await;
    cases.finish()?;
    guests.iter().try_for_each(|it| hosts.check_journal(it))?;
    hosts.finish()
}

#[tokio::test(flavor = "multi_thread")]
async fn with_servers_an_existing_cluster_leaves_its_storage() -> Result<()> {
    let hosts = Hosts::boot("")?;
    let old = hosts.dir.join("nas");
    std::fs::create_dir(&old)?;
    let init = "bell cluster init --data-dir /srv/bw/controller --name n1 --address 10.81.0.1";
    hosts.on(1, &format!("{init} --storage {}", old.display()))?;
    hosts.on(1, &format!("echo 'max_cluster_version = 3' >{VERSION_PIN}"))?;
    hosts.on(1, &format!("{SETUP} --storage {}", old.display()))?;
    (2..=3).try_for_each(|host| hosts.join(host, ""))?;
    let guests = [hosts.guest("one", 2).await?, hosts.guest("other", 1).await?];
    unharmed(&guests, adds_ceph(&hosts)).await?;
    hosts.bell("vm stop --yes one other")?;
    drops_the_shared_key(&hosts).await?;
    let (inside, leave) = (
        old.join("backups").display().to_string(),
        format!("bell storage move default --to {STORAGE}"),
    );
    hosts.on(1, &format!("mkdir {inside} && bell backup key generate /srv/key"))?;
    hosts.bell(&format!("backup repo add local --path {inside} --key-file /srv/key"))?;
    hosts.refuses(1, &leave, "repository local is inside it")?;
    hosts.bell("backup repo remove local --yes")?;
    hosts.on(1, &leave)?;
    for dir in [&old, &hosts.dir.join("3/bw/agent")] {
        let moved = eventually("a record of the move", || {
            Ok(std::fs::read_to_string(dir.join("storage-moved-to"))?)
        });
        ensure!(moved.await? == STORAGE);
    }
    std::fs::rename(old, hosts.dir.join("gone"))?;
    hosts.bell("vm start one other")?;
    all_write(&guests).await?;
    // The agent reads this only when it starts, and must then wait for the leader's copy.
    hosts.on(2, "echo damaged >/srv/bw/agent-ceph/config.pb")?;
    fails_over(&hosts, &guests, 2, ["off", "boot"]).await?;
    guests.iter().try_for_each(|it| hosts.check_journal(it))?;
    hosts.on(1, &format!("python3 -c 'import os; os.setxattr(\"{STORAGE}\", \"ceph.dir.layout.stripe_count\", b\"2\")'"))?;
    hosts.refuses(1, "bell cluster validate", "has the stripe count 2")?;
    hosts.finish()
}

/// Kills all agents and controllers at a random instant of a task, which must still succeed. It does so again when
/// the task has erased a disk of the third host.
async fn with_a_crash(hosts: &Hosts, command: &str) -> Result<()> {
    let task =
        eventually("the task to begin", || hosts.bell(&format!("storage ceph {command} --detach")))
            .await?;
    let delay = Duration::from_millis(u64::from(uuid::Uuid::new_v4().as_fields().0 % 8_000));
    eprintln!("{command}: a crash after {delay:?}");
    tokio::time::sleep(delay).await;
    (1..=3).try_for_each(|host| hosts.act("crash", host))?;
    if let ["remove-disk" | "replace-disk", "n3", disk, ..] = Vec::from_iter(command.split(' '))[..]
    {
        hosts.on(3, &format!("while wipefs {disk} | grep -q .; do sleep 0.1; done"))?;
        (1..=3).try_for_each(|host| hosts.act("crash", host))?;
    }
    eventually("a leader", || hosts.bell("node list")).await?;
    hosts.bell(&format!("task wait {}", task["task_id"])).map(drop)
}

async fn adds_ceph(hosts: &Hosts) -> Result<()> {
    hosts.bell("storage ceph add-disk n1 /dev/sdb --path /srv/bw/cephfs --network 10.82.0.0/24")?;
    let moved = hosts.on(1, "bell vm disk move one --all --to ceph 2>&1")?;
    ensure!(moved.contains("loses all data"), "{moved}");
    ensure!(ceph_users(hosts)? == "admin bellwether");
    // The next crash raises the version, so the hosts get their own keys while a guest uses an old mount.
    hosts.on(1, &format!("rm {VERSION_PIN}"))?;
    for disk in ["n2 /dev/sdb", "n3 /dev/sdb", "n3 /dev/sdc"] {
        with_a_crash(hosts, &format!("add-disk {disk}")).await?;
    }
    let groups = format!("{CEPH} osd pool get bellwether-data pg_num | grep 64");
    eventually("more placement groups", || hosts.on(1, &groups)).await?;
    hosts.whole(3).await?;
    // This name is a link.
    with_a_crash(hosts, "remove-disk n3 /dev/sdc").await?;
    with_a_crash(hosts, "replace-disk n3 /dev/sdb --with /dev/sdc").await?;

    ensure!(has(&hosts.bell("event list")?, "removal of /dev/sdc on n3"));
    hosts.whole(3).await
}

/// The names of Ceph's clients, without those that Ceph creates itself.
fn ceph_users(hosts: &Hosts) -> Result<String> {
    let names = "sed -n 's/^client[.]//p' | grep -v ^bootstrap- | sort | xargs";
    hosts.on(1, &format!("{CEPH} auth ls | {names}"))
}

async fn drops_the_shared_key(hosts: &Hosts) -> Result<()> {
    let has_users = |wanted: &str| -> Result<()> {
        let users = ceph_users(hosts)?;
        ensure!(users == wanted, "{users}");
        Ok(())
    };
    eventually("a key for each host", || has_users("admin bellwether bw1 bw2 bw3")).await?;
    let admin_key = || hosts.on(3, &format!("{CEPH} auth get-key client.admin"));
    let old_key = admin_key()?;
    for verb in ["off", "boot"] {
        (1..=3).try_for_each(|host| hosts.act(verb, host))?;
    }
    eventually("the shared key to be revoked", || has_users("admin bw1 bw2 bw3")).await?;
    let new_key = eventually("the administrator's new key", admin_key).await?;
    ensure!(new_key != old_key, "the administrator's key has not changed");
    hosts.whole(3).await
}

fn has(value: &Value, text: &str) -> bool {
    value.to_string().contains(text)
}

async fn all_write(guests: &[Watch]) -> Result<()> {
    for guest in guests {
        writes(guest, Instant::now(), |_| true).await?;
    }
    Ok(())
}

/// Checks that the guests write after a case, and have not rebooted.
async fn unharmed(guests: &[Watch], case: impl Future<Output = Result<()>>) -> Result<()> {
    let boots = || Vec::from_iter(guests.iter().map(|it| it.record().boots()));
    let before = boots();
    case.await?;
    all_write(guests).await?;
    ensure!(boots() == before, "a guest has rebooted: {before:?}, {:?}", boots());
    Ok(())
}

async fn move_to(hosts: &Hosts, guest: &Watch, host: usize) -> Result<()> {
    if writes(guest, Instant::now(), |_| true).await?.1 != host {
        hosts.bell(&format!("vm migrate {} --to n{host}", guest.vm_id()))?;
    }
    writes(guest, Instant::now(), |it| it == host).await.map(drop)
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
    let disk_of = |vm| hosts.disk_of(vm);
    hosts.start_vm("big", 1, "1T", "journal_ms=1000")?;
    hosts.bell("vm stop --yes big")?;
    // The write is not flushed, and is made on another host than the copy.
    hosts.on(2, &format!("printf far | dd of={} bs=1 seek=900G conv=notrunc", disk_of("big")?))?;
    hosts.bell("vm clone big twin")?;
    hosts.on(1, "mkdir /srv/bw/cephfs/backups && bell backup key generate /srv/key")?;
    hosts.bell("backup repo add local --path /srv/bw/cephfs/backups --key-file /srv/key")?;
    hosts.bell("backup create twin")?;
    for vm in ["big", "twin"] {
        let count = format!("os.getxattr({}, \"ceph.file.layout.stripe_count\")", disk_of(vm)?);
        ensure!(hosts.on(1, &format!("python3 -c 'import os; print(int({count}))'"))? == "32");
    }
    hosts.bell("vm start big --on n2")?;
    hosts.bell("vm clone big live")?;
    cancels_during_the_listing(hosts)?;
    hosts.bell("backup create big")?;
    hosts.bell("backup restore big --latest --as restored")?;
    for vm in ["twin", "live", "restored"] {
        ensure!(
            hosts.on(2, &format!("dd if={} bs=1 skip=900G count=3", disk_of(vm)?))? == "far",
            "{vm}"
        );
    }
    Ok(())
}

/// A full checkpoint is cancelled while the list of the objects never ends.
fn cancels_during_the_listing(hosts: &Hosts) -> Result<()> {
    let endless = "printf '#!/bin/sh\\ntouch /run/listing; exec tail -f /dev/null' >/srv/rados && chmod +x /srv/rados";
    hosts.on(2, &format!("{endless} && mount --bind /srv/rados /usr/bin/rados"))?;
    let task =
        hosts.bell("vm checkpoint create big --name slow --full --detach")?["task_id"].clone();
    hosts.on(2, "until test -e /run/listing; do sleep 0.1; done")?;
    hosts.bell(&format!("task cancel {task}"))?;
    hosts.bell("vm pause big")?;
    hosts.bell("vm resume big")?;
    hosts
        .on(2, "umount --lazy /usr/bin/rados && pkill --exact --full 'tail -f /dev/null'")
        .map(drop)
}

/// With Ceph's default layout, the MDS would block this VM's disk for minutes, and the attempts would time out.
fn has_failed_over(hosts: &Hosts, vm: &str) -> Result<()> {
    let shown = hosts.bell(&format!("vm show {vm}"))?;
    ensure!(shown["state"] == "running", "{shown}");
    hosts.bell(&format!("vm stop --yes {vm}"))?;
    let bytes = hosts.on(1, &format!("stat --format %s {}", hosts.disk_of(vm)?))?;
    ensure!(bytes.parse() == Ok(1_u64 << 40), "the recovery has changed the length to {bytes}");
    Ok(())
}

async fn keeps_its_vm(hosts: &Hosts, guest: &Watch) -> Result<()> {
    hosts.act("cut management", 3)?;
    is_unknown(hosts, 3).await?;
    writes(guest, Instant::now() + Duration::from_secs(15), |it| it == 3).await?;
    hosts.act("heal management", 3)?;
    ensure!(hosts.evictions()? == 0);
    hosts.whole(3).await
}

async fn evicts_nobody_in_a_stall(hosts: &Hosts, guest: &Watch) -> Result<()> {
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
    writes(guest, Instant::now() + Duration::from_secs(10), |_| true).await?;
    hosts.act("heal management", 3)?;
    hosts.whole(3).await?;
    ensure!(hosts.evictions()? == 0);
    Ok(())
}

async fn fails_over(
    hosts: &Hosts,
    guests: &[Watch; 2],
    host: usize,
    [lose, restore]: [&str; 2],
) -> Result<()> {
    let ([lost, other], survivor) = (guests, if host == 1 { 2 } else { 1 });
    move_to(hosts, lost, host).await?;
    move_to(hosts, other, survivor).await?;
    // This connection stands for that of a kernel's client.
    let network =
        if has(&hosts.bell("storage ceph status")?["network"], "10.82") { 82 } else { 81 };
    let to_monitor = format!("ss -Htn state established dst 10.{network}.0.{host}:6789");
    hosts.on(
        survivor,
        &format!("setsid -f bash -c 'cat </dev/tcp/10.{network}.0.{host}/6789' >/dev/null 2>&1"),
    )?;
    eventually("a connection", || hosts.on(survivor, &format!("{to_monitor} | grep ."))).await?;
    unharmed(&guests[1..], async {
        let (evictions, since) = (hosts.evictions()?, Instant::now());
        hosts.act(lose, host)?;
        let taken_over = writes(lost, since, |it| it != host).await;
        let connections = hosts.on(survivor, &to_monitor)?;
        hosts.act(restore, host)?;
        eprintln!("{lose} {host}: the guest wrote elsewhere after {:.1?}", taken_over?.0 - since);
        hosts.status("the host to be back", |it| it["tolerates_host_loss"] == true).await?;
        ensure!(connections.is_empty(), "still connected to the lost monitor: {connections}");
        ensure!(hosts.evictions()? == evictions + 1, "the cluster did not evict exactly this host");
        // The host can lock the files again.
        move_to(hosts, lost, host).await
    })
    .await
}

/// Without an eviction, Ceph would keep the host's locks for 60 s.
async fn loses_storage(hosts: &Hosts, guests: &[Watch; 2], has_mds: bool) -> Result<()> {
    let servers = hosts.on(1, &format!("{CEPH} mds stat"))?;
    let host = (1..=3).find(|it| servers.contains(&format!("bw{it}=up:active")) == has_mds);
    fails_over(hosts, guests, host.context(servers)?, ["cut storage", "heal storage"]).await?;
    ensure!(has(&hosts.bell("event list")?, "is online, but wrote nothing"));
    Ok(())
}

async fn starts_cold(hosts: &Hosts, guests: &[Watch]) -> Result<()> {
    for verb in ["freeze", "off", "boot"] {
        // Another order gives the devices other names.
        [3, 1, 2].into_iter().try_for_each(|host| hosts.act(verb, host))?;
    }
    eventually("the mount", || hosts.on(3, &format!("test -d {STORAGE}"))).await?;
    all_write(guests).await?;
    hosts.whole(3).await
}

async fn shuts_down(hosts: &Hosts) -> Result<()> {
    // An OSD that gets its old address again after the reboot would never come up.
    ensure!(
        !hosts
            .on(1, &format!("{CEPH} osd dump"))?
            .contains(&format!("/{}]", hosts.on(1, "pidof ceph-osd")?))
    );
    hosts.bell("cluster shutdown --yes")?;
    for verb in ["off", "boot"] {
        (1..=3).try_for_each(|host| hosts.act(verb, host))?;
    }
    eventually("a leader", || hosts.bell("node list")).await?;
    hosts.bell("cluster start")?;
    hosts.whole(3).await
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
    hosts.whole(3).await
}

async fn replaces_a_disk(hosts: &Hosts) -> Result<()> {
    hosts.act("break sdb", 1)?;
    hosts.status("the disk to be down", |it| has(it, "osd.0 on n1 is down")).await?;
    hosts.refuses(1, "bell storage ceph remove-disk n1 osd.0", "would fall from 2 to 1")?;
    hosts.bell("storage ceph replace-disk n1 osd.0 --with /dev/sdc")?;
    hosts.whole(2).await?;
    ensure!(!has(&hosts.bell("storage ceph disks")?, "osd.0"));
    Ok(())
}

async fn reports_full(hosts: &Hosts) -> Result<()> {
    let evictions = hosts.evictions()?;
    let limit = |ratio| {
        hosts.on(1, &format!("for it in nearfull backfillfull full; do {CEPH} osd set-$it-ratio {ratio} || exit; done"))
    };
    // A lower limit spares the writing of 6 GiB.
    limit(0.1)?;
    hosts.on(2, &format!("setsid -f dd if=/dev/urandom of={STORAGE}/fill bs=4M count=200 oflag=sync >/dev/null 2>&1"))?;
    hosts.status("Ceph to be full", |it| it["health"] == "full").await?;
    limit(0.95)?;
    hosts.on(2, &format!("rm {STORAGE}/fill"))?;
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
    let with_kept_key =
        |user: &str| format!("{CEPH} --name {user} --keyring /srv/{user}.keyring osd stat");
    let users = ["client.bw2", "client.admin"];
    for user in users {
        hosts.on(
            2,
            &format!("cp /srv/bw/agent-ceph/{user}.keyring /srv && {}", with_kept_key(user)),
        )?;
    }
    hosts.bell("node remove n2")?;
    let has_left = "! grep ceph /proc/mounts && ! pgrep ^ceph- && ! grep -rE 'key = ' /srv/bw/agent-ceph \
                    && ! test -e /srv/bw/agent-ceph/config.pb";
    eventually("the host to leave Ceph", || hosts.on(2, has_left)).await?;
    eventually("the host's keys to be revoked", || {
        let names = hosts.on(1, &format!("{CEPH} auth ls | grep -E '^(client|mds|mgr)'"))?;
        ensure!(!names.contains("bw2") && !names.contains("client.bellwether"), "{names}");
        Ok(())
    })
    .await?;
    for user in users {
        hosts.refuses(2, &with_kept_key(user), "RADOS permission")?;
    }
    hosts.act("off", 2)?;
    hosts.refuses(1, "bell storage ceph remove-disk n1 --all --reduce-redundancy", "no disk left")
}
