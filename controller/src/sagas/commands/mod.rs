//! Sends commands to agents over gRPC. `bellwether-controller-steps` decides which ones to send.

mod checkpoint;
mod disk_move;
mod plug;
mod pre_copy;
mod standby;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellwether_controller_steps::{Agents, Locks, Progress, Sealed};
use bellwether_core::fencing::shut_out::Terms;
use bellwether_core::members::leading::reading_ms;
use bellwether_core::placement::forecast::rate_bytes_per_s;
use bellwether_core::saga::answer::Failure;
use bellwether_core::saga::direct::{Via, lock_wait_ms};
use bellwether_core::state::{Node, Runner};
use bellwether_core::storage::disk_move::{MoveVerb, Relocation};
use bellwether_core::tasks::task::{Measures, Retry};
use bellwether_core::vm::state_file;
use bellwether_core::{Attempt, Place, Step, StepEvent, Task, TaskKind, Vm, saga};
use bellwether_proto::v1;
use bellwether_proto::v1::agent_client::AgentClient;
use bellwether_proto::v1::host_recovery_client::HostRecoveryClient;
use bellwether_types::{
    BootId, Epoch, FenceProof, Handover, NodeId, PausePromise, Processor, StateFileRef, TaskId,
};
use tonic::transport::Channel;

use self::pre_copy::{PreCopy, Tail};
use super::answers::{failure, refused, uncertain};
use super::leadership::Leadership;
use crate::base::agents::{SHORT, within};
use crate::base::agents::{order, storage};
use crate::base::controller::Controller;
use crate::base::links::Use;
use crate::network::nodes;
use crate::vms::guests::{cpu_share, generation_id};

pub use bellwether_controller_steps::Result;

/// How long a failover waits to learn whether the guest had shut itself down, before it boots the VM anyway.
const READ_CLAIM: Duration = Duration::from_secs(1);
/// The timeout of a seal. It is long, because sealing may write all of the guest's memory.
const SEAL: Duration = Duration::from_secs(600);

/// Sends the commands of one task. It copies what it needs from the state when it is created, and does not keep the
/// state.
pub struct Commands {
    controller: Arc<Controller>,
    term: u64,
    task: Task,
    vm: Option<Vm>,
    /// The CPU features that the guest has seen, or will see if it boots in the attempt being prepared.
    processor: Option<Processor>,
    generation_id: Vec<u8>,
    /// The nodes that the task involves.
    nodes: Vec<Node>,
    storage: String,
    pre_copy_mib_s: u32,
    /// The IDs of the tasks that created the VM's existing checkpoints.
    checkpoints: Vec<u64>,
}

impl Commands {
    pub fn new(leadership: &Leadership, task: &Task) -> Self {
        let state = leadership.controller.state();
        let vm = state.vms.get(&task.vm).cloned();
        let concerned = concerned(task, vm.as_ref());
        let nodes = concerned.iter().filter_map(|id| state.nodes.get(id).cloned()).collect();
        let (storage, pre_copy_mib_s) = (storage(&state), state.settings.pre_copy_mib_s);
        let processor = vm.as_ref().and_then(Vm::cpu_to_prepare);
        let generation_id =
            vm.as_ref().and_then(|vm| generation_id(&state, vm)).unwrap_or_default();
        let known = vm.iter().flat_map(|vm| &vm.checkpoints).map(|it| it.task);
        let checkpoints = known.chain(state.unknown_checkpoints(task.vm)).map(|it| it.0).collect();
        Self {
            controller: Arc::clone(&leadership.controller),
            term: leadership.term,
            task: task.clone(),
            vm,
            processor,
            generation_id,
            nodes,
            storage,
            pre_copy_mib_s,
            checkpoints,
        }
    }

    fn node(&self, id: NodeId) -> Result<&Node> {
        let gone =
            || Failure::Unknown(format!("task {} does not involve node {id}", self.task.id.0));
        self.nodes.iter().find(|node| node.id == id).ok_or_else(gone)
    }

