//! `bell cluster validate`: tests everything that a failover depends on, before anything fails.
//!
//! Shared storage is probed in a ring: each node writes and locks a file, and the next node checks it. This shows
//! that every node's writes and locks are visible to another node, and that all nodes mount the same storage, not
//! copies of it.

pub mod bundle;
mod ceph;
mod controllers;
mod hosts;
mod journal;
pub mod live;
mod ownership;
mod sites;
mod vms;

use std::sync::Arc;

use bellwether_core::fencing::watchdog;
use bellwether_core::state::Node;
use bellwether_proto::v1;
use bellwether_types::Arbiter;
use futures::stream;
use tokio::sync::mpsc;

use crate::base::agents::storage;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::certificates::{self, Expiring, supplied};
use crate::fencing::power::{self, Device};
use crate::members::cluster::controllers;
use crate::recovery::check_backups;
use crate::scope::Requester;
use crate::storage::probe;
use crate::tasks::Loops;

/// The largest tolerated clock offset between hosts. A migration uses both hosts' clocks to adjust the guest's clock,
/// so an offset makes the guest's clock wrong.
const CLOCK_OFFSET_MS_MAX: u64 = 1000;

/// Validates the cluster, and streams the result of each check as soon as it is known.
pub async fn validate_cluster(
    controller: &Arc<Controller>,
    _: &Requester,
    _: v1::ValidateClusterRequest,
) -> Result<BoxStream<v1::Finding>, Error> {
    let (report, findings) = mpsc::channel(16);
    tokio::spawn(Validation { controller: Arc::clone(controller), report }.run());
    Ok(Box::pin(stream::unfold(findings, |mut findings| async move {
        findings.recv().await.map(|finding| (Ok(finding), findings))
    })))
}

struct Validation {
    controller: Arc<Controller>,
    report: mpsc::Sender<v1::Finding>,
}

/// The data that the checks need, copied from the state at the start. The checks wait for hosts, and the state must not
/// be held that long.
struct Subject {
    controllers: Vec<v1::ControllerStatus>,
    nodes: Vec<Node>,
    storage: String,
    /// The name of one VM that uses the `lease` arbiter, if there is any.
    leased: Option<String>,
}

impl Subject {
    fn of(controller: &Controller) -> Self {
        let state = controller.state();
        let leased = state.vms.values().find(|vm| vm.arbiter == Arbiter::Lease);
        Self {
            controllers: controllers(controller, &state, &controller.raft.status()),
            nodes: state.nodes.values().cloned().collect(),
            storage: storage(&state),
            leased: leased.map(|vm| vm.spec.name.clone()),
        }
    }
}

impl Validation {
    async fn run(self) {
        let subject = Subject::of(&self.controller);
        self.check_controllers(&subject.controllers).await;
        let health = self.controller.part::<Loops>().health().into_iter();
        let health = Vec::from_iter(health.map(|(name, it)| (name, it.is_running, it.failures)));
        self.report("", "leader", loops(&health)).await;
        self.check_sites().await;
        let backups = check_backups(&self.controller.state(), self.controller.clock.now_ms());
        self.report("", "backup", backups.map_err(|warning| Fault::Warning(warning.to_string())))
            .await;
        self.check_suspensions().await;
        let unstable = crate::directory::unstable_names(&self.controller.state().directories);
        for text in unstable {
            self.report("", "directory", Err(Fault::Warning(text))).await;
        }
        let (online, silent): (Vec<&Node>, Vec<&Node>) =
            subject.nodes.iter().partition(|node| node.is_online());
        if subject.nodes.is_empty() {
            self.report("", "agent", failed("the cluster has no nodes")).await;
        }
        for node in silent {
            self.report(
                &node.name,
                "agent",
                failed(
                    "the node is not online; all checks except the certificate check were skipped",
                ),
            )
            .await;
        }
        let mut offsets = Vec::new();
        for (index, holder) in online.iter().enumerate() {
            let reader = online[(index + 1) % online.len()];
            let probed = probe::run(&self.controller, &subject.storage, holder, reader).await;
            let verdict = probed.map_err(|fault| Fault::Failed(fault.to_string())).map(|probed| {
                offsets.push((reader.name.clone(), probed.wall_offset_ms));
                probed.text
            });
            self.report(&holder.name, "storage", verdict).await;
        }
        self.check_ownership().await;
        for (name, verdict) in clocks(&offsets) {
            self.report(&name, "clock", verdict).await;
        }
        self.check_certificates().await;
        self.run_selftests(online.iter().copied().cloned().collect()).await;
        self.check_vms(online.first().copied()).await;
        self.check_protection().await;
        for node in online {
            self.check_ceph(node).await;
            self.check_fence_proofs(subject.leased.as_deref(), node).await;
        }
    }

