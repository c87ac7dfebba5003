//! The state machine of one VM on one node: which commands are admitted, and what each of them does.
//!
//! The VM's task in the agent owns the record. It calls [`Machine::admit`], executes the action, and reports the
//! result with [`Machine::complete`]. One command is in progress at a time.
//!
//! ```text
//!            Prepare                 TakeOver             LoadState
//!   (none) ----------> preparing --> prepared --> locked --+--> loaded
//!     ^                    |             |          |      |      |
//!     |     failed: killed |             +----------+------+------+ Activate
//!     +--------------------+                        v
//!     |                                         activating
//!     |                                             v          Seal              (failed: the
//!     |                        +-----------------> active <--------> sealing      guest resumes)
//!     |                        | ClaimBack, epoch rises                 |
//!     |                        +----------------------------- sealed <--+
//!     |
//!     |   Release from any phase                    the process dies in any phase
//!     +<---------------------------- releasing                 ended
//!     +<------------------------------------------------ Release of an ended one
//! ```
//!
//! - At most one incarnation exists. A Prepare under a higher epoch replaces one that never ran a guest or whose
//!   process has exited, and is refused while any other is alive.
//! - The *floor* is the highest epoch released on this node; nothing at or below it is admitted again. It is
//!   persisted before a release is acknowledged. An agent that dies before that has promised nothing, and the
//!   release is sent again; an agent that finds a VMM at or below the floor stops it. The floor is kept in the
//!   runtime directory, which lasts for one boot: no VMM that needs it survives a reboot.
//! - If the VMM does not exit in time, a release stays in `releasing`. It completes when the process exits, whether
//!   or not the release is sent again.
//! - A crash of the agent loses nothing else. The phase is rebuilt from the VMM's status ([`Incarnation::see`]),
//!   and each request (`may_have_run`, `claiming`, `loading`) is recorded before it is sent.
//! - A sealed state file is still reported after the process has exited, also by a later agent: even if the seal is
//!   not committed yet, the file holds the guest's memory.
//! - If the VMM refuses a start and no earlier start has an unknown outcome, the start is *given up*: the VMM is
//!   released and the floor is raised to the epoch. So "the guest has not run and never will" is true when it is
//!   reported, and stays true.
//! - The highest leader term that this node has seen is kept ([`AdmissionState::term`]), so that a deposed leader is
//!   refused.
//! - The highest number of a task that sealed the VM is kept too. Otherwise a late Seal from a finished task would
//!   stop the guest, and nothing would resume it.

use std::num::NonZeroU64;

use bellwether_types::{Arbiter, Epoch, VmId};

use crate::command::{Action, AgentCommand, Answer, Outcome, Stamped};
use crate::incarnation::{Incarnation, Phase, VmmReport};
use crate::refusal::Refusal;

/// The state that must be persisted, for this boot, before a release is acknowledged.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Durable {
    pub floor: Epoch,
    pub term: u64,
    /// The highest task number for which a Seal or a PreCopy was admitted.
    pub seal_task: Option<NonZeroU64>,
    /// The last incarnation that was released, so that a repeated release gets the same reply.
    pub released: Option<Released>,
}

/// The record of a released incarnation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Released {
    pub epoch: Epoch,
    /// The floor at the time of the release. A repeated release refers to this incarnation if its epoch is in
    /// `epoch..=up_to`.
    pub up_to: Epoch,
    pub reason: String,
    /// The epoch under which the guest was meant to start, if it provably never ran under that epoch.
    pub never_ran: Option<Epoch>,
}

/// This node's lease and contact state when a command arrives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AdmissionState {
    /// The node's lease has not expired.
    pub lease_live: bool,
    /// A registration or renewal of this boot has succeeded recently.
    pub contact_recent: bool,
    /// The highest term that this node has seen, for any VM.
    pub term: u64,
}

/// The state of one VM on this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Machine {
    vm: VmId,
    durable: Durable,
    current: Option<Incarnation>,
}

impl Machine {
    /// Creates a VM's state machine from the state persisted in the runtime directory.
    pub fn new(vm: VmId, durable: Durable) -> Self {
        Self { vm, durable, current: None }
    }

    pub fn vm(&self) -> VmId {
        self.vm
    }

