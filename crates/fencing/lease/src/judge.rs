//! Decides from a lease page whether the VMM that reads it may run its guest. This module does no I/O.
//!
//! | arbiter | the page shows | the guest |
//! |---|---|---|
//! | lease | our epoch, and a deadline in the future | runs until the deadline |
//! | lease | anything else, or it is corrupt | is paused until its lease is renewed |
//! | lease, storage | a higher epoch than ours | is paused: it is superseded |
//! | storage, none | anything else | runs: the locks decide |

use crate::LeaseView;

/// The mechanism that decides whether the VM may keep running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arbiter {
    /// The VM may run as long as its VMM holds the locks on the storage.
    Storage,
    /// The deadline in the shared page.
    Lease,
    /// No arbiter: the VMM runs standalone, and the VM may always run.
    None,
}

/// Whether the VM may run now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseValidity {
    /// The VM may run until this time in CLOCK_BOOTTIME nanoseconds, or indefinitely if it is `None`.
    Valid {
        until_ns: Option<u64>,
    },
    Expired,
    Superseded,
}

/// Decides whether the VM may run. `page` is `None` if the lease page is corrupt.
pub fn judge(arbiter: Arbiter, epoch: u64, page: Option<LeaseView>, now_ns: u64) -> LeaseValidity {
    match (arbiter, page) {
        (Arbiter::None, _) => LeaseValidity::Valid { until_ns: None },
        (_, Some(view)) if epoch != 0 && view.epoch > epoch => LeaseValidity::Superseded,
        (Arbiter::Storage, _) => LeaseValidity::Valid { until_ns: None },
        (Arbiter::Lease, Some(LeaseView { epoch: granted, deadline_ns }))
            if granted == epoch && deadline_ns > now_ns =>
        {
            LeaseValidity::Valid { until_ns: Some(deadline_ns) }
        }
        (Arbiter::Lease, _) => LeaseValidity::Expired,
    }
}

/// The effect of a lease renewal on a lease page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grant {
    /// The page gets these contents.
    Write(LeaseView),
    /// The page is unchanged, because it already has the same epoch and an equal or later deadline.
    Keep,
    /// The page is for a newer epoch, so the lease renewal is refused.
    OlderEpoch,
}

/// Decides how a lease page that contains `current` changes when `epoch` is given a lease until `deadline_ns`.
pub fn grant(current: LeaseView, epoch: u64, deadline_ns: u64) -> Grant {
    match epoch.cmp(&current.epoch) {
        std::cmp::Ordering::Less => Grant::OlderEpoch,
        std::cmp::Ordering::Equal if deadline_ns <= current.deadline_ns => Grant::Keep,
        _ => Grant::Write(LeaseView { epoch, deadline_ns }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: LeaseView = LeaseView { epoch: 7, deadline_ns: 1000 };

    #[test]
    fn a_lease_arbiter_needs_a_grant_of_its_own_epoch() {
        let lease = |epoch, page, now| judge(Arbiter::Lease, epoch, page, now);
        assert_eq!(lease(7, Some(PAGE), 999), LeaseValidity::Valid { until_ns: Some(1000) });
        assert_eq!(lease(7, Some(PAGE), 1000), LeaseValidity::Expired);
        assert_eq!(lease(8, Some(PAGE), 0), LeaseValidity::Expired);
        assert_eq!(lease(6, Some(PAGE), 0), LeaseValidity::Superseded);
        assert_eq!(lease(7, None, 0), LeaseValidity::Expired);
        assert_eq!(lease(0, Some(PAGE), 0), LeaseValidity::Expired);
    }

    #[test]
    fn with_the_storage_arbiter_only_a_higher_epoch_invalidates_the_lease() {
        let storage = |epoch, page, now| judge(Arbiter::Storage, epoch, page, now);
        let on = LeaseValidity::Valid { until_ns: None };
        assert_eq!(storage(7, Some(PAGE), 5000), on);
        assert_eq!(storage(8, Some(PAGE), 5000), on);
        assert_eq!(storage(7, None, 0), on);
        assert_eq!(storage(6, Some(PAGE), 0), LeaseValidity::Superseded);
    }
}
