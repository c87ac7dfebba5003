//! Tells a server that refuses all reads for a while, as at a download cap, from one object that cannot be read.
//!
//! Anyone with the credentials can write such an object, for example with a server-side key of their own. It must not
//! stop the work on all others.

use crate::names::CONFIGS;
use crate::{Error, Result, Store};

/// How often an object is asked for, because the refusal of all reads may end just after it.
const ATTEMPTS: usize = 2;

pub enum Answer<T> {
    Served(T),
    /// The server refuses this object, although it serves the repository's config.
    Refused(Error),
}

/// Reads one object. Fails if the server refuses the config too.
pub fn read_one<T>(store: &dyn Store, read: impl Fn() -> Result<T>) -> Result<Answer<T>> {
    let mut attempts = 0;
    loop {
        let error = match read() {
            Ok(object) => return Ok(Answer::Served(object)),
            Err(error) => error,
        };
        if !error.is_refusal() || !serves_config(store) {
            return Err(error);
        }
        attempts += 1;
        if attempts == ATTEMPTS {
            return Ok(Answer::Refused(error));
        }
    }
}

fn serves_config(store: &dyn Store) -> bool {
    for name in CONFIGS {
        let is_served = match store.locks() {
            Some(locks) => locks.history(name).unwrap_or_default().iter().any(|version| {
                locks.try_read_config(version).is_ok_and(|record| !record.is_empty())
            }),
            None => matches!(store.get(name, None), Ok(Some(_))),
        };
        if is_served {
            return true;
        }
    }
    false
}
