//! Orders to agents.

mod direct;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bellwether_core::answer::Failure;
use bellwether_core::forecast::rate_bytes_per_s;
use bellwether_core::leading::reading_ms;
use bellwether_core::observe::Seen;
use bellwether_core::reconcile::strays_of;
use bellwether_core::state::{Node, Runner};
use bellwether_core::task::{Measures, Retry};
use bellwether_core::{
    Attempt, Place, State, Step, StepEvent, Task, TaskKind, Vm, saga, state_file,
};
use bellwether_proto::v1;
use bellwether_proto::v1::agent_client::AgentClient;
use bellwether_types::{
    BootId, Epoch, FenceProof, Handover, NodeId, PreCopy, Processor, StateFileRef, TaskId, VmId,
};
use tonic::Request;
use tonic::transport::Channel;

pub use self::direct::{
    accept_saved_disk, adjust, console_log, identify_disks, inspect, reopen_disk, sample, selftest,
    set_paused,
};
use super::Leadership;
pub use super::answers::is_unknown;
use super::answers::{failure, if_implemented, refused, uncertain, unless_unknown_rpc};
use crate::controller::Controller;

/// How long an order may take before its outcome counts as unknown.
const SHORT: Duration = Duration::from_secs(15);
/// Reading what one order names.
const AHEAD: Duration = Duration::from_secs(60);
/// Sealing writes all of the guest's memory.
const SEAL: Duration = Duration::from_secs(600);

pub type Result<T> = std::result::Result<T, Failure>;

/// A sealed state, with the parts of the time that it took.
pub struct Sealed {
    pub file: StateFileRef,
    pub measures: Measures,
}

/// Orders on behalf of one task. What they need of the state is taken out when they are made; the
/// state itself is not kept.
pub struct Orders<'a> {
    controller: &'a Controller,
    leadership: Leadership,
    task: &'a Task,
    vm: Option<Vm>,
    /// What its guest has seen, or sees if it boots in the attempt that is prepared.
    processor: Option<Processor>,
    /// Those that the task is about.
    nodes: Vec<Node>,
    storage: String,
    pre_copy_mib_s: u32,
    /// The tasks whose checkpoints the VM has.
    checkpoints: Vec<u64>,
}

impl<'a> Orders<'a> {
    pub fn new(controller: &'a Controller, leadership: Leadership, task: &'a Task) -> Self {
        let state = controller.state();
        let vm = state.vms.get(&task.vm).cloned();
        let concerned = concerned(task, vm.as_ref());
        let nodes = concerned.iter().filter_map(|id| state.nodes.get(id).cloned()).collect();
        let (storage, pre_copy_mib_s) = (storage(&state), state.settings.pre_copy_mib_s);
        let processor = vm.as_ref().and_then(Vm::processor_to_prepare);
        let checkpoints = vm.iter().flat_map(|vm| &vm.checkpoints).map(|it| it.task.0).collect();
        Self {
            controller,
            leadership,
            task,
            vm,
            processor,
            nodes,
            storage,
            pre_copy_mib_s,
            checkpoints,
        }
    }

    fn vm(&self) -> Result<&Vm> {
        let gone = || Failure::Unknown("the VM is gone from the state".into());
        self.vm.as_ref().ok_or_else(gone)
    }

    fn node(&self, id: NodeId) -> Result<&Node> {
        let gone = || Failure::Unknown(format!("task {} is not about node {id}", self.task.id.0));
        self.nodes.iter().find(|node| node.id == id).ok_or_else(gone)
    }

    /// Without a connection nothing can be said of an order that may have been given before.
    fn agent(&self, id: NodeId) -> Result<AgentClient<Channel>> {
        self.controller.links.agent(self.node(id)?).map_err(Failure::Unknown)
    }

    /// An order to a node, in the boot that this leader knows of.
    fn order(&self, node: NodeId, epoch: Epoch) -> Result<Option<v1::Order>> {
        let (term, task, vm) = (self.leadership.term, self.task.id, self.task.vm);
        let order = order(term, task, vm, epoch, self.node(node)?);
        order.map(Some).map_err(Failure::Unknown)
    }

