//! Routine actions of administrators and service managers must not affect any guest.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::migration::runs_once;
use bellwether_cluster_tests::{Cases, Cluster, Options, Watch, wait_for};
use bellwether_test_support::loader;

const SOON: Duration = Duration::from_secs(40);
const CONFLICT: i32 = 4;

#[tokio::test]
async fn routine_operations_and_service_restarts_reboot_no_guest() -> Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    let guests = Guests::start(&cluster).await?;
    let mut cases = Cases::new();
    cases.run("starts", starts(&cluster)).await;
    cases.run("a change that waits", change_that_waits(&cluster)).await;
    cases.run("console", console(&cluster, &guests)).await;
    cases.run("pause and resume", pause(&cluster, &guests)).await;
    cases.run("save and restore", save_and_restore(&cluster, &guests)).await;
    cases.run("drain and resume", drain(&cluster, &guests)).await;
    cases.run("kill -9 of an agent", kill_agent(&mut cluster, &guests)).await;
    cases.run("restart of an agent", restart_agent(&mut cluster, &guests)).await;
    cases.run("kill of the leader", kill_leader(&mut cluster, &guests)).await;
    cases.run("restart of all controllers", restart_controllers(&mut cluster, &guests)).await;
    cases.run("no guest was restarted", async { guests.undisturbed() }).await;
    cases.run("confirm-down", confirm_down(&mut cluster, &guests)).await;
    cases.finish()?;
    drop(guests);
    cluster.finish()
}

/// Two VMs that must keep running through all test cases.
struct Guests {
    web: Watch,
    db: Watch,
}

impl Guests {
    async fn start(cluster: &Cluster) -> Result<Self> {
        let web = cluster.run(&cluster.guest("web")?).await?;
        let db = cluster.run(&cluster.guest("db")?).await?;
        Ok(Self { web, db })
    }

    async fn tick(&self) -> Result<()> {
        self.web.ticks_on(SOON).await.context("web")?;
        self.db.ticks_on(SOON).await.context("db")?;
        Ok(())
    }

    fn undisturbed(&self) -> Result<()> {
        for watch in [&self.web, &self.db] {
            watch.check()?;
            ensure!(watch.record().boots() == 1, "a guest booted again");
        }
        Ok(())
    }
}

/// Checks that each start boots the guest exactly once. A status report from before the guest ran must not be taken to
/// mean that the guest has exited.
async fn starts(cluster: &Cluster) -> Result<()> {
    for number in 0..4 {
        let name = format!("start-{number}");
        let watch = cluster.run(&cluster.guest(&name)?).await?;
        let mark = watch.mark();
        wait_for("the guest to run for a second", SOON, async || {
            Ok((watch.record().ticks(mark).count() > 100).then_some(()))
        })
        .await?;
        ensure!(watch.record().boots() == 1, "{name} booted {} times", watch.record().boots());
        cluster.remove(&name).await?;
    }
    Ok(())
}

/// Without a kernel, the firmware boots from the disk. Both the firmware and the booted code survive a migration.
#[tokio::test]
#[ignore = "needs a real KVM"]
async fn a_disk_boots_and_its_loader_is_migrated() -> Result<()> {
    let cluster = Cluster::start(Options::patient(2)).await?;
    let path = cluster.storage().join("loader.raw");
    std::fs::write(&path, loader::disk())?;
    let disk = format!("path={},format=raw", path.display());
    let bell = cluster.bell();
    bell.text(&["vm", "create", "loader", "--memory", "64M", "--disk", &disk, "--start"]).await?;
    let console = ["vm", "console", "loader", "--for", "60s", "--until"];
    let booted = bell.run(&[&console[..], &["sector 3 of"]].concat()).await?;
    let (seen, error) = (booted.out, booted.err);
    ensure!(booted.code == 0 && seen.contains("sector 1 of"), "{error}; the console shows: {seen}");
    bell.text(&["vm", "migrate", "loader"]).await?;
    let seen = bell.text(&[&console[..], &[" of the disk"]].concat()).await?;
    ensure!(!seen.contains("BIOS") && !seen.contains("sector 1 of"), "it booted again: {seen}");
    cluster.remove("loader").await?;
    cluster.finish()
}

