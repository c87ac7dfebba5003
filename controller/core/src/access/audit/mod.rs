//! The newest part of the audit log, and the idempotency keys. Clones of the state share both instead of copying them.

pub(crate) mod apply;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bellwether_types::audit::{Entry, Hash};

/// The most audit entries, and bytes of them, that the state keeps. Older entries are only in the controllers' files.
pub const ENTRIES_MAX: u64 = 100_000;
pub const LOG_BYTES_MAX: usize = 16 << 20;
pub const ENTRY_BYTES_MAX: usize = 48 << 10;
/// The audit log is stored in segments of this many entries. Clones of the state share whole segments, and old entries
/// are dropped a segment at a time.
const SEGMENT_LEN: u64 = 256;

pub const KEY_LIFE_MS: u64 = 24 * 60 * 60 * 1000;
/// The limit on the total size of all idempotency keys and their replies. A key counts as at least [`KEY_BYTES_MIN`].
pub const KEYS_BYTES_MAX: usize = 16 << 20;
pub const KEY_BYTES_MIN: usize = 1 << 10;
pub const REPLY_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Audit {
    pub log: Log,
    pub keys: Keys,
}

/// The audit entries, and the changes to idempotency keys, that the leader has queued since its last commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuditChange {
    /// The sequence number that the leader expects the log's newest entry to have. The change is rejected if the actual
    /// number differs, so the leader can be sure which numbers the new entries get.
    pub after: u64,
    /// The entries to append. Their numbers and hashes are assigned when the change is applied.
    pub entries: Vec<Entry>,
    pub keys: Vec<KeyChange>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeyChange {
    /// Adds an idempotency key, or replaces the caller's key with the same ID.
    Put { caller: String, key: Key },
    /// Removes the idempotency key that was added at `at_ms`, because its request did not start.
    Free { caller: String, id: Hash, at_ms: u64 },
}

/// A request that came with an idempotency key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Key {
    /// The hash of the idempotency key; `request` is the hash of the request.
    pub id: Hash,
    pub request: Hash,
    pub at_ms: u64,
    pub answer: KeyAnswer,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeyAnswer {
    /// The request is running, or its outcome is unknown.
    Unknown,
    /// The encoded reply, or the last message of a stream.
    Reply(Vec<u8>),
    /// The request succeeded, but its reply is not stored because it held a secret or was too large.
    Withheld,
    /// The request failed with this gRPC status code.
    Failed { code: u32, message: String },
}

impl Key {
    pub fn bytes(&self) -> usize {
        KEY_BYTES_MIN.max(match &self.answer {
            KeyAnswer::Reply(reply) => reply.len(),
            KeyAnswer::Failed { message, .. } => message.len(),
            KeyAnswer::Unknown | KeyAnswer::Withheld => 0,
        })
    }

    fn has_expired(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.at_ms) >= KEY_LIFE_MS
    }
}

/// Consecutive entries, the oldest first.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Log {
    segments: VecDeque<Arc<Vec<Entry>>>,
    bytes: usize,
}

impl Log {
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.segments.iter().flat_map(|segment| segment.iter())
    }

    /// The entries whose number is higher than `seq`.
    pub fn after(&self, seq: u64) -> impl Iterator<Item = &Entry> {
        let is_older = |segment: &Arc<Vec<Entry>>| segment.last().is_some_and(|it| it.seq <= seq);
        let newer = self.segments.range(self.segments.partition_point(is_older)..);
        newer.flat_map(|segment| segment.iter()).filter(move |entry| entry.seq > seq)
    }

    /// The number of the oldest entry, or 1 if there is none yet.
    pub fn first_seq(&self) -> u64 {
        self.entries().next().map_or(1, |entry| entry.seq)
    }

    /// The number and the hash of the newest entry. Both are zero if the log is empty.
    pub fn head(&self) -> (u64, Hash) {
        self.entries().next_back().map(|entry| (entry.seq, entry.hash)).unwrap_or_default()
    }

    /// Adds an entry that already has its number and hash. If the log is then too large, drops its oldest entries, a
    /// whole segment at a time. Segments begin at fixed entry numbers, so that all controllers drop the same entries,
    /// even a controller that loaded its log from a snapshot.
    pub fn push(&mut self, entry: Entry) {
        self.bytes += entry.bytes();
        let seq = entry.seq;
        match self.segments.back_mut() {
            Some(last) if seq % SEGMENT_LEN != 1 => Arc::make_mut(last).push(entry),
            _ => self.segments.push_back(Arc::new(vec![entry])),
        }
        while self.segments.len() > 1
            && (self.bytes > LOG_BYTES_MAX || seq.saturating_sub(self.first_seq()) >= ENTRIES_MAX)
            && let Some(oldest) = self.segments.pop_front()
        {
            self.bytes -= oldest.iter().map(Entry::bytes).sum::<usize>();
        }
    }
}

/// The idempotency keys, by caller.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Keys(BTreeMap<String, Arc<CallerKeys>>);

#[derive(Clone, Default, PartialEq, Eq, Debug)]
struct CallerKeys {
    /// The caller's idempotency keys, the oldest first.
    keys: VecDeque<Arc<Key>>,
    bytes: usize,
}

impl Keys {
    pub fn get(&self, caller: &str, id: &Hash, now_ms: u64) -> Option<&Key> {
        let key = self.0.get(caller)?.keys.iter().rfind(|key| key.id == *id)?;
        if key.has_expired(now_ms) {
            return None;
        }
        Some(&**key)
    }

    pub fn all(&self) -> impl Iterator<Item = (&String, &Key)> {
        self.0.iter().flat_map(|(caller, own)| own.keys.iter().map(move |key| (caller, &**key)))
    }

    /// Stores an idempotency key for the user or token `caller`, which must not have a key with the same ID yet.
    pub fn push(&mut self, caller: String, key: Key) {
        let own = Arc::make_mut(self.0.entry(caller).or_default());
        own.bytes += key.bytes();
        own.keys.push_back(Arc::new(key));
    }

    /// Removes the oldest of the caller's idempotency keys for which `matches` returns true.
    pub(crate) fn remove(&mut self, caller: &str, matches: impl Fn(&Key) -> bool) {
        let Some(own) = self.0.get_mut(caller) else { return };
        let Some(position) = own.keys.iter().position(|key| matches(key)) else { return };
        let own = Arc::make_mut(own);
        own.bytes -= own.keys.remove(position).map_or(0, |key| key.bytes());
        if own.keys.is_empty() {
            self.0.remove(caller);
        }
    }

    /// Drops expired idempotency keys. While the remaining keys exceed the size limit, also evicts the oldest key of
    /// the caller who uses the most space. So no caller can displace the keys of others.
    pub(crate) fn trim(&mut self, now_ms: u64) {
        self.0.retain(|_, own| {
            while let Some(bytes) =
                own.keys.front().filter(|key| key.has_expired(now_ms)).map(|key| key.bytes())
            {
                let own = Arc::make_mut(own);
                own.keys.pop_front();
                own.bytes -= bytes;
            }
            !own.keys.is_empty()
        });
        while self.0.values().map(|own| own.bytes).sum::<usize>() > KEYS_BYTES_MAX
            && let Some(largest) =
                self.0.iter().max_by_key(|(_, own)| own.bytes).map(|(caller, _)| caller.clone())
        {
            self.remove(&largest, |_| true);
        }
    }
}
