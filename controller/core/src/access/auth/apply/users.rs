//! Local users, with their passwords and second factors.

use super::{Applied, check_count, check_description, check_name, name_taken};
use crate::access::auth::{Auth, Grant, PasswordHash, Secret, USERS_MAX, User};
use crate::command::{Outcome, Rejection};
use crate::state::State;

impl State {
    pub(super) fn create_user(
        &mut self,
        name: String,
        user: User,
        grant: Option<Grant>,
    ) -> Applied {
        check_name("user", &name)?;
        check_description(&user.description)?;
        if self.auth.users.contains_key(&name) {
            return Err(name_taken("user", &name));
        }
        check_count("local users", self.auth.users.len(), USERS_MAX)?;
        if let Some(grant) = grant {
            self.insert_grant(Grant { is_group: false, subject: name.clone(), ..grant })?;
        }
        self.auth.users.insert(name, user);
        Ok(Outcome::Done)
    }
}

impl Auth {
    pub(super) fn edit_user(
        &mut self,
        name: &str,
        description: Option<String>,
        password: Option<PasswordHash>,
        disabled: Option<bool>,
        remove_totp: bool,
    ) -> Applied {
        let mut user = self.user(name)?.clone();
        if let Some(description) = description {
            check_description(&description)?;
            user.description = description;
        }
        if password.is_some() || disabled == Some(true) {
            self.end_sessions(name, None);
        }
        if let Some(password) = password {
            (user.password, user.pending_totp) = (password, None);
        }
        if remove_totp {
            (user.totp, user.pending_totp) = (None, None);
        }
        user.disabled = disabled.unwrap_or(user.disabled);
        self.users.insert(name.to_owned(), user);
        Ok(Outcome::Done)
    }

    pub(super) fn delete_user(&mut self, name: &str) -> Applied {
        self.user(name)?;
        self.users.remove(name);
        self.end_sessions(name, None);
        self.grants.retain(|grant| grant.subject != name);
        self.tokens.retain(|_, token| token.owner.as_deref() != Some(name));
        Ok(Outcome::Done)
    }

    pub(super) fn change_password(&mut self, key: &str, password: PasswordHash) -> Applied {
        let (name, user) = self.user_of_session(key)?;
        (user.password, user.pending_totp) = (password, None);
        self.end_sessions(&name, Some(key));
        Ok(Outcome::Done)
    }

    pub(super) fn begin_totp(&mut self, key: &str, secret: Secret) -> Applied {
        self.user_of_session(key)?.1.pending_totp = Some(secret);
        Ok(Outcome::Done)
    }

    pub(super) fn confirm_totp(&mut self, key: &str, secret: &Secret, step: u64) -> Applied {
        let (_, user) = self.user_of_session(key)?;
        if user.pending_totp.as_ref() != Some(secret) {
            return Err(Rejection::conflict(
                "the setup of the second factor was restarted or cancelled; begin it again",
            ));
        }
        (user.totp, user.totp_step) = (user.pending_totp.take(), step);
        Ok(Outcome::Done)
    }

    /// Looks up the user of a session. A password reset ends the user's sessions, so a request from a session that was
    /// opened with the old password fails here.
    fn user_of_session(&mut self, key: &str) -> Result<(String, &mut User), Rejection> {
        let ended = || Rejection::denied("the session has ended; log in again");
        let name = self.sessions.get(key).ok_or_else(ended)?.user.clone();
        let user = self.users.get_mut(&name).ok_or_else(ended)?;
        Ok((name, user))
    }
}