/// A hardware change to a running VM takes effect only after the VM's next stop. Migrations before that stop must not
/// be affected.
async fn change_that_waits(cluster: &Cluster) -> Result<()> {
    let (bell, disk) = (cluster.bell(), cluster.storage().join("more.raw"));
    let watch = cluster.run(&cluster.guest("sized")?).await?;
    std::fs::File::create(&disk)?.set_len(1 << 20)?;
    let more = format!("path={},format=raw", disk.display());
    bell.text(&["vm", "set", "sized", "--memory", "128M", "--vcpus", "2"]).await?;
    let vm = bell.json(&["vm", "disk", "add", "sized", &more]).await?;
    ensure!(
        (&vm["spec"]["memory_mib"], &vm["next_spec"]["memory_mib"]) == (&64.into(), &128.into())
    );
    let gone = ["vm", "disk", "remove", "sized", "/not/there.raw"];
    bell.refused(&gone, 3, &["has no disk /not/there.raw"]).await?;
    bell.text(&["vm", "migrate", "sized"]).await?;
    watch.ticks_on(SOON).await?;
    watch.check()?;
    drop(watch);
    bell.text(&["vm", "stop", "sized", "--yes"]).await?;
    bell.text(&["vm", "start", "sized"]).await?;
    let vm = bell.json(&["vm", "show", "sized"]).await?;
    ensure!(vm["next_spec"].is_null() && vm["spec"]["disks"].as_array().map(Vec::len) == Some(2));
    let console = ["vm", "console", "sized", "--for", "30s", "--until", "cmdline="];
    let seen = bell.text(&console).await?;
    let memory =
        seen.split("mem_mib=").nth(1).and_then(|rest| rest.split(' ').next()?.parse().ok());
    ensure!(memory.is_some_and(|mib: u64| mib > 100), "the guest has its old memory: {seen}");
    cluster.remove("sized").await
}

async fn console(cluster: &Cluster, guests: &Guests) -> Result<()> {
    let seen = cluster
        .bell()
        .text(&["vm", "console", "web", "--until", "journal", "--for", "20s"])
        .await?;
    ensure!(seen.contains("tick ") && seen.contains("journal"), "the console shows: {seen}");
    guests.tick().await
}

async fn pause(cluster: &Cluster, guests: &Guests) -> Result<()> {
    let bell = cluster.bell();
    let output = bell.text(&["vm", "pause", "web"]).await?;
    ensure!(output.contains("paused"), "the answer tells the state before the pause: {output}");
    cluster.admin().settled("web", &["paused"], SOON).await?;
    wait_for("the guest to pause", SOON, async || {
        Ok(cluster.running_instances(guests.web.vm_id()).await.is_empty().then_some(()))
    })
    .await?;
    bell.text(&["vm", "resume", "web"]).await?;
    cluster.admin().settled("web", &["running"], SOON).await?;
    guests.tick().await?;
    guests.undisturbed()
}

async fn save_and_restore(cluster: &Cluster, guests: &Guests) -> Result<()> {
    let bell = cluster.bell();
    bell.text(&["vm", "save", "web"]).await?;
    cluster.admin().settled("web", &["saved"], SOON).await?;
    bell.refused(&["vm", "start", "web"], CONFLICT, &["saved", "restore"]).await?;
    bell.text(&["vm", "restore", "web"]).await?;
    guests.web.verifies_again(SOON).await?;
    guests.undisturbed()
}

async fn drain(cluster: &Cluster, guests: &Guests) -> Result<()> {
    let node = cluster.home_of("web").await?;
    let name = format!("node{node}");
    if cluster.home_of("db").await? != node {
        cluster.migrate("db", node).await.context("bring both VMs together")?;
    }
    cluster.bell().text(&["node", "drain", &name]).await?;
    cluster.admin().node_is(&name, "maintenance", SOON).await?;
    for vm in ["web", "db"] {
        let vm = cluster.admin().settled(vm, &["running"], SOON).await?;
        ensure!(vm.node != name, "a VM is still on {name}");
    }
    let refused = cluster.bell().run(&["vm", "migrate", "web", "--to", &name]).await?;
    ensure!(
        refused.code != 0 && refused.err.contains(&name),
        "a drained node took a VM: {refused:?}"
    );
    cluster.bell().text(&["node", "resume", &name]).await?;
    cluster.admin().node_is(&name, "online", SOON).await?;
    guests.tick().await?;
    guests.undisturbed()
}

