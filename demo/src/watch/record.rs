//! The observations of a VM, and the checks on them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::lines::Line;
use crate::vmm::Incarnation;

/// The tolerance for late console output. The last line of a killed VMM may be read a little after the first line of
/// the next VMM.
const DRAIN: Duration = Duration::from_millis(500);

/// Keeps node numbers unique across sites: the record adds `site index * NODES_PER_SITE` to each node's number.
pub const NODES_PER_SITE: usize = 100;

/// One line of the guest's output, with its origin and time of arrival.
#[derive(Clone, Debug)]
pub struct GuestLine {
    /// When the line arrived at the host.
    pub at: Instant,
    /// The index of the incarnation that printed it.
    pub who: usize,
    pub line: Line,
}

/// A `tick` line, which the test guest prints periodically. It is timed by both the host's clock and the guest's.
#[derive(Clone, Copy, Debug)]
pub struct Tick {
    pub at: Instant,
    pub who: usize,
    pub number: u64,
    pub ns: u64,
}

impl Tick {
    /// Estimates the host time at which the guest's clock was zero. This tick line took time to reach the host, so the
    /// estimate is slightly late.
    fn zero(&self) -> Instant {
        self.at.checked_sub(Duration::from_nanos(self.ns)).unwrap_or(self.at)
    }
}

/// A period in which the test guest's timer did not tick. A guest that prints only some of its ticks reports such
/// periods itself.
#[derive(Clone, Copy, Debug)]
pub struct Pause {
    /// The length of the pause by the guest's clock.
    pub inside: Duration,
    /// When the pause began (`from`) and ended (`to`), by the host's clock.
    pub from: Instant,
    pub to: Instant,
    /// The incarnation in which the guest resumed.
    pub who: usize,
}

/// The interval between two consecutive tick lines.
#[derive(Clone, Copy, Debug)]
pub struct Gap {
    /// The time between the two tick lines, by the guest's clock.
    pub inside: Duration,
    /// The time between the arrivals of the two tick lines, by the host's clock.
    pub outside: Duration,
    /// The incarnations in which the guest printed the tick lines before and after this gap.
    pub from: usize,
    pub to: usize,
}

/// The observations of one VMM process.
#[derive(Clone, Debug)]
pub struct Seen {
    pub incarnation: Incarnation,
    /// When the first "running" reply arrived.
    first_running: Option<Instant>,
    /// The sending time of the last status query to which the VMM replied "running".
    last_running: Option<Instant>,
    /// The number of forced failovers between sites since this VMM was first seen. Such a failover may start the VM at
    /// the other site while this VMM still runs.
    failovers_since: u32,
}

impl Seen {
    fn site(&self) -> usize {
        self.incarnation.node / NODES_PER_SITE
    }
}

/// Everything seen of one VM.
#[derive(Default, Debug)]
pub struct Record {
    pub incarnations: Vec<Seen>,
    pub lines: Vec<GuestLine>,
}

impl Record {
    /// Adds an incarnation unless it is already known. Returns its index, and whether it was added.
    pub(super) fn enter(&mut self, incarnation: &Incarnation) -> (usize, bool) {
        let known = self.incarnations.iter().position(|seen| seen.incarnation == *incarnation);
        if let Some(index) = known {
            return (index, false);
        }
        let incarnation = incarnation.clone();
        self.incarnations.push(Seen {
            incarnation,
            first_running: None,
            last_running: None,
            failovers_since: 0,
        });
        (self.incarnations.len() - 1, true)
    }

    pub(super) fn expect_forced_failover(&mut self) {
        self.incarnations.iter_mut().for_each(|seen| seen.failovers_since += 1);
    }

    pub(super) fn record_line(&mut self, who: usize, text: &str) {
        self.lines.push(GuestLine { at: Instant::now(), who, line: Line::parse(text) });
    }

    /// Records that the vCPUs ran at some moment between the query and its reply.
    pub(super) fn saw_running(&mut self, who: usize, asked: Instant, answered: Instant) {
        let seen = &mut self.incarnations[who];
        seen.first_running.get_or_insert(answered);
        seen.last_running = Some(asked);
    }

