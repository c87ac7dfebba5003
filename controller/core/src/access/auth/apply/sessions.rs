//! Opening and ending sessions.

use super::Applied;
use crate::access::auth::{
    Auth, LoginMethod, PasswordProof, SESSION_GROUPS_MAX, SESSIONS_MAX, SESSIONS_PER_USER_MAX,
    Session,
};
use crate::command::{Outcome, Rejection};
use crate::state::State;

impl State {
    pub(super) fn open_session(
        &mut self,
        at: u64,
        key: String,
        session: Session,
        proof: Option<PasswordProof>,
    ) -> Applied {
        self.check_user_confirmed(&session.user)?;
        match session.method {
            LoginMethod::Local => self.auth.accept_proof(at, &session.user, proof)?,
            LoginMethod::Ldap | LoginMethod::Oidc => {
                self.check_directory_login(&session)?;
                self.vouch_for(at, &session.user, &session.groups);
            }
        }
        self.auth.end_oldest_session(SESSIONS_PER_USER_MAX, |it| it.user == session.user);
        self.auth.end_oldest_session(SESSIONS_MAX, |_| true);
        self.auth.sessions.insert(key, session);
        Ok(Outcome::Done)
    }

    fn check_directory_login(&self, session: &Session) -> Result<(), Rejection> {
        let Session { user, groups, .. } = session;
        self.check_directory_subject(user)?;
        if groups.len() > SESSION_GROUPS_MAX {
            return Err(Rejection::invalid(format!(
                "a session has at most {SESSION_GROUPS_MAX} groups"
            )));
        }
        if self.auth.grants_of(user, groups).is_empty() {
            Err(Rejection::denied(format!(
                "{user} has no role in this cluster; ask an administrator to grant one with `bell role grant`"
            )))
        } else {
            Ok(())
        }
    }
}

impl Auth {
    /// Records a local login. Fails if the account has changed since the leader checked the password, or if the TOTP
    /// code has already been used.
    fn accept_proof(
        &mut self,
        at: u64,
        name: &str,
        proof: Option<PasswordProof>,
    ) -> Result<(), Rejection> {
        let changed = || Rejection::denied("the account has just been changed; log in again");
        let (user, proof) = self.users.get_mut(name).zip(proof).ok_or_else(changed)?;
        let lacks_code = user.totp.is_some() && proof.totp_step.is_none();
        if user.disabled || user.password.salt != proof.salt || lacks_code {
            return Err(changed());
        }
        if proof.totp_step.is_some_and(|step| step <= user.totp_step) {
            return Err(Rejection::denied("this code has been used; wait for the next one"));
        }
        user.totp_step = proof.totp_step.unwrap_or(user.totp_step);
        user.last_login_ms = at;
        Ok(())
    }

    /// If at least `max` sessions match `select`, ends the one among them that expires first.
    fn end_oldest_session(&mut self, max: usize, select: impl Fn(&Session) -> bool) {
        let selected = || self.sessions.iter().filter(|(_, session)| select(session));
        if selected().count() < max {
            return;
        }
        let oldest = selected().min_by_key(|(_, it)| it.expires_ms).map(|(key, _)| key.clone());
        if let Some(key) = oldest {
            self.sessions.remove(&key);
        }
    }

    /// Ends the user's sessions other than `except`. Returns whether there were any.
    pub(super) fn end_sessions(&mut self, user: &str, except: Option<&str>) -> bool {
        let before = self.sessions.len();
        self.sessions.retain(|key, session| session.user != user || Some(key.as_str()) == except);
        self.sessions.len() < before
    }
}
