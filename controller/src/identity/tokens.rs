//! Creating, listing and revoking API tokens.

use bellwether_core::State;
use bellwether_core::access::auth::{
    ApiToken, Auth, AuthChange, CertificateId, Permission, TOKEN_DEFAULT_MS,
};
use bellwether_proto::v1;
use bellwether_types::text::excerpt;

use super::authenticate::Holder;
use super::secret::{TOKEN_PREFIX, generate, key_of};
use super::{IdentityApi, non_empty};
use crate::base::caller::{Caller, CallerKind, Credential};
use crate::base::commit::refusal;
use crate::base::error::Error;

impl IdentityApi {
    pub(super) async fn list_tokens(
        &self,
        _: v1::ListTokensRequest,
        caller: Caller,
    ) -> Result<v1::ListTokensReply, Error> {
        let (state, now_ms) = (self.controller.state(), self.controller.clock.now_ms());
        let visible = state.auth.tokens.iter().filter(|(_, token)| may_manage(&caller, token));
        let mut tokens: Vec<_> =
            visible.map(|(key, token)| view(&state, key, token, now_ms)).collect();
        tokens.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(v1::ListTokensReply { tokens })
    }

    pub(super) async fn create_token(
        &self,
        request: v1::CreateTokenRequest,
        caller: Caller,
    ) -> Result<v1::NewToken, Error> {
        let now_ms = self.controller.clock.now_ms();
        let token = new_token(&self.controller.state().auth, &caller, request, now_ms)?;
        let secret = generate(TOKEN_PREFIX)?;
        let key = key_of(&secret);
        let info = view(&self.controller.state(), &key, &token, now_ms);
        self.commit(AuthChange::CreateToken { key, token }).await?;
        Ok(v1::NewToken { token: secret, info: Some(info) })
    }

    pub(super) async fn revoke_token(
        &self,
        request: v1::TokenRequest,
        caller: Caller,
    ) -> Result<v1::Done, Error> {
        let key = match self.controller.state().auth.token_named(&request.name) {
            Some((key, token)) if may_manage(&caller, token) => key.clone(),
            _ => {
                return Err(Error::not_found(format!(
                    "there is no token `{}`; see `bell token list`",
                    excerpt(&request.name)
                )));
            }
        };
        self.commit(AuthChange::RevokeToken { key }).await
    }
}

/// Whether the caller may manage this token. Ownership is decided by `owner` and not by `created_by`, because a
/// certificate can have the same name as a local user.
fn may_manage(caller: &Caller, token: &ApiToken) -> bool {
    caller.rights.has(Permission::AccessManage)
        || match caller.kind {
            CallerKind::Local | CallerKind::Ldap | CallerKind::Oidc => {
                token.owner.as_ref() == Some(&caller.name)
            }
            CallerKind::Token => caller.token_name() == Some(token.name.as_str()),
            CallerKind::Anonymous | CallerKind::Certificate => false,
        }
}

fn new_token(
    auth: &Auth,
    caller: &Caller,
    request: v1::CreateTokenRequest,
    now_ms: u64,
) -> Result<ApiToken, Error> {
    let v1::CreateTokenRequest { name, role, pool, valid_s } = request;
    // The cluster learns late that a directory has disabled a user, and that user's token keeps working until then.
    if caller.kind != CallerKind::Local && !caller.rights.has(Permission::AccessManage) {
        return Err(Error::denied(
            "only local users and holders of the permission access.manage can create tokens; ask an administrator \
             for one",
        ));
    }
    let pool = non_empty(pool);
    let holds = |it: &Permission| caller.rights.has_in(*it, pool.as_deref());
    let wanted = auth.role(&role).map_err(refusal)?;
    if let Some(lacking) = wanted.iter().find(|it| (pool.is_none() || it.is_pooled()) && !holds(it))
    {
        return Err(Error::denied(format!(
            "the role {role} has the permission {}, which you lack there; choose a role and a pool that \
             `bell whoami` lists",
            lacking.name()
        )));
    }
    let ceiling =
        Permission::ALL.iter().filter(|it| holds(it)).map(|it| it.name().to_owned()).collect();
    let inherited = inherited(auth, caller, now_ms)?;
    let latest_ms = inherited.expires_ms;
    let expires_ms = match valid_s {
        0 => latest_ms.min(now_ms + TOKEN_DEFAULT_MS),
        _ => now_ms.saturating_add(valid_s.saturating_mul(1000)),
    };
    if expires_ms > latest_ms {
        return Err(Error::denied(
            "a token cannot create one that expires later than itself; choose a shorter time",
        ));
    }
    let created_by = caller.name.clone();
    Ok(ApiToken {
        name,
        role,
        pool,
        created_by,
        ceiling,
        created_at_ms: now_ms,
        expires_ms,
        ..inherited
    })
}

