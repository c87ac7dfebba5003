//! The caller's own session, password and second factor.

use std::collections::BTreeSet;

use bellwether_core::State;
use bellwether_core::access::auth::{AuthChange, Permission, Rights, Secret};
use bellwether_proto::v1;

use super::authenticate::Holder;
use super::secret::{key_of, random};
use super::{IdentityApi, totp};
use crate::base::caller::{Caller, CallerKind, Credential};
use crate::base::clock::wall_ms;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::view::grants_of;
use crate::identity::Logins;

impl IdentityApi {
    pub(super) async fn get_session(
        &self,
        _: v1::SessionRequest,
        caller: Caller,
    ) -> Result<v1::Session, Error> {
        let (controller, state) = (&self.controller, self.controller.state());
        if let Some(holder) = Holder::of(&state.auth, &caller, controller.clock.now_ms())? {
            return Ok(describe_holder(controller, &state, &holder));
        }
        let mut session = describe(controller, &state, caller.name, caller.kind, &caller.rights);
        if let Credential::Certificate(certificate) = &caller.credential {
            session.expires_ms = certificate.not_after_ms;
        }
        Ok(session)
    }

    pub(super) async fn logout(
        &self,
        _: v1::SessionRequest,
        caller: Caller,
    ) -> Result<v1::Done, Error> {
        match &caller.credential {
            Credential::Bearer(secret) if caller.kind != CallerKind::Token => {
                self.commit(AuthChange::EndSession { key: key_of(secret) }).await
            }
            _ => Err(Error::refused(format!(
                "a {0} has no session to end; to make it invalid, use `bell {0} revoke`",
                caller.kind.as_str()
            ))),
        }
    }

    pub(super) async fn change_password(
        &self,
        request: v1::ChangePasswordRequest,
        caller: Caller,
    ) -> Result<v1::Done, Error> {
        let key = local_session(&caller)?;
        self.check_own_password(&caller, &request.old_password).await?;
        let password = self.controller.part::<Logins>().hasher.hash(&request.new_password).await?;
        self.commit(AuthChange::ChangePassword { key, password }).await
    }

    pub(super) async fn begin_totp(
        &self,
        request: v1::BeginTotpRequest,
        caller: Caller,
    ) -> Result<v1::TotpSecret, Error> {
        let key = local_session(&caller)?;
        self.check_own_password(&caller, &request.password).await?;
        let secret = Secret(random::<{ totp::SECRET_BYTES }>()?.into());
        let reply = totp::enrolment(&secret, &self.controller.member.cluster_name, &caller.name);
        self.commit(AuthChange::BeginTotp { key, secret }).await?;
        Ok(reply)
    }

    pub(super) async fn confirm_totp(
        &self,
        request: v1::ConfirmTotpRequest,
        caller: Caller,
    ) -> Result<v1::Done, Error> {
        let (controller, key) = (&self.controller, local_session(&caller)?);
        let pending =
            controller.state().auth.user(&caller.name).map_err(refusal)?.pending_totp.clone();
        let secret = pending.ok_or_else(|| {
            Error::refused("no second factor is being set up; begin with `bell user totp`")
        })?;
        let now_ms = controller.clock.now_ms();
        let attempt = controller.part::<Logins>().throttle.begin(
            Some(&caller.name),
            caller.address,
            now_ms,
        )?;
        let step = totp::matching_step(&secret, &request.code, wall_ms()).ok_or_else(|| {
            Error::invalid(
                "the code is wrong; enter the current one, and check the clocks of the device and the controllers",
            )
        })?;
        attempt.refund();
        self.commit(AuthChange::ConfirmTotp { key, secret, step }).await
    }

    /// Verifies the caller's password under the login rate limit, so that a stolen session is not a faster way to guess
    /// the password than a login.
    async fn check_own_password(&self, caller: &Caller, password: &str) -> Result<(), Error> {
        let (controller, logins) = (&self.controller, &self.controller.part::<Logins>());
        let stored = controller.state().auth.user(&caller.name).map_err(refusal)?.password.clone();
        let attempt =
            logins.throttle.begin(Some(&caller.name), caller.address, controller.clock.now_ms())?;
        let is_right = logins.hasher.verify(password, Some(&stored)).await;
        if matches!(is_right, Ok(false)) {
            // Not UNAUTHENTICATED, which would tell the client that its session has ended.
            return Err(Error::denied("the current password is wrong; check it and try again"));
        }
        attempt.refund();
        is_right.map(drop)
    }
}

/// The key of the caller's session, if they are a local user.
fn local_session(caller: &Caller) -> Result<String, Error> {
    match (&caller.credential, caller.kind) {
        (Credential::Bearer(secret), CallerKind::Local) => Ok(key_of(secret)),
        _ => Err(Error::refused(
            "only local users have a password and a second factor here; log in as one with `bell login`",
        )),
    }
}

pub(super) fn describe_holder(
    controller: &Controller,
    state: &State,
    holder: &Holder<'_>,
) -> v1::Session {
    let (name, kind, rights) = holder.identify(&state.auth);
    let common = describe(controller, state, name, kind, &rights);
    match holder {
        Holder::Session(session) => v1::Session {
            expires_ms: session.expires_ms,
            totp: state.auth.users.get(&session.user).is_some_and(|user| user.totp.is_some()),
            grants: grants_of(state, &session.user, &session.groups),
            ..common
        },
        Holder::Token(token) => {
            let (role, pool) = (token.role.clone(), token.pool.clone().unwrap_or_default());
            let grant =
                v1::RoleGrant { user: common.name.clone(), group: String::new(), role, pool };
            v1::Session { expires_ms: token.expires_ms, grants: vec![grant], ..common }
        }
    }
}

fn describe(
    controller: &Controller,
    state: &State,
    name: String,
    kind: CallerKind,
    rights: &Rights,
) -> v1::Session {
    let pools = rights.pools.iter().map(|(pool, permissions)| v1::PoolPermissions {
        pool: pool.clone(),
        permissions: names(permissions),
    });
    let web_urls = state.controllers.keys().filter_map(|id| state.auth.web_urls.get(id));
    v1::Session {
        name,
        kind: kind.as_str().to_owned(),
        permissions: names(&rights.cluster),
        pools: pools.collect(),
        cluster: controller.member.cluster_name.clone(),
        web_urls: web_urls.cloned().collect(),
        cluster_version: state.version,
        ..Default::default()
    }
}

pub(super) fn names(permissions: &BTreeSet<Permission>) -> Vec<String> {
    permissions.iter().map(|it| it.name().to_owned()).collect()
}
