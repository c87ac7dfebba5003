//! Commands about users, roles, sessions, tokens and certificates.

mod accounts;
mod certificates;
mod roles;
mod sessions;
mod users;

use bellwether_types::spec::NAME_LEN_MAX;
use bellwether_types::text::{excerpt, needs_escape};

use super::{AuthChange, DESCRIPTION_BYTES_MAX, Session, User};
use crate::apply::Applied;
use crate::command::{Outcome, Rejection};
use crate::state::State;

const URL_BYTES_MAX: usize = 300;

impl State {
    pub(crate) fn change_auth(&mut self, at: u64, change: AuthChange) -> Applied {
        let auth = &mut self.auth;
        match change {
            AuthChange::CreateUser { name, description, password, grant } => {
                let user = User { description, password, created_at_ms: at, ..User::default() };
                self.create_user(name, user, grant)
            }
            AuthChange::EditUser { name, description, password, disabled, remove_totp } => {
                auth.edit_user(&name, description, password, disabled, remove_totp)
            }
            AuthChange::DeleteUser { name } => auth.delete_user(&name),
            AuthChange::ChangePassword { key, password } => auth.change_password(&key, password),
            AuthChange::BeginTotp { key, secret } => auth.begin_totp(&key, secret),
            AuthChange::ConfirmTotp { key, secret, step } => auth.confirm_totp(&key, &secret, step),
            // A leader of release 0.2 can propose this, and rejects it itself.
            AuthChange::SetRole { role, .. } if self.version == 2 && role.min_version() > 2 => {
                Err(Rejection::invalid("a permission is too new; upgrade all controllers first"))
            }
            AuthChange::SetRole { name, role } => auth.set_role(name, role),
            AuthChange::DeleteRole { name } => auth.delete_role(&name),
            AuthChange::AddGrant(grant) => self.add_grant(grant),
            AuthChange::RemoveGrant(grant) => auth.remove_grant(&grant),
            AuthChange::OpenSession { key, user, method, groups, proof } => {
                let expires_ms = at.saturating_add(crate::access::auth::SESSION_MS);
                self.open_session(at, key, Session { user, method, groups, expires_ms }, proof)
            }
            AuthChange::EndSession { key } => Ok(done_if(auth.sessions.remove(&key).is_some())),
            AuthChange::EndSessions { user } => Ok(done_if(auth.end_sessions(&user, None))),
            AuthChange::CreateToken { key, token } => self.create_api_token(at, key, token),
            AuthChange::RevokeToken { key } => Ok(done_if(auth.tokens.remove(&key).is_some())),
            AuthChange::NoteCertificate { serial, certificate } => {
                Ok(auth.note_certificate(at, serial, certificate))
            }
            AuthChange::RevokeSerial { serial, current } => {
                auth.revoke(at, current.as_deref(), |auth| auth.revoke_serial(at, &serial))
            }
            AuthChange::RevokeName { name, not_before_ms, current } => {
                auth.revoke(at, current.as_deref(), |auth| {
                    auth.revoke_name(at, name, not_before_ms)
                })
            }
            AuthChange::NoteWebUrl { controller, url } => self.note_web_url(controller, url),
            AuthChange::NoteDisabledAccount { user } => Ok(self.note_disabled_account(at, &user)),
            AuthChange::NoteAccount { user, groups } => Ok(self.note_account(at, &user, &groups)),
            AuthChange::NoteWebCertificate { controller, validity } => {
                auth.web_certificates.retain(|it| it.controller != controller);
                auth.web_certificates.extend(validity);
                auth.web_certificates.retain(|it| self.controllers.contains_key(&it.controller));
                Ok(Outcome::Done)
            }
            AuthChange::AnnounceExpiry => Ok(self.announce_token_expiry(at)),
            AuthChange::Expire => {
                auth.sessions.retain(|_, session| session.expires_ms > at);
                auth.tokens.retain(|_, token| !token.is_forgotten(at));
                Ok(Outcome::Done)
            }
        }
    }

    fn note_web_url(&mut self, controller: u64, url: String) -> Applied {
        if !self.controllers.values().any(|it| it.id == controller) {
            return Err(Rejection::denied(format!("controller {controller} is not a member")));
        }
        let is_url = url.starts_with("https://") && url.bytes().all(|it| it.is_ascii_graphic());
        if url.len() > URL_BYTES_MAX || !(is_url || url.is_empty()) {
            return Err(Rejection::invalid(format!(
                "the console's address must be an https URL of at most {URL_BYTES_MAX} bytes"
            )));
        }
        self.auth.web_urls.insert(controller, url);
        let members = &self.controllers;
        self.auth
            .web_urls
            .retain(|id, url| !url.is_empty() && members.values().any(|it| it.id == *id));
        Ok(Outcome::Done)
    }
}

fn done_if(changed: bool) -> Outcome {
    if changed { Outcome::Done } else { Outcome::Unchanged }
}

fn check_name(kind: &str, name: &str) -> Result<(), Rejection> {
    let is_valid = name.len() <= NAME_LEN_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if is_valid {
        Ok(())
    } else {
        Err(Rejection::invalid(format!(
            "`{}` is not a valid {kind} name: use 1 to {NAME_LEN_MAX} letters, digits, dots, underscores and \
             hyphens, and begin with a letter or a digit",
            excerpt(name)
        )).with_field("name"))
    }
}

fn check_description(text: &str) -> Result<(), Rejection> {
    if text.len() <= DESCRIPTION_BYTES_MAX && !text.contains(needs_escape) {
        Ok(())
    } else {
        Err(Rejection::invalid(format!(
            "the description must be one line of at most {DESCRIPTION_BYTES_MAX} bytes"
        ))
        .with_field("description"))
    }
}

/// Rejects an addition if `count` has already reached `max`.
fn check_count(what: &str, count: usize, max: usize) -> Result<(), Rejection> {
    if count < max {
        Ok(())
    } else {
        Err(Rejection::conflict(format!(
            "the limit of {max} {what} is reached; remove some that are not needed"
        )))
    }
}

fn name_taken(kind: &str, name: &str) -> Rejection {
    let text = format!("the {kind} `{name}` already exists; choose another name");
    Rejection::name_taken(text)
}
