//! The sagas: which step follows which, what each step does on the nodes, and how faults are handled.
//!
//! One state machine serves every kind of task. The VM's [`Place`](crate::state::Place) selects the path:
//!
//! ```text
//!            +------------------ retry ------------------------------+
//!            v                                                       |
//!   Choose --> Prepare --+-- place Stopped, or a proof exists --> Activate --> done
//!                        |                                          ^  |never ran: Abandon
//!                        +-- place Revoked --> TakeOver -- Held ----+  |may have run: Reap
//!                        |                        \-- Busy --> Abandon, then Choose
//!                        +-- place Sealed ---> Load ----------------+
//!                        |                         \-- fails, source alive --> ClaimBack --> failed
//!                        |                                         ^  (the VM resumes on the source)
//!                        +-- place Runner --> PreCopy --> Seal --> Resume --> done
//!                                             |           |          \-- another leader: Activate
//!                                             \-- fails --+--> Abandon --> failed (it never stopped)
//!
//!   save:      PreCopy --> Seal --> Release(source) --> done      stop:   Release --> done
//!   shutdown:  AskGuest --> AwaitGuest --> Release --> done              delete: Purge --> gone
//!   discard:   place Stopped at once; Purge --> done                plug:   Plug --> done
//!   checkpoint: PreCopy --> Checkpoint --> done (VM keeps running)  its deletion: Purge --> done
//!   disk move: CopyDisk --> SettleDisk --> next disk, or done (see `crate::storage::disk_move`)
//!   protect:   Prepare --> PreCopy --> Protect --> done (see `crate::standby`, also for the failover to a standby)
//!   revert to a checkpoint: place Sealed at once; Prepare --> BringBack --> Load --> Activate --> done
//! ```
//!
//! A failover begins in Choose with the place Revoked, and the state of the old runner's node decides what follows
//! ([`prove`]). The first matching line applies:
//!
//! ```text
//!   node rebooted, or operator confirms ----> Proven: place Stopped -----------> Choose
//!   node back, guest runs ------------------> Reinstated: place Runner --------> done
//!   node back, sealing or state unknown ----> wait for its next report
//!   node back, sealed ----------------------> Seal again: its answer is the file
//!        answered: place Sealed(file) --> ClaimBack --> done, with its memory
//!                                            \-- fails --> Choose: Prepare, Load elsewhere
//!        refused: as the next line
//!   node back, guest not yet resumed -------> Prepare, TakeOver elsewhere, once
//!   node back, VMM ended or absent ---------> Release: place Stopped ----------> Choose
//!   node unreachable, lease arbiter ---------> wait for `watchdog` or `power`, or for an operator
//!   node unreachable -----------------------> Prepare, TakeOver elsewhere
//!   any of these commands unanswered for 30 s -> Prepare, TakeOver elsewhere
//! ```
//!
//! A VMM that has sealed its guest stays sealed. Only a claim back resumes the guest, and the leader sends no claim
//! back to that VMM before `Sealed` is committed. So the reply to a second Seal is as valid as the first, however late
//! it comes, as long as the place is still `Revoked` with that VMM's epoch. Before any later runner starts, `Held` or
//! `Proven` changes the place, which invalidates the file. A crash at any point leaves the place Revoked (the Seal is
//! sent again) or Sealed (the claim back, or another node's Load, is sent again).
//!
//! `SealedFor` commits the seal and makes the destination the runner in one step, while the destination loads the file
//! ([ADR 0032](../../../docs/dev/adr/0032-seal-and-runner-in-one-commit.md)). The next step is `Resume`. Only the
//! leader that committed this step sends commands in it. Until that leader has sent one, the guest has not run since
//! the seal.
//!
//! A takeover whose claim names a sealed file sets the place to `Sealed`, if the lost runner sealed that file
//! (`HeldWithState`) or was about to resume from it (`HeldUnresumed`). A VMM erases that record from the claim before
//! it runs the guest.
//!
//! A takeover that finds a pause promise in the claim is committed only when the old guest has stopped
//! ([`crate::fencing::shut_out`]).
//!
//! State that was sent over the network is in no file, so the place never stays `Sealed` with it
//! ([`crate::saga::direct`]).
//!
//! A sealed VM that is waiting for a node is claimed back as soon as the node that sealed it is reachable again.
//!
//! PreCopy does not change who may run the VM. A seal after a broken pre-copy fails, and the guest keeps running.
//! A VM's rules can skip PreCopy; the seal then writes all memory.
//!
//! A task can be cancelled until its seal is ordered ([`crate::tasks::cancel`]). A migration then goes to Abandon, and
//! a save or a checkpoint to Cancel.
//!
//! Only these transitions commit a change of who may run the VM:
//!
//! - `Sealed`: from Runner or Revoked to Sealed.
//! - `SealedFor`, `Loaded`, `Held`, and `Prepared` with a proof: the attempt becomes the Runner.
//! - Entering the step ClaimBack: the source becomes the Runner.
//! - `Released` and `Proven`: to Stopped.
//! - `RunnerLost`: from Runner to Revoked.
//! - `Reinstated`: from Revoked to Runner.
//!
//! Three tasks also change the place when they begin: a failover (Runner to Revoked), a discard (Sealed to Stopped) and
//! the restore of a checkpoint (Stopped to Sealed, and back if it ends before a disk was written).
//!
//! No transition leads to a runner while another site may run the VM ([`State::barred`]). The task waits in Choose.
//!
//! A leader crash between two steps is harmless: each step's command is idempotent, and the next leader sends it
//! again. A late result carries an outdated `step_no` and is ignored.

