//! Decides why no controller answers: the cluster has no quorum, or only this node is isolated.
//!
//! Every node writes a heartbeat to the shared storage. It contains the last [`Pulse`] that the node received: the
//! leader's timestamp on a renewal that a quorum confirmed. A pulse that advances in *any* node's heartbeat proves
//! that a quorum exists and reaches that node. A node that reaches no controller but sees pulses advance is
//! therefore isolated.
//!
//! ```text
//!            contact is older than the lease              a pulse advanced since
//!  InTouch ---------------------------------> NoQuorum ----------------------------> CutOff(since)
//!     ^                                          ^  none for STALE                        |
//!     |<-------- contact ------------------------+----------------------------------------+
//!                   storage does not answer: Blind, until it answers again
//! ```
//!
//! A node that is isolated for long enough hands its VMs over (docs/dev/adr/0014). Safety comes from the seal, the
//! claim's record and the claim's lock, not from this module. A wrong verdict only causes downtime.

use serde::{Deserialize, Serialize};

use crate::lease::Stamp;

/// A pulse that has not advanced for this long is no longer evidence of a quorum.
const STALE_NS: u64 = 15_000_000_000;
/// If two calls of [`Isolation::look`] are further apart than this, the host was suspended or the agent stalled. The
/// value equals the timeout for writing a heartbeat to the storage.
const GAP_NS_MAX: u64 = 5_000_000_000;

/// A leader's timestamp, taken when a quorum confirmed its leadership. Later pulses compare greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Pulse {
    pub term: u64,
    /// The leader's clock in milliseconds. Comparable only within one term.
    pub ms: u64,
}

/// The node's conclusion about its contact with the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Connectivity {
    /// A controller has answered within the lease.
    InTouch,
    /// No controller answers, and the storage does not either.
    Blind,
    /// No controller answers, and no other node's heartbeat shows contact with one.
    NoQuorum,
    /// No controller answers this node, but a quorum exists and answers other nodes.
    CutOff { for_ns: u64 },
}

/// Detects whether this node is cut off from the controllers. The agent periodically passes its latest observations to
/// [`Self::look`].
#[derive(Clone, Debug, Default)]
pub struct Isolation {
    /// The highest pulse in any other node's heartbeat.
    seen: Option<Pulse>,
    /// When this node first and last saw the pulse advance.
    advancing: Option<(Stamp, Stamp)>,
    /// The time of the previous check, and the time of the last reply from a controller as of that check.
    previous: Option<(Stamp, Option<Stamp>)>,
}

impl Isolation {
    /// Evaluates the node's connectivity. `contact` is the time of the last reply from a controller; the node is in
    /// touch while that reply is younger than `silent_ns`. `pulse` is the highest pulse in the other nodes' heartbeats,
    /// or an error if the storage did not answer.
    pub fn look(
        &mut self,
        now: Stamp,
        contact: Option<Stamp>,
        silent_ns: u64,
        pulse: Result<Option<Pulse>, ()>,
    ) -> Connectivity {
        let (looked_at, known_contact) =
            self.previous.replace((now, contact)).unwrap_or((now, contact));
        if contact.is_some_and(|at| now.since(&at) < silent_ns) {
            self.restart();
            return Connectivity::InTouch;
        }
        if contact != known_contact {
            // A controller has replied since the previous check, but that reply is already older than a lease. Start
            // over, because pulses from before the reply say nothing about the silence after it.
            self.restart();
        }
        let Ok(pulse) = pulse else {
            // The storage does not answer, so start over. A pulse that cannot be read is no evidence of a quorum, and a
            // node without storage could not hand its VMs over anyway.
            self.restart();
            return Connectivity::Blind;
        };
        if now.since(&looked_at) > GAP_NS_MAX {
            // The previous call was long ago, so this pulse may have been written at any time since. Ignore it, and let
            // the next call record the pulse that later ones are compared with.
            self.seen = None;
        } else if pulse > self.seen {
            // The first pulse that is read does not count as an advance, because there is no earlier one to compare it
            // with.
            if self.seen.is_some() {
                let first = self.advancing.map_or(now, |(first, _)| first);
                self.advancing = Some((first, now));
            }
            self.seen = pulse;
        }
        self.advancing = self.advancing.filter(|(_, last)| now.since(last) < STALE_NS);
        match self.advancing {
            Some((first, _)) => Connectivity::CutOff { for_ns: now.since(&first) },
            None => Connectivity::NoQuorum,
        }
    }

