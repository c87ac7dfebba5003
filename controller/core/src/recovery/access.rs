//! Suspends the access that a recovered state grants, because any of it may have been revoked in the lost part of the log.
//!
//! That includes every administrator certificate from before the recovery, even one that the state has never seen. The
//! administrator who recovers keeps their own, or issues a new one.

use std::collections::BTreeSet;

use bellwether_types::text::excerpt;

use crate::access::auth::{CertificateId, directory_of};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::state::{Level, State};

/// How long before it is issued a certificate becomes valid; see `Validity::days` of the PKI.
const BACKDATING_MS: u64 = 24 * 3_600_000;

/// Local users, API tokens, directories and the holders of administrator certificates, by name.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct AccessList {
    pub users: BTreeSet<String>,
    pub tokens: BTreeSet<String>,
    pub directories: BTreeSet<String>,
    pub certificates: BTreeSet<String>,
}

/// The access that no administrator has confirmed since a recovery.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct SuspendedAccess {
    pub users: BTreeSet<String>,
    /// The hashes of the tokens' secrets. A name would also match a new token that replaces an expired one.
    pub token_keys: BTreeSet<String>,
    pub directories: BTreeSet<String>,
    /// The suspended certificates that the state knows, and that can therefore be confirmed.
    pub certificates: Vec<CertificateId>,
    /// Any certificate whose validity starts before this time is suspended too, unless it is confirmed.
    pub certificates_before_ms: Option<u64>,
    pub confirmed_certificates: Vec<CertificateId>,
}

impl SuspendedAccess {
    pub fn count(&self) -> usize {
        self.users.len() + self.token_keys.len() + self.directories.len() + self.certificates.len()
    }

    /// Admits a certificate and its renewals again.
    pub fn confirm_certificate(&mut self, certificate: CertificateId) {
        self.certificates.retain(|it| *it != certificate);
        if !self.confirmed_certificates.contains(&certificate) {
            self.confirmed_certificates.push(certificate);
        }
    }
}

impl State {
    /// Ends all sessions, and suspends all users, API tokens, directories and administrator certificates.
    pub(super) fn suspend_access(&mut self, at: u64) {
        self.auth.sessions.clear();
        let mut certificates = Vec::new();
        for known in self.auth.certificates.values() {
            let id = CertificateId { name: known.name.clone(), not_before_ms: known.not_before_ms };
            if !certificates.contains(&id) {
                certificates.push(id);
            }
        }
        // The times in a certificate are whole seconds, and one that is issued right after the recovery must work.
        let second_ms = at - at % 1000;
        self.recovery.suspended = SuspendedAccess {
            users: self.auth.users.keys().cloned().collect(),
            token_keys: self.auth.tokens.keys().cloned().collect(),
            directories: self.directories.all.keys().cloned().collect(),
            certificates,
            certificates_before_ms: Some(second_ms.saturating_sub(BACKDATING_MS)),
            confirmed_certificates: Vec::new(),
        };
        self.forget_deleted_access();
        if self.recovery.suspended.count() > 0 {
            let text = "recovery: users, API tokens, directories and certificates are suspended; revoke what was \
                        revoked since the recorded state, then run `bell cluster confirm-access`";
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
            certificates: suspended.certificates.iter().map(|it| it.name.clone()).collect(),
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
        for name in &access.certificates {
            let is_known = suspended.certificates.iter().any(|it| it.name == *name)
                || self.auth.certificates.values().any(|it| it.name == *name);
            if !is_known {
                return Err(Rejection::not_found(format!(
                    "the cluster knows no certificate of `{}`; issue a new one with `bellwether-controller \
                     admin-identity`",
                    excerpt(name)
                )));
            }
            for certificate in &self.recovery.suspended.certificates {
                if certificate.name == *name {
                    suspended.confirm_certificate(certificate.clone());
                }
            }
        }
        let left = suspended.count();
        if left == before {
            return Ok(Outcome::Unchanged);
        }
        self.recovery.suspended = suspended;
        let confirmed = before - left;
        let text = format!(
            "{by} confirmed {confirmed} of the users, API tokens, directories and certificates that the recovery had \
             suspended; still suspended: {left}"
        );
        self.done(at, text)
    }

    /// Ends the suspension of whatever was deleted or revoked, so that its name can be used again.
    pub(crate) fn forget_deleted_access(&mut self) {
        let (auth, suspended) = (&self.auth, &mut self.recovery.suspended);
        suspended.users.retain(|name| auth.users.contains_key(name));
        suspended.token_keys.retain(|key| auth.tokens.contains_key(key));
        suspended.directories.retain(|name| self.directories.contains(name));
        suspended.certificates.retain(|it| auth.revoked_ms(&it.name, it.not_before_ms).is_none());
    }

    /// Refuses an administrator certificate from before a recovery, unless it has been confirmed.
    pub fn check_certificate_confirmed(
        &self,
        name: &str,
        not_before_ms: u64,
    ) -> Result<(), Rejection> {
        let suspended = &self.recovery.suspended;
        let is_this = |it: &CertificateId| it.name == name && it.not_before_ms == not_before_ms;
        if suspended.certificates.iter().any(is_this) {
            return Err(refusal("certificate", name));
        }
        let is_older = suspended.certificates_before_ms.is_some_and(|it| not_before_ms < it);
        if is_older && !suspended.confirmed_certificates.iter().any(is_this) {
            return Err(Rejection::denied(format!(
                "this certificate of {name} is older than the recovery of the cluster, which has no record of it; root \
                 on a controller host can issue a new one with `bellwether-controller admin-identity`"
            )));
        }
        Ok(())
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
