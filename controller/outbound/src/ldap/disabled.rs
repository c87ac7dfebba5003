//! Tells from a user's entry whether an administrator has disabled the account. Only a bind would tell for sure, and
//! that needs the password.
//!
//! A lockout after wrong passwords does not count, or anyone could end another user's sessions.

use std::time::{SystemTime, UNIX_EPOCH};

use super::message::Entry;

/// Active Directory's flags of an account, and the flag of a disabled one.
const ACCOUNT_FLAGS: &str = "userAccountControl";
const ACCOUNTDISABLE: u32 = 2;
/// When an account of Active Directory expires, in tenths of a microsecond since 1601; 0 for never.
const ACCOUNT_EXPIRES: &str = "accountExpires";
const SECONDS_FROM_1601_TO_1970: u64 = 11_644_473_600;
/// The attribute of 389 Directory Server and FreeIPA.
const ACCOUNT_LOCK: &str = "nsAccountLock";
/// The attribute of OpenLDAP's password policy, and its value for a lock that only an administrator lifts.
const LOCKED_TIME: &str = "pwdAccountLockedTime";
const LOCKED_PERMANENTLY: &str = "000001010000Z";

pub const ATTRIBUTES: [&str; 4] = [ACCOUNT_FLAGS, ACCOUNT_EXPIRES, ACCOUNT_LOCK, LOCKED_TIME];

pub fn is_disabled(entry: &Entry) -> bool {
    has_disabled_flag(entry) || has_expired(entry) || is_locked(entry)
}

fn has_disabled_flag(entry: &Entry) -> bool {
    for value in entry.values(ACCOUNT_FLAGS) {
        let Ok(flags) = value.parse::<u32>() else { continue };
        if flags & ACCOUNTDISABLE != 0 {
            return true;
        }
    }
    false
}

fn has_expired(entry: &Entry) -> bool {
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    for value in entry.values(ACCOUNT_EXPIRES) {
        let Ok(expires) = value.parse::<u64>() else { continue };
        if expires != 0 && expires / 10_000_000 <= now_s + SECONDS_FROM_1601_TO_1970 {
            return true;
        }
    }
    false
}

fn is_locked(entry: &Entry) -> bool {
    entry.values(ACCOUNT_LOCK).any(|value| value.eq_ignore_ascii_case("true"))
        || entry.values(LOCKED_TIME).any(|value| value == LOCKED_PERMANENTLY)
}
