//! The loads that a running guest is measured under, one at a time.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bellwether_cluster_tests::echo::Peer;
use bellwether_cluster_tests::lines::Line;
use bellwether_cluster_tests::measure::median;
use bellwether_cluster_tests::vmm;
use bellwether_proto::v1::StandbyStatus;

use crate::compare::serial::Serial;
use crate::statistics::spread;

/// The guest's dirty rate, unless a row names another.
pub const DIRTY_MIB_S: u64 = 8;
const PAGES_PER_MIB: f64 = 256.0;
const REQUESTS: usize = 500;
/// A rate is the median of this many samples.
const SAMPLES: usize = 3;
const SAMPLE_TIME: Duration = Duration::from_secs(1);
/// The VMM reports the pauses of its last whole period of 2 s. After this long, that period has had the new load.
const PAUSE_TIME: Duration = Duration::from_millis(4200);
const UNLIMITED_MIB_S: u64 = 1 << 20;

pub struct Load {
    /// The median, the 99th percentile and the maximum.
    pub round_trips_ms: [f64; 3],
    pub flushed_per_s: f64,
}

impl Load {
    pub async fn measure(serial: &Serial) -> Result<Self> {
        let replies = Peer::start()?.replies(Instant::now(), REQUESTS).await?;
        let round_trips = replies.iter().map(|it| (it.at - it.asked_at).as_secs_f64() * 1e3);
        Ok(Self {
            round_trips_ms: spread(round_trips.collect()),
            flushed_per_s: under(serial, "journal_ms", 1, |it| it.flushed).await?,
        })
    }
}

/// How fast the guest checks its memory, with all the CPU time that it gets.
///
/// The measurement begins after a whole pass. KVM maps each page again once dirty logging is turned on or off. With
/// shadow paging that also marks the page as dirty, so the first pass sends all of them to the standby again.
pub async fn speed_mib_s(serial: &Serial) -> Result<f64> {
    serial.set_rate("verify_mib_s", UNLIMITED_MIB_S).await?;
    serial.whole_pass_since(serial.mark()).await?;
    under(serial, "verify_mib_s", UNLIMITED_MIB_S, |it| it.verified_mib).await
}

/// The median pause of a sync at this dirty rate, and the rate that the guest has reached.
pub async fn pause_ms(serial: &Serial, socket: &Path, mib_s: u64) -> Result<(f64, f64)> {
    serial.set_rate("dirty_mib_s", mib_s).await?;
    let generation = ready_standby(socket).await?.generation;
    let dirtied = Rates::during(serial, PAUSE_TIME).await?.dirtied_mib;
    let status = ready_standby(socket).await?;
    ensure!(status.generation == generation, "the standby was replaced during the measurement");
    serial.set_rate("dirty_mib_s", DIRTY_MIB_S).await?;
    Ok((status.median_pause_us as f64 / 1e3, dirtied))
}

pub async fn ready_standby(primary: &Path) -> Result<StandbyStatus> {
    let status = vmm::status(primary).await?.standby.unwrap_or_default();
    ensure!(status.state == "ready", "the standby is not ready: {status:?}");
    Ok(status)
}

/// Measures a rate while one of the guest's parameters is set.
async fn under(serial: &Serial, key: &str, value: u64, of: fn(Rates) -> f64) -> Result<f64> {
    serial.set_rate(key, value).await?;
    let mut samples = Vec::new();
    for _ in 0..SAMPLES {
        samples.push(of(Rates::during(serial, SAMPLE_TIME).await?));
    }
    serial.set_rate(key, 0).await?;
    Ok(median(samples))
}

/// The guest's work in each second of its clock, which keeps running during syncs.
struct Rates {
    dirtied_mib: f64,
    verified_mib: f64,
    flushed: f64,
}

impl Rates {
    async fn during(serial: &Serial, time: Duration) -> Result<Self> {
        let counters = async || match serial.stats().await? {
            Line::Stats { ns, written, verified, journal, .. } => {
                Ok([ns, written, verified, journal])
            }
            other => bail!("unexpected reply from the guest: {other:?}"),
        };
        let before = counters().await?;
        tokio::time::sleep(time).await;
        let after = counters().await?;
        let [ns, written, verified, journal] =
            std::array::from_fn(|at| (after[at] - before[at]) as f64);
        let seconds = ns / 1e9;
        Ok(Self {
            dirtied_mib: written / PAGES_PER_MIB / seconds,
            verified_mib: verified / PAGES_PER_MIB / seconds,
            flushed: journal / seconds,
        })
    }
}
