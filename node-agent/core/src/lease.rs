//! This node's lease: the deadline until which it may run VMs under the lease arbiter.
//!
//! ```text
//!                  matching answer                     either clock passes t_s + L
//!   never granted -----------------> granted until D --------------------------> expired
//!                                      ^   |  ^                                     |
//!                                      +---+  +-------------------------------------+
//!                                 later answer         matching answer to a newer request
//! ```
//!
//! The renewal task owns the lease. This node timestamps each request before sending it, and a reply extends the lease
//! to that timestamp (`t_s`) plus the lease's length (L), so network delay can only shorten it. A reply counts only for
//! the newest request, and only once; the deadline never moves back. A crash of the agent loses the lease: the next
//! agent starts at `never granted` and requests one. The VMMs keep the deadline in their lease pages.
//!
//! *Two clocks.* The VMMs get the deadline in CLOCK_BOOTTIME, because that clock counts time in suspend and cannot be
//! set. It can be slewed, though, so the agent also reads CLOCK_MONOTONIC_RAW. The lease expires as soon as *either*
//! clock has advanced by L since the request.
//!
//! Only the time since the request is compared, never the time since boot: the difference between the clocks grows
//! without bound (500 ppm is 43 s a day), and a deadline that included it would be late by that much. Over one lease,
//! the rates differ by far less than the drift d = 0.1 that the waiting formulas of the lease protocol allow.

use bellwether_types::BootId;

/// The longest lease that an agent accepts from a controller. A longer lease can only be a mistake, and is shortened to
/// this. Accepting it would break the leader's calculation of how long to wait before a failover.
pub const LEASE_MS_MAX: u64 = 60_000;

/// Contact with a controller counts as recent for this many lease periods, and for at least [`CONTACT_NS_MIN`].
const CONTACT_LEASES: u64 = 10;
const CONTACT_NS_MIN: u64 = 30_000_000_000;

/// Whether the last registration or renewal of this boot was recent enough to start a guest.
pub fn is_recent(last_contact: Option<Stamp>, now: Stamp, lease_ms: u64) -> bool {
    let recent_ns = lease_ms.saturating_mul(CONTACT_LEASES * 1_000_000).max(CONTACT_NS_MIN);
    last_contact.is_some_and(|at| now.since(&at) < recent_ns)
}

/// One reading of both clocks, nanoseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stamp {
    /// CLOCK_BOOTTIME.
    pub boot_ns: u64,
    /// CLOCK_MONOTONIC_RAW.
    pub raw_ns: u64,
}

impl Stamp {
    /// Nanoseconds since `earlier`, by whichever clock has advanced more.
    pub fn since(&self, earlier: &Self) -> u64 {
        let boot = self.boot_ns.saturating_sub(earlier.boot_ns);
        let raw = self.raw_ns.saturating_sub(earlier.raw_ns);
        boot.max(raw)
    }
}

/// The lease request in a renewal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseRequest {
    pub nonce: u64,
    pub boot_id: BootId,
    /// When the request was sent: `t_s` in the module's diagram.
    pub stamp: Stamp,
}

/// The effect of a reply on the lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseAnswer {
    /// The lease now ends at this CLOCK_BOOTTIME, nanoseconds.
    Granted { deadline_ns: u64 },
    /// The reply was ignored, because it is a duplicate or does not answer the newest request.
    NotAsked,
    /// The reply was ignored, because it would not extend the lease.
    NotLater,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseState {
    NeverGranted,
    GrantedUntil { deadline_ns: u64 },
    Expired { since_ns: u64 },
}

#[derive(Clone, Copy, Debug)]
struct Granted {
    stamp: Stamp,
    length_ns: u64,
}

impl Granted {
    fn deadline_ns(&self) -> u64 {
        self.stamp.boot_ns.saturating_add(self.length_ns)
    }
}

/// The lease's state machine.
#[derive(Clone, Debug)]
pub struct Lease {
    boot_id: BootId,
    nonce: u64,
    /// The newest request, until it is answered.
    pending: Option<LeaseRequest>,
    granted: Option<Granted>,
}

impl Lease {
    /// Creates a lease in the state `never granted`. Request nonces start from `first_nonce`, so that a late reply to
    /// an earlier agent process does not match a new request.
    pub fn new(boot_id: BootId, first_nonce: u64) -> Self {
        Self { boot_id, nonce: first_nonce, pending: None, granted: None }
    }

    /// Creates a request with the timestamp `now`. Replies to earlier requests are ignored from now on.
    pub fn request(&mut self, now: Stamp) -> LeaseRequest {
        self.nonce = self.nonce.wrapping_add(1);
        let request = LeaseRequest { nonce: self.nonce, boot_id: self.boot_id, stamp: now };
        self.pending = Some(request);
        request
    }

    /// Handles a reply to a renewal.
    pub fn answer(&mut self, nonce: u64, lease_ms: u64) -> LeaseAnswer {
        let Some(request) = self.pending.take_if(|request| request.nonce == nonce) else {
            return LeaseAnswer::NotAsked;
        };
        let length_ns = lease_ms.min(LEASE_MS_MAX).saturating_mul(1_000_000);
        let granted = Granted { stamp: request.stamp, length_ns };
        if self.granted.is_some_and(|old| granted.deadline_ns() <= old.deadline_ns()) {
            return LeaseAnswer::NotLater;
        }
        self.granted = Some(granted);
        LeaseAnswer::Granted { deadline_ns: granted.deadline_ns() }
    }

    /// The state of the lease at `now`. The lease expires as soon as its length has elapsed on either `CLOCK_BOOTTIME`
    /// or `CLOCK_MONOTONIC_RAW`.
    pub fn state(&self, now: Stamp) -> LeaseState {
        match self.granted {
            None => LeaseState::NeverGranted,
            Some(granted) if now.since(&granted.stamp) < granted.length_ns => {
                LeaseState::GrantedUntil { deadline_ns: granted.deadline_ns() }
            }
            Some(granted) => LeaseState::Expired { since_ns: granted.deadline_ns() },
        }
    }

    pub fn is_live(&self, now: Stamp) -> bool {
        matches!(self.state(now), LeaseState::GrantedUntil { .. })
    }
}
