//! Locks, copies, changed keys and restore tests.

use std::fs;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Site, Subject, reach, same_bytes};
use bellwether_cluster_tests::{Options, wait_for};
use bellwether_test_support::minio::{ACCESS_KEY, Minio, SECRET_KEY};
use bellwether_test_support::own_network;
use serde_json::{Value, json};

/// Runs a command, and kills the leader when a process has reached this failpoint.
async fn interrupted(site: &mut Site, point: &str, line: &str) -> Result<Result<Value>> {
    let hold = site.cluster.failpoints()?.hold(point)?;
    let running = reach(&hold, site.spawn_json(line)).await?;
    let leader = site.cluster.leader().await?;
    site.cluster.node(leader).kill_controller();
    drop(hold);
    site.cluster.ensure_running()?;
    let result = running.json().await;
    site.cluster.wait_whole().await?;
    Ok(result)
}

#[tokio::test]
#[ignore = "needs the S3 server MinIO"]
async fn a_new_cluster_restores_locked_copies_after_an_attack() -> Result<()> {
    let (mut site, home) = (Site::start(Options::patient(1)).await?, tempfile::tempdir()?);
    let (minio, file) =
        (Minio::start(home.path())?, |name| home.path().join(name).display().to_string());
    for (name, secret) in [("right", SECRET_KEY), ("wrong", "guessed")] {
        fs::write(
            file(name),
            format!("[default]\naws_access_key_id={ACCESS_KEY}\naws_secret_access_key={secret}\n"),
        )?;
    }
    site.bell(&format!("backup key generate {}", file("key"))).await?;
    let url = minio.locked_bucket()?;
    let add = format!(
        "backup repo add vault --s3 {url}/a --key-file {} --credentials-file {}",
        file("key"),
        file("right")
    );
    site.refused(&format!("{add} --lock 30d"), "--yes").await?;
    site.bell(&format!("{add} --lock 30d --yes")).await?;
    site.refused(
        &format!("backup repo set vault --credentials-file {}", file("wrong")),
        "credentials",
    )
    .await?;
    site.bell(&format!("backup repo set vault --credentials-file {}", file("right"))).await?;

    let web = Subject::run(&site, "web").await?;
    let mut disks = Vec::new();
    for _ in 0..2 {
        web.change(&site, 5).await?;
        disks.push(site.export(&site.back_up("web --repo main").await?).await?);
    }
    interrupted(&mut site, "mover-copied", "backup copy --from main --to vault").await??;
    let copies = site.list("--repo vault").await?;
    let originals = site.list("--repo main").await?;
    ensure!(
        copies.iter().map(|it| it.text("copy_of")).eq(originals.iter().map(|it| it.id())),
        "{copies:?}"
    );
    ensure!(copies[1].number("stored_bytes")? < originals[1].number("stored_bytes")? + 4096);
    site.refused(&format!("backup delete {} --repo vault --yes", copies[0].id()), "locked until")
        .await?;
    ensure!(site.bell("backup prune --repo vault --keep-last 1").await?["backup_count"] == 0);
    drop(web);
    site.finish().await?;
    minio.wreck()?;

    let site = Site::without_repository(Options::patient(1)).await?;
    let added = site.bell(&add).await?;
    ensure!(added["location"]["lock_s"] == 30 * 86_400);
    // A second repository under the same key is planted in its place.
    site.bell(&format!(
        "{} --lock 1h --yes",
        add.replace("add vault", "add forged").replace(&format!("{url}/a"), &format!("{url}/b"))
    ))
    .await?;
    site.bell("backup repo remove forged").await?;
    minio.plant("b/config", "a/config")?;
    let direct = add.replace("backup repo add vault", "");
    site.refused(&format!("backup list {direct}"), "--repo-id").await?;
    let id = added["id"].as_str().unwrap_or_default();
    ensure!(site.list(&format!("{direct} --repo-id {id}")).await?.len() == copies.len());
    for (copy, disk) in copies.iter().zip(&disks) {
        let name = format!("web-{}", copy.id());
        site.bell(&format!("backup restore web --id {} --as {name}", copy.id())).await?;
        same_bytes(&Subject::restored(&site, &name).await?.read()?, disk)?;
    }
    site.finish().await
}

#[tokio::test]
async fn a_key_change_survives_the_loss_of_its_leader() -> Result<()> {
    let mut site = Site::start(Options::patient(1)).await?;
    site.create_with("web", &[]).await?;
    let (backup, key) =
        (site.back_up("web").await?, site.cluster.root().join("new.key").display().to_string());
    site.bell(&format!("backup key generate {key}")).await?;
    let change = format!("backup repo set main --key-file {key}");
    for point in ["repository.key-added", "repository.key-committed"] {
        ensure!(interrupted(&mut site, point, &change).await?.is_err());
        ensure!(site.bell("backup verify").await?["backup_count"] == 1);
    }
    site.bell(&change).await?;
    site.refused(&format!("backup list {}", site.access(&site.repository())), "wrong key").await?;
    let listed =
        site.list(&format!("--path {} --key-file {key}", site.repository().display())).await?;
    ensure!(listed[0].id() == backup.id());
    site.finish().await
}