    /// The client for a node's agent. A failure to get a connection counts as an unknown outcome, because the same
    /// command may already have been sent earlier.
    fn agent(&self, id: NodeId) -> Result<AgentClient<Channel>> {
        self.controller
            .links
            .agent(self.node(id)?)
            .map_err(|error| Failure::Unknown(error.to_string()))
    }

    /// Builds the header of a command to a node, with the node's boot id as this leader knows it.
    fn order(&self, node: NodeId, epoch: Epoch) -> Result<Option<v1::Order>> {
        let (term, task, vm) = (self.term, self.task.id, self.task.vm);
        let order = order(term, Some(task), vm, epoch, self.node(node)?);
        order.map(Some).map_err(|error| Failure::Unknown(error.message().to_owned()))
    }

    /// The shared storage's path from the replicated state, so that all controllers refer to the same claim files.
    fn storage(&self) -> String {
        self.storage.clone()
    }

    /// The key that encrypts state files. Without it, anyone who can read the storage could read a guest's memory.
    fn state_key(&self) -> Result<Vec<u8>> {
        self.controller.state_key().map_err(|error| refused(error.into()))
    }

    /// The rate limit of one copy or restore, in bytes per second; 0 for none.
    fn rate(&self) -> u64 {
        rate_bytes_per_s(self.pre_copy_mib_s, &self.controller.timing).unwrap_or(0)
    }

    /// Reports progress to the executor and to clients that watch the task.
    fn report(&self, progress: &Progress, measures: Measures) {
        progress.note(measures.clone());
        self.controller.note_progress(self.task.id, measures);
    }

    async fn request_seal(&self, source: &Runner) -> Result<Sealed> {
        let request = v1::SealRequest {
            order: self.order(source.node, source.epoch)?,
            storage: self.storage(),
            compress: self.task.kind == TaskKind::SavePacked,
        };
        let mut agent = self.agent(source.node)?;
        let begun = Instant::now();
        let reply = agent.seal(within(SEAL, request)).await.map_err(failure)?.into_inner();
        let file = reply
            .file
            .ok_or_else(|| Failure::Unknown("the agent's reply names no state file".into()))?;
        let file = StateFileRef::try_from(file).map_err(|error| refused(error.to_string()))?;
        let checked = state_file::check(Path::new(&self.storage), self.task.vm, source, &file);
        checked
            .map_err(|error| Failure::Refused { error: error.to_string(), retry: Retry::Never })?;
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

    /// Measures the phases of a migration's downtime that follow the seal, and the total downtime as this leader saw
    /// it.
    fn downtime(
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
            let downtime = source + running_at.saturating_sub(*sealed_at);
            measures.insert("outage_us".into(), downtime);
        }
        measures
    }

    /// This leader's clock in microseconds. Only differences between readings of one leader are meaningful.
    fn now_us(&self) -> u64 {
        self.controller.clock.now_us()
    }
}

impl Agents for Commands {
    type Tail = Tail;

    fn vm(&self) -> Result<&Vm> {
        let gone = || Failure::Unknown("the VM is missing from the cluster state".into());
        self.vm.as_ref().ok_or_else(gone)
    }

    async fn prepare(&self, attempt: Attempt, terms: Terms) -> Result<bool> {
        self.record_revert().await?;
        let vm = self.vm()?;
        let (spec, processor) = match saga::proof_only_spec(vm) {
            Some(spec) => ((&spec).into(), None),
            None => {
                let filtered = nodes::prepare_for(&self.controller, attempt.node, vm).await;
                filtered.map_err(|error| refused(error.to_string()))?;
                ((&vm.spec).into(), self.processor.as_ref().map(v1::Processor::from))
            }
        };
        let request = v1::PrepareRequest {
            order: self.order(attempt.node, attempt.epoch)?,
            spec: Some(spec),
            arbiter: vm.arbiter().to_string(),
            storage: self.storage(),
            state_key: self.state_key()?,
            processor,
            generation_id: self.generation_id.clone(),
            fill_bytes_per_s_max: self.rate(),
            pause_ms: terms.pause_ms,
            may_shut_out: terms.may_shut_out,
            cpu: Some(cpu_share(vm)),
            after_hotplug: if vm.has_to_plug() { Some((&vm.to_plug().spec).into()) } else { None },
        };
        let mut agent = self.agent(attempt.node)?;
        let request = within(with_shut_out(terms), request);
        Ok(agent.prepare(request).await.map_err(failure)?.into_inner().shut_out)
    }

