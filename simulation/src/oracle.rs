//! The invariants that are checked at every event. The message of each violation begins with the number of its
//! invariant.
//!
//! The oracle sees everything at once: each log entry when it is first applied by any controller, every VMM, every
//! write that the storage accepted, and every guarantee that an agent gave. It trusts no component's own account.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_claim::record;
use bellwether_core::command::Change;
use bellwether_core::dr::DrChange;
use bellwether_core::fencing::watchdog::Promise;
use bellwether_core::recovery::RecoveryChange;
use bellwether_core::{Attempt, Desired, Outcome, Place, State, Step, StepEvent, Task, Vm};
use bellwether_types::{BootId, Epoch, FenceProof, NodeId, VmId};

use crate::kernel::{HostId, Kernel, MS, Nanos, ProcId, SECOND};
use crate::linear::{Checked, Linearizability};
use crate::raft::Applied;
use crate::storage::{DiskRecord, Storage};
use crate::wire::{claim_path, disk_of, disk_path};

/// The maximum age of the pulse that justifies a handover. A node considers a pulse valid for 15 s, by its own clock.
/// The other 7 s allow for the node's polling interval of a second, and for the 5 s that the storage may take to
/// answer.
const SIGN_MAX: Nanos = 22 * SECOND;

/// The maximum time that a write can be in flight: `net_ms` in the time-based fence proofs.
pub const NET_MAX: Nanos = 500 * MS;

/// The true state of one VMM.
#[derive(Clone, Debug)]
pub struct Fact {
    pub vm: VmId,
    pub node: NodeId,
    pub boot: BootId,
    pub epoch: Epoch,
    /// The epoch that the VMM was created for. The VMM's directory is named after it.
    pub home: Epoch,
    /// Whether the VM uses the lease arbiter.
    pub leased: bool,
    /// Whether the vCPU gate is open: nothing pauses the guest, so it runs whenever the VMM's process does.
    pub open: bool,
    /// Whether a write is in flight.
    pub busy: bool,
    /// Whether the guest is paused by the administrator, and for no other reason.
    pub paused: bool,
}

/// The entry committed at one index.
struct Committed {
    term: u64,
    change: Option<Change>,
    outcome: Outcome,
}

/// The checker of the invariants; see the module documentation.
pub struct Oracle {
    kernel: Kernel,
    storage: Storage,
    violation: Option<String>,
    committed: BTreeMap<u64, Committed>,
    /// The state after the last entry that any controller has applied.
    reference: State,
    pub vmms: BTreeMap<ProcId, Fact>,
    /// Every runner that the committed state has ever allowed to run a VM.
    allowed: BTreeSet<(VmId, NodeId, Epoch)>,
    began: BTreeMap<VmId, Epoch>,
    acknowledged: BTreeMap<VmId, u64>,
    resumed: BTreeMap<[u8; 32], Epoch>,
    released: BTreeMap<(NodeId, BootId, VmId), Epoch>,
    /// The epochs that a fence proof or a seal has declared ended.
    gone: BTreeMap<(VmId, Epoch), Nanos>,
    terms: BTreeMap<(NodeId, BootId), u64>,
    /// The epochs whose sealed memory was durably handed over.
    handed_over: BTreeSet<(VmId, Epoch)>,
    /// Each start of a guest: the time, the VM, the node, and whether it kept its memory.
    pub begun: Vec<(u64, VmId, NodeId, bool)>,
    /// The time of each term's first log entry.
    leaders: BTreeMap<u64, Nanos>,
    /// The linearizability checker for the API's replies.
    pub order: Linearizability,
    /// Whether a recovery has lost part of the log. Linearizability is no longer checked then.
    is_recovered: bool,
}

impl Oracle {
    pub fn new(kernel: &Kernel, storage: &Storage) -> Self {
        Self {
            kernel: kernel.clone(),
            storage: storage.clone(),
            violation: None,
            committed: BTreeMap::new(),
            reference: State::default(),
            vmms: BTreeMap::new(),
            allowed: BTreeSet::new(),
            began: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            resumed: BTreeMap::new(),
            released: BTreeMap::new(),
            gone: BTreeMap::new(),
            terms: BTreeMap::new(),
            handed_over: BTreeSet::new(),
            begun: Vec::new(),
            leaders: BTreeMap::new(),
            order: Linearizability::default(),
            is_recovered: false,
        }
    }

