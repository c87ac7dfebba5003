//! Pairing, replication and recovery points.

use std::fs;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Site, Subject, files_below};
use bellwether_cluster_tests::dr::{
    DATA_BYTES, EAST, Pair, WEST, append_random, continues, start_site,
};
use bellwether_cluster_tests::wan::{Cut, Shape};
use bellwether_cluster_tests::{Options, sites, wait_for};

const VM: &str = "web";

#[tokio::test]
async fn pairing_token_is_single_use_and_expires_and_a_quota_limits_the_peer() -> Result<()> {
    let (east, west, north) = tokio::try_join!(
        start_site("east", Options::patient(1)),
        start_site("west", Options::patient(1)),
        start_site("north", Options::patient(1)),
    )?;
    let invitation = west.bell("site invite --valid 1s").await?;
    let late = invitation["token"].as_str().context("there is no token")?;
    let expiry =
        Duration::from_millis(invitation["expires_ms"].as_u64().context("no expiry")? + 100);
    wait_for("the token to expire", SOON, async || {
        Ok((UNIX_EPOCH.elapsed()? > expiry).then_some(()))
    })
    .await?;
    east.refused(&format!("site pair west {late}"), "expired").await?;
    let token = invite(&west, "east --quota 1M --only-mapped-networks").await?;
    east.bell(&format!("site pair west {token}")).await?;
    ensure!(west.bell("site show east").await?["only_mapped_networks"] == true);
    let validated = east.spawn_json("cluster validate").answer().await?;
    ensure!(validated.out.contains("site set west --only-mapped-networks"), "{validated:?}");
    north.refused(&format!("site pair west {token}"), "used").await?;
    north.refused("site show west", "west").await?;

    east.cluster.admin().create_vm(&east.cluster.guest(VM)?.spec(), false).await?;
    let enable = format!("replication enable {VM} --to west --rpo 2s --journal-size 64M --wait");
    east.refused(&enable, "quota").await?;
    west.bell("site set east --quota 1G").await?;
    east.bell(&enable).await?;
    east.refused("site remove west", VM).await?;

    east.bell(&format!("replication disable {VM} --yes")).await?;
    wait_for("the replica to be removed", SOON, async || {
        let left = files_below(&west.cluster.storage().join("replicas"));
        ensure!(left.is_empty(), "{left:?}");
        east.bell("site remove west").await.map(Some)
    })
    .await?;
    let again = invite(&west, "east").await?;
    ensure!(
        east.bell(&format!("site pair west {again} --only-mapped-networks")).await?["only_mapped_networks"]
            == true
    );
    for site in [east, west, north] {
        let logs = fs::read_to_string(site.cluster.nodes()[0].log("controller"))?;
        ensure!(!logs.contains(&token), "the token is in the log of {}", site.cluster.name());
        site.cluster.finish()?;
    }
    Ok(())
}

async fn invite(site: &Site, arguments: &str) -> Result<String> {
    let invitation = site.bell(&format!("site invite {arguments}")).await?;
    Ok(invitation["token"].as_str().context("there is no token")?.to_owned())
}

#[tokio::test]
async fn replication_resumes_without_a_full_copy_and_follows_the_disks() -> Result<()> {
    let mut pair = Pair::start([Options::patient(2), Options::patient(1)], Shape::NEAR).await?;
    let web = pair.protected(VM).await?;
    ensure!(pair.wan.bytes_to(WEST) > DATA_BYTES, "the first copy has bypassed the link");

    pair.wan.cut(Cut::Reset);
    let sent = change(&pair, &web).await?;
    pair.state(EAST, VM, &["behind"]).await?;
    pair.sites[EAST].event(&[VM, "RPO"]).await?;
    pair.wan.heal();
    resumes(&pair, sent).await.context("after a cut")?;

    pair.sites[EAST].bell("replication pause web").await?;
    let sent = change(&pair, &web).await?;
    pair.state(EAST, VM, &["paused"]).await?;
    pair.sites[EAST].bell("vm migrate web").await?;
    pair.sites[EAST].bell("replication resume web").await?;
    resumes(&pair, sent).await.context("after a pause")?;

    let sent = change(&pair, &web).await?;
    pair.sites[EAST].bell("vm migrate web").await?;
    resumes(&pair, sent).await.context("after a migration")?;

    pair.wan.cut(Cut::BlackHole);
    let sent = change(&pair, &web).await?;
    pair.crash_host(&web).await?;
    pair.wan.heal();
    resumes(&pair, sent).await.context("after a host failure")?;

    disks_follow(&pair, &web).await?;
    pair.runs_at(EAST, &web).await?;
    drop(web);
    pair.finish()
}

