//! The VMM's gRPC service. Calls run on the driver's thread, except those for status, consoles and acknowledgements.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::devices::guest_agent::AgentError;
use bellwether_memory::AheadStats;
use bellwether_proto::v1::mirror_disk_request::Verb as MirrorVerb;
use bellwether_proto::v1::vmm_server::Vmm;
use bellwether_proto::v1::{
    AbortPreCopyRequest, AcknowledgeReply, AcknowledgeRequest, AdjustRequest, AgentInfo,
    AskAgentRequest, BringBackRequest, CheckpointReply, ConsoleInput, CopyProgress, CreateRequest,
    DirtyRate, DiskSize, HandOverRequest, LoadAheadReply, LoadAheadRequest, LoadReply, LoadRequest,
    LockRequest, MirrorDiskReply, MirrorDiskRequest, PauseRequest, PlugReply, PlugRequest,
    PreCopyProgress, PreCopyRequest, ReceiveReply, ReceiveRequest, ReopenDiskRequest,
    ResumeRequest, SampleDirtyRateRequest, SaveReply, SaveRequest, ScreenInput, SetBalloonRequest,
    ShutdownRequest, StartReply, StartRequest, StatusRequest, StopReply, StopRequest,
    TakeCheckpointRequest, VmmStatus,
};
use bellwether_types::vm::Spec;
use bellwether_types::{Epoch, StateFileRef};
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{console, convert, pre_copy};
use crate::base::clock;
use crate::driver::{CallError, Driver, Handle, MoveProgress, StartOptions, VmmError};
use crate::machine::{Machine, with_names};
use crate::migration::snapshot::LoadOptions;

/// The longest wait for the claim and disk locks that a caller may request. A larger value is assumed to be a mistake,
/// such as a wrong time unit.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(3600);

#[derive(Clone)]
pub struct Service {
    pub(super) handle: Handle,
    /// The NBD socket from which a backup or a replication reads its point. If several points exist at once, the names
    /// of the other sockets are derived from this one.
    pub(super) nbd_socket: PathBuf,
    /// Held while the guest is frozen or paused for a backup point, so that only one point does that at a time.
    pub(super) point_turn: Arc<Mutex<()>>,
    pub(super) seats: Arc<super::seats::Seats>,
    screens: Arc<super::screen::Screens>,
}

impl Service {
    pub fn new(handle: Handle, nbd_socket: PathBuf) -> Self {
        Self {
            handle,
            nbd_socket,
            point_turn: Arc::default(),
            seats: Arc::default(),
            screens: Arc::default(),
        }
    }

    fn status(&self) -> VmmStatus {
        convert::to_status(&self.handle.status_cache.view())
    }

    /// Runs a call that has no result of its own, and then replies with the VMM's status.
    pub(super) async fn change(
        &self,
        work: impl FnOnce(&mut Driver) -> Result<(), VmmError> + Send + 'static,
    ) -> Result<Response<VmmStatus>, Status> {
        self.handle.call(work).await?;
        Ok(Response::new(self.status()))
    }

    pub(super) fn machine(&self) -> Result<Arc<Machine>, Status> {
        let machine = self.handle.status_cache.view().machine.clone();
        machine.ok_or_else(|| Status::failed_precondition("no machine has been created"))
    }

    /// Asks the guest agent to shut the guest down. Returns whether the agent accepted the command.
    async fn agent_shuts_down(&self) -> bool {
        let Ok(machine) = self.machine() else { return false };
        // A paused guest cannot answer.
        if !machine.gate.is_open() {
            return false;
        }
        match machine.guest.shut_down().await {
            Ok(()) => true,
            Err(AgentError::Absent) => false,
            Err(error) => {
                tracing::warn!(%error, "guest agent shutdown failed; the power button is pressed instead");
                false
            }
        }
    }
}

impl From<CallError> for Status {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Exiting => Self::unavailable(error.to_string()),
            CallError::Failed(error) => error.into(),
        }
    }
}

fn wait(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds).min(LOCK_WAIT_MAX)
}

#[tonic::async_trait]
impl Vmm for Service {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<VmmStatus>, Status> {
        Ok(Response::new(Service::status(self)))
    }

