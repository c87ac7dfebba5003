//! The HTTPS port of real controllers. The gateway's own tests cover the translation in detail.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::rest::{Reply, Rest};
use bellwether_cluster_tests::{Cluster, Options, tool, wait_for};
use bellwether_proto::v1;
use bellwether_proto::v1::admin_client::AdminClient;
use bellwether_proto::v1::peers_client::PeersClient;
use serde_json::{Value, json};
use tonic::Code;

use crate::start_in_process;

const SOON: Duration = Duration::from_secs(40);

/// The body of a reply with this status.
fn body(reply: Reply, status: u16) -> Result<Value> {
    ensure!(reply.status == status, "expected {status}: {reply:?}");
    Ok(reply.json)
}

fn refused(reply: Reply, status: u16, code: &str) -> Result<()> {
    let error = &body(reply, status)?["error"];
    ensure!(error["code"] == code && error["remedy"] != "", "{error}");
    Ok(())
}

async fn wait_for_status(rest: &Rest, path: &str, status: u16) -> Result<()> {
    wait_for(&format!("{path} to give {status}"), SOON, async || {
        Ok(rest.get(path).await.is_ok_and(|reply| reply.status == status).then_some(()))
    })
    .await
}

/// A VM that can start. The emulated KVM cannot boot the image's firmware, so there the test guest is its kernel.
fn runnable_vm(cluster: &Cluster, name: &str) -> Value {
    let mut request = new_vm(name);
    if cluster.is_emulated() {
        request["vm"]["spec"]["kernel"] = json!(cluster.binaries().guest);
        request["vm"]["spec"]["cmdline"] =
            json!("tick_ms=100 journal_ms=0 dirty_mib_s=1 verify_mib_s=0");
    }
    request
}