    pub fn durable(&self) -> &Durable {
        &self.durable
    }

    pub fn current(&self) -> Option<&Incarnation> {
        self.current.as_ref()
    }

    /// Adopts an incarnation that an earlier agent left. Returns false if its epoch has already been released; the
    /// caller must then finish the release.
    pub fn adopt(&mut self, mut found: Incarnation) -> bool {
        // Any request that the earlier agent process sent to the VMM counts as unanswered.
        found.start_lost |= found.may_have_run;
        found.load_lost |= found.loading.is_some();
        let wanted = found.epoch > self.durable.floor;
        if !wanted {
            found.phase = Phase::Releasing;
        }
        self.current = Some(found);
        wanted
    }

    /// Records the VMM's status. Called only between commands.
    pub fn see(&mut self, report: &VmmReport) {
        if let Some(current) = &mut self.current {
            current.see(report);
        }
    }

    /// Whether a release has begun and has not been completed.
    pub fn is_releasing(&self) -> bool {
        self.current.as_ref().is_some_and(|current| current.phase == Phase::Releasing)
    }

    /// Records that the VMM's process exited by itself and was reaped.
    ///
    /// This is called only between commands. So if the phase is still `Releasing`, the release timed out before the
    /// process exited. [`Machine::finish_release`] completes that release once the floor is durable.
    pub fn ended(&mut self, reason: &str) {
        if let Some(current) = &mut self.current {
            current.end(reason);
        }
    }

    /// Completes a release that an earlier agent began, or that timed out.
    pub fn finish_release(&mut self, reason: &str) {
        self.released(reason, None);
    }

    /// Admits or refuses a command. An admitted command is in progress until [`Machine::complete`].
    pub fn admit(
        &mut self,
        stamped: &Stamped,
        admission_state: AdmissionState,
    ) -> Result<Action, Refusal> {
        let seen = self.durable.term.max(admission_state.term);
        if stamped.term < seen {
            let (vm, order) = (self.vm, stamped.order.word());
            return Err(Refusal::OldTerm { vm, order, term: stamped.term, seen });
        }
        self.durable.term = stamped.term;
        if stamped.order == AgentCommand::Release {
            return Ok(self.admit_release(stamped.epoch));
        }
        if stamped.order == AgentCommand::RemoveState {
            return Ok(Action::RemoveState);
        }
        if stamped.epoch <= self.durable.floor {
            return Err(self.released_refusal(stamped));
        }
        match stamped.order {
            AgentCommand::Prepare { arbiter } => self.admit_prepare(stamped.epoch, arbiter),
            _ => self.admit_on_current(stamped, admission_state),
        }
    }

    fn released_refusal(&self, stamped: &Stamped) -> Refusal {
        let (vm, order, epoch) = (self.vm, stamped.order.word(), stamped.epoch);
        let never_ran = self.durable.released.as_ref().and_then(|released| released.never_ran);
        match stamped.order {
            AgentCommand::Activate { .. } | AgentCommand::ClaimBack { .. }
                if never_ran == Some(epoch) =>
            {
                Refusal::NeverRan { vm, order, epoch }
            }
            _ => Refusal::Released { vm, order, epoch, floor: self.durable.floor },
        }
    }

    fn admit_release(&mut self, epoch: Epoch) -> Action {
        if let Some(current) = &mut self.current
            && current.epoch <= epoch
        {
            // An incarnation that has ended keeps its exit reason for the reply.
            if current.phase != Phase::Ended {
                current.phase = Phase::Releasing;
            }
            self.raise_floor(epoch);
            return Action::Release;
        }
        self.raise_floor(epoch);
        let before = self.durable.released.as_ref();
        let reason = match before.filter(|it| (it.epoch..=it.up_to).contains(&epoch)) {
            Some(released) => released.reason.clone(),
            None => "none".to_owned(),
        };
        Action::Answer(Answer::Released { reason })
    }

    fn raise_floor(&mut self, epoch: Epoch) {
        self.durable.floor = self.durable.floor.max(epoch);
    }

