//! Keeps a hung storage from slowing down the readiness tests, and from using up the agent's threads.
//!
//! A test that meets a hung mount keeps its thread until the mount answers. Until then, a test of files in the same
//! directories fails at once.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bellwether_types::vm::Spec;
use parking_lot::Mutex;

/// While this many readiness tests are hung, every new test fails at once.
const HUNG_MAX: usize = 64;

pub static TESTS: Tests = Tests(Mutex::new(Vec::new()));

pub struct Tests(Mutex<Vec<Weak<Test>>>);

/// A guard for one readiness test, which counts as running until the guard is dropped.
pub struct Test {
    directories: BTreeSet<PathBuf>,
    hung_at: Instant,
}

impl Tests {
    /// Begins a test, which counts as hung after `limit`. Returns `None` if an earlier test of the same directories is
    /// still hung, or if too many tests are.
    pub fn begin(&self, spec: &Spec, limit: Duration) -> Option<Arc<Test>> {
        let files =
            spec.disks.iter().map(|disk| &disk.path).chain(&spec.kernel).chain(&spec.initrd);
        self.begin_in(files.filter_map(|file| file.parent()).map(Path::to_owned).collect(), limit)
    }

    fn begin_in(&self, directories: BTreeSet<PathBuf>, limit: Duration) -> Option<Arc<Test>> {
        let (mut all, now) = (self.0.lock(), Instant::now());
        all.retain(|test| test.strong_count() > 0);
        let running = all.iter().filter_map(Weak::upgrade);
        let hung = Vec::from_iter(running.filter(|test| test.hung_at <= now));
        if hung.len() >= HUNG_MAX
            || hung.iter().any(|test| test.directories.is_subset(&directories))
        {
            return None;
        }
        let test = Arc::new(Test { directories, hung_at: now + limit });
        all.push(Arc::downgrade(&test));
        Some(test)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hung_readiness_test_blocks_only_tests_of_its_directories_until_it_ends() {
        let (tests, hour) = (Tests(Mutex::default()), Duration::from_secs(3_600));
        let begin = |directories: &[&str], limit| {
            tests.begin_in(directories.iter().map(PathBuf::from).collect(), limit)
        };
        let _running = begin(&["/fast"], hour).unwrap();
        let hung = begin(&["/slow"], Duration::ZERO).unwrap();
        assert!(begin(&["/fast", "/slow"], hour).is_none());
        assert!(begin(&["/fast"], hour).is_some());
        drop(hung);
        assert!(begin(&["/slow"], hour).is_some());
    }
}
