//! Starts and reaps a VMM process.

use std::time::Duration;

use bellwether_agent_steps::{Code, Failure};
use bellwether_claim::console_log;
use bellwether_proto::v1;
use bellwether_types::Arbiter;
use tokio::time::timeout;

use super::start::{Start, require_jail};
use super::{Body, Command, Details, Prepare, VmHost};
use crate::launch;
use crate::process::Process;
use crate::vmm::{CONNECT_MAX, Vmm};

/// The timeout for creating the VM. Creating KVM objects and devices normally takes tens of milliseconds.
const CREATE_MAX: Duration = Duration::from_secs(20);
/// How long a killed process may take to exit. One that is blocked on a dead storage in the kernel takes longer, and
/// the outcome of the release is then unknown.
const REAP_MAX: Duration = Duration::from_secs(10);

/// Starts a VMM, and has it create the VM.
pub(super) async fn create(
    host: &mut VmHost,
    command: &Command,
    arbiter: Arbiter,
) -> Result<(), Failure> {
    let Details::Prepare(details) = &command.details else { return Err(command.without_details()) };
    let Prepare { spec, storage, processor, fill_bytes_per_s_max, .. } = details.as_ref();
    let start = Start::check(&host.node, host.vm, details).await?;
    start.require_promise(&host.node, arbiter).await?;
    start.shut_out_predecessor(host, &command.stamped).await?;
    let epoch = command.stamped.epoch;
    let request = v1::CreateRequest {
        vm_id: host.vm.to_string(),
        spec: Some(spec.clone()),
        claim_path: bellwether_claim::claim_path(storage, host.vm).display().to_string(),
        node_id: host.node.id.0,
        boot_id: host.node.boot_id.to_string(),
        arbiter: arbiter.as_str().to_owned(),
        lease_path: host.node.runtime.home(host.vm, epoch).lease_page().display().to_string(),
        serial_path: String::new(),
        state_key: start.state_key(&host.node).unwrap_or_default(),
        claim_lease_ms: 0,
        pause_ms: details.pause_ms,
        processor: processor.clone(),
        generation_id: details.generation_id.clone(),
        fill_bytes_per_s_max: *fill_bytes_per_s_max,
        console_log_directory: console_log::directory(storage, host.vm).display().to_string(),
    };
    let home = host.node.runtime.home(host.vm, epoch);
    let body = Body::create(home.clone(), host.vm, host.node.boot_id, epoch, arbiter)
        .map_err(|error| Failure::internal(error.to_string()))?;
    let body = host.body.insert(body);
    host.node
        .session
        .add_page(host.vm, &home.lease_page())
        .map_err(|error| Failure::internal(format!("create the lease page: {error}")))?;
    let vmm = &host.node.launcher.vmm;
    let cannot = |error: std::io::Error| {
        Failure::internal(format!("start the VMM `{}`: {error}", vmm.display()))
    };
    let process = start.spawn(&host.node, host.vm, epoch).await.map_err(cannot)?;
    host.node.guests.take_in(&process);
    let (pid, jailer) = (process.pid(), process.jailer().map(Process::pid));
    tracing::info!(vm_id = %host.vm, %epoch, pid, jailer, "started a VMM");
    body.started(process).map_err(|error| Failure::internal(error.to_string()))?;
    let process = body.process().ok_or_else(|| Failure::internal("the VMM process is missing"))?;
    let connected = Vmm::connect(&home.socket(), process, host.node.allow(CONNECT_MAX)).await;
    let vmm = connected.map_err(|error| {
        let last_words = launch::last_words(&home);
        Failure::internal(format!("{error}; its log ends with: {last_words}"))
    })?;
    if let Err(error) = host.node.numa.place(&host.node.runtime, &home, pid) {
        tracing::warn!(vm_id = %host.vm, %error, "cannot bind the VMM to a NUMA node");
    }
    body.set_vmm(vmm.clone());
    start.give_keys(host).await?;
    let mut client = vmm.client();
    host.call(&command.stamped, host.node.allow(CREATE_MAX), client.create(request)).await?;
    require_jail(&host.node, host.body.as_ref().and_then(Body::process))?;
    host.body.iter_mut().for_each(Body::hold_memory);
    Ok(())
}

/// Waits up to `grace` for a process to exit, then kills it, and returns when it is gone.
pub async fn reap(process: &Process, grace: Duration) -> Result<(), Failure> {
    let unwaitable = |error: std::io::Error| {
        Failure::unknown(Code::Unavailable, format!("wait for the VMM to exit: {error}; retry"))
    };
    if let Ok(ended) = timeout(grace, process.exited()).await {
        return ended.map_err(unwaitable);
    }
    process.kill().map_err(|error| Failure::internal(format!("kill the VMM: {error}")))?;
    let Ok(ended) = timeout(REAP_MAX, process.exited()).await else {
        let text = format!(
            "the VMM (process {}) was killed but has not exited within {} s, possibly because it is \
             blocked on storage; outcome unknown, retry",
            process.pid(),
            REAP_MAX.as_secs()
        );
        return Err(Failure::unknown(Code::DeadlineExceeded, text));
    };
    ended.map_err(unwaitable)
}
