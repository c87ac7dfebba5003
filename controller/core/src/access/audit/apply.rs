//! Appends to the audit log, and records idempotency keys.

use super::{AuditChange, ENTRY_BYTES_MAX, KeyChange, REPLY_BYTES_MAX};
use crate::apply::Applied;
use crate::command::{Outcome, Rejection};
use crate::state::State;

impl State {
    pub(crate) fn change_audit(&mut self, at: u64, change: AuditChange) -> Applied {
        let AuditChange { after, entries, keys } = change;
        let audit = &mut self.audit;
        if audit.log.head().0 != after {
            return Err(Rejection::conflict("the audit log has grown meanwhile"));
        }
        let is_large = |change: &KeyChange| matches!(change, KeyChange::Put { key, .. } if key.bytes() > REPLY_BYTES_MAX);
        if entries.iter().any(|entry| entry.bytes() > ENTRY_BYTES_MAX) || keys.iter().any(is_large)
        {
            return Err(Rejection::invalid("an audit entry or a stored reply is too large"));
        }
        for entry in entries {
            audit.log.push(entry.chained_to(audit.log.head()));
        }
        for change in keys {
            match change {
                KeyChange::Put { caller, key } => {
                    audit.keys.remove(&caller, |old| old.id == key.id);
                    audit.keys.push(caller, key);
                }
                KeyChange::Free { caller, id, at_ms } => {
                    audit.keys.remove(&caller, |old| old.id == id && old.at_ms == at_ms);
                }
            }
        }
        audit.keys.trim(at);
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests {
    use bellwether_types::audit::Entry;

    use super::*;
    use crate::access::audit::{KEY_LIFE_MS, KEYS_BYTES_MAX, Key, KeyAnswer, LOG_BYTES_MAX};

    fn apply(state: &mut State, at: u64, entries: Vec<Entry>, keys: Vec<KeyChange>) {
        let after = state.audit.log.head().0;
        state.change_audit(at, AuditChange { after, entries, keys }).unwrap();
    }

    fn id(number: usize) -> [u8; 32] {
        std::array::from_fn(|at| number.to_le_bytes().get(at).copied().unwrap_or(0))
    }

    fn put(caller: &str, number: usize, answer: KeyAnswer) -> KeyChange {
        let key = Key { id: id(number), request: [0; 32], at_ms: 7, answer };
        KeyChange::Put { caller: caller.into(), key }
    }

    #[test]
    fn entries_are_chained_and_a_stale_batch_is_refused() {
        let mut state = State::default();
        apply(&mut state, 0, vec![Entry::default(); 300], Vec::new());
        let mut before = None;
        for entry in state.audit.log.entries() {
            entry.verify(before).unwrap();
            before = Some((entry.seq, entry.hash));
        }
        assert!(state.audit.log.after(255).map(|entry| entry.seq).eq(256..=300));
        let stale = AuditChange { after: 299, entries: vec![Entry::default()], keys: Vec::new() };
        assert!(state.change_audit(0, stale).is_err());
        assert_eq!(Some(state.audit.log.head()), before);
    }

    #[test]
    fn the_oldest_entries_are_dropped_beyond_the_limit() {
        let mut state = State::default();
        let large = Entry { request: "x".repeat(32 << 10), ..Entry::default() };
        (1..=600).for_each(|seq| state.audit.log.push(Entry { seq, ..large.clone() }));
        let log = &state.audit.log;
        assert_eq!((log.first_seq(), log.head().0), (257, 600));
        assert!(log.entries().map(Entry::bytes).sum::<usize>() <= LOG_BYTES_MAX);
    }

    #[test]
    fn an_idempotency_key_is_scoped_to_its_caller_and_expires() {
        let mut state = State::default();
        let stale = KeyChange::Free { caller: "ann".into(), id: id(1), at_ms: 6 };
        let keys =
            vec![put("ann", 1, KeyAnswer::Unknown), put("ann", 1, KeyAnswer::Withheld), stale];
        apply(&mut state, 7, Vec::new(), keys);
        assert_eq!(state.audit.keys.get("ann", &id(1), 8).unwrap().answer, KeyAnswer::Withheld);
        assert_eq!(state.audit.keys.get("bob", &id(1), 8), None);
        assert_eq!(state.audit.keys.get("ann", &id(1), 7 + KEY_LIFE_MS), None);
        apply(&mut state, 7 + KEY_LIFE_MS, Vec::new(), Vec::new());
        assert_eq!(state, State::default());
    }

    #[test]
    fn a_busy_caller_evicts_only_their_own_idempotency_keys() {
        let mut state = State::default();
        let count = KEYS_BYTES_MAX / REPLY_BYTES_MAX;
        let busy = (0..count).map(|at| put("bob", at, KeyAnswer::Reply(vec![0; REPLY_BYTES_MAX])));
        let keys = [put("ann", 0, KeyAnswer::Unknown)].into_iter().chain(busy).collect();
        apply(&mut state, 7, Vec::new(), keys);
        let has = |caller, number| state.audit.keys.get(caller, &id(number), 8).is_some();
        assert_eq!([has("ann", 0), has("bob", 0), has("bob", 1)], [true, false, true]);
    }
}