pub mod answer;
pub mod choose;
pub mod direct;
mod proof_only;
pub mod seal;
pub mod steps;
mod suspended;
pub(crate) mod transition;
mod unresumed;

use std::cmp::Ordering;

use bellwether_types::{
    Arbiter, Epoch, FenceProof, NodeId, PreCopy, StateFileRef, TaskId, VmState,
};

use self::transition::is_due;
use self::unresumed::asks_claim_first;
use crate::fencing::power;
use crate::fencing::shut_out::is_freed_by_eviction;
use crate::fencing::watchdog::{self, ProofEstimate};
use crate::observe::{Observed, Seen};
use crate::placement::planner;
use crate::state::{Desired, Liveness, Node, Place, Runner, State, Vm};
use crate::storage::disk_move::{self, MoveVerb, Relocation};
use crate::tasks::actor::Actor;
use crate::tasks::task::{Attempt, Retry, Step, StepEvent, Task, TaskKind, Then};

pub use self::proof_only::proof_only_spec;
pub(crate) use self::proof_only::without_placement;
pub(crate) use self::suspended::is_stranded;
pub use self::unresumed::held_with;

/// How many nodes one task tries for a standby. The fault may lie with the primary, and each attempt copies all memory.
const STANDBY_NODES_MAX: usize = 3;

/// The next action of the executor of a task.
#[derive(Clone, PartialEq, Debug)]
pub enum Action {
    /// The result is known without any command to an agent.
    Advance(StepEvent),
    /// Do nothing until this time, or until an agent's report arrives.
    Wait {
        until: u64,
    },
    Prepare(Attempt),
    TakeOver(Attempt),
    /// The runner writes the guest's memory while the guest runs. In a migration, the destination prefetches that
    /// memory.
    PreCopy {
        source: Runner,
        load_at: Option<Attempt>,
    },
    /// The runner seals the VM. In a migration, the destination loads the state file while the seal is being committed.
    Seal {
        source: Runner,
        load_at: Option<Attempt>,
    },
    Load {
        attempt: Attempt,
        file: StateFileRef,
    },
    /// Release the source and start the attempt concurrently. The VM's locks ensure that the guest starts only after
    /// the source has released it.
    Activate {
        attempt: Attempt,
        release: Option<Runner>,
        /// The file that the guest resumes from; without one it boots.
        file: Option<StateFileRef>,
    },
    ClaimBack {
        source: Attempt,
        sealed: Epoch,
        file: StateFileRef,
    },
    /// Release an attempt's VMM, and ignore the reply.
    Abandon(Attempt),
    /// Release a runner; its agent's reply is the fence proof.
    Release(Attempt),
    AskGuest(Runner),
    Purge(NodeId),
    /// Take a checkpoint of the runner's VM while it keeps running.
    Checkpoint(Runner),
    /// End the runner's pre-copy or checkpoint, and remove its files.
    Cancel(Runner),
    /// The attempt's VMM takes the locks, and reverts the disks to the checkpoint that the given task took.
    Revert {
        attempt: Attempt,
        checkpoint: TaskId,
        file: StateFileRef,
    },
    /// Have the runner copy a disk, or tell the runner whether to switch to that copy or drop it.
    MoveDisk {
        runner: Runner,
        disk: Relocation,
        verb: MoveVerb,
    },
    /// Hotplug the runner's pending devices. If `ask` is false, only query which devices it has.
    Plug {
        runner: Runner,
        ask: bool,
    },
    /// Have the runner begin its syncs with the standby that has received its memory.
    Protect(Runner),
}