    fn admit_prepare(&mut self, epoch: Epoch, arbiter: Arbiter) -> Result<Action, Refusal> {
        let replace = match &self.current {
            None => None,
            Some(current) if current.epoch > epoch => {
                return Err(Refusal::OtherEpoch {
                    vm: self.vm,
                    order: "prepare",
                    epoch,
                    current: current.epoch,
                    phase: current.phase,
                });
            }
            Some(current) if current.epoch == epoch => match self.repeat_prepare(current)? {
                Some(answer) => return Ok(answer),
                None => Some(epoch),
            },
            Some(current) => Some(self.replaceable(current, epoch)?),
        };
        // If the new epoch is higher, replacing the old incarnation also releases it, so that the old epoch is never
        // admitted again.
        if let Some(old) = replace.filter(|old| *old < epoch) {
            self.raise_floor(old);
        }
        self.current = Some(Incarnation::preparing(epoch, arbiter));
        Ok(Action::Prepare { replace })
    }

    /// Handles a repeated Prepare. Returns the earlier reply, or `None` if the VMM must be created again.
    fn repeat_prepare(&self, current: &Incarnation) -> Result<Option<Action>, Refusal> {
        match current.phase {
            Phase::Ended if current.may_have_run => Err(self.ended_refusal("prepare", current)),
            // The VMM never ran a guest, so its epoch can be reused.
            Phase::Ended | Phase::Preparing => Ok(None),
            _ => Ok(Some(Action::Answer(Answer::Prepared { prepare_us: current.prepare_us }))),
        }
    }

    fn replaceable(&self, current: &Incarnation, epoch: Epoch) -> Result<Epoch, Refusal> {
        let idle = !current.may_have_run && current.phase != Phase::Releasing;
        if idle || current.phase == Phase::Ended {
            return Ok(current.epoch);
        }
        Err(Refusal::LowerLives {
            vm: self.vm,
            epoch,
            current: current.epoch,
            phase: current.phase,
        })
    }

    fn ended_refusal(&self, order: &'static str, current: &Incarnation) -> Refusal {
        let reason = current.reason.clone().unwrap_or_default();
        Refusal::Ended { vm: self.vm, order, epoch: current.epoch, reason }
    }

    fn admit_on_current(
        &mut self,
        stamped: &Stamped,
        admission_state: AdmissionState,
    ) -> Result<Action, Refusal> {
        let order = stamped.order.word();
        let Some(current) = &self.current else {
            return Err(Refusal::NoVmm { vm: self.vm, order, epoch: stamped.epoch });
        };
        if current.uncertain {
            return Err(Refusal::Uncertain { vm: self.vm, order, epoch: stamped.epoch });
        }
        if current.epoch != runner_of(stamped, current) {
            return Err(Refusal::OtherEpoch {
                vm: self.vm,
                order,
                epoch: stamped.epoch,
                current: current.epoch,
                phase: current.phase,
            });
        }
        if current.phase == Phase::Ended {
            match (&stamped.order, &current.sealed) {
                (AgentCommand::Seal, Some(sealed)) => {
                    return Ok(Action::Answer(Answer::Sealed(sealed.clone())));
                }
                (AgentCommand::HandOver, Some(_)) => return Ok(Action::Answer(Answer::Done)),
                _ => {}
            }
            let refusal = self.ended_refusal(order, current);
            let given_up = starts(&stamped.order) && self.give_up(stamped);
            return if given_up { Ok(Action::GiveUp("its VMM has exited")) } else { Err(refusal) };
        }
        if let AgentCommand::Activate { hash } = stamped.order
            && current.is_idle()
            && !current.resumes_from(hash)
        {
            let why = "its VMM has not loaded the state file that the command specifies";
            let refusal = Refusal::NotLoaded { vm: self.vm, epoch: stamped.epoch };
            return if self.give_up(stamped) { Ok(Action::GiveUp(why)) } else { Err(refusal) };
        }
        self.check_task(stamped)?;
        let action = self.action_on(stamped, current)?;
        if matches!(action, Action::Start | Action::ClaimBack) {
            self.check_admission(stamped, current.arbiter, admission_state)?;
        }
        self.begin(&action, stamped);
        Ok(action)
    }

