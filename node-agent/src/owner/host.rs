//! The I/O of `bellwether-agent-steps` on a real node: the runtime directory, processes and gRPC.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellwether_agent_core::{
    ActivateTimings, AdmissionState, AgentCommand, Answer, Durable, Incarnation, Observation,
    SealedState, Stamped, VmmReport,
};
use bellwether_agent_steps::{Code, Command as _, Done, Failure, Host, Verb, VmmError};
use bellwether_proto::{ConvertError, v1};
use bellwether_types::vm::NicSpec;
use bellwether_types::{Arbiter, Epoch, StateFileRef, VmId, capability};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

use super::body::{Body, exit_of};
use super::{Command, Details, Devices, Reply, files, grants, process, receive, takeover};
use crate::node::Node;
use crate::process::Process;
use crate::recovery::hardware;
use crate::runtime_dir::RuntimeError;
use crate::vmm::{CallError, Cancellation, LastRelease, Vmm, bounded};
use crate::{launch, storage, wire};

/// The timeout of a VMM call that changes a running VM's devices, such as a hotplug.
const CHANGE_MAX: Duration = Duration::from_secs(10);

/// The I/O resources of one VM on this node.
pub struct VmHost {
    pub(super) node: Arc<Node>,
    pub(super) vm: VmId,
    pub(super) body: Option<Body>,
    releases: watch::Receiver<Option<LastRelease>>,
    made_at: Instant,
    /// The target of the latest disk move, once it has been checked and granted.
    pub(super) move_target: Mutex<String>,
}

impl VmHost {
    /// Updates the record of the VMM's hardware.
    fn record(&self, note: impl FnOnce(&crate::runtime_dir::Home)) {
        if let Some(body) = &self.body {
            note(body.home());
        }
    }

    pub fn new(node: Arc<Node>, vm: VmId, releases: watch::Receiver<Option<LastRelease>>) -> Self {
        let (made_at, move_target) = (Instant::now(), Mutex::default());
        Self { node, vm, body: None, releases, made_at, move_target }
    }

    /// Raises the VMM's memory limit, before its guest gets more memory.
    fn make_room(&self, spec: &v1::VmSpec) -> Result<(), Failure> {
        if spec.added_memory_mib == 0 {
            return Ok(());
        }
        let Some(body) = &self.body else { return Ok(()) };
        let group = self.node.jail.group(body.home(), self.node.boot_id);
        let raised =
            group.map_or(Ok(()), |it| it.raise_memory(crate::jail::memory_limit(spec.memory_mib)));
        raised.map_err(|error| Failure::internal(format!("raise the VMM's memory limit: {error}")))
    }

    pub(super) fn connection(&self) -> Result<&Vmm, VmmError> {
        self.body.as_ref().and_then(Body::vmm).ok_or_else(|| {
            let vm = self.vm;
            VmmError::Unreachable(format!("VM {vm}: its VMM is unreachable; retry, or release it"))
        })
    }

    /// Waits for the VMM's reply to a call made for a command. The wait ends early on a timeout, or when a release of
    /// the VMM is queued.
    pub(super) async fn call<T>(
        &self,
        order: &Stamped,
        at_most: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T, CallError> {
        let Stamped { term, epoch, .. } = *order;
        let recall = Cancellation { releases: self.releases.clone(), term, epoch };
        bounded(order.order.word(), at_most, Some(recall), call).await
    }
}

impl Host for VmHost {
    type SaveError = RuntimeError;
    type Command = Command;
    type Reply = Reply;

    fn admission_state(&self) -> AdmissionState {
        self.node.session.admission_state(self.node.terms.highest())
    }

    fn publish(&self, observation: Option<Observation>) {
        self.node.status_cache.post(self.vm, observation);
    }

    fn now(&self) -> Duration {
        self.made_at.elapsed()
    }

    fn allow(&self, usual: Duration) -> Duration {
        self.node.allow(usual)
    }

    async fn save_floor(&self, durable: &Durable) -> Result<(), RuntimeError> {
        self.node.runtime.save_floor(self.vm, durable)
    }

    fn save_record(&mut self, current: &Incarnation) -> Result<(), RuntimeError> {
        let Some(body) = &mut self.body else { return Ok(()) };
        body.save_record(current)
    }

    fn loaded_file(&self) -> Option<&Path> {
        self.body.as_ref()?.loaded_file.as_deref()
    }

    fn set_loaded_file(&mut self, path: &Path) {
        if let Some(body) = &mut self.body {
            body.loaded_file = Some(path.into());
        }
    }

