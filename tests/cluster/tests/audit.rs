//! The audit log and idempotency keys across a change of leader, `If-Match`, and the throttling of changes.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::rest::{Reply, Rest};
use bellwether_cluster_tests::{Cases, Cluster, Options, wait_for};
use bellwether_schema::REPLAYED_HEADER;
use futures::future::try_join_all;
use serde_json::{Value, json};

use crate::start_in_process;

const SOON: Duration = Duration::from_secs(30);
const PASSWORD: &str = "correct horse battery";
const WRONG_PASSWORD: &str = "incorrect horse battery";
const POOL: &str = "/api/v1/pools/team";

#[tokio::test]
async fn audit_log_and_idempotency_keys_survive_the_loss_of_the_leader() -> Result<()> {
    let mut cluster = Cluster::start(Options { agents: false, ..Options::patient(3) }).await?;
    let leader = cluster.leader().await?;
    let follower = cluster.other_than(&[leader])?;
    let token = cluster.token("ci", "admin").await?;
    let stranger = Rest::new(&cluster, follower)?;
    let web = stranger.with_token(&token);

    let created = expect(create_user(&web).await?, 200)?;
    let first = expect(set_pool(&web, "first").await?, 200)?;
    ensure!(!first.headers.contains_key(REPLAYED_HEADER) && created.json["user"]["name"] == "ann");
    expect(web.send("PUT", POOL, Some(json!({"description": "later"}))).await?, 200)?;
    let session = log_in_and_be_refused(&stranger).await?;
    let before = cluster.bell().text(&["audit", "export"]).await?;

    cluster.node(leader).kill_controller();
    wait_for("a new leader", SOON, async || Ok((web.get(POOL).await?.status == 200).then_some(())))
        .await?;

    let mut cases = Cases::new();
    cases.run("the entries", entries(&cluster)).await;
    cases.run("replays", replays(&cluster, &web, &first)).await;
    let secrets = [PASSWORD, WRONG_PASSWORD, &token, &session];
    cases.run("the chain", chain(&cluster, &before, &secrets)).await;
    cases.run("a follower's files", files(&cluster, follower, &before)).await;
    cases.finish()?;
    cluster.finish()
}

#[tokio::test]
async fn in_process_stale_changes_and_floods_are_refused() -> Result<()> {
    let cluster = start_in_process(2).await?;
    let follower = cluster.other_than(&[cluster.leader().await?])?;
    let stranger = Rest::new(&cluster, follower)?;
    let web = stranger.with_token(&cluster.token("ci", "admin").await?);
    expect(create_user(&web).await?, 200)?;
    expect(set_pool(&web, "first").await?, 200)?;
    let session = log_in_and_be_refused(&stranger).await?;

    let mut cases = Cases::new();
    cases.run("If-Match", if_match(&web)).await;
    cases.run("a flood of changes", flood(&stranger.with_token(&session))).await;
    cases.finish()?;
    cluster.finish()
}

fn expect(reply: Reply, status: u16) -> Result<Reply> {
    ensure!(reply.status == status, "expected {status}: {reply:?}");
    Ok(reply)
}

async fn create_user(web: &Rest) -> Result<Reply> {
    let user = json!({"name": "ann", "password": PASSWORD, "role": "viewer"});
    web.with_header("idempotency-key", "user").post("/api/v1/users", user).await
}

async fn set_pool(web: &Rest, description: &str) -> Result<Reply> {
    let pool = json!({"description": description});
    web.with_header("idempotency-key", "pool").send("PUT", POOL, Some(pool)).await
}

/// Makes a valid login, a failed login and some forbidden requests. Returns the session's secret.
async fn log_in_and_be_refused(stranger: &Rest) -> Result<String> {
    let login = |user, password| {
        stranger.post("/api/v1/login", json!({"user": user, "password": password}))
    };
    let session = expect(login("ann", PASSWORD).await?, 200)?;
    expect(login("eve", WRONG_PASSWORD).await?, 401)?;
    let session = session.json["token"].as_str().context("no secret")?;
    for _ in 0..5 {
        expect(stranger.with_token(session).send("DELETE", POOL, None).await?, 403)?;
    }
    Ok(session.to_owned())
}

async fn list(cluster: &Cluster, filters: &str) -> Result<Vec<Value>> {
    let words: Vec<_> = ["audit", "list"].into_iter().chain(filters.split(' ')).collect();
    Ok(serde_json::from_value(cluster.bell().json(&words).await?)?)
}