    async fn check_suspensions(&self) {
        let texts: Vec<_> = {
            let (state, now) = (self.controller.state(), self.controller.clock.now_ms());
            state.ha.all().map(|(vm, it)| state.describe_suspension(vm, it, now)).collect()
        };
        for (text, command) in texts {
            let text = format!("failover {text}; end that with `{command}`");
            self.report("", "failover", Err(Fault::Warning(text))).await;
        }
    }

    async fn check_certificates(&self) {
        let expiring = certificates::expiring(&self.controller).await;
        let (mut is_all_current, now_ms) = (expiring.is_empty(), self.controller.clock.now_ms());
        let supplied = supplied::all(&self.controller.state());
        for certificate in supplied {
            let Some(text) = certificate.warning(now_ms) else { continue };
            is_all_current = false;
            // Clients refuse an expired web certificate, but a server may outlive the dates of a trusted CA.
            let is_web = certificate.kind == supplied::Kind::Web;
            let is_broken = is_web && certificate.has_expired(now_ms);
            let fault = if is_broken { Fault::Failed(text) } else { Fault::Warning(text) };
            let host = if is_web { certificate.name.as_str() } else { "" };
            self.report(host, "certificate", Err(fault)).await;
        }
        if is_all_current {
            let text = "no certificate of a reachable controller or agent expires soon".to_owned();
            self.report("", "certificate", Ok(text)).await;
        }
        for Expiring { name, text, .. } in expiring {
            self.report(&name, "certificate", failed(&text)).await;
        }
    }

    async fn report(&self, node: &str, check: &str, verdict: CheckResult) {
        let (verdict, text) = match verdict {
            Ok(text) => ("ok", text),
            Err(Fault::Failed(text)) => ("failed", text),
            Err(Fault::Warning(text)) => ("warning", text),
            Err(Fault::Off(text)) => ("off", text),
        };
        let finding = v1::Finding {
            node: node.to_owned(),
            check: check.to_owned(),
            verdict: verdict.to_owned(),
            text,
        };
        // The client may have disconnected. Running the remaining checks is harmless.
        let _gone = self.report.send(finding).await;
    }

    /// Queries one of a node's fence agents.
    async fn ask(&self, device: Device, node: &Node) -> Result<bool, Fault> {
        match power::ask(&self.controller, device, node.id, &node.name).await {
            None => Err(Fault::Off(format!(
                "no fence device is configured ({}/{}.toml does not exist)",
                device.directory(),
                node.name
            ))),
            Some(word) => word.map_err(|error| Fault::Failed(error.to_string())),
        }
    }