    fn show_epoch(&self, epoch: Epoch) {
        self.node.session.show_epoch(self.vm, epoch);
    }

    async fn await_grant(&self, epoch: Epoch, at_most: Duration) -> bool {
        let newest = self.node.session.newest_request();
        self.node.status_cache.hurry();
        self.node.session.granted(self.vm, epoch, newest, at_most).await
    }

    async fn check_storage(&self, command: &Command) -> Result<(), Failure> {
        files::check_storage(command.storage()?, self.node.cluster).await
    }

    async fn remove_claimed(&self, file: &StateFileRef) {
        files::remove_claimed(self.vm, &file.path).await;
    }

    async fn remove_state(
        &self,
        command: &Command,
        in_use: Vec<PathBuf>,
    ) -> Result<Reply, Failure> {
        files::remove_state(self, command, in_use).await
    }

    fn has_vmm(&self) -> bool {
        self.body.is_some()
    }

    fn has_process(&self) -> bool {
        self.body.as_ref().and_then(Body::process).is_some()
    }

    async fn create(&mut self, command: &Command, arbiter: Arbiter) -> Result<(), Failure> {
        process::create(self, command, arbiter).await
    }

    async fn stop(&self, at_most: Duration) -> bool {
        let Ok(mut client) = self.connection().map(Vmm::client) else { return false };
        if let Err(error) = bounded("stop", at_most, None, client.stop(v1::StopRequest {})).await {
            tracing::debug!(vm_id = %self.vm, %error, "the VMM did not confirm its stop");
        }
        true
    }

    async fn ends_within(&self, at_most: Duration) -> bool {
        timeout(at_most, exit_of(self.body.as_ref())).await.is_ok()
    }

    async fn reap(&self, grace: Duration) -> Result<(), Failure> {
        match self.body.as_ref().and_then(Body::process) {
            Some(running) => process::reap(running, grace).await,
            None => Ok(()),
        }
    }

    fn hang_limit(&self) -> Option<Duration> {
        self.node.kill_hung_after.map(|limit| self.node.allow(limit))
    }

    fn silent_cpu_ticks(&self) -> Option<u64> {
        let (body, session) = (self.body.as_ref()?, &self.node.session);
        let process = body.process()?;
        // A VMM whose socket was deleted cannot be asked, so its silence means nothing.
        let is_excused = !session.reaches_storage()
            || session.is_handover_held(self.vm)
            || process.is_blocked()
            || process.jailer().is_some_and(Process::is_blocked)
            || !body.home().socket().exists();
        if is_excused { None } else { process.cpu_ticks() }
    }

    fn kill(&self, reason: &str) {
        let Some(body) = &self.body else { return };
        if let Err(error) = body.home().write_exit_reason(reason) {
            tracing::warn!(vm_id = %self.vm, %error, "cannot record why the VMM is killed");
        }
        if let Some(Err(error)) = body.process().map(Process::kill) {
            tracing::error!(vm_id = %self.vm, %error, "cannot kill the VMM");
        }
    }

    fn forget_process(&mut self) -> String {
        let Some(body) = &mut self.body else { return "none".to_owned() };
        body.forget_process();
        body.exit_reason()
    }

    fn clean_up(&mut self) {
        self.node.session.drop_page(self.vm);
        if let Some(body) = &self.body {
            self.node.jail.remove_group(body.home(), self.node.boot_id);
        }
        if let Some(body) = self.body.take()
            && let Err(error) = body.home().remove()
        {
            tracing::warn!(vm_id = %self.vm, %error, "cannot remove the incarnation's directory");
        }
    }

    /// Queries the VMM's status, connecting first if there is no connection yet.
    async fn status(&mut self) -> Option<VmmReport> {
        let body = self.body.as_mut()?;
        let status = body.connected().await?.status().await;
        let (_, report) = status
            .inspect_err(
                |error| tracing::debug!(vm_id = %self.vm, %error, "cannot get the VMM's status"),
            )
            .ok()?;
        if let Err(error) = launch::bound_log(body.home()) {
            tracing::debug!(vm_id = %self.vm, %error, "cannot rotate the VMM's log");
        }
        Some(report)
    }

    async fn lock(&self, command: &Command, at_most: Duration) -> Result<Done<Reply>, Failure> {
        takeover::lock(self, command, at_most).await
    }

    async fn load(
        &self,
        order: &Stamped,
        file: &StateFileRef,
        at_most: Duration,
    ) -> Result<u64, VmmError> {
        let mut client = self.connection()?.client();
        // `fit` makes the VMM use the disks and NICs of the saved state. They may differ from the specification,
        // because the file may have been sealed in the middle of a hotplug.
        let request = v1::LoadRequest { file: Some(file.into()), fit: true, ..Default::default() };
        Ok(self.call(order, at_most, client.load(request)).await?.load_us)
    }