    /// The storage that the replicated state names: all controllers must mean the same claims.
    fn storage(&self) -> String {
        self.storage.clone()
    }

    /// Without it a VMM would write memory that whoever reads the storage can read, too.
    fn state_key(&self) -> Result<Vec<u8>> {
        let none = || {
            let error = "the controller that leads has no key of the CA, from which that of the state \
                         files comes; copy `ca-key.pem` from another controller's data directory";
            refused(error.into())
        };
        Ok(self.controller.files.ca().ok_or_else(none)?.state_key().to_vec())
    }

    pub async fn prepare(&self, attempt: Attempt) -> Result<StepEvent> {
        self.clear_the_way(attempt).await?;
        let vm = self.vm()?;
        let (spec, processor) = match saga::proof_only_spec(vm) {
            Some(spec) => ((&spec).into(), None),
            None => ((&vm.spec).into(), self.processor.as_ref().map(v1::Processor::from)),
        };
        let request = v1::PrepareRequest {
            order: self.order(attempt.node, attempt.epoch)?,
            spec: Some(spec),
            arbiter: vm.arbiter().to_string(),
            storage: self.storage(),
            state_key: self.state_key()?,
            processor,
            fill_bytes_per_s_max: self.rate(),
        };
        let mut agent = self.agent(attempt.node)?;
        agent.prepare(within(SHORT, request)).await.map_err(failure)?;
        Ok(StepEvent::Prepared)
    }

    /// An agent holds one incarnation of a VM at a time: what an earlier fault left there goes first.
    async fn clear_the_way(&self, attempt: Attempt) -> Result<()> {
        let (node, vm) = (attempt.node, self.task.vm);
        let left = strays_of(&self.controller.state(), &self.controller.observed(), node, vm);
        for stray in left {
            self.release(Attempt { node: stray.node, epoch: stray.epoch }).await?;
        }
        Ok(())
    }

    pub async fn take_over(&self, attempt: Attempt) -> Result<StepEvent> {
        let wait_ms = self.controller.timing.lock_wait_ms;
        let request =
            v1::TakeOverRequest { order: self.order(attempt.node, attempt.epoch)?, wait_ms };
        let mut agent = self.agent(attempt.node)?;
        let reply = agent.take_over(within(SHORT, request)).await.map_err(failure)?.into_inner();
        let handover = reply.handover.map(Handover::try_from).transpose();
        let handover = handover.map_err(|error| refused(error.to_string()))?;
        Ok(match (reply.held, handover) {
            (true, None) => StepEvent::Held,
            (true, Some(handover)) => {
                let storage = PathBuf::from(self.storage());
                let file = state_file::handed_over(&storage, self.task.vm, &handover);
                saga::held_with(&self.controller.state(), self.task.vm, file)
            }
            (false, _) => {
                self.note_holder(reply.holder_lives);
                StepEvent::Busy { holder: reply.holder }
            }
        })
    }

    /// What a take-over has met says whether the old runner's host may lose its power.
    fn note_holder(&self, lives: bool) {
        if let Ok(Vm { place: Place::Revoked(old), .. }) = self.vm() {
            self.controller.note(|observed| observed.holders.meet(self.task.vm, old, lives));
        }
    }

    /// Whether the attempt can load ahead; an older agent cannot.
    pub async fn can_load_ahead(&self, attempt: Attempt) -> Result<bool> {
        let reply = self.load_ahead(attempt, v1::LoadPiecesRequest::default()).await;
        Ok(if_implemented(reply)?.is_some())
    }

