//! Limits the audit entries that refused requests can add, so that nobody can flood the log with them.
//!
//! Within one time window, a refusal is recorded at once the first time that it occurs. Its repeats become one entry
//! with their count. Once a caller has reached its limit, its further refusals are only counted, in one summary entry.

use std::collections::BTreeMap;

use bellwether_types::audit::{Entry, REFUSED};

use crate::base::caller::CallerKind;

const WINDOW_MS: u64 = 60_000;
/// How many distinct refusals are recorded per window: for one caller (or one anonymous address), for all anonymous
/// callers together, and in total.
const PER_SOURCE_MAX: usize = 30;
const ANONYMOUS_MAX: usize = 60;
const ALL_MAX: usize = 600;

#[derive(Default)]
pub struct Refusals {
    window_began_ms: u64,
    /// The refusals recorded in the current window of `WINDOW_MS`. An entry's `count` is the number of repeats since
    /// the entry was recorded.
    seen: Vec<Entry>,
    /// The summary entries that count the refusals beyond a window's limits (such as `PER_SOURCE_MAX`), by caller kind
    /// and caller name.
    surplus: BTreeMap<(String, String), Entry>,
}

fn is_anonymous(entry: &Entry) -> bool {
    entry.kind == CallerKind::Anonymous.as_str()
}

/// The key under which a caller's refusals are limited. An anonymous caller is identified by its address, because it
/// can put any name into a login request.
fn source(entry: &Entry) -> (&str, &str) {
    (&entry.kind, if is_anonymous(entry) { &entry.address } else { &entry.user })
}

fn identity(entry: &Entry) -> [&str; 7] {
    let Entry { user, kind, address, action, target, request, error, .. } = entry;
    [user, kind, address, action, target, request, error].map(String::as_str)
}

impl Refusals {
    /// Counts a refusal. Returns its entry if that should be recorded now instead of being coalesced.
    pub fn note(&mut self, entry: Entry) -> Option<Entry> {
        if let Some(seen) = self.seen.iter_mut().find(|seen| identity(seen) == identity(&entry)) {
            (seen.count, seen.at_ms) = (seen.count.saturating_add(1), entry.at_ms);
            return None;
        }
        if self.has_room_for(&entry) {
            self.seen.push(Entry { count: 0, ..entry.clone() });
            return Some(entry);
        }
        let user = if is_anonymous(&entry) { String::new() } else { entry.user };
        let summary = self.surplus.entry((entry.kind.clone(), user.clone())).or_insert(Entry {
            user,
            kind: entry.kind,
            outcome: REFUSED.into(),
            error: "further refusals, too many to record one by one".into(),
            ..Entry::default()
        });
        (summary.count, summary.at_ms) = (summary.count.saturating_add(1), entry.at_ms);
        summary.address = entry.address;
        None
    }

    fn has_room_for(&self, entry: &Entry) -> bool {
        let of_source = self.seen.iter().filter(|seen| source(seen) == source(entry)).count();
        let anonymous = self.seen.iter().filter(|seen| is_anonymous(seen)).count();
        of_source < PER_SOURCE_MAX
            && self.seen.len() < ALL_MAX
            && (anonymous < ANONYMOUS_MAX || !is_anonymous(entry))
    }

    /// Returns entries for the refusals that were counted but not yet recorded.
    pub fn take_counted(&mut self) -> Vec<Entry> {
        let repeated = self.seen.iter_mut().filter(|seen| seen.count > 0);
        let repeats =
            repeated.map(|seen| Entry { count: std::mem::take(&mut seen.count), ..seen.clone() });
        repeats.chain(std::mem::take(&mut self.surplus).into_values()).collect()
    }

    /// Begins a new time window if the current one has ended. Returns entries for the refusals that the old window only
    /// counted.
    pub fn end_window(&mut self, now_ms: u64) -> Vec<Entry> {
        if now_ms < self.window_began_ms + WINDOW_MS {
            return Vec::new();
        }
        let counted = self.take_counted();
        *self = Self { window_began_ms: now_ms, ..Self::default() };
        counted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(kind: &str, user: &str, address: usize) -> Entry {
        let (kind, user, address) = (kind.into(), user.into(), address.to_string());
        Entry { kind, user, address, count: 1, ..Entry::default() }
    }

    fn counts(entries: &[Entry]) -> Vec<u32> {
        entries.iter().map(|entry| entry.count).collect()
    }

    #[test]
    fn repeats_become_one_entry_at_the_end_of_the_window() {
        let mut refusals = Refusals::default();
        let recorded: Vec<_> =
            (0..5).filter_map(|_| refusals.note(refusal("local", "ann", 1))).collect();
        assert_eq!(counts(&recorded), [1]);
        assert!(refusals.end_window(WINDOW_MS - 1).is_empty());
        assert_eq!(counts(&refusals.end_window(WINDOW_MS)), [4]);
        assert!(refusals.note(refusal("local", "ann", 1)).is_some());
    }

    #[test]
    fn anonymous_callers_cannot_flood_the_log_or_hide_refusals_of_users() {
        let mut refusals = Refusals::default();
        let flood =
            (0..1000).filter_map(|n| refusals.note(refusal("anonymous", &format!("u{n}"), n)));
        assert_eq!(flood.count(), ANONYMOUS_MAX);
        assert!(refusals.note(refusal("local", "ann", 1)).is_some());
        assert_eq!(counts(&refusals.take_counted()), [940]);
    }
}
