//! The fencer's status, which the agent passes on to the controller. It says how soon this node is guaranteed to be
//! fenced after it loses its lease.
//!
//! `<runtime>/fencer/facts.json` is written once, when setup is complete, and removed when the watchdog is
//! disarmed. A fencer that dies leaves its watchdog armed, so the file stays accurate: either the next fencer pets
//! the watchdog, or the host is reset.

use std::io;
use std::path::Path;

use bellwether_broker::fs::replace_with;
use serde::{Deserialize, Serialize};

use crate::device::WatchdogFacts;
use crate::drill::Drill;

/// The name of the file in the fencer's directory that holds its [`Facts`].
pub const FACTS_FILE: &str = "facts.json";

/// The status of the running fencer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Facts {
    pub pid: u32,
    pub start_ticks: u64,
    /// The armed watchdog; `None` where none is configured.
    pub watchdog: Option<WatchdogFacts>,
    /// The pet period, P: for how long after one lease renewal this fencer may keep petting the watchdog.
    pub pet_ms: u64,
    /// How long a VMM may take to stop.
    pub stop_ms: u64,
    /// Whether the fencer has real-time scheduling priority.
    pub realtime: bool,
    /// Whether the fencer's memory is locked (`mlockall`).
    pub locked: bool,
    /// The result of the last drill (a test that this watchdog really resets the host), if there was one.
    #[serde(default)]
    pub drill: Option<Drill>,
    /// Whether an untested watchdog is trusted.
    #[serde(default)]
    pub untried_watchdog: bool,
}

/// Why a node cannot provide the `watchdog` fence proof.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NoProof {
    #[error("no watchdog is armed (set `watchdog = true` in fencer.toml)")]
    NotArmed,
    #[error("it has a software watchdog, which cannot reset the host if the kernel hangs")]
    Software,
    #[error(
        "its watchdog does not reset the host: load ipmi_watchdog with `action=reset`, or set \
         `watchdog_device` in fencer.toml to another watchdog"
    )]
    AlarmOnly,
    #[error(
        "its watchdog did not reset the host in the last test (repeat the test with `bellwether-fencer \
         drill --yes`)"
    )]
    DidNotFire,
    #[error(
        "its watchdog is untested: test it while the host has no VMs (`bellwether-fencer drill --yes`)"
    )]
    Untried,
    #[error(
        "its watchdog lacks magic close, so it is disarmed when the fencer exits (load its module with \
         `nowayout=1`)"
    )]
    EndsWithFencer,
    #[error(
        "its fencer lacks real-time scheduling and may pet the watchdog too late (grant CAP_SYS_NICE)"
    )]
    NotRealTime,
    #[error(
        "its fencer is not locked into memory and may pet the watchdog too late (grant CAP_IPC_LOCK)"
    )]
    NotLocked,
}

/// The durations from which the leader computes how long it must wait before the `watchdog` fence proof applies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bound {
    /// The watchdog's timeout, Twd, as read back from the device.
    pub watchdog_ms: u64,
    /// The pet period, P: for how long after one lease renewal the fencer may keep petting the watchdog.
    pub pet_ms: u64,
}

impl Facts {
    /// Returns the durations that this node guarantees for the `watchdog` fence proof, or why it cannot provide that
    /// proof.
    pub fn proof(&self) -> Result<Bound, NoProof> {
        match &self.watchdog {
            None => Err(NoProof::NotArmed),
            Some(watchdog) if !watchdog.hardware => Err(NoProof::Software),
            Some(watchdog) if watchdog.alarm_only => Err(NoProof::AlarmOnly),
            Some(watchdog) if watchdog.ends_with_fencer => Err(NoProof::EndsWithFencer),
            Some(_) if self.drill == Some(Drill::Failed) => Err(NoProof::DidNotFire),
            Some(_) if self.drill.is_none() && !self.untried_watchdog => Err(NoProof::Untried),
            Some(_) if !self.realtime => Err(NoProof::NotRealTime),
            Some(_) if !self.locked => Err(NoProof::NotLocked),
            Some(watchdog) => Ok(Bound { watchdog_ms: watchdog.timeout_ms, pet_ms: self.pet_ms }),
        }
    }

    /// Writes the status file atomically.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        let new = directory.join(".facts.json.tmp");
        replace_with(&directory.join(FACTS_FILE), &new, 0o666, &serde_json::to_vec(self)?)
    }

    /// Reads the status file. Returns `None` if no fencer has run, or the last one has disarmed its watchdog.
    pub fn read(directory: &Path) -> io::Result<Option<Self>> {
        match std::fs::read(directory.join(FACTS_FILE)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Removes the status file.
    pub fn remove(directory: &Path) -> io::Result<()> {
        match std::fs::remove_file(directory.join(FACTS_FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts() -> Facts {
        let watchdog = WatchdogFacts {
            device: "/dev/watchdog".into(),
            identity: "i6300ESB timer".into(),
            firmware_version: 0,
            timeout_ms: 6_000,
            nowayout: Some(false),
            hardware: true,
            ends_with_fencer: false,
            alarm_only: false,
        };
        Facts {
            pid: 7,
            start_ticks: 8,
            watchdog: Some(watchdog),
            pet_ms: 1_000,
            stop_ms: 1_000,
            realtime: true,
            locked: true,
            drill: Some(Drill::Fired),
            untried_watchdog: false,
        }
    }

    #[test]
    fn status_file_is_readable_until_it_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Facts::read(dir.path()).unwrap(), None);
        facts().write(dir.path()).unwrap();
        assert_eq!(Facts::read(dir.path()).unwrap(), Some(facts()));
        Facts::remove(dir.path()).unwrap();
        Facts::remove(dir.path()).unwrap();
        assert_eq!(Facts::read(dir.path()).unwrap(), None);
    }

    #[test]
    fn proof_requires_a_hardware_watchdog_and_a_real_time_fencer() {
        assert_eq!(facts().proof(), Ok(Bound { watchdog_ms: 6_000, pet_ms: 1_000 }));
        assert_eq!(Facts { watchdog: None, ..facts() }.proof(), Err(NoProof::NotArmed));
        assert_eq!(Facts { realtime: false, ..facts() }.proof(), Err(NoProof::NotRealTime));
        assert_eq!(Facts { locked: false, ..facts() }.proof(), Err(NoProof::NotLocked));
        assert_eq!(
            Facts { drill: Some(Drill::Failed), ..facts() }.proof(),
            Err(NoProof::DidNotFire)
        );
        assert_eq!(Facts { drill: None, ..facts() }.proof(), Err(NoProof::Untried));
        assert!(Facts { drill: None, untried_watchdog: true, ..facts() }.proof().is_ok());
        let with = |change: fn(&mut WatchdogFacts)| {
            let mut facts = facts();
            facts.watchdog.as_mut().map(change);
            facts.proof()
        };
        assert_eq!(with(|watchdog| watchdog.hardware = false), Err(NoProof::Software));
        assert_eq!(with(|watchdog| watchdog.alarm_only = true), Err(NoProof::AlarmOnly));
        assert_eq!(with(|watchdog| watchdog.ends_with_fencer = true), Err(NoProof::EndsWithFencer));
    }
}