    /// Chooses the action for a command that is addressed to the current incarnation. That incarnation is alive.
    fn action_on(&self, stamped: &Stamped, current: &Incarnation) -> Result<Action, Refusal> {
        use Phase::{Active, Loaded, Locked, Prepared, Sealed};
        let wrong = |needs| Err(self.wrong_phase(stamped, current, needs));
        match (&stamped.order, current.phase) {
            (AgentCommand::TakeOver, _) if current.locked => {
                let (handover, predecessor) = (current.handover, current.predecessor);
                Ok(Action::Answer(Answer::TakenOver { handover, predecessor }))
            }
            (AgentCommand::TakeOver, Prepared | Loaded) => Ok(Action::Lock),
            (AgentCommand::TakeOver, _) => wrong("a prepared or loaded VMM"),
            (AgentCommand::LoadState { hash }, _) => self.load_on(stamped, current, *hash),
            (AgentCommand::Activate { .. }, Prepared | Locked | Loaded) => Ok(Action::Start),
            (AgentCommand::Activate { .. }, Active) => {
                Ok(Action::Answer(Answer::Activated(current.activated.unwrap_or_default())))
            }
            (AgentCommand::Activate { .. }, _) => wrong("a prepared, locked or loaded VMM"),
            (AgentCommand::LoadAhead, Prepared | Locked) => Ok(Action::Connect),
            (AgentCommand::LoadAhead, _) => wrong("a prepared VMM"),
            (AgentCommand::Revert, Locked) => Ok(Action::Connect),
            (AgentCommand::Revert, _) => wrong("a locked VMM"),
            (AgentCommand::PreCopy | AgentCommand::Checkpoint, Active) => Ok(Action::PreCopy),
            (AgentCommand::PreCopy | AgentCommand::Checkpoint, _) => wrong("an active VMM"),
            (AgentCommand::EndPreCopy, Active) => Ok(Action::EndPreCopy),
            (AgentCommand::EndPreCopy, _) => Ok(Action::Answer(Answer::Done)),
            (AgentCommand::Acknowledge, _) => Ok(Action::Connect),
            (AgentCommand::Seal, Active) => Ok(Action::Save),
            (AgentCommand::Seal, Sealed) => match &current.sealed {
                Some(sealed) => Ok(Action::Answer(Answer::Sealed(sealed.clone()))),
                None => wrong("a VMM that reports its state file"),
            },
            (AgentCommand::Seal, _) => wrong("an active VMM"),
            (AgentCommand::ClaimBack { sealed_epoch }, _)
                if current.claimed_from == Some(*sealed_epoch) =>
            {
                Ok(Action::Answer(Answer::ClaimedBack(current.activated.unwrap_or_default())))
            }
            (AgentCommand::ClaimBack { sealed_epoch }, Sealed)
                if *sealed_epoch == current.epoch && current.epoch < stamped.epoch =>
            {
                Ok(Action::ClaimBack)
            }
            (AgentCommand::ClaimBack { .. }, _) => wrong("a sealed VMM"),
            (AgentCommand::HandOver, Sealed) => Ok(Action::HandOver),
            (AgentCommand::HandOver, _) => wrong("a sealed VMM"),
            (AgentCommand::Pause, Active) => Ok(Action::Pause),
            (AgentCommand::Resume, Active) => Ok(Action::Resume),
            (AgentCommand::Shutdown, Active) => Ok(Action::Shutdown),
            (AgentCommand::Adjust, Active) => Ok(Action::Adjust),
            (
                AgentCommand::Pause
                | AgentCommand::Resume
                | AgentCommand::Shutdown
                | AgentCommand::Adjust,
                _,
            ) => wrong("an active VMM"),
            (AgentCommand::Sample, Active) => Ok(Action::Connect),
            (AgentCommand::Sample, _) => wrong("an active VMM"),
            (AgentCommand::Console, Phase::Preparing | Phase::Releasing) => {
                wrong("a VMM that is fully created and not being released")
            }
            (AgentCommand::Console, _) => Ok(Action::Connect),
            (
                AgentCommand::Prepare { .. } | AgentCommand::Release | AgentCommand::RemoveState,
                _,
            ) => wrong("separate handling (internal error)"),
        }
    }