    /// Loads pieces of the file that the source writes.
    pub async fn load_ahead(
        &self,
        attempt: Attempt,
        request: v1::LoadPiecesRequest,
    ) -> Result<v1::LoadAheadReply> {
        let order = self.order(attempt.node, attempt.epoch)?;
        let request = v1::LoadPiecesRequest { order, ..request };
        let mut agent = self.agent(attempt.node)?;
        let reply = agent.load_ahead(within(AHEAD, request)).await.map_err(unless_unknown_rpc)?;
        Ok(reply.into_inner())
    }

    /// What one copy may write, or one restore read, a second; 0 for all that the storage takes.
    fn rate(&self) -> u64 {
        rate_bytes_per_s(self.pre_copy_mib_s, &self.controller.timing).unwrap_or(0)
    }

    /// Starts or joins the pre-copy of this task; none if the runner's VMM does not know how.
    pub async fn pre_copy(
        &self,
        source: &Runner,
        tell_pieces: bool,
    ) -> Result<Option<tonic::Streaming<v1::PreCopyProgress>>> {
        let rules = &self.vm()?.rules;
        let request = v1::StartPreCopyRequest {
            order: self.order(source.node, source.epoch)?,
            storage: self.storage(),
            downtime_ms: rules.downtime_ms,
            finish_anyway: rules.pre_copy != PreCopy::GiveUp,
            slow_down: rules.pre_copy == PreCopy::SlowDown,
            rate_bytes_per_s: self.rate(),
            tell_pieces,
            compress: self.task.kind == TaskKind::SavePacked,
            checkpoint: self.task.kind == TaskKind::Checkpoint,
        };
        // Without a deadline: it would be one of the whole stream.
        let mut agent = self.agent(source.node)?;
        let reply = agent.pre_copy(Request::new(request)).await.map_err(unless_unknown_rpc);
        if_implemented(reply.map(tonic::Response::into_inner))
    }

    /// Tells the source how many pieces the destination has read. One of an older release does not wait for that.
    pub async fn acknowledge(&self, source: &Runner, pieces: u64) -> Result<()> {
        let order = self.order(source.node, source.epoch)?;
        let request = within(SHORT, v1::AcknowledgePiecesRequest { order, pieces });
        let reply = self.agent(source.node)?.acknowledge(request).await.map_err(unless_unknown_rpc);
        if_implemented(reply).map(drop)
    }

    /// Ends the pre-copy of this task. One that cannot be reached gives up by itself.
    pub async fn end_pre_copy(&self) {
        let Some(source) = self.vm.as_ref().and_then(|vm| vm.place.runner()) else { return };
        let ended = async {
            let order = self.order(source.node, source.epoch)?;
            let request = within(SHORT, v1::EndPreCopyRequest { order });
            self.agent(source.node)?.end_pre_copy(request).await.map_err(failure)
        };
        if let Err(failure) = ended.await {
            tracing::warn!(task = self.task.id.0, ?failure, "a pre-copy may go on for a while");
        }
    }

    pub async fn seal(&self, source: &Runner) -> Result<Sealed> {
        let request = v1::SealRequest {
            order: self.order(source.node, source.epoch)?,
            storage: self.storage(),
            compress: self.task.kind == TaskKind::SavePacked,
        };
        let mut agent = self.agent(source.node)?;
        let begun = Instant::now();
        let reply = agent.seal(within(SEAL, request)).await.map_err(failure)?.into_inner();
        let file = reply.file.ok_or_else(|| Failure::Unknown("the answer has no file".into()))?;
        let file = StateFileRef::try_from(file).map_err(|error| refused(error.to_string()))?;
        let storage = PathBuf::from(self.storage());
        let checked = state_file::check(&storage, self.task.vm, source, &file);
        checked.map_err(|error| Failure::Refused { error, retry: Retry::Never })?;
        let timings = reply.timings.unwrap_or_default();
        let mut measures = Measures::from([
            ("stop_us".into(), timings.stop_us),
            ("save_us".into(), timings.save_us),
            ("seal_us".into(), timings.seal_us),
            ("memory_bytes".into(), timings.bytes_written),
            ("stopped_at_ns".into(), timings.stopped_at_ns),
        ]);
        measures.insert("seal_order_us".into(), micros(begun.elapsed()));
        measures.insert("sealed_at_us".into(), self.now_us());
        Ok(Sealed { file, measures })
    }