    async fn take_over(&self, attempt: Attempt, terms: Option<Terms>) -> Result<Locks> {
        let vm = self.vm()?;
        // The firewall rules may have changed since the standby was prepared.
        if vm.is_standby(attempt) {
            let filtered = nodes::confirm_for(&self.controller, attempt.node, vm).await;
            let filtered = filtered.map_err(|error| failure(error.into()))?;
            filtered.map_err(|error| refused(error.to_string()))?;
        }
        let request = v1::TakeOverRequest {
            order: self.order(attempt.node, attempt.epoch)?,
            wait_ms: self.controller.timing.lock_wait_ms,
            shut_out: terms.map(|it| standby::shut_out_terms(self, it)).transpose()?,
        };
        let mut agent = self.agent(attempt.node)?;
        let time = terms.map_or(SHORT, with_shut_out);
        let reply = agent.take_over(within(time, request)).await.map_err(failure)?.into_inner();
        let handover = reply.handover.map(Handover::try_from).transpose();
        let handover = handover.map_err(|error| refused(error.to_string()))?;
        let file = |it| state_file::handed_over(Path::new(&self.storage), self.task.vm, &it);
        Ok(if reply.held {
            Locks::Held {
                handover: handover.map(file),
                predecessor: reply.predecessor.map(PausePromise::from),
            }
        } else {
            Locks::Busy { holder: reply.holder, lives: reply.holder_lives }
        })
    }

    async fn read_shutdown(&self, node: NodeId) -> Option<Epoch> {
        let node = self.controller.state().nodes.get(&node)?.clone();
        let mut agent =
            HostRecoveryClient::new(self.controller.links.host(&node, Use::Commands).ok()?);
        let request =
            v1::SurveyClaimRequest { storage: self.storage(), vm_id: self.task.vm.to_string() };
        let reply = tokio::time::timeout(READ_CLAIM, agent.survey_claim(request)).await;
        reply.ok()?.ok()?.into_inner().shut_down_epoch.map(Epoch)
    }

    async fn pre_copy(
        &self,
        source: &Runner,
        load_at: Option<Attempt>,
        progress: &Progress,
    ) -> Result<(Measures, Option<Tail>)> {
        let pre_copy = PreCopy::new(self, load_at, progress);
        match (self.task.via, load_at) {
            (Via::Network, Some(attempt)) => pre_copy.follow_network(source, attempt).await,
            _ if self.task.is_for_switchover() => pre_copy.follow_mirrored(source).await,
            _ => pre_copy.follow(source).await,
        }
    }

    async fn end_pre_copy(&self, source: &Runner) -> Result<()> {
        let request = v1::EndPreCopyRequest { order: self.order(source.node, source.epoch)? };
        let mut agent = self.agent(source.node)?;
        agent.end_pre_copy(within(SHORT, request)).await.map(drop).map_err(failure)
    }

