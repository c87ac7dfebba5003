//! Logging in: as a local user, through LDAP, or through OpenID Connect.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::access::auth::{
    Auth, AuthChange, LoginMethod, PasswordProof, SESSION_GROUPS_MAX, SUBJECT_BYTES_MAX, User,
};
use bellwether_proto::v1;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::account::describe_holder;
use super::authenticate::Holder;
use super::secret::{SESSION_PREFIX, generate, key_of};
use super::{IdentityApi, commit, totp};
use crate::base::caller::{Caller, CallerKind};
use crate::base::clock::wall_ms;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::directory::{self, DirectoryUser};
use crate::identity::Logins;

/// The timeout for trying a name without `@` against the only LDAP directory. Every failed login with such a name takes
/// this long, so that the timing does not reveal whether a local user has the name.
const FALLBACK_TIME: Duration = Duration::from_secs(2);

/// The result of checking a password and a code.
enum LoginResult {
    Wrong,
    CodeRequired,
    Local(PasswordProof),
    Directory(DirectoryUser),
}

impl IdentityApi {
    pub(super) async fn get_login_options(
        &self,
        _: v1::LoginOptionsRequest,
    ) -> Result<v1::LoginOptions, Error> {
        let state = self.controller.state();
        Ok(v1::LoginOptions {
            cluster: self.controller.member.cluster_name.clone(),
            ldap: state.directories.ldap_names(),
            oidc: state.directories.oidc_names(),
        })
    }

    pub(super) async fn login(
        &self,
        request: v1::LoginRequest,
        caller: Caller,
    ) -> Result<v1::LoginReply, Error> {
        let controller = &self.controller;
        let name = request.user.trim().to_lowercase();
        if name.is_empty() || name.len() > SUBJECT_BYTES_MAX {
            return Err(Error::invalid(format!(
                "give a user name of 1 to {SUBJECT_BYTES_MAX} bytes"
            )));
        }
        let ldap = controller.state().directories.ldap_names();
        let (account, now_ms) = (account_of(&name, &ldap), controller.clock.now_ms());
        let mut attempt =
            controller.part::<Logins>().throttle.begin(Some(&account), caller.address, now_ms)?;
        let name = match directory::account_name(controller, &name).await {
            Ok(name) => name,
            Err(error) => {
                attempt.refund();
                return Err(error);
            }
        };
        // An account's other names must give no further guesses. The error hides that the name has an account.
        attempt.charge(Some(&account_of(&name, &ldap)), now_ms).map_err(|_| wrong_login(&ldap))?;
        let reply = match self.check(&name, &ldap, &request).await {
            Ok(LoginResult::Wrong) => return Err(wrong_login(&ldap)),
            Ok(LoginResult::Local(proof)) => {
                open(controller, name, LoginMethod::Local, Vec::new(), Some(proof)).await
            }
            Ok(LoginResult::Directory(person)) => {
                open_session(controller, &person.name, CallerKind::Ldap, person.groups).await
            }
            Ok(LoginResult::CodeRequired) => {
                Ok(v1::LoginReply { code_required: true, ..Default::default() })
            }
            Err(error) => Err(error),
        };
        match &reply {
            Ok(reply) if !reply.code_required => attempt.succeed(),
            // The password was right, but the one-time code was used before or the user has no role. That counts as a
            // failed attempt too.
            Err(error) if error.kind() == ErrorKind::Denied => {}
            _ => attempt.refund(),
        }
        reply
    }

    async fn check(
        &self,
        name: &str,
        ldap: &[String],
        request: &v1::LoginRequest,
    ) -> Result<LoginResult, Error> {
        let (controller, password) = (&self.controller, request.password.as_str());
        if let Some((user, wanted)) = name.rsplit_once('@') {
            let found = ldap.iter().find(|it| it.eq_ignore_ascii_case(wanted));
            let Some(found) = found else { return Ok(LoginResult::Wrong) };
            let person = directory::check_password(controller, found, user, password).await?;
            return Ok(person.map_or(LoginResult::Wrong, LoginResult::Directory));
        }
        let user = controller.state().auth.users.get(name).cloned();
        let stored = user.as_ref().map(|user| &user.password);
        let is_right = controller.part::<Logins>().hasher.verify(password, stored).await?;
        let deadline = Instant::now() + FALLBACK_TIME;
        let verdict = match (user, ldap) {
            (Some(user), _) if is_right && !user.disabled => check_code(user, &request.code),
            (None, [only]) => {
                let asked = directory::check_password(controller, only, name, password);
                match timeout_at(deadline, asked).await {
                    Ok(Ok(Some(person))) => LoginResult::Directory(person),
                    // Hide the directory's error, because it would reveal that there is no such local user.
                    _ => LoginResult::Wrong,
                }
            }
            _ => LoginResult::Wrong,
        };
        if matches!(verdict, LoginResult::Wrong) && ldap.len() == 1 {
            sleep_until(deadline).await;
        }
        Ok(verdict)
    }

