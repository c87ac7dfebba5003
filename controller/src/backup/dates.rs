//! Finds the last good backups whose age is unknown, because a leader with a clock that was ahead has dated them.
//!
//! The leader commits what it finds, because its successor may first see a backup after that date. Before cluster
//! version 4, the finding is only in the leader's memory.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_core::Vm;
use bellwether_core::backup::{CLOCK_LEAD_MS_MAX, LastBackup};
use bellwether_types::VmId;

/// A reading of this host's system clock, and of the time since its boot.
#[derive(Clone, Copy)]
pub struct Now {
    pub wall_ms: u64,
    pub boot_ms: u64,
}

/// The backups in one repository that this controller has seen dated in the future. Such a date stays wrong once the
/// clock has passed it.
#[derive(Default)]
pub struct FutureDates(BTreeMap<VmId, Sighting>);

struct Sighting {
    date_ms: u64,
    /// The first sighting. A later one is closer to the date, so a small step of the clock would excuse it.
    seen_boot_ms: u64,
    /// Whether an earlier leader had recorded the date as wrong. A correction of this host's clock disproves only this
    /// controller's own finding.
    was_recorded: bool,
}

impl FutureDates {
    /// Whether `last`, a last good backup of this VM, is known to be older than its date. `recorded` has the IDs of the
    /// repository's backups that the replicated state marks as misdated.
    pub fn is_misdated(
        &mut self,
        recorded: &BTreeSet<String>,
        vm: &Vm,
        last: &LastBackup,
        now: Now,
    ) -> bool {
        let is_recorded = recorded.contains(&last.id);
        if self.0.get(&vm.id).is_some_and(|it| it.date_ms != last.at) {
            self.0.remove(&vm.id);
        }
        if last.at.saturating_sub(now.wall_ms) > CLOCK_LEAD_MS_MAX {
            let sighting =
                Sighting { date_ms: last.at, seen_boot_ms: now.boot_ms, was_recorded: is_recorded };
            self.0.entry(vm.id).or_insert(sighting);
            return true;
        }
        if let Some(sighting) = self.0.get(&vm.id) {
            // Leave out the time that has passed. If the date is then no longer ahead, this host's clock was behind.
            let elapsed_ms = now.boot_ms.saturating_sub(sighting.seen_boot_ms);
            let seen_at_ms = now.wall_ms.saturating_sub(elapsed_ms);
            let was_ahead = last.at.saturating_sub(seen_at_ms) > CLOCK_LEAD_MS_MAX;
            if was_ahead || (is_recorded && sighting.was_recorded) {
                return true;
            }
        } else if is_recorded {
            return true;
        }
        vm.profile.last_backups.values().any(|later| {
            later.order() > last.order() && last.at.saturating_sub(later.at) > CLOCK_LEAD_MS_MAX
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::choice::tests::{cluster, id};
    use super::*;

    const DAY_MS: u64 = 86_400_000;
    static NONE: BTreeSet<String> = BTreeSet::new();

    fn backup(day: u64, raised_order: Option<u64>) -> LastBackup {
        LastBackup { id: "b".into(), at: day * DAY_MS, consistency: String::new(), raised_order }
    }

    fn now(day: u64, days_up: u64) -> Now {
        Now { wall_ms: day * DAY_MS, boot_ms: days_up * DAY_MS }
    }

    #[test]
    fn a_future_date_stays_wrong_unless_the_own_clock_was_behind() {
        let vm = Vm::clone(&cluster(&[(1, "db")]).vms[&id(1)]);
        let (mut dates, ahead) = (FutureDates::default(), backup(12, None));
        assert!(dates.is_misdated(&NONE, &vm, &ahead, now(10, 0)));
        assert!(dates.is_misdated(&NONE, &vm, &ahead, now(13, 3)));
        assert!(!dates.is_misdated(&NONE, &vm, &backup(13, None), now(13, 3)));

        assert!(dates.is_misdated(&NONE, &vm, &ahead, now(10, 3)));
        assert!(!dates.is_misdated(&NONE, &vm, &ahead, now(13, 3)), "the clock was set forward");
    }

    #[test]
    fn a_corrected_clock_disproves_only_the_own_record() {
        let vm = Vm::clone(&cluster(&[(1, "db")]).vms[&id(1)]);
        let (ahead, recorded) = (backup(12, None), BTreeSet::from(["b".to_owned()]));
        let (mut first, mut second) = (FutureDates::default(), FutureDates::default());
        assert!(first.is_misdated(&NONE, &vm, &ahead, now(10, 0)));
        assert!(second.is_misdated(&recorded, &vm, &ahead, now(10, 0)));
        // A status query must not use up the proof before the record is withdrawn.
        for _ in 0..2 {
            assert!(!first.is_misdated(&recorded, &vm, &ahead, now(13, 0)));
            assert!(second.is_misdated(&recorded, &vm, &ahead, now(13, 0)));
        }
    }

    #[test]
    fn a_small_step_of_the_clock_does_not_excuse_a_future_date() {
        let vm = Vm::clone(&cluster(&[(1, "db")]).vms[&id(1)]);
        let (mut dates, ahead) = (FutureDates::default(), backup(12, None));
        assert!(dates.is_misdated(&NONE, &vm, &ahead, now(10, 0)));
        let boot_ms = 2 * DAY_MS - CLOCK_LEAD_MS_MAX - 1;
        assert!(dates.is_misdated(
            &NONE,
            &vm,
            &ahead,
            Now { wall_ms: 10 * DAY_MS + boot_ms, boot_ms }
        ));
        let stepped = Now { wall_ms: 13 * DAY_MS + 1_000, boot_ms: 3 * DAY_MS };
        assert!(dates.is_misdated(&NONE, &vm, &ahead, stepped));
    }

    #[test]
    fn a_backup_that_is_dated_after_a_later_one_is_misdated() {
        let mut vm = Vm::clone(&cluster(&[(1, "db")]).vms[&id(1)]);
        let (ahead, later) = (backup(12, None), backup(11, Some(12 * DAY_MS + 1)));
        vm.profile.last_backups.insert("nas".into(), ahead.clone());
        vm.profile.last_backups.insert("vault".into(), later.clone());
        assert!(FutureDates::default().is_misdated(&NONE, &vm, &ahead, now(13, 0)));
        assert!(!FutureDates::default().is_misdated(&NONE, &vm, &later, now(13, 0)));
    }
}