    /// Starts the checkpoint of this task, or asks how far it is.
    pub async fn checkpoint(&self, runner: &Runner) -> Result<v1::CheckpointReply> {
        let request = v1::CheckpointVmRequest {
            order: self.order(runner.node, runner.epoch)?,
            storage: self.storage(),
            rate_bytes_per_s: self.rate(),
        };
        let mut agent = self.agent(runner.node)?;
        let reply = agent.checkpoint_vm(within(SEAL, request)).await;
        Ok(reply.map_err(unless_unknown_rpc)?.into_inner())
    }

    /// The state file of this task's checkpoint, under the name that it has when its VM is brought back.
    pub fn kept_file(&self, runner: &Runner, told: Option<v1::StateFile>) -> Result<StateFileRef> {
        let told = told.ok_or_else(|| Failure::Unknown("the answer has no file".into()))?;
        let told = StateFileRef::try_from(told).map_err(|error| refused(error.to_string()))?;
        let StateFileRef { hash, bytes, .. } = told;
        let kept = Handover { epoch: runner.epoch, generation: self.task.id.0, bytes, hash };
        Ok(state_file::handed_over(Path::new(&self.storage), self.task.vm, &kept))
    }

    /// Has the disks brought back to the checkpoint of a task, or asks how far they are.
    pub async fn bring_back(
        &self,
        attempt: Attempt,
        checkpoint: TaskId,
        file: &StateFileRef,
    ) -> Result<v1::CopyProgress> {
        let request = v1::BringBackVmRequest {
            order: self.order(attempt.node, attempt.epoch)?,
            storage: self.storage(),
            checkpoint: checkpoint.0,
            file: Some(file.into()),
        };
        let mut agent = self.agent(attempt.node)?;
        let reply = agent.bring_back_vm(within(SHORT, request)).await;
        Ok(reply.map_err(unless_unknown_rpc)?.into_inner())
    }

    pub async fn load(&self, attempt: Attempt, file: &StateFileRef) -> Result<StepEvent> {
        let request = v1::LoadStateRequest {
            order: self.order(attempt.node, attempt.epoch)?,
            file: Some(file.into()),
        };
        let mut agent = self.agent(attempt.node)?;
        let time = SHORT + Duration::from_millis(reading_ms(&self.controller.state(), self.task));
        let reply = agent.load_state(within(time, request)).await.map_err(failure)?.into_inner();
        let measures = Measures::from([("load_us".into(), reply.load_us)]);
        Ok(StepEvent::Loaded { measures })
    }

    /// The source lets go and the attempt comes up, at once: the attempt waits for the locks.
    pub async fn activate(
        &self,
        attempt: Attempt,
        release: Option<Runner>,
        file: Option<&StateFileRef>,
    ) -> Result<StepEvent> {
        let committed_at = self.now_us();
        let release = async {
            if let Some(source) = release {
                let source = Attempt { node: source.node, epoch: source.epoch };
                if let Err(failure) = self.release(source).await {
                    tracing::warn!(task = self.task.id.0, ?failure, "the source was not released");
                }
            }
        };
        let request = v1::ActivateRequest {
            order: self.order(attempt.node, attempt.epoch)?,
            lock_wait_ms: self.controller.timing.lock_wait_ms,
            state_hash: file.map(|file| file.hash.to_vec()).unwrap_or_default(),
        };
        let mut agent = self.agent(attempt.node)?;
        let activate = async {
            let reply = agent.activate(within(SHORT, request)).await;
            (reply, self.now_us())
        };
        let ((reply, running_at), ()) = tokio::join!(activate, release);
        match reply {
            Ok(reply) => {
                let timings = reply.into_inner().timings.unwrap_or_default();
                let measures = self.outage(&timings, committed_at, running_at);
                Ok(StepEvent::Activated { measures })
            }
            Err(status) => uncertain(status),
        }
    }