    async fn create(&self, request: Request<CreateRequest>) -> Result<Response<VmmStatus>, Status> {
        let config = convert::to_config(request.into_inner())?;
        self.change(|driver| driver.create(config)).await
    }

    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<VmmStatus>, Status> {
        let LockRequest { epoch, wait_ms } = request.into_inner();
        self.change(move |driver| driver.lock(epoch, wait(wait_ms))).await
    }

    async fn load(&self, request: Request<LoadRequest>) -> Result<Response<LoadReply>, Status> {
        let LoadRequest { file, fit, host_tsc, accept_disks } = request.into_inner();
        let options = LoadOptions { fit, host_tsc, accept_disks };
        let file = file.ok_or_else(|| Status::invalid_argument("the field `file` is missing"))?;
        let file = StateFileRef::try_from(file)?;
        self.handle.load_waits.store(true, Ordering::SeqCst);
        let load_us = self.handle.call(move |driver| driver.load(&file, options)).await?;
        Ok(Response::new(LoadReply { status: Some(Service::status(self)), load_us }))
    }

    async fn load_ahead(
        &self,
        request: Request<LoadAheadRequest>,
    ) -> Result<Response<LoadAheadReply>, Status> {
        let LoadAheadRequest { path, epoch, generation, pieces } = request.into_inner();
        let pieces = pre_copy::to_pieces(pieces)?;
        let (path, epoch) = (PathBuf::from(path), Epoch(epoch));
        let begun = clock::boottime_ns();
        let AheadStats { bytes: loaded_bytes, left_out } = self
            .handle
            .call(move |driver| driver.load_ahead(&path, epoch, generation, &pieces))
            .await?;
        let load_us = clock::us_since(begun);
        Ok(Response::new(LoadAheadReply { loaded_bytes, left_out, load_us }))
    }

    async fn receive(
        &self,
        request: Request<ReceiveRequest>,
    ) -> Result<Response<ReceiveReply>, Status> {
        let ports = pre_copy::to_ports(request.get_ref())?;
        let (port, ticket) = self
            .handle
            .call(move |driver| driver.receive(ports, request.get_ref().streams))
            .await?;
        Ok(Response::new(ReceiveReply { port: port.into(), ticket: ticket.encode()? }))
    }

    async fn start(&self, request: Request<StartRequest>) -> Result<Response<StartReply>, Status> {
        let StartRequest { epoch, lock_wait_ms, consume_state_file: consume, paused, from_standby } =
            request.into_inner();
        let wait = wait(lock_wait_ms);
        let activated = self
            .handle
            .call_with_reply(move |driver, reply| {
                driver.start_and_reply(
                    epoch,
                    wait,
                    StartOptions { consume, paused, from_standby },
                    reply,
                )
            })
            .await?;
        let timings = Some(convert::to_activated(activated));
        Ok(Response::new(StartReply { status: Some(Service::status(self)), timings }))
    }

    async fn pause(&self, _: Request<PauseRequest>) -> Result<Response<VmmStatus>, Status> {
        self.change(Driver::pause).await
    }

    async fn resume(&self, _: Request<ResumeRequest>) -> Result<Response<VmmStatus>, Status> {
        self.change(Driver::resume).await
    }

    async fn hand_over(&self, _: Request<HandOverRequest>) -> Result<Response<VmmStatus>, Status> {
        self.change(Driver::hand_over).await
    }

    async fn save(&self, request: Request<SaveRequest>) -> Result<Response<SaveReply>, Status> {
        let SaveRequest { directory, generation, compress: packed } = request.into_inner();
        if directory.is_empty() {
            return Err(Status::invalid_argument("the field `directory` is missing"));
        }
        let directory = PathBuf::from(directory);
        let sealed = self
            .handle
            .call_with_reply(move |driver, reply| {
                driver.save_and_reply(&directory, generation, packed, reply)
            })
            .await?;
        let timings = Some(convert::to_timings(&sealed));
        Ok(Response::new(SaveReply { file: Some((&sealed.file).into()), timings }))
    }

