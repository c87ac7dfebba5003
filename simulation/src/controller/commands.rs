//! Commands from the leader to agents, over the simulated network.

use std::num::NonZeroU64;
use std::path::Path;
use std::rc::Rc;

use bellwether_agent_core::{AgentCommand as What, Answer, Stamped};
use bellwether_controller_steps::{Agents, Locks, Progress, Result, Sealed};
use bellwether_core::fencing::shut_out::Terms;
use bellwether_core::saga::answer::{self, Failure, Kind};
use bellwether_core::saga::direct::{Via, lock_wait_ms};
use bellwether_core::state::Runner;
use bellwether_core::storage::disk_move::{MoveVerb, Relocation};
use bellwether_core::tasks::task::{Measures, Retry};
use bellwether_core::vm::hardware::Plugged;
use bellwether_core::vm::state_file;
use bellwether_core::{Attempt, StepEvent, Task, TaskKind, Vm};
use bellwether_types::{Epoch, FenceProof, Handover, NodeId, PreCopy, StateFileRef, TaskId, VmId};

use super::lead::Leadership;
use super::{Controller, This};
use crate::kernel::{MS, Nanos, SECOND};
use crate::net::Address;
use crate::wire::{AgentCommand, Code, CommandReply, Details, Request, Response, Status, disk_of};

pub const SHORT: Nanos = 15 * SECOND;
const SEAL: Nanos = 600 * SECOND;

/// Sends commands on behalf of one task.
pub struct Commands {
    controller: This,
    term: u64,
    task: TaskId,
    kind: TaskKind,
    via: Via,
    is_for_switchover: bool,
    vm_id: VmId,
    vm: Option<Vm>,
}

impl Agents for Commands {
    type Tail = ();

    fn vm(&self) -> Result<&Vm> {
        self.vm.as_ref().ok_or_else(|| Failure::Unknown("the VM is gone from the state".into()))
    }

    async fn prepare(&self, attempt: Attempt, terms: Terms) -> Result<bool> {
        let vm = self.vm()?;
        // A saved guest fits a machine with the same memory layout, which growth does not change.
        let memory_mib = vm.spec.memory_mib - vm.spec.ext.added_memory_mib;
        let details = Details::Prepare { memory_mib, disk: disk_of(vm), terms };
        self.ask(attempt, What::Prepare { arbiter: vm.arbiter() }, details).await?;
        // The result says whether the agent shut an earlier runner out. It only adds a line to the task's log, so the
        // simulator always returns false.
        Ok(false)
    }

    async fn take_over(&self, attempt: Attempt, terms: Option<Terms>) -> Result<Locks> {
        let details = Details::TakeOver {
            wait_ms: self.controller.world.timing.lock_wait_ms,
            shut_out: terms.zip(Some(disk_of(self.vm()?))),
        };
        Ok(match self.ask(attempt, What::TakeOver, details).await? {
            // The simulated takeover does not watch the claim for writes, so it always reports the holder as alive.
            CommandReply::NotHeld { holder } => Locks::Busy { holder, lives: true },
            CommandReply::Answer(Answer::TakenOver { handover, predecessor }) => {
                let file = |it| state_file::handed_over(Path::new(""), self.vm_id, &it);
                Locks::Held { handover: handover.map(file), predecessor }
            }
            _ => Locks::Held { handover: None, predecessor: None },
        })
    }

    /// The simulated read takes no time, and never fails.
    async fn read_shutdown(&self, _node: NodeId) -> Option<Epoch> {
        let path = crate::wire::claim_path(self.vm_id);
        let claim = self.controller.world.storage.server(|it| it.claims.get(&path).cloned())?;
        bellwether_claim::record::current(&claim)?.0.shut_down
    }

