//! The calls to agents that are made outside the steps of a VM's task.

use std::time::Duration;

use bellwether_controller_steps::Result;
use bellwether_core::State;
use bellwether_core::placement::forecast::DirtyRate;
use bellwether_core::saga::answer::Kind;
use bellwether_core::state::Node;
use bellwether_core::{Place, Vm};
use bellwether_proto::v1;
use bellwether_proto::v1::agent_client::AgentClient;
use bellwether_proto::v1::host_recovery_client::HostRecoveryClient;
use bellwether_types::vm::Spec;
use bellwether_types::{Epoch, NodeId, StateFileRef, TaskId, VmId};
use tonic::Request;
use tonic::transport::Channel;

use super::controller::Controller;
use super::legacy;
use super::links::Use;
use crate::base::error::{Error, ErrorKind};

/// The size limit of an agent's reply. It is large, because a survey reply can list every VM of the cluster.
const REPLY_BYTES_MAX: usize = 256 << 20;
/// How long a command may take before its outcome counts as unknown.
pub const SHORT: Duration = Duration::from_secs(15);
/// The timeout of a self-test. It is longer than the agent's own timeout, so that the agent's more specific error
/// arrives first.
const SELFTEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Asks a node whether a VM's files exist and are usable.
pub async fn inspect(
    controller: &Controller,
    node: &Node,
    spec: &Spec,
) -> Result<Vec<String>, Error> {
    Ok(ask_inspect(controller, node, spec, false).await?.problems)
}

/// Like `inspect`, but also returns what each problem is about, such as the path of a file.
pub async fn inspect_in_detail(
    controller: &Controller,
    node: &Node,
    spec: &Spec,
) -> Result<Vec<v1::InspectProblem>, Error> {
    let v1::InspectReply { problems, details, .. } =
        ask_inspect(controller, node, spec, false).await?;
    if details.is_empty() {
        return Ok(problems.into_iter().map(|text| legacy::inspect_problem(spec, text)).collect());
    }
    Ok(details)
}

/// Asks a node what would keep it from starting a VM in a failover.
pub async fn test_start(
    controller: &Controller,
    node: &Node,
    spec: &Spec,
) -> Result<v1::InspectReply, Error> {
    ask_inspect(controller, node, spec, true).await
}

async fn ask_inspect(
    controller: &Controller,
    node: &Node,
    spec: &Spec,
    is_readiness_test: bool,
) -> Result<v1::InspectReply, Error> {
    let storage = storage(&controller.state());
    let request = v1::InspectRequest { spec: Some(spec.into()), storage, is_readiness_test };
    let mut agent = controller.links.agent(node).map_err(Error::unavailable)?;
    Ok(agent.inspect(within(SHORT, request)).await?.into_inner())
}

/// Asks a node which of the paths name the same file.
pub async fn identify_disks(
    controller: &Controller,
    node: &Node,
    request: v1::IdentifyDisksRequest,
) -> Result<Vec<String>, Error> {
    let mut agent = controller.links.agent(node).map_err(Error::unavailable)?;
    Ok(agent.identify_disks(within(SHORT, request)).await?.into_inner().identities)
}

/// Has a node record that the VM saved in the state file `file` may resume on the disk file that is now at `path`, even
/// if that is not the file with which the VM was saved.
pub async fn accept_saved_disk(
    controller: &Controller,
    node: &Node,
    file: &StateFileRef,
    path: String,
) -> Result<(), Error> {
    let storage = storage(&controller.state());
    let request = v1::AcceptSavedDiskRequest { storage, file: Some(file.into()), path };
    let mut agent = controller.links.agent(node).map_err(Error::unavailable)?;
    agent.accept_saved_disk(within(SHORT, request)).await.map(drop).map_err(Error::from)
}

/// Switches a running guest to the file that a disk's path names now.
pub async fn reopen_disk(controller: &Controller, vm: &Vm, path: String) -> Result<(), Error> {
    let (mut agent, order) = runner_of(controller, vm).await?;
    agent
        .reopen_vm_disk(within(SHORT, v1::ReopenVmDiskRequest { order, path }))
        .await
        .map(drop)
        .map_err(Error::from)
}

/// Has a node read a VM's console log from the storage.
pub async fn console_log(
    controller: &Controller,
    node: &Node,
    vm: VmId,
    hvc0: bool,
) -> Result<v1::ConsoleLog, Error> {
    let storage = storage(&controller.state());
    let request = v1::ReadConsoleLogRequest { storage, vm_id: vm.to_string(), hvc0 };
    let mut agent = controller.links.agent(node).map_err(Error::unavailable)?;
    Ok(agent.read_console_log(within(SHORT, request)).await?.into_inner())
}

/// Has a node run the VMM's self-test.
pub async fn selftest(
    controller: &Controller,
    node: &Node,
    request: v1::SelftestRequest,
) -> Result<Vec<v1::SelftestCheck>, Error> {
    let mut agent = controller.links.agent(node).map_err(Error::unavailable)?;
    Ok(agent.selftest(within(SELFTEST_TIMEOUT, request)).await?.into_inner().checks)
}

/// Pauses or resumes the guest of a running VM.
pub async fn set_paused(controller: &Controller, vm: &Vm, paused: bool) -> Result<(), Error> {
    let (mut agent, order) = runner_of(controller, vm).await?;
    if paused {
        agent
            .pause_vm(within(SHORT, v1::PauseVmRequest { order }))
            .await
            .map(drop)
            .map_err(Error::from)
    } else {
        agent
            .resume_vm(within(SHORT, v1::ResumeVmRequest { order }))
            .await
            .map(drop)
            .map_err(Error::from)
    }
}