    async fn stop(&self, _: Request<StopRequest>) -> Result<Response<StopReply>, Status> {
        Ok(Response::new(StopReply { reason: self.handle.stop().await? }))
    }

    async fn shutdown(&self, _: Request<ShutdownRequest>) -> Result<Response<VmmStatus>, Status> {
        if self.agent_shuts_down().await {
            return Ok(Response::new(Service::status(self)));
        }
        self.change(Driver::shutdown).await
    }

    async fn set_balloon(
        &self,
        request: Request<SetBalloonRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        let machine = self.machine()?;
        let (mib, all) = (request.into_inner().memory_mib, machine.growth.size().memory_mib);
        if !(1..=all).contains(&mib) {
            let text =
                format!("invalid balloon target {mib} MiB: the guest has {all} MiB of memory");
            return Err(Status::invalid_argument(text));
        }
        machine.balloon.device.set_target((all - mib) << 20);
        Ok(Response::new(Service::status(self)))
    }

    async fn adjust(&self, request: Request<AdjustRequest>) -> Result<Response<VmmStatus>, Status> {
        let AdjustRequest { spec, disk, mut vcpus, mut memory_mib } = request.into_inner();
        if let Some(spec) = spec {
            let vm_id = self.status().vm_id.parse().map_err(|_| Status::internal("no VM id"))?;
            let (machine, spec) = (self.machine()?, with_names(Spec::try_from(spec)?, vm_id));
            machine.adjust(&spec);
            if machine.spec.is_revised() {
                vcpus = spec.vcpus;
                memory_mib = spec.memory_mib;
            }
        }
        let machine = self.machine()?;
        let size = machine.growth.size();
        if !machine.gate.barrier.is_open() && (vcpus > size.vcpus || memory_mib > size.memory_mib) {
            self.handle.call(Driver::unprotect).await?;
        }
        let grown = machine.growth.grow(vcpus, memory_mib);
        grown.map_err(|error| Status::failed_precondition(error.to_string()))?;
        if let Some(DiskSize { path, bytes }) = disk {
            self.handle.call(move |driver| driver.resize(path.as_ref(), bytes)).await?;
        }
        Ok(Response::new(Service::status(self)))
    }

    async fn plug(&self, request: Request<PlugRequest>) -> Result<Response<PlugReply>, Status> {
        let wanted = request.into_inner().wanted.map(convert::to_devices).transpose()?;
        let plugged = self.handle.call(|driver| driver.plug(wanted)).await?;
        Ok(Response::new(convert::to_plugged(plugged)))
    }

    async fn reopen_disk(
        &self,
        request: Request<ReopenDiskRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        let path = PathBuf::from(request.into_inner().path);
        self.change(move |driver| driver.reopen_disk(&path)).await
    }

    async fn mirror_disk(
        &self,
        request: Request<MirrorDiskRequest>,
    ) -> Result<Response<MirrorDiskReply>, Status> {
        let MirrorDiskRequest { verb, from, to, bytes_per_s } = request.into_inner();
        let verb = MirrorVerb::try_from(verb)
            .map_err(|_| Status::invalid_argument(format!("the verb {verb} is unknown")))?;
        let (from, to) = (PathBuf::from(from), PathBuf::from(to));
        let call = self.handle.call(move |driver| {
            let progress = match verb {
                MirrorVerb::Copy => driver.copy_disk(&from, &to, bytes_per_s),
                MirrorVerb::Switch => driver.switch_disk(&to).map(|()| MoveProgress::default()),
                MirrorVerb::Abort => driver.abort_move(&to).map(|()| MoveProgress::default()),
            };
            Ok((progress?, driver.disk_paths()))
        });
        let (MoveProgress { is_ready, copied_bytes, total_bytes }, disks) = call.await?;
        let disks = disks.iter().map(|path| path.display().to_string()).collect();
        Ok(Response::new(MirrorDiskReply { ready: is_ready, copied_bytes, total_bytes, disks }))
    }

    async fn sample_dirty_rate(
        &self,
        _: Request<SampleDirtyRateRequest>,
    ) -> Result<Response<DirtyRate>, Status> {
        let bellwether_converge::DirtyRate { bytes_per_s, working_set_bytes, in_use_bytes } =
            self.handle.call_with_reply(Driver::sample).await?;
        Ok(Response::new(DirtyRate { bytes_per_s, working_set_bytes, in_use_bytes }))
    }