    /// The first violation found.
    pub fn violation(&self) -> Option<&str> {
        self.violation.as_deref()
    }

    pub fn reference(&self) -> &State {
        &self.reference
    }

    pub fn fail(&mut self, text: impl Into<String>) {
        self.violation.get_or_insert(text.into());
    }

    fn check(&mut self, holds: bool, text: impl FnOnce() -> String) {
        if !holds {
            self.fail(text());
        }
    }

    fn name(&self, vm: VmId) -> String {
        self.reference.vms.get(&vm).map_or_else(|| vm.to_string(), |vm| vm.spec.name.clone())
    }

    /// The file that a VM would boot from now.
    fn disk(&self, vm: VmId) -> String {
        self.reference.vms.get(&vm).map_or_else(|| disk_path(vm), disk_of)
    }

    /// Checks that when a commit switches a VM to a new disk file, that file has every acknowledged record.
    fn check_moved_disks(&mut self, after: &State) {
        for vm in after.vms.values().filter(|vm| vm.profile.disk_move.is_some()) {
            let top = self.storage.server(|server| server.top_of(&disk_of(vm)));
            let (name, kept) = (&vm.spec.name, self.acknowledged.get(&vm.id).copied().unwrap_or(0));
            self.check(top >= kept, || {
                format!("2: the moved disk of {name} ends at {top}, but {kept} was acknowledged")
            });
        }
    }

    // --- the log ---

    /// Continues checking from the state that a recovery has produced.
    pub fn recovered(&mut self, state: State) {
        (self.reference, self.is_recovered) = (state, true);
        self.committed.clear();
    }

    /// Allows a runner that was chosen by the old controllers, which a recovery has since replaced. An agent obeys
    /// those controllers until it learns of the recovery.
    pub fn allow(&mut self, vm: VmId, runner: &bellwether_core::Runner) {
        self.allowed.insert((vm, runner.node, runner.epoch));
    }

    /// Checks that a recovery keeps every running guest, and never records a state from which a second copy could
    /// start.
    fn check_verdict(&mut self, verdict: &bellwether_core::recovery::ReconstructedVm) {
        let runs = |(process, fact): (&ProcId, &Fact)| {
            let is_it = fact.vm == verdict.vm && fact.open && self.kernel.lives(*process);
            (is_it && self.writes(verdict.vm, *process)).then_some(fact.epoch)
        };
        let Some(epoch) = self.vmms.iter().filter_map(runs).max() else { return };
        let is_kept =
            matches!(&verdict.place, Place::Runner(it) | Place::Revoked(it) if it.epoch >= epoch);
        let name = self.name(verdict.vm);
        self.check(is_kept, || format!("4: {name} runs under epoch {epoch}, but {verdict:?}"));
    }