/// Returns the fields that a new token inherits from its creator: the owner, the groups, the certificate, and the
/// latest allowed expiry time.
fn inherited(auth: &Auth, caller: &Caller, now_ms: u64) -> Result<ApiToken, Error> {
    let mut token = ApiToken { expires_ms: u64::MAX, ..ApiToken::default() };
    match Holder::of(auth, caller, now_ms)? {
        Some(Holder::Token(parent)) => return Ok(parent.clone()),
        Some(Holder::Session(session)) => {
            (token.owner, token.groups) = (Some(session.user.clone()), session.groups.clone());
        }
        None => {}
    }
    if let Credential::Certificate(it) = &caller.credential {
        token.certificate =
            Some(CertificateId { name: it.name.clone(), not_before_ms: it.not_before_ms });
    }
    Ok(token)
}

/// `key` is the hash of the token's secret.
fn view(state: &State, key: &str, token: &ApiToken, now_ms: u64) -> v1::ApiToken {
    v1::ApiToken {
        name: token.name.clone(),
        role: token.role.clone(),
        pool: token.pool.clone().unwrap_or_default(),
        created_by: token.created_by.clone(),
        created_at_ms: token.created_at_ms,
        expires_ms: token.expires_ms,
        expired: token.expires_ms <= now_ms,
        owner_inactive: token.is_refused(now_ms),
        suspended: state.check_token_confirmed(key).is_err(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bellwether_core::access::auth::{LoginMethod, Rights, Session};

    use super::super::secret::SESSION_PREFIX;
    use super::*;
    use crate::base::caller::Certificate;

    fn create(auth: &Auth, kind: CallerKind, credential: Credential) -> ApiToken {
        let (rights, address) = (Arc::new(Rights::all()), [127, 0, 0, 1].into());
        let caller = Caller { name: "creator".into(), kind, rights, credential, address };
        let request = v1::CreateTokenRequest { role: "admin".into(), ..Default::default() };
        new_token(auth, &caller, request, 1).unwrap()
    }

    #[test]
    fn a_token_that_a_recovery_has_suspended_is_marked() {
        let (mut state, token) = (State::default(), ApiToken::default());
        state.auth.tokens.insert("hash".into(), token.clone());
        assert!(!view(&state, "hash", &token, 0).suspended);
        state.recovery.suspended.token_keys.insert("hash".into());
        assert!(view(&state, "hash", &token, 0).suspended);
    }

    #[test]
    fn a_token_and_those_that_it_creates_are_tied_to_its_creator() {
        let (mut auth, secret) = (Auth::default(), format!("{SESSION_PREFIX}1"));
        let (user, groups) = ("bob@corp".to_owned(), vec!["team@corp".to_owned()]);
        let of_user = (Some(user.clone()), groups.clone(), None);
        let session = Session { user, method: LoginMethod::Ldap, groups, expires_ms: 9 };
        auth.sessions.insert(key_of(&secret), session);
        let certificate = Certificate {
            name: "root".into(),
            serial: "a1".into(),
            not_before_ms: 7,
            not_after_ms: 9,
        };
        let id = CertificateId { name: "root".into(), not_before_ms: 7 };
        for (kind, credential, expected) in [
            (CallerKind::Ldap, Credential::Bearer(secret), of_user),
            (
                CallerKind::Certificate,
                Credential::Certificate(certificate),
                (None, vec![], Some(id)),
            ),
        ] {
            let (parent, secret) = (create(&auth, kind, credential), format!("{TOKEN_PREFIX}1"));
            auth.tokens.insert(key_of(&secret), parent.clone());
            let child = create(&auth, CallerKind::Token, Credential::Bearer(secret));
            for token in [parent, child] {
                assert_eq!((token.owner, token.groups, token.certificate), expected);
            }
        }
    }
}
