//! `bellwether-agent leave`: tells the cluster that this host is shutting down, and waits until its VMs are gone.
//!
//! It is a process of its own, which uses the node's certificate. The leader decides everything, and the running agent
//! does the work. Any VM that is left when this process exits is powered off by `bellwether-guests.service`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use bellwether_member::KnownController;
use bellwether_pki::{client_config, refusal_by_peer};
use bellwether_proto::v1;
use bellwether_proto::v1::nodes_client::NodesClient;
use bellwether_types::BootId;
use rustls::ClientConfig;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use crate::agent::load_member;
use crate::renewal::connect;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of one request. It covers a Raft commit and a transfer of the leadership.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to keep trying while the cluster does not answer. It is long enough for several elections.
const SILENCE_MAX: Duration = Duration::from_secs(15);

pub async fn run(data_dir: &Path, boot_id: BootId, limit: Duration) -> anyhow::Result<()> {
    let (member, files) = load_member(data_dir)?;
    let tls = client_config(&files).context("set up TLS")?;
    let request = v1::LeaveRequest {
        boot_id: boot_id.to_string(),
        timeout_ms: u64::try_from(limit.as_millis()).unwrap_or(u64::MAX),
    };
    match timeout(limit, wait(&member.controllers, &tls, &request)).await {
        Ok(result) => result,
        Err(_) => {
            bail!("VMs are still running after {} s; not waiting any longer", limit.as_secs())
        }
    }
}

async fn wait(
    controllers: &[KnownController],
    tls: &Arc<ClientConfig>,
    request: &v1::LeaveRequest,
) -> anyhow::Result<()> {
    let (mut answered_at, mut shown) = (Instant::now(), None);
    for controller in controllers.iter().cycle() {
        let status = loop {
            let reply = match ask(controller, tls, request.clone()).await {
                Ok(reply) => reply,
                Err(status) => break status,
            };
            if !reply.done.is_empty() {
                tracing::info!("the host can shut down: {}", reply.done);
                return Ok(());
            }
            if shown.replace((reply.vms, reply.other_vms)) != Some((reply.vms, reply.other_vms)) {
                let (on_this_host, on_other_hosts) = (reply.vms, reply.other_vms);
                tracing::info!(on_this_host, on_other_hosts, "waiting for VMs to leave");
            }
            answered_at = Instant::now();
            sleep(POLL_INTERVAL).await;
        };
        if status.code() == Code::Unimplemented {
            tracing::info!("the host can shut down: the controllers are too old to move its VMs");
            return Ok(());
        }
        if answered_at.elapsed() > SILENCE_MAX {
            let reason = refusal_by_peer(&status).unwrap_or_else(|| status.message().to_owned());
            bail!("the cluster cannot move this host's VMs: {reason}");
        }
        sleep(POLL_INTERVAL).await;
    }
    bail!("the cluster cannot move this host's VMs: member.toml names no controller")
}

async fn ask(
    controller: &KnownController,
    tls: &Arc<ClientConfig>,
    request: v1::LeaveRequest,
) -> Result<v1::LeaveReply, Status> {
    let reply =
        timeout(ANSWER_TIMEOUT, NodesClient::new(connect(controller, tls)).leave(request)).await;
    let reply = reply.map_err(|_| Status::deadline_exceeded("no controller answers"))?;
    Ok(reply?.into_inner())
}
