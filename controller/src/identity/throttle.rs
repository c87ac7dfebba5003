//! Limits failed logins with token buckets: by user and address, by address, and by user.
//!
//! A login attempt takes its tokens before the password is checked, and gets them back if the password was right. So
//! parallel and cancelled attempts count too. If a user has logged in from an address before, only the bucket for that
//! user and address applies, so attackers elsewhere cannot lock the user out. The buckets are in the leader's memory; a
//! new leader starts with full ones.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use bellwether_gateway::client_of;
use bellwether_types::rate::Rate;
use parking_lot::Mutex;

use crate::base::error::{Error, rate_limited};

const BUCKETS_MAX: usize = 16_384;
const FAMILIAR_MAX: usize = 4096;

#[derive(Clone, PartialEq, Eq, Hash)]
enum Key {
    Pair(String, IpAddr),
    Address(IpAddr),
    User(String),
}

impl Key {
    /// The allowed rate of failures.
    const fn rate(&self) -> Rate {
        match self {
            Self::Pair(..) => Rate::new(5, Duration::from_secs(60)),
            Self::Address(_) => Rate::new(30, Duration::from_secs(10)),
            Self::User(_) => Rate::new(50, Duration::from_secs(20)),
        }
    }
}

#[derive(Default)]
pub struct Throttle(Mutex<Buckets>);

#[derive(Default)]
struct Buckets {
    /// When each token bucket will be full again. A bucket that is not listed is full.
    full_at: HashMap<Key, Duration>,
    /// The user and address pairs that have logged in, most recent last.
    familiar: VecDeque<Key>,
}

/// A login attempt that has taken its tokens from the buckets. If it is dropped without a refund, it counts as a
/// failure.
pub struct Attempt<'a> {
    throttle: &'a Throttle,
    address: IpAddr,
    keys: Vec<Key>,
}

impl Throttle {
    /// Charges a login attempt to its token buckets, or fails with the time after which to retry. Without a user, only
    /// the bucket of the client's address is charged.
    pub fn begin(
        &self,
        user: Option<&str>,
        address: IpAddr,
        now_ms: u64,
    ) -> Result<Attempt<'_>, Error> {
        let mut attempt = Attempt { throttle: self, address: client_of(address), keys: Vec::new() };
        attempt.charge(user, now_ms).map(|()| attempt)
    }
}

impl Buckets {
    fn wait(&self, key: &Key, now: Duration) -> Duration {
        key.rate().wait(self.full_at.get(key).copied().unwrap_or_default(), now)
    }

    /// Makes room for `wanted` new buckets. A forgotten bucket counts as full, so the fullest buckets are forgotten
    /// first. Otherwise a flood of new names could refill the bucket of an account that is under attack.
    fn make_room(&mut self, wanted: usize, now: Duration) {
        if self.full_at.len() + wanted <= BUCKETS_MAX {
            return;
        }
        let mut times: Vec<Duration> = self.full_at.values().copied().collect();
        let cutoff = now.max(*times.select_nth_unstable(BUCKETS_MAX / 4).1);
        self.full_at.retain(|_, at| *at > cutoff);
    }
}

