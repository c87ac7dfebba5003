//! Finds the last good backups whose age is unknown, because a leader with a clock that was ahead has dated them.

use std::collections::BTreeMap;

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
}

impl FutureDates {
    /// Whether `last`, a last good backup of this VM, is known to be older than its date.
    pub fn is_misdated(&mut self, vm: &Vm, last: &LastBackup, now: Now) -> bool {
        if last.at.saturating_sub(now.wall_ms) > CLOCK_LEAD_MS_MAX {
            if self.0.get(&vm.id).is_none_or(|it| it.date_ms != last.at) {
                self.0.insert(vm.id, Sighting { date_ms: last.at, seen_boot_ms: now.boot_ms });
            }
            return true;
        }
        if let Some(Sighting { date_ms, seen_boot_ms }) = self.0.get(&vm.id) {
            // Leave out the time that has passed. If the date is then no longer ahead, this host's clock was behind.
            let elapsed_ms = now.boot_ms.saturating_sub(*seen_boot_ms);
            let seen_at_ms = now.wall_ms.saturating_sub(elapsed_ms);
            if *date_ms == last.at && last.at.saturating_sub(seen_at_ms) > CLOCK_LEAD_MS_MAX {
                return true;
            }
        }
        self.0.remove(&vm.id);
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
        assert!(dates.is_misdated(&vm, &ahead, now(10, 0)));
        assert!(dates.is_misdated(&vm, &ahead, now(13, 3)));
        assert!(!dates.is_misdated(&vm, &backup(13, None), now(13, 3)));

        assert!(dates.is_misdated(&vm, &ahead, now(10, 3)));
        assert!(!dates.is_misdated(&vm, &ahead, now(13, 3)), "the clock was set forward");
    }

    #[test]
    fn a_small_step_of_the_clock_does_not_excuse_a_future_date() {
        let vm = Vm::clone(&cluster(&[(1, "db")]).vms[&id(1)]);
        let (mut dates, ahead) = (FutureDates::default(), backup(12, None));
        assert!(dates.is_misdated(&vm, &ahead, now(10, 0)));
        let boot_ms = 2 * DAY_MS - CLOCK_LEAD_MS_MAX - 1;
        assert!(dates.is_misdated(&vm, &ahead, Now { wall_ms: 10 * DAY_MS + boot_ms, boot_ms }));
        let stepped = Now { wall_ms: 13 * DAY_MS + 1_000, boot_ms: 3 * DAY_MS };
        assert!(dates.is_misdated(&vm, &ahead, stepped));
    }

    #[test]
    fn a_backup_that_is_dated_after_a_later_one_is_misdated() {
        let mut vm = Vm::clone(&cluster(&[(1, "db")]).vms[&id(1)]);
        let (ahead, later) = (backup(12, None), backup(11, Some(12 * DAY_MS + 1)));
        vm.profile.last_backups.insert("nas".into(), ahead.clone());
        vm.profile.last_backups.insert("vault".into(), later.clone());
        assert!(FutureDates::default().is_misdated(&vm, &ahead, now(13, 0)));
        assert!(!FutureDates::default().is_misdated(&vm, &later, now(13, 0)));
    }
}