async fn entries(cluster: &Cluster) -> Result<()> {
    let changes =
        list(cluster, "--user token:ci --action SetPool --target team --outcome done").await?;
    ensure!(
        changes.len() == 2 && changes[0]["request"].to_string().contains("later"),
        "{changes:?}"
    );
    let logins = list(cluster, "--action Login").await?;
    let logins =
        Value::from_iter(logins.iter().map(|it| json!([it["user"], it["kind"], it["outcome"]])));
    ensure!(
        logins == json!([["eve", "anonymous", "refused"], ["ann", "local", "done"]]),
        "{logins}"
    );
    let refusals = list(cluster, "--user ann --outcome refused --target team").await?;
    let count: u64 = refusals.iter().filter_map(|entry| entry["count"].as_u64()).sum();
    ensure!(count == 5 && refusals.len() < 5, "the refusals are not coalesced: {refusals:?}");
    ensure!(refusals[0]["error"].to_string().contains("access.manage"), "{refusals:?}");
    ensure!(list(cluster, "--limit 1").await?.len() == 1);
    Ok(())
}

async fn replays(cluster: &Cluster, web: &Rest, first: &Reply) -> Result<()> {
    let again = expect(set_pool(web, "first").await?, 200)?;
    ensure!(again.json == first.json && again.headers.contains_key(REPLAYED_HEADER), "{again:?}");
    ensure!(web.get(POOL).await?.json["description"] == "later", "the repeat was run");
    ensure!(expect(set_pool(web, "other").await?, 400)?.text.contains("different request"));
    ensure!(expect(create_user(web).await?, 409)?.text.contains("done already"));
    let other = web.with_token(&cluster.token("other", "admin").await?);
    expect(set_pool(&other, "other").await?, 200).context("keys are per caller").map(drop)
}

/// Sends several changes with the same version in `If-Match`, and checks that exactly one succeeds.
async fn if_match(web: &Rest) -> Result<()> {
    let read = web.get(POOL).await?;
    let web = web.with_header("if-match", read.headers.get("etag").context("no ETag")?.to_str()?);
    let edits =
        (0..4).map(|n| web.send("PUT", POOL, Some(json!({"description": format!("edit {n}")}))));
    let mut replies = try_join_all(edits).await?;
    replies.sort_by_key(|reply| reply.status);
    ensure!(replies.iter().map(|reply| reply.status).eq([200, 412, 412, 412]), "{replies:?}");
    ensure!(replies[1].json["error"]["code"] == "etag_mismatch", "{replies:?}");
    ensure!(web.get(POOL).await?.json["description"] == replies[0].json["description"]);
    Ok(())
}

async fn chain(cluster: &Cluster, before: &str, secrets: &[&str]) -> Result<()> {
    let (bell, path) = (cluster.bell(), cluster.root().join("audit.jsonl"));
    let file = path.to_str().context("the path is not UTF-8")?;
    bell.text(&["audit", "export", "--to", file]).await?;
    let export = std::fs::read_to_string(&path)?;
    ensure!(
        export.starts_with(before) && export.len() > before.len(),
        "the new leader has another log"
    );
    ensure!(!secrets.iter().any(|secret| export.contains(secret)), "a secret is in the log");
    ensure!(bell.json(&["audit", "verify"]).await?["first_seq"] == 1);
    ensure!(bell.json(&["audit", "verify", file]).await?["head_seq"] == export.lines().count());

    std::fs::write(&path, export.replacen("\"eve\"", "\"bob\"", 1))?;
    bell.refused(&["audit", "verify", file], 1, &["was altered"]).await?;
    let kept: Vec<_> = export.lines().filter(|line| !line.contains("\"eve\"")).collect();
    std::fs::write(&path, kept.join("\n"))?;
    bell.refused(&["audit", "verify", file], 1, &["missing"]).await.map(drop)
}

/// Checks that a flood of audited requests is throttled. Any user may try to revoke a token, and each attempt is
/// recorded in the audit log.
async fn flood(viewer: &Rest) -> Result<()> {
    let tries = (0..60).map(|_| viewer.send("DELETE", "/api/v1/tokens/missing", None));
    let replies = try_join_all(tries).await?;
    let count = |status| replies.iter().filter(|reply| reply.status == status).count();
    ensure!(count(404) >= 30 && count(429) > 0, "{replies:?}");
    expect(viewer.send("DELETE", "/api/v1/session", None).await?, 200).map(drop)
}

async fn files(cluster: &Cluster, node: usize, before: &str) -> Result<()> {
    let path = cluster.nodes()[node - 1].controller_dir().join(format!("audit/{:020}.jsonl", 1));
    let file = path.to_str().context("the path is not UTF-8")?;
    wait_for("the entries to be in the file", SOON, async || {
        let head = cluster.bell().json(&["audit", "verify", file]).await?["head_seq"].as_u64();
        Ok((head >= Some(before.lines().count() as u64)).then_some(()))
    })
    .await
}