/// Decides what a task does next. Pure: the same state, reports and time give the same answer.
pub fn next_action(state: &State, observed: &Observed, task: &Task, now: u64) -> Action {
    let Some(vm) = state.vms.get(&task.vm) else {
        return Action::Wait { until: u64::MAX };
    };
    if let Some(lost) = lost_runner(state, vm) {
        return if state.awaits_runner(vm.id, lost) {
            suspended::await_runner(state, task, vm, lost)
        } else {
            Action::Advance(StepEvent::RunnerLost { node: lost.node })
        };
    }
    if !is_due(task.retry_at, now) {
        return Action::Wait { until: task.retry_at };
    }
    match &task.step {
        Step::Choose => choose(state, observed, task, vm, now),
        Step::Prepare(attempt) => on_living(state, *attempt, Action::Prepare(*attempt)),
        Step::TakeOver(attempt) => match vm.standby_awaited_until(state, now) {
            Some(until) => Action::Wait { until },
            None => on_living(state, *attempt, Action::TakeOver(*attempt)),
        },
        Step::PreCopy(load_at) => pre_copy(state, vm, *load_at),
        Step::Seal(load_at) => seal(vm, *load_at),
        Step::Load(attempt) => load(state, vm, *attempt),
        Step::Activate { attempt, from, file } => {
            Action::Activate { attempt: *attempt, release: from.clone(), file: file.clone() }
        }
        // The executor that commits `Resume` carries the step out without calling this function. So this call comes
        // from a different executor, such as a new leader's, which has to take the step over.
        Step::Resume { .. } => Action::Advance(StepEvent::Adopted),
        Step::Reap { attempt, .. } => Action::Release(*attempt),
        Step::ClaimBack { source, sealed, file, .. } => {
            Action::ClaimBack { source: *source, sealed: *sealed, file: file.clone() }
        }
        Step::Abandon { attempt, .. } => abandon(state, vm, *attempt),
        Step::AskGuest => ask_guest(observed, vm),
        Step::AwaitGuest { .. } => await_guest(observed, vm),
        Step::Release(runner) => release(state, observed, task, vm, runner),
        Step::Purge(node) => Action::Purge(*node),
        Step::CopyDisk | Step::SettleDisk { .. } => disk_move::next_action(state, observed, vm),
        Step::Plug { ask } => plug(vm, *ask),
        Step::Checkpoint => on_runner(vm, Action::Checkpoint),
        Step::Cancel(_) => on_runner(vm, Action::Cancel),
        Step::Protect(attempt) => on_living(state, *attempt, on_runner(vm, Action::Protect)),
        Step::BringBack(attempt) => revert_action(state, vm, *attempt),
    }
}

/// The VM's runner, if its node is unreachable or has rebooted. No step can rely on such a runner.
fn lost_runner<'a>(state: &State, vm: &'a Vm) -> Option<&'a Runner> {
    let runner = vm.place.runner()?;
    match state.nodes.get(&runner.node) {
        Some(node) if node.is_online() && node.boot_id == Some(runner.boot_id) => None,
        _ => Some(runner),
    }
}

/// Whether the executor can stop waiting for the reply to a step's command, because the node is lost or the task has
/// moved on. Waiting for the connection to break would only cost time. The task then finds out whether the command took
/// effect, as it does after any lost reply.
pub fn is_overtaken(state: &State, observed: &Observed, task: &Task, now: u64) -> bool {
    let Some(current) = state.tasks.get(&task.id) else { return true };
    match current.step_no.cmp(&task.step_no) {
        // The executor is ahead of the state, because the previous step is still being committed.
        Ordering::Less => false,
        Ordering::Greater => true,
        Ordering::Equal if is_stranded(state, current) => true,
        Ordering::Equal => matches!(
            next_action(state, observed, current, now),
            Action::Advance(StepEvent::RunnerLost { .. } | StepEvent::Failed { .. })
        ),
    }
}