    /// Checks an entry that a controller has applied. Returns whether no controller had applied it before.
    pub fn applied(&mut self, it: &Applied<'_>) -> bool {
        let change = it.entry.command.as_ref().map(|command| &command.change);
        if let Some(known) = self.committed.get(&it.index) {
            let same = known.term == it.entry.term
                && known.change.as_ref() == change
                && known.outcome == *it.outcome;
            self.check(same, || {
                format!("2: controller {} applied another entry at {}", it.controller, it.index)
            });
            return false;
        }
        if let Outcome::Rejected(rejection) = it.outcome {
            self.check(self.reference == *it.after, || {
                format!("2: a command was refused ({rejection}) and had an effect: {change:?}")
            });
        }
        if let Err(broken) = it.after.invariants() {
            self.fail(format!("1: {broken}"));
        }
        if let Err(broken) = crate::access::check(&self.reference, it.after) {
            self.fail(format!("2: {broken}"));
        }
        if let Err(broken) = crate::availability::check(&self.reference, change, it.after) {
            self.fail(format!("4: {broken}"));
        }
        if let Some(Change::Recovery(RecoveryChange::Adopt(found))) = change {
            let is_adopted =
                found.volumes.keys().all(|path| it.after.catalog.volumes.contains_key(path));
            self.check(is_adopted, || format!("2: a recovery has left out a volume of {found:?}"));
        }
        match change {
            Some(Change::Recovery(RecoveryChange::Settle(verdict))) => {
                if *it.outcome == Outcome::Done {
                    self.check_verdict(verdict);
                }
            }
            _ => self.check_places(it),
        }
        self.check_step(it);
        self.check_power(it);
        self.check_moved_disks(it.after);
        self.leaders.entry(it.entry.term).or_insert(self.kernel.now());
        let committed =
            Committed { term: it.entry.term, change: change.cloned(), outcome: it.outcome.clone() };
        self.committed.insert(it.index, committed);
        let entered = self.order.entered(it.index, it.entry.by);
        self.in_order(entered);
        if let Some(command) = &it.entry.command {
            self.reference.apply((**command).clone());
            let allowed = self.reference.vms.values().filter_map(|vm| {
                vm.place.runner().map(|runner| (vm.id, runner.node, runner.epoch))
            });
            self.allowed.extend(allowed);
            self.remember(it);
        }
        true
    }

    /// Records each VM's state as of this entry, to check later reads.
    fn remember(&mut self, it: &Applied<'_>) {
        let known: Vec<VmId> = self.order.known().chain(it.after.vms.keys().copied()).collect();
        for id in known {
            self.order.changed(it.index, id, it.after.vms.get(&id));
        }
    }

    /// Records a violation if the result of a linearizability check is an error. Errors are ignored once a recovery has
    /// lost part of the log.
    pub fn in_order(&mut self, checked: Checked) {
        if let (Err(what), false) = (checked, self.is_recovered) {
            self.fail(format!("2: {what}"));
        }
    }

    /// Checks that an acknowledged command is in the log, with the outcome that the API reported.
    pub fn check_acknowledged(&mut self, index: u64, outcome: &Outcome) {
        let kept = self.committed.get(&index).is_some_and(|known| known.outcome == *outcome);
        self.check(kept || self.is_recovered, || {
            format!(
                "2: the API reported {outcome:?} for entry {index}, which does not match the log"
            )
        });
    }

    fn check_places(&mut self, it: &Applied<'_>) {
        let event = match it.entry.command.as_ref().map(|command| &command.change) {
            Some(Change::Advance { event, .. }) => Some(event),
            _ => None,
        };
        let (mut problems, mut gone) = (Vec::new(), Vec::new());
        for (id, before) in &self.reference.vms {
            let Some(after) = it.after.vms.get(id) else {
                if !matches!(before.place, Place::Stopped | Place::Sealed { .. }) {
                    problems.push(format!("4: {} was deleted while it ran", before.spec.name));
                }
                continue;
            };
            let command = it.entry.command.as_ref().map(|command| &command.change);
            // A VM that returns from another site can arrive with its saved memory. No saga step makes that change of
            // place, so it is not checked here.
            let arrives = before.place == Place::Stopped
                && matches!(command, Some(Change::Dr(DrChange::Install { .. })));
            if before.place == after.place || arrives {
                continue;
            }
            let task = before.task.and_then(|id| self.reference.tasks.get(&id));
            if let Err(problem) = step(before, after, task, event) {
                problems.push(format!("4: place of {}: {problem}", before.spec.name));
            }
            if let Some(lost) = self.forgotten(before, after, event) {
                problems.push(lost);
            }
            if let Place::Sealed { file, .. } = &after.place
                && self.storage.server(|server| server.is_unsynced(&file.path))
            {
                problems.push(format!(
                    "2: {} is sealed in a file that is on no disk",
                    before.spec.name
                ));
            }
            if let Some(epoch) = must_be_gone(before, after) {
                gone.push(((*id, epoch), self.kernel.now()));
                problems.extend(self.runner_of(*id, epoch).map(|process| {
                    format!(
                        "4: {} left epoch {epoch} on {event:?}, but {} still runs it",
                        before.spec.name,
                        self.kernel.name_of(process)
                    )
                }));
            }
        }
        problems.into_iter().for_each(|problem| self.fail(problem));
        self.gone.extend(gone);
    }

