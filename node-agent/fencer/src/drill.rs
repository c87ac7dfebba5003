//! The watchdog drill: tests whether the watchdog really resets this host.
//!
//! ```text
//!   untested ---drill----> began --no pet until timeout---> the host is reset --next boot--> fired
//!                            |  \-- the host keeps running past the timeout ---------------> failed
//!                            \----- the fencer exits, and the next one pets ---------------> untested, or
//!                                                                                         still failed
//! ```
//!
//! A firmware or hypervisor setting can keep a watchdog from resetting the host, whatever its driver reports. The fence
//! proof `watchdog` would then be false: a VM would start elsewhere while it still runs here. A watchdog that has
//! failed a drill provides no proof until a later drill succeeds.
//!
//! A manual reset during the drill is indistinguishable from a reset by the watchdog.

use std::io::{self, Write};
use std::path::Path;

use bellwether_broker::fs::{Open, replace_durably};
use serde::{Deserialize, Serialize};

/// The name of the file that records the last watchdog drill. It is in the state directory, so it survives a reboot.
const RECORD_FILE: &str = "drill.json";

/// The result of the last watchdog drill, which tests whether the watchdog really resets the host.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Drill {
    /// The host was reset.
    Fired,
    /// The host was not reset.
    Failed,
}

/// The record of a watchdog drill, which tests whether the watchdog really resets the host. The record survives a
/// reboot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Record {
    /// The ID of the host's boot in which the watchdog drill began.
    pub boot_id: String,
    /// The identity of the watchdog that the drill tested. The drill's result does not apply to a different watchdog.
    pub identity: String,
    /// The drill's result; `None` while it is in progress.
    pub ended: Option<Drill>,
    /// Whether the previous watchdog drill failed. If so, the result stays "failed" when this drill is interrupted.
    #[serde(default)]
    pub follows_failure: bool,
}

impl Record {
    /// Writes the record durably, because the host may be reset at any moment.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        let new = directory.join(".drill.json.tmp");
        let (how, bytes) = (Open::write().create(0o666).truncate(), serde_json::to_vec(self)?);
        replace_durably(&directory.join(RECORD_FILE), &new, how, |file| file.write_all(&bytes))
            .map(drop)
    }

    /// Reads the record of the last watchdog drill. Returns `None` if there was never a drill.
    pub fn read(directory: &Path) -> io::Result<Option<Self>> {
        match std::fs::read(directory.join(RECORD_FILE)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The result of the recorded watchdog drill, as judged by a fencer that is starting. `boot_id` is the host's
    /// current boot, and `identity` identifies its current watchdog.
    fn outcome(&self, boot_id: &str, identity: &str) -> Option<Drill> {
        match self.ended {
            _ if self.identity != identity => None,
            None if self.boot_id != boot_id => Some(Drill::Fired),
            None => self.follows_failure.then_some(Drill::Failed),
            ended => ended,
        }
    }
}

/// Returns the result of the last drill, which tests whether this watchdog really resets the host. A fencer calls this
/// once at startup.
///
/// If the record shows a drill in progress, this stores the drill's result, or removes the record if there is no
/// result. Otherwise a later ordinary reboot would be mistaken for a reset by the watchdog.
pub fn conclude(directory: &Path, boot_id: &str, identity: &str) -> io::Result<Option<Drill>> {
    let Some(record) = Record::read(directory)? else { return Ok(None) };
    let ended = record.outcome(boot_id, identity);
    if record.ended.is_none() {
        match ended {
            Some(_) => Record { ended, ..record }.write(directory)?,
            None => std::fs::remove_file(directory.join(RECORD_FILE))?,
        }
    }
    Ok(ended)
}

#[cfg(test)]
mod tests {
    use super::*;

    const WATCHDOG: &str = "i6300ESB timer";

    fn record(ended: Option<Drill>) -> Record {
        Record { boot_id: "one".into(), identity: WATCHDOG.into(), ended, follows_failure: false }
    }

    fn began(directory: &Path) {
        record(None).write(directory).unwrap();
    }

    #[test]
    fn only_a_host_reset_clears_an_earlier_drill_failure() {
        for (boot, result) in [("one", Drill::Failed), ("two", Drill::Fired)] {
            let dir = tempfile::tempdir().unwrap();
            Record { follows_failure: true, ..record(None) }.write(dir.path()).unwrap();
            assert_eq!(conclude(dir.path(), boot, WATCHDOG).unwrap(), Some(result));
            assert_eq!(conclude(dir.path(), "three", WATCHDOG).unwrap(), Some(result));
        }
    }

    #[test]
    fn reboot_during_a_drill_counts_as_fired_from_then_on() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(conclude(dir.path(), "one", WATCHDOG).unwrap(), None);
        began(dir.path());
        assert_eq!(conclude(dir.path(), "two", WATCHDOG).unwrap(), Some(Drill::Fired));
        assert_eq!(conclude(dir.path(), "three", WATCHDOG).unwrap(), Some(Drill::Fired));
        assert_eq!(conclude(dir.path(), "three", "another").unwrap(), None);
    }

    #[test]
    fn interrupted_drill_has_no_result_even_after_a_reboot() {
        let dir = tempfile::tempdir().unwrap();
        began(dir.path());
        assert_eq!(conclude(dir.path(), "one", WATCHDOG).unwrap(), None);
        assert_eq!(conclude(dir.path(), "two", WATCHDOG).unwrap(), None);
    }

    #[test]
    fn failed_drill_is_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let failed = Some(Drill::Failed);
        record(failed).write(dir.path()).unwrap();
        assert_eq!(conclude(dir.path(), "one", WATCHDOG).unwrap(), failed);
        assert_eq!(conclude(dir.path(), "two", WATCHDOG).unwrap(), failed);
    }
}
