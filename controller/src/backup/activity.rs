//! Tracks the instant restores, backup reads and deletions that this leader is working on. None of this is replicated.
//! Each entry lasts as long as the handle that was returned for it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bellwether_types::VmId;
use parking_lot::Mutex;

use super::health::Probes;
use crate::tasks::{Progress, Report};

/// Keeps a backup from being deleted while it is read.
pub struct Pinned {
    repository: String,
    backup: String,
}

#[derive(Default)]
struct Entries {
    feeds: BTreeMap<VmId, Weak<Progress>>,
    pins: Vec<Weak<Pinned>>,
    turns: BTreeMap<String, Arc<tokio::sync::Mutex<()>>>,
}

#[derive(Default)]
pub struct Activity {
    entries: Mutex<Entries>,
    pub probes: Probes,
}

impl Activity {
    /// Registers the job that supplies the disk blocks of an instant restore, and returns the handle for its progress
    /// reports.
    pub fn begin_feed(&self, vm: VmId) -> Arc<Progress> {
        let mut entries = self.entries.lock();
        let progress = Arc::<Progress>::default();
        entries.feeds.retain(|_, feed| feed.strong_count() > 0);
        entries.feeds.insert(vm, Arc::downgrade(&progress));
        progress
    }

    pub fn feed_of(&self, vm: VmId) -> Option<Report> {
        Some(self.entries.lock().feeds.get(&vm)?.upgrade()?.latest())
    }

    pub fn pin(&self, repository: &str, backup: &str) -> Arc<Pinned> {
        let pin = Arc::new(Pinned { repository: repository.into(), backup: backup.into() });
        let mut entries = self.entries.lock();
        entries.pins.retain(|pin| pin.strong_count() > 0);
        entries.pins.push(Arc::downgrade(&pin));
        pin
    }

    /// The IDs of a repository's backups that are being read, and so must not be deleted.
    pub fn pinned(&self, repository: &str) -> Vec<String> {
        let entries = self.entries.lock();
        let mut backups = Vec::new();
        for pin in &entries.pins {
            if let Some(pin) = pin.upgrade()
                && pin.repository == repository
            {
                backups.push(pin.backup.clone());
            }
        }
        backups
    }

    /// Returns the mutex that serialises prunes and deletions in this repository. Other work that takes turns passes a
    /// text with a space, which no repository's name has.
    pub fn turn(&self, repository: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut entries = self.entries.lock();
        entries.turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        Arc::clone(entries.turns.entry(repository.into()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_pinned_until_its_last_reader_ends() {
        let activity = Activity::default();
        let (first, second) = (activity.pin("nas", "1"), activity.pin("nas", "1"));
        drop(first);
        assert_eq!((activity.pinned("nas"), activity.pinned("s3")), (vec!["1".into()], vec![]));
        drop(second);
        assert!(activity.pinned("nas").is_empty());
    }
}