    /// Checks that a task advances only on the outcome of its current step. Also checks that a start counts as failed
    /// only if the agent reported that the guest never ran.
    fn check_step(&mut self, it: &Applied<'_>) {
        let command = it.entry.command.as_ref().map(|command| &command.change);
        let Some(Change::Advance { task: id, step_no, event }) = command else { return };
        if *it.outcome != Outcome::Done {
            return;
        }
        let Some(task) = self.reference.tasks.get(id) else { return };
        let (now_at, vm) = (task.step_no, task.vm);
        let started = match (&task.step, event) {
            (Step::Activate { attempt, .. }, StepEvent::Failed { .. }) => Some(*attempt),
            (Step::ClaimBack { source, .. }, StepEvent::Failed { .. }) => Some(*source),
            _ => None,
        };
        self.check(now_at == *step_no, || {
            format!("5: {event:?} of step {step_no} advanced task {id}, which was at {now_at}")
        });
        let never_ran = started.is_none_or(|Attempt { node, epoch }| {
            let floors = self.released.iter().filter(|((by, _, of), _)| (*by, *of) == (node, vm));
            floors.into_iter().any(|(_, floor)| *floor >= epoch)
        });
        self.check(never_ran, || {
            format!("1: task {id} assumes that the guest never ran, but no agent has reported that")
        });
    }

    /// Checks a fence device's proof that a boot of a host has ended.
    fn check_power(&mut self, it: &Applied<'_>) {
        let command = it.entry.command.as_ref().map(|command| &command.change);
        let Some(Change::SwitchedOff { node, boot_id, device }) = command else { return };
        let host = self.kernel.host(HostId(node.0));
        let is_on = host.is_some_and(|host| host.up && host.boot_id == *boot_id);
        self.check(!is_on || *it.outcome != Outcome::Done, || {
            format!("4: {device} proves that node {node} is off, but its host is running")
        });
    }

    /// Finds a VMM that can run the guest under this epoch and write its disks, now or when it resumes. Under the lease
    /// arbiter, a VMM counts even if it holds no lock.
    fn runner_of(&self, vm: VmId, epoch: Epoch) -> Option<ProcId> {
        let runs = |(process, fact): (&ProcId, &Fact)| {
            let is_it = fact.vm == vm && fact.epoch == epoch && fact.open;
            let may = fact.leased || self.writes(vm, *process);
            (is_it && self.kernel.lives(*process) && may).then_some(*process)
        };
        self.vmms.iter().find_map(runs)
    }

    fn writes(&self, vm: VmId, process: ProcId) -> bool {
        self.storage.server(|server| server.holds(process, &self.disk(vm)))
    }

    /// Detects a failover that boots a VM from its disks although the old runner handed its memory over. The new runner
    /// should have found the handover in the claim.
    fn forgotten(&self, before: &Vm, after: &Vm, event: Option<&StepEvent>) -> Option<String> {
        let (Place::Revoked(old), Place::Runner(_)) = (&before.place, &after.place) else {
            return None;
        };
        let taken = matches!(event, Some(StepEvent::Held | StepEvent::HeldWithState { .. }));
        let kept = self.handed_over.contains(&(before.id, old.epoch));
        (taken && kept && before.desired == Desired::Running).then(|| {
            let name = &before.spec.name;
            format!("2: {name} was handed over by epoch {} and boots", old.epoch)
        })
    }

    // --- VMMs ---

    /// Checks that a node prepares a VMM only under an epoch that it has not released.
    pub fn prepared(&mut self, fact: &Fact) {
        let released = self.released.get(&(fact.node, fact.boot, fact.vm)).copied();
        let fresh = released.is_none_or(|released| fact.epoch > released);
        let text = format!(
            "1: node {} prepares {} under epoch {}, which it has permanently released",
            fact.node,
            self.name(fact.vm),
            fact.epoch
        );
        self.check(fresh, || text);
    }

