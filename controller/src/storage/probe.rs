//! Probes the shared storage between two nodes: the holder writes and locks a file, and the reader checks it. This
//! shows that the holder's writes and locks are visible to another node, and that both mount the same storage, not
//! copies of it.

use std::time::{Duration, Instant};

use bellwether_core::state::Node;
use bellwether_proto::v1;
use tonic::Request;
use uuid::Uuid;

use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};

/// The timeout of one call to an agent.
const RPC_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a released lock may still appear to be held.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why a probe did not succeed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Fault {
    /// The nodes mount different storage, or locks are not enforced between them.
    #[error("{0}")]
    Apart(String),
    /// The probe did not complete, which says nothing about the storage.
    #[error("{0}")]
    Unfinished(String),
}

/// The result of a successful probe, which tests that two nodes see the same storage and each other's locks.
pub struct ProbeReport {
    pub text: String,
    /// The offset from this controller's wall clock to that of the node that read the probe's file.
    pub wall_offset_ms: i128,
}

/// What the reading node saw of the probe file, and the offset of that node's clock from this controller's.
struct Seen {
    observation: v1::TrialSight,
    wall_offset_ms: i128,
}

struct Probe<'a> {
    controller: &'a Controller,
    holder: &'a Node,
    reader: &'a Node,
}

/// One node writes and locks a file. The other checks it while it is locked, and again after the release.
pub async fn run(
    controller: &Controller,
    storage: &str,
    holder: &Node,
    reader: &Node,
) -> Result<ProbeReport, Fault> {
    let (storage, id) = (storage.to_owned(), Uuid::new_v4().to_string());
    let request = v1::TrialRequest { storage, trial: id, remove: false };
    let probe = Probe { controller, holder, reader };
    let result = probe.hold_and_read(&request).await;
    // Remove the file whatever the result. If that fails too, a later probe cleans it up.
    let _swept_later = probe.look(holder, v1::TrialRequest { remove: true, ..request }).await;
    result
}

impl Probe<'_> {
    async fn hold_and_read(&self, request: &v1::TrialRequest) -> Result<ProbeReport, Fault> {
        let Self { holder, reader, .. } = self;
        let mut agent = self
            .controller
            .links
            .agent(holder)
            .map_err(|error| Fault::Unfinished(error.to_string()))?;
        let by = |node: &Node| {
            let name = node.name.clone();
            move |error: Error| Fault::Unfinished(format!("{name}: {}", error_text(&error)))
        };
        let asked = agent.hold_trial(request.clone());
        let mut held = within(asked).await.map_err(by(holder))?.into_inner();
        let first = within(held.message()).await.map_err(by(holder))?;
        let first =
            first.ok_or_else(|| Fault::Unfinished(format!("{}: no response", holder.name)))?;
        let seen = self.look(reader, request.clone()).await;
        judge_held(
            &holder.name,
            &reader.name,
            &first.word,
            seen.as_ref().map(|it| &it.observation),
        )?;
        let wall_offset_ms = seen.map_err(by(reader))?.wall_offset_ms;
        drop(held);
        let begun = Instant::now();
        while self.look(reader, request.clone()).await.map_err(by(reader))?.observation.locked {
            if begun.elapsed() > LOCK_RELEASE_TIMEOUT {
                let (holder, reader) = (&holder.name, &reader.name);
                let text = format!(
                    "{holder} released its lock, but {reader} still sees the file as locked"
                );
                return Err(Fault::Unfinished(text));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let freed_ms = begun.elapsed().as_millis();
        let text = format!(
            "{} wrote, flushed and locked a test file in {:.1} ms; {} read it, saw the lock, and \
             saw its release after {freed_ms} ms",
            holder.name,
            first.took_us as f64 / 1000.0,
            reader.name
        );
        Ok(ProbeReport { text, wall_offset_ms })
    }

    async fn look(&self, node: &Node, request: v1::TrialRequest) -> Result<Seen, Error> {
        let mut agent = self.controller.links.agent(node).map_err(Error::unavailable)?;
        let mut request = Request::new(request);
        request.set_timeout(RPC_TIMEOUT);
        let asked_us = self.controller.clock.now_us();
        let observation = agent.look_at_trial(request).await?.into_inner();
        let middle_us = asked_us.midpoint(self.controller.clock.now_us());
        let wall_offset_ms = i128::from(observation.wall_ms) - i128::from(middle_us / 1000);
        Ok(Seen { observation, wall_offset_ms })
    }
}

pub async fn within<T>(
    asked: impl Future<Output = Result<T, impl Into<Error>>>,
) -> Result<T, Error> {
    let late = |_| Error::timed_out(format!("no response within {} s", RPC_TIMEOUT.as_secs()));
    tokio::time::timeout(RPC_TIMEOUT, asked).await.map_err(late)?.map_err(Into::into)
}

fn error_text(error: &Error) -> String {
    match error.kind() {
        ErrorKind::Unsupported => {
            "the agent is too old to run the storage probe; upgrade the node".to_owned()
        }
        _ => error.message().to_owned(),
    }
}

/// Interprets what `reader` observed while `holder` had a locked file that contains `word`.
fn judge_held(
    holder: &str,
    reader: &str,
    word: &str,
    seen: Result<&v1::TrialSight, &Error>,
) -> Result<(), Fault> {
    let text = match seen {
        Err(error) if error.kind() == ErrorKind::NotFound => format!(
            "{reader} cannot see the file that {holder} wrote ({reader}: {}): the nodes use \
             different storage; mount the same shared storage on both",
            error_text(error)
        ),
        Err(error) => return Err(Fault::Unfinished(format!("{reader}: {}", error_text(error)))),
        Ok(observation) if observation.word != word => {
            format!("{reader} read different data from what {holder} wrote and flushed")
        }
        Ok(observation) if !observation.locked => format!(
            "{reader} acquired a lock that {holder} holds: this storage does not enforce locks \
             across hosts, so a VM could run twice (split brain)"
        ),
        Ok(_) => return Ok(()),
    };
    Err(Fault::Apart(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observation(word: &str, locked: bool) -> v1::TrialSight {
        v1::TrialSight { word: word.into(), locked, wall_ms: 0 }
    }

    #[test]
    fn storage_is_shared_only_if_the_reader_sees_the_content_and_the_lock() {
        fn judge(seen: Result<&v1::TrialSight, &Error>) -> Result<(), Fault> {
            judge_held("a", "b", "w", seen)
        }
        fn apart(seen: Result<&v1::TrialSight, &Error>) -> String {
            match judge(seen) {
                Err(Fault::Apart(text)) => text,
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(judge(Ok(&observation("w", true))), Ok(()));
        assert!(apart(Ok(&observation("w", false))).contains("a VM could run twice"));
        assert!(apart(Ok(&observation("v", true))).contains("different data"));
        let missing = Error::not_found("/s/claims/trial-x: No such file or directory");
        assert!(apart(Err(&missing)).contains("different storage"));
        let other = Error::refused("it is mounted with \"nolock\"");
        let unfinished = Err(Fault::Unfinished("b: it is mounted with \"nolock\"".into()));
        assert_eq!(judge(Err(&other)), unfinished, "that is no word on what they have");
    }
}