    async fn start(
        &self,
        command: &Command,
        consume_state_file: bool,
        at_most: Duration,
    ) -> Result<ActivateTimings, VmmError> {
        let mut client = self.connection()?.client();
        grants::allow_epoch(self, command.stamped.epoch)
            .map_err(|failure| VmmError::Unreachable(failure.status.message))?;
        let (epoch, lock_wait_ms) = (command.stamped.epoch.0, millis(command.lock_wait()));
        let paused = matches!(command.details, Details::Activate { paused: true, .. });
        let from_standby = matches!(command.details, Details::Activate { from_standby: true, .. });
        let request =
            v1::StartRequest { epoch, lock_wait_ms, consume_state_file, paused, from_standby };
        let call = client.start(request);
        let reply = self.call(&command.stamped, at_most, call).await?;
        Ok(wire::activate_timings(reply.timings.unwrap_or_default()))
    }

    async fn save(&self, command: &Command, at_most: Duration) -> Result<SealedState, Failure> {
        let mut client = self.connection()?.client();
        let request = v1::SaveRequest {
            directory: storage::state_dir(command.storage()?).display().to_string(),
            generation: command.stamped.task_number(),
            compress: matches!(command.details, Details::Seal { compress: true, .. }),
        };
        let saved = self.call(&command.stamped, at_most, client.save(request)).await;
        let reply = saved.map_err(|error| save_failure(&self.vm.to_string(), error))?;
        wire::saved(reply).map_err(|error| {
            Failure::unknown(Code::Internal, format!("invalid reply from the VMM to save: {error}"))
        })
    }

    async fn ask(&self, order: &Stamped, verb: Verb, at_most: Duration) -> Result<(), VmmError> {
        let mut client = self.connection()?.client();
        // Withdraw the VMM's permission to connect to the migration's destination. The agent normally withdraws it
        // right after the attempt to connect, with the command `Details::Connected`. But that command is refused if the
        // leader has changed meanwhile.
        if matches!(verb, Verb::EndPreCopy)
            && let Err(failure) = grants::set_peer(self, None)
        {
            tracing::warn!(vm_id = %self.vm, reason = failure.status.message, "cannot withdraw the destination");
        }
        let call = async {
            Ok(match verb {
                Verb::EndPreCopy => {
                    client.abort_pre_copy(v1::AbortPreCopyRequest {}).await?.map(drop)
                }
                Verb::HandOver => client.hand_over(v1::HandOverRequest {}).await?.map(drop),
                Verb::Pause => client.pause(v1::PauseRequest {}).await?.map(drop),
                Verb::Resume => client.resume(v1::ResumeRequest {}).await?.map(drop),
                Verb::Shutdown => client.shutdown(v1::ShutdownRequest {}).await?.map(drop),
            })
        };
        Ok(self.call(order, at_most, call).await?)
    }