    pub fn ticks(&self, mark: usize) -> impl Iterator<Item = Tick> {
        self.lines[mark.min(self.lines.len())..].iter().filter_map(|entry| match entry.line {
            Line::Tick { number, ns } => Some(Tick { at: entry.at, who: entry.who, number, ns }),
            _ => None,
        })
    }

    /// The newest acknowledged journal record. Record numbers continue across boots, so that is the highest one.
    pub fn acknowledged(&self) -> u64 {
        let numbers = self.lines.iter().filter_map(|entry| match entry.line {
            Line::Journal(number) => Some(number),
            _ => None,
        });
        numbers.max().unwrap_or(0)
    }

    pub fn boots(&self) -> usize {
        self.lines.iter().filter(|entry| entry.line == Line::Boot).count()
    }

    pub fn node_of(&self, who: usize) -> usize {
        self.incarnations[who].incarnation.node
    }

    /// The pauses that the guest has reported in its output after `mark`.
    pub fn pauses(&self, mark: usize) -> Vec<Pause> {
        // Each tick line gives an estimate of the host time at which the guest's clock was zero. Use the earliest
        // estimate, which comes from the line that reached the host fastest.
        let Some(zero) = self.ticks(mark).map(|tick| tick.zero()).min() else { return Vec::new() };
        let pause = |entry: &GuestLine| match entry.line {
            Line::Pause { from_ns, to_ns } => Some(Pause {
                inside: Duration::from_nanos(to_ns.saturating_sub(from_ns)),
                from: zero + Duration::from_nanos(from_ns),
                to: zero + Duration::from_nanos(to_ns),
                who: entry.who,
            }),
            _ => None,
        };
        self.lines[mark.min(self.lines.len())..].iter().filter_map(pause).collect()
    }

    /// The intervals between the test guest's consecutive `tick` lines, ignoring the first `mark` lines of its output.
    fn gaps(&self, mark: usize) -> Vec<Gap> {
        let ticks: Vec<Tick> = self.ticks(mark).collect();
        let gap = |pair: &[Tick]| Gap {
            inside: Duration::from_nanos(pair[1].ns.saturating_sub(pair[0].ns)),
            outside: pair[1].at.saturating_duration_since(pair[0].at),
            from: pair[0].who,
            to: pair[1].who,
        };
        ticks.windows(2).map(gap).collect()
    }

    pub fn largest_gap(&self, mark: usize) -> Option<Gap> {
        self.gaps(mark).into_iter().max_by_key(|gap| gap.inside)
    }

    /// The gap in the guest's ticks (its periodic console lines) at its first change of VMM: from the last tick in the
    /// old VMM to the first in the new one. The first `mark` lines of output are ignored.
    pub fn gap_at_move(&self, mark: usize) -> Option<Gap> {
        let mut gaps = self.gaps(mark).into_iter().skip_while(|gap| gap.from == gap.to);
        let mut gap = gaps.next()?;
        // The guest may have been paused between reading its clock and printing a tick. That tick then carries a time
        // from before the pause, so the guest's clock shows the pause only in the gap between that tick and the next.
        // In that case, add the next gap.
        if gap.inside < gap.outside / 2
            && let Some(next) = gaps.next()
        {
            gap.inside += next.inside;
            gap.outside += next.outside;
        }
        Some(gap)
    }

    /// The last lines, for reports.
    pub fn tail(&self, count: usize) -> String {
        let first = self.lines.len().saturating_sub(count);
        let lines: Vec<String> =
            self.lines[first..].iter().map(|entry| format!("{:?}", entry.line)).collect();
        lines.join(", ")
    }

    /// Fails if the guest found anything wrong, or if two incarnations ever ran together.
    pub fn check(&self) -> Result<()> {
        for entry in &self.lines {
            if let Some(damage) = entry.line.damage() {
                bail!("on node{}: {damage}", self.node_of(entry.who));
            }
        }
        self.check_one_runner()
    }

