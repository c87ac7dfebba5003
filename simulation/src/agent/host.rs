//! The I/O of `bellwether-agent-steps` on a simulated host.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bellwether_agent_core::{
    ActivateTimings, AdmissionState, Answer, Durable, Incarnation, Observation, SealedState,
    Stamped, VmmReport,
};
use bellwether_agent_steps::{Done, Failure, Host, Verb, VmmError, Witnessed};
use bellwether_core::fencing::shut_out::Terms;
use bellwether_types::{Arbiter, Epoch, StateFileRef, VmId};
use futures::future::Either;

use super::{Handle, This};
use crate::kernel::{MS, Nanos, ProcId, SECOND, nanos};
use crate::net::Address;
use crate::oracle::Fact;
use crate::storage::IoError;
use crate::sync::{first, within};
use crate::vmm;
use crate::wire::{
    AgentCommand, CallError, Code, CommandReply, Details, Request, Response, VmmCall, VmmReply,
    claim_path,
};
use crate::world::Record;

const STATUS_MAX: Nanos = 2 * SECOND;
const CREATE_MAX: Nanos = 20 * SECOND;
const CHANGE_MAX: Nanos = 10 * SECOND;
const PRE_COPY_MAX: Nanos = 60 * SECOND;
const REAP_MAX: Nanos = 10 * SECOND;
const STORAGE_MAX: Nanos = 15 * SECOND;

/// The record, process and files of an incarnation on this host.
pub struct Body {
    pub record: Record,
    pub process: Option<ProcId>,
    pub loaded_file: Option<PathBuf>,
}

/// The agent's I/O for one VM.
pub struct VmHost {
    pub agent: This,
    pub vm: VmId,
    pub body: Option<Body>,
    pub handle: Handle,
}

impl VmHost {
    pub fn new(agent: &This, vm: VmId, handle: Handle) -> Self {
        Self { agent: Rc::clone(agent), vm, body: None, handle }
    }

    pub fn process(&self) -> Option<ProcId> {
        self.body.as_ref()?.process
    }

    pub fn exit_reason(&self) -> String {
        let home = self.body.as_ref().map_or(Epoch(0), |body| body.record.home);
        let known = self
            .agent
            .world
            .runtime(self.agent.node, |runtime| runtime.exits.get(&(self.vm, home)).cloned());
        known.unwrap_or_else(|| "killed".to_owned())
    }

    /// The connection to the VMM, whose socket exists for as long as its process does.
    fn connection(&self) -> Result<ProcId, VmmError> {
        self.process()
            .ok_or_else(|| VmmError::Unreachable("cannot reach the VMM; try again".into()))
    }

    /// Calls the VMM. Gives up on a timeout, or when the command's epoch is released.
    async fn call(
        &self,
        call: VmmCall,
        at_most: Nanos,
        order: Option<&Stamped>,
    ) -> Result<VmmReply, VmmError> {
        let (to, request) = (Address::Vmm(self.connection()?), Request::Vmm(call));
        let asking =
            async { self.agent.world.net.call(self.agent.host(), to, request, at_most).await };
        let recalled = self.handle.releases.until(|| {
            let (by, up_to) = *self.handle.released.borrow();
            order.filter(|order| by >= order.term && up_to >= order.epoch).map(drop)
        });
        let text = || "the VMM did not respond".to_owned();
        match first(asking, recalled).await {
            Either::Left(Ok(Response::Vmm(reply))) => Ok(reply),
            Either::Left(Err(CallError::Status(status))) => Err(VmmError::Refused(status)),
            Either::Left(Err(CallError::Lost)) => Err(VmmError::Lost(text())),
            _ => Err(VmmError::NoAnswer(text())),
        }
    }

    async fn within<T>(&self, at_most: Nanos, what: impl Future<Output = T>) -> Option<T> {
        within(&self.agent.world.kernel, self.agent.host(), at_most, what).await
    }

    async fn shut_out(&self, epoch: Epoch, terms: Terms, disk: &str) {
        let agent = &self.agent;
        if agent.world.cluster.has_ownership(agent.node)
            && terms.pause_ms != 0
            && terms.may_shut_out
        {
            // Even if this times out, a change of the files' owner that was already sent still takes effect.
            let _takeover_tells = self
                .within(STORAGE_MAX, agent.shut_out(self.vm, disk, epoch, terms.pause_ms))
                .await;
        }
    }

