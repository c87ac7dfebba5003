//! Local users, second factors, sessions, tokens, throttling and the revocation of certificates.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::bell::Bell;
use bellwether_cluster_tests::rest::{Reply, Rest};
use bellwether_cluster_tests::{Cluster, Options, wait_for};
use ring::hmac;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::start_in_process;

const SOON: Duration = Duration::from_secs(40);
const PASSWORD: &str = "correct horse battery";

#[tokio::test]
async fn login_sessions_survive_the_loss_of_the_leader() -> Result<()> {
    let mut cluster = Cluster::start(Options { agents: false, ..Options::default() }).await?;
    cluster.wait_for_web().await?;
    let leader = cluster.leader().await?;
    let rest = Rest::new(&cluster, cluster.other_than(&[leader])?)?;
    let ada = log_in_with_bell(&cluster, leader).await?;
    let code = use_second_factor(&rest).await?;

    cluster.node(leader).kill_controller();
    let who = wait_for("the session to work with a new leader", SOON, async || {
        Ok(ada.json(&["whoami"]).await.ok())
    })
    .await?;
    ensure!(who["name"] == "ada" && who["totp"] == true, "{who}");
    let again = login(&rest, "ada", PASSWORD, &code).await?;
    ensure!(again.status == 403 && again.text.contains("has been used"), "{}", again.text);

    cluster.bell().text(&["user", "logout", "ada"]).await?;
    ada.refused(&["vm", "list"], 7, &["bell login"]).await?;
    ada.text(&["logout"]).await?;
    ada.refused(&["whoami"], 7, &["logged out"]).await?;
    cluster.node(leader).start_controller()?;
    cluster.wait_whole().await?;
    cluster.finish()
}

#[tokio::test]
async fn in_process_credentials_can_be_revoked_and_logins_are_throttled() -> Result<()> {
    let cluster = start_in_process(3).await?;
    let leader = cluster.leader().await?;
    let rest = Rest::new(&cluster, cluster.other_than(&[leader])?)?;
    check_certificates(&cluster).await?;
    let ada = log_in_with_bell(&cluster, leader).await?;
    check_tokens(&cluster, &ada, &rest).await?;
    use_second_factor(&rest).await?;
    check_throttling(&rest).await?;
    cluster.finish()
}

fn text(value: &Value) -> Result<&str> {
    value.as_str().with_context(|| format!("{value} is not text"))
}

fn utf8(path: &Path) -> Result<&str> {
    path.to_str().context("the path is not UTF-8")
}

/// Returns a `bell` that keeps its contexts apart from those of the cluster's own `bell`.
fn other_bell(cluster: &Cluster, name: &str) -> Bell {
    Bell::new(&cluster.binaries().bell, &cluster.root().join(format!("{name}.toml")))
}

async fn login(rest: &Rest, user: &str, password: &str, code: &str) -> Result<Reply> {
    rest.post("/api/v1/login", json!({ "user": user, "password": password, "code": code })).await
}

async fn log_in_with_bell(cluster: &Cluster, node: usize) -> Result<Bell> {
    let (admin, ada) = (cluster.bell(), other_bell(cluster, "ada"));
    let file = cluster.root().join("password");
    std::fs::write(&file, format!("{PASSWORD}\n"))?;
    admin
        .text(&["user", "create", "Ada", "--role", "operator", "--password-file", utf8(&file)?])
        .await?;
    let (url, me) = (cluster.nodes()[node - 1].web_url(), admin.json(&["whoami"]).await?);
    let fingerprint = text(&me["ca_fingerprint"])?;
    ada.refused(&["login", &url, "--user", "ada"], 2, &[fingerprint]).await?;
    ada.refused(
        &["login", &url, "--user", "ada", "--fingerprint", &"0".repeat(64)],
        7,
        &["fingerprint"],
    )
    .await?;
    let output = Command::new(&cluster.binaries().bell)
        .args(["login", &url, "--user", "ada", "--password-stdin", "--fingerprint", fingerprint])
        .env("BELLWETHER_CONFIG", ada.config())
        .stdin(std::fs::File::open(&file)?)
        .output()
        .await?;
    ensure!(output.status.success(), "{output:?}");
    let context = ada.json(&["context", "show"]).await?;
    ensure!(context["endpoints"].as_array().map(Vec::len) == Some(3), "{context}");
    let stored = std::fs::metadata(Path::new(text(&context["identity"])?).join("login.toml"))?;
    ensure!(stored.permissions().mode() & 0o777 == 0o600);
    ada.text(&["vm", "list"]).await?;
    ada.refused(&["user", "list"], 7, &["access.manage"]).await?;
    Ok(ada)
}