/// Makes the guest change its disk. Returns the link's byte count from before the change.
async fn change(pair: &Pair, web: &Subject) -> Result<u64> {
    let sent = pair.wan.bytes();
    web.change(&pair.sites[EAST], 5).await?;
    Ok(sent)
}

async fn resumes(pair: &Pair, sent: u64) -> Result<()> {
    pair.is_replicated(EAST, VM).await?;
    pair.sent_only_changes(sent)
}

async fn disks_follow(pair: &Pair, web: &Subject) -> Result<()> {
    let (east, sent) = (&pair.sites[EAST], pair.wan.bytes());
    let added = east.cluster.storage().join("added.raw");
    append_random(&added, 1 << 20)?;
    east.bell(&format!("vm disk add web path={},format=raw", added.display())).await?;
    east.bell(&format!("vm disk resize web {} 20M", web.disk.display())).await?;
    let contents = fs::read(added)?;
    pair.has_file(WEST, contents.len(), |disk| disk == contents).await?;
    ensure!(web.read()?.len() == 20 << 20, "the disk has not grown");
    resumes(pair, sent).await.context("after the disks have changed")
}

#[tokio::test]
async fn a_group_is_seeded_from_backups_and_its_points_boot() -> Result<()> {
    let pair = Pair::small().await?;
    let [east, west] = &pair.sites;
    let (web, db) = (pair.guest(VM, DATA_BYTES)?, pair.guest("db", 1 << 20)?);
    let (web, db) = tokio::try_join!(pair.run(&web), pair.run(&db))?;
    east.add_repository("main", &east.repository()).await?;
    east.bell("backup create web db").await?;
    west.add_repository("carried", &east.repository()).await?;

    let sent = change(&pair, &web).await?;
    // The only point for which a freeze is due is interrupted, so its repeat must freeze the guests again.
    let failpoints = pair.cluster(EAST).failpoints()?;
    let interrupted = failpoints.hold("point-interrupted")?;
    failpoints.fail("mover-cutting", "a disk request was outstanding for too long")?;
    let recover = async {
        interrupted.wait_reached(SOON).await?;
        failpoints.clear()
    };
    tokio::try_join!(pair.enable("web db --group shop --seed carried --freeze-every 1h"), recover)?;
    let old = [web.read()?, db.read()?];
    resumes(&pair, sent).await.context("after seeding")?;
    ensure!(sites::replication(pair.cluster(WEST), "db").await?.name == "shop");
    let points = sites::points(pair.cluster(WEST), "shop").await?;
    ensure!(points.iter().any(|point| point.consistency == "file-system"), "{points:?}");
    let older = points.last().context("there is no point")?;

    tokio::try_join!(web.change(east, 10), db.change(east, 50))?;
    let new = [web.read()?, db.read()?];
    pair.caught_up(WEST, "shop").await?;
    for (choice, expected) in [(format!("--point {}", older.number), old), (String::new(), new)] {
        let (test, disks) = pair.test(WEST, &format!("shop {choice}")).await?;
        let is_there = |wanted: &Vec<u8>| disks.iter().any(|disk| continues(disk, wanted));
        ensure!(expected.iter().all(is_there), "broken promise: `{choice}` has other data");
        pair.caught_up(WEST, "shop").await.context("during a test")?;
        west.bell(&format!("dr end-test {test}")).await?;
        pair.tests_end(WEST).await?;
    }
    let left = west.bell("vm list").await?;
    ensure!(left.as_array().is_some_and(Vec::is_empty), "copies are left: {left}");

    east.bell("dr switchover shop").await?;
    tokio::try_join!(pair.runs_at(WEST, &web), pair.runs_at(WEST, &db))?;
    ensure!(web.watch.record().boots() + db.watch.record().boots() == 2, "a guest has rebooted");
    drop((web, db));
    pair.finish()
}
