//! The timeouts that drive decisions. Correctness never depends on them: it rests on epochs and locks.

use serde::{Deserialize, Serialize};

/// Times in milliseconds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Timing {
    /// The lease duration (L in the lease protocol): how long after a renewal a node may run VMs under the lease
    /// arbiter.
    pub lease_ms: u64,
    /// How long a node must be silent before it is marked as unknown. Marking a node too early is harmless under the
    /// storage arbiter, because the lock cannot be taken from a live runner.
    pub suspect_after_ms: u64,
    /// The delay between the expiry of an unreachable host's lease and the power-off by its fence device. It gives a
    /// restarting agent time to come back while its guests keep running.
    pub power_grace_ms: u64,
    /// How long a guest may take to shut down when asked to.
    pub shutdown_ms: u64,
    /// How long a new runner waits for the locks of the old one.
    pub lock_wait_ms: u64,
    /// How many VMs of one draining node migrate at the same time.
    pub drain_parallel: usize,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            lease_ms: 3_000,
            suspect_after_ms: 1_500,
            power_grace_ms: 7_000,
            shutdown_ms: 60_000,
            lock_wait_ms: 2_000,
            drain_parallel: 2,
        }
    }
}

/// Why the timing settings are invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TimingError {
    #[error("timing: `{0}` must not be 0")]
    Zero(&'static str),
    #[error(
        "timing: suspect_after_ms ({suspect}) must be at least half of lease_ms ({lease}), which is three \
         renewal intervals; otherwise healthy nodes are marked unreachable"
    )]
    SuspectTooEarly { suspect: u64, lease: u64 },
}

impl Timing {
    /// Checks the constraints between the values; called at start-up.
    pub fn validate(&self) -> Result<(), TimingError> {
        let positive = [
            ("lease_ms", self.lease_ms),
            ("suspect_after_ms", self.suspect_after_ms),
            ("power_grace_ms", self.power_grace_ms),
            ("shutdown_ms", self.shutdown_ms),
            ("lock_wait_ms", self.lock_wait_ms),
            ("drain_parallel", self.drain_parallel as u64),
        ];
        if let Some((name, _)) = positive.iter().find(|(_, value)| *value == 0) {
            return Err(TimingError::Zero(name));
        }
        if self.suspect_after_ms < self.lease_ms / 2 {
            return Err(TimingError::SuspectTooEarly {
                suspect: self.suspect_after_ms,
                lease: self.lease_ms,
            });
        }
        Ok(())
    }

    /// How long a host must be unreachable before it may be powered off.
    pub fn switch_off_after_ms(&self) -> u64 {
        self.suspect_after_ms.max(self.lease_ms.saturating_add(self.power_grace_ms))
    }

    /// How long a primary holds its guest's output for a silent standby, before it continues without one.
    pub fn standby_timeout_ms(&self) -> u32 {
        u32::try_from(self.lease_ms / 6).unwrap_or(u32::MAX).clamp(500, 5_000)
    }
}
