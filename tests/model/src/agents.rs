//! Models how an agent and its VMM execute a command (`node-agent/core/src/machine.rs`).

use crate::config::{Arbiter, Flaw};
use crate::ids::{Epoch, NodeId, VmId};
use crate::marks::Mark;
use crate::model::Protocol;
use crate::state::{
    AgentCommand, Answer, Attempt, CommandKind, Files, Phase, Place, State, Step, Vm, Vmm,
};

impl Protocol {
    /// Delivers a command to an agent. A refused command changes nothing. Its reply is not modelled, because a refusal
    /// tells the leader no more than a timeout does.
    pub(crate) fn deliver(&self, s: &mut State, id: VmId, order: AgentCommand) -> Option<()> {
        let AgentCommand { node, epoch, kind, boot } = order;
        let current = s.node(node).boot == boot || self.config.has(Flaw::CommandsWithoutBoot);
        current.then_some(())?;
        if kind == CommandKind::Release {
            return self.obey_release(s, id, node, epoch);
        }
        (epoch > s.vm(id).agent(node).floor).then_some(())?;
        match kind {
            CommandKind::Prepare => self.obey_prepare(s, id, node, epoch),
            CommandKind::TakeOver => self.obey_take_over(s, id, node, epoch),
            CommandKind::Load { file } => self.obey_load(s, id, node, epoch, file),
            CommandKind::Activate { file } => self.obey_activate(s, id, node, epoch, file),
            CommandKind::Seal { load_at } => self.obey_seal(s, id, node, epoch, load_at),
            CommandKind::ClaimBack { sealed } => self.obey_claim_back(s, id, node, epoch, sealed),
            CommandKind::Release => None,
        }
    }

    fn obey_release(&self, s: &mut State, id: VmId, node: NodeId, epoch: Epoch) -> Option<()> {
        let vm = s.vm_mut(id);
        let runs_on = vm.vmm(node).is_some_and(|vmm| vmm.phase == Phase::Running);
        match vm.vmm(node) {
            Some(vmm) if vmm.epoch > epoch => {
                let agent = vm.agent_mut(node);
                agent.floor = agent.floor.max(epoch);
            }
            Some(_) if runs_on && self.config.has(Flaw::ReleasedTooEarly) => {}
            // When a sealed guest is released, its VMM records a handover in the claim. A VMM that dies records
            // nothing.
            Some(vmm) if vmm.phase == Phase::Sealed && vmm.locked && !vmm.cut => {
                if !vm.files.is_direct(vmm.epoch) {
                    vm.claim.handed = Some(vmm.epoch);
                }
                vm.release(node, epoch);
            }
            _ => vm.release(node, epoch),
        }
        self.answer(s, id, node, epoch, Answer::Released);
        Some(())
    }

    /// Executes `Prepare`. A node has at most one incarnation of a VM. A higher epoch replaces an existing incarnation
    /// only if that one has ended or never ran its guest.
    fn obey_prepare(&self, s: &mut State, id: VmId, node: NodeId, epoch: Epoch) -> Option<()> {
        let vm = s.vm_mut(id);
        match vm.vmm(node).copied() {
            Some(old) if old.epoch > epoch => return None,
            Some(old) if old.epoch == epoch && old.phase != Phase::Ended => {}
            Some(old) if old.may_have_run && old.phase != Phase::Ended => return None,
            Some(old) if old.may_have_run && old.epoch == epoch => return None,
            Some(old) => {
                vm.end_process(node);
                let agent = vm.agent_mut(node);
                if old.epoch < epoch {
                    agent.floor = agent.floor.max(old.epoch);
                }
                agent.vmm = Some(Vmm::preparing(epoch));
            }
            None => vm.agent_mut(node).vmm = Some(Vmm::preparing(epoch)),
        }
        self.answer(s, id, node, epoch, Answer::Prepared);
        Some(())
    }

    /// Takes the claim for the attempt. Holding it is the `storage` proof. The reply includes the handover recorded
    /// in the claim, if any.
    fn obey_take_over(&self, s: &mut State, id: VmId, node: NodeId, epoch: Epoch) -> Option<()> {
        let lost = match s.vm(id).place {
            Place::Revoked(lost) => Some(lost.epoch),
            _ => None,
        };
        let vm = s.vm_mut(id);
        vm.vmm(node).filter(|vmm| vmm.epoch == epoch && vmm.phase == Phase::Idle)?;
        self.lock(vm, node)?;
        let handed = if self.config.has(Flaw::NoHandoverRecord) {
            lost.filter(|lost| vm.files.is_sealed(*lost))
        } else {
            vm.claim.handed
        };
        self.answer(s, id, node, epoch, Answer::Held { handed });
        Some(())
    }