fn new_vm(name: &str) -> Value {
    let spec = json!({"name": name, "vcpus": 1, "memory_mib": 64, "disks": [{}]});
    json!({"vm": {"spec": spec}, "new_disks": [{"image": "guest"}]})
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_can_be_managed_through_the_rest_api() -> Result<()> {
    let cluster = Cluster::start(Options::patient(1)).await?;
    let anonymous = Rest::new(&cluster, 1)?;
    let rest = anonymous.with_token(&cluster.token("script", "admin").await?);
    cluster.boot_image("guest").await?;
    refused(anonymous.get("/api/v1/vms").await?, 401, "unauthenticated")?;
    refused(rest.get("/api/v1/vms/web").await?, 404, "not_found")?;
    for request in [runnable_vm(&cluster, "web"), new_vm("db")] {
        ensure!(body(rest.post("/api/v1/provision", request).await?, 200)?["done"] == true);
    }
    let page = body(rest.get("/api/v1/vms?page_size=1").await?, 200)?;
    ensure!(page["vms"][0]["spec"]["name"] == "db" && page["next_page_token"] != "", "{page}");
    let vm = rest.get("/api/v1/vms/web").await?;
    ensure!(vm.json == cluster.bell().json(&["vm", "show", "web"]).await?, "{vm:?}");

    let etag = vm.headers["etag"].to_str()?;
    body(rest.with_header("if-none-match", etag).get("/api/v1/vms/web").await?, 304)?;
    let careful = rest.with_header("if-match", etag);
    let edit =
        |text| careful.send("PATCH", "/api/v1/vms/web/profile", Some(json!({"description": text})));
    body(edit("first").await?, 200)?;
    refused(edit("second").await?, 412, "etag_mismatch")?;

    let once = rest.with_header("idempotency-key", "start-web");
    let started = once.send("POST", "/api/v1/vms/web/start", None).await?;
    ensure!(started.status == 202, "{started:?}");
    let task = started.headers["location"].to_str()?;
    ensure!(body(rest.get(&format!("{task}/wait")).await?, 200)?["outcome"] == "done");
    let repeated = once.send("POST", "/api/v1/vms/web/start", None).await?;
    ensure!(repeated.headers.contains_key("idempotency-replayed"), "{repeated:?}");
    ensure!(repeated.json["task"] == started.json["task"], "{repeated:?}");

    let events = rest.with_header("accept", "text/event-stream");
    let events = events.get("/api/v1/events?filter=vm=web").await?.text;
    ensure!(
        events.starts_with("data: {") && events.ends_with("event: end\ndata: {}\n\n"),
        "{events}"
    );

    // Any JSON will do as the contents of a disk.
    let contents = json!("contents");
    let disk = body(rest.post("/api/v1/upload?kind=disk&name=raw", contents.clone()).await?, 200)?;
    let attach = json!({"hardware": {"add_disks": [{"path": disk["path"], "format": "raw"}]}});
    body(rest.send("PATCH", "/api/v1/vms/db", Some(attach)).await?, 200)?;
    let path = disk["path"].as_str().unwrap_or_default();
    let download = rest.get(&format!("/api/v1/vms/db/disk-data?path={path}")).await?;
    ensure!(download.text == format!("{:\0<512}", contents.to_string()), "{download:?}");
    mistakes_in_files_are_reported(&rest).await?;
    one_request_does_what_bell_does(&cluster, &rest).await?;
    settings_are_read_as_they_are_written(&rest).await?;
    networks_and_disks_can_be_sent_back(&rest).await?;
    cluster.finish()
}

async fn one_request_does_what_bell_does(cluster: &Cluster, rest: &Rest) -> Result<()> {
    let is_done = async |task: &Value| {
        let task = body(rest.get(&format!("/api/v1/tasks/{task}/wait")).await?, 200)?;
        ensure!(task["outcome"] == "done", "{task}");
        cluster.admin().vm("app").await
    };
    let mut request = runnable_vm(cluster, "app");
    request["start"] = true.into();
    let created = body(rest.post("/api/v1/provision", request).await?, 200)?;
    let started = is_done(&created["start_task"]).await?;
    let reset = body(rest.post("/api/v1/vms/app/reboot", json!({"hard": true})).await?, 202)?;
    let again = is_done(&reset["task"]).await?;
    ensure!(!again.node.is_empty() && again.epoch > started.epoch, "{again:?}");
    refused(rest.post("/api/v1/vms/db/reboot", json!({})).await?, 409, "failed_precondition")?;

    let disk = &again.managed_disks.keys().next().cloned().unwrap_or_default();
    refused(rest.post("/api/v1/vms/app/purge", json!({})).await?, 409, "failed_precondition")?;
    cluster.bell().json(&["vm", "stop", "app", "--yes"]).await?;
    body(rest.post("/api/v1/vms/app/disk-checkpoints", json!({"name": "old"})).await?, 200)?;
    ensure!(std::fs::exists(disk)?, "a refused deletion has removed the disk");
    let purged = body(rest.post("/api/v1/vms/app/purge", json!({})).await?, 200)?;
    ensure!(
        purged == json!({"deleted_disks": ["app-0"], "kept_disks": []}) && !std::fs::exists(disk)?
    );
    refused(rest.get("/api/v1/vms/app").await?, 404, "not_found")
}

async fn settings_are_read_as_they_are_written(rest: &Rest) -> Result<()> {
    let mut request = new_vm("kept");
    request["vm"]["rules"] = json!({
        "preferred_owners": {"nodes": ["node1"]},
        "anti_affinity": {"groups": {"pair": "hard"}},
        "start_after": {"vms": ["db"]},
        "restart_limit": {"times": 3, "period_s": 60},
    });
    request["edit"] = json!({"set_tags": {"tier": "web"}, "description": "text"});
    body(rest.post("/api/v1/provision", request.clone()).await?, 200)?;
    let read = async || body(rest.get("/api/v1/vms/kept/settings").await?, 200);
    let mut settings = read().await?;
    for part in ["/vm/rules", "/edit"] {
        for (name, value) in request.pointer(part).and_then(Value::as_object).into_iter().flatten()
        {
            ensure!(
                settings.pointer(&format!("{part}/{name}")) == Some(value),
                "{name}: {settings}"
            );
        }
    }
    let changes = json!({"changes": settings["vm"]["rules"]});
    body(rest.send("PATCH", "/api/v1/vms/kept", Some(changes)).await?, 200)?;
    body(
        rest.send("PATCH", "/api/v1/vms/kept/profile", Some(settings["edit"].clone())).await?,
        200,
    )?;
    ensure!(read().await? == settings, "writing the settings back has changed them");
    body(rest.send("DELETE", "/api/v1/vms/kept", None).await?, 200)?;
    body(rest.post("/api/v1/provision", settings.clone()).await?, 200)?;
    ensure!(read().await? == settings.take(), "the VM that was made from them differs");
    Ok(())
}

async fn networks_and_disks_can_be_sent_back(rest: &Rest) -> Result<()> {
    let lan = json!({"name": "lan", "kind": "bridge", "bridge": "br-lan", "firewall": ["in,drop"]});
    let lan = body(rest.post("/api/v1/networks", lan).await?, 200)?;
    body(rest.send("DELETE", "/api/v1/networks/lan", None).await?, 200)?;
    let again = body(rest.post("/api/v1/networks", lan).await?, 200)?;
    ensure!(again["bridge"] == "br-lan" && again["firewall"] == json!(["in,drop"]), "{again}");

    let blank = json!({"name": "blank", "bytes": 1 << 20});
    let mut disk = body(rest.post("/api/v1/disks", blank).await?, 200)?["volume"].take();
    disk["bytes"] = json!(2 << 20);
    let grown = body(rest.post("/api/v1/disks/blank/resize", disk).await?, 200)?;
    body(rest.send("DELETE", "/api/v1/volumes/disk/blank", None).await?, 200)?;
    let again = body(rest.post("/api/v1/disks", grown).await?, 200)?;
    ensure!(again["volume"]["name"] == "blank" && again["volume"]["bytes"] == 2 << 20, "{again}");
    Ok(())
}

async fn mistakes_in_files_are_reported(rest: &Rest) -> Result<()> {
    // With the opening quotation mark of the JSON string, this body has bzip2's signature at byte 4.
    let archive = json!("...1AY&SY");
    let upload = "/api/v1/upload?kind=image&name=archive";
    refused(rest.post(upload, archive.clone()).await?, 400, "invalid_argument")?;
    body(rest.post(&format!("{upload}&format=raw"), archive).await?, 200)?;

    let mut request = new_vm("seeded");
    request["cloud_init"] = json!({"ssh_keys": ["ssh-rsa AAAA"]});
    let notes = &body(rest.post("/api/v1/provision", request).await?, 200)?["notes"];
    ensure!(notes[0].as_str().is_some_and(|it| it.contains("Line 1 of the SSH keys")), "{notes}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn in_process_every_controller_serves_the_api() -> Result<()> {
    let mut cluster = start_in_process(3).await?;
    let token = cluster.token("script", "admin").await?;
    for number in 1..=3 {
        let rest = Rest::new(&cluster, number)?.with_token(&token);
        wait_for_status(&rest, "/metrics", 200).await?;
        let status = body(rest.get("/api/v1/cluster").await?, 200)?;
        ensure!(status["controllers"][number - 1]["web_url"] == cluster.node(number).web_url());
        body(rest.get("/readyz").await?, 200)?;

        let mut request = tonic::Request::new(v1::ClusterStatusRequest {});
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse()?);
        AdminClient::new(rest.channel()).get_cluster_status(request).await?;
        let internal = PeersClient::new(rest.channel()).report_web(v1::WebReport::default()).await;
        ensure!(internal.is_err_and(|status| status.code() == Code::Unimplemented));
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_reports_a_lost_quorum() -> Result<()> {
    let mut cluster = Cluster::start(Options { agents: false, ..Options::default() }).await?;
    let token = cluster.token("script", "admin").await?;
    let leader = cluster.leader().await?;
    let rest = Rest::new(&cluster, leader)?.with_token(&token);
    body(rest.get("/readyz").await?, 200)?;
    for number in (1..=3).filter(|number| *number != leader) {
        cluster.node(number).kill_controller();
    }
    wait_for_status(&rest, "/readyz", 503).await?;
    refused(rest.send("PUT", "/api/v1/pools/lab", None).await?, 503, "no_quorum")?;
    body(rest.get("/healthz").await?, 200)?;
    ensure!(rest.get("/metrics").await?.text.ends_with("# EOF\n"));
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_port_and_a_bad_certificate_are_warnings() -> Result<()> {
    let mut cluster = Cluster::start(Options { agents: false, ..Options::patient(1) }).await?;
    cluster.wait_for_web().await?;
    let rest = Rest::new(&cluster, 1)?;
    let node = cluster.node(1);
    let (directory, log, address) = (node.controller_dir(), node.log("controller"), node.web());
    node.kill_controller();
    let busy = std::net::TcpListener::bind(address)?;
    let settings = std::fs::read_to_string(directory.join("controller.toml"))?;
    let settings = format!("{settings}\n[web]\ncertificate = 'web.pem'\nkey = 'web-key.pem'\n");
    std::fs::write(directory.join("controller.toml"), settings)?;
    node.start_controller()?;
    wait_for("the controller to report no URL", SOON, async || {
        let status = cluster.admin().status().await;
        Ok(status.is_ok_and(|status| status.controllers[0].web_url.is_empty()).then_some(()))
    })
    .await?;
    let text = std::fs::read_to_string(log)?;
    ensure!(
        text.contains("cannot listen on the web port") && text.contains("cannot use web.pem"),
        "{text}"
    );

    drop(busy);
    wait_for_status(&rest, "/healthz", 200).await?;
    cluster.wait_for_web().await?;

    let own = rcgen::generate_simple_self_signed(vec![address.ip().to_string()])?;
    std::fs::write(directory.join("web.pem"), own.cert.pem())?;
    std::fs::write(directory.join("web-key.pem"), own.signing_key.serialize_pem())?;
    wait_for("a certificate that is not from the cluster's CA", SOON, async || {
        let error = rest.get("/healthz").await.err();
        Ok(error.filter(|error| format!("{error:#}").contains("UnknownIssuer")).map(drop))
    })
    .await?;
    an_expired_certificate_is_reported(&cluster, &directory).await?;
    cluster.finish()
}

async fn an_expired_certificate_is_reported(
    cluster: &Cluster,
    directory: &std::path::Path,
) -> Result<()> {
    const WARNING: &str = "the web certificate of controller node1 has expired";
    let (key, mut params) = (rcgen::KeyPair::generate()?, rcgen::CertificateParams::default());
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    std::fs::write(directory.join("web.pem"), params.self_signed(&key)?.pem())?;
    std::fs::write(directory.join("web-key.pem"), key.serialize_pem())?;
    wait_for("an event about the certificate", SOON, async || {
        Ok(cluster.bell().text(&["event", "list"]).await?.contains(WARNING).then_some(()))
    })
    .await?;
    let validated = cluster.bell().run(&["cluster", "validate", "-o", "json"]).await?;
    ensure!(validated.out.contains(WARNING), "{}{}", validated.out, validated.err);
    Ok(())
}

/// The permissions of the token with which the generated requests are sent. None of them lets a request make the
/// cluster use a URL, an address or a path from the generated input.
const GENERATED_INPUT_PERMISSIONS: &[&str] = &[
    "audit.view",
    "backup.view",
    "cluster.view",
    "dr.view",
    "vm.checkpoint",
    "vm.console",
    "vm.migrate",
    "vm.view",
];
/// The operations for which no requests are generated. Some accept a URL or paths without needing a further permission,
/// so the cluster could use generated ones. The others would end the test's own login, or never return.
const LEFT_OUT: &str = "^(BeginOidcLogin|WhatIf|RevokeToken|Logout|WatchCluster)$";
/// The schemathesis checks to run. `positive_data_acceptance` is left out, because the schema cannot say which names
/// are valid.
const CHECKS: &str = "not_a_server_error,status_code_conformance,content_type_conformance,\
    response_headers_conformance,response_schema_conformance,unsupported_method,allow_header_conformance";

#[tokio::test(flavor = "multi_thread")]
async fn with_servers_schemathesis_finds_no_fault() -> Result<()> {
    let cluster = Cluster::start(Options::patient(1)).await?;
    let admin = Rest::new(&cluster, 1)?.with_token(&cluster.token("setup", "admin").await?);
    cluster.boot_image("guest").await?;
    body(admin.post("/api/v1/provision", new_vm("web")).await?, 200)?;
    let role = json!({"permissions": GENERATED_INPUT_PERMISSIONS});
    body(admin.send("PUT", "/api/v1/roles/tester", Some(role)).await?, 200)?;
    let token = cluster.token("schemathesis", "tester").await?;

    let mut command = tokio::process::Command::new(tool("schemathesis")?);
    command
        .current_dir(cluster.root())
        .env("no_proxy", "*")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command.arg("run").arg(format!("{}/api/v1/openapi.json", cluster.nodes()[0].web_url()));
    command.arg("--tls-verify").arg(cluster.ca_file());
    command.args(["--header", &format!("Authorization: Bearer {token}")]);
    command.args([
        "--exclude-operation-id-regex",
        LEFT_OUT,
        "--checks",
        CHECKS,
        "--rate-limit",
        "90/s",
    ]);
    command.args([
        "--phases",
        "coverage,fuzzing",
        "--max-examples",
        "5",
        "--max-time",
        "40",
        "--seed",
        "1",
    ]);
    command.args([
        "--generation-with-security-parameters",
        "false",
        "--generation-database",
        "none",
    ]);
    command.args([
        "--suppress-health-check",
        "all",
        "--max-redirects",
        "0",
        "--no-shrink",
        "--no-color",
    ]);
    let output = tokio::time::timeout(Duration::from_secs(120), command.output()).await??;
    let report = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "{report}{}", String::from_utf8_lossy(&output.stderr));
    // The token must still be valid, or schemathesis would have tested only the refusal of a revoked token.
    body(admin.with_token(&token).get("/api/v1/vms").await?, 200)?;
    cluster.finish()
}
