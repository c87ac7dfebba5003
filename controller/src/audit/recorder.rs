//! Commits audit entries in batches, one batch at a time. An entry that nobody waits for travels with the next
//! batch, so that it seldom costs a commit of its own.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use bellwether_core::access::audit::{AuditChange, KeyChange};
use bellwether_core::command::Change;
use bellwether_core::{Outcome, Rejection, version};
use bellwether_raft::ProposeError;
use bellwether_types::audit::Entry;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use super::refusals::Refusals;
use crate::base::controller::Controller;
use crate::base::error::{Error, not_started};

/// How long an entry that nobody waits for may stay in the queue.
const LINGER: Duration = Duration::from_millis(250);
/// How often to check whether the time window in which refusals are coalesced has ended.
const WINDOW_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const QUEUE_MAX: usize = 16_384;
/// The most queued items in one commit. An item can hold an audit entry and the reply stored for an idempotency key.
/// This many items fit into one Raft message, even at their maximum size.
const BATCH_MAX: usize = 128;
/// The most attempts to commit one batch. A batch names the entry that it follows, and is refused if the log ends
/// elsewhere. That happens when an earlier batch timed out but was still committed.
const ATTEMPTS_MAX: usize = 3;

/// The entries that wait for their commit.
#[derive(Default)]
pub struct Recorder {
    queue: Mutex<Queue>,
    urgent: Notify,
    /// Signals that an entry was queued for whose commit no caller waits.
    queued: Notify,
}

#[derive(Default)]
struct Queue {
    items: VecDeque<Item>,
    refusals: Refusals,
}

#[derive(Default)]
struct Item {
    entry: Option<Entry>,
    key: Option<KeyChange>,
    /// Receives the entry's sequence number, or the error if the commit may have failed.
    waiter: Option<oneshot::Sender<Result<u64, NotCommitted>>>,
}

/// Why an item is not known to be committed.
#[derive(Clone, Debug, thiserror::Error)]
enum NotCommitted {
    #[error("the controller is stopping")]
    Stopping,
    #[error("too many entries are waiting")]
    QueueFull,
    #[error(transparent)]
    Rejected(Rejection),
    #[error(transparent)]
    Proposal(ProposeError),
}

impl Recorder {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    async fn push_and_wait(&self, item: Item) -> Result<u64, Error> {
        let (waiter, committed) = oneshot::channel();
        self.queue().push(Item { waiter: Some(waiter), ..item });
        self.urgent.notify_one();
        let committed = committed.await.unwrap_or(Err(NotCommitted::Stopping));
        committed.map_err(|reason| not_started(format!("cannot write the audit log: {reason}")))
    }

    fn next_batch(&self) -> Option<Vec<Item>> {
        let items = &mut self.queue().items;
        if items.is_empty() {
            return None;
        }
        let count = items.len().min(BATCH_MAX);
        Some(items.drain(..count).collect())
    }
}

impl Queue {
    fn push(&mut self, item: Item) {
        if self.items.len() < QUEUE_MAX {
            self.items.push_back(item)
        } else {
            item.fail(NotCommitted::QueueFull)
        }
    }

    fn push_all(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            self.push(Item { entry: Some(entry), ..Item::default() });
        }
    }
}

impl Item {
    /// Handles an entry that could not be committed. As a last resort, the entry is written to this process's log
    /// output.
    fn fail(self, reason: NotCommitted) {
        if let Some(Entry { user, action, target, outcome, .. }) = self.entry {
            tracing::warn!(
                user,
                action,
                subject = target,
                outcome,
                reason = reason.to_string(),
                "cannot commit an audit entry"
            );
        }
        if let Some(waiter) = self.waiter {
            let _ = waiter.send(Err(reason));
        }
    }
}

/// Whether the cluster has an audit log. A cluster that still includes controllers of the first release has none.
pub fn is_kept(controller: &Controller) -> bool {
    controller.state().version >= version::ACCESS
}

/// Commits an audit entry, and returns its sequence number. If that fails, the returned error tells the API client
/// that the audited request was not started.
pub async fn commit(
    controller: &Controller,
    entry: Entry,
    key: Option<KeyChange>,
) -> Result<u64, Error> {
    controller
        .part::<Recorder>()
        .push_and_wait(Item { entry: Some(entry), key, waiter: None })
        .await
}

/// Queues an audit entry or a change to an idempotency key, without waiting for the commit.
pub fn defer(controller: &Controller, entry: Option<Entry>, key: Option<KeyChange>) {
    let recorder = controller.part::<Recorder>();
    recorder.queue().push(Item { entry, key, waiter: None });
    recorder.queued.notify_one();
}

/// Queues the audit entry of a refused request, or only counts it if it is a repeat or over the limit. Returns whether
/// the entry was queued.
pub fn refusal(controller: &Controller, entry: Entry) -> bool {
    if !is_kept(controller) {
        return false;
    }
    let mut queue = controller.part::<Recorder>().queue();
    let entries = Vec::from_iter(queue.refusals.note(entry));
    let is_queued = !entries.is_empty();
    queue.push_all(entries);
    controller.part::<Recorder>().queued.notify_one();
    is_queued
}

/// Commits the queued entries. With `with_counts`, it also commits entries for the refusals that have only been counted
/// so far.
pub async fn flush(controller: &Controller, with_counts: bool) -> Result<(), Error> {
    if with_counts {
        let mut queue = controller.part::<Recorder>().queue();
        let counted = queue.refusals.take_counted();
        queue.push_all(counted);
    }
    controller.part::<Recorder>().push_and_wait(Item::default()).await.map(drop)
}

pub(super) async fn run(controller: &Controller) -> Infallible {
    let recorder = &controller.part::<Recorder>();
    loop {
        let lingered = async {
            let _queued_or_due = timeout(WINDOW_CHECK_INTERVAL, recorder.queued.notified()).await;
            sleep(LINGER).await;
        };
        tokio::select! {
            () = recorder.urgent.notified() => {}
            () = lingered => {}
        }
        loop {
            {
                let mut queue = recorder.queue();
                let counted = queue.refusals.end_window(controller.clock.now_ms());
                queue.push_all(counted);
            }
            let Some(batch) = recorder.next_batch() else { break };
            let committed = propose(controller, &batch).await;
            answer(batch, committed);
        }
    }
}

/// Commits a batch, and returns the sequence number of the last entry before the batch.
async fn propose(controller: &Controller, batch: &[Item]) -> Result<u64, NotCommitted> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let after = controller.state().audit.log.head().0;
        let entries: Vec<_> = batch.iter().filter_map(|item| item.entry.clone()).collect();
        let keys: Vec<_> = batch.iter().filter_map(|item| item.key.clone()).collect();
        if entries.is_empty() && keys.is_empty() {
            return Ok(after);
        }
        match controller.propose(Change::Audit(AuditChange { after, entries, keys })).await {
            Ok(Outcome::Rejected(_)) if attempts < ATTEMPTS_MAX => {}
            Ok(Outcome::Rejected(rejection)) => return Err(NotCommitted::Rejected(rejection)),
            Ok(_) => return Ok(after),
            Err(error) => return Err(NotCommitted::Proposal(error)),
        }
    }
}

fn answer(batch: Vec<Item>, committed: Result<u64, NotCommitted>) {
    let mut seq = match committed {
        Ok(after) => after,
        Err(reason) => return batch.into_iter().for_each(|item| item.fail(reason.clone())),
    };
    for item in batch {
        seq += u64::from(item.entry.is_some());
        if let Some(waiter) = item.waiter {
            let _ = waiter.send(Ok(seq));
        }
    }
}