    /// The parts of the outage after the seal, and the whole as this leader saw it.
    fn outage(
        &self,
        timings: &v1::ActivateTimings,
        committed_at: u64,
        running_at: u64,
    ) -> Measures {
        let mut measures = Measures::from([
            ("lock_us".into(), timings.lock_us),
            ("resume_us".into(), timings.resume_us),
            ("running_at_ns".into(), timings.running_at_ns),
        ]);
        let known = &self.task.measures;
        let part = |name: &str| known.get(name).copied().unwrap_or(0);
        if let Some(sealed_at) = known.get("sealed_at_us") {
            measures.insert("commit_us".into(), committed_at.saturating_sub(*sealed_at));
            let source = part("stop_us") + part("save_us") + part("seal_us");
            let outage = source + running_at.saturating_sub(*sealed_at);
            measures.insert("outage_us".into(), outage);
        }
        measures
    }

    pub async fn claim_back(
        &self,
        source: Attempt,
        sealed: Epoch,
        file: &StateFileRef,
    ) -> Result<StepEvent> {
        let request = v1::ClaimBackRequest {
            order: self.order(source.node, source.epoch)?,
            sealed_epoch: sealed.0,
            file: Some(file.into()),
        };
        let mut agent = self.agent(source.node)?;
        match agent.claim_back(within(SHORT, request)).await {
            Ok(reply) => {
                let timings = reply.into_inner().timings.unwrap_or_default();
                let measures = Measures::from([("resume_us".into(), timings.resume_us)]);
                Ok(StepEvent::ClaimedBack { measures })
            }
            Err(status) => uncertain(status),
        }
    }

    /// Whether the attempt's node answers or not, the task goes on: what is left there is a stray.
    pub async fn abandon(&self, attempt: Attempt) -> Result<StepEvent> {
        let end_pre_copy = async {
            if self.task.kind == TaskKind::Migrate {
                self.end_pre_copy().await;
            }
        };
        let (released, ()) = tokio::join!(self.release(attempt), end_pre_copy);
        match released {
            Ok(released) => Ok(released),
            Err(failure) => {
                tracing::warn!(task = self.task.id.0, ?failure, "an attempt was left behind");
                let error = "the attempt was left behind as a stray".into();
                Ok(StepEvent::Failed { error, retry: Retry::OtherNode })
            }
        }
    }

    pub async fn release(&self, attempt: Attempt) -> Result<StepEvent> {
        let request = v1::ReleaseRequest { order: self.order(attempt.node, attempt.epoch)? };
        let mut agent = self.agent(attempt.node)?;
        let reply = agent.release(within(SHORT, request)).await.map_err(failure)?.into_inner();
        let boot_id: BootId = reply
            .boot_id
            .parse()
            .map_err(|_| refused(format!("the answer names the boot `{}`", reply.boot_id)))?;
        let proof = FenceProof::Released { node: attempt.node, boot_id };
        Ok(StepEvent::Released { proof, reason: reply.reason })
    }

    pub async fn ask_guest(&self, runner: &Runner) -> Result<StepEvent> {
        let ended =
            self.controller.observed().vm(self.task.vm, runner.node, runner.boot_id, runner.epoch)
                == Seen::Ended;
        if !ended {
            let request = v1::ShutdownVmRequest { order: self.order(runner.node, runner.epoch)? };
            let mut agent = self.agent(runner.node)?;
            agent.shutdown_vm(within(SHORT, request)).await.map_err(failure)?;
        }
        let until = self.controller.clock.now_ms() + self.controller.timing.shutdown_ms;
        Ok(StepEvent::Asked { until })
    }