    /// Checks that no incarnation runs after the next one has started. Sorted by epoch, the periods in which the
    /// incarnations ran must not overlap.
    fn check_one_runner(&self) -> Result<()> {
        let outputs = self.output_of_each();
        let order = self.order(&outputs);
        for (position, &later) in order.iter().enumerate() {
            // Track whether the guest booted between the `earlier` and the `later` incarnation. A boot restarts the
            // guest's tick count at 1.
            let mut booted = outputs[later].booted;
            for &earlier in order[..position].iter().rev() {
                self.check_pair(earlier, later, &outputs, booted)?;
                booted |= outputs[earlier].booted;
            }
        }
        Ok(())
    }

    /// Orders incarnations by epoch within a site. The epochs of two sites are unrelated, so the sites are interleaved
    /// by when each incarnation was first seen running or ticking.
    fn order(&self, outputs: &[IncarnationOutput]) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.incarnations.len()).collect();
        order.sort_by_key(|who| self.incarnations[*who].incarnation.home);
        let (never, mut earliest) = (Instant::now(), BTreeMap::new());
        let mut turns = vec![never; order.len()];
        for &who in order.iter().rev() {
            let seen = &self.incarnations[who];
            let turn = earliest.entry(seen.site()).or_insert(never);
            let signs =
                seen.first_running.into_iter().chain(outputs[who].first.map(|tick| tick.at));
            *turn = signs.fold(*turn, Instant::min);
            turns[who] = *turn;
        }
        order.sort_by_key(|who| turns[*who]);
        order
    }

    /// Summarises the output of every incarnation. A long test has hundreds of incarnations and many lines, so the
    /// lines are scanned for all of them together rather than once for each.
    fn output_of_each(&self) -> Vec<IncarnationOutput> {
        let mut all = vec![IncarnationOutput::default(); self.incarnations.len()];
        for tick in self.ticks(0) {
            all[tick.who].first.get_or_insert(tick);
            all[tick.who].last = Some(tick);
        }
        for boot in self.lines.iter().filter(|entry| entry.line == Line::Boot) {
            all[boot.who].booted = true;
        }
        all
    }

    fn check_pair(
        &self,
        earlier: usize,
        later: usize,
        outputs: &[IncarnationOutput],
        booted: bool,
    ) -> Result<()> {
        let (one, two) = (&self.incarnations[earlier], &self.incarnations[later]);
        if one.failovers_since > two.failovers_since && one.site() != two.site() {
            return Ok(());
        }
        let names = || {
            let name = |seen: &Seen| {
                format!("epoch {} on node{}", seen.incarnation.home, seen.incarnation.node)
            };
            format!("{} and {}", name(one), name(two))
        };
        if let (Some(last), Some(first)) = (one.last_running, two.first_running)
            && last > first
        {
            bail!("two VMMs ran at once: {}, by {:?}", names(), last - first);
        }
        let (Some(last), Some(first)) = (outputs[earlier].last, outputs[later].first) else {
            return Ok(());
        };
        if last.at > first.at + DRAIN {
            bail!("two VMMs printed at once: {}, by {:?}", names(), last.at - first.at);
        }
        if !booted && first.number <= last.number {
            bail!(
                "the guest lived the same time twice: {}, ticks {} and {}",
                names(),
                last.number,
                first.number
            );
        }
        Ok(())
    }
}

/// A summary of one incarnation's output.
#[derive(Clone, Default)]
struct IncarnationOutput {
    first: Option<Tick>,
    last: Option<Tick>,
    booted: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(incarnations: &[(usize, u64)]) -> Record {
        let mut record = Record::default();
        for &(node, home) in incarnations {
            let socket = format!("/nowhere/{node}.{home}").into();
            record.enter(&Incarnation { node, vm_id: "vm".into(), home, socket });
        }
        record
    }

    #[test]
    fn a_pause_between_reading_the_clock_and_printing_it_is_measured() {
        let mut record = record(&[(1, 1), (2, 2)]);
        let start = Instant::now();
        for (who, text, at_ms) in
            [(0, "tick 1 0 1", 0), (1, "tick 2 5000000 1", 100), (1, "tick 3 101000000 1", 101)]
        {
            record.record_line(who, text);
            record.lines.last_mut().unwrap().at = start + Duration::from_millis(at_ms);
        }
        let gap = record.gap_at_move(0).unwrap();
        assert_eq!((gap.inside.as_millis(), gap.outside.as_millis()), (101, 101));
    }

