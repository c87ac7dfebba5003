//! The three tiers together: each coarser one is made from the one before it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use bellwether_types::VmId;

use super::frame::{Contents, Frame, Header, Position, Subject};
use super::sample::{Mark, Mean, Sample};
use super::tier::{Range, Tier};

/// The most marks of one VM in a frame of the day or the month. With one in a frame of the hour, a VM that migrates all
/// the time stays below 200 KB.
const MARKS_PER_STEP_MAX: usize = 2;
/// How many of the hour's newest frames a new leader reads to learn when the VMs were started.
const FRAMES_FOR_STARTS: usize = 12;

pub struct Store {
    tiers: [Tier; 3],
}

impl Store {
    /// Opens what is usable in a directory, which need not exist.
    pub fn open(dir: &Path) -> Self {
        Self { tiers: Range::ALL.map(|range| Tier::open(dir, range)) }
    }

    pub const fn tier(&self, range: Range) -> &Tier {
        &self.tiers[range as usize]
    }

    pub const fn tier_mut(&mut self, range: Range) -> &mut Tier {
        &mut self.tiers[range as usize]
    }

    /// Writes the frame of one polling round, and those of the coarser steps that have ended.
    pub fn record(&mut self, at_ms: u64, span_ms: u32, contents: &Contents) -> io::Result<()> {
        let newest = self.tiers.iter().filter_map(Tier::newest).max().unwrap_or_default();
        let era = if at_ms > newest.at_ms { newest.era } else { newest.era.saturating_add(1) };
        self.tier_mut(Range::Hour).push(Position { era, at_ms }, span_ms, contents)?;
        self.condense(Range::Hour, Range::Day)?;
        self.condense(Range::Day, Range::Month)
    }

    /// Makes one frame of `coarse` for each step that has ended. That frame takes the position of the last frame in it,
    /// so the files show what remains to be done, also to another leader.
    fn condense(&mut self, fine: Range, coarse: Range) -> io::Result<()> {
        let done = self.tier(coarse).newest();
        let positions = self.tier(fine).headers().map(|header| header.position);
        let mut pending = Vec::from_iter(positions.filter(|it| Some(*it) > done));
        pending.sort_unstable();
        let step_of = |position: &Position| position.at_ms / u64::from(coarse.step_ms());
        let mut steps = Vec::from_iter(pending.chunk_by(|a, b| step_of(a) == step_of(b)));
        let _not_ended = steps.pop();
        for step in steps {
            let Some(last) = step.last() else { continue };
            let contents = summary(self.tier(fine), |header| step.contains(&header.position));
            self.tier_mut(coarse).push(*last, coarse.step_ms(), &contents)?;
        }
        Ok(())
    }

    /// The samples of a range that ends at `now_ms`, with their times. The newest step is made from the finer tiers.
    pub fn samples(&self, subject: Subject, range: Range, now_ms: u64) -> Vec<(u64, Sample)> {
        let times = now_ms.saturating_sub(range.length_ms())..=now_ms;
        let step_ms = if range == Range::Hour { 1 } else { u64::from(range.step_ms()) };
        let mut steps = BTreeMap::<u64, (u64, Mean)>::new();
        let mut done = None;
        for tier in self.tiers[..=range as usize].iter().rev() {
            let is_wanted = |header: &Header| {
                Some(header.position) > done && times.contains(&header.position.at_ms)
            };
            tier.visit(is_wanted, |frame| {
                let Some(sample) = frame.sample(subject) else { return };
                let at_ms = frame.header.position.at_ms;
                let (latest_ms, mean) = steps.entry(at_ms / step_ms).or_default();
                *latest_ms = at_ms.max(*latest_ms);
                mean.add(sample, frame.header.span_ms);
            });
            done = done.max(tier.newest());
        }
        steps.into_values().map(|(at_ms, mean)| (at_ms, mean.sample)).collect()
    }

    /// The wanted marks that the tiers up to `range` have, the oldest first.
    pub fn marks(&self, range: Range, is_wanted: impl Fn(&Mark) -> bool) -> BTreeSet<Mark> {
        let mut marks = BTreeSet::new();
        for tier in &self.tiers[..=range as usize] {
            tier.visit(
                |_| true,
                |frame| marks.extend(frame.marks().into_iter().filter(&is_wanted)),
            );
        }
        marks
    }

    /// When each VM of the newest frames was started.
    pub fn starts(&self) -> BTreeMap<VmId, u64> {
        let mut positions = Vec::from_iter(self.tier(Range::Hour).headers().map(|it| it.position));
        positions.sort_unstable();
        let newest = &positions[positions.len().saturating_sub(FRAMES_FOR_STARTS)..];
        let mut starts = BTreeMap::new();
        let mut note = |frame: Frame<'_>| {
            for (subject, sample) in frame.samples() {
                starts.extend(subject.as_vm().map(|vm| (vm, sample.started_ms)));
            }
        };
        // The day's frame adds the VMs whose nodes have been silent for a few minutes.
        let day = self.tier(Range::Day).newest();
        self.tier(Range::Day).visit(|header| Some(header.position) == day, &mut note);
        self.tier(Range::Hour).visit(|header| newest.contains(&header.position), &mut note);
        starts
    }
}

/// The means and the most important marks of some frames.
fn summary(tier: &Tier, is_wanted: impl Fn(&Header) -> bool) -> Contents {
    let mut means = BTreeMap::<Subject, Mean>::new();
    let mut marks = BTreeMap::<VmId, BTreeSet<Mark>>::new();
    tier.visit(is_wanted, |frame| {
        for (subject, sample) in frame.samples() {
            means.entry(subject).or_default().add(sample, frame.header.span_ms);
        }
        for mark in frame.marks() {
            marks.entry(mark.vm).or_default().insert(mark);
        }
    });
    let mut contents = Contents::default();
    contents.samples.extend(means.into_iter().map(|(subject, mean)| (subject, mean.sample)));
    for of_vm in marks.into_values() {
        let mut of_vm = Vec::from_iter(of_vm);
        of_vm.sort_unstable_by_key(|mark| Reverse((mark.kind, mark.at_ms)));
        contents.marks.extend(of_vm.into_iter().take(MARKS_PER_STEP_MAX));
    }
    contents
}