/// Fails the attempt at once if its node is not online, because the command would only time out.
fn on_living(state: &State, attempt: Attempt, action: Action) -> Action {
    if state.nodes.get(&attempt.node).is_some_and(Node::is_online) {
        action
    } else {
        Action::Advance(StepEvent::Failed {
            error: format!("{} is no longer online", state.node_name(attempt.node)),
            retry: Retry::OtherNode,
        })
    }
}

fn choose(state: &State, observed: &Observed, task: &Task, vm: &Vm, now: u64) -> Action {
    if task.kind.only_removes() {
        return Action::Advance(match remover(state, task) {
            Some(node) => StepEvent::Chosen { node },
            None => StepEvent::NoNode { reason: "no node is online".into() },
        });
    }
    if let (Place::Revoked(old), None) = (&vm.place, &task.proof)
        && let Some(action) = prove(state, observed, task, vm, old, now)
    {
        return action;
    }
    match place(state, &planner::PlacementRequest::of(task, vm)) {
        StepEvent::NoNode { reason } if is_known(state, task, vm, &reason) => {
            Action::Wait { until: u64::MAX }
        }
        event => Action::Advance(event),
    }
}

/// Chooses the node that removes a VM's files. The node must reach the storage. After a failure, a different node is
/// chosen.
fn remover(state: &State, task: &Task) -> Option<NodeId> {
    let online = state.nodes.values().filter(|node| node.is_online());
    let doubts = |node: &&Node| (node.storage_refusal().is_some(), task.tried.contains(&node.id));
    online.min_by_key(doubts).map(|node| node.id)
}

/// Whether a task is waiting only for a node, so that the leader's next planning round can choose one.
pub(crate) fn needs_node(state: &State, observed: &Observed, task: &Task, vm: &Vm) -> bool {
    task.is_waiting()
        && lost_runner(state, vm).is_none()
        && !is_about_proof(state, observed, task, vm)
}

/// Whether the task must deal with the old runner first, so that choosing a node would be premature.
fn is_about_proof(state: &State, observed: &Observed, task: &Task, vm: &Vm) -> bool {
    match (&vm.place, &task.proof) {
        // The time passed to `prove` does not matter, so pass 0: `prove` returns `Some` both if the proof exists
        // already and if it must be waited for.
        (Place::Revoked(old), None) => prove(state, observed, task, vm, old, 0).is_some(),
        _ => false,
    }
}

/// Like [`next_action`], but leaves the choice of a node to the leader's planning rounds, which place all waiting tasks
/// together. Tasks that chose separately would all pick the same node. The planner is not called at all, because
/// thousands of tasks may be waiting, and each wakes up at every change.
pub fn own_action(state: &State, observed: &Observed, task: &Task, now: u64) -> Action {
    match state.vms.get(&task.vm) {
        Some(vm) if needs_node(state, observed, task, vm) => Action::Wait { until: u64::MAX },
        _ => next_action(state, observed, task, now),
    }
}

/// Whether this reason for waiting is already recorded, so that committing it again would only grow the log. False if
/// the node that sealed the VM is back, because an event must then be committed to trigger the claim back.
pub(crate) fn is_known(state: &State, task: &Task, vm: &Vm, reason: &str) -> bool {
    task.tried.is_empty()
        && vm.pending.as_deref() == Some(reason)
        && can_claim_back(state, task, vm).is_none()
}

/// The choice for a failover of a VM that has a standby. Its capacity is reserved already.
pub(crate) fn chosen_standby(state: &State, vm: &Vm) -> Option<StepEvent> {
    // Only in a forecast: a takeover writes the VM's claim, like any other start.
    if state.readiness.on_full_storage.contains_key(&vm.id) {
        return None;
    }
    let standby = vm.successor()?;
    if state.barred_in(vm, Some(TaskKind::Failover)).is_some() {
        return None;
    }
    Some(StepEvent::Chosen { node: standby.vmm.node })
}

