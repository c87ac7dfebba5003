//! The arithmetic of rate limits, for the web port and for logins and changes at the leader.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

/// The size and refill rate of a token bucket. A bucket's whole state is the time at which it is full again.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    pub burst: u32,
    /// The time after which one more token is there.
    pub refill: Duration,
}

impl Rate {
    pub const fn new(burst: u32, refill: Duration) -> Self {
        Self { burst, refill }
    }

    /// How long it takes until the bucket has a token.
    pub fn wait(self, full_at: Duration, now: Duration) -> Duration {
        full_at.saturating_sub(now + self.refill * self.burst.saturating_sub(1))
    }

    pub fn charge(self, full_at: &mut Duration, now: Duration) {
        *full_at = now.max(*full_at) + self.refill;
    }
}

/// The address under which a client is counted. One IPv6 host can use any address of its /64.
pub fn client_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        v4 => v4,
    }
}
