//! Managing local users.

use bellwether_core::State;
use bellwether_core::access::auth::{AuthChange, Grant, PasswordHash, User};
use bellwether_proto::v1;

use super::secret::random_text;
use super::{IdentityApi, non_empty};
use crate::base::commit::refusal;
use crate::base::error::{Error, in_field};
use crate::base::view::grants_of;
use crate::identity::Logins;

/// 120 bits, as 24 characters.
const GENERATED_PASSWORD_BYTES: usize = 15;

impl IdentityApi {
    pub(super) async fn list_users(
        &self,
        _: v1::ListUsersRequest,
    ) -> Result<v1::ListUsersReply, Error> {
        let state = self.controller.state();
        let users = state.auth.users.iter().map(|(name, user)| view(&state, name, user)).collect();
        Ok(v1::ListUsersReply { users })
    }

    pub(super) async fn get_user(&self, request: v1::UserRequest) -> Result<v1::User, Error> {
        self.find_user(&request.name.to_lowercase())
    }

    pub(super) async fn create_user(
        &self,
        request: v1::CreateUserRequest,
    ) -> Result<v1::UserReply, Error> {
        let v1::CreateUserRequest { name, password, description, role, pool } = request;
        if role.is_empty() && !pool.is_empty() {
            return Err(Error::invalid("a pool needs a role to grant on it; give one"));
        }
        let name = name.to_lowercase();
        let grant =
            non_empty(role).map(|role| Grant { role, pool: non_empty(pool), ..Grant::default() });
        let (password, generated) = self.hash_or_generate(&password).await?;
        self.commit(AuthChange::CreateUser { name: name.clone(), description, password, grant })
            .await?;
        Ok(v1::UserReply { user: Some(self.find_user(&name)?), password: generated })
    }

    pub(super) async fn edit_user(
        &self,
        request: v1::EditUserRequest,
    ) -> Result<v1::UserReply, Error> {
        let v1::EditUserRequest { name, password, description, disabled, remove_totp } = request;
        let name = name.to_lowercase();
        let (password, generated) = match password {
            Some(password) => Some(self.hash_or_generate(&password).await?).unzip(),
            None => (None, None),
        };
        let change = AuthChange::EditUser {
            name: name.clone(),
            description,
            password,
            disabled,
            remove_totp,
        };
        self.commit(change).await?;
        Ok(v1::UserReply {
            user: Some(self.find_user(&name)?),
            password: generated.unwrap_or_default(),
        })
    }

    pub(super) async fn delete_user(&self, request: v1::UserRequest) -> Result<v1::Done, Error> {
        self.commit(AuthChange::DeleteUser { name: request.name.to_lowercase() }).await
    }

    pub(super) async fn end_sessions(&self, request: v1::UserRequest) -> Result<v1::Done, Error> {
        let user = request.name.to_lowercase();
        let has_session = self.controller.state().auth.sessions.values().any(|it| it.user == user);
        if has_session {
            return self.commit(AuthChange::EndSessions { user }).await;
        }
        crate::directory::refuse_logon_name(&self.controller, &user, false).await?;
        // The user has no session. Report success only for an existing local user, so that a mistyped name is noticed.
        if user.contains('@') {
            Err(Error::not_found(
                "this directory user has no session; check the name in `bell audit list`",
            ))
        } else {
            self.find_user(&user).map(|_| v1::Done {})
        }
    }

    fn find_user(&self, name: &str) -> Result<v1::User, Error> {
        let state = self.controller.state();
        let user = state.auth.user(name).map_err(refusal)?;
        Ok(view(&state, name, user))
    }

    /// Returns the hash, and the password if it was generated because none was given.
    async fn hash_or_generate(&self, given: &str) -> Result<(PasswordHash, String), Error> {
        let generated = match given {
            "" => random_text::<GENERATED_PASSWORD_BYTES>()?,
            _ => String::new(),
        };
        let password = if given.is_empty() { generated.as_str() } else { given };
        let hash = self
            .controller
            .part::<Logins>()
            .hasher
            .hash(password)
            .await
            .map_err(in_field("password"))?;
        Ok((hash, generated))
    }
}

fn view(state: &State, name: &str, user: &User) -> v1::User {
    v1::User {
        name: name.to_owned(),
        description: user.description.clone(),
        disabled: user.disabled,
        totp: user.totp.is_some(),
        created_at_ms: user.created_at_ms,
        last_login_ms: user.last_login_ms,
        grants: grants_of(state, name, &[]),
    }
}
