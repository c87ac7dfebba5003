//! Chooses which of two incarnations (VMM processes) of one VM a new agent keeps. Two exist if an agent died while a
//! Prepare was replacing an incarnation that never ran.

use bellwether_types::Epoch;

/// An incarnation that an earlier agent left, as the runtime directory and the process table show it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leftover {
    pub epoch: Epoch,
    /// The incarnation's process still exists.
    pub lives: bool,
    pub may_have_run: bool,
}

impl Leftover {
    /// The sort key for choosing between two incarnations; the higher one is kept. A released incarnation (epoch at or
    /// below `floor`) ranks lowest. Next, a live one that may have run its guest is preferred. The newer epoch breaks a
    /// tie.
    pub fn rank(&self, floor: Epoch) -> impl Ord + use<> {
        (self.epoch > floor, self.lives && self.may_have_run, self.epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incarnation_that_may_have_run_ranks_higher_unless_released() {
        let left =
            |epoch, may_have_run| Leftover { epoch: Epoch(epoch), lives: true, may_have_run };
        let floor = Epoch(1);
        assert!(left(2, true).rank(floor) > left(3, false).rank(floor));
        assert!(left(3, false).rank(floor) > left(2, false).rank(floor));
        assert!(left(2, false).rank(floor) > left(1, true).rank(floor), "1 was released");
    }
}