    fn obey_load(
        &self,
        s: &mut State,
        id: VmId,
        node: NodeId,
        epoch: Epoch,
        file: Epoch,
    ) -> Option<()> {
        let vm = s.vm_mut(id);
        let sealed =
            vm.files.is_sealed(file) || vm.files.sent == Some((file, Attempt { node, epoch }));
        let vmm = vm.vmm_mut(node).filter(|vmm| vmm.epoch == epoch)?;
        (sealed && vmm.phase == Phase::Idle).then_some(())?;
        (vmm.loaded.is_none_or(|loaded| loaded == file)).then_some(())?;
        vmm.loaded = Some(file);
        self.answer(s, id, node, epoch, Answer::Loaded);
        Some(())
    }

    /// Executes `Activate`. The state file that the command names must have been loaded. Otherwise the guest would
    /// boot, and silently lose its memory.
    fn obey_activate(
        &self,
        s: &mut State,
        id: VmId,
        node: NodeId,
        epoch: Epoch,
        file: Option<Epoch>,
    ) -> Option<()> {
        let nameless = self.config.has(Flaw::ActivateNamesNoFile);
        let vmm = s.vm_mut(id).vmm_mut(node).filter(|vmm| vmm.epoch == epoch)?;
        match vmm.phase {
            Phase::Idle if vmm.loaded == file || nameless => {
                vmm.phase = Phase::Starting;
                vmm.may_have_run = true;
            }
            Phase::Running => self.answer(s, id, node, epoch, Answer::Activated),
            // The VMM exited before the guest ran. The agent releases the VMM, so the guest can never run under this
            // epoch.
            Phase::Ended if !vmm.may_have_run => {
                s.vm_mut(id).release(node, epoch);
                self.answer(s, id, node, epoch, Answer::NeverRan);
            }
            _ => return None,
        }
        Some(())
    }

    fn obey_seal(
        &self,
        s: &mut State,
        id: VmId,
        node: NodeId,
        epoch: Epoch,
        load_at: Option<Attempt>,
    ) -> Option<()> {
        let vm = s.vm_mut(id);
        let vmm = vm.vmm_mut(node).filter(|vmm| vmm.epoch == epoch)?;
        let running = vmm.phase == Phase::Running;
        (running || vmm.phase == Phase::Sealed).then_some(())?;
        vmm.promised = true;
        match load_at.filter(|_| self.config.direct) {
            Some(attempt) if running => {
                stop(vm, node);
                vm.files.sent = Some((epoch, attempt));
            }
            None if running => seal(vm, node),
            _ => {}
        }
        // The leader passes the file on to the destination while it commits the seal.
        if let Some(attempt) = load_at {
            self.order(s, id, attempt, CommandKind::Load { file: epoch });
            if self.config.has(Flaw::ActivateBeforeSealed) {
                self.order(s, id, attempt, CommandKind::Activate { file: Some(epoch) });
            }
        }
        self.answer(s, id, node, epoch, Answer::Sealed);
        Some(())
    }

    /// The seal fails, perhaps after the file's header was written, and the guest keeps running.
    pub(crate) fn seal_fails(&self, s: &mut State, id: VmId, node: NodeId) -> Option<()> {
        let vm = s.vm_mut(id);
        let epoch = vm.vmm(node).filter(|vmm| vmm.phase == Phase::Running)?.epoch;
        let ordered = |order: &AgentCommand| {
            let seals = matches!(order.kind, CommandKind::Seal { .. });
            seals && order.node == node && order.epoch == epoch
        };
        vm.orders.iter().any(ordered).then_some(())?;
        vm.files.seal(epoch);
        vm.files.fresh = None;
        self.answer(s, id, node, epoch, Answer::NotSealed);
        Some(())
    }

