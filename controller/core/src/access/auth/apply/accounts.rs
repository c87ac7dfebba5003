//! Makes the sessions and tokens of directory users follow their accounts.
//!
//! Tokens are refused and not deleted, so that a mistake in the directory or its settings does no lasting harm.

use crate::access::auth::{ApiToken, OIDC_TOKEN_MS, directory_of};
use crate::access::directories::Source;
use crate::apply::EventSubject;
use crate::command::Outcome;
use crate::state::{Level, State};
use crate::version::DIRECTORY_ACCOUNTS;

impl State {
    pub(super) fn note_disabled_account(&mut self, at: u64, user: &str) -> Outcome {
        if self.auth.account_update(user, None).is_none() {
            return Outcome::Unchanged;
        }
        self.auth.end_sessions(user, None);
        for token in self.auth.tokens.values_mut().filter(|it| is_owner(user, it)) {
            token.refused_from_ms = Some(0);
        }
        let text = format!(
            "{user} is disabled or missing in the directory; their sessions have ended, and their API tokens are refused"
        );
        self.event(at, Level::Warn, EventSubject::default(), text);
        Outcome::Done
    }

    pub(super) fn note_account(&mut self, at: u64, user: &str, groups: &[String]) -> Outcome {
        for session in self.auth.sessions.values_mut().filter(|it| it.user == user) {
            session.groups = groups.to_vec();
        }
        self.vouch_for(at, user, groups);
        Outcome::Done
    }

    /// Updates a user's tokens after their directory has vouched for them.
    pub(super) fn vouch_for(&mut self, at: u64, user: &str, groups: &[String]) {
        // Check first, because a mutable borrow copies the copy-on-write table.
        if !self.auth.tokens.values().any(|it| is_owner(user, it)) {
            return;
        }
        let deadline = self.login_deadline(at, user);
        for token in self.auth.tokens.values_mut().filter(|it| is_owner(user, it)) {
            // The last warning was about this login, and the next one must not be held back.
            if token.needs_login_soon(at) || token.is_refused(at) {
                token.is_expiry_announced = false;
            }
            token.groups = groups.to_vec();
            token.refused_from_ms = deadline;
        }
    }

    /// Until when a login at `at` keeps the user's tokens working; `None` if they do not depend on logins.
    pub(super) fn login_deadline(&self, at: u64, user: &str) -> Option<u64> {
        let directory = self.directories.all.get(directory_of(user)?)?;
        let applies =
            self.version >= DIRECTORY_ACCOUNTS && matches!(directory.source, Source::Oidc(_));
        if !applies {
            return None;
        }
        Some(at.saturating_add(OIDC_TOKEN_MS))
    }

    /// Gives the tokens from before [`DIRECTORY_ACCOUNTS`] their first deadline.
    pub(crate) fn begin_login_deadlines(&mut self, at: u64) {
        let mut tokens = self.auth.tokens.clone();
        for token in tokens.values_mut() {
            token.refused_from_ms =
                token.owner.as_ref().and_then(|user| self.login_deadline(at, user));
        }
        self.auth.tokens = tokens;
    }
}

fn is_owner(user: &str, token: &ApiToken) -> bool {
    token.owner.as_deref() == Some(user)
}