    /// Checks the start of a guest under an epoch. `counter` is the simulated guest's memory: the number of the last
    /// disk record that it wrote. `file` is the hash of the state file, if the guest resumes from one.
    pub fn started(&mut self, process: ProcId, file: Option<[u8; 32]>, counter: u64) {
        let Some(fact) = self.vmms.get(&process).cloned() else { return };
        let (vm, epoch) = (fact.vm, fact.epoch);
        let name = self.name(vm);
        self.prepared(&fact);
        let allowed = self.allowed.contains(&(vm, fact.node, epoch));
        self.check(allowed, || {
            format!(
                "3: {name} starts on node {} under epoch {epoch} without authorisation",
                fact.node
            )
        });
        let began = self.began.get(&vm).copied().unwrap_or(Epoch(0));
        // A VMM that boots a guest may hang on the storage until the server revokes its locks, and a newer epoch may
        // start meanwhile. The old guest then still starts. That is allowed, because its writes fail. The check in
        // `Self::instruction` allows such a guest to execute, too.
        let is_expelled =
            !fact.leased && self.storage.server(|server| server.was_expelled(process));
        if epoch < began && file.is_none() && is_expelled {
            return;
        }
        self.check(epoch >= began, || {
            format!("1: {name} begins under epoch {epoch} after epoch {began} has begun")
        });
        self.began.insert(vm, epoch.max(began));
        self.begun.push((self.kernel.now(), vm, fact.node, file.is_some()));
        self.check_claim(vm, epoch);
        let top = self.storage.server(|server| server.top_of(&self.disk(vm)));
        let kept = self.acknowledged.get(&vm).copied().unwrap_or(0);
        self.check(top >= kept, || {
            format!("2: the disk of {name} ends at {top}, but {kept} was acknowledged")
        });
        if let Some(hash) = file {
            self.check(counter == top, || {
                format!("3: {name} resumes at {counter}, but its disk has advanced to {top}")
            });
            if let Some(by) = self.resumed.insert(hash, epoch) {
                self.fail(format!(
                    "3: {name} resumes a state file under {epoch} that {by} resumed"
                ));
            }
        }
        // The lease may have expired while the VMM waited for its locks. In that case the guest stays paused.
        if self.vmms.get(&process).is_some_and(|fact| fact.open) {
            self.instruction(process);
        }
    }

    /// Notes a handover that a runner has durably recorded in the claim.
    pub fn handed_over(&mut self, vm: VmId, epoch: Epoch) {
        self.handed_over.insert((vm, epoch));
    }

    /// Checks, when a guest starts, that the claim no longer records a handover. The guest changes its disks from now
    /// on, so the handed-over state file must not be resumed.
    fn check_claim(&mut self, vm: VmId, epoch: Epoch) {
        let path = claim_path(vm);
        let claim = self.storage.server(|server| server.claims.get(&path).cloned());
        let left = claim.as_deref().and_then(record::current).and_then(|(slot, _)| slot.handover);
        if let Some(left) = left {
            let (name, of) = (self.name(vm), left.epoch);
            self.fail(format!(
                "3: {name} begins under epoch {epoch}, and its claim still hands epoch {of} over"
            ));
        }
    }

