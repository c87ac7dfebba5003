//! Conversions of audit entries.

use bellwether_types::audit::Entry;

use crate::v1;

macro_rules! convert {
    ($from:ty => $to:ty, $hash:expr) => {
        impl From<$from> for $to {
            fn from(entry: $from) -> Self {
                Self {
                    seq: entry.seq,
                    at_ms: entry.at_ms,
                    user: entry.user,
                    kind: entry.kind,
                    address: entry.address,
                    action: entry.action,
                    target: entry.target,
                    request: entry.request,
                    outcome: entry.outcome,
                    error: entry.error,
                    outcome_of: entry.outcome_of,
                    count: entry.count,
                    previous: $hash(entry.previous),
                    hash: $hash(entry.hash),
                }
            }
        }
    };
}

convert!(Entry => v1::AuditEntry, Vec::from);
convert!(v1::AuditEntry => Entry, hash);

/// Converts bytes to a hash. If the length is wrong, the result is a hash that fails verification.
fn hash(bytes: Vec<u8>) -> [u8; 32] {
    bytes.try_into().unwrap_or([0xff; 32])
}
