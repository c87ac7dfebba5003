//! Resource limits, per client and in total.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use bellwether_schema::ErrorCode;
use bellwether_types::rate::Rate;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;

use crate::error::ApiError;

/// The most clients and credentials whose rates are tracked at one time.
const BUCKETS_MAX: usize = 100_000;
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The section `[web.limits]` of `controller.toml`.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// The rate limit, which applies separately to each client address and to each credential.
    pub requests_per_s: NonZeroU32,
    pub burst: NonZeroU32,
    /// The maximum size of a JSON body.
    pub body_bytes: NonZeroU32,
    /// The maximum number of connections. They use file descriptors, which the controller's other ports need too.
    pub connections: NonZeroU32,
    pub connections_per_address: NonZeroU32,
    /// The maximum number of requests in progress, including open streams.
    pub requests: NonZeroU32,
    pub requests_per_address: NonZeroU32,
}

impl Default for Limits {
    fn default() -> Self {
        let of = |number| NonZeroU32::new(number).unwrap_or(NonZeroU32::MIN);
        Self {
            requests_per_s: of(100),
            burst: of(500),
            body_bytes: of(1 << 20),
            connections: of(512),
            connections_per_address: of(128),
            requests: of(1024),
            requests_per_address: of(256),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Key {
    Address(IpAddr),
    /// The hash of a credential, so that the secret itself is not kept.
    Credential(u64),
}

/// The token buckets for rate limiting. Each bucket is stored as the time at which it will be full again.
pub struct Rates {
    per_s: NonZeroU32,
    rate: Rate,
    begun: Instant,
    hasher: RandomState,
    buckets: Mutex<Buckets>,
}

#[derive(Default)]
struct Buckets {
    full_at: HashMap<Key, Duration>,
    swept_at: Duration,
}

impl Rates {
    pub fn new(limits: &Limits) -> Self {
        let interval = Duration::from_secs(1) / limits.requests_per_s.get();
        Self {
            per_s: limits.requests_per_s,
            rate: Rate::new(limits.burst.get(), interval),
            begun: Instant::now(),
            hasher: RandomState::new(),
            buckets: Mutex::default(),
        }
    }

    /// Counts a request, or refuses it if the rate is exceeded. A refused client may send another request within a
    /// second.
    pub fn take(&self, address: IpAddr, secret: Option<&str>) -> Result<(), ApiError> {
        let now = self.begun.elapsed();
        let mut buckets = self.buckets.lock();
        if now >= buckets.swept_at + SWEEP_INTERVAL {
            buckets.full_at.retain(|_, full_at| *full_at > now);
            buckets.swept_at = now;
        }
        let credential = secret.map(|secret| Key::Credential(self.hasher.hash_one(secret)));
        let keys = [Some(Key::Address(client_of(address))), credential];
        for key in keys.iter().flatten() {
            let has_room = match buckets.full_at.get(key) {
                Some(full_at) => self.rate.wait(*full_at, now).is_zero(),
                None => buckets.full_at.len() < BUCKETS_MAX,
            };
            if !has_room {
                let whose = if matches!(key, Key::Address(_)) { "address" } else { "credential" };
                let text = format!("this {whose} makes more than {} requests a second", self.per_s);
                return Err(ApiError::new(ErrorCode::RateLimited, text));
            }
        }
        for key in keys.into_iter().flatten() {
            self.rate.charge(buckets.full_at.entry(key).or_default(), now, 1);
        }
        Ok(())
    }
}

/// The address under which a client's requests are counted. For IPv6 it is the /64 prefix, because one host can use any
/// address in its /64.
pub fn client_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        v4 => v4,
    }
}

pub fn too_many_requests() -> ApiError {
    let text = "too many requests and streams are under way; close some, and try again";
    ApiError::new(ErrorCode::RateLimited, text)
}

/// Counts the connections or requests in progress (*slots*), in total and per client.
pub struct Slots {
    total_max: u32,
    each_max: u32,
    used: Arc<Mutex<Used>>,
}

#[derive(Default)]
struct Used {
    total: u32,
    by_client: HashMap<IpAddr, u32>,
}

/// One connection or request that counts against the limits of [`Slots`] until this value is dropped.
pub struct Slot {
    client: IpAddr,
    used: Arc<Mutex<Used>>,
}

impl Slots {
    pub fn new(total_max: NonZeroU32, each_max: NonZeroU32) -> Self {
        Self { total_max: total_max.get(), each_max: each_max.get(), used: Arc::default() }
    }

    pub fn take(&self, address: IpAddr) -> Option<Slot> {
        let client = client_of(address);
        let mut used = self.used.lock();
        let own = used.by_client.get(&client).copied().unwrap_or(0);
        if used.total >= self.total_max || own >= self.each_max {
            return None;
        }
        used.total += 1;
        used.by_client.insert(client, own + 1);
        Some(Slot { client, used: Arc::clone(&self.used) })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut used = self.used.lock();
        used.total -= 1;
        if let Some(own @ 2..) = used.by_client.remove(&self.client) {
            used.by_client.insert(self.client, own - 1);
        }
    }
}