    fn load_on(
        &self,
        stamped: &Stamped,
        current: &Incarnation,
        hash: [u8; 32],
    ) -> Result<Action, Refusal> {
        let other = Refusal::OtherFile { vm: self.vm, epoch: stamped.epoch };
        match current.phase {
            _ if current.loaded == Some(hash) => {
                Ok(Action::Answer(Answer::Loaded { load_us: current.load_us }))
            }
            Phase::Loaded => Err(other),
            // An earlier Load of another file may still reach the VMM. If this Load were sent too, the agent could not
            // tell which of the two files is loaded.
            Phase::Prepared | Phase::Locked if current.loading.is_some_and(|it| it != hash) => {
                Err(other)
            }
            Phase::Prepared | Phase::Locked => Ok(Action::Load),
            _ => Err(self.wrong_phase(stamped, current, "a prepared VMM")),
        }
    }

    /// Called when the VMM refuses a start. If the guest already runs under the command's epoch, returns a success
    /// reply. That happens when an earlier start, whose reply was lost, reached the VMM first.
    pub fn started_before(&self, stamped: &Stamped) -> Option<Answer> {
        let current = self.current.as_ref()?;
        let runs = current.phase == Phase::Active && current.epoch == stamped.epoch;
        if !runs || !starts(&stamped.order) {
            return None;
        }
        match self.action_on(stamped, current) {
            Ok(Action::Answer(answer)) => Some(answer),
            _ => None,
        }
    }

    fn wrong_phase(
        &self,
        stamped: &Stamped,
        current: &Incarnation,
        needs: &'static str,
    ) -> Refusal {
        let (vm, order, epoch) = (self.vm, stamped.order.word(), stamped.epoch);
        Refusal::WrongPhase { vm, order, epoch, phase: current.phase, needs }
    }

    /// Refuses a delayed command from a task that has finished.
    fn check_task(&self, stamped: &Stamped) -> Result<(), Refusal> {
        let (Some(task), Some(seen)) = (stamped.task, self.durable.seal_task) else {
            return Ok(());
        };
        let order = stamped.order.word();
        if writes_state(&stamped.order) && task < seen {
            let (task, seen) = (task.get(), seen.get());
            Err(Refusal::OldTask { vm: self.vm, order, epoch: stamped.epoch, task, seen })
        } else {
            Ok(())
        }
    }

    fn check_admission(
        &self,
        stamped: &Stamped,
        arbiter: Arbiter,
        admission_state: AdmissionState,
    ) -> Result<(), Refusal> {
        let (vm, order, epoch) = (self.vm, stamped.order.word(), stamped.epoch);
        match arbiter {
            Arbiter::Lease if !admission_state.lease_live => {
                Err(Refusal::NoLease { vm, order, epoch })
            }
            _ if !admission_state.contact_recent => {
                Err(Refusal::NotRegistered { vm, order, epoch })
            }
            _ => Ok(()),
        }
    }

    /// Records that an action begins, so that reports and a restarted agent reflect it.
    fn begin(&mut self, action: &Action, stamped: &Stamped) {
        if writes_state(&stamped.order) {
            self.durable.seal_task = self.durable.seal_task.max(stamped.task);
        }
        let Some(current) = &mut self.current else { return };
        match action {
            Action::Start => {
                current.phase = Phase::Activating;
                current.may_have_run = true;
            }
            Action::ClaimBack => current.claiming = Some(stamped.epoch),
            Action::Load => {
                if let AgentCommand::LoadState { hash } = stamped.order {
                    current.loading = Some(hash);
                }
            }
            Action::Save => current.phase = Phase::Sealing,
            _ => {}
        }
    }

    /// Called after a refused start. If the guest provably never ran under the command's epoch, ensures that it never
    /// will, and returns true. The caller then releases the incarnation and replies [`Answer::GivenUp`]. That reply
    /// lets the cluster start the VM elsewhere at once.
    pub fn give_up(&mut self, stamped: &Stamped) -> bool {
        let Some(current) = &mut self.current else { return false };
        if !current.never_ran(stamped.epoch) {
            return false;
        }
        if current.phase != Phase::Ended {
            current.phase = Phase::Releasing;
        }
        self.raise_floor(stamped.epoch);
        true
    }

