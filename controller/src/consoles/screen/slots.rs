//! Limits the screens that are open at once, because each holds a copy of the framebuffer.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::base::error::{Error, rate_limited};

const OPEN_MAX: usize = 64;
const OPEN_PER_CALLER_MAX: usize = 16;
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The caller of each open screen.
#[derive(Clone, Default)]
pub struct Slots(Arc<Mutex<Vec<String>>>);

/// One open screen. Dropping it frees the slot.
pub struct Slot {
    slots: Slots,
    caller: String,
}

impl Slots {
    pub fn take(&self, caller: &str) -> Result<Slot, Error> {
        let mut open = self.0.lock();
        let cause = if open.iter().filter(|it| *it == caller).count() >= OPEN_PER_CALLER_MAX {
            format!(
                "you have {OPEN_PER_CALLER_MAX} screens open, which is the limit; close a viewer"
            )
        } else if open.len() >= OPEN_MAX {
            format!("the cluster has {OPEN_MAX} screens open, which is the limit")
        } else {
            open.push(caller.to_owned());
            return Ok(Slot { slots: self.clone(), caller: caller.to_owned() });
        };
        Err(rate_limited(&cause, RETRY_AFTER))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut open = self.slots.0.lock();
        if let Some(index) = open.iter().position(|it| *it == self.caller) {
            open.swap_remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_caller_cannot_take_all_slots_and_a_closed_screen_frees_its_own() {
        let slots = Slots::default();
        let take_all = |caller| Vec::from_iter(std::iter::from_fn(|| slots.take(caller).ok()));
        let mut taken = ["a", "b", "c", "d", "e"].map(take_all);
        assert_eq!(taken.each_ref().map(Vec::len), [16, 16, 16, 16, 0]);
        taken[0].pop();
        assert_eq!([take_all("b").len(), take_all("e").len()], [0, 1]);
    }
}
