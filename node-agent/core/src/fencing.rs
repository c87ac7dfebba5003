//! The fencer's decisions: when to pet the watchdog, and which VMMs to kill. They are pure functions of the time
//! and of what the agent and the VMMs wrote.
//!
//! A *grant* is the leader's permission to pet the watchdog for the pet period, P. Twd is the watchdog's timeout.
//!
//! ```text
//!                    +-------------------- a fresh grant -------------------+
//!                    v                                                      |
//!   start ---> pets (granted) --- the grant is P old ---> does a VM depend on the lease here?
//!                    ^                                       | no, none        | yes, or unknown
//!                    |                                       v                 v
//!                    |                              pets (nobody depends)    holds ---> Twd later the
//!                    +---- a fresh grant, or the last of them stopped ---------+        host is reset
//! ```
//!
//! A VM under the storage arbiter never depends on the lease, so losing all controllers does not reset its host. A
//! VM under the lease arbiter stops depending on it once its guest is paused or its process has exited. A host is
//! therefore reset only if a guest keeps running when it must not, or if the state of its VMs is unknown.

/// Whether this node has VMs that may run only while its lease is valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dependents {
    None,
    Some,
    /// The agent's records of its VMMs cannot be read.
    Unknown,
}

impl Dependents {
    /// Combines two results: `Unknown` overrides `Some`, which overrides `None`.
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Unknown, _) | (_, Self::Unknown) => Self::Unknown,
            (Self::None, Self::None) => Self::None,
            _ => Self::Some,
        }
    }
}

/// The state of the watchdog grant: the leader's time-limited permission to pet the watchdog. The agent passes it to
/// the fencer in a shared file, the *grant page*.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Grant {
    Fresh,
    /// The leader has never permitted petting the watchdog, or the shared page that carries the grant is corrupt.
    Missing,
    Stale,
    /// The deadline is further in the future than the duration of a watchdog grant (`pet_ns`), so the grant is invalid.
    TooFarAhead,
}

/// Decides whether the grant, which is the leader's permission to pet the watchdog until a deadline, is still valid. A
/// valid deadline is the time at which the lease renewal was sent, plus the grant's duration `pet_ns`. A `deadline_ns`
/// of `None` means that the shared page with the grant is corrupt.
pub fn grant(deadline_ns: Option<u64>, now_ns: u64, pet_ns: u64) -> Grant {
    match deadline_ns.unwrap_or(0) {
        0 => Grant::Missing,
        deadline_ns if deadline_ns <= now_ns => Grant::Stale,
        deadline_ns if deadline_ns - now_ns > pet_ns => Grant::TooFarAhead,
        _ => Grant::Fresh,
    }
}

/// The decision to pet the watchdog or not. It is petted under a fresh grant, or if the node has no VMs that may run
/// only while its lease is valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Petting {
    Granted,
    NobodyDepends,
    /// The watchdog is not petted, so it resets the host when its timeout expires.
    Held,
}

pub fn petting(grant: Grant, dependents: Dependents) -> Petting {
    match (grant, dependents) {
        (Grant::Fresh, _) => Petting::Granted,
        (_, Dependents::None) => Petting::NobodyDepends,
        (_, Dependents::Some | Dependents::Unknown) => Petting::Held,
    }
}

/// A VMM under the lease arbiter that may have started its guest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Vmm {
    /// The deadline in the VMM's lease page, or 0 if it was never granted a lease. `None` if the page is corrupt or
    /// missing; that counts as a lease that expired long ago.
    pub deadline_ns: Option<u64>,
    /// The VMM reports that its guest is paused and its I/O drained.
    pub held: bool,
}

/// The fencer's decision about a VMM.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FencerDecision {
    /// The guest is paused, or was never granted a lease.
    Quiet,
    /// The lease is still valid.
    Runs,
    /// The deadline has just passed, and the VMM still has time to stop.
    Stops,
    Kill,
}

impl FencerDecision {
    pub fn dependents(self) -> Dependents {
        match self {
            Self::Quiet => Dependents::None,
            Self::Runs | Self::Stops | Self::Kill => Dependents::Some,
        }
    }
}

