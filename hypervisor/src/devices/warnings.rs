//! Limits the number of device warnings, so that a guest cannot flood the host's log by repeating an error.

use std::sync::atomic::{AtomicU32, Ordering};

/// The number of warnings that a device has logged.
#[derive(Default)]
pub struct Warnings(AtomicU32);

impl Warnings {
    const MAX: u32 = 20;

    /// Returns whether another warning may be logged, and counts it if so.
    pub fn may_warn(&self) -> bool {
        let more = |given| (given < Self::MAX).then_some(given + 1);
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, more).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::Warnings;

    #[test]
    fn warnings_are_limited_to_twenty() {
        let warnings = Warnings::default();
        let given = (0..1000).filter(|_| warnings.may_warn()).count();
        assert_eq!(given, 20);
    }
}
