//! Computes a forecast: runs the reconciler and the sagas on a copy of the cluster's state, in virtual time.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_converge::{Estimate, RoundDecision};
use bellwether_types::lun::LunTimes;
use bellwether_types::{Arbiter, FenceProof, NodeId, StateFileRef, TaskId, VmState};

use super::{Move, NEW_VM, Pace, Scenario, copy};
use crate::command::{Change, Command, Outcome, Rejection};
use crate::config::Timing;
use crate::observe::{NodeReport, Observed, VmReport};
use crate::reconcile;
use crate::saga::transition::is_due;
use crate::saga::{Action, next_action};
use crate::state::{Desired, Liveness, Place, State, Vm};
use crate::tasks::task::{Measures, Retry, StepEvent, Task, TaskKind, TaskRequest};
use crate::vm::hardware::Plugged;
use crate::vm::profile::Profile;

/// How far ahead a forecast runs.
const HORIZON_MS: u64 = 3_600_000;
/// The most iterations of one forecast.
const MOMENTS_MAX: usize = 200_000;

/// A simulated command in flight. `answer` is the time and the result of its reply, or `None` if its node is down.
struct PendingCommand {
    step_no: u32,
    node: NodeId,
    answer: Option<(u64, StepEvent)>,
}

/// A simulated change of a LUN's server.
struct LunMove {
    to: NodeId,
    /// When the successor lets files be opened.
    ends_at: u64,
}

pub(super) struct Run<'a> {
    pub state: State,
    observed: Observed,
    timing: &'a Timing,
    pace: &'a Pace,
    start: u64,
    now: u64,
    pub last_change: u64,
    /// Nodes that do not answer.
    dead: BTreeSet<NodeId>,
    orders: BTreeMap<TaskId, PendingCommand>,
    /// When the guest of a task's VM was stopped.
    stopped: BTreeMap<TaskId, u64>,
    /// Nodes whose simulated report is out of date, and must be rebuilt instead of repeated.
    stale: BTreeSet<NodeId>,
    /// By WWID.
    lun_moves: BTreeMap<String, LunMove>,
    pub moves: Vec<Move>,
}

impl<'a> Run<'a> {
    pub fn new(state: &State, timing: &'a Timing, pace: &'a Pace, now: u64) -> Self {
        let away = state.nodes.values().filter(|node| !node.is_online()).map(|node| node.id);
        let mut copy = state.clone();
        copy.readiness.are_findings_certain = true;
        // Treat each guest's last measured dirty rate as current.
        for known in copy.vms.values_mut().filter_map(|vm| vm.dirtying.as_mut()) {
            known.at = now;
        }
        Self {
            observed: Observed::default(),
            timing,
            pace,
            start: now,
            now,
            last_change: now,
            dead: away.collect(),
            orders: BTreeMap::new(),
            stopped: BTreeMap::new(),
            stale: state.nodes.keys().copied().collect(),
            lun_moves: BTreeMap::new(),
            moves: Vec::new(),
            state: copy,
        }
    }

    /// Applies the scenario, or returns why the cluster would reject it.
    pub fn begin(&mut self, scenario: Scenario) -> Result<(), Rejection> {
        self.report();
        match scenario {
            Scenario::NodesDown(nodes) => self.dead.extend(nodes),
            Scenario::Drain(nodes) => {
                for node in nodes {
                    self.accept(Change::Cordon { node, cordoned: true })?;
                }
            }
            Scenario::AddVm(new) => {
                let (spec, rules, affinity) = *new;
                let vm = NEW_VM;
                self.accept(Change::Provision {
                    id: vm,
                    spec,
                    rules,
                    arbiter: Arbiter::Storage,
                    profile: Profile { affinity, ..Profile::default() },
                    volumes: Default::default(),
                    copied: None,
                })?;
                let kind = TaskKind::Start;
                let by = "what-if".into();
                self.accept(Change::BeginTask(TaskRequest { vm, kind, node: None, by }))?;
            }
        }
        Ok(())
    }

    fn accept(&mut self, change: Change) -> Result<(), Rejection> {
        match self.apply(change) {
            Outcome::Rejected(rejection) => Err(rejection),
            _ => Ok(()),
        }
    }

    fn apply(&mut self, change: Change) -> Outcome {
        let outcome = self.state.apply(Command { at: self.now, change });
        if outcome != Outcome::Unchanged {
            self.last_change = self.now;
        }
        outcome
    }