    async fn check_fence_proofs(&self, leased: Option<&str>, node: &Node) {
        let yields = watchdog::yields(&self.controller.observed(), node, &self.controller.timing);
        let watchdog = yields.into_iter().find(|it| it.proof == "watchdog");
        let watchdog = match watchdog {
            Some(it) if it.after_ms.is_some() => Ok(it.text),
            Some(it) => Err(Fault::Off(it.text)),
            None => off("the watchdog's status is unknown"),
        };
        let power = self.ask(Device::Power, node).await.and_then(|is_on| {
            if is_on {
                Ok("the fence device reports that the host is powered on".to_owned())
            } else {
                failed(
                    "the fence device reports that the host is powered off, but its agent \
                is online; check that the device settings refer to this host",
                )
            }
        });
        let is_proven = watchdog.is_ok() || power.is_ok();
        self.report(&node.name, "watchdog", watchdog).await;
        self.report(&node.name, "power", power).await;
        let gate = self.ask(Device::Storage, node).await.and_then(|is_on| {
            if is_on {
                Ok("storage fencing is available, and the node has write access".to_owned())
            } else {
                failed("the node is fenced from the shared storage, but its agent is online")
            }
        });
        self.report(&node.name, "revocation", gate).await;
        if let Some(vm) = leased
            && !is_proven
        {
            let text = format!(
                "VM {vm} uses the lease arbiter, but this node has no working watchdog or fence \
                 device: if it becomes unreachable while running the VM, failover waits until an \
                 operator confirms that it is down"
            );
            self.report(&node.name, "proof", failed(&text)).await;
        }
    }
}

type CheckResult = Result<String, Fault>;

#[derive(Clone, PartialEq, Eq, Debug)]
enum Fault {
    Failed(String),
    /// The cluster works, but is degraded.
    Warning(String),
    /// The feature is not set up, and nothing needs it.
    Off(String),
}

fn failed(text: &str) -> CheckResult {
    Err(Fault::Failed(text.to_owned()))
}

fn off(text: &str) -> CheckResult {
    Err(Fault::Off(text.to_owned()))
}

/// Judges the leader's background loops, given each one's name, whether it is running, and how often it has failed.
fn loops(all: &[(&str, bool, u64)]) -> CheckResult {
    let broken = all.iter().filter(|(.., failures)| *failures > 0);
    let names = Vec::from_iter(broken.map(|(name, _, failures)| format!("{name} ({failures})")));
    if names.is_empty() {
        return Ok(format!("its {} background loops are running", all.len()));
    }
    let text = format!(
        "these background loops have failed, and are restarted each time: {}; report that with the leader's log, \
         and restart its controller",
        names.join(", ")
    );
    let are_running = all.iter().all(|(_, is_running, _)| *is_running);
    Err(if are_running { Fault::Warning(text) } else { Fault::Failed(text) })
}

/// Compares each node's wall clock with the median of all nodes.
fn clocks(offsets: &[(String, i128)]) -> Vec<(String, CheckResult)> {
    let mut sorted: Vec<i128> = offsets.iter().map(|(_, offset)| *offset).collect();
    sorted.sort_unstable();
    let Some(median) = sorted.get((sorted.len().saturating_sub(1)) / 2) else { return Vec::new() };
    let judge = |(name, offset): &(String, i128)| {
        let off_ms = offset - median;
        let verdict = if off_ms.unsigned_abs() <= u128::from(CLOCK_OFFSET_MS_MAX) {
            Ok(format!("the system clock is within {} ms of the other nodes", off_ms.abs().max(1)))
        } else {
            failed(&format!(
                "the system clock differs from the other nodes by {off_ms} ms: synchronise it \
                 (NTP), or a guest's clock jumps by that much when it migrates"
            ))
        };
        (name.clone(), verdict)
    };
    offsets.iter().map(judge).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_loop_is_reported() {
        let verdict = |is_running, failures| loops(&[("expiry", is_running, failures)]);
        assert!(verdict(true, 0).is_ok());
        assert!(
            matches!(verdict(true, 2), Err(Fault::Warning(text)) if text.contains("expiry (2)"))
        );
        assert!(matches!(verdict(false, 1), Err(Fault::Failed(_))));
    }

    #[test]
    fn only_the_skewed_clock_is_reported() {
        let offsets = [("a".to_owned(), 5), ("b".to_owned(), -3_600_000), ("c".to_owned(), 9)];
        let verdicts: Vec<bool> = clocks(&offsets).iter().map(|(_, it)| it.is_ok()).collect();
        assert_eq!(verdicts, [true, false, true]);
        assert!(clocks(&[]).is_empty());
    }
}
