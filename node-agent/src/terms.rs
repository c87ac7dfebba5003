//! The highest leader term that this node has seen, in commands for any VM or in renewals. A leader with a lower
//! term is deposed, and its commands are refused however late they arrive.
//!
//! A term is persisted before anything is done under it, so that a later agent refuses the same commands.

use std::sync::Arc;

use bellwether_agent_core::Terms as Known;
use bellwether_types::ClusterId;
use parking_lot::{Mutex, MutexGuard};

use crate::recovery::notice::Notice;
use crate::runtime_dir::{RuntimeDir, RuntimeError};

/// The highest Raft term that this node has seen from its cluster's leaders, and the last cluster recovery that it
/// knows of.
#[derive(Debug)]
pub struct Terms {
    runtime: Arc<RuntimeDir>,
    cluster: ClusterId,
    known: Mutex<Known>,
    recovery: Mutex<Notice>,
}

impl Terms {
    /// Starts from the term that an earlier agent persisted.
    pub fn open(runtime: Arc<RuntimeDir>, cluster: ClusterId) -> Result<Self, RuntimeError> {
        let saved = runtime.term(cluster)?;
        let known = Mutex::new(Known::new(saved));
        Ok(Self { runtime, cluster, known, recovery: Mutex::default() })
    }

    /// Records a term, and returns the highest one once that is durable. If the write fails, the term still applies for
    /// as long as this agent lives, and the next call writes it again.
    pub fn record_term(&self, term: u64) -> Result<u64, RuntimeError> {
        let mut known = self.known.lock();
        if let Some(highest) = known.record_term(term) {
            self.runtime.save_term(self.cluster, highest)?;
            known.note(highest);
        }
        Ok(known.highest())
    }

    /// The last recovery of the cluster that this node knows of.
    pub(crate) fn recovery(&self) -> MutexGuard<'_, Notice> {
        self.recovery.lock()
    }

    /// The term of the last recovery. A leader of a lower term is one of the controllers that the recovery replaced.
    pub(crate) fn recovery_term(&self) -> u64 {
        self.recovery().term
    }

    /// Records a recovery from a lost quorum. Returns false if its term is not higher than that of the last known
    /// recovery.
    pub(crate) fn record_recovery(&self, notice: &Notice) -> bool {
        let mut known = self.recovery();
        let is_new = notice.term > known.term;
        if is_new {
            known.clone_from(notice);
        }
        is_new
    }

    /// The highest term seen.
    pub fn highest(&self) -> u64 {
        self.known.lock().highest()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(number: u128) -> ClusterId {
        ClusterId::from_uuid(uuid::Uuid::from_u128(number))
    }

    #[test]
    fn terms_only_grow_and_outlive_the_agent() {
        let dir = tempfile::tempdir().unwrap();
        let open = |number| {
            let runtime = Arc::new(RuntimeDir::open(dir.path()).unwrap());
            Terms::open(runtime, cluster(number)).unwrap()
        };
        let terms = open(1);
        assert_eq!(terms.record_term(5).unwrap(), 5);
        let file = dir.path().join(format!("term.{}.json", cluster(1)));
        std::fs::remove_file(&file).unwrap();
        assert_eq!(terms.record_term(4).unwrap(), 5);
        assert!(!file.exists(), "written only when it grows");
        assert_eq!(terms.record_term(6).unwrap(), 6);
        drop(terms);
        assert_eq!(open(1).highest(), 6);
        assert_eq!(open(2).highest(), 0, "another cluster has terms of its own");
    }

    #[test]
    fn term_that_cannot_be_persisted_takes_effect_and_is_persisted_later() {
        let dir = tempfile::tempdir().unwrap();
        let runtime = Arc::new(RuntimeDir::open(dir.path()).unwrap());
        let terms = Terms::open(runtime, cluster(1)).unwrap();
        let file = dir.path().join(format!("term.{}.json", cluster(1)));
        std::fs::create_dir(&file).unwrap();
        terms.record_term(5).unwrap_err();
        assert_eq!(terms.highest(), 5);
        std::fs::remove_dir(&file).unwrap();
        assert_eq!(terms.record_term(1).unwrap(), 5);
        assert!(file.is_file());
    }
}