    /// Runs all pre-copy rounds in one call. The destination gets at most one prefetch command.
    async fn pre_copy(
        &self,
        source: &Runner,
        load_at: Option<Attempt>,
        progress: &Progress,
    ) -> Result<(Measures, Option<()>)> {
        if let Some(attempt) = load_at {
            self.ask(attempt, What::LoadAhead, Details::Plain).await?;
        }
        let may_give_up =
            self.vm()?.rules.pre_copy == PreCopy::GiveUp && self.kind != TaskKind::Protect;
        let to = load_at.filter(|_| self.via == Via::Network);
        let details = Details::PreCopy { may_give_up, to };
        let CommandReply::Copied(copied) = self.ask(of(source), What::PreCopy, details).await?
        else {
            return Ok((Measures::new(), None));
        };
        let measures = Measures::from([
            ("dirty_bytes_per_s".to_owned(), copied.dirty),
            ("bandwidth_bytes_per_s".to_owned(), copied.bandwidth),
        ]);
        progress.note(measures.clone());
        if copied.gave_up {
            let error = "the guest changes its memory faster than the storage takes it".into();
            return Err(Failure::Refused { error, retry: Retry::OtherNode });
        }
        if self.is_for_switchover {
            let released = crate::sites::mirror(&self.controller.world, self.term, self.vm_id);
            released.await.map_err(|error| Failure::Refused { error, retry: Retry::OtherNode })?;
        }
        Ok((measures, None))
    }

    async fn end_pre_copy(&self, source: &Runner) -> Result<()> {
        self.ask(of(source), What::EndPreCopy, Details::Plain).await.map(drop)
    }

    async fn seal(&self, source: &Runner, _: Option<()>) -> Result<Sealed> {
        match self.ask(of(source), What::Seal, Details::Seal).await? {
            CommandReply::Answer(Answer::Sealed(sealed)) => {
                Ok(Sealed { file: sealed.file, measures: Measures::new() })
            }
            _ => Err(Failure::Unknown("the answer has no file".into())),
        }
    }

    async fn load(&self, attempt: Attempt, file: &StateFileRef) -> Result<StepEvent> {
        let details = Details::LoadState { file: file.clone() };
        self.ask(attempt, What::LoadState { hash: file.hash }, details).await?;
        Ok(StepEvent::Loaded { measures: Measures::new() })
    }

    async fn activate(&self, attempt: Attempt, file: Option<&StateFileRef>) -> Result<StepEvent> {
        let wait_ms = lock_wait_ms(&self.controller.world.timing, file);
        let paused = self.vm()?.starts_paused(attempt, file.is_some());
        let details =
            Details::Activate { wait_ms, paused, from_standby: self.vm()?.is_standby(attempt) };
        let what = What::Activate { hash: file.map(|file| file.hash) };
        match self.send_command(attempt, what, details).await {
            Ok(_) => Ok(StepEvent::Activated { measures: Measures::new() }),
            Err(status) => self.uncertain(status),
        }
    }

    async fn claim_back(
        &self,
        source: Attempt,
        sealed: Epoch,
        file: &StateFileRef,
    ) -> Result<StepEvent> {
        let details = Details::ClaimBack { file: file.clone() };
        match self.send_command(source, What::ClaimBack { sealed_epoch: sealed }, details).await {
            Ok(_) => Ok(StepEvent::ClaimedBack { measures: Measures::new() }),
            Err(status) => self.uncertain(status),
        }
    }

    async fn release(&self, attempt: Attempt) -> Result<StepEvent> {
        match self.ask(attempt, What::Release, Details::Plain).await? {
            CommandReply::Released { reason, boot_id } => {
                let proof = FenceProof::Released { node: attempt.node, boot_id };
                Ok(StepEvent::Released { proof, reason })
            }
            _ => Err(Failure::Unknown("the answer names no boot".into())),
        }
    }

    async fn shut_down(&self, runner: &Runner) -> Result<()> {
        self.ask(of(runner), What::Shutdown, Details::Plain).await.map(drop)
    }

    async fn move_disk(
        &self,
        runner: &Runner,
        disk: &Relocation,
        verb: MoveVerb,
        _: &Progress,
    ) -> Result<StepEvent> {
        let to = disk.to.trim_start_matches("/s/").to_owned();
        let details = Details::MoveDisk { to, verb };
        loop {
            match (self.ask(of(runner), What::Adjust, details.clone()).await?, verb) {
                (CommandReply::DiskReady, _) => {
                    return Ok(StepEvent::DiskCopied { bytes: crate::provisioning::VOLUME_BYTES });
                }
                (_, MoveVerb::Switch | MoveVerb::Abort) => return Ok(StepEvent::DiskSettled),
                _ => self.controller.world.sleep(self.controller.host(), 200 * MS).await,
            }
        }
    }