    /// Seals the VM. The destination keeps prefetching until the reply arrives.
    async fn seal(&self, source: &Runner, tail: Option<Tail>) -> Result<Sealed> {
        let reading = async {
            if let Some(tail) = tail {
                tail.follow(self).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            sealed = self.request_seal(source) => sealed,
            never = reading => never,
        }
    }

    async fn load(&self, attempt: Attempt, file: &StateFileRef) -> Result<StepEvent> {
        let request = v1::LoadStateRequest {
            order: self.order(attempt.node, attempt.epoch)?,
            file: Some(file.into()),
        };
        let mut agent = self.agent(attempt.node)?;
        let time = SHORT + Duration::from_millis(reading_ms(&self.controller.state(), &self.task));
        let reply = agent.load_state(within(time, request)).await.map_err(failure)?.into_inner();
        let measures = Measures::from([("load_us".into(), reply.load_us)]);
        Ok(StepEvent::Loaded { measures })
    }

    async fn activate(&self, attempt: Attempt, file: Option<&StateFileRef>) -> Result<StepEvent> {
        let committed_at = self.now_us();
        let request = v1::ActivateRequest {
            order: self.order(attempt.node, attempt.epoch)?,
            lock_wait_ms: lock_wait_ms(&self.controller.timing, file),
            state_hash: file.map(|file| file.hash.to_vec()).unwrap_or_default(),
            paused: self.vm()?.starts_paused(attempt, file.is_some()),
            from_standby: self.vm()?.is_standby(attempt),
        };
        let mut agent = self.agent(attempt.node)?;
        match agent.activate(within(SHORT, request)).await {
            Ok(reply) => {
                let timings = reply.into_inner().timings.unwrap_or_default();
                let measures = self.downtime(&timings, committed_at, self.now_us());
                Ok(StepEvent::Activated { measures })
            }
            Err(status) => uncertain(status),
        }
    }

    async fn claim_back(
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

    async fn release(&self, attempt: Attempt) -> Result<StepEvent> {
        let request = v1::ReleaseRequest { order: self.order(attempt.node, attempt.epoch)? };
        let mut agent = self.agent(attempt.node)?;
        let reply = agent.release(within(SHORT, request)).await.map_err(failure)?.into_inner();
        let boot_id: BootId = reply.boot_id.parse().map_err(|_| {
            refused(format!("the agent's reply has an invalid boot ID `{}`", reply.boot_id))
        })?;
        let proof = FenceProof::Released { node: attempt.node, boot_id };
        Ok(StepEvent::Released { proof, reason: reply.reason })
    }

    async fn shut_down(&self, runner: &Runner) -> Result<()> {
        let request = v1::ShutdownVmRequest { order: self.order(runner.node, runner.epoch)? };
        let mut agent = self.agent(runner.node)?;
        agent.shutdown_vm(within(SHORT, request)).await.map(drop).map_err(failure)
    }

    async fn remove_state(&self, node: NodeId, up_to: Epoch, purge: bool) -> Result<()> {
        let mut order = self.order(node, up_to)?;
        let mut tasks = if purge { Vec::new() } else { self.checkpoints.clone() };
        if let (Step::Cancel(_), Some(order)) = (&self.task.step, &mut order) {
            // An agent removes only the checkpoints of tasks that are older than the requesting task. Raise the task
            // number, so that this cancelled task's own checkpoint is removed too.
            tasks.retain(|task| *task != order.task);
            order.task += 1;
        }
        let checkpoints = Some(v1::KeptCheckpoints { tasks });
        let request = v1::RemoveStateRequest { order, storage: self.storage(), purge, checkpoints };
        let mut agent = self.agent(node)?;
        agent.remove_state(within(SHORT, request)).await.map(drop).map_err(failure)
    }

    async fn move_disk(
        &self,
        runner: &Runner,
        disk: &Relocation,
        verb: MoveVerb,
        progress: &Progress,
    ) -> Result<StepEvent> {
        disk_move::send_command(self, runner, disk, verb, progress).await
    }

    async fn protect(&self, primary: &Runner) -> Result<()> {
        standby::protect(self, primary).await
    }

    async fn plug(&self, runner: &Runner, ask: bool) -> Result<StepEvent> {
        plug::plug(self, runner, ask).await
    }

    async fn checkpoint(&self, runner: &Runner, progress: &Progress) -> Result<StepEvent> {
        checkpoint::take(self, runner, progress).await
    }

    async fn revert_disks(
        &self,
        attempt: Attempt,
        checkpoint: TaskId,
        file: &StateFileRef,
        progress: &Progress,
    ) -> Result<StepEvent> {
        checkpoint::revert_disks(self, attempt, checkpoint, file, progress).await
    }
}

/// The timeout of a command that may shut a runner out. The agent first watches the claim for `pause_ms`, and a slow
/// read restarts that wait.
fn with_shut_out(terms: Terms) -> Duration {
    let watch_ms = if terms.may_shut_out { 2 * u64::from(terms.pause_ms) } else { 0 };
    SHORT + Duration::from_millis(watch_ms)
}

/// The nodes that a task's command can go to: those that its step names, and the VM's runner.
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

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
