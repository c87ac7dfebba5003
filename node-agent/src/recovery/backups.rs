//! Keeps a bounded number of configuration backups on the storage.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use super::{names_in, write_shared};
use crate::storage::{StorageError, make_dir, remove_state};

const SUFFIX: &str = ".bwconfig";
/// Two sets of backups are kept: the newest `NEWEST_KEPT`, and the last backup of each day for the latest `DAYS_KEPT`
/// days that have a backup.
const NEWEST_KEPT: usize = 10;
const DAYS_KEPT: usize = 14;
const DAY_MS: u64 = 86_400_000;

pub fn backup_dir(storage: &Path) -> PathBuf {
    storage.join("configuration")
}

/// Writes a configuration backup, and deletes the older ones that need not be kept. The file's name is the time `at_ms`
/// (Unix milliseconds), raised if necessary so that the name sorts after those of all existing backups.
pub fn store(storage: &Path, at_ms: u64, data: &[u8]) -> Result<PathBuf, StorageError> {
    let dir = backup_dir(storage);
    make_dir(&dir)?;
    let file = |at_ms: u64| dir.join(format!("{at_ms:013}{SUFFIX}"));
    let time = |name: &String| name.strip_suffix(SUFFIX)?.parse().ok();
    let mut times: BTreeSet<u64> = names_in(&dir)?.iter().filter_map(time).collect();
    let at_ms = times.last().map_or(at_ms, |last| at_ms.max(last.saturating_add(1)));
    write_shared(&file(at_ms), data)?;
    times.insert(at_ms);
    for at_ms in surplus(&times, |at_ms| written_ms(&file(at_ms), at_ms)) {
        remove_state(&file(at_ms))?;
    }
    Ok(file(at_ms))
}

/// When the backup with the name `at_ms` was written. After one backup with a clock that was ahead, all names are raised
/// into the same day, and only the storage's own times tell the days apart.
fn written_ms(file: &Path, at_ms: u64) -> u64 {
    let Ok(modified) = file.metadata().and_then(|it| it.modified()) else { return at_ms };
    let since = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
    at_ms.min(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

fn surplus(times: &BTreeSet<u64>, written_ms: impl Fn(u64) -> u64) -> Vec<u64> {
    let mut days = BTreeSet::new();
    let is_surplus = |(rank, at_ms): &(usize, u64)| {
        let is_last_of_its_day =
            days.insert(written_ms(*at_ms) / DAY_MS) && days.len() <= DAYS_KEPT;
        *rank >= NEWEST_KEPT && !is_last_of_its_day
    };
    times.iter().copied().rev().enumerate().filter(is_surplus).map(|(_, at_ms)| at_ms).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_backups_and_the_last_of_each_day_are_kept() {
        let all: BTreeSet<u64> = (0..30 * 24).map(|hour| hour * DAY_MS / 24).collect();
        let kept = &all - &surplus(&all, |at_ms| at_ms).into_iter().collect();
        assert_eq!(kept.len(), NEWEST_KEPT + DAYS_KEPT - 1);
        assert_eq!(kept.last(), all.last());
        assert_eq!(kept.first(), Some(&(17 * DAY_MS - DAY_MS / 24)));
    }

    #[test]
    fn a_clock_that_was_ahead_does_not_end_the_daily_backups() {
        let dir = tempfile::tempdir().unwrap();
        store(dir.path(), 99_000 * DAY_MS, b"ahead").unwrap();
        let yesterday = store(dir.path(), DAY_MS, b"yesterday").unwrap();
        let modified = UNIX_EPOCH + std::time::Duration::from_millis(DAY_MS);
        std::fs::File::open(&yesterday).unwrap().set_modified(modified).unwrap();
        for _ in 0..=NEWEST_KEPT {
            store(dir.path(), 2 * DAY_MS, b"today").unwrap();
        }
        assert!(yesterday.exists());
    }

    #[test]
    fn a_clock_that_goes_back_does_not_make_the_new_backup_the_oldest() {
        let dir = tempfile::tempdir().unwrap();
        let first = store(dir.path(), 5_000, b"a").unwrap();
        let second = store(dir.path(), 1_000, b"b").unwrap();
        assert!(first < second && first.exists());
        assert_eq!(std::fs::read(second).unwrap(), b"b");
    }
}