    /// Has the runner's machine changed to what waits for it, or only asks what it has.
    pub async fn plug(&self, runner: &Runner, ask: bool) -> Result<v1::PlugReply> {
        let order = self.order(runner.node, runner.epoch)?;
        let wanted = match ask {
            true => Some((&self.vm()?.to_plug().spec).into()),
            false => None,
        };
        let request = within(SHORT, v1::PlugVmRequest { order, wanted });
        let reply = self.agent(runner.node)?.plug_vm(request).await.map_err(unless_unknown_rpc)?;
        Ok(reply.into_inner())
    }

    /// Removes what earlier faults left behind: state files up to this epoch, and checkpoints that do not
    /// count. What is left after that goes with the next start or checkpoint.
    pub async fn sweep(&self, node: NodeId, up_to: Epoch) {
        if let Err(failure) = self.remove_state(node, up_to, false).await {
            tracing::warn!(task = self.task.id.0, ?failure, "old state files may be left");
        }
    }

    /// Removes the sealed state files of the VM up to an epoch; a purge takes its claim with them.
    async fn remove_state(&self, node: NodeId, up_to: Epoch, purge: bool) -> Result<()> {
        let order = self.order(node, up_to)?;
        let tasks = if purge { Vec::new() } else { self.checkpoints.clone() };
        let checkpoints = Some(v1::KeptCheckpoints { tasks });
        let request = v1::RemoveStateRequest { order, storage: self.storage(), purge, checkpoints };
        let mut agent = self.agent(node)?;
        agent.remove_state(within(SHORT, request)).await.map(drop).map_err(failure)
    }

    /// Removes all state files of the VM, and with a VM that is deleted its claim.
    pub async fn purge(&self, node: NodeId) -> Result<StepEvent> {
        let vm = self.vm()?;
        // A start takes the place of a discard, and the files of its epoch are not to go.
        if vm.task != Some(self.task.id) {
            return Err(Failure::Unknown("another task works on the VM by now".into()));
        }
        let (up_to, is_deleted) = match self.task.kind {
            // The VM may be running from a state file, or be one.
            TaskKind::DeleteCheckpoint => (Epoch(0), false),
            kind => (vm.epoch, kind == TaskKind::Delete),
        };
        self.remove_state(node, up_to, is_deleted).await?;
        Ok(StepEvent::Purged)
    }

    /// This leader's clock in microseconds: only differences of one leader mean anything.
    fn now_us(&self) -> u64 {
        self.controller.clock.now_us()
    }
}

/// The nodes that an order of a task can be for: those that its step names, and the VM's runner.
fn concerned(task: &Task, vm: Option<&Vm>) -> Vec<NodeId> {
    let runner = match vm.map(|vm| &vm.place) {
        Some(Place::Runner(runner) | Place::Revoked(runner)) => Some(runner.node),
        Some(Place::Sealed { sealer, .. }) => sealer.as_ref().map(|sealer| sealer.node),
        Some(Place::Stopped) | None => None,
    };
    let other = match &task.step {
        Step::Activate { from, .. } => from.as_ref().map(|from| from.node),
        Step::Resume { from, .. } => Some(from.node),
        Step::Release(runner) => Some(runner.node),
        Step::ClaimBack { source, .. } => Some(source.node),
        Step::Purge(node) => Some(*node),
        _ => None,
    };
    let attempt = task.step.attempt().map(|attempt| attempt.node);
    [attempt, other, runner].into_iter().flatten().collect()
}

/// An order to a node in the boot that is known of it, given by whoever leads now.
pub fn order(
    term: u64,
    task: TaskId,
    vm: VmId,
    epoch: Epoch,
    node: &Node,
) -> std::result::Result<v1::Order, String> {
    let unknown = || format!("node {} has never registered; start its agent", node.name);
    let boot_id = node.boot_id.ok_or_else(unknown)?.to_string();
    Ok(v1::Order { term, task: task.0, vm_id: vm.to_string(), epoch: epoch.0, boot_id })
}

pub fn storage(state: &State) -> String {
    let cluster = state.cluster.as_ref();
    cluster.map(|cluster| cluster.storage.display().to_string()).unwrap_or_default()
}

fn within<T>(timeout: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