    async fn remove_files(
        &self,
        up_to: Epoch,
        purge: bool,
        in_use: &[PathBuf],
    ) -> Result<(), IoError> {
        let (storage, host) = (&self.agent.world.storage, self.agent.host());
        for (path, epoch) in storage.list_states(host, self.vm).await? {
            if epoch <= up_to && !in_use.contains(&PathBuf::from(&path)) {
                storage.remove_state(host, path).await?;
            }
        }
        // Leave a locked claim alone.
        let claim = claim_path(self.vm);
        let held = storage.server(|server| server.is_locked(&claim));
        if purge && !held { storage.remove_claim(host, claim).await } else { Ok(()) }
    }
}

/// A file of the runtime directory that could not be written.
#[derive(Debug, thiserror::Error)]
pub enum Unwritable {
    #[error("the floor cannot be written")]
    Floor,
    #[error("the record cannot be written")]
    Record,
}

impl Host for VmHost {
    type SaveError = Unwritable;
    type Command = AgentCommand;
    type Reply = CommandReply;

    fn admission_state(&self) -> AdmissionState {
        self.agent.admission_state()
    }

    fn publish(&self, observation: Option<Observation>) {
        self.agent.post(self.vm, observation);
    }

    fn now(&self) -> Duration {
        Duration::from_nanos(self.agent.world.kernel.boottime(self.agent.host()))
    }

    fn allow(&self, usual: Duration) -> Duration {
        usual
    }

    fn witness(&self, event: Witnessed<'_>) {
        let (world, node) = (&self.agent.world, self.agent.node);
        match event {
            Witnessed::Refused(refusal) => self.agent.count_refusal(refusal),
            Witnessed::Admitted(order) => {
                let kept = world.runtime(node, |runtime| runtime.term);
                world.oracle.borrow_mut().obeyed(
                    node,
                    self.agent.boot,
                    order.term,
                    kept,
                    order.order.word(),
                );
            }
            // Only a release command may end a guest, so replacing a VMM whose guest may have run violates an
            // invariant.
            Witnessed::Replacing => {
                if let Some(Body { record, process: Some(process), .. }) = &self.body
                    && record.may_have_run
                    && world.kernel.lives(*process)
                {
                    let name = world.kernel.name_of(*process);
                    let text = format!(
                        "4: {name} is replaced by another VMM without having been released"
                    );
                    world.oracle.borrow_mut().fail(text);
                }
            }
            Witnessed::GivingUp => world.hit("agent", "given up"),
        }
    }

    async fn save_floor(&self, durable: &Durable) -> Result<(), Unwritable> {
        self.agent.sync().await.map_err(|()| Unwritable::Floor)?;
        self.agent.world.runtime(self.agent.node, |runtime| {
            runtime.floors.insert(self.vm, durable.clone());
        });
        Ok(())
    }

    fn save_record(&mut self, current: &Incarnation) -> Result<(), Unwritable> {
        let Some(body) = &mut self.body else { return Ok(()) };
        let record = Record {
            epoch: current.epoch,
            loaded: current.loaded,
            loading: current.loading,
            may_have_run: current.may_have_run,
            claiming: current.claiming,
            claimed_from: current.claimed_from,
            sealed: current.sealed.as_ref().map(|sealed| sealed.file.clone()),
            process: body.process.or(body.record.process),
            ..body.record.clone()
        };
        if record == body.record {
            return Ok(());
        }
        let (vm, home) = (self.vm, record.home);
        let written = self.agent.world.runtime(self.agent.node, |runtime| {
            if !runtime.full {
                runtime.incarnations.insert((vm, home), record.clone());
            }
            !runtime.full
        });
        if !written {
            return Err(Unwritable::Record);
        }
        body.record = record;
        Ok(())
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
        self.agent.show_epoch(self.vm, epoch);
    }

    async fn await_grant(&self, epoch: Epoch, at_most: Duration) -> bool {
        self.agent.hurry.notify();
        self.agent.granted(self.vm, epoch, nanos(at_most)).await
    }

    async fn check_storage(&self, _: &AgentCommand) -> Result<(), Failure> {
        match self.within(STORAGE_MAX, self.agent.world.storage.look(self.agent.host())).await {
            Some(Ok(())) => Ok(()),
            _ => Err(Failure::internal("the shared storage is not responding")),
        }
    }

    async fn remove_claimed(&self, file: &StateFileRef) {
        let path = file.path.display().to_string();
        let _takes_up_space = self.agent.world.storage.remove_state(self.agent.host(), path).await;
    }

    async fn remove_state(
        &self,
        order: &AgentCommand,
        in_use: Vec<PathBuf>,
    ) -> Result<CommandReply, Failure> {
        let purge = order.details == Details::RemoveState { purge: true };
        match self.within(STORAGE_MAX, self.remove_files(order.stamped.epoch, purge, &in_use)).await
        {
            Some(Ok(())) => Ok(CommandReply::Removed),
            Some(Err(error)) => {
                Err(Failure::failed(Code::FailedPrecondition, format!("{error:?}")))
            }
            None => Err(Failure::unknown(
                Code::DeadlineExceeded,
                "the shared storage is not responding",
            )),
        }
    }

