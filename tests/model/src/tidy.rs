//! State reduction: removes details that cannot have any further effect, so that otherwise equal states merge.
//!
//! Each rule explains why the detail that it removes has no effect. A rule that an injected flaw would invalidate
//! is disabled under that flaw.

use crate::config::{FaultKind, Flaw};
use crate::ids::{Boot, Epoch, NodeId};
use crate::model::{Protocol, is_counted_on};
use crate::state::{
    Agent, AgentCommand, CommandKind, Phase, Place, Renewal, Runner, State, Step, Vm,
};

impl Protocol {
    pub(crate) fn tidy(&self, s: &mut State) {
        for node in self.node_ids() {
            if !is_counted_on(s, node) {
                (s.node_mut(node).unknown, s.node_mut(node).quiet) = (false, 0);
            }
            tidy_lease(s, node);
        }
        let boots = s.nodes.map(|node| node.boot);
        let handovers = self.config.faults.contains(&FaultKind::HandOver);
        for vm in &mut s.vms {
            self.tidy_orders(vm, &boots);
            self.tidy_agents(vm);
            if !handovers {
                // Only a handover reads the field `promised`, and this configuration has no handovers. So clear the
                // field.
                let vmms = vm.agents.iter_mut().filter_map(|agent| agent.vmm.as_mut());
                vmms.for_each(|vmm| vmm.promised = false);
            }
            self.tidy_files(vm);
        }
        if !self.config.has(Flaw::CommandsWithoutBoot) {
            self.node_ids().for_each(|node| renumber_boots(s, node));
        }
    }

    /// Removes the commands that no agent will ever execute.
    fn tidy_orders(&self, vm: &mut Vm, boots: &[Boot]) {
        if self.config.has(Flaw::CommandsWithoutBoot) || self.config.has(Flaw::FloorNotDurable) {
            return;
        }
        let (agents, task, place) = (vm.agents, vm.task, vm.place);
        let to_come: Vec<AgentCommand> =
            vm.orders.iter().filter(|order| order.kind == CommandKind::Prepare).copied().collect();
        vm.orders.retain(|order| {
            let agent = &agents[order.node.index()];
            let waits = task.is_some_and(|task| waits_for(&task.step, &place, order));
            boots[order.node.index()] == order.boot && can_act(agent, order, &to_come, waits)
        });
    }

    /// Simplifies the agents' state in two steps.
    ///
    /// 1. Removes each VMM that has ended and may have run, and raises its agent's floor to the VMM's epoch. This
    ///    changes no behaviour, because the agent would execute no further command of that epoch.
    /// 2. Removes the commands that each floor forbids, and resets the floor. The reset is safe because only `Prepare`
    ///    creates a VMM, and no `Prepare` is sent twice under one epoch.
    fn tidy_agents(&self, vm: &mut Vm) {
        if self.config.has(Flaw::CommandsWithoutBoot) || self.config.has(Flaw::FloorNotDurable) {
            return;
        }
        let place = vm.place;
        let claimable = |sealed: Epoch| {
            let of_it = |kind| kind == CommandKind::ClaimBack { sealed };
            matches!(place, Place::Sealed { sealer: Some(it), .. } if it.epoch == sealed)
                || vm.orders.iter().any(|order| of_it(order.kind))
        };
        let mut agents = vm.agents;
        for agent in &mut agents {
            let Some(vmm) = agent.vmm else { continue };
            if vmm.phase == Phase::Ended && vmm.may_have_run && !claimable(vmm.epoch) {
                *agent = Agent { vmm: None, floor: vmm.epoch };
            }
        }
        vm.orders.retain(|order| {
            let below = agents[order.node.index()].floor >= order.epoch;
            order.kind == CommandKind::Release || !below
        });
        for agent in &mut agents {
            agent.floor = Epoch(0);
        }
        vm.agents = agents;
    }

    /// Removes the files that nothing refers to, because they can never be loaded.
    fn tidy_files(&self, vm: &mut Vm) {
        if self.config.has(Flaw::NoHandoverRecord) || self.config.has(Flaw::ConsumedFileAgain) {
            return;
        }
        let placed = match vm.place {
            Place::Sealed { file, .. } => Some(file),
            _ => None,
        };
        let loading = vm.orders.iter().filter_map(|order| match order.kind {
            CommandKind::Load { file } => Some(file),
            _ => None,
        });
        let retried = vm.task.and_then(|task| match task.step {
            Step::Activate { file, .. } => file,
            Step::Resume { file, .. } => Some(file),
            Step::ClaimBack { sealed, .. } => Some(sealed),
            _ => None,
        });
        let sealed_here = vm.agents.iter().filter_map(|agent| agent.vmm);
        let sealed_here = sealed_here.filter(|vmm| vmm.phase == Phase::Sealed).map(|vmm| vmm.epoch);
        let named: Vec<Epoch> = loading
            .chain(sealed_here)
            .chain(placed)
            .chain(retried)
            .chain(vm.claim.handed)
            .collect();
        vm.files.keep(&named);
    }
}

