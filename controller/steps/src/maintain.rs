//! Carries out a rolling maintenance: asks the core for the next action, does it, and commits the result.

use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::maintenance::rolling::{
    Action, Controllers, HostEvent, HostStep, MaintainChange, Maintenance, next_action,
};
use bellwether_core::members::leading::StepTimer;
use bellwether_types::{BootId, NodeId};

use crate::Leader;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after a forecast or a self-test that did not pass.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// The least time between two log lines that say why a step is waiting.
const LOG_INTERVAL_MS: u64 = 15_000;

/// The operations that a maintenance needs from a leader. An error means that the step must wait, and the call is
/// retried.
pub trait Hosts: Leader {
    /// Why a step must wait. Its text goes into the log of the task.
    type Error: std::error::Error;

    fn controllers(&self) -> Controllers;
    async fn check_capacity(&self, node: NodeId) -> Result<(), Self::Error>;
    async fn move_leadership(&self, to: u64) -> Result<(), Self::Error>;
    async fn run_command(&self, request: HostCommand<'_>) -> Result<CommandState, Self::Error>;
    async fn validate(&self, node: NodeId) -> Result<(), Self::Error>;
}

/// A request to run one command on a host during a rolling maintenance; see `HostCommands.RunCommand` in
/// `maintain.proto`.
#[derive(Clone, Copy)]
pub struct HostCommand<'a> {
    pub maintenance: &'a Maintenance,
    pub node: NodeId,
    pub boot_id: BootId,
    /// The command's name; `None` for the reboot command.
    pub name: Option<&'a str>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CommandState {
    Starting,
    Running,
    Succeeded,
    Failed {
        error: String,
        output: Vec<String>,
    },
    /// The command was interrupted by a signal or a reboot.
    Interrupted {
        error: String,
        output: Vec<String>,
    },
}

/// The status of a step after one action.
enum Progress {
    Ended(HostEvent),
    Waiting(String),
    /// The host command is still running. It has its own timeout, so the step's timer is reset.
    Running,
}

/// Carries out the steps of the current rolling maintenance. Runs until that maintenance is no longer under way, or the
/// leadership has ended.
pub async fn maintain(leader: &impl Hosts) {
    let (mut timer, mut task) = (StepTimer::default(), None);
    let mut logged = LoggedWait::default();
    while leader.still_leads() {
        let running = leader.state().running_maintenance().cloned();
        let Some(it) = running.filter(|it| *task.get_or_insert(it.task) == it.task) else { return };
        if leader.state().is_recovering() {
            return;
        }
        leader.count("maintain", it.step.as_str());
        timer.waited_ms(it.step_no, leader.now_ms());
        let event = match act(leader, &it).await {
            Progress::Ended(event) => Some(event),
            Progress::Running => {
                timer = StepTimer::default();
                None
            }
            Progress::Waiting(reason) => {
                let now = leader.now_ms();
                waiting(&it, reason, timer.waited_ms(it.step_no, now), now, &mut logged)
            }
        };
        let is_committed = match event {
            Some(event) => commit(leader, &it, event).await,
            None => false,
        };
        if !is_committed {
            leader.sleep(POLL_INTERVAL).await;
        }
    }
}

/// The reason for waiting that was logged last, and when.
#[derive(Default)]
struct LoggedWait {
    reason: String,
    at_ms: u64,
}

/// Returns the event to commit for a step that is waiting: a failure if the step has timed out, or a log line if the
/// reason for waiting has changed.
fn waiting(
    it: &Maintenance,
    reason: String,
    waited_ms: u64,
    now: u64,
    logged: &mut LoggedWait,
) -> Option<HostEvent> {
    if waited_ms >= it.timeout_ms() {
        let error = format!("timed out after {} s: {reason}", it.timeout_ms() / 1_000);
        return Some(HostEvent::Failed { error, output: Vec::new() });
    }
    let is_due = waited_ms.min(now.saturating_sub(logged.at_ms)) >= LOG_INTERVAL_MS;
    if !is_due || reason == logged.reason {
        return None;
    }
    *logged = LoggedWait { reason: reason.clone(), at_ms: now };
    Some(HostEvent::Waiting { reason })
}

async fn commit(leader: &impl Hosts, it: &Maintenance, event: HostEvent) -> bool {
    let change = MaintainChange::Advance { task: it.task, step_no: it.step_no, event };
    let proposed = leader.propose(Change::Maintain(change)).await;
    proposed.inspect_err(|error| tracing::warn!(%error, "cannot commit a maintenance step")).is_ok()
}

async fn act(leader: &impl Hosts, it: &Maintenance) -> Progress {
    let Some(node) = it.host() else { return Progress::Ended(HostEvent::Passed) };
    let controllers = leader.controllers();
    let action = next_action(&leader.state(), it, &controllers);
    let command = |boot_id, name| HostCommand { maintenance: it, node, boot_id, name };
    let checked = match &action {
        Action::Pass => Ok(()),
        Action::Wait(reason) => return Progress::Waiting(reason.clone()),
        Action::Fail(error) => {
            return Progress::Ended(HostEvent::Failed { error: error.clone(), output: Vec::new() });
        }
        Action::CheckCapacity => leader.check_capacity(node).await,
        Action::Validate => leader.validate(node).await,
        Action::MoveLeadership { to } => match leader.move_leadership(*to).await {
            // Keep waiting even on success: the next leader will see that this step is done.
            Ok(()) => return retry_later(leader, "the leadership has not moved yet".into()).await,
            Err(error) => Err(error),
        },
        Action::Run { command: name, boot_id } => {
            return run(leader, command(*boot_id, Some(name.as_str()))).await;
        }
        Action::Reboot { boot_id } => return run(leader, command(*boot_id, None)).await,
    };
    match checked {
        Ok(()) => Progress::Ended(HostEvent::Passed),
        Err(error) => retry_later(leader, error.to_string()).await,
    }
}

async fn retry_later(leader: &impl Hosts, reason: String) -> Progress {
    leader.sleep(RETRY_DELAY).await;
    Progress::Waiting(reason)
}

async fn run(leader: &impl Hosts, request: HostCommand<'_>) -> Progress {
    // Confirm the leadership first, because a deposed leader does not know whether the task was cancelled meanwhile.
    if !leader.confirm().await {
        return Progress::Waiting("the controllers have no quorum".into());
    }
    let it = request.maintenance;
    let is_current = |now: &Maintenance| (now.task, now.step_no) == (it.task, it.step_no);
    if !leader.state().running_maintenance().is_some_and(is_current) {
        return Progress::Running;
    }
    match (leader.run_command(request).await, it.step) {
        (Err(error), _) => Progress::Waiting(error.to_string()),
        (Ok(CommandState::Failed { error, output }), _)
        | (Ok(CommandState::Interrupted { error, output }), HostStep::Run) => {
            Progress::Ended(HostEvent::Failed { error, output })
        }
        (Ok(CommandState::Starting), _) => Progress::Waiting("the command has not started".into()),
        (Ok(CommandState::Running), HostStep::Run) => Progress::Running,
        (Ok(CommandState::Succeeded), HostStep::Run) => Progress::Ended(HostEvent::Passed),
        // Even an interrupted reboot command is no failure, because the host's shutdown may have killed it. The step
        // ends only when the host has booted again.
        (Ok(_), _) => Progress::Waiting("the host has not rebooted yet".into()),
    }
}
