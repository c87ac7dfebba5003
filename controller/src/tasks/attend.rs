//! Carries out a task while this controller leads, and records its end.

use std::sync::Arc;

use bellwether_core::tasks::task::Measures;
use bellwether_core::tasks::work::Operation;
use bellwether_proto::v1;
use futures::future::BoxFuture;
use prost::Message;

use super::{Begin, Reply, Running, Task};
use crate::base::error::Error;
use crate::base::leadership::while_leading;

const RESULT_BYTES_MAX: usize = 64 << 10;

pub(super) type Ended = Result<v1::TaskProgress, Error>;

impl Task {
    pub async fn ended(&self) -> Ended {
        let mut ended = self.ended.subscribe();
        let result = ended.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        result.unwrap_or_else(|| Err(Error::internal("the task has no result")))
    }

    /// Carries out `work` while this controller leads, and records its result. The task is registered as running at
    /// once, before the returned future is polled.
    pub fn run<'a>(self: &Arc<Self>, work: BoxFuture<'a, Ended>) -> BoxFuture<'a, Ended> {
        Running::of(&self.controller).add(self);
        let attended = Attended(Arc::clone(self));
        Box::pin(async move {
            let task = &attended.0;
            let attended =
                while_leading(&task.controller, async { Ok(task.carry_out(work).await) }).await;
            // If the leadership was lost, the next leader takes over the task.
            if let Ok(result) = &attended {
                let ended = async {
                    task.record_end(result).await;
                    Ok(())
                };
                let _else_ended_by_the_next_leader = while_leading(&task.controller, ended).await;
            }
            let result = attended.and_then(|result| result);
            task.ended.send_replace(Some(result.clone()));
            result
        })
    }

    /// Begins the task and runs `work` in the caller's own future, instead of spawning it.
    pub async fn run_inline<R: Reply>(
        self: &Arc<Self>,
        begin: Begin,
        work: impl Future<Output = Result<R, Error>> + Send,
    ) -> Result<R, Error> {
        let ended = self.run(Box::pin(async {
            self.begin(begin).await?;
            work.await.map(R::into_result)
        }));
        ended.await.map(R::from_message)
    }

    async fn carry_out(&self, work: BoxFuture<'_, Ended>) -> Ended {
        let reported = async {
            let (mut reports, mut work) = (self.progress.watch(), work);
            loop {
                tokio::select! {
                    result = &mut work => return result,
                    _ = reports.changed() => self.publish_progress(),
                }
            }
        };
        self.attend(reported, |value| Message::decode(value.as_slice()).ok()).await
    }

    fn publish_progress(&self) {
        let Some(id) = self.id() else { return };
        let report = self.progress.latest();
        let measures =
            [("disk_bytes".into(), report.bytes), ("disk_total_bytes".into(), report.total_bytes)];
        self.controller.note_progress(id, Measures::from(measures));
    }

    /// The failure of a copy of backups that had to leave out damaged ones.
    fn uncopied(&self, result: &v1::TaskProgress) -> Option<String> {
        let count = result.backup.as_ref()?.damaged.len();
        if count == 0 || self.read(|work| work.operation != Operation::CopyBackups) {
            return None;
        }
        Some(format!("damaged backups were not copied: {count}; see `bell backup list`"))
    }

    /// Why a task counts as failed although its work has returned a result.
    fn failure_in(&self, result: &v1::TaskProgress) -> Option<String> {
        if let Some(recovery) = &result.recovery
            && let Some(report) = &recovery.report
            && !report.error.is_empty()
        {
            return Some(report.error.clone());
        }
        if let Some(work) = &result.work
            && let Some(failed) = work.checks.iter().find(|check| check.verdict == "failed")
        {
            return Some(format!("check {} {}: {}", failed.check, failed.node, failed.text));
        }
        self.uncopied(result)
    }

    async fn record_end(&self, result: &Ended) {
        let outcome = match result {
            Ok(message) => match self.failure_in(message) {
                Some(failure) => Err(failure),
                None => Ok(()),
            },
            Err(error) => Err(error.message().to_owned()),
        };
        let stored = match result {
            Ok(message) => shortened(message.clone()),
            Err(error) => {
                v1::TaskProgress { error_code: error.kind().number(), ..Default::default() }
            }
        };
        self.end(outcome, stored.encode_to_vec()).await;
    }
}

/// Marks a task as being carried out. While this guard exists, the supervisor does not treat the task as orphaned.
struct Attended(Arc<Task>);

impl Drop for Attended {
    fn drop(&mut self) {
        let task = &self.0;
        Running::of(&task.controller).remove(task);
        if let Some(id) = task.id() {
            task.controller.forget_progress(id);
        }
        let interrupted = || Err(Error::aborted("the work was interrupted"));
        task.ended.send_modify(|ended| _ = ended.get_or_insert_with(interrupted));
    }
}

/// Shortens a task's result to fit into the replicated state, by halving its lists. Totals are kept, and a list of
/// damaged backup data never becomes empty.
fn shortened(mut message: v1::TaskProgress) -> v1::TaskProgress {
    while message.encoded_len() > RESULT_BYTES_MAX {
        let report = message.recovery.as_mut().and_then(|it| it.report.as_mut());
        let is_shorter = match (&mut message.backup, report) {
            (Some(it), _) => {
                halve(&mut it.backups) || halve(&mut it.damaged) || halve(&mut it.notes)
            }
            (_, Some(it)) => halve(&mut it.notes) || halve(&mut it.vms),
            _ => false,
        };
        if !is_shorter {
            break;
        }
    }
    message
}

fn halve<T>(items: &mut Vec<T>) -> bool {
    let before = items.len();
    items.truncate(before.div_ceil(2));
    items.len() < before
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_result_is_truncated_but_keeps_its_counts_and_some_damage_entries() {
        let backups = vec![v1::Backup { id: "x".repeat(500), ..Default::default() }; 1_000];
        let damaged = vec![v1::BackupDamage { id: "x".repeat(500), ..Default::default() }; 1_000];
        let all =
            v1::BackupProgress { backups, damaged, backup_count: 1_000, ..Default::default() };
        let stored = shortened(all.into_result());
        assert!(stored.encoded_len() <= RESULT_BYTES_MAX);
        let stored = v1::BackupProgress::from_message(stored);
        assert!(stored.backup_count == 1_000 && stored.damaged.len() > 100);
    }
}