    fn has_vmm(&self) -> bool {
        self.body.is_some()
    }

    fn has_process(&self) -> bool {
        self.process().is_some()
    }

    async fn create(&mut self, order: &AgentCommand, arbiter: Arbiter) -> Result<(), Failure> {
        let Details::Prepare { memory_mib, terms, disk } = order.details.clone() else {
            return Err(Failure::internal("a prepare without its details"));
        };
        let (agent, vm, epoch) = (self.agent.clone(), self.vm, order.stamped.epoch);
        if agent.world.lacks_disk(agent.node, vm) {
            return Err(Failure::failed(Code::FailedPrecondition, crate::readiness::MISSING));
        }
        let pause_ms = if agent.world.cluster.has_ownership(agent.node) && terms.pause_ms != 0 {
            Some(terms.pause_ms)
        } else {
            None
        };
        self.shut_out(epoch, terms, &disk).await;
        let record = Record {
            home: epoch,
            epoch,
            arbiter,
            process: None,
            loaded: None,
            loading: None,
            may_have_run: false,
            claiming: None,
            claimed_from: None,
            sealed: None,
        };
        if agent.world.runtime(agent.node, |runtime| runtime.full) {
            return Err(Failure::failed(Code::Internal, "the runtime directory refuses writes"));
        }
        agent.remove_home(vm, epoch);
        agent.world.runtime(agent.node, |runtime| {
            runtime.incarnations.insert((vm, epoch), record.clone());
        });
        let body = self.body.insert(Body { record, process: None, loaded_file: None });
        agent.add_page(vm, epoch);
        let (node, boot) = (agent.node, agent.boot);
        let fact = Fact {
            vm,
            node,
            boot,
            epoch,
            home: epoch,
            leased: arbiter == Arbiter::Lease,
            open: false,
            busy: false,
            paused: false,
        };
        let process = vmm::start(&agent.world, fact);
        body.process = Some(process);
        body.record.process = Some(process);
        let record = body.record.clone();
        agent.world.runtime(agent.node, |runtime| {
            runtime.incarnations.insert((vm, epoch), record);
        });
        let create = VmmCall::Create { arbiter, memory_mib, pause_ms, disk };
        Ok(self.call(create, CREATE_MAX, Some(&order.stamped)).await.map(drop)?)
    }

    async fn stop(&self, at_most: Duration) -> bool {
        !matches!(
            self.call(VmmCall::Stop, nanos(at_most), None).await,
            Err(VmmError::Unreachable(_))
        )
    }

    async fn ends_within(&self, at_most: Duration) -> bool {
        let Some(process) = self.process() else { return true };
        self.within(nanos(at_most).max(MS), self.agent.world.exit_of(process)).await.is_some()
    }

    async fn reap(&self, grace: Duration) -> Result<(), Failure> {
        let Some(process) = self.process() else { return Ok(()) };
        if self.ends_within(grace).await {
            return Ok(());
        }
        self.agent.world.end_vmm(process, None);
        if self.ends_within(Duration::from_nanos(REAP_MAX)).await {
            Ok(())
        } else {
            Err(Failure::unknown(
                Code::DeadlineExceeded,
                "the VMM was killed but has not exited, possibly because it is blocked on storage; \
                 outcome unknown, retry",
            ))
        }
    }

    fn hang_limit(&self) -> Option<Duration> {
        Some(Duration::from_millis(bellwether_agent_core::hang::HANG_MS_DEFAULT))
    }

    fn silent_cpu_ticks(&self) -> Option<u64> {
        let session = self.agent.session.borrow();
        let is_excused =
            !session.reaches_storage || session.handover_hold.covers(self.vm, self.agent.stamp());
        (self.agent.world.kernel.is_standing(self.process()?) && !is_excused).then_some(0)
    }

    fn kill(&self, reason: &str) {
        let Some(Body { record, process: Some(process), .. }) = &self.body else { return };
        let (world, node) = (&self.agent.world, self.agent.node);
        world.hit("agent", "hung VMM killed");
        world.end_vmm(*process, Some((node, self.vm, record.home, reason.to_owned())));
    }

    fn forget_process(&mut self) -> String {
        if let Some(body) = &mut self.body {
            body.process = None;
        }
        self.exit_reason()
    }

