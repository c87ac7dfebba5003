//! The support bundle: what the leader knows, and the files of each member, without secrets.
//!
//! Only the listed parts are collected, so keys, fence credentials and guests' consoles never are. A part that cannot be
//! collected is named in `missing.txt`, and does not fail the bundle.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::tasks::work::Operation;
use bellwether_member::support::{self, HIDDEN};
use bellwether_proto::v1;
use bellwether_proto::v1::member_diagnostics_client::MemberDiagnosticsClient;
use bellwether_proto::v1::member_diagnostics_server::MemberDiagnostics;
use flate2::write::GzEncoder;
use futures::{StreamExt, TryStreamExt, stream};
use prost::{Message, Name};
use serde_json::Value;
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;
use tonic::{Request, Response};

use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::leadership::controller_node;
use crate::base::links::{InvalidAddress, Use};
use crate::base::rpc::BoxStream;
use crate::config::CONFIG_FILE;
use crate::members::cluster::get_cluster_status;
use crate::members::nodes::list_nodes;
use crate::network::service::list_networks;
use crate::scope::Requester;
use crate::storage::ceph::service::get_ceph;
use crate::storage::storages::list_storages;
use crate::tasks::service::{list_events, list_tasks};
use crate::validate::validate_cluster;
use crate::vms::profile::describe_vm;

const PART_MAX: Duration = Duration::from_secs(45);
const FRAME_BYTES: usize = 1 << 20;
/// Fields in which users put what they like.
const SECRET_KEYS: [&str; 3] = ["cmdline", "values", "description"];
/// The rest of a line is hidden after each of these, in any case. A bar precedes a host command's output in a task's log.
const SECRET_AFTER: [&str; 9] = [
    "command line",
    "cmdline",
    "oem strings",
    "argv",
    "secret=",
    "password=",
    "token=",
    "bearer ",
    "| ",
];

type Files = BTreeMap<String, String>;

/// Serves a controller's own files to the leader. The value is its data directory.
pub struct OwnFiles(pub PathBuf);

impl OwnFiles {
    fn read(&self) -> Files {
        support::files(Some(&self.0.join(CONFIG_FILE)))
    }
}

#[tonic::async_trait]
impl MemberDiagnostics for OwnFiles {
    async fn collect_files(
        &self,
        _: Request<v1::SupportBundleRequest>,
    ) -> Result<Response<v1::SupportFiles>, Status> {
        Ok(Response::new(v1::SupportFiles { files: self.read() }))
    }
}

pub async fn get_support_bundle(
    controller: &Arc<Controller>,
    _: &Requester,
    _: v1::SupportBundleRequest,
) -> Result<BoxStream<v1::DataFrame>, Error> {
    let cluster = Requester::cluster();
    let (reports, members) =
        tokio::join!(Box::pin(gather_reports(controller, &cluster)), of_members(controller));
    let now_s = controller.clock.now_ms() / 1000;
    let packed = tokio::task::spawn_blocking(move || pack(reports, members, now_s)).await;
    let (packed, missing) = packed.map_err(io::Error::from)??;
    let total_bytes = packed.len() as u64;
    let frames =
        (0..).step_by(FRAME_BYTES).zip(packed.chunks(FRAME_BYTES)).chain([(total_bytes, &[][..])]);
    let frames = frames.map(|(offset, data)| {
        Ok(v1::DataFrame {
            offset,
            data: data.into(),
            total_bytes,
            last: data.is_empty(),
            missing: if data.is_empty() {
                missing.lines().map(str::to_owned).collect()
            } else {
                Vec::new()
            },
            ..Default::default()
        })
    });
    Ok(Box::pin(stream::iter(Vec::from_iter(frames))))
}

async fn gather_reports(
    controller: &Arc<Controller>,
    requester: &Requester,
) -> Vec<(&'static str, Result<Value, Error>)> {
    let (vms, live) = {
        let state = controller.state();
        let vms = state
            .vms
            .values()
            .map(|vm| json(describe_vm(controller, &requester.scope, &state, vm)))
            .collect();
        let work = state.cluster_tasks.values().filter_map(|task| task.work.as_ref());
        let live = work.filter(|it| it.operation == Operation::Validate);
        let live = live.flat_map(|it| v1::TaskProgress::decode(&*it.result)).map(json).collect();
        (vms, live)
    };
    vec![
        ("vms", Ok(vms)),
        ("validate-live", Ok(live)),
        ("status", get_cluster_status(controller, requester, <_>::default()).await.map(json)),
        ("nodes", list_nodes(controller, requester, <_>::default()).await.map(json)),
        ("networks", list_networks(controller, requester, <_>::default()).await.map(json)),
        ("storages", list_storages(controller, requester, <_>::default()).await.map(json)),
        ("ceph", get_ceph(controller, requester, <_>::default()).await.map(json)),
        (
            "tasks",
            list_tasks(controller, requester, v1::ListTasksRequest { all: true }).await.map(json),
        ),
        ("events", all(list_events(controller, requester, <_>::default()).await).await),
        ("validate", all(validate_cluster(controller, requester, <_>::default()).await).await),
    ]
}

fn json<M: Message + Name>(message: M) -> Value {
    bellwether_schema::redacted(&bellwether_schema::to_dynamic(&message))
}

