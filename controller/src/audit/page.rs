//! Builds one page of a `ListAudit` reply from entries that arrive newest first. A request and its outcome are separate
//! entries in the log, and the page joins them.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bellwether_proto::v1;
use bellwether_types::audit::{Entry, OUTCOMES, UNKNOWN};

use crate::base::error::Error;

const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 1000;
/// A page ends early once it reaches this size, or once this many entries have been examined.
const PAGE_BYTES_MAX: usize = 2 << 20;
const EXAMINED_MAX: usize = 200_000;
/// The search reads the log backwards, and stops only at an entry that is this much older than `since_ms`. The margin
/// is needed because timestamps can go back when the leader changes.
const CLOCK_SKEW_MS: u64 = 24 * 60 * 60 * 1000;

pub struct Page {
    filter: v1::ListAuditRequest,
    size: usize,
    /// The number of the next entry to list.
    next: u64,
    /// The sequence number at which reading the log backwards begins. It can be higher than that of the next entry to
    /// list, because a request's outcome is in a later entry than the request, and must be read first.
    pub from: u64,
    /// The outcome entries whose request entries have not been reached yet, by the request's sequence number. The log
    /// is read backwards, so an outcome is read before its request.
    outcomes: BTreeMap<u64, Entry>,
    entries: Vec<Entry>,
    bytes: usize,
    examined: usize,
}

impl Page {
    pub fn new(filter: v1::ListAuditRequest, head_seq: u64) -> Result<Self, Error> {
        let size = match filter.page_size as usize {
            0 => PAGE_SIZE_DEFAULT,
            size @ 1..=PAGE_SIZE_MAX => size,
            _ => {
                return Err(Error::invalid(format!("page_size is at most {PAGE_SIZE_MAX}")));
            }
        };
        if !filter.outcome.is_empty() && !OUTCOMES.contains(&filter.outcome.as_str()) {
            let all = OUTCOMES.join(", ");
            return Err(Error::invalid(format!("outcome must be one of {all}")));
        }
        let position = match filter.page_token.as_str() {
            "" => Some((head_seq, head_seq)),
            token => parse_token(token).filter(|(next, from)| next <= from && *from <= head_seq),
        };
        let (next, from) = position.ok_or_else(|| {
            Error::invalid("page_token is not valid; use that of the previous reply")
        })?;
        let (outcomes, entries) = Default::default();
        Ok(Self { filter, size, next, from, outcomes, entries, bytes: 0, examined: 0 })
    }

    /// Processes the next older entry. Returns `Break` when the page is complete.
    pub fn take(&mut self, entry: &Entry) -> ControlFlow<()> {
        if entry.seq <= self.next {
            self.note_gap(entry.seq);
            if entry.at_ms.saturating_add(CLOCK_SKEW_MS) < self.filter.since_ms {
                self.next = 0;
                return ControlFlow::Break(());
            }
            let is_full = self.entries.len() >= self.size || self.bytes >= PAGE_BYTES_MAX;
            if is_full || self.examined >= EXAMINED_MAX {
                return ControlFlow::Break(());
            }
        }
        let outcome = self.outcomes.remove(&entry.seq);
        if entry.outcome_of != 0 {
            self.outcomes.insert(entry.outcome_of, entry.clone());
        }
        if entry.seq <= self.next {
            (self.next, self.examined) = (entry.seq.saturating_sub(1), self.examined + 1);
            let Entry { outcome, error, .. } = outcome.as_ref().unwrap_or(entry);
            if entry.outcome_of == 0 && self.selects(entry, outcome) {
                self.bytes += entry.bytes();
                self.entries.push(Entry {
                    outcome: outcome.clone(),
                    error: error.clone(),
                    ..entry.clone()
                });
            }
        }
        ControlFlow::Continue(())
    }

    fn selects(&self, entry: &Entry, outcome: &str) -> bool {
        let filter = &self.filter;
        let is =
            |wanted: &str, value: &str| wanted.is_empty() || wanted.eq_ignore_ascii_case(value);
        is(&filter.user, &entry.user)
            && is(&filter.action, &entry.action)
            && is(&filter.target, &entry.target)
            && is(&filter.outcome, outcome)
            && entry.at_ms >= filter.since_ms
            && (filter.until_ms == 0 || entry.at_ms <= filter.until_ms)
    }

    /// Reports missing entries between the sequence number `found` and the expected one. The gap is listed regardless
    /// of the filter, because the missing entries might have matched.
    pub fn note_gap(&mut self, found: u64) {
        if found < self.next {
            let error =
                format!("entries {} to {} are not on this controller", found + 1, self.next);
            let (action, outcome) = ("Gap".into(), UNKNOWN.into());
            self.entries.push(Entry { seq: self.next, action, outcome, error, ..Entry::default() });
            self.next = found;
        }
    }

    /// The entries, and the token of the next page.
    pub fn finish(self) -> (Vec<Entry>, String) {
        let awaited = self.outcomes.range(..=self.next).map(|(_, outcome)| outcome.seq);
        let token = match self.next {
            0 => String::new(),
            next => format!("{next}.{}", awaited.fold(next, u64::max)),
        };
        (self.entries, token)
    }
}

fn parse_token(token: &str) -> Option<(u64, u64)> {
    let (next, from) = token.split_once('.')?;
    Some((next.parse().ok()?, from.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lists all pages of a test log. Each entry of `log` has a sequence number, an outcome, and the number of the
    /// earlier entry to which that outcome belongs (0 if none).
    fn list(log: &[(u64, &str, u64)], outcome: &str, page_size: u32) -> Vec<String> {
        let mut filter =
            v1::ListAuditRequest { outcome: outcome.into(), page_size, ..Default::default() };
        let mut listed = Vec::new();
        loop {
            let mut page = Page::new(filter.clone(), log.last().unwrap().0).unwrap();
            let from = page.from;
            let mut older = log.iter().rev().filter(|(seq, ..)| *seq <= from);
            let read = older.try_for_each(|&(seq, outcome, outcome_of)| {
                page.take(&Entry { seq, outcome: outcome.into(), outcome_of, ..Entry::default() })
            });
            if read.is_continue() {
                page.note_gap(0);
            }
            let (entries, token) = page.finish();
            listed
                .extend(entries.iter().map(|it| format!("{} {}{}", it.seq, it.action, it.outcome)));
            if token.is_empty() {
                return listed;
            }
            filter.page_token = token;
        }
    }

    #[test]
    fn a_request_has_its_outcome_even_if_that_is_on_an_earlier_page() {
        let log = [(1, "started", 0), (2, "started", 0), (3, "refused", 0), (4, "failed", 1)];
        for size in 1..=4 {
            assert_eq!(list(&log, "", size), ["3 refused", "2 started", "1 failed"]);
        }
        assert_eq!(list(&log, "failed", 1), ["1 failed"]);
    }

    #[test]
    fn gaps_are_listed() {
        let log = [(3, "done", 0), (7, "done", 0)];
        assert_eq!(list(&log, "", 1), ["7 done", "6 Gapunknown", "3 done", "2 Gapunknown"]);
    }

    #[test]
    fn a_token_beyond_the_log_is_refused() {
        for token in ["x", "3", "3.2", "3.9"] {
            let filter = v1::ListAuditRequest { page_token: token.into(), ..Default::default() };
            assert!(Page::new(filter, 5).is_err(), "{token}");
        }
    }
}