/// Decides whether a VMM must be killed. `stop_ns` is how long it may take to stop.
pub fn verdict(vmm: Vmm, now_ns: u64, stop_ns: u64) -> FencerDecision {
    match vmm.deadline_ns {
        _ if vmm.held => FencerDecision::Quiet,
        Some(0) => FencerDecision::Quiet,
        Some(deadline_ns) if deadline_ns > now_ns => FencerDecision::Runs,
        Some(deadline_ns) if now_ns - deadline_ns < stop_ns => FencerDecision::Stops,
        _ => FencerDecision::Kill,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const P: u64 = 1_000;

    #[test]
    fn grant_is_fresh_only_before_its_deadline() {
        assert_eq!(grant(Some(1_001), 1_000, P), Grant::Fresh);
        assert_eq!(grant(Some(2_000), 1_000, P), Grant::Fresh);
        assert_eq!(grant(Some(2_001), 1_000, P), Grant::TooFarAhead);
        assert_eq!(grant(Some(1_000), 1_000, P), Grant::Stale);
        assert_eq!(grant(Some(0), 1_000, P), Grant::Missing);
        assert_eq!(grant(None, 1_000, P), Grant::Missing);
    }

    #[test]
    fn vmm_is_killed_only_after_the_grace_period() {
        let at = |now_ns, held| verdict(Vmm { deadline_ns: Some(1_000), held }, now_ns, 100);
        assert_eq!(at(999, false), FencerDecision::Runs);
        assert_eq!(at(1_000, false), FencerDecision::Stops);
        assert_eq!(at(1_099, false), FencerDecision::Stops);
        assert_eq!(at(1_100, false), FencerDecision::Kill);
        assert_eq!(at(9_999, true), FencerDecision::Quiet);
        assert_eq!(
            verdict(Vmm { deadline_ns: Some(0), held: false }, 9, 100),
            FencerDecision::Quiet
        );
        assert_eq!(verdict(Vmm { deadline_ns: None, held: false }, 9, 100), FencerDecision::Kill);
    }

    fn dependents() -> impl Strategy<Value = Dependents> {
        prop_oneof![Just(Dependents::None), Just(Dependents::Some), Just(Dependents::Unknown)]
    }

    proptest! {
        /// The guarantee behind the `watchdog` fence proof: while a VM depends on the lease, the watchdog is never
        /// petted after a grant's deadline, which is the grant's timestamp plus the pet period P.
        #[test]
        fn watchdog_is_petted_only_under_a_fresh_grant_while_a_vm_depends_on_the_lease(
            stamps in proptest::collection::vec(0u64..20_000, 0..8), now in 1u64..40_000,
            known in any::<bool>(),
        ) {
            let last = stamps.iter().filter(|stamp| **stamp <= now).max();
            let page = Some(last.map_or(0, |stamp| stamp + P));
            let who = if known { Dependents::Some } else { Dependents::Unknown };
            let pets = petting(grant(page, now, P), who) != Petting::Held;
            prop_assert_eq!(pets, last.is_some_and(|stamp| now < stamp + P));
        }

        /// A host on which no VM depends on the lease is never reset, whatever deadline the watchdog grant has.
        #[test]
        fn host_is_never_reset_if_no_vm_depends_on_the_lease(deadline in any::<u64>(), now in any::<u64>()) {
            let petting = petting(grant(Some(deadline), now, P), Dependents::None);
            prop_assert_ne!(petting, Petting::Held);
        }

        /// A VMM is never killed while its lease is valid, or after it has paused its guest.
        #[test]
        fn only_overdue_vmms_are_killed(
            deadline in 1u64..1 << 40, now in 0u64..1 << 40, stop in 1u64..1 << 30, held in any::<bool>(),
        ) {
            let vmm = Vmm { deadline_ns: Some(deadline), held };
            let killed = verdict(vmm, now, stop) == FencerDecision::Kill;
            prop_assert_eq!(killed, !held && now >= deadline + stop);
        }

        #[test]
        fn combining_dependents_is_commutative_and_unknown_wins(a in dependents(), b in dependents()) {
            prop_assert_eq!(a.and(b), b.and(a));
            prop_assert_eq!(a.and(Dependents::None), a);
            prop_assert_eq!(a.and(Dependents::Unknown), Dependents::Unknown);
        }
    }
}