    /// Executes `ClaimBack`: the source writes the new epoch to its claim, and resumes its guest under that epoch.
    fn obey_claim_back(
        &self,
        s: &mut State,
        id: VmId,
        node: NodeId,
        epoch: Epoch,
        sealed: Epoch,
    ) -> Option<()> {
        let exact = self.config.arbiter == Arbiter::Storage;
        let vm = s.vm_mut(id);
        let vmm = vm.vmm_mut(node)?;
        match vmm.phase {
            Phase::Running if vmm.epoch == epoch => {}
            Phase::Sealed if vmm.epoch == sealed && vmm.cut => {
                return self.never_ran(s, id, node, epoch);
            }
            Phase::Sealed if vmm.epoch == sealed => {
                vmm.epoch = epoch;
                vmm.loaded = Some(sealed);
                (vmm.handing, vmm.promised, vmm.lease) = (false, false, None);
                if !exact {
                    // The guest stays paused until the node gets a lease for the new epoch.
                    vmm.phase = Phase::Starting;
                    return Some(());
                }
                vm.claim.epoch = epoch;
                self.run(vm, node);
            }
            Phase::Ended if vmm.epoch == sealed => return self.never_ran(s, id, node, epoch),
            _ => return None,
        }
        self.answer(s, id, node, epoch, Answer::ClaimedBack);
        Some(())
    }

    /// The agent ensures that the guest never runs under this epoch, and then reports that.
    fn never_ran(&self, s: &mut State, id: VmId, node: NodeId, epoch: Epoch) -> Option<()> {
        s.vm_mut(id).release(node, epoch);
        self.answer(s, id, node, epoch, Answer::NeverRan);
        Some(())
    }

    /// A VMM that received a start takes its locks and runs the guest.
    pub(crate) fn start(&self, s: &mut State, id: VmId, node: NodeId) -> Option<()> {
        let vm = s.vm_mut(id);
        let vmm = *vm.vmm(node).filter(|vmm| vmm.phase == Phase::Starting)?;
        // Under the `lease` arbiter, the guest stays paused until the node gets a lease for this epoch.
        (self.config.arbiter == Arbiter::Storage || vmm.lease.is_some()).then_some(())?;
        if !self.config.has(Flaw::NoClaimLock) {
            self.lock(vm, node)?;
        }
        if vmm.loaded.is_none() && resumes(vm, vmm.epoch) {
            vm.cold = true;
        }
        self.run(vm, node);
        self.answer(s, id, node, vmm.epoch, Answer::Activated);
        self.answer(s, id, node, vmm.epoch, Answer::ClaimedBack);
        Some(())
    }

    /// Handles a start that the VMM has refused. If an earlier start went unanswered, the guest may have run, so
    /// nothing is reported. Otherwise the agent releases the VMM, and then reports that the guest never ran.
    pub(crate) fn give_up(&self, s: &mut State, id: VmId, node: NodeId) -> Option<()> {
        let vm = s.vm_mut(id);
        let vmm = *vm.vmm(node).filter(|vmm| vmm.phase == Phase::Starting)?;
        if self.config.arbiter == Arbiter::Storage && vm.claim.epoch > vmm.epoch {
            self.mark(Mark::LateStartRefused);
        }
        if vmm.start_lost {
            vm.agent_mut(node).vmm = Some(Vmm { phase: Phase::Idle, ..vmm });
            return Some(());
        }
        if vm.asserted.is_some() && vm.claim.holder.is_some_and(|holder| holder != node) {
            self.mark(Mark::OperatorWasWrong);
        }
        self.never_ran(s, id, node, vmm.epoch)
    }

    /// Whether the locks prevent a start: another VMM holds them, a VMM with a higher epoch has held them, or the
    /// storage has revoked them.
    pub(crate) fn is_refused(&self, vm: &Vm, node: NodeId) -> bool {
        self.config.arbiter == Arbiter::Storage && self.lock(&mut vm.clone(), node).is_none()
    }

    /// Takes the claim's lock and writes the epoch, unless this VMM has done both already.
    fn lock(&self, vm: &mut Vm, node: NodeId) -> Option<()> {
        if self.config.arbiter == Arbiter::Lease {
            return Some(());
        }
        let vmm = *vm.vmm(node)?;
        if vmm.cut {
            return None;
        }
        if vmm.locked {
            return Some(());
        }
        let newer = vmm.epoch > vm.claim.epoch || self.config.has(Flaw::NoEpochCompare);
        (vm.claim.holder.is_none() && newer).then_some(())?;
        vm.claim.epoch = vm.claim.epoch.max(vmm.epoch);
        vm.claim.holder = Some(node);
        vm.agent_mut(node).vmm = Some(Vmm { locked: true, ..vmm });
        Some(())
    }

