//! Runs the VMM's self-test and checks the bridges, for `bell cluster validate`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use bellwether_ceph::CephDir;
use bellwether_proto::v1;
use serde::Deserialize;
use tokio::process::Command;
use tonic::Status;

use super::on_storage;
use crate::node::Node;
use crate::storage;

/// The timeout for the self-test, which takes less than a second on an ordinary host.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The exit status for a command line that the VMM does not understand.
const EXIT_USAGE: i32 = 2;

/// The output of `bellwether-vmm selftest --json`.
#[derive(Deserialize)]
struct Report {
    checks: Vec<Check>,
}

#[derive(Deserialize)]
struct Check {
    check: String,
    verdict: String,
    text: String,
}

pub async fn run(node: &Node, request: v1::SelftestRequest) -> Result<v1::SelftestReply, Status> {
    if CephDir::beside(&node.own_files.data_dir).is_witness() {
        return Ok(v1::SelftestReply::default());
    }
    let root = PathBuf::from(request.storage);
    let mut command = Command::new(&node.launcher.vmm);
    command.args(["selftest", "--json"]).stdin(Stdio::null()).kill_on_drop(true);
    // If the storage is missing, run the self-test anyway. The storage check reports the missing storage, and the other
    // checks do not need it.
    if let Ok(directory) = on_storage(root, node.cluster, |root| Ok(storage::state_dir(root))).await
    {
        command.arg("--dir").arg(directory);
    }
    let (vmm, timeout) = (node.launcher.vmm.display(), node.allow(TIMEOUT));
    let failed = |why: String| Status::failed_precondition(format!("`{vmm} selftest` {why}"));
    let output = tokio::time::timeout(timeout, command.output()).await;
    let output =
        output.map_err(|_| failed(format!("did not finish in {} s", timeout.as_secs())))?;
    let output = output.map_err(|error| failed(format!("cannot be started: {error}")))?;
    let Ok(Report { checks }) = serde_json::from_slice(&output.stdout) else {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(match output.status.code() {
            Some(EXIT_USAGE) => Status::unimplemented("the VMM has no self-test"),
            _ => failed(format!(
                "exited with {}: {}",
                output.status,
                stderr.lines().last().unwrap_or_default()
            )),
        });
    };
    let to_message = |Check { check, verdict, text }| v1::SelftestCheck { check, verdict, text };
    let jail = Check {
        check: "jail".into(),
        verdict: if node.jail.is_complete() { "ok" } else { "warning" }.into(),
        text: format!("the jail is {}", node.jail),
    };
    let bridges = request.bridges.into_iter();
    let bridges = bridges.map(|(name, it)| (name, BTreeSet::from_iter(it.vlans))).collect();
    let bridges = tokio::task::spawn_blocking(move || check_bridges(&bridges)).await;
    let bridges = bridges.map_err(|error| Status::internal(error.to_string()))?;
    let checks = checks.into_iter().chain([jail]).chain(bridges);
    Ok(v1::SelftestReply { checks: checks.map(to_message).collect() })
}

/// Checks this host's bridges. `bridges` lists the bridges that VMs use, each with its VLANs.
fn check_bridges(bridges: &BTreeMap<String, BTreeSet<u32>>) -> Vec<Check> {
    if bridges.is_empty() {
        return Vec::new();
    }
    let firewall = crate::networks::firewall_problems(bridges.keys().map(String::as_str));
    let mut warnings = Vec::new();
    for problems in [firewall, crate::networks::vlan_problems(bridges)] {
        warnings.extend(problems.unwrap_or_else(|error| vec![error.to_string()]));
    }
    let check =
        |verdict: &str, text| Check { check: "bridge".into(), verdict: verdict.into(), text };
    if warnings.is_empty() {
        return vec![check("ok", "no forward policy or missing VLAN cuts off a bridge".into())];
    }
    warnings.into_iter().map(|text| check("warning", text)).collect()
}
