//! Shares the connection to a guest agent. An operator's request interrupts a background request instead of waiting for
//! it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::{Mutex, Notify};

use super::facts::clean;
use super::pipe::Pipe;
use super::wire::{ANSWER_MAX, AgentError, Wire};

/// How long an urgent request waits for the guest agent to answer the synchronisation command that precedes each
/// request. A healthy agent answers within milliseconds.
const URGENT_SYNC_MAX: Duration = Duration::from_secs(1);
/// How long a background request waits for the guest agent to answer the synchronisation command. This is long, because
/// nobody waits for background requests, and a slow guest must not count as unresponsive.
const BACKGROUND_SYNC_MAX: Duration = Duration::from_secs(10);
/// How long to wait for a refusal. The agent answers a refused shutdown at once, and an accepted one not at all.
const REFUSAL_MAX: Duration = Duration::from_millis(300);
const NAME_BYTES_MAX: usize = 64;
const COMMANDS_MAX: usize = 256;

/// The version and commands that an agent reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentInfo {
    pub version: String,
    /// The names of the guest agent's enabled commands; at most 256.
    pub commands: Vec<String>,
}

pub struct GuestAgent {
    wire: Mutex<Wire>,
    /// Notified to make a running background request release the connection.
    urgent: Notify,
    answers: AtomicU64,
    runs_hooks: AtomicBool,
    /// Held while a file is open in the guest.
    pub files: Mutex<()>,
}

impl GuestAgent {
    pub fn new(pipe: Arc<Pipe>) -> Self {
        let wire = Mutex::new(Wire::new(pipe));
        Self {
            wire,
            urgent: Notify::new(),
            answers: 0.into(),
            runs_hooks: false.into(),
            files: Mutex::default(),
        }
    }

    /// How many times the agent has proved that it is alive, by echoing a random number.
    pub fn answers(&self) -> u64 {
        self.answers.load(Ordering::Relaxed)
    }

    /// Whether a freeze or a thaw is in progress. The guest agent answers nothing else until the guest's freeze or thaw
    /// scripts have ended, even if the caller has timed out.
    pub fn runs_hooks(&self) -> bool {
        self.runs_hooks.load(Ordering::Relaxed)
    }

    pub async fn info(&self) -> Result<AgentInfo, AgentError> {
        let info = self.call_urgently("guest-info", json!({}), ANSWER_MAX).await??;
        let text = |value: &Value| Some(clean(value.as_str()?, NAME_BYTES_MAX));
        let commands = info["supported_commands"].as_array().into_iter().flatten();
        let enabled = commands.filter(|command| command["enabled"] == true);
        Ok(AgentInfo {
            version: text(&info["version"]).ok_or(AgentError::Nonsense)?,
            commands: enabled.filter_map(|it| text(&it["name"])).take(COMMANDS_MAX).collect(),
        })
    }

    /// Asks the guest to shut down, with the mode `powerdown` or `reboot`. An agent that accepts the command does
    /// not answer.
    pub async fn shut_down(&self, mode: &str) -> Result<(), AgentError> {
        let mode = json!({ "mode": mode });
        match self.call_urgently("guest-shutdown", mode, REFUSAL_MAX).await? {
            Ok(_) | Err(AgentError::Silent(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Executes a freeze or a thaw, ahead of any background requests. The synchronisation command that precedes it
    /// still gets the long timeout of a background request.
    pub async fn call_with_hooks(
        &self,
        command: &'static str,
        longest: Duration,
    ) -> Result<Value, AgentError> {
        self.urgent.notify_waiters();
        let mut wire = self.wire.lock().await;
        self.sync(&mut wire, BACKGROUND_SYNC_MAX).await?;
        self.runs_hooks.store(true, Ordering::Relaxed);
        let reply = wire.execute(command, json!({}), longest).await;
        self.runs_hooks.store(matches!(reply, Err(AgentError::Silent(_))), Ordering::Relaxed);
        reply
    }

    /// Executes a command ahead of background requests. The outer error means that the command was not sent.
    async fn call_urgently(
        &self,
        command: &'static str,
        arguments: Value,
        longest: Duration,
    ) -> Result<Result<Value, AgentError>, AgentError> {
        self.urgent.notify_waiters();
        let mut wire = self.wire.lock().await;
        let sync_max = URGENT_SYNC_MAX + wire.busy_for();
        self.sync(&mut wire, sync_max).await?;
        Ok(wire.execute(command, arguments, longest).await)
    }

    /// Pings the guest agent with a synchronisation command. `guest-ping` is not used, because the agent writes each
    /// one to the guest's log.
    pub async fn ping(&self) -> Result<(), AgentError> {
        self.in_background(async |_| Ok(())).await
    }

    /// Executes a command in the background, where an urgent request may interrupt it. `arguments` is called only just
    /// before the command is sent to the guest agent.
    pub async fn call(
        &self,
        command: &'static str,
        arguments: impl FnOnce() -> Value,
    ) -> Result<Value, AgentError> {
        self.in_background(async move |wire| wire.execute(command, arguments(), ANSWER_MAX).await)
            .await
    }

    /// Closes the file that is open in the guest, if there is one. After a failure, the next call tries again.
    pub async fn close_file(&self) -> Result<(), AgentError> {
        self.in_background(async |wire| {
            let Some(handle) = wire.open_file else { return Ok(()) };
            match wire.execute("guest-file-close", json!({ "handle": handle }), ANSWER_MAX).await {
                outcome @ (Ok(_) | Err(AgentError::Refused(_))) => {
                    wire.open_file = None;
                    outcome.map(drop)
                }
                Err(error) => Err(error),
            }
        })
        .await
    }

    async fn in_background<T>(
        &self,
        work: impl AsyncFnOnce(&mut Wire) -> Result<T, AgentError>,
    ) -> Result<T, AgentError> {
        // Subscribe before taking the lock, so that an urgent request that queues behind this one is noticed too.
        let interrupted = self.urgent.notified();
        let mut wire = self.wire.lock().await;
        let work = async {
            self.sync(&mut wire, BACKGROUND_SYNC_MAX).await?;
            work(&mut wire).await
        };
        tokio::select! {
            biased;
            () = interrupted => Err(AgentError::Interrupted),
            outcome = work => outcome,
        }
    }

    async fn sync(&self, wire: &mut Wire, longest: Duration) -> Result<(), AgentError> {
        wire.sync(longest).await?;
        self.answers.fetch_add(1, Ordering::Relaxed);
        self.runs_hooks.store(false, Ordering::Relaxed);
        Ok(())
    }
}
