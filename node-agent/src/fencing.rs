//! Connects the fencer to the controllers. The agent reports the fencer's watchdog guarantee to the leader, and passes
//! back the leader's *grants*: time-limited permissions to pet the watchdog.
//!
//! ```text
//!   fencer --facts.json--> agent --renewal--> leader        (re-read before each renewal)
//!   fencer <--grant page-- agent <--grant---- leader        (after each quorum-confirmed renewal)
//! ```

use std::path::{Path, PathBuf};

use bellwether_agent_core::Stamp;
use bellwether_fencer::facts::{Bound, Facts};
use bellwether_fencer::fencer::GRANT_FILE;
use bellwether_lease::{LeaseError, LeasePage};
use bellwether_proto::v1;
use parking_lot::Mutex;

/// Why the fencer's status is not known.
#[derive(Debug, thiserror::Error)]
enum NoFacts {
    #[error("the fencer is not running (bellwether-fencer.service)")]
    NotRunning,
    #[error("cannot read the fencer's status file: {0}")]
    Unreadable(std::io::Error),
}

/// The fencer's directory, as this agent uses it.
#[derive(Debug)]
pub struct Fencing {
    directory: PathBuf,
    /// The shared file that tells the fencer until when it may pet the watchdog. It is opened once a fencer exists.
    page: Mutex<Option<LeasePage>>,
}

impl Fencing {
    /// `runtime` is the agent's runtime directory.
    pub fn new(runtime: &Path) -> Self {
        Self { directory: runtime.join("fencer"), page: Mutex::new(None) }
    }

    /// The fencer's status file, or why it cannot be read.
    fn facts(&self) -> Result<Facts, NoFacts> {
        Facts::read(&self.directory).map_err(NoFacts::Unreadable)?.ok_or(NoFacts::NotRunning)
    }

    /// The watchdog guarantee that this node can currently give to the leader, or the reason why it can give none.
    pub fn promise(&self) -> v1::Watchdog {
        let facts = match self.facts() {
            Ok(facts) => facts,
            Err(error) => {
                return v1::Watchdog { problem: error.to_string(), ..v1::Watchdog::default() };
            }
        };
        match facts.proof() {
            Ok(Bound { watchdog_ms, pet_ms }) => {
                let stop_ms = facts.stop_ms;
                v1::Watchdog { problem: String::new(), watchdog_ms, pet_ms, stop_ms }
            }
            Err(reason) => v1::Watchdog { problem: reason.to_string(), ..v1::Watchdog::default() },
        }
    }

    /// Allows the fencer to pet the watchdog until `pet_ms` after `stamp`. Call this only if a quorum has confirmed the
    /// leader of `term` at some time after `stamp`.
    pub fn granted(&self, term: u64, stamp: Stamp) {
        // No fencer is running.
        let Ok(facts) = self.facts() else { return };
        let deadline_ns = stamp.boot_ns.saturating_add(facts.pet_ms.saturating_mul(1_000_000));
        match self.write(term, deadline_ns) {
            // The page shared with the fencer stores the Raft term in its epoch field. So `OlderEpoch` means that the
            // grant came from a deposed leader. Ignore such a grant.
            Ok(()) | Err(LeaseError::OlderEpoch { .. }) => {}
            Err(error) => tracing::error!(%error, "cannot pass the grant to the fencer"),
        }
    }

    fn write(&self, term: u64, deadline_ns: u64) -> Result<(), LeaseError> {
        let mut page = self.page.lock();
        let page = match &mut *page {
            Some(page) => page,
            none => none.insert(LeasePage::open_for_grants(&self.directory.join(GRANT_FILE))?),
        };
        page.grant(term, deadline_ns).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bellwether_fencer::device::WatchdogFacts;

    fn facts(hardware: bool) -> Facts {
        let watchdog = WatchdogFacts {
            device: "/dev/watchdog".into(),
            identity: "i6300ESB timer".into(),
            firmware_version: 0,
            timeout_ms: 6_000,
            nowayout: None,
            hardware,
            ends_with_fencer: false,
            alarm_only: false,
        };
        Facts {
            pid: 7,
            start_ticks: 8,
            watchdog: Some(watchdog),
            pet_ms: 1_000,
            stop_ms: 900,
            realtime: true,
            locked: true,
            drill: None,
            untried_watchdog: true,
        }
    }

    #[test]
    fn the_fencers_promise_is_reported_and_grants_set_its_deadline() {
        let runtime = tempfile::tempdir().unwrap();
        let fencing = Fencing::new(runtime.path());
        assert!(fencing.promise().problem.contains("fencer is not running"));
        // Without a fencer, passing on the permission to pet the watchdog has no effect.
        fencing.granted(3, Stamp::default());

        let directory = runtime.path().join("fencer");
        std::fs::create_dir(&directory).unwrap();
        facts(true).write(&directory).unwrap();
        let page = LeasePage::create(&directory.join(GRANT_FILE)).unwrap();
        let reported = fencing.promise();
        assert_eq!(
            (reported.problem.as_str(), reported.watchdog_ms, reported.pet_ms),
            ("", 6_000, 1_000)
        );
        assert_eq!(reported.stop_ms, 900);
        let stamp = Stamp { boot_ns: 5_000_000_000, raw_ns: 0 };
        fencing.granted(3, stamp);
        assert_eq!(page.read().unwrap().deadline_ns, 6_000_000_000);
        assert_eq!(page.read().unwrap().epoch, 3);
        // A renewal from the leader of an older term does not extend the fencer's deadline.
        fencing.granted(2, Stamp { boot_ns: 9_000_000_000, raw_ns: 0 });
        assert_eq!(page.read().unwrap().deadline_ns, 6_000_000_000);

        facts(false).write(&directory).unwrap();
        assert!(fencing.promise().problem.contains("software watchdog"));
        Facts::remove(&directory).unwrap();
        assert!(fencing.promise().problem.contains("fencer is not running"));
    }
}