fn place(state: &State, request: &planner::PlacementRequest<'_>) -> StepEvent {
    if let Some(event) = chosen_standby(state, request.vm) {
        return event;
    }
    match planner::choose(state, request) {
        Ok(choice) => StepEvent::Placed { node: choice.node, why: choice.to_string() },
        Err(none) => without_placement(state, request, &none),
    }
}

/// Looks for a fence proof that needs no lock, trying the cheapest proof first. If the guest's memory can still be
/// preserved, for example by reinstating the old runner, that takes precedence over getting a proof.
fn prove(
    state: &State,
    observed: &Observed,
    task: &Task,
    vm: &Vm,
    old: &Runner,
    now: u64,
) -> Option<Action> {
    if let Some(action) = suspended::hold(state, observed, task, vm, old) {
        return Some(action);
    }
    let leased = vm.arbiter() == Arbiter::Lease;
    let by_time = || {
        if !leased {
            return None;
        }
        Some(await_proof(state, observed, task, vm, old, now))
    };
    let Some(node) = state.nodes.get(&old.node) else { return by_time() };
    if let Some(new) = node.boot_id.filter(|boot| *boot != old.boot_id) {
        let proof = FenceProof::Rebooted { node: node.id, old: old.boot_id, new };
        return Some(Action::Advance(StepEvent::Proven(proof)));
    }
    match &node.liveness {
        Liveness::Fenced { proof } => Some(Action::Advance(StepEvent::Proven(proof.clone()))),
        // After a recovery, wait for the node's survey: its VMs may differ from what the recovered state says.
        Liveness::Online if state.recovery.unsurveyed.contains(&node.id) => {
            Some(Action::Wait { until: u64::MAX })
        }
        // The guest is blocked, because its node cannot reach the storage while other nodes can. Release the VM on this
        // node, and restart it elsewhere. On CephFS the VMM may be unable to exit, and an eviction frees its locks.
        Liveness::Online if node.has_lost_storage() => {
            let is_freed = !leased
                && observed.evictions.has_freed(state, node)
                && is_freed_by_eviction(observed, node.id, vm);
            if is_freed {
                return None;
            }
            Some(Action::Release(Attempt { node: old.node, epoch: old.epoch }))
        }
        Liveness::Online if asks_claim_first(state, observed, task, vm, old) => None,
        Liveness::Online => Some(ask_living(state, observed, task, vm, old)),
        Liveness::Unknown { .. } | Liveness::Joining => by_time(),
    }
}

/// Waits for a fence proof for a VM under the lease arbiter. Locks prove nothing for such a VM, so the proof must come
/// from a watchdog, a fence device or an operator.
fn await_proof(
    state: &State,
    observed: &Observed,
    task: &Task,
    vm: &Vm,
    old: &Runner,
    now: u64,
) -> Action {
    let name = state.node_name(old.node);
    let switch = observed.fence_devices.get(&old.node);
    let failure = power::failure(state, observed, old.node);
    let none = match (watchdog::watchdog(state, observed, old, now), switch) {
        (ProofEstimate::Proven(proof), _) => return Action::Advance(StepEvent::Proven(proof)),
        (_, Some(switch)) if failure.is_none() => {
            return soon(vm, u64::MAX, || {
                format!(
                    "fence device {} will power off {name} if it stays unreachable",
                    switch.device
                )
            });
        }
        (ProofEstimate::At(until), _) => {
            return soon(vm, until, || {
                format!("waiting until the watchdog of {name} has reset it")
            });
        }
        (ProofEstimate::Never(none), _) => none,
    };
    let by_power = switch
        .zip(failure)
        .map_or_else(String::new, |(switch, why)| format!("; {}: {why}", switch.device));
    let reason = format!(
        "{name} may still be running the VM, and no fence proof is available: {none}{by_power}. Once the host \
         is off, confirm that with `bell node confirm-down {name}`"
    );
    if is_known(state, task, vm, &reason) {
        Action::Wait { until: u64::MAX }
    } else {
        Action::Advance(StepEvent::NoNode { reason })
    }
}

/// Waits until an expected fence proof is due. First records the reason for the wait, unless the VM already shows one.
fn soon(vm: &Vm, until: u64, reason: impl FnOnce() -> String) -> Action {
    if vm.pending.is_some() {
        Action::Wait { until }
    } else {
        Action::Advance(StepEvent::NoNode { reason: reason() })
    }
}

