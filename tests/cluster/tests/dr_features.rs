//! Replication together with groups, plans, names, checkpoints, disk moves and a new CA.

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Site, Subject};
use bellwether_cluster_tests::dr::{EAST, Pair, WEST};
use bellwether_cluster_tests::wan::Cut;
use bellwether_cluster_tests::{sites, wait_for};

#[tokio::test]
async fn replication_follows_changes_at_both_sites() -> Result<()> {
    let mut pair = Pair::small().await?;
    let [east, west] = &pair.sites;
    let web = pair.protected("web").await?;
    readiness_follows_the_recovery_site(&pair).await.context("readiness")?;
    let db = a_vm_joins_the_group(&pair).await.context("adding a VM")?;

    let (test, _) = pair.test(WEST, "web").await?;
    west.bell("vm checkpoint create db-test --name kept").await?;
    west.refused("dr end-test db-test", "`bell dr tests`").await?;
    west.bell(&format!("dr end-test {test}")).await?;

    pair.apply_plan(WEST, "name = 'all'\n[[tier]]\nname = 'all'\nvms = ['web', 'db']").await?;
    east.bell("vm checkpoint create db --name before").await?;
    east.bell("vm set db --name data --after web").await?;
    east.bell("cluster rotate-ca --yes").await?;
    let finish = async || east.bell("cluster rotate-ca --finish --yes").await.map(Some);
    wait_for("west to follow the rotation", SOON, finish).await?;
    pair.sites[EAST].cluster.reconnect()?;
    let [east, west] = &pair.sites;
    pair.caught_up(WEST, "web").await?;
    west.bell("dr plan run all --switchover").await?;
    pair.runs_at(WEST, &web).await?;
    west.cluster.admin().settled("data", &["running"], SOON).await?;

    // East still has the disk file from when it ran this VM. After West moves the VM's disk to another storage, East's
    // replica must keep using that file.
    let fast = west.cluster.root().join("fast");
    std::fs::create_dir(&fast)?;
    west.bell(&format!("storage add fast --path {}", fast.display())).await?;
    pair.is_replicated(WEST, "web").await?;
    let sent = pair.wan.bytes();
    west.bell("vm disk move web --all --to fast").await?;
    web.change(west, 5).await?;
    pair.is_replicated(WEST, "web").await?;
    pair.sent_only_changes(sent).context("after a disk move")?;

    east.refused("vm quarantine web", "site west owns it").await?;
    east.refused("vm firewall web --rule in,drop", "site west owns it").await?;
    for change in ["--priority 3", "--tag team=a"] {
        east.refused(&format!("vm set web {change}"), "site west owns it").await?;
    }
    east.bell("vm set web --owner node1").await?;
    west.bell("vm set data --name store").await?;
    let renamed = async || east.bell("vm show store").await.map(Some);
    wait_for("east's copy to follow the rename", SOON, renamed).await?;
    let disabled = west.cluster.bell().text(&["replication", "disable", "store", "--yes"]).await?;
    ensure!(disabled.contains("the whole group web"), "{disabled}");
    east.event(&["checkpoints (before)"]).await?;
    let kept = east.bell("vm checkpoint list store").await?;
    ensure!(kept[0]["name"] == "before", "broken promise: the checkpoint is lost: {kept}");
    drop((web, db));
    pair.finish()
}

async fn readiness_follows_the_recovery_site(pair: &Pair) -> Result<()> {
    let [east, west] = &pair.sites;
    let node = west.bell("node list").await?[0]["name"].as_str().context("no node")?.to_owned();
    for (site, line, expected, cause) in [
        (east, "replication status".to_owned(), "ready", ""),
        (west, format!("node drain {node}"), "not_ready", "cannot place VM web"),
        (west, format!("node resume {node}"), "ready", ""),
    ] {
        site.bell(&line).await?;
        tokio::try_join!(is_reported(east, expected, cause), is_reported(west, expected, cause))?;
    }
    Ok(())
}

async fn is_reported(site: &Site, state: &str, cause: &str) -> Result<()> {
    wait_for(&format!("web to be {state}"), SOON, async || {
        let answer = site.spawn_json("protection web").answer().await?;
        let all: serde_json::Value = serde_json::from_str(&answer.out)?;
        let status = &all["vms"][0]["replication"];
        ensure!(status["state"] == state && status.to_string().contains(cause), "{all}");
        Ok(Some(()))
    })
    .await
}

async fn a_vm_joins_the_group(pair: &Pair) -> Result<Subject> {
    let [east, west] = &pair.sites;
    let db = pair.run(&pair.guest("db", 1 << 20)?).await?;
    west.bell("site set east --quota 1M").await?;
    east.refused("replication enable db --group web --to west", "quota").await?;
    west.bell("site set east --quota 0").await?;
    let sent = pair.wan.bytes();
    pair.wan.cut(Cut::Reset);
    let while_it_joins = async {
        wait_for("db to be a member", SOON, async || {
            Ok((sites::replication(&east.cluster, "web").await?.vms.len() == 2).then_some(()))
        })
        .await?;
        east.refused("replication disable db --yes", "cannot leave it alone").await?;
        pair.wan.heal();
        Ok(())
    };
    tokio::try_join!(pair.enable("db --group web"), while_it_joins)?;
    pair.sent_only_changes(sent)?;
    ensure!(sites::replication(&west.cluster, "web").await?.vms.len() == 2);
    Ok(db)
}

#[tokio::test]
async fn a_plan_fails_over_the_vms_that_it_can() -> Result<()> {
    let pair = Pair::small().await?;
    let [east, west] = &pair.sites;
    for name in ["gone", "good", "slow", "later"] {
        east.cluster.admin().create_vm(&pair.guest(name, 1 << 20)?.spec(), false).await?;
    }
    tokio::try_join!(pair.enable("gone"), pair.enable("good"), pair.enable("later"))?;
    east.bell("replication enable slow --to west --limit 1K").await?;
    let tier = |(name, vms)| format!("[[tier]]\nname = '{name}'\nvms = [{vms}]\n");
    let tiers = [("a", "'gone'"), ("b", "'good', 'slow'"), ("c", "'later'")].map(tier).concat();
    pair.apply_plan(WEST, &format!("name = 'all'\n{tiers}")).await?;
    east.bell("replication disable gone --yes").await?;

    west.refused("dr plan run all --failover --yes", "no recovery point").await?;
    west.cluster.admin().settled("good", &["running"], SOON).await?;
    west.cluster.admin().settled("later", &["stopped"], SOON).await?;
    pair.finish()
}
