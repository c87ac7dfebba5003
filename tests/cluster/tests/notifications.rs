//! When a node dies, webhooks and a real mail server must be notified, even though one receiver is down and the leader
//! changes.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::{Cluster, Options, Server, tool, wait_for};
use parking_lot::Mutex;
use ring::hmac;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::directories::{SOON, bell, bell_fails, listens, write, write_certificate};

const KEY: &str = "signing-key";
const WEBHOOK_PORT: u16 = 8443;
/// A port at which connections are never answered.
const SILENT_PORT: u16 = 8444;
const MAIL_PORT: u16 = 2525;
/// A test's cluster warns of this if the disk of this machine is nearly full.
const LOW_SPACE: &str = "is nearly full";
/// The longest time for which the first mail of an incident is held back.
const SETTLE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn with_servers_a_dead_node_is_reported_by_webhook_and_mail() -> Result<()> {
    let mut cluster = Cluster::start(Options::patient(3)).await?;
    cluster.wait_for_web().await?;
    let ca = write_certificate(&cluster)?;
    let receiver = Receiver::start(&cluster).await?;
    let _silent = TcpListener::bind(cluster.spare_address(SILENT_PORT)).await?;
    let _mail_server = start_mail_server(&cluster).await?;
    let leader = cluster.leader().await?;
    let victim = cluster.other_than(&[leader])?;
    let name = cluster.node(victim).name.clone();
    add_targets(&cluster, &ca, &name).await?;
    bell(&cluster, "notify test chat").await?;
    ensure!(
        receiver.bodies("/chat").iter().any(|body| body["test"] == true),
        "no signed test message"
    );
    bell_fails(&cluster, "notify test flaky", "503").await?;
    bell_fails(&cluster, "notify test moved", "redirects are not followed").await?;

    cluster.node(victim).kill_agent();
    let alert = format!("{name} is unreachable");
    receiver.gets("/chat", &alert).await?;
    wait_for("the mail", SOON + SETTLE, async || {
        let log = std::fs::read_to_string(cluster.root().join("mail.log"))?;
        Ok((log.contains(&format!("Subject: [demo] warn: {alert}"))
            && log.contains("To: ops@example.com"))
        .then_some(()))
    })
    .await?;
    receiver.gets("/chat", "notifications to flaky fail").await?;
    let failing = target(&cluster, "flaky").await?;
    ensure!(failing["pending"] != 0 && failing["last_error"] != "", "{failing}");
    ensure!(
        !failing.to_string().contains("/flaky") && !failing.to_string().contains(KEY),
        "{failing}"
    );

    cluster.node(leader).kill_controller();
    receiver.0.lock().has_recovered = true;
    receiver.gets("/flaky", &alert).await?;
    wait_for("the backlog to be sent", SOON, async || {
        let now = target(&cluster, "flaky").await?;
        Ok((now["pending"] == 0 && now["last_error"] == "").then_some(()))
    })
    .await?;
    let sent = receiver.bodies("/flaky").into_iter().find(|body| body.to_string().contains(&alert));
    let events = sent.as_ref().and_then(|body| body["events"].as_array()).context("no events")?;
    ensure!(events.len() > 1 && events.is_sorted_by_key(|it| it["seq"].as_u64()), "{events:?}");
    ensure!(events.iter().all(|it| it["level"] != "info"), "{events:?}");
    let log = bell(&cluster, "event list").await?.to_string();
    ensure!(log.matches("notifications to flaky fail").count() == 1, "{log}");
    ensure!(receiver.bodies("/errors").is_empty(), "a warning passed the level `error`");
    let about_node = receiver.events("/node");
    ensure!(
        !about_node.is_empty() && about_node.iter().all(|it| it["node"] == name),
        "{about_node:?}"
    );
    receiver.gets("/chat", &format!("controller node{leader} is unreachable")).await?;
    bell(&cluster, "notify remove flaky").await?;
    bell_fails(&cluster, "notify test flaky", "no notification target").await?;
    cluster.finish()
}