/// Removes a node's lease unless a guest is running or starting there. If a lease reply is in flight to the node, this
/// removes from it every epoch under which no guest is running or starting there.
fn tidy_lease(s: &mut State, id: NodeId) {
    let begun = |vm: &Vm| {
        vm.vmm(id).filter(|vmm| !matches!(vmm.phase, Phase::Idle | Phase::Ended)).map(|it| it.epoch)
    };
    let epochs: Vec<Option<Epoch>> = s.vms.iter().map(begun).collect();
    let node = s.node_mut(id);
    if epochs.iter().all(Option::is_none) {
        (node.renewal, node.granted) = (Renewal::None, None);
    }
    if let Renewal::Granted { names, .. } = &mut node.renewal {
        for (name, epoch) in names.iter_mut().zip(epochs) {
            *name = name.filter(|name| Some(*name) == epoch);
        }
    }
}

/// Whether the task waits for a reply to this command, so that delivering it again has an effect.
fn waits_for(step: &Step, place: &Place, order: &AgentCommand) -> bool {
    let it = (order.node, order.epoch);
    let of = |runner: &Runner| (runner.node, runner.epoch) == it;
    match (step, order.kind) {
        (Step::Prepare(at), CommandKind::Prepare)
        | (Step::TakeOver(at), CommandKind::TakeOver)
        | (Step::Load(at), CommandKind::Load { .. })
        | (Step::Resume { attempt: at, .. }, CommandKind::Activate { .. })
        | (Step::Activate { attempt: at, .. }, CommandKind::Activate { .. })
        | (Step::Reap(at), CommandKind::Release)
        | (Step::ClaimBack { source: at, .. }, CommandKind::ClaimBack { .. }) => {
            (at.node, at.epoch) == it
        }
        (Step::Seal(_), CommandKind::Seal { .. }) => matches!(place, Place::Runner(it) if of(it)),
        (Step::Release(runner), CommandKind::Release) => of(runner),
        (Step::Choose, CommandKind::Release) => matches!(place, Place::Revoked(it) if of(it)),
        _ => false,
    }
}

/// Whether a command can still change anything on its node, or produce a reply that matters. `waits` says whether the
/// leader is waiting for the reply. `to_come` lists the `Prepare` commands that may still arrive.
fn can_act(agent: &Agent, order: &AgentCommand, to_come: &[AgentCommand], waits: bool) -> bool {
    let here = |other: &&AgentCommand| other.node == order.node;
    if order.kind == CommandKind::Release {
        let later = to_come.iter().filter(here).any(|other| other.epoch <= order.epoch);
        return waits || later || agent.vmm.is_some_and(|vmm| vmm.epoch <= order.epoch);
    }
    if agent.floor >= order.epoch || agent.vmm.is_some_and(|vmm| vmm.epoch > order.epoch) {
        return false;
    }
    let vmm = agent.vmm.filter(|vmm| vmm.epoch == order.epoch);
    let later = to_come.iter().filter(here).any(|other| other.epoch == order.epoch);
    match (order.kind, vmm) {
        (CommandKind::Prepare, None) => true,
        (CommandKind::Prepare, Some(vmm)) => waits || !vmm.may_have_run,
        (CommandKind::ClaimBack { sealed }, None) => {
            agent.vmm.is_some_and(|vmm| vmm.epoch == sealed)
        }
        (CommandKind::ClaimBack { .. }, Some(_)) => waits,
        (_, None) => later,
        (CommandKind::TakeOver, Some(vmm)) => waits || !(vmm.may_have_run || vmm.locked),
        (CommandKind::Load { .. }, Some(vmm)) => {
            waits || !(vmm.may_have_run || vmm.loaded.is_some())
        }
        (CommandKind::Activate { .. }, Some(vmm)) => {
            let over = matches!(vmm.phase, Phase::Running | Phase::Sealed);
            waits || !(over || (vmm.phase == Phase::Ended && vmm.may_have_run))
        }
        (CommandKind::Seal { .. } | CommandKind::Release, Some(vmm)) => vmm.phase != Phase::Ended,
    }
}

/// Renumbers a node's boots consecutively, in order. Only their equality matters.
fn renumber_boots(s: &mut State, node: NodeId) {
    let mut named = vec![s.node(node).boot, s.node(node).known_boot];
    each_boot(s, node, |boot| named.push(*boot));
    named.sort_unstable();
    named.dedup();
    let rank = |boot: &mut Boot| {
        let lower = named.iter().filter(|other| **other < *boot).count();
        boot.0 = u8::try_from(lower).unwrap_or(u8::MAX);
    };
    each_boot(s, node, rank);
    let it = s.node_mut(node);
    rank(&mut it.boot);
    rank(&mut it.known_boot);
    let boot = it.boot;
    for vm in &mut s.vms {
        if vm.orders.iter().any(|order| order.node == node && order.boot != boot) {
            vm.orders.map(|order| {
                if order.node == node {
                    order.boot = boot;
                }
            });
        }
    }
}

/// Visits each reference that the replicated state has to a boot of `node`. Commands are not visited, because they
/// refer only to the current boot.
fn each_boot(s: &mut State, node: NodeId, mut visit: impl FnMut(&mut Boot)) {
    let mut runner = |runner: &mut Runner| {
        if runner.node == node {
            visit(&mut runner.boot);
        }
    };
    for vm in &mut s.vms {
        match &mut vm.place {
            Place::Runner(it) | Place::Revoked(it) | Place::Sealed { sealer: Some(it), .. } => {
                runner(it);
            }
            Place::Stopped | Place::Sealed { sealer: None, .. } => {}
        }
        let step = vm.task.as_mut().map(|task| &mut task.step);
        if let Some(
            Step::Activate { from: Some(it), .. }
            | Step::Resume { from: it, .. }
            | Step::Release(it),
        ) = step
        {
            runner(it);
        }
    }
}