    /// Runs until nothing is left to do. Returns false if it reaches a limit first.
    pub fn play_out(&mut self) -> bool {
        self.begin_lun_moves();
        for _ in 0..MOMENTS_MAX {
            self.report();
            self.end_lun_moves();
            self.fence();
            let planned = self.plan();
            let answered = self.take_answers();
            let stepped = self.step_tasks();
            if planned || answered || stepped {
                continue;
            }
            match self.next_moment() {
                None => return true,
                Some(next) if next > self.start + HORIZON_MS => return false,
                Some(next) => self.now = next,
            }
        }
        false
    }

    /// Simulates a report from the agent of every node that is up.
    fn report(&mut self) {
        let stale = std::mem::take(&mut self.stale);
        for (id, node) in &self.state.nodes {
            if self.dead.contains(id) {
                continue;
            }
            let Some(boot_id) = node.boot_id else { continue };
            let received_at = self.now;
            let nonce = self.now;
            match self.observed.nodes.get_mut(id) {
                Some(report) if !stale.contains(id) => {
                    report.received_at = received_at;
                    report.nonce = nonce;
                }
                _ => {
                    let vms = self.state.vms_of(*id).filter_map(running).collect();
                    let report = NodeReport { boot_id, received_at, nonce, vms };
                    self.observed.nodes.insert(*id, report);
                }
            }
        }
    }

    /// Gives each LUN whose server is lost or drained a successor, if it has one.
    fn begin_lun_moves(&mut self) {
        let times = LunTimes::of(self.timing.lease_ms);
        for lun in self.state.live_luns() {
            let Some(server) = lun.server else { continue };
            let is_lost = self.dead.contains(&server);
            let takes_ms = if is_lost {
                times.silent_after_ms + times.takeover_ms + times.search_ms
            } else if self.state.is_leaving_service(server) {
                times.gate_ms
            } else {
                continue;
            };
            if let Some(to) = self.state.successor_without(lun, &self.dead, is_lost) {
                self.lun_moves
                    .insert(lun.wwid.clone(), LunMove { to, ends_at: self.now + takes_ms });
            }
        }
    }

    fn end_lun_moves(&mut self) {
        for lun in &mut self.state.luns {
            if let Some(moving) = self.lun_moves.get(&lun.wwid)
                && moving.ends_at <= self.now
            {
                lun.server = Some(moving.to);
                lun.previous = None;
                self.lun_moves.remove(&lun.wwid);
                self.last_change = self.now;
            }
        }
    }

    /// When a node can next open all files of a VM.
    fn storage_ready_at(&self, vm: &Vm) -> u64 {
        let mut ready_at = self.now;
        for lun in self.state.live_luns().filter(|lun| self.state.uses_lun(vm, lun)) {
            if let Some(moving) = self.lun_moves.get(&lun.wwid) {
                ready_at = ready_at.max(moving.ends_at);
            }
        }
        ready_at
    }

    fn fenced_at(&self) -> Option<u64> {
        self.pace.fence_proof_ms.map(|ms| self.start + ms)
    }

    /// Gives the nodes that are down in the scenario their fence proof, once it is due.
    fn fence(&mut self) {
        if self.fenced_at().is_none_or(|at| self.now < at) {
            return;
        }
        for node in self.state.nodes.values_mut() {
            if matches!(node.liveness, Liveness::Unknown { since } if since > self.start) {
                let proof = FenceProof::Power { device: "watchdog or fence device".into() };
                node.liveness = Liveness::Fenced { proof };
            }
        }
    }

    fn plan(&mut self) -> bool {
        let changes =
            reconcile::plan(&self.state, &self.observed, self.timing, self.start, self.now);
        let mut changed = false;
        for change in changes {
            changed |= self.apply(change) != Outcome::Unchanged;
        }
        changed
    }

    fn take_answers(&mut self) -> bool {
        let due =
            |order: &PendingCommand| order.answer.as_ref().is_some_and(|(at, _)| *at <= self.now);
        let ready: Vec<TaskId> =
            self.orders.iter().filter(|(_, order)| due(order)).map(|(id, _)| *id).collect();
        for task in &ready {
            if let Some(PendingCommand { step_no, answer: Some((_, event)), .. }) =
                self.orders.remove(task)
            {
                self.advance(*task, step_no, event);
            }
        }
        // Drop unanswered commands to nodes that are marked as unreachable.
        let nodes = &self.state.nodes;
        let waiting = self.orders.len();
        self.orders.retain(|_, order| {
            order.answer.is_some() || nodes.get(&order.node).is_some_and(|node| node.is_online())
        });
        !ready.is_empty() || self.orders.len() < waiting
    }