    /// Checks that the guest is allowed to execute now.
    pub fn instruction(&mut self, process: ProcId) {
        let Some(fact) = self.vmms.get(&process) else { return };
        let vm = fact.vm;
        let (writes, expelled) = self.storage.server(|server| {
            (server.holds(process, &claim_path(vm)), server.was_expelled(process))
        });
        // After the server has revoked a VMM's locks, its guest may run for a moment. That is harmless, because its
        // writes fail.
        if expelled && !fact.leased {
            return;
        }
        let is_gone = self.gone.contains_key(&(vm, fact.epoch));
        // A guest that is shut out may run until the time in its pause promise. The leader must wait for that time.
        let is_shut_out = |process| self.storage.server(|server| server.is_shut_out(process));
        if is_shut_out(process) && !is_gone {
            return;
        }
        let others: Vec<String> = self
            .vmms
            .iter()
            .filter(|(other, it)| **other != process && it.vm == vm && it.open)
            .filter(|(other, _)| self.kernel.lives(**other) && !self.kernel.is_standing(**other))
            .filter(|(other, _)| !self.storage.server(|server| server.was_expelled(**other)))
            .filter(|(other, _)| !is_shut_out(**other))
            .map(|(other, it)| format!("{} under epoch {}", self.kernel.name_of(*other), it.epoch))
            .collect();
        let name = self.name(vm);
        let us = format!("{} under epoch {}", self.kernel.name_of(process), fact.epoch);
        self.check(!is_gone, || format!("4: {us} executes although it was proven fenced"));
        self.check(others.is_empty(), || format!("1: {name} runs twice: {us}, and {others:?}"));
        self.check(writes || expelled, || format!("1: {name} runs without its claim: {us}"));
    }

    /// Checks a write that the storage accepted.
    pub fn written(&mut self, vm: VmId, record: DiskRecord, top: u64) {
        let name = self.name(vm);
        let began = self.began.get(&vm).copied().unwrap_or(Epoch(0));
        self.check(record.epoch >= began, || {
            format!("1: epoch {} writes to {name} after epoch {began} began", record.epoch)
        });
        let gone = self.gone.get(&(vm, record.epoch));
        let sent_before = gone.is_none_or(|since| self.kernel.now() <= since + NET_MAX);
        self.check(sent_before, || {
            format!("4: epoch {} writes to {name} although it was proven fenced", record.epoch)
        });
        self.check(record.number == top + 1, || {
            format!("3: {name} writes record {} after record {top}", record.number)
        });
    }

    /// Records that the guest's flush was acknowledged.
    pub fn acknowledged(&mut self, vm: VmId, number: u64) {
        let top = self.storage.server(|server| server.top_of(&self.disk(vm)));
        let name = self.name(vm);
        self.check(top >= number, || {
            format!("2: {name}: {number} acknowledged, disk ends at {top}")
        });
        self.acknowledged.insert(vm, number);
    }

    // --- agents ---

    /// Checks a node's decision to hand over its VMs. `contact` is when the node last reached a controller. `rose` is
    /// when the highest pulse in the other nodes' heartbeats last increased.
    pub fn verdict(&mut self, node: NodeId, contact: Nanos, rose: Option<Nanos>) {
        let now = self.kernel.now();
        let is_sign = rose.is_some_and(|rose| rose > contact && now - rose <= SIGN_MAX);
        self.check(is_sign, || {
            format!("4: node {node} hands its VMs over without evidence of a live quorum")
        });
    }

    /// Called when a node is granted a lease. `promise` is the agent's report about its watchdog. If the watchdog is
    /// disarmed, the committed state must not say that it is armed, or a later leader would rely on it. The opposite
    /// mismatch is safe, because it only delays failover.
    pub fn granted(&mut self, node: NodeId, boot: BootId, promise: &Promise) {
        let known = self.reference.nodes.get(&node).and_then(|node| node.watchdog.as_ref());
        let counted =
            known.filter(|known| known.boot_id == boot).map(|known| known.promise.is_ok());
        self.check(promise.is_ok() || counted != Some(true), || {
            format!(
                "4: node {node} got a grant on {promise:?}, and the state counts on its watchdog"
            )
        });
    }

    /// Checks that no VM depends on the node's lease when the fencer pets the watchdog without a recent lease renewal.
    pub fn petted_without_grant(&mut self, node: NodeId, boot: BootId) {
        let runs = self.vmms.iter().find(|(process, fact)| {
            (fact.node, fact.boot) == (node, boot)
                && fact.leased
                && (fact.open || fact.busy)
                && self.kernel.lives(**process)
        });
        if let Some((process, _)) = runs {
            let text = format!(
                "6: the watchdog of node {node} is petted without a fresh grant while {} runs",
                self.kernel.name_of(*process)
            );
            self.fail(text);
        }
    }