    fn clean_up(&mut self) {
        self.agent.drop_page(self.vm);
        if let Some(body) = self.body.take() {
            self.agent.remove_home(self.vm, body.record.home);
        }
    }

    async fn status(&mut self) -> Option<VmmReport> {
        match self.call(VmmCall::Status, STATUS_MAX, None).await {
            Ok(VmmReply::Status(report)) => Some(report),
            _ => None,
        }
    }

    async fn lock(
        &self,
        order: &AgentCommand,
        at_most: Duration,
    ) -> Result<Done<CommandReply>, Failure> {
        if let Details::TakeOver { shut_out: Some((terms, disk)), .. } = &order.details {
            self.shut_out(order.stamped.epoch, *terms, disk).await;
        }
        let call = VmmCall::Lock { epoch: order.stamped.epoch, wait_ms: order.details.wait_ms() };
        match self.call(call, nanos(at_most), Some(&order.stamped)).await {
            Ok(VmmReply::Status(report)) => Ok(Done::Answer(Answer::TakenOver {
                handover: report.handover,
                predecessor: report.predecessor,
            })),
            Ok(_) => Err(Failure::unknown(
                Code::Internal,
                "invalid reply from the VMM to lock: no status",
            )),
            Err(error) => {
                let holder = error.holder().map(String::from).ok_or(error)?;
                Ok(Done::Other(CommandReply::NotHeld { holder }))
            }
        }
    }

    async fn load(
        &self,
        order: &Stamped,
        file: &StateFileRef,
        at_most: Duration,
    ) -> Result<u64, VmmError> {
        self.call(VmmCall::Load { file: file.clone() }, nanos(at_most), Some(order))
            .await
            .map(|_| 0)
    }

    async fn start(
        &self,
        order: &AgentCommand,
        consume: bool,
        at_most: Duration,
    ) -> Result<ActivateTimings, VmmError> {
        let (epoch, wait_ms) = (order.stamped.epoch, order.details.wait_ms());
        let paused = matches!(order.details, Details::Activate { paused: true, .. });
        let from_standby = matches!(order.details, Details::Activate { from_standby: true, .. });
        let call = VmmCall::Start { epoch, wait_ms, consume, paused, from_standby };
        self.call(call, nanos(at_most), Some(&order.stamped)).await?;
        Ok(ActivateTimings::default())
    }

    async fn save(&self, order: &AgentCommand, at_most: Duration) -> Result<SealedState, Failure> {
        let call = VmmCall::Save { generation: order.stamped.task_number() };
        match self.call(call, nanos(at_most), Some(&order.stamped)).await? {
            VmmReply::Saved { file } => Ok(SealedState::without_timings(file)),
            _ => {
                Err(Failure::unknown(Code::Internal, "invalid reply from the VMM to save: no file"))
            }
        }
    }

    async fn ask(&self, order: &Stamped, verb: Verb, at_most: Duration) -> Result<(), VmmError> {
        let call = match verb {
            // There is nothing to end: a simulated pre-copy always finishes before the agent accepts the next command.
            Verb::EndPreCopy => return Ok(()),
            Verb::HandOver => VmmCall::HandOver,
            Verb::Pause => VmmCall::Pause,
            Verb::Resume => VmmCall::Resume,
            Verb::Shutdown => VmmCall::Shutdown,
        };
        self.call(call, nanos(at_most), Some(order)).await.map(drop)
    }

    /// Forwards a command to the VMM. The simulated agent waits for a pre-copy to end, whereas the real
    /// agent's task for the VM hands its VMM connection to the caller and continues.
    ///
    /// A prefetch command is checked but not executed, because no invariant depends on it.
    async fn pass_on(&self, order: &AgentCommand) -> Result<Done<CommandReply>, Failure> {
        if let Details::MoveDisk { to, verb } = order.details.clone() {
            let call = self.call(VmmCall::MoveDisk { to, verb }, CHANGE_MAX, Some(&order.stamped));
            if matches!(call.await?, VmmReply::DiskReady) {
                return Ok(Done::Other(CommandReply::DiskReady));
            }
        }
        let generation = order.stamped.task_number();
        if order.details == Details::Protect {
            self.call(VmmCall::Protect { generation }, CHANGE_MAX, Some(&order.stamped)).await?;
        }
        if let Details::PreCopy { may_give_up, to } = order.details
            && let VmmReply::Copied(copied) = self
                .call(
                    VmmCall::PreCopy { may_give_up, to, generation },
                    PRE_COPY_MAX,
                    Some(&order.stamped),
                )
                .await?
        {
            return Ok(Done::Other(CommandReply::Copied(copied)));
        }
        Ok(Done::Other(CommandReply::Answer(Answer::Done)))
    }
}
