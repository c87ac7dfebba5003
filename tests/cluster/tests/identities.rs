//! All hosts get new addresses, certificates renew themselves, and the CA is rotated, while a guest keeps running.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::node::{Node, join_with};
use bellwether_cluster_tests::process::Daemon;
use bellwether_cluster_tests::{Cluster, Options, Watch, wait_for};
use bellwether_pki::{Ca, IdentityFiles, ServerIdentity, Validity, client_config, connect_channel};
use bellwether_proto::v1;
use bellwether_proto::v1::member_identity_client::MemberIdentityClient;
use serde_json::json;

const SOON: Duration = Duration::from_secs(60);
const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);
const CONFLICT: i32 = 4;

#[tokio::test]
async fn addresses_certificates_and_the_ca_change_under_a_running_guest() -> Result<()> {
    let mut cluster = Cluster::start(Options::patient(3)).await?;
    let web = cluster.run(&cluster.guest("web")?).await?;
    let db = cluster.run(&cluster.guest("db")?).await?.vm_id().to_owned();
    cluster.bell().text(&["vm", "checkpoint", "create", "db", "--name", "one"]).await?;
    cluster.bell().text(&["vm", "save", "db"]).await?;
    let state_key = controller(&cluster, "state-key", &cluster.nodes()[0].controller_dir(), &[])?;

    renumber_and_renew(&mut cluster).await.context("new addresses")?;
    undo_a_new_address(&mut cluster).await.context("a mistaken address")?;
    let pids = |cluster: &mut Cluster| {
        cluster.ensure_running()?;
        anyhow::Ok(Vec::from_iter(
            cluster.nodes().iter().map(|it| (it.controller_pid(), it.agent_pid())),
        ))
    };
    let before = pids(&mut cluster)?;
    rotate(&mut cluster).await.context("rotate the CA")?;

    let token = cluster.join_token("controller").await?;
    let (newcomer, dir) = join_controller(&cluster, &token).await?;
    for dir in [dir, cluster.nodes()[0].controller_dir()] {
        ensure!(controller(&cluster, "state-key", &dir, &[])? == state_key, "another state key");
    }
    cluster.bell().text(&["vm", "restore", "db"]).await?;
    resumed(&cluster, &db).await.context("the saved VM")?;
    cluster.bell().text(&["vm", "checkpoint", "restore", "db", "one", "--stop", "--yes"]).await?;
    resumed(&cluster, &db).await.context("the checkpoint")?;

    ensure!(pids(&mut cluster)? == before, "a member was restarted");
    web.ticks_on(SOON).await?;
    ensure!(web.record().boots() == 1, "the guest rebooted");
    web.check()?;
    newcomer.kill();
    cluster.finish()
}