async fn check_tokens(cluster: &Cluster, ada: &Bell, rest: &Rest) -> Result<()> {
    let admin = cluster.bell();
    ada.refused(&["token", "create", "more", "--role", "admin"], 7, &["lack"]).await?;
    let secret = ada.text(&["token", "create", "ci", "--role", "viewer"]).await?;
    let (ci, file, ca) =
        (other_bell(cluster, "ci"), cluster.root().join("token"), cluster.ca_file());
    std::fs::write(&file, &secret)?;
    let url = cluster.nodes()[0].web_url();
    ci.text(&["login", &url, "--ca", utf8(&ca)?, "--token-file", utf8(&file)?]).await?;
    ci.text(&["vm", "list"]).await?;
    ci.refused(&["token", "create", "child", "--role", "viewer"], 7, &["only local users"]).await?;

    admin.text(&["role", "revoke", "operator", "--user", "ada"]).await?;
    for bell in [ada, &ci] {
        bell.refused(&["vm", "list"], 7, &["vm.view"]).await?;
    }
    admin.text(&["role", "grant", "operator", "--user", "ada"]).await?;
    ci.text(&["vm", "list"]).await?;
    ada.text(&["token", "revoke", "ci"]).await?;
    ci.refused(&["vm", "list"], 7, &["revoked"]).await?;

    let parent =
        admin.text(&["token", "create", "parent", "--role", "admin", "--expires", "1h"]).await?;
    ada.refused(&["token", "revoke", "parent"], 3, &["no token"]).await?;
    let parent = rest.with_token(parent.trim());
    let child = |valid_s: u64| json!({ "name": "child", "role": "viewer", "valid_s": valid_s });
    let longer = parent.post("/api/v1/tokens", child(7200)).await?;
    ensure!(longer.status == 403, "{}", longer.text);
    let short = parent.post("/api/v1/tokens", child(1)).await?;
    let short = rest.with_token(text(&short.json["token"])?);
    wait_for("the token to expire", SOON, async || {
        let reply = short.get("/api/v1/session").await?;
        Ok((reply.status == 401 && reply.text.contains("has expired")).then_some(()))
    })
    .await
}

/// Turns Ada's second factor on, logs in with it, and returns the code that was used.
async fn use_second_factor(rest: &Rest) -> Result<String> {
    let session = rest.with_token(text(&login(rest, "ada", PASSWORD, "").await?.json["token"])?);
    let begun = session.post("/api/v1/session/totp", json!({ "password": PASSWORD })).await?;
    let secret = data_encoding::BASE32_NOPAD.decode(text(&begun.json["secret"])?.as_bytes())?;
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, &secret);
    let step = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() / 30;
    let [first, next] = [step, step + 1].map(|step| {
        let tag = hmac::sign(&key, &step.to_be_bytes());
        let digest: &[u8] = tag.as_ref();
        let chosen = &digest[usize::from(digest[19] % 16)..][..4];
        let number = chosen.iter().fold(0_u64, |number, byte| number * 256 + u64::from(*byte));
        format!("{:06}", number % (1 << 31) % 1_000_000)
    });
    let confirmed = session.post("/api/v1/session/totp/confirm", json!({ "code": first })).await?;
    ensure!(confirmed.status < 300, "{}", confirmed.text);
    let asked = login(rest, "ada", PASSWORD, "").await?.json;
    ensure!(asked["code_required"] == true && asked["token"] == "", "{asked}");
    ensure!(login(rest, "ada", PASSWORD, "12345").await?.status == 401);
    let opened = login(rest, "ada", PASSWORD, &next).await?;
    ensure!(opened.json["session"]["name"] == "ada", "{}", opened.text);
    Ok(next)
}

async fn check_throttling(rest: &Rest) -> Result<()> {
    let known = login(rest, "ada", "not the password", "").await?;
    for _ in 0..5 {
        let unknown = login(rest, "nobody", "not the password", "").await?;
        ensure!((unknown.status, &unknown.text) == (401, &known.text), "{}", unknown.text);
    }
    let limited = login(rest, "Nobody", "not the password", "").await?;
    ensure!(
        limited.status == 429 && limited.json["error"]["code"] == "rate_limited",
        "{}",
        limited.text
    );
    ensure!(limited.text.contains("try again in"), "{}", limited.text);
    ensure!(login(rest, "ada", PASSWORD, "").await?.json["code_required"] == true);
    Ok(())
}

async fn check_certificates(cluster: &Cluster) -> Result<()> {
    let (admin, node) = (cluster.bell(), &cluster.nodes()[0]);
    let me = admin.json(&["whoami"]).await?;
    admin
        .refused(
            &["certificate", "revoke", text(&me["name"])?, "--yes"],
            4,
            &["no other administrator"],
        )
        .await?;
    let as_root = async |arguments: &[&str]| {
        let mut command = Command::new(&cluster.binaries().controller);
        let output =
            command.args(arguments).arg("--data-dir").arg(node.controller_dir()).output().await?;
        ensure!(output.status.success(), "{output:?}");
        anyhow::Ok(output.stdout)
    };
    let issue = async |name: &str| {
        let (bell, dir, api) =
            (other_bell(cluster, name), cluster.root().join(name), node.api().to_string());
        as_root(&["admin-identity", "--name", "bob", "--to", utf8(&dir)?]).await?;
        bell.text(&["context", "add", name, "--endpoint", &api, "--identity", utf8(&dir)?]).await?;
        anyhow::Ok(bell)
    };
    let (used, unused) = (issue("used").await?, issue("unused").await?);
    used.text(&["vm", "list"]).await?;
    admin.text(&["certificate", "revoke", "bob", "--yes"]).await?;
    let file = cluster.root().join("used/cert.pem");
    std::fs::write(&file, as_root(&["renew", "--certificate", utf8(&file)?]).await?)?;
    for bell in [used, unused] {
        bell.refused(&["vm", "list"], 7, &["revoked"]).await?;
    }

    let later = issue("later").await?;
    let listed = later.json(&["certificate", "list"]).await?;
    let own = listed.as_array().into_iter().flatten().find(|it| it["current"] == true);
    let serial = text(&own.context("the current certificate is not listed")?["serial"])?;
    later.text(&["certificate", "revoke", "--serial", serial, "--yes"]).await?;
    later.refused(&["vm", "list"], 7, &["revoked"]).await.map(drop)
}