#[tokio::test]
async fn with_servers_a_dead_host_sends_one_mail_and_one_when_it_is_back() -> Result<()> {
    let mut cluster = Cluster::start(Options::patient(3)).await?;
    let ca = write_certificate(&cluster)?;
    let receiver = Receiver::start(&cluster).await?;
    let _mail_server = start_mail_server(&cluster).await?;
    let watch = cluster.run(&cluster.guest("web")?).await?;
    drop(watch);
    let (key, url) = (
        write(&cluster, "key", KEY)?,
        format!("https://{}/chat", cluster.spare_address(WEBHOOK_PORT)),
    );
    let url = write(&cluster, "url", &url)?;
    bell(
        &cluster,
        &format!("notify add-webhook chat --url-file {url} --secret-file {key} --ca-file {ca}"),
    )
    .await?;
    let server = cluster.spare_address(MAIL_PORT);
    let addresses = "--from lab@example.com --to ops@example.com";
    bell(
        &cluster,
        &format!("notify add-mail mail --server smtp://{server} {addresses} --ca-file {ca}"),
    )
    .await?;
    let log = cluster.root().join("mail.log");
    let mails = async |count: usize| {
        let subjects = async || {
            let mut log = std::fs::read_to_string(&log)?;
            if log.contains(LOW_SPACE) {
                log = log.replace(" (and 1 more)", "");
            }
            let all = log.lines().filter_map(|it| it.strip_prefix("Subject: "));
            let all = Vec::from_iter(all.filter(|it| !it.contains(LOW_SPACE)).map(str::to_owned));
            Ok(Some(all).filter(|all| all.len() >= count))
        };
        wait_for("a mail", SOON + SETTLE, subjects).await
    };

    let lost = cluster.home_of("web").await?;
    cluster.node(lost).power_off();
    let opening = format!("[demo] error: node{lost} is down");
    ensure!(mails(1).await? == [opening.clone()], "{:?}", mails(1).await?);
    for text in [
        "is unreachable; it may",
        "failover of VM web",
        "bring it back",
        "is not ready to fail over",
    ] {
        receiver.gets("/chat", text).await?;
    }
    let mut events = receiver.events("/chat");
    events.retain(|it| !it["text"].to_string().contains(LOW_SPACE));
    ensure!(events.iter().all(|it| it["incident"]["id"] == 1), "{events:?}");
    let status = cluster.bell().text(&["status"]).await?;
    let sentences = [
        format!("node{lost} is down since"),
        "VM web runs again on".into(),
        "would end the quorum".into(),
    ];
    ensure!(sentences.iter().all(|it| status.contains(it)), "{status}");

    cluster.node(lost).power_on()?;
    let all = mails(2).await?;
    ensure!(all == [opening, format!("[demo] over: node{lost} was lost")], "{all:?}");
    wait_for("the receipt", SOON, async || {
        Ok((target(&cluster, "mail").await?["pending"] == 0).then_some(()))
    })
    .await?;
    cluster.finish()
}

async fn add_targets(cluster: &Cluster, ca: &str, node: &str) -> Result<()> {
    let key = write(cluster, "key", KEY)?;
    let about_node = format!("--node {node}");
    for (name, port, filter) in [
        ("absent", SILENT_PORT, ""),
        ("chat", WEBHOOK_PORT, ""),
        ("errors", WEBHOOK_PORT, "--level error"),
        ("flaky", WEBHOOK_PORT, ""),
        ("moved", WEBHOOK_PORT, "--text never"),
        ("node", WEBHOOK_PORT, about_node.as_str()),
    ] {
        let url =
            write(cluster, "url", &format!("https://{}/{name}", cluster.spare_address(port)))?;
        let line = format!(
            "notify add-webhook {name} --url-file {url} --secret-file {key} --ca-file {ca} {filter}"
        );
        bell(cluster, &line).await?;
        if name == "absent" {
            let headers = write(cluster, "headers", &format!("X-Key: {KEY}\n"))?;
            let given = format!("--headers-file {headers}");
            for (option, count) in [(given.as_str(), 1), ("", 1), ("--no-headers", 0)] {
                let shown = bell(cluster, &format!("{line} {option}")).await?;
                let names = shown["webhook"]["header_names"].as_array().map_or(0, Vec::len);
                ensure!(names == count && !shown.to_string().contains(KEY), "{shown}");
            }
        }
    }
    let server = cluster.spare_address(MAIL_PORT);
    let add = format!("notify add-mail mail --server smtp://{server} --from lab@example.com");
    bell_fails(cluster, &format!("{add} --to nobody"), "not a mail address").await?;
    bell(cluster, &format!("{add} --to ops@example.com --ca-file {}", cluster.ca_file().display()))
        .await?;
    bell_fails(cluster, "notify test mail", "certificate").await?;
    bell(cluster, &format!("{add} --to ops@example.com --ca-file {ca}")).await.map(drop)
}