    async fn ask_agent(&self, _: Request<AskAgentRequest>) -> Result<Response<AgentInfo>, Status> {
        let info = self.machine()?.guest.agent_info().await;
        let info = info.map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(AgentInfo { version: info.version, commands: info.commands }))
    }

    type PreCopyStream = ReceiverStream<Result<PreCopyProgress, Status>>;

    async fn pre_copy(
        &self,
        request: Request<PreCopyRequest>,
    ) -> Result<Response<Self::PreCopyStream>, Status> {
        let request = request.into_inner();
        let with_pieces = request.tell_pieces;
        let options = pre_copy::to_options(request)?;
        let watched = self.handle.call(|driver| driver.pre_copy(options)).await?;
        let (to, output) = mpsc::channel(pre_copy::QUEUE);
        // The task ends when the progress stream ends.
        tokio::spawn(pre_copy::send_progress(watched, with_pieces, to));
        Ok(Response::new(ReceiverStream::new(output)))
    }

    async fn abort_pre_copy(
        &self,
        _: Request<AbortPreCopyRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.change(|driver| {
            driver.abort_pre_copy();
            driver.abort_checkpoint();
            Ok(())
        })
        .await
    }

    async fn acknowledge(
        &self,
        request: Request<AcknowledgeRequest>,
    ) -> Result<Response<AcknowledgeReply>, Status> {
        let AcknowledgeRequest { generation, pieces } = request.into_inner();
        let watched = self.handle.status_cache.view().pre_copy.clone();
        if let Some(watched) = watched.filter(|watched| watched.now().generation == generation) {
            watched.acknowledge(pieces as usize);
        }
        Ok(Response::new(AcknowledgeReply {}))
    }

    async fn take_checkpoint(
        &self,
        request: Request<TakeCheckpointRequest>,
    ) -> Result<Response<CheckpointReply>, Status> {
        let options = convert::to_checkpoint(request.into_inner())?;
        let taken = self
            .handle
            .call_with_reply(move |driver, reply| driver.checkpoint_and_reply(&options, reply))
            .await?;
        Ok(Response::new(convert::to_taken(&taken)))
    }

    async fn bring_back(
        &self,
        request: Request<BringBackRequest>,
    ) -> Result<Response<CopyProgress>, Status> {
        let BringBackRequest { from, to, hash } = request.into_inner();
        let (from, to) = (PathBuf::from(from), PathBuf::from(to));
        let hash = convert::fixed_bytes("hash", &hash)?;
        let copied = self.handle.call(move |driver| driver.revert_disks(&from, hash, &to)).await?;
        Ok(Response::new(convert::to_copied(copied)))
    }

    type ScreenStream = super::screen::Frames;

    async fn screen(
        &self,
        request: Request<Streaming<ScreenInput>>,
    ) -> Result<Response<Self::ScreenStream>, Status> {
        self.screens.attach(&self.handle.status_cache, request.into_inner()).map(Response::new)
    }

    type ConsoleStream = console::Outputs;

    async fn console(
        &self,
        request: Request<Streaming<ConsoleInput>>,
    ) -> Result<Response<Self::ConsoleStream>, Status> {
        let serial = Arc::clone(&self.machine()?.serial);
        let console = Arc::clone(serial.console());
        let type_in = move |bytes: &[u8]| serial.input(bytes);
        Ok(Response::new(console::attach(&console, type_in, request.into_inner())))
    }

    type VirtioConsoleStream = console::Outputs;

    async fn virtio_console(
        &self,
        request: Request<Streaming<ConsoleInput>>,
    ) -> Result<Response<Self::VirtioConsoleStream>, Status> {
        let terminal = Arc::clone(self.machine()?.ports.device.terminal());
        let console = Arc::clone(terminal.console());
        let type_in = move |bytes: &[u8]| terminal.input(bytes);
        Ok(Response::new(console::attach(&console, type_in, request.into_inner())))
    }
}
