//! Logins against real servers: `slapd`, Samba and an OpenID Connect provider.

mod ldap;
mod oidc;
mod samba;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::rest::{Reply, Rest};
use bellwether_cluster_tests::{Cases, Cluster, Options, wait_for};
use serde_json::{Value, json};
use tokio::net::TcpStream;

pub const SOON: Duration = Duration::from_secs(60);

#[tokio::test]
async fn with_servers_users_log_in_through_directories() -> Result<()> {
    let mut cluster = Cluster::start(Options { agents: false, ..Options::patient(3) }).await?;
    cluster.wait_for_web().await?;
    let mut cases = Cases::new();
    cases.run("LDAP", ldap::check(&mut cluster)).await;
    cases.run("OpenID Connect", oidc::check(&mut cluster)).await;
    cases.finish()?;
    cluster.finish()
}

#[tokio::test]
async fn with_servers_users_log_in_through_active_directory() -> Result<()> {
    let cluster = Cluster::start(Options { agents: false, ..Options::patient(3) }).await?;
    cluster.wait_for_web().await?;
    samba::check(&cluster).await?;
    cluster.finish()
}

/// Writes a self-signed `server.pem` and its `server-key.pem` for `Cluster::spare_address`, an IP address that no node
/// has. Returns the path of the certificate.
pub fn write_certificate(cluster: &Cluster) -> Result<String> {
    let made = rcgen::generate_simple_self_signed(vec![cluster.spare_address(0).ip().to_string()])?;
    write(cluster, "server-key.pem", &made.signing_key.serialize_pem())?;
    write(cluster, "server.pem", &made.cert.pem())
}

/// Writes a file in the cluster's directory, and returns its path.
pub fn write(cluster: &Cluster, name: &str, text: &str) -> Result<String> {
    let path = cluster.root().join(name);
    std::fs::write(&path, text)?;
    Ok(path.display().to_string())
}

pub async fn listens(address: SocketAddr) -> Result<()> {
    let connect =
        async || -> Result<Option<()>> { Ok(TcpStream::connect(address).await.ok().map(drop)) };
    wait_for(&format!("a server on {address}"), SOON, connect).await
}

pub async fn bell(cluster: &Cluster, line: &str) -> Result<Value> {
    cluster.bell().json(&line.split_whitespace().collect::<Vec<_>>()).await
}

pub async fn bell_fails(cluster: &Cluster, line: &str, cause: &str) -> Result<()> {
    let answer = cluster.bell().run(&line.split_whitespace().collect::<Vec<_>>()).await?;
    ensure!(
        answer.code != 0 && answer.err.contains(cause),
        "bell {line}: {}{}",
        answer.out,
        answer.err
    );
    Ok(())
}

async fn administrator(cluster: &Cluster, name: &str) -> Result<Rest> {
    Ok(Rest::new(cluster, 1)?.with_token(&cluster.token(name, "admin").await?))
}

async fn grant(admin: &Rest, group: &str, role: &str) -> Result<()> {
    let reply = admin.post("/api/v1/grants", json!({ "group": group, "role": role })).await?;
    ensure!(reply.status == 200, "{reply:?}");
    Ok(())
}

/// Checks that a login gave this user this role and no other.
fn is_session(reply: &Reply, name: &str, role: &str) -> Result<()> {
    let session = &reply.json["session"];
    let roles: Vec<_> =
        session["grants"].as_array().into_iter().flatten().map(|it| &it["role"]).collect();
    ensure!(session["name"] == name && roles.len() == 1 && *roles[0] == role, "{name}: {reply:?}");
    Ok(())
}

async fn log_in(rest: &Rest, user: &str, password: &str) -> Result<Reply> {
    rest.post("/api/v1/login", json!({ "user": user, "password": password })).await
}
