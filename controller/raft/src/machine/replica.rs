//! Applies commands without copying the state.
//!
//! A published state is shared with readers, so it cannot be changed in place, and copying the state of a large cluster
//! costs as much as thousands of commands. So several copies are used in rotation: while one (the *front*) is
//! published, a *spare* catches up on the commands that it missed, and gets the next batch. `apply` is deterministic,
//! so all copies reach the same state.
//!
//! One spare is enough, unless a slow reader still holds it. In that case another spare is made, and both are kept for
//! as long as readers stay that slow. Without extra spares, a busy controller would copy all VMs whenever a reader is
//! preempted.

use std::collections::VecDeque;
use std::sync::Arc;

use bellwether_core::{Command, Outcome, State};

/// A spare copy of the state may lag behind the published copy by this many commands, or by one command per VM if that
/// is more. Beyond that, making a new copy is cheaper than catching up.
const MISSED_COMMANDS_MIN: usize = 4096;
const SPARES_MAX: usize = 3;
/// A spare copy of the state is dropped once it has gone unneeded for a number of commands. That number is this factor
/// times the maximum lag of a spare (see `MISSED_COMMANDS_MIN`).
const SURPLUS_FACTOR: usize = 4;

#[derive(Default)]
pub(super) struct Replica {
    front: Arc<State>,
    /// Copies of the state that were published earlier, oldest first. They are reused, so that applying a batch of
    /// commands needs no new copy.
    spares: VecDeque<Spare>,
    /// How many commands have been applied in a row while at least two spare copies of the state had no readers. When
    /// this count gets too high, one spare is dropped.
    surplus_commands: usize,
    #[cfg(test)]
    copies_made: usize,
}

/// A copy of the state that is no longer published. It can be reused after it has applied the commands that it missed.
struct Spare {
    state: Arc<State>,
    missed: Vec<Arc<Vec<Command>>>,
    missed_commands: usize,
}

impl Spare {
    /// Whether no reader still holds this earlier state. The state is no longer published, so it cannot get new
    /// readers.
    fn is_free(&self) -> bool {
        Arc::strong_count(&self.state) == 1
    }
}

impl Replica {
    pub fn new(state: State) -> Self {
        Self { front: Arc::new(state), ..Self::default() }
    }

    /// The current state, which is the copy that is published to readers.
    pub fn front(&self) -> Arc<State> {
        Arc::clone(&self.front)
    }

    /// Applies a batch of commands, and makes the result the published state.
    pub fn apply(&mut self, commands: Vec<Command>) -> Vec<Outcome> {
        if commands.is_empty() {
            return Vec::new();
        }
        let missed_max = MISSED_COMMANDS_MIN.max(self.front.vms.len());
        self.drop_surplus(commands.len(), missed_max * SURPLUS_FACTOR);
        let mut next = self.take_spare().unwrap_or_else(|| self.copy());
        // `next` has no other references, so this never clones.
        let state = Arc::make_mut(&mut next);
        let outcomes = commands.iter().map(|command| state.apply(command.clone())).collect();

        let state = std::mem::replace(&mut self.front, next);
        self.spares.push_back(Spare { state, missed: Vec::new(), missed_commands: 0 });
        let commands = Arc::new(commands);
        for spare in &mut self.spares {
            spare.missed.push(Arc::clone(&commands));
            spare.missed_commands += commands.len();
        }
        self.spares.retain(|spare| spare.missed_commands <= missed_max);
        if self.spares.len() > SPARES_MAX {
            self.spares.pop_front();
        }
        outcomes
    }

    /// Takes the oldest spare copy of the state that no reader holds, and applies the commands that it has missed.
    /// Always taking the oldest keeps any spare from falling far behind the published state.
    fn take_spare(&mut self) -> Option<Arc<State>> {
        let position = self.spares.iter().position(Spare::is_free)?;
        let Spare { state: mut spare, missed, .. } = self.spares.remove(position)?;
        let state = Arc::get_mut(&mut spare)?;
        for command in missed.iter().flat_map(|batch| batch.iter()) {
            state.apply(command.clone());
        }
        Some(spare)
    }

    fn copy(&mut self) -> Arc<State> {
        #[cfg(test)]
        {
            self.copies_made += 1;
        }
        Arc::new(State::clone(&self.front))
    }

    /// Drops a spare copy of the state if more than one has been free for a long time. Each copy costs memory, and the
    /// CPU time to apply every command to it.
    fn drop_surplus(&mut self, commands: usize, after_commands: usize) {
        let has_surplus = self.spares.iter().filter(|spare| spare.is_free()).count() > 1;
        self.surplus_commands = if has_surplus { self.surplus_commands + commands } else { 0 };
        if self.surplus_commands > after_commands {
            self.spares.pop_front();
            self.surplus_commands = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::command;

    #[test]
    fn all_copies_stay_the_same_however_long_readers_hold_them() {
        let mut replica = Replica::default();
        let mut plain = State::default();
        let mut held = Vec::new();
        for round in 0..200_u64 {
            let batch: Vec<_> = (0..round % 5).map(|n| command(round * 10 + n)).collect();
            let expected: Vec<_> = batch.iter().map(|c| plain.apply(c.clone())).collect();
            assert_eq!(replica.apply(batch), expected);
            assert_eq!(*replica.front(), plain);
            if round % 3 == 0 {
                held.push((round + round % 23, replica.front(), plain.clone()));
            }
            assert!(held.iter().all(|(_, read, then)| **read == *then));
            held.retain(|(until, ..)| *until > round);
            assert!(replica.spares.len() <= SPARES_MAX);
        }
    }

    #[test]
    fn without_readers_two_copies_alternate() {
        let mut replica = Replica::default();
        (0..100).for_each(|number| drop(replica.apply(vec![command(number)])));
        assert_eq!((replica.copies_made, replica.spares.len()), (1, 1));
    }

    #[test]
    fn repeatedly_slow_reader_costs_only_one_extra_copy() {
        let mut replica = Replica::default();
        for round in 0..50 {
            let _reader = replica.front();
            (0..5).for_each(|number| drop(replica.apply(vec![command(round * 5 + number)])));
        }
        assert_eq!(replica.copies_made, 2);
    }

    #[test]
    fn extra_copy_is_dropped_when_readers_are_fast_again() {
        let mut replica = Replica::default();
        let reader = replica.front();
        (0..2).for_each(|number| drop(replica.apply(vec![command(number)])));
        drop(reader);
        assert_eq!(replica.spares.len(), 2);
        for _ in 0..=SURPLUS_FACTOR * 4 {
            replica.apply(vec![command(0); MISSED_COMMANDS_MIN / 4]);
        }
        assert_eq!((replica.copies_made, replica.spares.len()), (2, 1));
    }
}