    fn advance(&mut self, id: TaskId, step_no: u32, event: StepEvent) {
        let activated = matches!(event, StepEvent::Activated { .. });
        let is_on_standby = self.state.tasks.get(&id).is_some_and(|task| {
            let vm = self.state.vms.get(&task.vm);
            vm.zip(task.step.attempt()).is_some_and(|(vm, attempt)| vm.is_standby(attempt))
        });
        self.apply(Change::Advance { task: id, step_no, event });
        let Some(task) = self.state.tasks.get(&id) else { return };
        let ends = [task.source, task.destination];
        self.stale.extend(ends.into_iter().flatten());
        if activated {
            self.note_move(id, is_on_standby);
        }
    }

    fn note_move(&mut self, id: TaskId, is_on_standby: bool) {
        let Some(task) = self.state.tasks.get(&id) else { return };
        let Some(to) = task.destination else { return };
        let vm = self.state.vms.get(&task.vm);
        let why = vm.and_then(|vm| vm.placed.as_ref()).map(|placed| placed.why.clone());
        // The downtime of a VM on a lost node starts with the scenario.
        let stopped = match task.kind {
            TaskKind::Failover => self.start,
            _ => self.stopped.get(&id).copied().unwrap_or(self.now),
        };
        self.moves.push(Move {
            vm: task.vm_name.clone(),
            kind: task.kind,
            from: task.source,
            to,
            at_ms: self.now - self.start,
            downtime_ms: self.now - stopped,
            why: why.unwrap_or_default(),
            is_on_standby,
        });
    }

    /// Runs the next action of each task that has no command in flight.
    fn step_tasks(&mut self) -> bool {
        let idle = |task: &&Task| !self.orders.contains_key(&task.id);
        let tasks: Vec<TaskId> =
            self.state.active_tasks().filter(idle).map(|task| task.id).collect();
        let mut stepped = false;
        for id in tasks {
            let Some(task) = self.state.tasks.get(&id) else { continue };
            let step_no = task.step_no;
            match next_action(&self.state, &self.observed, task, self.now) {
                Action::Wait { .. } => continue,
                Action::Advance(event) => self.advance(id, step_no, event),
                action => self.order(id, action),
            }
            stepped = true;
        }
        stepped
    }

    fn order(&mut self, id: TaskId, action: Action) {
        let Some(task) = self.state.tasks.get(&id) else { return };
        let Some(vm) = self.state.vms.get(&task.vm) else { return };
        let step_no = task.step_no;
        let Some((node, takes_ms, event)) = self.carried_out(vm, &action) else { return };
        let answer = if self.dead.contains(&node) {
            None
        } else {
            Some((self.storage_ready_at(vm) + takes_ms + self.pace.commit_ms, event))
        };
        if matches!(action, Action::Seal { .. }) {
            self.stopped.insert(id, self.now);
        }
        self.orders.insert(id, PendingCommand { step_no, node, answer });
    }

