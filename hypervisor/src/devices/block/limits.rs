//! The throughput and IOPS limits of one disk.

use std::time::Duration;

use bellwether_types::rate::Bucket;
use bellwether_types::{DiskLimits, disk::BURST_MS};

use super::request::Request;

/// Token buckets for a disk's bytes and requests per second.
#[derive(Debug)]
pub struct Limits {
    bytes: Bucket,
    requests: Bucket,
}

impl Limits {
    pub fn new(limits: DiskLimits) -> Self {
        let burst_ms = if limits.burst_ms == 0 { BURST_MS } else { limits.burst_ms };
        let burst = Duration::from_millis(burst_ms.into());
        Self {
            bytes: Bucket::full(u64::from(limits.mib_s) << 20, burst),
            requests: Bucket::full(limits.iops.into(), burst),
        }
    }

    /// How long the next request has to wait.
    pub fn wait(&self, now_ns: u64) -> Duration {
        let now = Duration::from_nanos(now_ns);
        self.bytes.wait(now).max(self.requests.wait(now))
    }

    /// Charges a request to the token buckets of both limits: bandwidth and IOPS.
    pub fn pay(&mut self, now_ns: u64, request: &Request) {
        let bytes = request.data.iter().map(|piece| u64::from(piece.len)).sum();
        let now = Duration::from_nanos(now_ns);
        self.bytes.charge(now, bytes);
        self.requests.charge(now, 1);
    }
}
