//! Suspends the access that a recovered state grants, because any of it may have been revoked in the lost part of the log.
//!
//! Administrator certificates stay valid, so that the administrator who recovers can confirm the rest.

use std::collections::BTreeSet;

use bellwether_types::text::excerpt;

use crate::access::auth::directory_of;
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::state::{Level, State};

/// Local users, API tokens and directories, by name.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct AccessList {
    pub users: BTreeSet<String>,
    pub tokens: BTreeSet<String>,
    pub directories: BTreeSet<String>,
}

/// The access that no administrator has confirmed since a recovery.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct SuspendedAccess {
    pub users: BTreeSet<String>,
    /// The hashes of the tokens' secrets. A name would also match a new token that replaces an expired one.
    pub token_keys: BTreeSet<String>,
    pub directories: BTreeSet<String>,
}

impl SuspendedAccess {
    pub fn count(&self) -> usize {
        self.users.len() + self.token_keys.len() + self.directories.len()
    }
}

impl State {
    /// Ends all sessions, and suspends all users, API tokens and directories.
    pub(super) fn suspend_access(&mut self, at: u64) {
        self.auth.sessions.clear();
        self.recovery.suspended = SuspendedAccess {
            users: self.auth.users.keys().cloned().collect(),
            token_keys: self.auth.tokens.keys().cloned().collect(),
            directories: self.directories.all.keys().cloned().collect(),
        };
        if self.recovery.suspended.count() > 0 {
            let text = "recovery: users, API tokens and directories are suspended; revoke what was revoked since the \
                        recorded state, then run `bell cluster confirm-access`";
            self.event(at, Level::Warn, EventSubject::default(), text);
        }
    }

    pub fn suspended_access(&self) -> AccessList {
        let suspended = &self.recovery.suspended;
        let tokens = suspended.token_keys.iter().filter_map(|key| self.auth.tokens.get(key));
        AccessList {
            users: suspended.users.clone(),
            tokens: tokens.map(|token| token.name.clone()).collect(),
            directories: suspended.directories.clone(),
        }
    }

    pub(super) fn confirm_access(&mut self, at: u64, access: &AccessList, by: &str) -> Applied {
        let before = self.recovery.suspended.count();
        let mut suspended = self.recovery.suspended.clone();
        for name in &access.users {
            self.auth.user(name)?;
            suspended.users.remove(name);
        }
        for name in &access.tokens {
            let Some((key, _)) = self.auth.token_named(name) else {
                let text = format!("there is no token `{}`; see `bell token list`", excerpt(name));
                return Err(Rejection::not_found(text));
            };
            suspended.token_keys.remove(key);
        }
        for name in &access.directories {
            self.directories.get(name)?;
            suspended.directories.remove(name);
        }
        let left = suspended.count();
        if left == before {
            return Ok(Outcome::Unchanged);
        }
        self.recovery.suspended = suspended;
        let confirmed = before - left;
        let text = format!(
            "{by} confirmed {confirmed} of the users, API tokens and directories that the recovery had suspended; \
             still suspended: {left}"
        );
        self.done(at, text)
    }

    /// Ends the suspension of whatever was deleted, so that its name can be used again.
    pub(crate) fn forget_deleted_access(&mut self) {
        let (auth, suspended) = (&self.auth, &mut self.recovery.suspended);
        suspended.users.retain(|name| auth.users.contains_key(name));
        suspended.token_keys.retain(|key| auth.tokens.contains_key(key));
        suspended.directories.retain(|name| self.directories.contains(name));
    }

    /// Refuses a suspended local user, or the `USER@DIRECTORY` of a suspended directory.
    pub fn check_user_confirmed(&self, user: &str) -> Result<(), Rejection> {
        let suspended = &self.recovery.suspended;
        if suspended.users.contains(user) {
            return Err(refusal("user", user));
        }
        match directory_of(user) {
            Some(name) if suspended.directories.contains(name) => Err(refusal("directory", name)),
            _ => Ok(()),
        }
    }

    /// Refuses an API token that is suspended, or whose owner is. `key` is the hash of its secret.
    pub fn check_token_confirmed(&self, key: &str) -> Result<(), Rejection> {
        let Some(token) = self.auth.tokens.get(key) else { return Ok(()) };
        if self.recovery.suspended.token_keys.contains(key) {
            return Err(refusal("token", &token.name));
        }
        match &token.owner {
            Some(owner) => self.check_user_confirmed(owner),
            None => Ok(()),
        }
    }
}

fn refusal(kind: &str, name: &str) -> Rejection {
    Rejection::denied(format!(
        "the {kind} {name} has been suspended since the cluster was recovered; an administrator can run `bell cluster \
         confirm-access --{kind} {name}`, if need be with an identity from `bellwether-controller admin-identity`"
    ))
}
