//! This node's part of a support bundle, and the fault that the live validation injects.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use bellwether_proto::v1;
use bellwether_proto::v1::host_faults_server::HostFaults;
use bellwether_proto::v1::member_diagnostics_server::MemberDiagnostics;
use bellwether_types::Epoch;
use tonic::{Request, Response, Status};

use crate::guests::newest_homes;
use crate::node::Node;
use crate::process::{self, Process};
use crate::runtime_dir::read_tail;

const COMMAND_MAX: Duration = Duration::from_secs(20);
/// The limit for the output of each command, and for the logs of all VMMs together.
const PART_BYTES_MAX: usize = 384 << 10;
const COMMANDS: [(&str, &str); 4] = [
    (
        "journal.log",
        "journalctl --no-pager --output=short-iso-precise --lines=3000 --unit=bellwether-*",
    ),
    (
        "kernel.log",
        "journalctl --no-pager --output=short-iso-precise --lines=1000 --dmesg --priority=warning",
    ),
    (
        "packages.txt",
        "dpkg-query --show bellwether* ovmf seabios swtpm ipxe-qemu nfs-common ceph-common",
    ),
    ("addresses.txt", "ip address"),
];

#[derive(Clone)]
pub struct DiagnosticsService {
    pub node: Arc<Node>,
    pub settings: Option<PathBuf>,
}

impl DiagnosticsService {
    fn files(&self) -> BTreeMap<String, String> {
        let mut files = bellwether_member::support::files(self.settings.as_deref());
        let mounts = std::fs::read("/proc/self/mounts").unwrap_or_default();
        files.insert("mounts.txt".into(), last_lines(&mounts, PART_BYTES_MAX));
        let homes = newest_homes(&self.node.runtime.homes()).unwrap_or_default();
        for (vm, epoch) in &homes {
            let bytes_max = PART_BYTES_MAX / homes.len();
            let log = read_tail(&self.node.runtime.home(*vm, *epoch).log(), bytes_max as u64 + 1);
            files.insert(format!("vmm-{vm}.log"), last_lines(&log.unwrap_or_default(), bytes_max));
        }
        files
    }
}

/// Keeps only whole lines, because secrets are recognised by what precedes them.
fn last_lines(bytes: &[u8], bytes_max: usize) -> String {
    let text = String::from_utf8_lossy(bytes);
    let mut rest = &*text;
    while rest.len() > bytes_max {
        rest = rest.split_once('\n').map_or("", |(_, rest)| rest);
    }
    rest.to_owned()
}

async fn output_of(name: &str, line: &str) -> (String, String) {
    let mut words = line.split(' ');
    let mut command = tokio::process::Command::new(words.next().unwrap_or_default());
    let output = command.args(words).stdin(Stdio::null()).kill_on_drop(true).output();
    let text = match tokio::time::timeout(COMMAND_MAX, output).await {
        Ok(Ok(output)) => last_lines(&[output.stdout, output.stderr].concat(), PART_BYTES_MAX),
        Ok(Err(error)) => format!("cannot run `{line}`: {error}\n"),
        Err(_) => format!("`{line}` timed out\n"),
    };
    (name.to_owned(), text)
}

#[tonic::async_trait]
impl MemberDiagnostics for DiagnosticsService {
    async fn collect_files(
        &self,
        _: Request<v1::SupportBundleRequest>,
    ) -> Result<Response<v1::SupportFiles>, Status> {
        let this = self.clone();
        let files = tokio::task::spawn_blocking(move || this.files()).await;
        let mut files = files.map_err(|error| Status::internal(error.to_string()))?;
        files.extend(
            futures::future::join_all(COMMANDS.map(|(name, line)| output_of(name, line))).await,
        );
        Ok(Response::new(v1::SupportFiles { files }))
    }
}

#[tonic::async_trait]
impl HostFaults for DiagnosticsService {
    async fn kill_vmm(&self, request: Request<v1::Order>) -> Result<Response<v1::Done>, Status> {
        let v1::Order { vm_id, epoch, .. } = request.into_inner();
        let absent = || Status::not_found(format!("VM {vm_id} has no VMM of epoch {epoch} here"));
        let socket =
            self.node.runtime.home(vm_id.parse().map_err(|_| absent())?, Epoch(epoch)).socket();
        let mut found = process::find_by_socket(&socket)?.into_iter().flat_map(Process::open);
        found.find(|it| process::serves_socket(it.pid(), &socket)).ok_or_else(absent)?.kill()?;
        tracing::info!(vm_id, epoch, "killed a VMM for a live validation");
        Ok(Response::new(v1::Done {}))
    }
}