async fn target(cluster: &Cluster, name: &str) -> Result<Value> {
    let all = bell(cluster, "notify list").await?;
    all.as_array()
        .into_iter()
        .flatten()
        .find(|it| it["name"] == name)
        .cloned()
        .context("it is not listed")
}

/// Starts a mail server that requires STARTTLS, and prints the messages that it receives.
async fn start_mail_server(cluster: &Cluster) -> Result<Server> {
    let address = cluster.spare_address(MAIL_PORT);
    let mut command = Command::new(tool("python3")?);
    command.current_dir(cluster.root()).args([
        "-u",
        "-m",
        "aiosmtpd",
        "-n",
        "-l",
        &address.to_string(),
    ]);
    command.args(["--tlscert", "server.pem", "--tlskey", "server-key.pem"]);
    let server = cluster.spawn_server("mail", command)?;
    listens(address).await?;
    Ok(server)
}

#[derive(Default)]
struct Log {
    /// Until this is set, `/flaky` answers 503.
    has_recovered: bool,
    /// The path and the body of each request that was signed and accepted.
    accepted: Vec<(String, Value)>,
}

/// An HTTPS server for webhooks.
#[derive(Clone, Default)]
struct Receiver(Arc<Mutex<Log>>);

impl Receiver {
    async fn start(cluster: &Cluster) -> Result<Self> {
        let certificate = CertificateDer::from_pem_file(cluster.root().join("server.pem"))?;
        let key = PrivateKeyDer::from_pem_file(cluster.root().join("server-key.pem"))?;
        let config = ServerConfig::builder_with_provider(bellwether_pki::provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)?;
        let (tls, receiver) = (TlsAcceptor::from(Arc::new(config)), Self::default());
        let (listener, server) =
            (TcpListener::bind(cluster.spare_address(WEBHOOK_PORT)).await?, receiver.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(server.clone().answer(tls.clone(), stream));
            }
        });
        Ok(receiver)
    }

    async fn answer(self, tls: TlsAcceptor, stream: TcpStream) -> Result<()> {
        let (mut stream, mut head) = (BufReader::new(tls.accept(stream).await?), String::new());
        while stream.read_line(&mut head).await? > "\r\n".len() {}
        let header =
            |name: &str| head.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
        let mut body = vec![0; header("content-length: ").parse()?];
        stream.read_exact(&mut body).await?;
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, KEY.as_bytes()), &body);
        let signature = bellwether_types::hex::encode(tag.as_ref());
        let status = match head.split(' ').nth(1).unwrap_or_default() {
            _ if header("x-bellwether-signature: sha256=") != signature => "403 Forbidden",
            "/moved" => "307 Temporary Redirect\r\nLocation: /errors",
            "/flaky" if !self.0.lock().has_recovered => "503 Service Unavailable",
            path => {
                let body = serde_json::from_slice(&body)?;
                self.0.lock().accepted.push((path.to_owned(), body));
                "200 OK"
            }
        };
        stream
            .write_all(format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").as_bytes())
            .await?;
        Ok(stream.shutdown().await?)
    }

    fn bodies(&self, path: &str) -> Vec<Value> {
        self.0
            .lock()
            .accepted
            .iter()
            .filter(|(to, _)| to == path)
            .map(|(_, body)| body.clone())
            .collect()
    }

    fn events(&self, path: &str) -> Vec<Value> {
        self.bodies(path)
            .iter()
            .filter_map(|body| body["events"].as_array())
            .flatten()
            .cloned()
            .collect()
    }

    async fn gets(&self, path: &str, text: &str) -> Result<()> {
        let has_it =
            || self.events(path).iter().any(|event| event["text"].to_string().contains(text));
        wait_for(&format!("`{text}` at {path}"), SOON, async || Ok(has_it().then_some(()))).await
    }
}
