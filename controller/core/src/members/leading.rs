//! The leader's own timers: whether it has stalled, and how long it has waited for a reply. This module reads no clock:
//! the caller passes in the time, in milliseconds.

use bellwether_types::VmState;

use crate::observe::Observed;
use crate::saga;
use crate::saga::direct::Via;
use crate::state::State;
use crate::tasks::task::{Step, StepEvent, Task, TaskKind};

/// The minimum interval between two restarts of the nodes' timeouts after stalls of the leader.
const STALL_INTERVAL_MS_MIN: u64 = 10_000;
/// A longer gap between two iterations of the leader's loop counts as a stall.
const STALL_MS: u64 = 500;
/// How long a command to an online node may go unanswered. After that, a step that cannot have started a guest is tried
/// on another node. Any other step is handled as if the node were lost, and the VM's locks decide which node may run
/// it.
const REPLY_TIMEOUT_MS: u64 = 30_000;
/// The same for a standby's takeover. It blocks while the storage recovers from the host's loss, and giving up costs the
/// guest its memory.
const STANDBY_REPLY_TIMEOUT_MS: u64 = 300_000;
/// The time allowed per MiB for loading a state file, which assumes 100 MiB/s. A storage with half that speed still
/// succeeds, because the command is sent a second time before the task times out.
const READ_MS_PER_MIB: u64 = 10;
/// In a migration over the network, the final transfer of memory may take this many times as long as predicted.
const TRANSFER_MARGIN: u64 = 4;

/// Tracks since when this leader has been able to receive reports.
///
/// A stalled leader receives nothing, which is not the nodes' fault, so their timeouts restart. They do not restart
/// twice in quick succession: otherwise a leader that is always slow would never detect a lost node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StallDetector {
    since: u64,
    last_round: u64,
    excused_at: u64,
}

impl StallDetector {
    pub fn new(since: u64) -> Self {
        Self { since, last_round: since, excused_at: 0 }
    }

    /// The earliest time from which a node's silence is counted.
    pub fn since(&self) -> u64 {
        self.since
    }

    /// Call once per iteration of the leader's loop. A long gap since the last call is a stall, which restarts the
    /// nodes' timeouts unless another stall did so recently. Returns the length of the stall if it has restarted them.
    pub fn round(&mut self, now: u64) -> Option<u64> {
        let stood_still = now.saturating_sub(self.last_round);
        self.last_round = now;
        let excused =
            stood_still > STALL_MS && now.saturating_sub(self.excused_at) > STALL_INTERVAL_MS_MIN;
        if !excused {
            return None;
        }
        self.since = now;
        self.excused_at = now;
        Some(stood_still)
    }
}

/// How long a task has waited in a step, or for the reply to its command. It is kept in the leader's memory, so a new
/// leader starts from zero.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StepTimer {
    /// The step number, and when the wait in that step began.
    noted: Option<(u32, u64)>,
}

impl StepTimer {
    /// Records that a task's command got no reply. Once the timeout has passed, returns the event with which the task
    /// gives up its step. A `Seal` command never times out while the agent reports it as in progress.
    pub fn unanswered(
        &mut self,
        state: &State,
        observed: &Observed,
        task: &Task,
        error: String,
        now: u64,
    ) -> Option<StepEvent> {
        if is_sealing(state, observed, task) {
            *self = Self::default();
            return None;
        }
        let timeout_ms = match (&task.step, state.vms.get(&task.vm)) {
            (Step::TakeOver(attempt), Some(vm)) if vm.is_standby(*attempt) => {
                STANDBY_REPLY_TIMEOUT_MS
            }
            _ => REPLY_TIMEOUT_MS,
        };
        if self.waited_ms(task.step_no, now) <= timeout_ms {
            return None;
        }
        saga::given_up(state, task, error)
    }

    /// Returns how long this step has waited. The first call for a step starts its timer.
    pub fn waited_ms(&mut self, step_no: u32, now: u64) -> u64 {
        let (_, since) = *self.noted.insert(match self.noted {
            Some((step, since)) if step == step_no => (step, since),
            _ => (step_no, now),
        });
        now.saturating_sub(since)
    }
}

/// The extra time allowed for loading a state file, because a host without userfaultfd reads all memory before it
/// replies. This allowance is omitted if the paused guest could resume on its source node instead.
///
/// Over the network, the load also waits for the final transfer of memory, so time is allowed for that too. The VMM
/// itself aborts a transfer that stalls.
pub fn reading_ms(state: &State, task: &Task) -> u64 {
    let mut transfer_ms = 0;
    if task.via == Via::Network
        && let Some(forecast_us) = task.measures.get("predicted_outage_us")
    {
        transfer_ms = (forecast_us / 1000).saturating_mul(TRANSFER_MARGIN);
    }
    let mut load_ms = 0;
    if matches!(task.step, Step::Load(_))
        && let Some(vm) = state.vms.get(&task.vm)
        && saga::can_claim_back(state, task, vm).is_none()
    {
        load_ms = vm.spec.memory_mib.saturating_mul(READ_MS_PER_MIB);
    }
    load_ms.max(transfer_ms)
}

/// Whether a running guest may be paused until this task's next step, or have its I/O held back. Such tasks are few.
pub fn may_hold_up_guest(state: &State, task: &Task) -> bool {
    let has_standby = state.vms.get(&task.vm).is_some_and(|vm| vm.standby.is_some());
    let continues_guest = matches!(
        task.step,
        Step::Seal(_)
            | Step::Load(_)
            | Step::Resume { .. }
            | Step::ClaimBack { .. }
            | Step::Activate { file: Some(_), .. }
    );
    match task.kind {
        TaskKind::Migrate | TaskKind::MoveDisk => true,
        TaskKind::Failover => has_standby || continues_guest,
        _ => false,
    }
}

/// Whether the agent's last report shows that the runner is still writing the state file that the task waits for.
fn is_sealing(state: &State, observed: &Observed, task: &Task) -> bool {
    if !matches!(task.step, Step::Seal(_)) {
        return false;
    }
    let Some(vm) = state.vms.get(&task.vm) else { return false };
    let Some(runner) = vm.place.runner() else { return false };
    saga::reported(observed, vm, runner) == Some(VmState::Saving)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handover_holds_up_its_guest_and_a_restart_does_not() {
        let mut model = crate::tests::model::Model::new(1);
        let vm = model.create("web");
        model.begin(vm, TaskKind::Start);
        let start = model.state.active_tasks().next().unwrap();
        let holds_up =
            |kind, step| may_hold_up_guest(&model.state, &Task { kind, step, ..start.clone() });
        assert!(!holds_up(TaskKind::Start, Step::Choose));
        assert!(!holds_up(TaskKind::Failover, Step::Choose));
        assert!(holds_up(TaskKind::Failover, Step::Seal(None)));
        assert!(holds_up(TaskKind::MoveDisk, Step::SettleDisk { switch: true }));
    }

    #[test]
    fn a_leader_stall_restarts_the_timeouts_but_not_twice_in_a_row() {
        let mut stall_detector = StallDetector::new(20_000);
        assert_eq!(stall_detector.round(20_100), None);
        assert_eq!(stall_detector.round(21_000), Some(900));
        assert_eq!(stall_detector.since(), 21_000);
        assert_eq!(stall_detector.round(22_000), None);
        assert_eq!(stall_detector.since(), 21_000);
        assert_eq!(stall_detector.round(32_000), Some(10_000));
    }
}
