//! A peer on the bridge `br0` that keeps sending echo requests to the test guest, and records the replies.

use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bellwether_guest_logic::bench::HOST_MAC;
use bellwether_guest_logic::echo::Echo;
use bellwether_proto::v1;
use bellwether_tap::Tap;
use bellwether_types::Mac;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::torture::Rng;
use crate::{Guest, wait_for};

const BRIDGE: &str = "br0";
const GUEST_MAC: Mac = Mac([2, 0, 0, 0, 0, 2]);
/// The longest of the random delays between a reply and the next request. They keep requests out of step with syncs.
const DELAY_US_MAX: u64 = 20_000;
/// The bounds of the timeout for a reply, which follows the last round trip.
const TIMEOUTS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(200));

/// Gives the guest the NIC and the driver that answer a [`Peer`].
pub fn answering(mut guest: Guest) -> Guest {
    let nic = v1::Nic { bridge: BRIDGE.into(), mac: GUEST_MAC.to_string(), ..<_>::default() };
    guest.nics.push(nic);
    guest.cmdline.push_str(" net=2");
    guest
}

#[derive(Clone, Copy, Debug)]
pub struct Reply {
    pub asked_at: Instant,
    pub at: Instant,
    echo: Echo,
}

/// Dropping it ends the requests.
pub struct Peer(Arc<Mutex<Vec<Reply>>>);

impl Peer {
    pub fn start() -> Result<Self> {
        let (tap, replies) = (Tap::plug(BRIDGE, None)?, Arc::default());
        tap.set_up(true)?;
        let record = Arc::downgrade(&replies);
        thread::spawn(move || {
            bellwether_schedule::be_prompt();
            ask(&tap, &record).inspect_err(|error| eprintln!("the echo requests: {error:#}"))
        });
        Ok(Self(replies))
    }

    /// Waits for the replies to `count` requests that are sent after `since`.
    pub async fn replies(&self, since: Instant, count: usize) -> Result<Vec<Reply>> {
        wait_for("the guest's echo replies", Duration::from_secs(120), async || {
            let all = self.0.lock();
            let later = &all[all.partition_point(|it| it.asked_at < since)..];
            Ok(later.get(..count).map(Vec::from))
        })
        .await
    }

    /// The longest time between two of the replies that have arrived in this period.
    pub fn longest_gap(&self, period: RangeInclusive<Instant>) -> Duration {
        let times =
            Vec::from_iter(self.0.lock().iter().map(|it| it.at).filter(|at| period.contains(at)));
        times.windows(2).map(|it| it[1] - it[0]).max().unwrap_or_default()
    }

    /// Fails if the guest has forgotten a reply that arrived here.
    pub fn check(&self) -> Result<()> {
        self.0.lock().windows(2).try_for_each(|it| follows(it[0].echo, it[1].echo))
    }
}

/// A frame may be lost, and a standby may repeat the last one.
fn follows(seen: Echo, next: Echo) -> Result<()> {
    ensure!(
        next == seen || next.previous >= seen.number,
        "broken promise: the guest took back {seen:?} with {next:?}"
    );
    Ok(())
}

fn ask(tap: &Tap, record: &Weak<Mutex<Vec<Reply>>>) -> Result<()> {
    let (mut asked, mut timeout, mut rng) = (Vec::new(), TIMEOUTS.1, Rng::new(1));
    while let Some(record) = record.upgrade() {
        asked.push(Instant::now());
        let number = asked.len() as u64;
        tap.send(&Echo { to: GUEST_MAC.0, from: HOST_MAC, number, previous: 0 }.encode())?;
        while let Some(echo) = receive(tap, timeout)? {
            // An earlier peer's requests can still be answered.
            let Some(&asked_at) = asked.get((echo.number as usize).wrapping_sub(1)) else {
                continue;
            };
            record.lock().push(Reply { asked_at, at: Instant::now(), echo });
            if echo.number == number {
                timeout = (4 * asked_at.elapsed()).clamp(TIMEOUTS.0, TIMEOUTS.1);
                #[expect(clippy::disallowed_methods, reason = "the delay is part of the load")]
                thread::sleep(Duration::from_micros(rng.below(DELAY_US_MAX)));
                break;
            }
        }
    }
    Ok(())
}

fn receive(tap: &Tap, timeout: Duration) -> Result<Option<Echo>> {
    let (timeout, mut packet) = (Timespec::try_from(timeout)?, [0; 2048]);
    while poll(&mut [PollFd::new(tap, PollFlags::IN)], Some(&timeout)) != Ok(0) {
        let echo = tap.receive(&mut packet)?.and_then(|bytes| Echo::decode(&packet[..bytes]));
        if echo.is_some_and(|it| it.from == GUEST_MAC.0) {
            return Ok(echo);
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_or_repeated_reply_is_accepted_and_a_forgotten_one_is_not() {
        let reply = |number, previous| {
            let echo = Echo { to: HOST_MAC, from: GUEST_MAC.0, number, previous };
            Echo::decode(&echo.encode()).unwrap()
        };
        for (number, previous) in [(6, 5), (5, 4), (9, 7)] {
            follows(reply(5, 4), reply(number, previous)).unwrap();
        }
        for (number, previous) in [(6, 4), (5, 3), (6, 0)] {
            follows(reply(5, 4), reply(number, previous)).unwrap_err();
        }
    }
}