    /// Records an agent's guarantee that nothing at or below `epoch` runs on its node, or ever will in this boot.
    pub fn promised(&mut self, node: NodeId, boot: BootId, vm: VmId, epoch: Epoch) {
        let floor = self.released.entry((node, boot, vm)).or_default();
        *floor = (*floor).max(epoch);
        let floor = *floor;
        let lives = self.vmms.iter().find(|(process, fact)| {
            (fact.node, fact.boot, fact.vm) == (node, boot, vm)
                && fact.epoch <= floor
                && self.kernel.lives(**process)
        });
        if let Some((_, fact)) = lives {
            let text = format!(
                "4: node {node} reports {} as released up to epoch {floor}, but epoch {} is alive",
                self.name(vm),
                fact.epoch
            );
            self.fail(text);
        }
    }

    /// Records that an agent has accepted a leader of this term.
    pub fn record_term(&mut self, node: NodeId, boot: BootId, term: u64) {
        let highest = self.terms.entry((node, boot)).or_default();
        *highest = term.max(*highest);
    }

    /// Checks a command that an agent executes. `term` is the command's term, and `kept` is the term that the agent
    /// would know after a restart.
    pub fn obeyed(&mut self, node: NodeId, boot: BootId, term: u64, kept: u64, what: &str) {
        let highest = self.terms.get(&(node, boot)).copied().unwrap_or(0);
        self.record_term(node, boot, term);
        self.check(term >= highest, || {
            format!(
                "1: node {node} executes {what} of term {term} after it has seen term {highest}"
            )
        });
        self.check(kept >= term, || {
            format!("1: node {node} accepts term {term}, but would accept an older one after an agent restart")
        });
    }

    /// Called when the leader of `term` answers a message that an agent sent at time `sent`. Fails if a later term had
    /// already begun at that time.
    pub fn counted(&mut self, node: NodeId, term: u64, sent: Nanos) {
        let newer = self.leaders.range(term + 1..).find(|(_, since)| **since < sent);
        if let Some((newer, _)) = newer {
            let text = format!(
                "6: a leader of term {term} counts what node {node} sent when term {newer} had begun"
            );
            self.fail(text);
        }
    }
}

/// Checks a change of a VM's `place` against the state diagram at [`Place`].
fn step(
    before: &Vm,
    after: &Vm,
    task: Option<&Task>,
    event: Option<&StepEvent>,
) -> Result<(), String> {
    use Place::{Revoked, Runner, Sealed, Stopped};
    let fail = |text: &str| Err(format!("{text} on {event:?}"));
    match (&before.place, &after.place) {
        (Stopped, Runner(_)) | (Sealed { .. }, Sealed { .. }) => Ok(()),
        (Runner(old), Sealed { file, .. }) => match event {
            Some(StepEvent::Sealed { .. } | StepEvent::SealedFor { .. })
                if file.epoch == old.epoch =>
            {
                Ok(())
            }
            Some(StepEvent::Failed { .. }) if file.epoch < old.epoch => Ok(()),
            _ => fail("sealed without a seal"),
        },
        // A direct change of runner has two causes. `SealedFor` commits a migration's seal together with the
        // destination's new epoch. `Failed` undoes that commit.
        (Runner(old), Runner(new)) if new.epoch > old.epoch => match event {
            Some(StepEvent::SealedFor { .. } | StepEvent::Failed { .. }) => Ok(()),
            _ => fail("migrated without a seal"),
        },
        (Runner(old), Revoked(new)) if old == new => Ok(()),
        // A migration over the network failed before the destination ran the guest, so the VM fails over from the
        // source.
        (Runner(_), Revoked(new)) => match (task.map(|task| &task.step), event) {
            (
                Some(
                    Step::Resume { from, file, .. }
                    | Step::Activate { from: Some(from), file: Some(file), .. },
                ),
                Some(StepEvent::Failed { .. }),
            ) if from == new && file.is_direct() => Ok(()),
            _ => fail("another runner is revoked"),
        },
        (Runner(_), Stopped) => match event {
            Some(StepEvent::Released { .. } | StepEvent::Failed { .. }) => Ok(()),
            _ => fail("stopped without a proof"),
        },
        (Sealed { file, .. }, Runner(new)) if new.epoch > file.epoch => Ok(()),
        // An operator has discarded the saved memory. No step of a task does that.
        (Sealed { .. }, Stopped) if event.is_none() => Ok(()),
        // Only one task may discard saved memory: a failover that holds the locks, but cannot load a state file that
        // the lost runner never resumed.
        (Sealed { .. }, Stopped) => match (task.and_then(|task| task.proof.as_ref()), event) {
            (Some(FenceProof::Storage { .. }), Some(StepEvent::Failed { .. })) => Ok(()),
            _ => fail("its memory is discarded"),
        },
        (Revoked(_), _) => step_of_revoked(before, after, event),
        (from, to) => fail(&format!("{from:?} -> {to:?}")),
    }
}