/// The messages that arrive in time.
async fn all<M: Message + Name>(messages: Result<BoxStream<M>, Error>) -> Result<Value, Error> {
    let (mut messages, mut found) = (messages?, Vec::new());
    let deadline = tokio::time::Instant::now() + PART_MAX;
    while let Ok(next) = tokio::time::timeout_at(deadline, messages.try_next()).await {
        let Some(message) = next? else { return Ok(found.into()) };
        found.push(json(message));
    }
    found.push("the rest has timed out".into());
    Ok(found.into())
}

/// Why the files of a member are missing from the bundle.
#[derive(Debug, thiserror::Error)]
enum NotCollected {
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    #[error("{}", crate::base::agents::why(.0))]
    Request(Error),
    #[error("no answer")]
    TimedOut,
}

async fn of_members(controller: &Controller) -> Vec<(String, Result<Files, NotCollected>)> {
    let (own, links) = (controller.member.id.0, &controller.links);
    let calls = {
        let state = controller.state();
        let nodes = state
            .nodes
            .values()
            .map(|it| collect(format!("{}/agent", it.name), links.host(it, Use::Bulk)));
        let others = state.controllers.values().filter(|it| it.id != own);
        let others = others.map(|it| {
            collect(format!("{}/controller", it.name), links.peer(it.id, &controller_node(it)))
        });
        Vec::from_iter(nodes.chain(others))
    };
    let mut all: Vec<_> = stream::iter(calls).buffer_unordered(64).collect().await;
    all.push((
        format!("{}/controller", controller.member.name),
        Ok(OwnFiles(controller.data_dir.clone()).read()),
    ));
    all
}

async fn collect(
    member: String,
    channel: Result<Channel, InvalidAddress>,
) -> (String, Result<Files, NotCollected>) {
    let call = async {
        let reply =
            MemberDiagnosticsClient::new(channel?).collect_files(v1::SupportBundleRequest {}).await;
        reply.map(|it| it.into_inner().files).map_err(|status| NotCollected::Request(status.into()))
    };
    (member, timeout(PART_MAX, call).await.unwrap_or(Err(NotCollected::TimedOut)))
}

/// Returns the archive, and the text of its `missing.txt`.
fn pack(
    reports: Vec<(&str, Result<Value, Error>)>,
    members: Vec<(String, Result<Files, NotCollected>)>,
    now_s: u64,
) -> io::Result<(Vec<u8>, String)> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), flate2::Compression::default()));
    let mut add = |name: &str, text: &str| {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(now_s);
        archive.append_data(&mut header, format!("bellwether-support/{name}"), text.as_bytes())
    };
    let mut missing = String::new();
    for (name, report) in reports {
        match report {
            Ok(value) => add(&format!("{name}.json"), &format!("{:#}\n", scrub_json(value)))?,
            Err(error) => missing.push_str(&format!("{name}.json: {}\n", error.message())),
        }
    }
    for (member, files) in members {
        let files = files.inspect_err(|why| missing.push_str(&format!("{member}: {why}\n")));
        for (name, text) in files.unwrap_or_default() {
            add(&format!("hosts/{member}-{}", name.replace(['/', '\0'], "_")), &scrub(&text))?;
        }
    }
    let missing = scrub(&missing);
    add("missing.txt", &missing)?;
    Ok((archive.into_inner()?.finish()?, missing))
}

fn scrub_json(value: Value) -> Value {
    let field = |(key, value): (String, Value)| {
        let value = if SECRET_KEYS.contains(&&*key) { HIDDEN.into() } else { scrub_json(value) };
        (key, value)
    };
    match value {
        // A quoted secret can have several lines.
        Value::String(text) => scrub_line(&text).into(),
        Value::Array(items) => items.into_iter().map(scrub_json).collect(),
        Value::Object(fields) => fields.into_iter().map(field).collect(),
        other => other,
    }
}

fn scrub(text: &str) -> String {
    text.lines().map(|line| scrub_line(line) + "\n").collect()
}

/// Also shortens each URL to its host, because a webhook's path or a signed query is a credential.
fn scrub_line(line: &str) -> String {
    let lower = line.to_ascii_lowercase();
    let end = SECRET_AFTER.iter().filter_map(|word| Some(lower.find(word)? + word.len())).min();
    let words = line[..end.unwrap_or(line.len())].split(' ').map(|word| {
        let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
        let host = if rest.contains('@') { None } else { rest.split(['/', '?', '#']).next() };
        format!("{scheme}://{}", host.unwrap_or(HIDDEN))
    });
    Vec::from_iter(words.chain(end.map(|_| HIDDEN.into()))).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_in_fields_and_in_text_are_hidden() {
        let vm = v1::Vm {
            spec: Some(v1::VmSpec {
                name: "web".into(),
                cmdline: "S3".into(),
                oem_strings: vec!["S3".into()],
                ..<_>::default()
            }),
            values: [("key".into(), "S3".into())].into(),
            next_changes: vec![
                "2 vCPUs, command line `a\nS3`".into(),
                "n1: | S3".into(),
                "TOKEN=S3".into(),
            ],
            monitor: Some(v1::ApplicationMonitor { command: Some("S3".into()), ..<_>::default() }),
            ..<_>::default()
        };
        let shown = scrub_json(json(vm)).to_string();
        assert!(
            shown.contains("web") && shown.contains("2 vCPUs") && !shown.contains("S3"),
            "{shown}"
        );
        assert_eq!(
            scrub("post https://chat.example/S3 failed\nvia http://me:S/3@proxy:80\nrw,secret=S3"),
            "post https://chat.example failed\nvia http://(hidden)\nrw,secret= (hidden)\n"
        );
    }
}
