//! An entry of the audit log, and the hash that chains it to the one before.
//!
//! The hash is SHA-256 of these fields, in this order:
//!
//! | fields | form |
//! |---|---|
//! | `previous` | 32 bytes; all zero in the first entry |
//! | `seq`, `at_ms`, `outcome_of`, `count` | 8 bytes each, big-endian |
//! | `user`, `kind`, `address`, `action`, `target`, `request`, `outcome`, `error` | 8-byte big-endian length, UTF-8 |

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest, Sha256};

use crate::hex::decode_array;
pub use crate::hex::encode as hex;

pub type Hash = [u8; 32];

/// The values of [`Entry::outcome`].
pub const STARTED: &str = "started";
pub const DONE: &str = "done";
pub const FAILED: &str = "failed";
pub const REFUSED: &str = "refused";
pub const UNKNOWN: &str = "unknown";
pub const OUTCOMES: [&str; 5] = [STARTED, DONE, FAILED, REFUSED, UNKNOWN];

/// An entry of the audit log. `AuditEntry` in `audit.proto` describes the fields. An export has one entry per line, as
/// JSON.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    pub seq: u64,
    pub at_ms: u64,
    pub user: String,
    pub kind: String,
    pub address: String,
    pub action: String,
    pub target: String,
    pub request: String,
    pub outcome: String,
    pub error: String,
    pub outcome_of: u64,
    pub count: u32,
    #[serde(serialize_with = "write_hash", deserialize_with = "read_hash")]
    pub previous: Hash,
    #[serde(serialize_with = "write_hash", deserialize_with = "read_hash")]
    pub hash: Hash,
}

impl Entry {
    fn texts(&self) -> [&str; 8] {
        let Self { user, kind, address, action, target, request, outcome, error, .. } = self;
        [user, kind, address, action, target, request, outcome, error].map(String::as_str)
    }

    /// Computes the hash that the field `hash` must hold.
    pub fn digest(&self) -> Hash {
        let mut hasher = Sha256::new();
        hasher.update(self.previous);
        for number in [self.seq, self.at_ms, self.outcome_of, self.count.into()] {
            hasher.update(number.to_be_bytes());
        }
        for text in self.texts() {
            hasher.update((text.len() as u64).to_be_bytes());
            hasher.update(text);
        }
        hasher.finalize().into()
    }

    /// Makes this the successor of the entry with that number and hash.
    #[must_use]
    pub fn chained_to(mut self, (seq, hash): (u64, Hash)) -> Self {
        (self.seq, self.previous) = (seq + 1, hash);
        self.hash = self.digest();
        self
    }

    /// The approximate size of the encoded entry.
    pub fn bytes(&self) -> usize {
        96 + self.texts().iter().map(|text| text.len()).sum::<usize>()
    }

    /// Checks the entry's hash, and its link to the previous entry if `before` gives that entry's number and hash.
    pub fn verify(&self, before: Option<(u64, Hash)>) -> Result<(), Break> {
        if self.hash != self.digest() {
            return Err(Break::Altered(self.seq));
        }
        match before.or((self.seq == 1).then_some((0, Hash::default()))) {
            Some((after, _)) if after.checked_add(1) != Some(self.seq) => {
                Err(Break::Sequence { after, found: self.seq })
            }
            Some((_, hash)) if hash != self.previous => Err(Break::Unlinked(self.seq)),
            _ => Ok(()),
        }
    }
}

/// The way in which an entry breaks the chain.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Break {
    #[error("entry {0} was altered: it does not match its hash")]
    Altered(u64),
    #[error("entry {found} follows entry {after}: entries are missing or out of order")]
    Sequence { after: u64, found: u64 },
    #[error("entry {0} does not continue the entry before it: one of the two was replaced")]
    Unlinked(u64),
}

fn write_hash<S: Serializer>(hash: &Hash, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&hex(hash))
}

fn read_hash<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Hash, D::Error> {
    let text = String::deserialize(deserializer)?;
    decode_array(&text)
        .ok_or_else(|| serde::de::Error::custom("a hash must have 64 hexadecimal digits"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(user: &str, before: (u64, Hash)) -> Entry {
        Entry { at_ms: 5, user: user.into(), count: 1, ..Entry::default() }.chained_to(before)
    }

    #[test]
    fn the_canonical_form_never_changes() {
        assert_eq!(
            hex(&entry("ann", (0, [0; 32])).hash),
            "c66b80139d9774946d5d5868a2adc7718f1b9a8fd4ba30c1850e2a43ce95338f"
        );
    }

    #[test]
    fn altered_unlinked_and_missing_audit_entries_give_distinct_errors() {
        let first = entry("ann", (0, [0; 32]));
        let second = entry("bob", (1, first.hash));
        assert_eq!((first.verify(None), second.verify(Some((1, first.hash)))), (Ok(()), Ok(())));
        let shifted = Entry { user: "an".into(), kind: "n".into(), ..first.clone() };
        assert_eq!(shifted.verify(None), Err(Break::Altered(1)));
        let forged = entry("eve", (0, [0; 32]));
        assert_eq!(second.verify(Some((1, forged.hash))), Err(Break::Unlinked(2)));
        let third = entry("cy", (2, second.hash));
        assert_eq!(
            third.verify(Some((1, first.hash))),
            Err(Break::Sequence { after: 1, found: 3 })
        );
    }
}
