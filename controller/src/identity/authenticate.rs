//! Turns a credential into a caller, from this controller's copy of the state.

use std::net::IpAddr;
use std::sync::Arc;

use bellwether_core::access::auth::{ApiToken, Auth, LoginMethod, Rights, Session};

use super::certificates::note_in_background;
use super::secret::{SESSION_PREFIX, key_of};
use crate::base::caller::{Caller, CallerKind, Credential};
use crate::base::controller::Controller;
use crate::base::error::Error;

/// The session or token that a bearer secret identifies.
pub(super) enum Holder<'a> {
    Session(&'a Session),
    Token(&'a ApiToken),
}

impl<'a> Holder<'a> {
    pub(super) fn find(auth: &'a Auth, secret: &str, now_ms: u64) -> Result<Self, Error> {
        let key = key_of(secret);
        if secret.starts_with(SESSION_PREFIX) {
            let session = auth.sessions.get(&key).filter(|session| session.expires_ms > now_ms);
            return session.map(Self::Session).ok_or_else(|| {
                Error::unauthenticated(
                    "the session has expired or was ended; log in again, in the console or with `bell login`",
                )
            });
        }
        let refusal = match auth.tokens.get(&key) {
            None => {
                "the token is unknown or was revoked; create one with `bell token create`".into()
            }
            Some(token) if token.expires_ms <= now_ms => {
                format!(
                    "the token {} has expired; create a new one with `bell token create`",
                    token.name
                )
            }
            Some(token) => match &token.owner {
                Some(owner) if token.is_refused(now_ms) => format!(
                    "the token's owner {owner} is disabled in the directory, or has not logged in for too long; the \
                     token works again after their next login"
                ),
                Some(owner) if auth.users.get(owner).is_some_and(|user| user.disabled) => format!(
                    "the token's owner is disabled; an administrator can run `bell user set {owner} --enable`"
                ),
                _ => return Ok(Self::Token(token)),
            },
        };
        Err(Error::unauthenticated(refusal))
    }

    /// Finds the caller's session or token. `None` if the caller authenticated in another way.
    pub(super) fn of(auth: &'a Auth, caller: &Caller, now_ms: u64) -> Result<Option<Self>, Error> {
        match &caller.credential {
            Credential::Bearer(secret) => Self::find(auth, secret, now_ms).map(Some),
            Credential::Anonymous | Credential::Certificate(_) => Ok(None),
        }
    }

    pub(super) fn identify(&self, auth: &Auth) -> (String, CallerKind, Rights) {
        match self {
            Self::Token(token) => {
                (format!("token:{}", token.name), CallerKind::Token, auth.rights_of_token(token))
            }
            Self::Session(session) => {
                let kind = match session.method {
                    LoginMethod::Local => CallerKind::Local,
                    LoginMethod::Ldap => CallerKind::Ldap,
                    LoginMethod::Oidc => CallerKind::Oidc,
                };
                (session.user.clone(), kind, auth.rights_of(&session.user, &session.groups))
            }
        }
    }
}

/// Fails with `UNAUTHENTICATED` if the credential is unknown, expired, revoked or disabled.
pub fn authenticate(
    controller: &Arc<Controller>,
    credential: Credential,
    address: IpAddr,
) -> Result<Caller, Error> {
    let state = controller.state();
    let (name, kind, rights) = match &credential {
        Credential::Anonymous => ("anonymous".to_owned(), CallerKind::Anonymous, Rights::default()),
        Credential::Bearer(secret) => {
            let confirmed = state.check_token_confirmed(&key_of(secret));
            confirmed.map_err(|refusal| Error::unauthenticated(refusal.text))?;
            Holder::find(&state.auth, secret, controller.clock.now_ms())?.identify(&state.auth)
        }
        Credential::Certificate(certificate) => {
            if state.auth.revoked_ms(&certificate.name, certificate.not_before_ms).is_some() {
                return Err(Error::unauthenticated(format!(
                    "this certificate of {} has been revoked, and so have its renewals; root on a controller host \
                     can issue a new one with `bellwether-controller admin-identity`",
                    certificate.name
                )));
            }
            state
                .check_certificate_confirmed(&certificate.name, certificate.not_before_ms)
                .map_err(|refusal| Error::unauthenticated(refusal.text))?;
            note_in_background(controller, &state, certificate);
            (certificate.name.clone(), CallerKind::Certificate, Rights::all())
        }
    };
    Ok(Caller { name, kind, rights: Arc::new(rights), credential, address })
}