    async fn pass_on(&self, command: &Command) -> Result<Done<Reply>, Failure> {
        let order = &command.stamped;
        if let Details::PreCopy { storage, checkpoint: true, .. } = &command.details {
            let path = storage::checkpoint_dir(storage, self.vm, order.task_number());
            files::on_storage(storage, move || storage::make_dir(&path)).await?;
        }
        let vmm = self.connection()?;
        Ok(match &command.details {
            Details::Adjust(adjusted) => {
                adjusted.spec.iter().try_for_each(|spec| self.make_room(spec))?;
                let (mut client, request) = (vmm.client(), adjusted.as_ref().clone());
                self.call(order, self.node.allow(CHANGE_MAX), client.adjust(request)).await?;
                self.record(|home| hardware::note_adjusted(home, adjusted.spec.as_ref()));
                Done::Answer(Answer::Done)
            }
            Details::Plug { wanted } => {
                let invalid =
                    |it: ConvertError| Failure::failed(Code::InvalidArgument, it.to_string());
                let devices = wanted.clone().map(Devices::try_from).transpose().map_err(invalid)?;
                if let Some(devices) = &devices {
                    check_trunks(vmm, devices).await?;
                    grants::allow_devices(self, devices).await?;
                }
                let (mut client, request) =
                    (vmm.client(), v1::PlugRequest { wanted: wanted.clone() });
                let has =
                    self.call(order, self.node.allow(CHANGE_MAX), client.plug(request)).await?;
                let has = crate::wire::plugged(has);
                grants::withdraw_devices(self, &has)?;
                self.record(|home| hardware::note_plugged(home, self.vm, wanted.as_ref(), &has));
                Done::Other(Reply::Plugged(has))
            }
            Details::ReopenDisk { path } => {
                grants::check_disks(self, vec![path.into()]).await?;
                grants::give_keys(self, &[bellwether_types::vm::DiskSpec::raw(path)]).await?;
                let (mut client, request) =
                    (vmm.client(), v1::ReopenDiskRequest { path: path.clone() });
                self.call(order, self.node.allow(CHANGE_MAX), client.reopen_disk(request)).await?;
                Done::Answer(Answer::Done)
            }
            Details::MirrorDisk(request) => {
                grants::allow_target(self, request).await?;
                self.record(|home| hardware::note_moving(home, request));
                files::confirm_switch(self, request).await?;
                let mut client = vmm.client();
                let call = client.mirror_disk(request.clone());
                let reply = self.call(order, self.node.allow(CHANGE_MAX), call).await?;
                grants::withdraw_unused(self, request, &reply)?;
                self.record(|home| hardware::note_moved(home, request));
                Done::Other(Reply::Mirrored(reply))
            }
            Details::Protect(request) => {
                let mut client = vmm.standby_client();
                self.call(order, self.node.allow(CHANGE_MAX), client.protect(*request)).await?;
                Done::Answer(Answer::Done)
            }
            Details::Receive(ports) => Done::Other(receive::listen(self, order, *ports).await?),
            Details::PreCopy { peer, .. } => {
                grants::set_peer(self, *peer)?;
                Done::Other(Reply::Connection(vmm.clone()))
            }
            Details::Connected(peer) => {
                grants::withdraw_peer(self, *peer)?;
                Done::Answer(Answer::Done)
            }
            _ if order.order == AgentCommand::Console => {
                Done::Other(Reply::Connection(vmm.separate_connection()))
            }
            _ => Done::Other(Reply::Connection(vmm.clone())),
        })
    }
}

/// Refuses to hotplug a trunk into a VMM that was started before its node's upgrade. It would add a plain NIC.
async fn check_trunks(vmm: &Vmm, wanted: &Devices) -> Result<(), Failure> {
    if !wanted.nics.iter().any(NicSpec::has_trunk) {
        return Ok(());
    }
    let (status, _) = vmm.status().await?;
    if status.capabilities.iter().any(|name| name == capability::TRUNK) {
        return Ok(());
    }
    let text = "the VM's running VMM is too old for a trunk; migrate or restart the VM";
    Err(Failure::failed(Code::InvalidArgument, text.to_owned()))
}

/// Maps the error of a save to the status code for its cause.
fn save_failure(vm: &str, error: CallError) -> Failure {
    let CallError::Refused(status) = error else { return error.into() };
    let status = wire::status_in(&status);
    let full = bellwether_member::reports_full_storage(&status.message);
    let code = match status.code {
        _ if full => Code::ResourceExhausted,
        Code::ResourceExhausted | Code::FailedPrecondition | Code::InvalidArgument => status.code,
        _ => Code::Internal,
    };
    Failure::failed(code, format!("save VM {vm}: {}", status.message))
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use bellwether_agent_core::Outcome;
    use tonic::Status;

    use super::*;

    #[test]
    fn full_storage_during_a_save_maps_to_resource_exhausted() {
        let enospc = Status::internal("write x: No space left on device (os error 28)");
        let failure = save_failure("v", CallError::Refused(enospc));
        assert_eq!(failure.status.code, Code::ResourceExhausted);
        assert_eq!(failure.outcome(), Outcome::Failed);
        let other = save_failure("v", CallError::Refused(Status::unknown("checksum")));
        assert_eq!(other.status.code, Code::Internal);
    }

    #[test]
    fn a_lost_reply_to_a_save_is_an_unknown_outcome() {
        let lost = CallError::Lost { what: "save", detail: "h2: enhance your calm".into() };
        let failure = save_failure("v", lost);
        assert_eq!(failure.status.code, Code::DeadlineExceeded);
        assert_eq!(failure.outcome(), Outcome::Unknown);
    }

    #[test]
    fn a_timeout_is_reported_as_an_unknown_outcome() {
        let timeout = CallError::Timeout { what: "start", after: Duration::from_millis(5) };
        let failure = Failure::from(timeout);
        assert_eq!(failure.status.code, Code::DeadlineExceeded);
        assert_eq!(failure.outcome(), Outcome::Unknown);
        assert!(failure.status.message.contains("outcome unknown"));
    }
}