    async fn protect(&self, primary: &Runner) -> Result<()> {
        self.ask(of(primary), What::Adjust, Details::Protect).await.map(drop)
    }

    /// Simulates a hotplug. The agent checks the command but does nothing, because the simulated VMM has no devices.
    async fn plug(&self, runner: &Runner, _: bool) -> Result<StepEvent> {
        self.ask(of(runner), What::Adjust, Details::Plain).await?;
        Ok(StepEvent::Plugged { has: Plugged::of(&self.vm()?.to_plug()), problems: Vec::new() })
    }

    /// Simulates a checkpoint. The agent checks the command, but writes no file.
    async fn checkpoint(&self, runner: &Runner, _: &Progress) -> Result<StepEvent> {
        self.ask(of(runner), What::Adjust, Details::Plain).await?;
        let kept =
            Handover { epoch: runner.epoch, generation: self.task.0, bytes: 1, hash: [0; 32] };
        let file = state_file::handed_over(Path::new(""), self.vm_id, &kept);
        Ok(StepEvent::Kept { file, bytes: 1, measures: Measures::new() })
    }

    async fn remove_state(&self, node: NodeId, up_to: Epoch, purge: bool) -> Result<()> {
        let to = Attempt { node, epoch: up_to };
        self.ask(to, What::RemoveState, Details::RemoveState { purge }).await.map(drop)
    }
}

fn of(runner: &Runner) -> Attempt {
    Attempt { node: runner.node, epoch: runner.epoch }
}

impl Commands {
    pub fn new(leadership: &Leadership, task: &Task) -> Self {
        let Leadership { this, term } = leadership;
        let vm = this.state().vms.get(&task.vm).cloned();
        Self {
            controller: Rc::clone(this),
            term: *term,
            task: task.id,
            kind: task.kind,
            via: task.via,
            is_for_switchover: task.is_for_switchover(),
            vm_id: task.vm,
            vm,
        }
    }

    async fn send_command(
        &self,
        to: Attempt,
        what: What,
        details: Details,
    ) -> Result<CommandReply, Status> {
        let at_most = if matches!(what, What::PreCopy | What::Seal) { SEAL } else { SHORT };
        let (term, task, boot) = (self.term, self.task.0, self.controller.boot_of(to.node));
        let stamped =
            Stamped { term, task: NonZeroU64::new(task), epoch: to.epoch, boot, order: what };
        send(&self.controller, to.node, AgentCommand { vm: self.vm_id, stamped, details }, at_most)
            .await
    }

    /// Sends a command that cannot start a guest.
    async fn ask(&self, to: Attempt, what: What, details: Details) -> Result<CommandReply> {
        self.send_command(to, what, details).await.map_err(|status| self.failure(status))
    }

    fn read(&self, status: &Status) -> (Kind, String) {
        let kind = kind(status.code);
        let name = match kind {
            Kind::Silent => "silent",
            Kind::NeverRan => "never-ran",
            Kind::Unfit => "unfit",
            Kind::Refused => "refused",
        };
        self.controller.world.hit("answer", name);
        (kind, status.message.clone())
    }

    fn failure(&self, status: Status) -> Failure {
        let (kind, error) = self.read(&status);
        answer::failure(kind, error)
    }

    fn uncertain(&self, status: Status) -> Result<StepEvent> {
        let (kind, error) = self.read(&status);
        answer::uncertain(kind, error)
    }
}

/// Sends a command and waits for the reply.
pub async fn send(
    controller: &Controller,
    node: NodeId,
    order: AgentCommand,
    at_most: Nanos,
) -> Result<CommandReply, Status> {
    let request = Request::Order(Box::new(order));
    let net = controller.world.net.clone();
    match net.call(controller.host(), Address::Agent(node), request, at_most).await {
        Ok(Response::Order(reply)) => Ok(reply),
        Ok(_) => Err(Status::new(Code::Internal, "another question was answered")),
        Err(error) => Err(error.status()),
    }
}

/// Classifies a status code (`agent.proto`) as the real controller does.
fn kind(code: Code) -> Kind {
    match code {
        Code::Unavailable | Code::DeadlineExceeded | Code::Unknown => Kind::Silent,
        Code::Aborted => Kind::NeverRan,
        Code::DataLoss => Kind::Unfit,
        _ => Kind::Refused,
    }
}