#[tokio::test]
async fn a_restore_test_is_recorded_and_leaves_nothing_behind() -> Result<()> {
    let mut site = Site::start(Options::patient(1)).await?;
    let web = Subject::run(&site, "web").await?;
    site.create_with("mute", &[]).await?;
    let older = site.back_up("mute").await?;
    site.bell("backup create web mute").await?;
    site.bell("vm set web --name shop").await?;
    let (_, kills) =
        crate::tasks::through_kills(&mut site, "backup test shop --latest", true).await?;
    ensure!(kills > 4, "{kills}");
    site.refused("backup test mute --latest --agent-wait 2s", "agent").await?;
    site.refused(&format!("backup test mute --id {} --agent-wait 1s", older.id()), "agent").await?;
    let shown = site.refused("protection", "its last restore test failed").await?;
    ensure!(shown.out.contains("a restore test passed"), "{shown:?}");
    site.back_up("mute").await?;

    let task = site.bell("backup test mute --latest --detach").await?["task_id"].clone();
    let count = async || anyhow::Ok(site.bell("vm list").await?.as_array().map(Vec::len));
    wait_for("the test VM", SOON, async || Ok(count().await?.filter(|it| *it == 3))).await?;
    site.bell(&format!("task cancel {task}")).await?;
    site.refused(&format!("task wait {task}"), "cancelled").await?;
    ensure!(site.status("mute").await?["state"] == "ready");
    ensure!(count().await? == Some(2) && site.bell("disk list").await? == json!([]));
    web.noticed_nothing()?;
    drop(web);
    site.finish().await
}

#[tokio::test]
async fn an_interrupted_restore_test_blames_no_backup_and_its_vm_is_deleted() -> Result<()> {
    let mut site = Site::start(Options::patient(1)).await?;
    site.create_with("mute", &[]).await?;
    site.back_up("mute").await?;

    let task = begin_test(&site).await?;
    site.bell("cluster shutdown --yes").await?;
    site.refused(&format!("task wait {task}"), "has no result").await?;
    site.refused("backup test mute --latest", "bell cluster start").await?;
    site.bell("cluster start").await?;
    left_no_trace(&site).await?;

    shut_down_during_a_live_validation(&site).await?;
    site.bell("cluster start").await?;
    left_no_trace(&site).await?;

    let task = begin_test(&site).await?;
    site.cluster.node(1).kill_agent();
    site.refused(&format!("task wait {task}"), "the cluster keeps trying").await?;
    site.cluster.node(1).start_agent()?;
    left_no_trace(&site).await?;

    site.bell("node drain node1").await?;
    site.refused("backup test mute --latest", "no node can run the test vm").await?;
    left_no_trace(&site).await?;
    site.finish().await
}

/// Begins to test the VM `mute`, and returns the task once the test VM runs.
async fn begin_test(site: &Site) -> Result<Value> {
    let task = site.bell("backup test mute --latest --detach").await?["task_id"].clone();
    let copy = wait_for("the test VM", SOON, async || {
        let vms = site.bell("vm list").await?;
        Ok(vms.as_array().into_iter().flatten().find(|it| it["state"] == "running").cloned())
    })
    .await?;
    // The only host is a single point of failure, but not for a VM that is about to be deleted.
    let name = copy["spec"]["name"].as_str().unwrap_or_default();
    let shown = site.bell(&format!("protection {name}")).await?.to_string();
    ensure!(shown.contains("the temporary VM of a test"), "{shown}");
    Ok(task)
}

/// Shuts the cluster down while the validation's guest runs, and checks that the validation ends without a result.
async fn shut_down_during_a_live_validation(site: &Site) -> Result<()> {
    // Without the hold, the validation of one node could end before the shutdown begins.
    let booted = site.cluster.failpoints()?.hold("task.start.activate.after")?;
    let validation = reach(&booted, site.spawn("cluster validate --live")).await?;
    let shutdown = site.spawn_json("cluster shutdown --yes");
    wait_for("the shutdown to begin", SOON, async || {
        Ok(site.bell("cluster status").await?["shutdown"].is_object().then_some(()))
    })
    .await?;
    booted.release();
    shutdown.json().await?;
    let answer = validation.answer().await?;
    ensure!(answer.code != 0 && answer.err.contains("the cluster is shut down"), "{answer:?}");
    Ok(())
}

async fn left_no_trace(site: &Site) -> Result<()> {
    wait_for("the test VM to go, and the backup to be ready", SOON, async || {
        let (vms, status) = (site.bell("vm list").await?, site.status("mute").await?);
        ensure!(status["last_test_ms"] == 0, "a result was recorded: {status}");
        let is_gone = vms.as_array().is_some_and(|vms| vms.len() == 1);
        Ok((is_gone && status["state"] == "ready").then_some(()))
    })
    .await
}

