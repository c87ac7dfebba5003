//! Creating, listing and revoking API tokens.

use bellwether_core::auth::{ApiToken, Auth, AuthChange, Permission, TOKEN_DEFAULT_MS};
use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use tonic::Status;

use super::authenticate::Holder;
use super::secret::{TOKEN_PREFIX, generate, key_of};
use super::{IdentityApi, non_empty};
use crate::api::refusal;
use crate::guard::{Caller, CallerKind};

impl IdentityApi {
    pub(super) async fn list_tokens(
        &self,
        _: v1::ListTokensRequest,
        caller: Caller,
    ) -> Result<v1::ListTokensReply, Status> {
        let (state, now_ms) = (self.controller.state(), self.controller.clock.now_ms());
        let visible = state.auth.tokens.values().filter(|token| may_manage(&caller, token));
        let mut tokens: Vec<_> = visible.map(|token| view(token, now_ms)).collect();
        tokens.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(v1::ListTokensReply { tokens })
    }

    pub(super) async fn create_token(
        &self,
        request: v1::CreateTokenRequest,
        caller: Caller,
    ) -> Result<v1::NewToken, Status> {
        let now_ms = self.controller.clock.now_ms();
        let token = new_token(&self.controller.state().auth, &caller, request, now_ms)?;
        let (secret, info) = (generate(TOKEN_PREFIX)?, view(&token, now_ms));
        self.commit(AuthChange::CreateToken { key: key_of(&secret), token }).await?;
        Ok(v1::NewToken { token: secret, info: Some(info) })
    }

    pub(super) async fn revoke_token(
        &self,
        request: v1::TokenRequest,
        caller: Caller,
    ) -> Result<v1::Done, Status> {
        let key = match self.controller.state().auth.token_named(&request.name) {
            Some((key, token)) if may_manage(&caller, token) => key.clone(),
            _ => {
                return Err(Status::not_found(format!(
                    "there is no token `{}`; see `bell token list`",
                    excerpt(&request.name)
                )));
            }
        };
        self.commit(AuthChange::RevokeToken { key }).await
    }
}

/// A certificate can have the name of a local user, so `created_by` does not identify one.
fn may_manage(caller: &Caller, token: &ApiToken) -> bool {
    caller.rights.has(Permission::AccessManage)
        || match caller.kind {
            CallerKind::Local => token.owner.as_ref() == Some(&caller.name),
            CallerKind::Ldap | CallerKind::Oidc => token.created_by == caller.name,
            CallerKind::Token => caller.name.strip_prefix("token:") == Some(token.name.as_str()),
            CallerKind::Anonymous | CallerKind::Certificate => false,
        }
}

fn new_token(
    auth: &Auth,
    caller: &Caller,
    request: v1::CreateTokenRequest,
    now_ms: u64,
) -> Result<ApiToken, Status> {
    let v1::CreateTokenRequest { name, role, pool, valid_s } = request;
    // The cluster does not learn when a directory disables a user, so their token would outlive their access.
    if caller.kind != CallerKind::Local && !caller.rights.has(Permission::AccessManage) {
        return Err(Status::permission_denied(
            "only local users and holders of the permission access.manage can create tokens; ask an administrator \
             for one",
        ));
    }
    let pool = non_empty(pool);
    let holds = |it: &Permission| caller.rights.has_in(*it, pool.as_deref());
    let wanted = auth.role(&role).map_err(refusal)?;
    if let Some(lacking) = wanted.iter().find(|it| (pool.is_none() || it.is_pooled()) && !holds(it))
    {
        return Err(Status::permission_denied(format!(
            "the role {role} has the permission {}, which you lack there; choose a role and a pool that \
             `bell whoami` lists",
            lacking.name()
        )));
    }
    let ceiling =
        Permission::ALL.iter().filter(|it| holds(it)).map(|it| it.name().to_owned()).collect();
    let (owner, latest_ms) = match Holder::of(auth, caller, now_ms)? {
        Some(Holder::Token(parent)) => (parent.owner.clone(), parent.expires_ms),
        _ => ((caller.kind == CallerKind::Local).then(|| caller.name.clone()), u64::MAX),
    };
    let expires_ms = match valid_s {
        0 => latest_ms.min(now_ms + TOKEN_DEFAULT_MS),
        _ => now_ms.saturating_add(valid_s.saturating_mul(1000)),
    };
    if expires_ms > latest_ms {
        return Err(Status::permission_denied(
            "a token cannot create one that expires later than itself; choose a shorter time",
        ));
    }
    let created_by = caller.name.clone();
    Ok(ApiToken { name, role, pool, created_by, owner, ceiling, created_at_ms: now_ms, expires_ms })
}

fn view(token: &ApiToken, now_ms: u64) -> v1::ApiToken {
    v1::ApiToken {
        name: token.name.clone(),
        role: token.role.clone(),
        pool: token.pool.clone().unwrap_or_default(),
        created_by: token.created_by.clone(),
        created_at_ms: token.created_at_ms,
        expires_ms: token.expires_ms,
        expired: token.expires_ms <= now_ms,
    }
}
