//! The agent's protocol: one JSON request a line, and one reply.
//!
//! Each request first resynchronises with the agent (`guest-sync-delimited`), so an interrupted request, or a
//! migration in the middle of one, leaves no stale data.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::facts::clean;
use super::pipe::{Pipe, TooLong};

pub const ANSWER_MAX: Duration = Duration::from_secs(3);
pub const FILE_OPEN: &str = "guest-file-open";
/// The longest reply. It is enough for the list of an agent's commands, or for about 150 network interfaces.
const LINE_BYTES_MAX: usize = 64 * 1024;
/// The most bytes of earlier output that are skipped while waiting for the reply to `guest-sync-delimited`. This limits
/// the CPU time that a guest can waste by flooding the port.
const STALE_BYTES_MAX: usize = 256 * 1024;
/// Each skipped line counts as at least this many bytes against `STALE_BYTES_MAX`.
const STALE_LINE_BYTES_MIN: usize = 128;
const REFUSAL_BYTES_MAX: usize = 200;
/// The byte that resets the guest agent's parser. The agent also sends this byte before its reply to a synchronisation.
const SENTINEL: u8 = 0xff;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AgentError {
    #[error("no guest agent is running; install and start qemu-guest-agent in the guest")]
    Absent,
    #[error("the guest agent did not respond within {} s", .0.as_secs())]
    Silent(Duration),
    #[error("the guest agent is not reading its requests")]
    Deaf,
    #[error("the guest agent sent an invalid response")]
    Nonsense,
    #[error("the guest agent returned an error: {0}")]
    Refused(String),
    #[error("Windows holds writes for at most 10 s, so the freeze may have ended too early")]
    Lapsed,
    /// An urgent request has interrupted this one. Only background requests end this way.
    #[error("a more urgent request to the guest agent took its place")]
    Interrupted,
}

/// The connection to one guest agent. Its async methods are safe to cancel at any point.
pub struct Wire {
    pipe: Arc<Pipe>,
    /// The command whose reply has not been read, and when it was sent.
    unanswered: Option<(&'static str, Instant)>,
    /// The handle of the file that is open in the guest. It is recorded even if the reply to the open command arrived
    /// after the caller had given up.
    pub open_file: Option<i64>,
}

impl Wire {
    pub fn new(pipe: Arc<Pipe>) -> Self {
        Self { pipe, unanswered: None, open_file: None }
    }

    /// How much longer the guest agent may be busy with a command that its caller has abandoned. The agent executes one
    /// command at a time.
    pub fn busy_for(&self) -> Duration {
        self.unanswered.map_or(Duration::ZERO, |(_, at)| ANSWER_MAX.saturating_sub(at.elapsed()))
    }

    /// Resynchronises with the guest agent: sends a random ID, and skips all output until the agent echoes that ID.
    pub async fn sync(&mut self, longest: Duration) -> Result<(), AgentError> {
        if !self.pipe.is_open() {
            return Err(AgentError::Absent);
        }
        if self.unanswered.is_none() {
            self.pipe.discard();
        }
        // Agents parse the ID as a signed number.
        let id = uuid::Uuid::new_v4().as_u64_pair().0 >> 1;
        self.write(&[SENTINEL], "guest-sync-delimited", json!({ "id": id }))?;
        within(longest, self.skip_to(id)).await
    }

    async fn skip_to(&mut self, id: u64) -> Result<(), AgentError> {
        let mut skipped = 0;
        while skipped < STALE_BYTES_MAX {
            let (reply, bytes) = self.read().await;
            if reply.as_ref().is_ok_and(|reply| *reply == id) {
                self.unanswered = None;
                return Ok(());
            }
            self.note(&reply);
            skipped += bytes.max(STALE_LINE_BYTES_MIN);
            // Yield, so that a guest that floods the port cannot starve this thread's other work.
            tokio::task::yield_now().await;
        }
        Err(AgentError::Nonsense)
    }

    /// Sends a command and returns its result. Call [`Self::sync`] first.
    pub async fn execute(
        &mut self,
        command: &'static str,
        arguments: Value,
        longest: Duration,
    ) -> Result<Value, AgentError> {
        self.write(&[], command, arguments)?;
        self.unanswered = Some((command, Instant::now()));
        within(longest, async {
            let (reply, _) = self.read().await;
            self.note(&reply);
            reply
        })
        .await
    }

    /// Marks the pending command, if any, as answered by `reply`. If that command opened a file in the guest, records
    /// the file's handle.
    fn note(&mut self, reply: &Result<Value, AgentError>) {
        if let (Some((FILE_OPEN, _)), Ok(handle)) = (self.unanswered.take(), reply) {
            self.open_file = handle.as_i64();
        }
    }

    fn write(&self, prefix: &[u8], command: &str, arguments: Value) -> Result<(), AgentError> {
        let request = json!({ "execute": command, "arguments": arguments });
        if self.pipe.send(&[prefix, format!("{request}\n").as_bytes()].concat()) {
            Ok(())
        } else {
            Err(AgentError::Deaf)
        }
    }

    /// The next reply, and its size.
    async fn read(&self) -> (Result<Value, AgentError>, usize) {
        match self.pipe.line(LINE_BYTES_MAX).await {
            Ok(line) => (parse(&line), line.len()),
            Err(TooLong) => {
                self.pipe.discard();
                (Err(AgentError::Nonsense), LINE_BYTES_MAX)
            }
        }
    }
}

fn parse(line: &[u8]) -> Result<Value, AgentError> {
    let line = line.rsplit(|byte| *byte == SENTINEL).next().unwrap_or_default();
    let mut reply: Value = serde_json::from_slice(line).map_err(|_| AgentError::Nonsense)?;
    if let Some(error) = reply.get("error") {
        let why = error["desc"].as_str().unwrap_or("no reason given");
        return Err(AgentError::Refused(clean(why, REFUSAL_BYTES_MAX)));
    }
    reply.get_mut("return").map(Value::take).ok_or(AgentError::Nonsense)
}

async fn within<T>(
    longest: Duration,
    reply: impl Future<Output = Result<T, AgentError>>,
) -> Result<T, AgentError> {
    timeout(longest, reply).await.unwrap_or(Err(AgentError::Silent(longest)))
}