/// The next action of a failover when the revoked runner's node is online again and has not rebooted.
fn ask_living(state: &State, observed: &Observed, task: &Task, vm: &Vm, old: &Runner) -> Action {
    // A node that has already refused to return the VM's sealed state is listed in `task.tried`. The guest's memory
    // cannot be preserved then, so do not ask that node again.
    let may_be_sealed = vm.desired == Desired::Running && !task.tried.contains(&old.node);
    match reported(observed, vm, old) {
        // A save is in progress. It will either complete, or fail and let the guest resume. Wait for the report that
        // shows which.
        Some(VmState::Saving) => return Action::Wait { until: u64::MAX },
        Some(VmState::Saved) if may_be_sealed => {
            return Action::Seal { source: old.clone(), load_at: None };
        }
        _ => {}
    }
    match observed.vm(vm.id, old.node, old.boot_id, old.epoch) {
        Seen::Alive if state.is_owned(vm.id) => Action::Advance(StepEvent::Reinstated),
        Seen::Alive | Seen::Waiting | Seen::Ended | Seen::Absent => {
            Action::Release(Attempt { node: old.node, epoch: old.epoch })
        }
        // The node has registered but has not reported this VM yet, so wait for its next report.
        Seen::Unsure | Seen::NoReport => Action::Wait { until: u64::MAX },
    }
}

/// The state of a runner's incarnation, if its node has reported it in that boot.
pub(crate) fn reported(observed: &Observed, vm: &Vm, runner: &Runner) -> Option<VmState> {
    let report = observed.nodes.get(&runner.node)?;
    let seen = observed.report(runner.node, vm.id, runner.epoch)?;
    if report.boot_id != runner.boot_id {
        return None;
    }
    Some(seen.state)
}

fn pre_copy(state: &State, vm: &Vm, load_at: Option<Attempt>) -> Action {
    match (seal(vm, load_at), load_at) {
        (Action::Seal { source, load_at: Some(attempt) }, Some(_)) => {
            on_living(state, attempt, Action::PreCopy { source, load_at })
        }
        (Action::Seal { source, load_at }, _) => Action::PreCopy { source, load_at },
        (no_runner, _) => no_runner,
    }
}

fn seal(vm: &Vm, load_at: Option<Attempt>) -> Action {
    match vm.place.runner() {
        Some(source) => Action::Seal { source: source.clone(), load_at },
        None => no_runner(),
    }
}

fn plug(vm: &Vm, ask: bool) -> Action {
    on_runner(vm, |runner| Action::Plug { runner, ask })
}

fn on_runner(vm: &Vm, action: impl FnOnce(Runner) -> Action) -> Action {
    vm.place.runner().map_or_else(no_runner, |runner| action(runner.clone()))
}

fn revert_action(state: &State, vm: &Vm, attempt: Attempt) -> Action {
    match (&vm.place, vm.coming_back()) {
        (Place::Sealed { file, .. }, Some(checkpoint)) => {
            let checkpoint = checkpoint.task;
            let file = file.clone();
            on_living(state, attempt, Action::Revert { attempt, checkpoint, file })
        }
        _ => Action::Advance(StepEvent::BroughtBack),
    }
}

fn no_runner() -> Action {
    Action::Advance(StepEvent::Failed {
        error: "the VM no longer has a runner".into(),
        retry: Retry::Never,
    })
}

fn load(state: &State, vm: &Vm, attempt: Attempt) -> Action {
    match &vm.place {
        Place::Sealed { file, .. } => {
            on_living(state, attempt, Action::Load { attempt, file: file.clone() })
        }
        _ => Action::Advance(StepEvent::Failed {
            error: "the VM no longer has a sealed state file".into(),
            retry: Retry::Never,
        }),
    }
}

/// Abandons an attempt. If the guest still runs at the source, `Abandon` also cancels the migration there, so it is
/// repeated until it is answered. If the VM has no runner and the attempt's node is lost, the task does not wait for
/// that node: the leftover VMM is released when the node returns.
fn abandon(state: &State, vm: &Vm, attempt: Attempt) -> Action {
    match vm.place {
        Place::Runner(_) => Action::Abandon(attempt),
        _ => on_living(state, attempt, Action::Abandon(attempt)),
    }
}