    /// Reports how an admitted command ended.
    pub fn complete(&mut self, stamped: &Stamped, outcome: &Outcome) {
        match outcome {
            Outcome::Done(Answer::Released { reason }) => self.released(reason, None),
            Outcome::Done(Answer::GivenUp) => self.released("given up", Some(stamped.epoch)),
            Outcome::Done(answer) => self.done(stamped, answer),
            Outcome::Failed => self.failed(&stamped.order),
            Outcome::Unknown => {
                if let Some(current) = &mut self.current {
                    current.uncertain = true;
                    current.start_lost |= starts(&stamped.order);
                    current.load_lost |= matches!(stamped.order, AgentCommand::LoadState { .. });
                }
            }
        }
    }

    fn released(&mut self, reason: &str, never_ran: Option<Epoch>) {
        if let Some(gone) = self.current.take() {
            let idle = gone.never_ran(gone.epoch).then_some(gone.epoch);
            self.durable.released = Some(Released {
                never_ran: never_ran.or(idle),
                epoch: gone.epoch,
                up_to: self.durable.floor,
                reason: reason.to_owned(),
            });
        }
    }

    fn done(&mut self, stamped: &Stamped, answer: &Answer) {
        let Some(current) = &mut self.current else { return };
        match answer {
            Answer::Prepared { prepare_us } => {
                current.prepare_us = *prepare_us;
                current.phase = Phase::Prepared;
            }
            Answer::TakenOver { handover, predecessor } => {
                (current.handover, current.predecessor) = (*handover, *predecessor);
                current.locked = true;
                current.phase = current.idle_phase();
            }
            Answer::Loaded { load_us } => {
                if let AgentCommand::LoadState { hash } = stamped.order {
                    current.loaded = Some(hash);
                }
                current.loading = None;
                current.load_us = *load_us;
                current.phase = Phase::Loaded;
            }
            Answer::Activated(timings) => {
                current.activated = Some(*timings);
                current.locked = true;
                current.phase = Phase::Active;
            }
            Answer::Sealed(sealed) => {
                current.sealed = Some(sealed.clone());
                current.phase = Phase::Sealed;
            }
            Answer::ClaimedBack(timings) => {
                current.claimed_from = Some(current.epoch);
                current.claiming = None;
                current.epoch = stamped.epoch;
                current.activated = Some(*timings);
                current.sealed = None;
                current.phase = Phase::Active;
            }
            Answer::Released { .. } | Answer::GivenUp | Answer::Done => {}
        }
    }

    fn failed(&mut self, order: &AgentCommand) {
        let Some(current) = &mut self.current else { return };
        match order {
            AgentCommand::Prepare { .. } => self.current = None,
            AgentCommand::Activate { .. } => {
                current.phase = current.idle_phase();
                // The VMM reports that this start did not run the guest. So the guest can have run only through an
                // earlier start that got no reply.
                current.may_have_run = current.start_lost;
            }
            AgentCommand::ClaimBack { .. } if !current.start_lost => current.claiming = None,
            AgentCommand::LoadState { .. } if !current.load_lost => current.loading = None,
            AgentCommand::Seal => current.phase = Phase::Active,
            _ => {}
        }
    }
}

/// Whether the command acts on the state file that its task is writing. A delayed command of this kind must not
/// interrupt a newer task.
fn writes_state(order: &AgentCommand) -> bool {
    matches!(
        order,
        AgentCommand::Seal
            | AgentCommand::PreCopy
            | AgentCommand::EndPreCopy
            | AgentCommand::Checkpoint
    )
}

/// Whether the command starts or resumes the guest under an epoch.
fn starts(order: &AgentCommand) -> bool {
    matches!(order, AgentCommand::Activate { .. } | AgentCommand::ClaimBack { .. })
}

/// The epoch that the incarnation must have for the command to apply. This is usually the command's own epoch. A claim
/// back carries the new epoch, but until it has been executed the incarnation still has the epoch under which it was
/// sealed.
fn runner_of(stamped: &Stamped, current: &Incarnation) -> Epoch {
    match stamped.order {
        AgentCommand::ClaimBack { sealed_epoch }
            if sealed_epoch < stamped.epoch && current.claimed_from != Some(sealed_epoch) =>
        {
            sealed_epoch
        }
        _ => stamped.epoch,
    }
}