    /// Simulates a command: the node that executes it, its duration, and its result.
    fn carried_out(&self, vm: &Vm, action: &Action) -> Option<(NodeId, u64, StepEvent)> {
        let pace = self.pace;
        let measures = Measures::new();
        Some(match action {
            Action::Prepare(attempt) => (attempt.node, pace.prepare_ms, StepEvent::Prepared),
            Action::TakeOver(attempt) => (attempt.node, pace.take_over_ms, StepEvent::Held),
            Action::Seal { source, .. } => {
                let bytes = vm.spec.memory_mib << 20;
                let takes = copy::ms(self.estimate(vm).downtime);
                let path = format!("{}.{}", vm.id, source.epoch).into();
                let file = StateFileRef { path, hash: [0; 32], epoch: source.epoch, bytes };
                (source.node, takes, StepEvent::Sealed { file, measures })
            }
            Action::PreCopy { source, .. } => {
                let estimate = self.estimate(vm);
                let event = if copy::gives_up(vm, estimate.verdict == RoundDecision::Converged) {
                    StepEvent::Failed {
                        error: "its dirty rate exceeds the storage bandwidth".into(),
                        retry: Retry::OtherNode,
                    }
                } else {
                    StepEvent::PreCopied { measures }
                };
                (source.node, copy::ms(estimate.took), event)
            }
            Action::Load { attempt, .. } => {
                (attempt.node, pace.load_ms, StepEvent::Loaded { measures })
            }
            Action::Activate { attempt, .. } => {
                (attempt.node, pace.activate_ms, StepEvent::Activated { measures })
            }
            Action::ClaimBack { source, .. } => {
                (source.node, pace.activate_ms, StepEvent::ClaimedBack { measures })
            }
            Action::Abandon(attempt) | Action::Release(attempt) => {
                let boot_id = self.state.nodes.get(&attempt.node)?.boot_id?;
                let proof = FenceProof::Released { node: attempt.node, boot_id };
                let reason = "released".into();
                (attempt.node, pace.release_ms, StepEvent::Released { proof, reason })
            }
            Action::AskGuest(runner) => (runner.node, pace.shutdown_ms, StepEvent::GuestEnded),
            Action::Cancel(runner) => (runner.node, pace.release_ms, StepEvent::Purged),
            Action::Purge(node) => (*node, pace.release_ms, StepEvent::Purged),
            Action::Plug { runner, .. } => {
                let has = Plugged::of(&vm.to_plug());
                let problems = vec![];
                (runner.node, pace.release_ms, StepEvent::Plugged { has, problems })
            }
            Action::MoveDisk { runner, disk, verb } => {
                let bytes = self.state.catalog.volumes.get(&disk.from).map_or(0, |it| it.bytes);
                let event = match verb {
                    crate::storage::disk_move::MoveVerb::Copy { .. } => {
                        StepEvent::DiskCopied { bytes }
                    }
                    _ => StepEvent::DiskSettled,
                };
                (runner.node, pace.release_ms, event)
            }
            Action::Checkpoint(runner) => {
                let path = vm.id.to_string().into();
                let epoch = runner.epoch;
                let bytes = 0;
                let file = StateFileRef { path, hash: [0; 32], epoch, bytes };
                (runner.node, pace.release_ms, StepEvent::Kept { file, bytes, measures })
            }
            Action::Revert { attempt, .. } => (attempt.node, pace.load_ms, StepEvent::BroughtBack),
            Action::Protect(runner) => (runner.node, pace.load_ms, StepEvent::Protected),
            Action::Wait { .. } | Action::Advance(_) => return None,
        })
    }

    fn estimate(&self, vm: &Vm) -> Estimate {
        copy::estimate(&self.state, self.timing, self.pace, vm, vm.spec.memory_mib << 20, None)
    }

    /// The time of the next reply or timer.
    fn next_moment(&self) -> Option<u64> {
        let answers = self.orders.values().filter_map(|order| Some(order.answer.as_ref()?.0));
        let tasks = self.state.active_tasks().map(|task| task.retry_at);
        let wanted = |vm: &&Vm| vm.task.is_none() && vm.desired == Desired::Running;
        let vms = self.state.vms.values().filter(wanted).map(|vm| vm.retry_at);
        let later = |at: &u64| *at > self.now && !is_due(*at, self.now);
        let pauses = tasks.chain(vms).filter(later);
        let silent = self.dead.iter().filter_map(|id| {
            let last_seen =
                self.observed.nodes.get(id).map_or(self.start, |report| report.received_at);
            let suspected = last_seen.max(self.start) + self.timing.suspect_after_ms + 1;
            if !self.state.nodes.get(id)?.is_online() {
                return None;
            }
            Some(suspected.max(self.now + 1))
        });
        let fenced = self.fenced_at().filter(|at| *at > self.now);
        let lost = self.state.index.fault_tolerant();
        let lost = lost.filter_map(|id| self.state.vms.get(&id)?.unprotected.as_ref());
        let standbys = lost.filter(|it| it.at >= self.start).map(|it| it.at + it.delay_ms());
        let standbys = standbys.filter(|at| *at > self.now);
        let luns = self.lun_moves.values().map(|it| it.ends_at);
        answers.chain(pauses).chain(silent).chain(fenced).chain(standbys).chain(luns).min()
    }
}

fn running(vm: &Vm) -> Option<VmReport> {
    let Place::Runner(runner) = &vm.place else { return None };
    Some(VmReport {
        vm: vm.id,
        epoch: runner.epoch,
        state: if vm.paused { VmState::Paused } else { VmState::Running },
        reason: String::new(),
        memory_loaded_bytes: 0,
        memory_total_bytes: 0,
        guest_agent: false,
        balloon: None,
        standby: None,
    })
}
