//! Clients that send many concurrent requests to the controllers.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bellwether_cluster_tests::admin::{Admin, Client};
use bellwether_cluster_tests::measure::percentile;
use bellwether_proto::v1;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use tonic::{Code, Status};

/// The number of concurrent requests, spread over all controllers.
pub const CLIENTS: usize = 32;
const CONTROLLERS: usize = 3;
/// How long to retry a request that a controller did not begin, or whose reply was lost.
const TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(100);

/// The throughput and latencies of a batch of requests.
#[derive(Debug)]
pub struct Pace {
    seconds: f64,
    /// The latencies in milliseconds, sorted.
    latencies: Vec<f64>,
}

impl Pace {
    pub fn per_s(&self) -> f64 {
        self.latencies.len() as f64 / self.seconds
    }

    pub fn latency_ms(&self) -> Value {
        let at = |part| percentile(&self.latencies, part);
        json!({ "p50": at(0.5), "p99": at(0.99), "max": at(1.0) })
    }
}

/// Sends `count` requests, [`CLIENTS`] at a time, to the controllers in turn.
pub async fn each<F>(admin: &Admin, count: usize, ask: impl Fn(Client, usize) -> F) -> Result<Pace>
where
    F: Future<Output = Result<(), Status>>,
{
    let begun = Instant::now();
    let one = async |index: usize| -> Result<f64> {
        let (asked, mut lost) = (Instant::now(), false);
        loop {
            let answer = ask(admin.of(1 + index % CONTROLLERS), index).await;
            let code = answer.as_ref().err().map(Status::code);
            match code {
                None => {}
                // An earlier attempt succeeded, but its reply was lost.
                Some(Code::AlreadyExists | Code::FailedPrecondition) if lost => {}
                Some(Code::Unavailable | Code::Unknown) if asked.elapsed() < TIMEOUT => {
                    lost |= code == Some(Code::Unknown);
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
                Some(_) => answer.with_context(|| format!("request {index}"))?,
            }
            return Ok(asked.elapsed().as_secs_f64() * 1_000.0);
        }
    };
    let asked = stream::iter(0..count).map(one).buffer_unordered(CLIENTS);
    let mut latencies: Vec<f64> = asked.try_collect().await?;
    latencies.sort_by(f64::total_cmp);
    Ok(Pace { seconds: begun.elapsed().as_secs_f64(), latencies })
}

/// Creates VMs that are not started.
pub async fn create(admin: &Admin, count: usize) -> Result<Pace> {
    each(admin, count, async |mut client, index| {
        let spec = Some(spec(index));
        let request = v1::CreateVmRequest { spec, ..v1::CreateVmRequest::default() };
        client.create_vm(request).await.map(drop)
    })
    .await
    .context("create VMs")
}

/// Requests the start of all VMs, without waiting for them to run.
pub async fn start(admin: &Admin, count: usize) -> Result<Pace> {
    each(admin, count, async |mut client, index| {
        let request = v1::StartVmRequest { vm: name(index), node: String::new() };
        client.start_vm(request).await.map(drop)
    })
    .await
    .context("start VMs")
}

/// Changes the priority of `count` VMs in sequence, with one command each.
pub async fn touch(client: &Client, count: usize) -> Result<()> {
    for index in 0..count {
        let priority = Some(1 + u32::try_from(index)?);
        let changes = Some(v1::VmChanges { priority, ..v1::VmChanges::default() });
        let request = v1::SetVmRequest { vm: name(index), changes, ..Default::default() };
        client.clone().set_vm(request).await.context("change the rules of a VM")?;
    }
    Ok(())
}

pub fn name(index: usize) -> String {
    format!("vm-{index:06}")
}

pub fn spec(index: usize) -> v1::VmSpec {
    let name = name(index);
    let disk = v1::Disk {
        path: format!("/srv/bellwether/disks/{name}.raw"),
        format: "raw".into(),
        ..v1::Disk::default()
    };
    v1::VmSpec {
        name,
        vcpus: 1 + (index % 2) as u32,
        memory_mib: 512 << (index % 4),
        kernel: "/srv/bellwether/kernel.elf".into(),
        cmdline: "console=ttyS0 root=/dev/vda".into(),
        disks: vec![disk],
        restart: "restart".into(),
        ..v1::VmSpec::default()
    }
}