/// The VMM keeps running without its agent, and the next agent adopts it.
async fn kill_agent(cluster: &mut Cluster, guests: &Guests) -> Result<()> {
    let home = cluster.home_of("web").await?;
    let name = format!("node{home}");
    cluster.node(home).kill_agent();
    cluster.admin().node_is(&name, "unknown", SOON).await?;
    guests.tick().await.context("without an agent")?;
    let vm = cluster.admin().vm("web").await?;
    ensure!(vm.state != "running", "the state is `{}` although nobody can know", vm.state);
    cluster.node(home).start_agent()?;
    cluster.admin().node_is(&name, "online", SOON).await?;
    cluster.admin().settled("web", &["running"], SOON).await?;
    ensure!(cluster.home_of("web").await? == home, "the VM was moved for nothing");
    cluster.migrate("web", cluster.other_than(&[home])?).await.context("move the adopted VM")?;
    guests.tick().await?;
    guests.undisturbed()
}

async fn restart_agent(cluster: &mut Cluster, guests: &Guests) -> Result<()> {
    let home = cluster.home_of("web").await?;
    ensure!(cluster.node(home).restart_agent_gracefully()?, "the agent does not end on SIGTERM");
    cluster.wait_whole().await?;
    guests.tick().await?;
    ensure!(cluster.home_of("web").await? == home, "the VM was moved for nothing");
    guests.undisturbed()
}

async fn kill_leader(cluster: &mut Cluster, guests: &Guests) -> Result<()> {
    let leader = cluster.leader().await?;
    cluster.node(leader).kill_controller();
    let next = wait_for("another leader", SOON, async || {
        let now = usize::try_from(cluster.admin().status().await?.leader)?;
        Ok(Some(now).filter(|now| *now != leader && *now != 0))
    })
    .await?;
    cluster.join_token("agent").await.context("a write with two of three controllers")?;
    guests.tick().await?;
    cluster.node(leader).start_controller()?;
    cluster.wait_whole().await?;
    ensure!(next != leader);
    guests.undisturbed()
}

async fn restart_controllers(cluster: &mut Cluster, guests: &Guests) -> Result<()> {
    let before = cluster.admin().vm("web").await?;
    for node in 1..=3 {
        cluster.node(node).kill_controller();
    }
    guests.tick().await.context("without any controller")?;
    for node in 1..=3 {
        cluster.node(node).start_controller()?;
    }
    cluster.wait_whole().await?;
    let after = cluster.admin().settled("web", &["running"], SOON).await?;
    let is_unchanged = (after.node, after.epoch) == (before.node, before.epoch);
    ensure!(is_unchanged, "the controllers forgot who runs the VM");
    guests.tick().await?;
    guests.undisturbed()
}

/// An operator confirms that a node is down. The cluster records the confirmation, which stays valid until the node
/// returns.
async fn confirm_down(cluster: &mut Cluster, guests: &Guests) -> Result<()> {
    let node = cluster.home_of("web").await?;
    let name = format!("node{node}");
    cluster.node(node).power_off();
    cluster.admin().node_is(&name, "unknown", SOON).await?;
    let bell = cluster.bell();
    let typo = bell.run(&["node", "confirm-down", &name, "--confirm", "node0"]).await?;
    ensure!(typo.code != 0, "another name was taken for a confirmation");
    bell.text(&["node", "confirm-down", &name, "--confirm", &name]).await?;
    cluster.admin().node_is(&name, "fenced", SOON).await?;
    let events = bell.text(&["event", "list"]).await?;
    ensure!(events.contains("admin"), "no event says who confirmed it: {events}");
    for vm in ["web", "db"] {
        let vm = cluster.admin().settled(vm, &["running"], SOON).await?;
        ensure!(vm.node != name, "it is still reported on {name}");
    }
    guests.tick().await?;
    cluster.node(node).power_on()?;
    cluster.wait_whole().await?;
    for watch in [&guests.web, &guests.db] {
        runs_once(cluster, watch, SOON).await?;
    }
    Ok(())
}