/// Updates a running VM: sets each NIC's link up or down as the specification says, and optionally changes a disk's
/// size.
pub async fn adjust(
    controller: &Controller,
    vm: &Vm,
    disk: Option<v1::DiskSize>,
) -> Result<(), Error> {
    let (mut agent, order) = runner_of(controller, vm).await?;
    let request = v1::AdjustVmRequest { order, spec: Some((&vm.spec).into()), disk };
    agent.adjust_vm(within(SHORT, request)).await.map(drop).map_err(Error::from)
}

/// Asks a VM's runner to measure the guest's dirty rate, in bytes per second.
pub async fn sample(controller: &Controller, vm: &Vm) -> Result<DirtyRate, Error> {
    let (mut agent, order) = runner_of(controller, vm).await?;
    let rate = agent.sample_vm(within(SHORT, v1::SampleVmRequest { order })).await?;
    let v1::DirtyRate { bytes_per_s, working_set_bytes, in_use_bytes } = rate.into_inner();
    Ok(DirtyRate { bytes_per_s, working_set_bytes, in_use_bytes })
}

/// Returns a client for the agent of a VM's runner, and a command header that belongs to no task.
async fn runner_of(
    controller: &Controller,
    vm: &Vm,
) -> Result<(AgentClient<Channel>, Option<v1::Order>), Error> {
    let Place::Runner(runner) = &vm.place else {
        return Err(Error::refused(format!("VM {} is not running", vm.spec.name)));
    };
    let confirmed = controller.raft.confirm_leadership().await;
    let term = confirmed.map_err(|error| Error::unavailable(error.to_string()))?.term;
    address(controller, term, runner.node, vm.id, runner.epoch)
}

pub fn address(
    controller: &Controller,
    term: u64,
    node: NodeId,
    vm: VmId,
    epoch: Epoch,
) -> Result<(AgentClient<Channel>, Option<v1::Order>), Error> {
    let node = controller.state().nodes.get(&node).cloned();
    let node = node.ok_or_else(|| Error::unavailable("the VM's node is not in the cluster"))?;
    let agent = controller.links.agent(&node).map_err(Error::unavailable)?;
    let order = order(term, None, vm, epoch, &node)?;
    Ok((agent, Some(order)))
}

pub fn within<T>(timeout: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

/// Whether this kind of error leaves the outcome of the call unknown.
pub fn is_unknown(code: ErrorKind) -> bool {
    kind(code) == Kind::Silent
}

/// The error for a command that failed but may still have been executed.
pub fn outcome_unknown(order: &str, error: &Error) -> Error {
    let why = error.message();
    Error::timed_out(format!("{order}: the outcome is unknown, retry the command: {why}"))
}

/// Why an agent did not carry out a request.
pub fn why(error: &Error) -> &str {
    match error.kind() {
        ErrorKind::Unsupported => {
            "the node's agent or VMM is too old for this request; upgrade the node"
        }
        _ => error.message(),
    }
}

/// Builds the header of a command from the current leader, with the node's last known boot id.
pub fn order(
    term: u64,
    task: Option<TaskId>,
    vm: VmId,
    epoch: Epoch,
    node: &Node,
) -> Result<v1::Order, Error> {
    let Some(boot_id) = node.boot_id else {
        let text = format!("node {} has never registered; start its agent", node.name);
        return Err(Error::unavailable(text));
    };
    let boot_id = boot_id.to_string();
    let task = task.map_or(0, |task| task.0);
    Ok(v1::Order { term, task, vm_id: vm.to_string(), epoch: epoch.0, boot_id })
}

pub fn storage(state: &State) -> String {
    let cluster = state.cluster.as_ref();
    cluster.map(|cluster| cluster.storage.display().to_string()).unwrap_or_default()
}

/// Classifies a kind of error as `agent.proto` specifies.
pub fn kind(code: ErrorKind) -> Kind {
    match code {
        ErrorKind::Unavailable
        | ErrorKind::TimedOut
        | ErrorKind::Cancelled
        | ErrorKind::Unknown => Kind::Silent,
        ErrorKind::Aborted => Kind::NeverRan,
        ErrorKind::Damaged | ErrorKind::Invalid => Kind::Unfit,
        _ => Kind::Refused,
    }
}

/// Runs `work` on one online node after another until it succeeds. `work` must be idempotent.
pub async fn on_any_node<T, F: Future<Output = Result<tonic::Response<T>, tonic::Status>>>(
    controller: &Controller,
    work: impl Fn(HostRecoveryClient<Channel>) -> F,
) -> Result<T, Error> {
    let mut nodes: Vec<Node> =
        controller.state().nodes.values().filter(|node| node.is_online()).cloned().collect();
    nodes.sort_by_key(|node| node.storage_refusal().is_some());
    let mut failure = Error::refused("no node is online");
    for node in nodes {
        match work(recovery_client(controller, &node)?).await.map_err(Error::from) {
            Ok(reply) => return Ok(reply.into_inner()),
            // A full storage explains more than the error of a node that is tried later.
            Err(_) if failure.kind() == ErrorKind::Exhausted => {}
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                let text = format!("the agent of {} is too old; upgrade it", node.name);
                failure = Error::refused(text);
            }
            Err(error) => {
                let is_full = error.kind() == ErrorKind::Exhausted;
                let code = if is_full { error.kind() } else { ErrorKind::Refused };
                failure = Error::new(code, format!("{}: {}", node.name, error.reason()));
            }
        }
    }
    Err(failure)
}

pub fn recovery_client(
    controller: &Controller,
    node: &Node,
) -> Result<HostRecoveryClient<Channel>, Error> {
    let channel = controller.links.host(node, Use::Bulk).map_err(Error::unavailable)?;
    Ok(HostRecoveryClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX))
}