    fn restart(&mut self) {
        (self.seen, self.advancing) = (None, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;
    const SILENT: u64 = 3 * SECOND;

    fn at(seconds: u64) -> Stamp {
        Stamp { boot_ns: seconds * SECOND, raw_ns: seconds * SECOND }
    }

    fn pulse(term: u64, ms: u64) -> Result<Option<Pulse>, ()> {
        Ok(Some(Pulse { term, ms }))
    }

    #[test]
    fn only_a_pulse_that_advances_shows_a_quorum() {
        let mut isolation = Isolation::default();
        let mut look = |now, pulse| isolation.look(at(now), Some(at(0)), SILENT, pulse);
        assert_eq!(look(2, pulse(1, 1)), Connectivity::InTouch);
        assert_eq!(
            look(3, pulse(1, 7)),
            Connectivity::NoQuorum,
            "the pulse may predate the silence"
        );
        assert_eq!(look(4, pulse(1, 7)), Connectivity::NoQuorum);
        assert_eq!(look(5, pulse(1, 8)), Connectivity::CutOff { for_ns: 0 });
        assert_eq!(
            look(9, pulse(2, 1)),
            Connectivity::CutOff { for_ns: 4 * SECOND },
            "a later term"
        );
        assert_eq!(look(10, pulse(1, 9)), Connectivity::CutOff { for_ns: 5 * SECOND });
        assert_eq!(look(23, pulse(1, 99)), Connectivity::CutOff { for_ns: 18 * SECOND });
        assert_eq!(
            look(24, pulse(2, 1)),
            Connectivity::NoQuorum,
            "a pulse of an older term does not count"
        );
        assert_eq!(look(25, pulse(2, 2)), Connectivity::CutOff { for_ns: 0 }, "the count restarts");
    }

    #[test]
    fn contact_or_storage_failure_resets_isolation_detection() {
        let mut isolation = Isolation::default();
        let look = |isolation: &mut Isolation, now, contact, pulse| {
            isolation.look(at(now), contact, SILENT, pulse)
        };
        look(&mut isolation, 3, None, pulse(1, 1));
        assert_eq!(look(&mut isolation, 4, None, pulse(1, 2)), Connectivity::CutOff { for_ns: 0 });
        assert_eq!(look(&mut isolation, 5, None, Err(())), Connectivity::Blind);
        assert_eq!(look(&mut isolation, 6, None, pulse(1, 3)), Connectivity::NoQuorum);
        assert_eq!(look(&mut isolation, 7, None, pulse(1, 4)), Connectivity::CutOff { for_ns: 0 });
        assert_eq!(look(&mut isolation, 8, Some(at(8)), pulse(1, 5)), Connectivity::InTouch);
        assert_eq!(look(&mut isolation, 12, Some(at(8)), pulse(1, 6)), Connectivity::NoQuorum);
        assert_eq!(look(&mut isolation, 13, Some(at(8)), Ok(None)), Connectivity::NoQuorum);
    }

    /// A regression test for a case that the simulator found: the quorum was lost while the host was suspended.
    #[test]
    fn a_pulse_that_advanced_during_a_suspend_is_no_sign_of_a_quorum() {
        // The host is suspended between the checks at times 3 and 23. The check at 23 may use heartbeats that were read
        // just before the suspend (pulse 1), or after it (pulse 9).
        for read_first in [1, 9] {
            let mut isolation = Isolation::default();
            let mut look = |now, pulse| isolation.look(at(now), Some(at(0)), SILENT, pulse);
            look(3, pulse(1, 1));
            assert_eq!(look(23, pulse(1, read_first)), Connectivity::NoQuorum);
            assert_eq!(look(24, pulse(1, 9)), Connectivity::NoQuorum);
            assert_eq!(look(25, pulse(1, 10)), Connectivity::CutOff { for_ns: 0 });
        }
    }

    #[test]
    fn reply_between_two_checks_resets_isolation_detection() {
        let mut isolation = Isolation::default();
        let mut look =
            |now, contact, pulse| isolation.look(at(now), Some(at(contact)), SILENT, pulse);
        look(3, 0, pulse(1, 1));
        assert_eq!(look(4, 0, pulse(1, 2)), Connectivity::CutOff { for_ns: 0 });
        assert_eq!(look(9, 5, pulse(1, 3)), Connectivity::NoQuorum, "it may predate the answer");
        assert_eq!(look(10, 5, pulse(1, 3)), Connectivity::NoQuorum);
        assert_eq!(look(11, 5, pulse(1, 4)), Connectivity::CutOff { for_ns: 0 });
    }
}