/// Checks a transition of a VM whose runner is lost.
fn step_of_revoked(before: &Vm, after: &Vm, event: Option<&StepEvent>) -> Result<(), String> {
    use Place::{Revoked, Runner, Sealed, Stopped};
    let fail = |text: &str| Err(format!("{text} on {event:?}"));
    let proven = matches!(
        event,
        Some(
            StepEvent::Proven(_)
                | StepEvent::Released { .. }
                | StepEvent::Held
                | StepEvent::GuestEnded
                | StepEvent::HeldWithState { .. }
                | StepEvent::HeldUnresumed { .. }
        )
    );

    match (&before.place, &after.place) {
        (Revoked(old), Runner(new)) if old == new => match event {
            Some(StepEvent::Reinstated) => Ok(()),
            _ => fail("reinstated"),
        },
        // A lost runner turns out to have sealed its VM, so the state file must have that runner's epoch. (If the VM
        // resumes on that node instead, the next `(Revoked, Runner)` arm checks it.)
        (Revoked(old), Sealed { file, .. }) => match event {
            Some(StepEvent::Sealed { .. } | StepEvent::HeldWithState { .. })
                if file.epoch == old.epoch =>
            {
                Ok(())
            }
            // The lost runner never resumed this file, so the file has an older epoch. When a guest later resumes from
            // it, the oracle checks that no other guest has run since the seal.
            Some(StepEvent::HeldUnresumed { .. }) if file.epoch < old.epoch => Ok(()),
            _ => fail("sealed without its runner's seal"),
        },
        (Revoked(old), Runner(new)) if matches!(event, Some(StepEvent::Sealed { .. })) => {
            if new.node == old.node && new.boot_id == old.boot_id && new.epoch > old.epoch {
                Ok(())
            } else {
                fail("reclaimed by another node")
            }
        }
        (Revoked(_), Runner(new)) => match &after.last_proof {
            Some(FenceProof::Storage { holder, epoch })
                if proven && (*holder, *epoch) == (new.node, new.epoch) =>
            {
                Ok(())
            }
            _ => fail("started elsewhere without a proof"),
        },
        (Revoked(_), Stopped) if proven => Ok(()),
        (from, to) => fail(&format!("{from:?} -> {to:?}")),
    }
}

/// The epoch that must no longer run after the VM has changed from `before` to `after`.
fn must_be_gone(before: &Vm, after: &Vm) -> Option<Epoch> {
    let by_word = matches!(after.last_proof, Some(FenceProof::Operator { .. }));
    match (&before.place, &after.place) {
        (Place::Revoked(old), Place::Runner(new)) if old == new => None,
        (Place::Revoked(old), Place::Runner(_) | Place::Stopped) if !by_word => Some(old.epoch),
        (Place::Runner(old) | Place::Revoked(old), Place::Sealed { .. })
        | (Place::Runner(old), Place::Stopped) => Some(old.epoch),
        (Place::Runner(old), Place::Runner(new) | Place::Revoked(new)) if old != new => {
            Some(old.epoch)
        }
        _ => None,
    }
}
