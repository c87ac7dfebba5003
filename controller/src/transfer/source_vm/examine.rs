//! Has a data mover read a description, and finds a node that can reach the disks.

use bellwether_core::Node;
use bellwether_core::storage::catalog::DEFAULT_STORAGE;
use bellwether_proto::v1;
use bellwether_types::capability::SOURCE_VMS;
use tokio::sync::Semaphore;

use super::Request;
use crate::backup::mover::{self, Job, Mover, Output};
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};

/// How many nodes look for the disks before they count as out of reach.
const NODES_ASKED_MAX: usize = 8;
const EXAMINATIONS_MAX: usize = 8;

/// Limits the examinations that run at once. A node refuses movers beyond its limit, also those of backups.
struct Examinations(Semaphore);

impl Default for Examinations {
    fn default() -> Self {
        Self(Semaphore::new(EXAMINATIONS_MAX))
    }
}

/// A mover's report. Its contents derive from the source's files, and are not trusted.
pub struct Findings {
    pub node: Node,
    pub vm: v1::SourceVm,
    /// Without its `vm`. It has one entry of `disks` for each of the VM's disks, or none.
    pub report: v1::SourceReport,
}

impl Findings {
    /// A conversion begins by checking with guestfish that the guest is not hibernated.
    pub fn can_convert(&self) -> bool {
        self.report.has_virt_v2v && self.report.has_guestfish
    }

    pub fn versions(&self) -> Vec<String> {
        self.report.disks.iter().map(|disk| disk.version.clone()).collect()
    }
}

/// Returns the findings of the first node that has found the disks and can convert the guest if that is wanted. Failing
/// that, one that has found them is preferred to any other that has answered.
pub async fn examine(controller: &Controller, request: &Request) -> Result<Findings, Error> {
    let _turn = controller.part::<Examinations>().0.acquire().await;
    let mut nodes = mover::nodes(&controller.state());
    nodes.retain(|node| node.capabilities.contains(SOURCE_VMS));
    let mut outcome = Err(Error::refused(
        "no node that is online can read other products' VMs; upgrade the agents, and see `bell node list`",
    ));
    for node in nodes.into_iter().take(NODES_ASKED_MAX) {
        match examine_on(controller, request, node).await {
            Ok(findings) if findings.report.not_found.is_empty() => {
                if findings.can_convert() || !request.source.convert {
                    return Ok(findings);
                }
                outcome = Ok(findings);
            }
            Err(error) if error.kind() == ErrorKind::Invalid => return Err(error),
            _ if outcome.is_ok() => {}
            other => outcome = other,
        }
    }
    outcome
}

pub async fn examine_on(
    controller: &Controller,
    request: &Request,
    node: Node,
) -> Result<Findings, Error> {
    let node = mover::node_seeing(controller, &[&request.storage], |it| it.id == node.id).await?;
    let kind = Some(Job::SourceVm(job(controller, request)?));
    let mut mover =
        Mover::start(controller, &node, v1::MoverJob { kind, ..<_>::default() }).await?;
    let mut report = None;
    let each = |output| {
        if let Output::SourceReport(it) = output {
            report = Some(it);
        }
    };
    mover.drain(each).await?;
    let mut report = report.unwrap_or_default();
    let vm =
        report.vm.take().ok_or_else(|| Error::internal("the data mover has described no VM"))?;
    if !report.disks.is_empty() && report.disks.len() != vm.disks.len() {
        return Err(Error::internal("the data mover has reported the wrong number of disks"));
    }
    Ok(Findings { node, vm, report })
}

/// The job that only reports.
pub fn job(controller: &Controller, request: &Request) -> Result<v1::SourceVmJob, Error> {
    let default = controller.state().storage(DEFAULT_STORAGE).map_err(refusal)?;
    Ok(v1::SourceVmJob {
        source: Some(request.source.clone()),
        update: request.update.clone(),
        storage: default.path.display().to_string(),
        ..Default::default()
    })
}
