//! Custom roles, grants and API tokens.

use bellwether_types::text::{excerpt, needs_escape};

use super::{Applied, check_count, check_description, check_name, done_if, name_taken};
use crate::access::auth::{
    ApiToken, Auth, BuiltInRole, CustomRole, GRANTS_MAX, Grant, Permission, ROLES_MAX,
    SUBJECT_BYTES_MAX, TOKEN_MS_MAX, TOKENS_MAX, TOKENS_PER_USER_MAX,
};
use crate::apply::EventSubject;
use crate::command::{Outcome, Rejection};
use crate::state::{Level, State};

impl Auth {
    pub(super) fn set_role(&mut self, name: String, role: CustomRole) -> Applied {
        check_name("role", &name)?;
        check_custom(&name)?;
        check_description(&role.description)?;
        let unknown = role.permissions.iter().find(|it| Permission::from_name(it).is_none());
        if unknown.is_some() || role.permissions.is_empty() {
            let problem = unknown.map_or("a role needs at least one permission".to_owned(), |it| {
                format!("there is no permission `{}`", excerpt(it))
            });
            return Err(Rejection::invalid(format!("{problem}; see `bell role permissions`")));
        }
        if !self.roles.contains_key(&name) {
            check_count("custom roles", self.roles.len(), ROLES_MAX)?;
        }
        self.roles.insert(name, role);
        Ok(Outcome::Done)
    }

    pub(super) fn delete_role(&mut self, name: &str) -> Applied {
        check_custom(name)?;
        self.role(name)?;
        if let Some(grant) = self.grants.iter().find(|grant| grant.role == name) {
            return Err(Rejection::conflict(format!(
                "the role {name} is granted to {}; remove its grants first with `bell role revoke`",
                grant.subject
            )));
        }
        if let Some(token) = self.tokens.values().find(|token| token.role == name) {
            return Err(Rejection::conflict(format!(
                "the token {0} has the role {name}; remove it first with `bell token revoke {0}`",
                token.name
            )));
        }
        self.roles.remove(name);
        Ok(Outcome::Done)
    }

    pub(super) fn remove_grant(&mut self, grant: &Grant) -> Applied {
        if self.grants.remove(grant) {
            Ok(Outcome::Done)
        } else {
            Err(Rejection::not_found(format!(
                "`{}` has no such grant of the role `{}`; see `bell role grants`",
                excerpt(&grant.subject),
                excerpt(&grant.role)
            )))
        }
    }
}

impl State {
    pub(super) fn add_grant(&mut self, grant: Grant) -> Applied {
        if grant.is_group || grant.subject.contains('@') {
            self.check_directory_subject(&grant.subject)?;
        } else {
            self.auth.user(&grant.subject)?;
        }
        self.insert_grant(grant)
    }

    pub(super) fn insert_grant(&mut self, grant: Grant) -> Applied {
        self.check_role_on(&grant.role, grant.pool.as_deref())?;
        if !self.auth.grants.contains(&grant) {
            check_count("grants", self.auth.grants.len(), GRANTS_MAX)?;
        }
        Ok(done_if(self.auth.grants.insert(grant)))
    }

    pub(super) fn check_directory_subject(&self, subject: &str) -> Result<(), Rejection> {
        let is_plain = subject.len() <= SUBJECT_BYTES_MAX && !subject.contains(needs_escape);
        match subject.rsplit_once('@').filter(|(name, _)| is_plain && !name.is_empty()) {
            Some((_, directory)) if self.directories.contains(directory) => Ok(()),
            Some((_, directory)) => Err(Rejection::not_found(format!(
                "there is no directory `{}`; see `bell directory list`",
                excerpt(directory)
            ))),
            None => Err(Rejection::invalid(format!(
                "`{}` is not valid: write NAME@DIRECTORY, in at most {SUBJECT_BYTES_MAX} bytes",
                excerpt(subject)
            ))),
        }
    }

    fn check_role_on(&self, role: &str, pool: Option<&str>) -> Result<(), Rejection> {
        let permissions = self.auth.role(role)?;
        match pool {
            Some(pool) if !self.pools.contains(pool) => Err(Rejection::not_found(format!(
                "there is no pool `{}`; see `bell pool list`",
                excerpt(pool)
            ))),
            Some(_) if !permissions.iter().any(|it| it.is_pooled()) => {
                Err(Rejection::invalid(format!(
                    "no permission of the role {role} applies to a pool; see `bell role permissions`"
                )))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn create_api_token(
        &mut self,
        at: u64,
        key: String,
        mut token: ApiToken,
    ) -> Applied {
        check_name("token", &token.name)?;
        self.check_role_on(&token.role, token.pool.as_deref())?;
        if token.expires_ms.saturating_sub(at) > TOKEN_MS_MAX {
            return Err(Rejection::invalid("a token can be valid for at most ten years"));
        }
        if self.auth.token_named(&token.name).is_some_and(|(_, old)| old.expires_ms > at) {
            return Err(name_taken("token", &token.name));
        }
        let others = || self.auth.tokens.values().filter(|it| it.name != token.name);
        check_count("API tokens", others().count(), TOKENS_MAX)?;
        if self.auth.has_revoked_creator(&token) {
            return Err(Rejection::denied(
                "the creator's certificate has just been revoked; create the token as another administrator",
            ));
        }
        if let Some(owner) = &token.owner {
            if owner.contains('@') {
                self.check_directory_subject(owner)?;
            } else {
                self.auth.user(owner)?;
            }
            let owned = others().filter(|it| it.owner == token.owner).count();
            check_count("API tokens for each user", owned, TOKENS_PER_USER_MAX)?;
        }
        // A token that another token creates has inherited that one's deadline, and cannot extend it.
        if token.refused_from_ms.is_none() {
            token.refused_from_ms =
                token.owner.as_ref().and_then(|user| self.login_deadline(at, user));
        }
        self.auth.tokens.retain(|_, old| old.name != token.name);
        self.auth.tokens.insert(key, token);
        Ok(Outcome::Done)
    }

    pub(super) fn announce_token_expiry(&mut self, at: u64) -> Outcome {
        let mut texts = Vec::new();
        for token in self.auth.tokens.values_mut().filter(|it| it.needs_expiry_event(at)) {
            token.is_expiry_announced = true;
            if token.needs_login_soon(at) {
                let (name, owner) = (&token.name, token.owner.as_deref().unwrap_or_default());
                texts.push(format!(
                    "API token {name} will be refused within days, because {owner} has not logged in; have them log in"
                ));
                continue;
            }
            let left = match (token.expires_ms - at).div_ceil(3_600_000) {
                hours @ ..48 => format!("{hours} h"),
                hours => format!("{} days", hours.div_ceil(24)),
            };
            texts.push(format!(
                "API token {} expires within {left}; replace it with `bell token create`",
                token.name
            ));
        }
        texts
            .into_iter()
            .for_each(|text| self.event(at, Level::Warn, EventSubject::default(), text));
        Outcome::Done
    }
}

fn check_custom(name: &str) -> Result<(), Rejection> {
    match BuiltInRole::from_name(&name.to_ascii_lowercase()) {
        None => Ok(()),
        Some(role) => Err(Rejection::conflict(format!(
            "the role {} is built in and cannot be changed; create your own with `bell role create`",
            role.name()
        ))),
    }
}