    pub(super) async fn begin_oidc_login(
        &self,
        request: v1::BeginOidcLoginRequest,
    ) -> Result<v1::OidcRedirect, Error> {
        directory::begin_oidc(&self.controller, request).await
    }

    pub(super) async fn finish_oidc_login(
        &self,
        request: v1::FinishOidcLoginRequest,
        caller: Caller,
    ) -> Result<v1::LoginReply, Error> {
        let controller = &self.controller;
        // Only failures count against the rate limit: an OpenID Connect login offers nothing to guess, and other users
        // may share the address.
        let person = directory::finish_oidc(controller, &request).await.map_err(|error| {
            let now_ms = controller.clock.now_ms();
            controller
                .part::<Logins>()
                .throttle
                .begin(None, caller.address, now_ms)
                .err()
                .unwrap_or(error)
        })?;
        match open_session(controller, &person.name, CallerKind::Oidc, person.groups).await {
            Err(error) if person.lacks_groups && error.kind() == ErrorKind::Denied => {
                Err(Error::denied(format!(
                    "the provider sent no groups, because you are in too many; have it send only the groups that \
                     are assigned to this application. Without them, {}",
                    error.message()
                )))
            }
            reply => reply,
        }
    }
}

fn check_code(user: User, code: &str) -> LoginResult {
    let totp_step = match &user.totp {
        None => None,
        Some(_) if code.is_empty() => return LoginResult::CodeRequired,
        Some(secret) => match totp::matching_step(secret, code, wall_ms()) {
            None => return LoginResult::Wrong,
            step => step,
        },
    };
    LoginResult::Local(PasswordProof { salt: user.password.salt, totp_step })
}

/// The name under which attempts are counted. All spellings that reach the same account map to one name.
fn account_of(name: &str, ldap: &[String]) -> String {
    let name = match (name.rsplit_once('@'), ldap) {
        (Some((user, directory)), [only]) if only.eq_ignore_ascii_case(directory) => user,
        _ => name,
    };
    name.split_whitespace().collect()
}

fn wrong_login(ldap: &[String]) -> Error {
    let hint = match ldap {
        [] => String::new(),
        [only] => format!(", or as a directory user write USER@{only}"),
        _ => ", or as a directory user write USER@DIRECTORY".to_owned(),
    };
    Error::unauthenticated(format!(
        "the user name, the password or the code is wrong; check them and try again{hint}"
    ))
}

/// Opens a session for `USER@DIRECTORY`, whom that directory has authenticated. Refuses a user without any grant.
pub async fn open_session(
    controller: &Arc<Controller>,
    user: &str,
    kind: CallerKind,
    groups: Vec<String>,
) -> Result<v1::LoginReply, Error> {
    let method = if kind == CallerKind::Oidc { LoginMethod::Oidc } else { LoginMethod::Ldap };
    let groups = kept_groups(&controller.state().auth, groups);
    open(controller, user.to_owned(), method, groups, None).await
}

/// The groups that are stored with a directory user's sessions and tokens.
pub(super) fn kept_groups(auth: &Auth, mut groups: Vec<String>) -> Vec<String> {
    groups.retain(|group| group.len() <= SUBJECT_BYTES_MAX);
    groups.sort();
    groups.dedup();
    // A user may be in thousands of groups, and the list is truncated below. Put the groups that have a grant first, so
    // that they are kept.
    groups.sort_by_cached_key(|group| auth.grants_to(true, group).is_empty());
    groups.truncate(SESSION_GROUPS_MAX);
    groups
}

async fn open(
    controller: &Controller,
    user: String,
    method: LoginMethod,
    groups: Vec<String>,
    proof: Option<PasswordProof>,
) -> Result<v1::LoginReply, Error> {
    let token = generate(SESSION_PREFIX)?;
    let key = key_of(&token);
    commit(controller, AuthChange::OpenSession { key, user, method, groups, proof }).await?;
    let state = controller.state();
    let holder = Holder::find(&state.auth, &token, controller.clock.now_ms())?;
    let session = Some(describe_holder(controller, &state, &holder));
    Ok(v1::LoginReply { code_required: false, token, session })
}