#[tokio::test]
async fn a_policy_copies_and_tests_its_backups() -> Result<()> {
    let site = Site::start(Options::patient(1)).await?;
    let (web, far) = (Subject::run(&site, "web").await?, site.cluster.root().join("far"));
    site.add_repository("far", &far).await?;
    site.bell(
        "backup policy set often --repo main --vm web --schedule *~*~*~*~* --keep-last 1 --copy-to far \
         --copy-keep last=2 --test-schedule *~*~*~*~*",
    )
    .await?;
    site.refused("backup repo remove far", "policy often").await?;
    let mut policy = json!({ "last_run_ms": 0 });
    for copies in [1, 2, 2] {
        let has_run = |it: &Value| {
            it["last_run_ms"] != policy["last_run_ms"]
                && it["running"] == false
                && it["testing"] == false
        };
        let next = async || Ok(Some(site.bell("backup policy show often").await?).filter(has_run));
        policy = wait_for("the next run", 2 * SOON, next).await?;
        ensure!(policy["last_error"] == "" && policy["last_test_error"] == "", "{policy}");
        ensure!(site.list("--repo far").await?.len() == copies);
    }
    let status = site.status("web").await?;
    ensure!(status["state"] == "ready" && status["last_test_ms"] != 0, "{status}");
    fs::rename(&far, far.with_extension("gone"))?;
    site.refused("protection", "repository far is unreachable").await?;
    drop(web);
    site.finish().await
}

#[tokio::test]
async fn a_policy_prunes_no_backup_of_a_vm_that_it_does_not_cover() -> Result<()> {
    let site = Site::start(Options::patient(1)).await?;
    let subjects = [Subject::run(&site, "web").await?, Subject::run(&site, "db").await?];
    let run_twice = async || {
        for _ in 0..2 {
            site.bell("backup policy run nightly").await?;
            let ended = async || {
                let policy = site.bell("backup policy show nightly").await?;
                Ok(Some(policy).filter(|it| it["running"] == false))
            };
            let policy = wait_for("the run to end", 2 * SOON, ended).await?;
            ensure!(policy["last_error"] == "", "{policy}");
        }
        Ok(())
    };
    site.bell("backup policy set nightly --vm web --schedule @yearly").await?;
    run_twice().await?;
    site.bell("backup policy delete nightly").await?;
    site.bell("backup policy set nightly --vm db --schedule @yearly --keep-last 1").await?;
    run_twice().await?;
    assert_eq!((site.list("web").await?.len(), site.list("db").await?.len()), (2, 1));

    site.bell("pool create team").await?;
    site.bell("backup policy set nightly --pool team --schedule @yearly --keep-last 1").await?;
    site.refused("pool delete team --yes", "backup policy nightly covers it").await?;
    run_twice().await?;
    assert_eq!((site.list("web").await?.len(), site.list("db").await?.len()), (2, 1));
    site.bell("pool add team web").await?;
    ensure!(site.status("web").await?["policies"] == json!(["nightly"]));
    ensure!(site.status("db").await?["policies"] == json!([]));
    run_twice().await?;
    assert_eq!((site.list("web").await?.len(), site.list("db").await?.len()), (1, 1));

    let file = site.cluster.root().join("policy.toml");
    let policy = "name = 'nightly'\nschedule = '@yearly'\nall_vms = true\nkeep = { last = 2 }";
    fs::write(&file, format!("[[backup_policies]]\n{policy}"))?;
    site.bell(&format!("apply -f {} --yes", file.display())).await?;
    run_twice().await?;
    assert_eq!((site.list("web").await?.len(), site.list("db").await?.len()), (2, 2));
    drop(subjects);
    site.finish().await
}

#[test]
#[ignore = "needs root and the network programs"]
fn a_test_vm_has_a_network_of_its_own() {
    own_network::in_a_network_of_its_own("a_test_vm_has_a_network_of_its_own", || {
        own_network::run(std::process::Command::new("ip").args(["link", "set", "lo", "up"]));
        tokio::runtime::Runtime::new().unwrap().block_on(isolated()).unwrap();
    });
}

async fn isolated() -> Result<()> {
    let site = Site::start(Options::patient(1)).await?;
    site.create_with("web", &[]).await?;
    for line in [
        "network create lan",
        "vm nic add web network=lan",
        "vm set web --tag prod",
        "backup create web",
    ] {
        site.bell(line).await?;
    }
    let task = site.bell("backup test web --latest --detach").await?["task_id"].clone();
    let copy = wait_for("the test VM", SOON, async || {
        Ok(site
            .bell("vm list")
            .await?
            .as_array()
            .into_iter()
            .flatten()
            .find(|it| it["state"] == "running")
            .cloned())
    })
    .await?;
    let show = format!("network show {}", copy["spec"]["name"].as_str().unwrap_or_default());
    let network = site.bell(&show).await?;
    ensure!(
        network["kind"] == "isolated" && copy["spec"]["nics"][0]["bridge"] == network["bridge"],
        "{copy} {network}"
    );
    ensure!(copy["tags"] == json!({}));
    site.bell(&format!("task cancel {task}")).await?;
    site.refused(&format!("task wait {task}"), "cancelled").await?;
    site.refused(&show, "no network").await?;
    site.finish().await
}