    #[test]
    fn migration_and_failover_pass_the_check() {
        let mut record = record(&[(1, 1), (2, 2), (3, 3)]);
        let script = [
            (0, "boot x"),
            (0, "tick 1 10 1"),
            (1, "tick 2 20 1"),
            (2, "boot x"),
            (2, "tick 1 9 1"),
        ];
        script.iter().for_each(|(who, text)| record.record_line(*who, text));
        record.check().unwrap();
        assert_eq!(record.boots(), 2);
        let gap = record.largest_gap(1).unwrap();
        assert_eq!((gap.inside, gap.from, gap.to), (Duration::from_nanos(10), 0, 1));
    }

    #[test]
    fn reported_pause_is_timed_by_the_lowest_latency_tick() {
        let mut record = record(&[(1, 1), (2, 2)]);
        let script = ["tick 1 1000000 1", "pause 3000000 9000000", "tick 9 9000000 1"];
        let before = Instant::now();
        script.iter().for_each(|text| record.record_line(1, text));
        let pauses = record.pauses(0);
        let ms = Duration::from_millis;
        assert_eq!((pauses.len(), pauses[0].inside, pauses[0].who), (1, ms(6), 1));
        assert_eq!(pauses[0].to - pauses[0].from, ms(6));
        assert!(pauses[0].to <= record.lines[2].at && pauses[0].to >= before);
        assert!(record.pauses(3).is_empty());
    }

    #[test]
    fn duplicate_tick_is_detected() {
        let mut record = record(&[(1, 1), (2, 2)]);
        for (who, text) in
            [(0, "boot x"), (0, "tick 1 10 1"), (0, "tick 2 20 1"), (1, "tick 2 20 1")]
        {
            record.record_line(who, text);
        }
        let wrong = record.check().unwrap_err().to_string();
        assert!(wrong.contains("same time twice"), "{wrong}");
    }

    #[test]
    fn concurrent_incarnations_are_detected() {
        let mut record = record(&[(1, 1), (2, 2)]);
        let (t0, ms) = (Instant::now(), Duration::from_millis);
        record.saw_running(0, t0, t0 + ms(1));
        record.saw_running(1, t0 + ms(10), t0 + ms(11));
        record.check().unwrap();
        record.saw_running(0, t0 + ms(20), t0 + ms(21));
        let wrong = record.check().unwrap_err().to_string();
        assert!(wrong.contains("ran at once") && wrong.contains("node2"), "{wrong}");
    }

    #[test]
    fn sites_have_independent_epochs_and_may_overlap_only_in_a_forced_failover() {
        let ms = Duration::from_millis;
        let t0 = Instant::now().checked_sub(ms(100)).unwrap();
        for is_forced in [false, true] {
            let mut record = record(&[(1, 7)]);
            if is_forced {
                record.expect_forced_failover();
            }
            for (node, home) in [(NODES_PER_SITE + 1, 1), (1, 8)] {
                let socket = "/nowhere".into();
                record.enter(&Incarnation { node, vm_id: "vm".into(), home, socket });
            }
            for (who, at) in [(0, 0), (1, 10), (2, 20)] {
                record.saw_running(who, t0 + ms(at), t0 + ms(at + 1));
            }
            record.check().unwrap();
            record.saw_running(0, t0 + ms(15), t0 + ms(16));
            assert_eq!(record.check().is_ok(), is_forced);
            record.expect_forced_failover();
            assert_eq!(record.check().is_ok(), is_forced, "a later failover changes nothing");
            record.saw_running(1, t0 + ms(30), t0 + ms(31));
            assert!(record.check().is_err());
        }
    }

    #[test]
    fn errors_found_by_the_guest_are_reported() {
        let mut record = record(&[(1, 1)]);
        record.record_line(0, "FATAL memory address=0x1");
        assert!(record.check().unwrap_err().to_string().contains("FATAL memory"));
    }
}
