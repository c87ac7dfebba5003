//! Logins through OpenID Connect. The provider is `web/tests/oidc-provider.mjs`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use bellwether_cluster_tests::rest::Rest;
use bellwether_cluster_tests::{Cluster, tool, wait_for};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::{SOON, administrator, bell, grant, is_session, listens, write};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../web/tests/oidc-provider.mjs");
const BEGIN: &str = "/api/v1/login/oidc/begin";
const FINISH: &str = "/api/v1/login/oidc/finish";

pub async fn check(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leader().await?;
    let follower = cluster.other_than(&[leader])?;
    let callback = format!("{}/oidc/callback", cluster.nodes()[follower - 1].web_url());
    let (provider, rest) = (cluster.spare_address(9000), Rest::new(cluster, follower)?);
    let mut command = Command::new(tool("node")?);
    command.arg(SCRIPT).args([
        provider.ip().to_string(),
        provider.port().to_string(),
        callback.clone(),
    ]);
    let _server = cluster.spawn_server("oidc-provider", command)?;
    listens(provider).await?;
    let secret = write(cluster, "client-secret", "client-secret\n")?;
    let add = format!("directory add-oidc sso --issuer http://{provider} --client-id bellwether");
    bell(cluster, &format!("{add} --client-secret-file {secret}")).await?;
    grant(&administrator(cluster, "oidc").await?, "operators@sso", "operator").await?;

    let elsewhere = json!({ "name": "sso", "redirect_url": callback.replace("callback", "other") });
    ensure!(rest.post(BEGIN, elsewhere).await?.status == 400, "another redirect URL was accepted");
    let browser = Browser { rest: &rest, provider, callback: &callback };
    let (olga, stranger) = (browser.log_in("olga").await?, browser.log_in("stranger").await?);
    let with = |fields: &[&str]| {
        let mut mixed = olga.clone();
        for &field in fields {
            mixed[field] = stranger[field].clone();
        }
        mixed
    };
    // The last combination uses a stolen authorisation code in the thief's own login. PKCE rejects that.
    for mixed in [with(&["state"]), with(&["attempt"]), with(&["attempt", "state"])] {
        let reply = rest.post(FINISH, mixed).await?;
        ensure!(reply.status == 401, "{reply:?}");
    }
    let reply = rest.post(FINISH, stranger).await?;
    ensure!(matches!(reply.status, 401 | 403), "a user without a role logged in: {reply:?}");

    let olga = browser.log_in("olga").await?;
    cluster.node(leader).kill_controller();
    wait_for(
        "another leader",
        SOON,
        async || Ok((cluster.leader().await? != leader).then_some(())),
    )
    .await?;
    is_session(&rest.post(FINISH, olga.clone()).await?, "olga@sso", "operator")?;
    let replayed = rest.post(FINISH, olga).await?;
    ensure!(replayed.status == 401, "{replayed:?}");
    Ok(())
}

struct Browser<'a> {
    rest: &'a Rest,
    provider: SocketAddr,
    callback: &'a str,
}

impl Browser<'_> {
    /// Begins a login and fills in the provider's form. Returns the request that finishes the login.
    async fn log_in(&self, user: &str) -> Result<Value> {
        let begun =
            self.rest.post(BEGIN, json!({ "name": "sso", "redirect_url": self.callback })).await?;
        let mut url = begun.json["url"].as_str().with_context(|| format!("{begun:?}"))?.to_owned();
        let mut cookies = BTreeMap::new();
        for form in [String::new(), format!("login={user}&password=sso-password"), String::new()] {
            url = self.follow(&url, &form, &mut cookies).await?;
        }
        let query =
            url.strip_prefix(self.callback).with_context(|| format!("redirected to {url}"))?;
        let query: BTreeMap<_, _> =
            query.split(['?', '&']).filter_map(|pair| pair.split_once('=')).collect();
        Ok(
            json!({ "attempt": begun.json["attempt"], "code": query.get("code"), "state": query.get("state") }),
        )
    }

    /// Gets a page from the provider or posts a form to it, and returns the target of the redirect.
    async fn follow(
        &self,
        url: &str,
        form: &str,
        cookies: &mut BTreeMap<String, String>,
    ) -> Result<String> {
        let (host, method) = (self.provider, if form.is_empty() { "GET" } else { "POST" });
        let path = url.strip_prefix(&format!("http://{host}")).unwrap_or(url);
        let cookie = cookies
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect::<Vec<_>>()
            .join("; ");
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: {host}\r\nCookie: {cookie}\r\nContent-Length: {}\r\n\r\n{form}",
            form.len()
        );
        let (mut stream, mut reply) = (TcpStream::connect(host).await?, String::new());
        stream.write_all(request.as_bytes()).await?;
        tokio::time::timeout(SOON, stream.read_to_string(&mut reply)).await??;
        let mut location = None;
        for (header, value) in reply.lines().filter_map(|line| line.split_once(": ")) {
            match (
                header.to_lowercase().as_str(),
                value.split(';').next().and_then(|it| it.split_once('=')),
            ) {
                ("set-cookie", Some((name, value))) => {
                    drop(cookies.insert(name.to_owned(), value.to_owned()))
                }
                ("location", _) => location = Some(value.to_owned()),
                _ => {}
            }
        }
        let Some(location) = location else { bail!("{method} {path}: {reply}") };
        Ok(location)
    }
}