fn ask_guest(observed: &Observed, vm: &Vm) -> Action {
    match vm.place.runner() {
        // The runner's node was cut off, and sealed the VM. The guest cannot receive the shutdown request until it has
        // resumed.
        Some(runner) if reported(observed, vm, runner) == Some(VmState::Saved) => {
            Action::Advance(StepEvent::RunnerLost { node: runner.node })
        }
        Some(runner) => Action::AskGuest(runner.clone()),
        None => Action::Advance(StepEvent::GuestEnded),
    }
}

pub(crate) fn await_guest(observed: &Observed, vm: &Vm) -> Action {
    let Some(runner) = vm.place.runner() else {
        return Action::Advance(StepEvent::GuestEnded);
    };
    let received_at = observed.nodes.get(&runner.node).map_or(0, |report| report.received_at);
    match observed.vm(vm.id, runner.node, runner.boot_id, runner.epoch) {
        Seen::Ended => Action::Advance(StepEvent::GuestEnded),
        // The VMM is gone. Only a report newer than the request counts: an older one may predate the VMM.
        Seen::Absent if received_at > vm.changed_at => Action::Advance(StepEvent::GuestEnded),
        _ => Action::Wait { until: u64::MAX },
    }
}

/// The timeout event for a task that has waited at its step for `waited_ms` by this leader's clock; `None` to keep
/// waiting. The allowed time is `until - changed_at`. One leader wrote both timestamps, so the difference does not
/// depend on this leader's clock. A new leader allows the full time again.
pub fn timed_out(state: &State, task: &Task, waited_ms: u64) -> Option<StepEvent> {
    let vm = state.vms.get(&task.vm)?;
    match task.step {
        Step::AwaitGuest { until } if waited_ms >= until.saturating_sub(vm.changed_at) => {
            Some(StepEvent::TimedOut)
        }
        _ => None,
    }
}

/// Releases a runner. If the VM is sealed and the node is lost, no reply is needed, because the next runner takes the
/// locks.
fn release(state: &State, observed: &Observed, task: &Task, vm: &Vm, runner: &Runner) -> Action {
    let lost = state.nodes.get(&runner.node).is_none_or(|node| !node.is_online());
    // The VMM is sealed, although the task that ordered the seal has already ended. Nobody asked to stop the VM, so
    // start a failover instead of releasing the VMM. A failover resumes the sealed state, and so preserves the guest's
    // memory.
    let unwanted_seal = task.kind == TaskKind::Settle
        && vm.desired == Desired::Running
        && vm.place.runner() == Some(runner)
        && reported(observed, vm, runner) == Some(VmState::Saved);
    match &vm.place {
        Place::Sealed { .. } if lost => {
            Action::Advance(StepEvent::RunnerLost { node: runner.node })
        }
        _ if unwanted_seal => Action::Advance(StepEvent::RunnerLost { node: runner.node }),
        _ => Action::Release(Attempt { node: runner.node, epoch: runner.epoch }),
    }
}

