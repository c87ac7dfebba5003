//! Lets [`crate::ClaimError`] and [`crate::DiskLockError`] reach a jailed VMM unchanged.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use serde::{Deserialize, Deserializer};

/// The name of a step that failed. Serde's derive would try to borrow a plain `&str` field from the message; this alias
/// prevents that.
pub type Operation = &'static str;

/// Deserializes an operation's name into a `&'static str` by interning it. The jailer sends only a few constant names,
/// so little memory is leaked.
pub fn operation<'de, D: Deserializer<'de>>(from: D) -> Result<Operation, D::Error> {
    static KNOWN: Mutex<BTreeSet<Operation>> = Mutex::new(BTreeSet::new());
    let name = String::deserialize(from)?;
    let mut known = KNOWN.lock();
    let name: Operation = known.get(name.as_str()).copied().unwrap_or_else(|| name.leak());
    known.insert(name);
    Ok(name)
}

pub mod io_error {
    use std::io;

    use bellwether_broker::wire::WireError;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(error: &io::Error, to: S) -> Result<S::Ok, S::Error> {
        let described = || WireError::from(io::Error::new(error.kind(), error.to_string()));
        error.raw_os_error().map_or_else(described, WireError::Os).serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<io::Error, D::Error> {
        WireError::deserialize(from).map(io::Error::from)
    }
}