impl Attempt<'_> {
    /// Charges the buckets of a user, except those that this attempt has already been charged to.
    pub fn charge(&mut self, user: Option<&str>, now_ms: u64) -> Result<(), Error> {
        let (mut buckets, address) = (self.throttle.0.lock(), self.address);
        let now = Duration::from_millis(now_ms);
        let mut keys = vec![Key::Address(address)];
        if let Some(user) = user {
            let pair = Key::Pair(user.to_owned(), address);
            if buckets.familiar.contains(&pair) {
                keys.clear()
            } else {
                keys.push(Key::User(user.to_owned()))
            }
            keys.push(pair);
        }
        keys.retain(|key| !self.keys.contains(key));
        let wait = keys.iter().map(|key| buckets.wait(key, now)).max().unwrap_or_default();
        if !wait.is_zero() {
            return Err(rate_limited("too many failed attempts", wait));
        }
        buckets.make_room(keys.len(), now);
        for key in &keys {
            key.rate().charge(buckets.full_at.entry(key.clone()).or_default(), now, 1);
        }
        self.keys.extend(keys);
        Ok(())
    }

    /// Returns the attempt's tokens to the buckets, because the attempt was not a wrong guess. The tokens of earlier
    /// failures are not returned, so entering the right password gives no extra guesses at the one-time code.
    pub fn refund(self) {
        let mut buckets = self.throttle.0.lock();
        for key in &self.keys {
            if let Some(at) = buckets.full_at.get_mut(key) {
                *at = at.saturating_sub(key.rate().refill);
            }
        }
    }

    /// Records that the attempt opened a session.
    pub fn succeed(self) {
        for pair in self.keys.iter().filter(|key| matches!(key, Key::Pair(..))) {
            let mut buckets = self.throttle.0.lock();
            buckets.familiar.retain(|it| it != pair);
            if buckets.familiar.len() == FAMILIAR_MAX {
                buckets.familiar.pop_front();
            }
            buckets.familiar.push_back(pair.clone());
        }
        self.refund();
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use bellwether_schema::CODE_HEADER;

    use super::*;

    fn host(number: u32) -> IpAddr {
        Ipv4Addr::from_bits(number).into()
    }

    #[test]
    fn attempts_in_flight_count_until_they_are_refunded() {
        let throttle = Throttle::default();
        let begin = |now_ms| throttle.begin(Some("ada"), host(1), now_ms);
        let mut running: Vec<_> = (0..5).map(|_| begin(0).unwrap()).collect();
        let refusal = begin(500).err().unwrap();
        assert_eq!(refusal.message(), "too many failed attempts; try again in 60 s");
        assert_eq!(
            tonic::Status::from(refusal).metadata().get(CODE_HEADER).unwrap(),
            "rate_limited"
        );
        running.pop().unwrap().refund();
        assert!(begin(500).is_ok() && begin(500).is_err());
        assert!(begin(60_000).is_ok() && begin(60_000).is_err());
        assert!(throttle.begin(Some("ada"), host(2), 60_000).is_ok());
    }

    #[test]
    fn one_network_cannot_try_many_users() {
        let throttle = Throttle::default();
        let allowed = (0..100).filter(|number| {
            let address = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, *number).into();
            throttle.begin(Some(&format!("user-{number}")), address, 0).is_ok()
        });
        assert_eq!(allowed.count(), 30);
    }

    #[test]
    fn attackers_are_throttled_but_cannot_lock_a_user_out() {
        let throttle = Throttle::default();
        throttle.begin(Some("admin"), host(0), 0).unwrap().succeed();
        let allowed = (1..100).filter(|it| throttle.begin(Some("admin"), host(*it), 0).is_ok());
        assert_eq!(allowed.count(), 50);
        assert!(throttle.begin(Some("admin"), host(0), 0).is_ok());
    }

    #[test]
    fn failures_of_others_at_a_shared_address_do_not_lock_a_user_out() {
        let throttle = Throttle::default();
        throttle.begin(Some("ada"), host(0), 0).unwrap().succeed();
        while throttle.begin(None, host(0), 0).is_ok() {}
        assert!(throttle.begin(Some("bob"), host(0), 0).is_err());
        assert!(throttle.begin(Some("ada"), host(0), 0).is_ok());
    }

    #[test]
    fn a_login_flood_uses_bounded_memory_and_does_not_reset_a_throttled_user() {
        let throttle = Throttle::default();
        while throttle.begin(Some("ada"), host(0), 0).is_ok() {}
        for number in 1..10_000 {
            assert!(throttle.begin(Some(&number.to_string()), host(number), 0).is_ok());
        }
        assert!(throttle.0.lock().full_at.len() <= BUCKETS_MAX);
        assert!(throttle.begin(Some("ada"), host(0), 0).is_err());
    }
}
