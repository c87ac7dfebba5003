//! Estimates the cost of writing a VM's memory to shared storage, from the VMM's own convergence rule and the
//! measurements of earlier pre-copies.

use std::time::Duration;

use bellwether_converge::{DirtyRate, Estimate, Limits, Measured};
use bellwether_types::PreCopy;

use super::Pace;
use crate::config::Timing;
use crate::state::{Dirtying, State, Vm};

/// The bandwidth limit of one pre-copy. It is a share of the cluster's per-node limit, because several VMs of a
/// draining node migrate at once. None: unlimited.
pub fn rate_bytes_per_s(pre_copy_mib_s: u32, timing: &Timing) -> Option<u64> {
    let all = u64::from(pre_copy_mib_s) << 20;
    if all == 0 {
        return None;
    }
    Some((all / timing.drain_parallel.max(1) as u64).max(1))
}

/// Estimates the next pre-copy of a VM that has `memory_bytes` bytes to copy. The dirty rate comes from `sampled`, or
/// else from the VM's last pre-copy. If neither exists, the rate is taken to be zero.
pub(super) fn estimate(
    state: &State,
    timing: &Timing,
    pace: &Pace,
    vm: &Vm,
    memory_bytes: u64,
    sampled: Option<DirtyRate>,
) -> Estimate {
    let known = vm.dirtying.as_ref();
    let known_rate = known.map_or(0, |known| known.bytes_per_s);
    let allowed = rate_bytes_per_s(state.settings.pre_copy_mib_s, timing);
    let measured = Measured {
        memory_bytes,
        dirty_bytes_per_s: sampled.map_or(known_rate, |now| now.bytes_per_s),
        working_set_bytes: sampled.and_then(|now| now.working_set_bytes).unwrap_or(u64::MAX),
        bandwidth_bytes_per_s: bandwidth(known, pace),
        rate_bytes_per_s: allowed.into_iter().chain(pace.destination_bytes_per_s).min(),
        sync: Duration::from_micros(pace.sync_us),
    };
    match vm.rules.pre_copy {
        PreCopy::Never => measured.stop_and_copy(),
        rule => {
            let downtime = match vm.rules.downtime_ms {
                0 => Limits::DOWNTIME,
                ms => Duration::from_millis(ms.into()),
            };
            let limits = Limits::usual(downtime);
            let slows = rule == PreCopy::SlowDown;
            measured.pre_copy(if slows { limits.slowing() } else { limits })
        }
    }
}

/// The storage bandwidth that the VM's last pre-copy measured, or else that of other VMs' pre-copies.
pub(super) fn bandwidth(known: Option<&Dirtying>, pace: &Pace) -> u64 {
    known.map_or(pace.bandwidth_bytes_per_s, |known| known.bandwidth_bytes_per_s)
}

pub(super) fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Whether the migration would be abandoned because its pre-copy does not converge.
pub(super) fn gives_up(vm: &Vm, converges: bool) -> bool {
    vm.rules.pre_copy == PreCopy::GiveUp && !converges
}