    /// Runs the guest, which makes every earlier sealed file stale.
    pub(crate) fn run(&self, vm: &mut Vm, node: NodeId) {
        let Some(vmm) = vm.vmm(node).copied() else { return };
        if let Some(file) = vmm.loaded {
            let says_so = is_named(&vm.place, node, vmm.epoch) || vm.asserted == Some(vmm.epoch);
            vm.misused |= vm.files.fresh != Some(file) || !says_so;
        }
        vm.files.fresh = None;
        if !self.config.has(Flaw::RecordKept) {
            vm.claim.handed = None;
        }
        for other in vm.agents.iter_mut().filter_map(|agent| agent.vmm.as_mut()) {
            other.overtaken |= other.cut && other.phase == Phase::Running;
        }
        let vmm = Vmm { phase: Phase::Running, loaded: None, start_lost: false, ..vmm };
        vm.agent_mut(node).vmm = Some(vmm);
    }

    /// Sends a reply, if the task is still at the step that waits for it.
    pub(crate) fn answer(
        &self,
        s: &mut State,
        id: VmId,
        node: NodeId,
        epoch: Epoch,
        answer: Answer,
    ) {
        let vm = s.vm_mut(id);
        if awaits(vm, Attempt { node, epoch }, answer) {
            vm.answers.insert(answer);
        }
    }
}

/// Whether this attempt must resume from a state file.
fn resumes(vm: &Vm, epoch: Epoch) -> bool {
    vm.task.is_some_and(|task| match task.step {
        Step::Resume { attempt, .. } => attempt.epoch == epoch,
        Step::Activate { attempt, file, .. } => attempt.epoch == epoch && file.is_some(),
        _ => false,
    })
}

/// Pauses a running guest and seals its state file.
pub(crate) fn seal(vm: &mut Vm, node: NodeId) {
    if let Some(epoch) = stop(vm, node) {
        vm.files.seal(epoch);
    }
}

/// Pauses a running guest as [`seal`] does, but writes no file. Returns the VMM's epoch.
fn stop(vm: &mut Vm, node: NodeId) -> Option<Epoch> {
    let vmm = vm.vmm_mut(node)?;
    vmm.phase = Phase::Sealed;
    let (epoch, overtaken) = (vmm.epoch, vmm.overtaken);
    let Files { fresh, .. } = vm.files;
    vm.files.fresh = if overtaken { fresh } else { Some(epoch) };
    Some(epoch)
}

/// Whether the replicated state names this incarnation as the VM's runner, either current or revoked.
pub(crate) fn is_named(place: &Place, node: NodeId, epoch: Epoch) -> bool {
    match place {
        Place::Runner(runner) | Place::Revoked(runner) => {
            runner.node == node && runner.epoch == epoch
        }
        Place::Stopped | Place::Sealed { .. } => false,
    }
}

fn awaits(vm: &Vm, from: Attempt, answer: Answer) -> bool {
    let Some(task) = vm.task else { return false };
    let here = is_named(&vm.place, from.node, from.epoch);
    match (task.step, answer) {
        (Step::Prepare(it), Answer::Prepared)
        | (Step::TakeOver(it), Answer::Held { .. })
        | (Step::Load(it), Answer::Loaded)
        | (Step::Resume { attempt: it, .. }, Answer::Activated)
        | (Step::Activate { attempt: it, .. }, Answer::Activated | Answer::NeverRan)
        | (Step::ClaimBack { source: it, .. }, Answer::ClaimedBack | Answer::NeverRan)
        | (Step::Reap(it), Answer::Released) => it == from,
        (Step::Seal(_), Answer::Sealed | Answer::NotSealed) => here,
        (Step::Release(it), Answer::Released) => (it.node, it.epoch) == (from.node, from.epoch),
        (Step::Choose, Answer::Sealed) => {
            here && matches!(vm.place, Place::Revoked(_)) && vm.files.is_direct(from.epoch)
        }
        (Step::Choose, Answer::Released | Answer::Fenced) => {
            here && matches!(vm.place, Place::Revoked(_))
        }
        _ => false,
    }
}