/// The event for a step whose command has had no reply for too long; `None` to keep retrying.
pub fn given_up(state: &State, task: &Task, error: String) -> Option<StepEvent> {
    let vm = state.vms.get(&task.vm)?;
    match (&task.step, &vm.place) {
        // This leader has not told the destination to run, so the source can resume without fencing.
        (Step::Resume { .. }, _) => Some(StepEvent::Failed { error, retry: Retry::OtherNode }),
        (_, Place::Runner(runner)) if state.awaits_runner(vm.id, runner) => None,
        (Step::Choose, Place::Revoked(old)) if state.holds_failover(vm.id, old) => None,
        // Silence proves nothing, so try to take the VM's locks. That fails for as long as the old runner lives.
        (Step::Choose, Place::Revoked(old))
            if task.proof.is_none() && vm.arbiter() == Arbiter::Storage =>
        {
            let request = planner::PlacementRequest {
                leaving: Some(old.node),
                ..planner::PlacementRequest::of(task, vm)
            };
            Some(place(state, &request))
        }
        (
            Step::Prepare(_)
            | Step::TakeOver(_)
            | Step::Load(_)
            | Step::Purge(_)
            | Step::PreCopy(_)
            | Step::Protect(_)
            | Step::CopyDisk
            | Step::Cancel(_)
            | Step::BringBack(_),
            _,
        ) => Some(StepEvent::Failed { error, retry: Retry::OtherNode }),
        (Step::Activate { attempt, .. } | Step::Reap { attempt, .. }, _) => {
            Some(StepEvent::RunnerLost { node: attempt.node })
        }
        (Step::ClaimBack { source, .. }, _) => Some(StepEvent::RunnerLost { node: source.node }),
        (Step::Release(runner), _) => Some(StepEvent::RunnerLost { node: runner.node }),
        // Treat the runner as lost. The resulting failover reinstates it if the guest kept running, or recovers the
        // sealed state if the seal succeeded.
        (Step::Seal(_), Place::Runner(runner)) => Some(StepEvent::RunnerLost { node: runner.node }),
        (Step::AskGuest, _) => Some(StepEvent::TimedOut),
        // Keep retrying these steps, because their outcome must be known. For example, a hotplugged disk that the state
        // does not record would be missing from the VM's next VMM.
        (
            Step::Choose
            | Step::Seal(_)
            | Step::Abandon { .. }
            | Step::AwaitGuest { .. }
            | Step::Checkpoint
            | Step::SettleDisk { .. }
            | Step::Plug { .. },
            _,
        ) => None,
    }
}

/// The runner that sealed the VM, and the state file, if a claim back is possible. That requires that the VM was
/// running, and that this runner still holds the VM and may resume it.
pub(crate) fn can_claim_back(
    state: &State,
    task: &Task,
    vm: &Vm,
) -> Option<(Runner, StateFileRef)> {
    let (sealer, file) = live_sealer(state, vm)?;
    let was_running = matches!(task.kind, TaskKind::Migrate | TaskKind::Failover);
    let may_run = state.barred_in(vm, Some(task.kind)).is_none();
    if !was_running || !may_run {
        return None;
    }
    Some((sealer.clone(), file.clone()))
}

/// The runner that sealed the VM, and the state file, if that runner's node is online in the same boot.
pub(crate) fn live_sealer<'a>(state: &State, vm: &'a Vm) -> Option<(&'a Runner, &'a StateFileRef)> {
    let Place::Sealed { file, sealer: Some(sealer) } = &vm.place else {
        return None;
    };
    let node = state.nodes.get(&sealer.node)?;
    let alive = node.is_online() && node.boot_id == Some(sealer.boot_id);
    if !alive {
        return None;
    }
    Some((sealer, file))
}

/// Decides whether a task retries after an abandoned attempt. The cluster retries its own tasks indefinitely, whereas
/// an operator gets an error.
pub(crate) fn after_failure(task: &Task, vm: &Vm, retry: Retry) -> Then {
    let patient = task.by == Actor::Cluster;
    let named = task.wanted.is_some();
    let tries_another = retry == Retry::OtherNode && task.tried.len() < STANDBY_NODES_MAX;
    match vm.place {
        _ if task.kind == TaskKind::Protect && tries_another => Then::Retry,
        Place::Runner(_) => Then::Fail,
        Place::Revoked(_) => Then::Retry,
        Place::Sealed { .. } if task.kind == TaskKind::Migrate && retry != Retry::Never => {
            Then::Retry
        }
        _ if patient => Then::Retry,
        _ if named || retry == Retry::Never => Then::Fail,
        _ => Then::Retry,
    }
}

/// The first step of writing a running VM's state: `PreCopy`, unless the VM's rules disable pre-copy.
pub(crate) fn stop_for(vm: &Vm, kind: TaskKind, load_at: Option<Attempt>) -> Step {
    match vm.rules.pre_copy {
        PreCopy::Never if kind != TaskKind::Protect => stopped_for(kind, load_at),
        _ => Step::PreCopy(load_at),
    }
}

/// The step that pauses the guest: `Checkpoint` for a checkpoint, and `Seal` for any other task.
pub(crate) fn stopped_for(kind: TaskKind, load_at: Option<Attempt>) -> Step {
    match kind {
        TaskKind::Checkpoint => Step::Checkpoint,
        _ => Step::Seal(load_at),
    }
}