#[tokio::test]
async fn a_cluster_of_one_gets_a_new_address_and_grows_during_a_rotation() -> Result<()> {
    let mut cluster = Cluster::start(Options::patient(1)).await?;
    renumber_and_renew(&mut cluster).await.context("the new address")?;
    let bell = cluster.bell().clone();
    let of_old_ca = cluster.join_token("controller").await?;
    let ready = bell.json(&["cluster", "rotate-ca", "--yes"]).await?;
    let (newcomer, dir) = join_controller(&cluster, &of_old_ca).await?;

    let (token, idle) = (cluster.join_token("agent").await?, cluster.root().join("idle"));
    let address = cluster.subnet().address(14);
    join_with(&cluster.binaries().node()?.agent, &token, &idle, "idle", address).await?;
    let both = std::fs::read_to_string(idle.join("rotation.pem"))?;
    ensure!(both.matches("BEGIN CERTIFICATE").count() == 2, "the agent lacks a CA");
    ensure!(!both.contains(" KEY-----"), "the agent has a CA's key");
    wait_for("the rotation to wait for the agent", SOON, async || {
        let status = bell.json(&["cluster", "rotate-ca", "--status"]).await?;
        Ok((status["waiting_for"] == json!(["agent idle"])).then_some(()))
    })
    .await?;
    let finish = ["cluster", "rotate-ca", "--finish", "--yes"];
    bell.refused(&finish, CONFLICT, &["agent idle"]).await?;
    bell.text(&["node", "remove", "idle"]).await?;
    bell.text(&finish).await?;
    let pins = IdentityFiles::load(&dir)?.trusted().pins();
    ensure!(pins.len() == 1 && ready["fingerprint"] == pins[0].to_string(), "{pins:?}");
    newcomer.kill();
    cluster.finish()
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

fn controller(cluster: &Cluster, verb: &str, data_dir: &Path, words: &[&str]) -> Result<Vec<u8>> {
    let mut command = Command::new(&cluster.binaries().controller);
    let output = command.args([verb, "--data-dir"]).arg(data_dir).args(words).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(output.stdout)
}

/// Creates an administrator and a `bell` context, both called `name`, and uses that context once.
async fn administrator(cluster: &Cluster, name: &str) -> Result<PathBuf> {
    let (dir, first) = (cluster.root().join(name), &cluster.nodes()[0]);
    let (to, endpoint) = (text(&dir), first.api().to_string());
    controller(cluster, "admin-identity", &first.controller_dir(), &["--name", name, "--to", &to])?;
    cluster
        .bell()
        .text(&["context", "add", name, "--endpoint", &endpoint, "--identity", &to])
        .await?;
    cluster.bell().text(&["--context", name, "certificate", "list"]).await?;
    Ok(dir)
}

fn expire_soon(cluster: &Cluster, dir: &Path) -> Result<()> {
    let ca = Ca::load(&cluster.nodes()[0].controller_dir())?;
    IdentityFiles::renew_with(&ca, dir, Validity::days(SystemTime::now(), 200))?;
    Ok(())
}

fn is_renewed(dir: &Path) -> Result<bool> {
    Ok(IdentityFiles::load(dir)?.expires_at()? > SystemTime::now() + 4 * YEAR)
}

/// Gives all hosts new addresses at once. No controller is then at its recorded address, so there is no quorum to
/// commit the change. Then waits for the certificates to renew.
async fn renumber_and_renew(cluster: &mut Cluster) -> Result<()> {
    let subnet = cluster.subnet();
    let numbers = 1..=cluster.nodes().len();
    let mut dirs = Vec::new();
    for number in numbers.clone() {
        let others = numbers.clone().filter(|it| *it != number);
        let hint = |it: usize| format!("--controller=node{it}={}", subnet.address(10 + it));
        let hints: Vec<_> = others.map(hint).collect();
        let node = cluster.node(number);
        node.kill_controller();
        node.kill_agent();
        node.address = subnet.address(10 + number);
        let (address, own) = (node.address.to_string(), [node.controller_dir(), node.agent_dir()]);
        let options = own.each_ref().map(|dir| format!("--data-dir={}", dir.display()));
        let mut words = vec!["node", "set-address", &address];
        words.extend(options.iter().chain(&hints).map(String::as_str));
        cluster.bell().text(&words).await?;
        dirs.extend(own);
    }
    dirs.iter().try_for_each(|dir| expire_soon(cluster, dir))?;
    for number in numbers {
        cluster.node(number).start_controller()?;
        cluster.node(number).start_agent()?;
    }
    cluster.reconnect()?;
    wait_for("the cluster to record the addresses", SOON, async || {
        let (status, nodes) = (cluster.admin().status().await?, cluster.admin().nodes().await?);
        let controllers = status.controllers.into_iter().filter_map(|it| Some(it.member?.address));
        let all: Vec<_> = controllers.chain(nodes.into_iter().map(|it| it.address)).collect();
        let is_new =
            |it: &String| (11..=13).any(|new| it.starts_with(&subnet.address(new).to_string()));
        ensure!(all.iter().all(is_new), "{all:?}");
        Ok(Some(()))
    })
    .await?;
    cluster.wait_whole().await?;
    for dir in &dirs {
        wait_for("a renewal", SOON, async || Ok(is_renewed(dir)?.then_some(()))).await?;
    }
    // The `bell` context must have picked up the new addresses too.
    cluster.bell().text(&["cluster", "status"]).await.map(drop)
}

/// A controller announces a wrong address by mistake. It then restarts at its real address, before it has seen the
/// committed change.
async fn undo_a_new_address(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leader().await?;
    let (number, mistake) = (cluster.other_than(&[leader])?, cluster.subnet().address(20));
    cluster.node(number).kill_controller();
    let tls = client_config(&IdentityFiles::load(&cluster.node(number).controller_dir())?)?;
    let others = cluster.nodes().iter().filter(|node| node.number != number);
    let connect =
        |node: &Node| connect_channel(node.raft(), tls.clone(), ServerIdentity::AnyController);
    let channels = Vec::from_iter(others.map(connect));
    let is_at = async |cluster: &Cluster, address: IpAddr| {
        let status = cluster.admin().status().await?;
        let mut members = status.controllers.into_iter().filter_map(|it| it.member);
        let recorded = members.find(|it| it.id == number as u64).unwrap_or_default().address;
        anyhow::Ok((recorded == address.to_string()).then_some(()))
    };
    wait_for("the mistake to be recorded", SOON, async || {
        for channel in &channels {
            let request = v1::AnnounceAddressRequest { address: mistake.to_string() };
            MemberIdentityClient::new(channel.clone()).announce_address(request).await?;
        }
        is_at(cluster, mistake).await
    })
    .await?;
    cluster.node(number).start_controller()?;
    let own = cluster.node(number).address;
    wait_for("its own address to be recorded", SOON, async || is_at(cluster, own).await).await?;
    cluster.wait_whole().await
}

async fn rotate(cluster: &mut Cluster) -> Result<()> {
    let bell = cluster.bell().clone();
    let ada = administrator(cluster, "ada").await?;
    expire_soon(cluster, &ada)?;
    bell.text(&["--context", "ada", "vm", "list"]).await?;
    ensure!(is_renewed(&ada)?, "`bell` has not renewed its identity");
    administrator(cluster, "bob").await?;

    let (token, down) = (cluster.join_token("controller").await?, cluster.root().join("down"));
    let address = cluster.subnet().address(14);
    join_with(&cluster.binaries().controller, &token, &down, "down", address).await?;
    bell.text(&["cluster", "rotate-ca", "--yes", "--no-wait"]).await?;
    wait_for("the rotation to wait for one member", SOON, async || {
        let status = bell.json(&["cluster", "rotate-ca", "--status"]).await?;
        Ok((status["waiting_for"] == json!(["controller down"])).then_some(()))
    })
    .await?;
    bell.text(&["cluster", "remove-controller", "down"]).await?;
    let ready = bell.json(&["cluster", "rotate-ca"]).await?;
    ensure!(
        ready["phase"] == "ready" && ready["old_administrators"] == json!(["ada", "bob"]),
        "{ready}"
    );

    bell.text(&["--context", "ada", "vm", "list"]).await?;
    let finish = ["cluster", "rotate-ca", "--finish", "--yes"];
    bell.refused(&finish, CONFLICT, &["used by administrator bob."]).await?;
    let done = bell.json(&[&finish[..], &["--force"]].concat()).await?;
    ensure!(done["fingerprint"] == ready["fingerprint"] && done["phase"] == "", "{done}");
    bell.text(&["--context", "ada", "vm", "list"]).await?;
    let refused = bell.run(&["--context", "bob", "vm", "list"]).await?;
    ensure!(refused.code != 0 && refused.err.contains("rotated"), "{}", refused.err);
    old_certificate_is_refused(cluster, &done).await?;

    cluster.reconnect()?;
    expire_soon(cluster, &ada)?;
    bell.text(&["certificate", "revoke", "ada", "--yes"]).await?;
    let refused = bell.run(&["--context", "ada", "vm", "list"]).await?;
    ensure!(refused.err.contains("revoked") && !is_renewed(&ada)?, "{}", refused.err);
    for dir in cluster.nodes().iter().flat_map(|it| [it.controller_dir(), it.agent_dir()]) {
        let pins = IdentityFiles::load(&dir)?.trusted().pins();
        ensure!(pins.len() == 1 && done["fingerprint"] == pins[0].to_string(), "{pins:?}");
    }
    Ok(())
}

/// Checks that a certificate from the old CA is refused. The client is made to trust the new CA too, so the refusal
/// must come from the server.
async fn old_certificate_is_refused(cluster: &Cluster, status: &serde_json::Value) -> Result<()> {
    let dir = cluster.root().join("bob");
    let old = IdentityFiles::load(&dir)?;
    let both = old.ca_pem() + status["certificate"].as_str().context("no certificate")?;
    old.install(&dir, &bellwether_pki::TrustedCas::from_pem(&both)?, &old.certificate_pem())?;
    let refused = cluster.bell().run(&["--context", "bob", "vm", "list"]).await?;
    ensure!(refused.code != 0 && refused.err.contains("retired"), "{}", refused.err);
    Ok(())
}

async fn join_controller(cluster: &Cluster, token: &str) -> Result<(Daemon, PathBuf)> {
    let (program, dir) = (&cluster.binaries().controller, cluster.root().join("late"));
    join_with(program, token, &dir, "late", cluster.subnet().address(15)).await?;
    let mut command = Command::new(program);
    let daemon = Daemon::spawn(
        command.args(["run", "--data-dir"]).arg(&dir),
        &cluster.root().join("late.log"),
    )?;
    wait_for("the newcomer to vote", SOON, async || {
        let status = cluster.admin().status().await?;
        let voters = status.controllers.iter().filter(|it| it.voter).count();
        Ok((voters > cluster.nodes().len()).then_some(()))
    })
    .await?;
    Ok((daemon, dir))
}

async fn resumed(cluster: &Cluster, vm_id: &str) -> Result<()> {
    cluster.admin().settled("db", &["running"], SOON).await?;
    let watch = Watch::start(cluster.runtime_dirs(), vm_id);
    watch.ticks_on(SOON).await?;
    ensure!(watch.record().boots() == 0, "the guest booted");
    Ok(())
}
