//! Chooses the next round: every fault at every step, before any combination is repeated.
//!
//! The guest is paused for ten milliseconds of a migration that takes a second, and the critical steps fall in that
//! window. A fault at a uniformly random moment would rarely hit one, so each fault targets a step.

use std::fmt;
use std::time::Duration;

use super::{Fault, Rng};
use crate::migration::Victim;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verb {
    Migrate,
    /// A migration over the network.
    Direct,
    Save,
}

/// The location of the guest's current memory during a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum MemoryHolder {
    Source,
    File,
    /// The memory is on both nodes: the source still has it, and is sending it to the destination.
    Both,
    Destination,
}

/// A step of a task, identified by the failpoint at which the leader begins it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Step {
    pub verb: Verb,
    pub point: &'static str,
    /// Where the guest's current memory is when the step begins.
    keeper: MemoryHolder,
    /// The step's approximate duration with this test's VM.
    lasts_ms: u64,
}

const fn step(verb: Verb, point: &'static str, keeper: MemoryHolder, lasts_ms: u64) -> Step {
    Step { verb, point, keeper, lasts_ms }
}

const STEPS: [Step; 14] = [
    step(Verb::Migrate, "task.migrate.prepare.before", MemoryHolder::Source, 60),
    step(Verb::Migrate, "task.migrate.pre-copy.before", MemoryHolder::Source, 250),
    step(Verb::Migrate, "task.migrate.seal.before", MemoryHolder::Source, 20),
    // This step covers the leader's commit of the seal and of the new runner. The destination loads the file at the
    // same time.
    step(Verb::Migrate, "task.migrate.seal.after", MemoryHolder::File, 10),
    step(Verb::Migrate, "task.migrate.activate.before", MemoryHolder::File, 10),
    // This step covers the last commit, the loading of the remaining memory, and the removal of the file.
    step(Verb::Migrate, "task.migrate.activate.after", MemoryHolder::Destination, 50),
    step(Verb::Direct, "task.migrate.pre-copy.before", MemoryHolder::Source, 250),
    step(Verb::Direct, "task.migrate.seal.before", MemoryHolder::Source, 20),
    step(Verb::Direct, "task.migrate.seal.after", MemoryHolder::Both, 10),
    // As soon as the leader passes this failpoint, it releases the source.
    step(Verb::Direct, "task.migrate.activate.before", MemoryHolder::Destination, 10),
    step(Verb::Direct, "task.migrate.activate.after", MemoryHolder::Destination, 50),
    step(Verb::Save, "task.save.pre-copy.before", MemoryHolder::Source, 250),
    step(Verb::Save, "task.save.seal.before", MemoryHolder::Source, 20),
    // After this failpoint, the leader commits the seal and releases the source.
    step(Verb::Save, "task.save.seal.after", MemoryHolder::File, 20),
];

/// The parameters of one round.
#[derive(Clone, Copy, Debug)]
pub struct Round {
    pub step: Step,
    pub fault: Fault,
    /// The delay from the start of the step to the fault. With `None`, the leader is held at the step's failpoint until
    /// the fault is injected.
    pub after: Option<Duration>,
    pub lasts: Duration,
}

impl Round {
    /// Whether the guest may have to reboot, which is allowed only if the one process that has its memory is lost.
    pub fn may_lose_memory(&self) -> bool {
        match self.fault {
            Fault::Kill(Victim::SourceVmm) | Fault::TornTail => {
                matches!(self.step.keeper, MemoryHolder::Source | MemoryHolder::Both)
            }
            // With a delay (`after`), the leader is not held at the failpoint. The migration may then finish first, so
            // the kill may destroy the only copy of the guest's memory.
            Fault::Kill(Victim::DestinationVmm) => {
                self.step.keeper == MemoryHolder::Destination || self.after.is_some()
            }
            // A migration over the network writes no state file. So if the leader considers the destination lost, no
            // other node can resume the guest.
            Fault::Kill(Victim::DestinationAgent)
            | Fault::Stop(Victim::DestinationAgent | Victim::DestinationVmm) => {
                self.step.verb == Verb::Direct
                    && (self.step.keeper == MemoryHolder::Destination || self.after.is_some())
            }
            _ => false,
        }
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { step: Step { verb, point, .. }, fault, after, lasts } = self;
        write!(f, "{verb:?}: ")?;
        match after {
            Some(after) => write!(f, "{fault:?} {after:?} after {point} for {lasts:?}"),
            None => write!(f, "{fault:?} at {point} for {lasts:?}"),
        }
    }
}

/// An endless sequence of rounds, determined by a seed.
pub struct Plan {
    rng: Rng,
    all: Vec<(Step, Fault)>,
    /// The pairs of step and fault that the current pass through `all` has not tried yet.
    left: Vec<(Step, Fault)>,
    drawn: usize,
}

impl Plan {
    /// Creates the plan. `faults` must not be empty.
    pub fn new(seed: u64, faults: &[Fault]) -> Self {
        let with_each = |step| faults.iter().map(move |fault| (step, *fault));
        let can_be =
            |(step, fault): &(Step, Fault)| step.verb != Verb::Save || !fault.needs_a_destination();
        let all = STEPS.into_iter().flat_map(with_each).filter(can_be).collect();
        Self { rng: Rng::new(seed), all, left: Vec::new(), drawn: 0 }
    }

    /// The number of rounds in which each fault is tried once at each step.
    pub fn rounds_per_pass(&self) -> usize {
        self.all.len()
    }

    /// How many rounds [`Self::draw`] has returned so far.
    pub fn drawn(&self) -> usize {
        self.drawn
    }

    /// The next round, and its number from 0.
    pub fn draw(&mut self) -> (usize, Round) {
        if self.left.is_empty() {
            self.left.clone_from(&self.all);
        }
        let Self { rng, left, .. } = self;
        let (step, fault) = left.swap_remove(rng.below(left.len() as u64) as usize);
        let after = Duration::from_micros(rng.below(step.lasts_ms * 1_000));
        let lasts = Duration::from_millis(fault.lasts_ms(50 + rng.below(2_500)));
        let after = (rng.below(2) == 0).then_some(after);
        self.drawn += 1;
        (self.drawn - 1, Round { step, fault, after, lasts })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn each_pass_has_each_fault_at_each_step() {
        let faults = Fault::menu(true);
        let mut plan = Plan::new(7, &faults);
        for _pass in 0..3 {
            let rounds = (0..plan.rounds_per_pass()).map(|_| plan.draw().1);
            let met: HashSet<_> =
                rounds.map(|round| format!("{:?} {:?}", round.step, round.fault)).collect();
            assert_eq!(met.len(), 11 * 16 + 3 * 12, "a save has no destination");
        }
    }
}
