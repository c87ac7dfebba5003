//! The latest observation of each VM, which this node reports to the controllers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bellwether_agent_core::Observation;
use bellwether_types::{VmId, VmState};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// When a VM boots, the node reports it early by renewing its lease ahead of schedule. The average interval between
/// such early reports is this duration times the number of VMs on the node, because each report lists all of them.
const BOOT_REPORT_GAP_PER_VM: Duration = Duration::from_millis(10);
/// How many VM boot reports can be sent in a burst before the rate limit applies. One VM's boot causes two reports.
const BOOT_REPORTS_BURST: u32 = 8;

/// Rate-limits the renewals that are sent early to report a VM's boot. Each renewal lists all of the node's VMs, so
/// without a limit the cost of booting many VMs would grow with the square of their number. A boot that is not reported
/// early appears in the next regular renewal.
#[derive(Debug, Default)]
struct BootBudget {
    full_at: Option<Instant>,
}

impl BootBudget {
    fn take(&mut self, vms: usize, now: Instant) -> bool {
        let gap = BOOT_REPORT_GAP_PER_VM.saturating_mul(u32::try_from(vms).unwrap_or(u32::MAX));
        let full_at = self.full_at.map_or(now, |at| at.max(now)) + gap;
        let is_allowed = full_at <= now + gap * BOOT_REPORTS_BURST;
        if is_allowed {
            self.full_at = Some(full_at);
        }
        is_allowed
    }
}

/// Whether a change of state is a step of a VM's boot. Reporting such a step is less urgent, because the leader also
/// learns of it from the replies to its commands.
fn is_boot(old: Option<VmState>, new: Option<VmState>) -> bool {
    use VmState::{Running, Starting};
    matches!((old, new), (None, Some(Starting)) | (Some(Starting), Some(Running)))
}

/// The latest observed state of each VM on this node. The task that supervises a VM writes that VM's entry, and the
/// task that renews the lease reads all entries.
#[derive(Debug, Default)]
pub struct StatusCache {
    observations: Mutex<BTreeMap<VmId, Observation>>,
    changed: Notify,
    boots: Mutex<BootBudget>,
}

impl StatusCache {
    /// Sets a VM's observation, or with `None` removes it.
    pub fn post(&self, vm: VmId, observation: Option<Observation>) {
        let mut observations = self.observations.lock();
        let old = match observation.clone() {
            Some(new) => observations.insert(vm, new),
            None => observations.remove(&vm),
        };
        // Progress of a restore can wait for the next renewal; a change of state cannot.
        if old.as_ref().map(Observation::key) == observation.as_ref().map(Observation::key) {
            return;
        }
        let mut boots = self.boots.lock();
        if !is_boot(old.map(|it| it.state), observation.map(|it| it.state))
            || boots.take(observations.len(), Instant::now())
        {
            self.changed.notify_one();
        }
    }

    pub fn all(&self) -> Vec<(VmId, Observation)> {
        self.observations
            .lock()
            .iter()
            .map(|(vm, observation)| (*vm, observation.clone()))
            .collect()
    }

    /// Waits for a change of state since the last call.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Asks for a renewal now.
    pub fn hurry(&self) {
        self.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_size_of_early_reports_grows_linearly_with_the_boots() {
        let (mut budget, begun) = (BootBudget::default(), Instant::now());
        let at = |vms: usize| begun + Duration::from_millis(50 * vms as u64);
        let named: usize = (1..=1_000).filter(|vms| budget.take(*vms, at(*vms))).sum();
        assert!((1_000..=15_000).contains(&named), "{named} of 500,500");
        // After an idle period, a few more boots are reported at once, even on a node with 1,000 VMs.
        assert!((0..BOOT_REPORTS_BURST).all(|_| budget.take(1_000, at(3_000))));
    }

    #[test]
    fn failures_pauses_and_exits_are_not_rate_limited() {
        use VmState::{Failed, Paused, Restoring, Running, Starting};
        assert!(is_boot(Some(Starting), Some(Running)));
        for (old, new) in [(Starting, Failed), (Running, Paused), (Restoring, Running)] {
            assert!(!is_boot(Some(old), Some(new)) && !is_boot(Some(old), None));
        }
    }
}
