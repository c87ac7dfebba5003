//! Computes callers' permissions from the current state.

use std::collections::BTreeSet;

use bellwether_types::text::excerpt;

use super::{
    ApiToken, Auth, AuthChange, BuiltInRole, DAY_MS, EXPIRED_TOKEN_KEPT_MS, Grant, OIDC_WARNING_MS,
    Permission, Rights, TOKEN_WARNING_MS, User,
};
use crate::command::Rejection;

impl Auth {
    pub fn user(&self, name: &str) -> Result<&User, Rejection> {
        self.users.get(name).ok_or_else(|| {
            Rejection::not_found(format!(
                "there is no local user `{}`; see `bell user list`",
                excerpt(name)
            ))
        })
    }

    /// The permissions of a built-in or custom role.
    pub fn role(&self, name: &str) -> Result<BTreeSet<Permission>, Rejection> {
        if let Some(role) = BuiltInRole::from_name(name) {
            return Ok(role.permissions());
        }
        let role = self.roles.get(name).ok_or_else(|| {
            Rejection::not_found(format!(
                "there is no role `{}`; see `bell role list`",
                excerpt(name)
            ))
        })?;
        Ok(role.permissions.iter().filter_map(|name| Permission::from_name(name)).collect())
    }

    /// The grants to one user or one group.
    pub fn grants_to(&self, is_group: bool, subject: &str) -> Vec<&Grant> {
        let first = Grant { is_group, subject: subject.to_owned(), ..Grant::default() };
        let following = self.grants.range(first..);
        following.take_while(|it| it.is_group == is_group && it.subject == subject).collect()
    }

    /// The grants to a user and to their groups.
    pub fn grants_of(&self, user: &str, groups: &[String]) -> Vec<&Grant> {
        let mut grants = self.grants_to(false, user);
        grants.extend(groups.iter().flat_map(|group| self.grants_to(true, group)));
        grants
    }

    pub fn rights_of(&self, user: &str, groups: &[String]) -> Rights {
        let mut rights = Rights::default();
        for grant in self.grants_of(user, groups) {
            rights.add(self.role(&grant.role).unwrap_or_default(), grant.pool.as_deref());
        }
        rights
    }

    /// The rights of an API token: its role's permissions, limited to those that the token's creator had and that the
    /// token's owner still has.
    pub fn rights_of_token(&self, token: &ApiToken) -> Rights {
        let pool = token.pool.as_deref();
        let owner = token.owner.as_ref().map(|name| self.rights_of(name, &token.groups));
        let mut permissions = self.role(&token.role).unwrap_or_default();
        permissions.retain(|it| {
            token.ceiling.contains(it.name())
                && owner.as_ref().is_none_or(|owner| owner.has_in(*it, pool))
        });
        let mut rights = Rights::default();
        rights.add(permissions, pool);
        rights
    }

    /// Looks up an API token by name. Returns the hash of its secret, and the token.
    pub fn token_named(&self, name: &str) -> Option<(&String, &ApiToken)> {
        self.tokens.iter().find(|(_, token)| token.name == name)
    }

    /// When the certificate with this name and start of validity was revoked, if it was.
    pub fn revoked_ms(&self, name: &str, not_before_ms: u64) -> Option<u64> {
        let known = self.certificates.values();
        let mut same = known.filter(|it| it.not_before_ms == not_before_ms && it.name == name);
        let by_name = self.revoked_names.get(name).filter(|it| not_before_ms <= it.not_before_ms);
        same.find_map(|it| it.revoked_ms).or(by_name.map(|it| it.revoked_ms))
    }

    pub(crate) fn has_revoked_creator(&self, token: &ApiToken) -> bool {
        let certificate = token.certificate.as_ref();
        certificate.is_some_and(|it| self.revoked_ms(&it.name, it.not_before_ms).is_some())
    }

    /// Whether a local user or a known certificate can manage access. Tokens expire and directories fail, so they
    /// do not count.
    pub fn has_administrator(&self, now_ms: u64) -> bool {
        let manages = |name: &str| self.rights_of(name, &[]).has(Permission::AccessManage);
        let mut valid = self.certificates.values().filter(|it| it.not_after_ms > now_ms);
        self.users.iter().any(|(name, user)| !user.disabled && manages(name))
            || valid.any(|it| self.revoked_ms(&it.name, it.not_before_ms).is_none())
    }

    /// The users of a directory who have a session or a token that has not expired.
    pub fn active_users_of(&self, directory: &str, now_ms: u64) -> BTreeSet<String> {
        let sessions = self.sessions.values().filter(|it| it.expires_ms > now_ms);
        let tokens = self.tokens.values().filter(|it| it.expires_ms > now_ms);
        let users = sessions.map(|it| &it.user).chain(tokens.filter_map(|it| it.owner.as_ref()));
        users.filter(|user| super::directory_of(user) == Some(directory)).cloned().collect()
    }

    /// The command that records what an LDAP directory says of a user, unless that is known. `groups` is `None` if the
    /// account is disabled or deleted.
    pub fn account_update(&self, user: &str, groups: Option<Vec<String>>) -> Option<AuthChange> {
        let mut sessions = self.sessions.values().filter(|it| it.user == user);
        let mut tokens = self.tokens.values().filter(|it| it.owner.as_deref() == Some(user));
        let Some(groups) = groups else {
            let has_access =
                sessions.next().is_some() || tokens.any(|it| it.refused_from_ms.is_none());
            if !has_access {
                return None;
            }
            return Some(AuthChange::NoteDisabledAccount { user: user.to_owned() });
        };
        let differs = sessions.any(|it| it.groups != groups)
            || tokens.any(|it| it.groups != groups || it.refused_from_ms.is_some());
        if !differs {
            return None;
        }
        Some(AuthChange::NoteAccount { user: user.to_owned(), groups })
    }

    /// Whether [`super::AuthChange::Expire`] would remove anything.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.sessions.values().any(|session| session.expires_ms <= now_ms)
            || self.tokens.values().any(|token| token.is_forgotten(now_ms))
    }
}

impl ApiToken {
    /// Whether to announce this token's expiry now. A token that lives less than a day is not meant to be replaced, and
    /// gets no warning.
    pub fn needs_expiry_event(&self, now_ms: u64) -> bool {
        let lifetime_ms = self.expires_ms.saturating_sub(self.created_at_ms);
        let left_ms = self.expires_ms.saturating_sub(now_ms);
        let expires_soon =
            lifetime_ms >= DAY_MS && (1..=TOKEN_WARNING_MS.min(lifetime_ms / 4)).contains(&left_ms);
        !self.is_expiry_announced && (expires_soon || self.needs_login_soon(now_ms))
    }

    /// Whether the token is about to be refused, unless its owner logs in.
    pub(crate) fn needs_login_soon(&self, now_ms: u64) -> bool {
        let Some(from_ms) = self.refused_from_ms else { return false };
        from_ms < self.expires_ms && (1..=OIDC_WARNING_MS).contains(&from_ms.saturating_sub(now_ms))
    }

    /// Whether the token is refused because its owner's directory no longer vouches for the owner.
    pub fn is_refused(&self, now_ms: u64) -> bool {
        self.refused_from_ms.is_some_and(|from_ms| from_ms <= now_ms)
    }

    pub(crate) fn is_forgotten(&self, now_ms: u64) -> bool {
        self.expires_ms.saturating_add(EXPIRED_TOKEN_KEPT_MS) <= now_ms
    }
}
